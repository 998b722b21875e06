//! Commands that work on local files: a stopped node's data, configurations and credentials.

pub mod config;
pub mod files;
pub mod identity;
pub mod repair;
pub mod token;
pub mod verify;
