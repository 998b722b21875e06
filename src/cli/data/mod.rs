//! Commands that read and write keys, and the options and formats that they share.

pub mod cas;
pub mod edit;
pub mod export;
pub mod history;
pub mod import;
pub mod job;
pub mod lines;
pub mod listing;
pub mod lock;
pub mod superseded;
pub mod txn;
pub mod values;
pub mod wait;
pub mod watch;
pub mod write;
