//! Multi-node tests, each covering a single feature or fault.

mod admission;
mod backups;
pub mod certificates;
mod clocks;
mod contexts;
mod copies;
mod gossip_keys;
mod leave;
mod life;
mod on_site;
mod push;
mod releases;
mod restarts;
mod revocations;
mod sessions;
mod shutdown;
mod site_changes;
mod sites;
mod strong;
mod superseded;
mod supervised;
mod swaps;
mod syncing;
mod thief;
mod unreached;
mod upgrade;
mod wait_for_copies;
