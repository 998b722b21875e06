//! Commands that set up, inspect, manage and back up a cluster.

pub mod backup;
pub mod deploy;
pub mod init;
pub mod inventory;
pub mod manage;
pub mod quorum;
pub mod site;
pub mod ui;
pub mod wait;
