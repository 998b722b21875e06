//! The system set in the store: stored as a whole beside the records, and shown once it is durable.

use std::sync::Arc;

use tokio::sync::{Mutex, watch};

use super::engine::Engine;
use super::{ReadError, Store, WriteError, layout, meta};
use crate::model::Timestamp;
use crate::proto::system::{SystemSet, TokenId, TooManyRevocations};

/// The system set of a store.
pub(super) struct SystemState {
    shown: watch::Sender<Arc<SystemSet>>,
    /// Changes are made one after the other, each on what the one before has stored.
    turn: Mutex<()>,
}

impl SystemState {
    pub(super) fn open(engine: &dyn Engine) -> Result<Self, ReadError> {
        let set: Option<SystemSet> = meta(engine, layout::SYSTEM)?;
        let shown = watch::channel(Arc::new(set.unwrap_or_default())).0;
        Ok(Self { shown, turn: Mutex::default() })
    }
}

impl Store {
    /// The system set, as it is durable.
    #[must_use]
    pub fn system(&self) -> Arc<SystemSet> {
        self.shared.system.shown.borrow().clone()
    }

    /// Shows each durable change of the system set.
    #[must_use]
    pub fn watch_system(&self) -> watch::Receiver<Arc<SystemSet>> {
        self.shared.system.shown.subscribe()
    }

    /// Changes the system set, and gives what `change` gave once that is durable. `change` gets the
    /// wall clock. A caller that drops this may lose the change, as if it had not asked.
    ///
    /// # Errors
    /// When the node is stopping or storage failed.
    pub async fn change_system<T>(
        &self,
        change: impl FnOnce(&mut SystemSet, Timestamp) -> T,
    ) -> Result<T, WriteError> {
        let state = &self.shared.system;
        let _turn = state.turn.lock().await;
        let known = self.system();
        let mut set = (*known).clone();
        let answer = change(&mut set, self.shared.clock.now());
        if set != *known {
            let value =
                layout::encode_readable(layout::SYSTEM, &set).map_err(WriteError::Failed)?;
            self.put_meta(layout::SYSTEM, value).await?;
            state.shown.send_replace(Arc::new(set));
        }
        Ok(answer)
    }

    /// Revokes the token `id`, unless `most` others are revoked; gives the time of the entry.
    ///
    /// # Errors
    /// As [`Self::change_system`].
    pub async fn revoke(
        &self,
        id: TokenId,
        most: usize,
    ) -> Result<Result<Timestamp, TooManyRevocations>, WriteError> {
        self.change_system(|set, now| set.revocations.add(id, now, most)).await
    }
}
