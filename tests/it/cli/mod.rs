//! Black-box tests of the command line.

mod absence;
pub mod commands;
mod deploy;
mod editing;
mod export;
mod follow;
mod import_changed;
mod lock;
mod mistakes;
mod outages;
mod refused_starts;
mod secrets;
mod strangers;
mod usability;
pub mod verify;
mod versions;
