//! What a node stores at its first start.

use super::NodeError;
use crate::config::Config;
use crate::store::{NodeMode, Store};

/// Takes the mode of the configuration at the first start, and notes that a node without a cluster
/// has served. A full disk does not keep the node from starting.
pub(super) async fn start(config: &Config, store: &Store) -> Result<(), NodeError> {
    let mode = if config.read_only { NodeMode::ReadOnly } else { NodeMode::Normal };
    let mut done = store.start_in(mode).await;
    if done.is_ok() && !config.clustering_enabled && !store.is_filled() {
        done = store.set_filled().await;
    }
    match done {
        Err(_) if store.obstacle().is_some() => Ok(()),
        done => done.map_err(NodeError::FirstWrite),
    }
}
