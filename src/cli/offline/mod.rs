//! Commands that work on local files: a stopped node's data, configurations and credentials.

pub(crate) mod config;
pub(crate) mod files;
pub(crate) mod identity;
pub(crate) mod repair;
pub(crate) mod token;
pub(crate) mod verify;
