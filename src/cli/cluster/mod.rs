//! Commands that set up, inspect, manage and back up a cluster.

mod admit;
pub(crate) mod backup;
pub(crate) mod deploy;
pub(crate) mod init;
pub(crate) mod inventory;
pub(crate) mod manage;
pub(crate) mod quorum;
pub(crate) mod site;
pub(crate) mod status;
pub(crate) mod ui;
pub(crate) mod wait;
