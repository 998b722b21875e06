//! Several nodes, with no fault beyond the one under test: joining, leaving, returning, pushes,
//! sessions, the first data, members that cannot be reached, certificates, backups, an orderly
//! stop, another release.

mod backups;
pub mod certificates;
mod clocks;
mod contexts;
mod copies;
mod gossip_keys;
mod leave;
mod life;
mod push;
mod revocations;
mod sessions;
mod shutdown;
mod superseded;
mod supervised;
mod syncing;
mod unreached;
