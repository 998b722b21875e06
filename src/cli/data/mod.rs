//! Commands that read and write keys, and the options and formats that they share.

pub(crate) mod append;
pub(crate) mod applied;
pub(crate) mod cas;
pub(crate) mod changes;
pub(crate) mod complete;
pub(crate) mod consume;
pub(crate) mod edit;
pub(crate) mod export;
pub(crate) mod history;
pub(crate) mod import;
pub(crate) mod job;
pub mod lines;
pub(crate) mod listing;
pub(crate) mod lock;
mod merge;
pub(crate) mod superseded;
pub(crate) mod txn;
pub(crate) mod values;
pub(crate) mod wait;
pub(crate) mod watch;
pub(crate) mod write;
