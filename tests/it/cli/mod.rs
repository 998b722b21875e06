//! Black-box tests of the command line.

mod absence;
mod batches;
pub mod commands;
mod conflicts;
mod deploy;
mod editing;
mod export;
mod follow;
mod forgotten;
mod import_changed;
mod lock;
mod mistakes;
mod outages;
mod refused_starts;
pub mod revert;
mod saved_files;
mod secrets;
mod strangers;
mod usability;
pub mod verify;
mod versions;
