//! The command line from outside: its output, its effects and its exit status.

mod absence;
mod audit;
pub mod commands;
mod editing;
mod follow;
pub mod kept_versions;
mod mistakes;
mod refused_starts;
mod strangers;
pub mod verify;
mod versions;
