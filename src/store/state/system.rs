//! The system set in memory.

use std::sync::Arc;

use tokio::sync::{Mutex, watch};

use crate::engine::{Engine, StorageError};
use crate::format::meta::{self, SYSTEM};
use kvs_core::proto::system::SystemSet;

/// What `StoredSystemSet` keeps in memory.
pub(crate) struct SystemState {
    pub current: watch::Sender<Arc<SystemSet>>,
    /// A change is made outside the writer, so two at once would overwrite each other.
    pub update_lock: Mutex<()>,
}

impl SystemState {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let set = meta::get(engine, SYSTEM)?.unwrap_or_default();
        Ok(Self { current: watch::Sender::new(Arc::new(set)), update_lock: Mutex::default() })
    }
}
