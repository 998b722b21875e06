//! The records of a sync session that wait for the rest of their transactions.

use std::collections::BTreeMap;

use super::{Exchange, ExchangeError};
use crate::types::MergeResult;
use crate::write::merge::Txns;
use kvs_core::model::{Header, Key, Record};
use kvs_core::proto::unit::UnitSize;

#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// `None` removes a value.
    records: BTreeMap<Key, Option<Record>>,
    size: UnitSize,
    /// Set if nothing may wait.
    is_hurried: bool,
    /// Whether a piece has been merged, whose transactions may still lack a part.
    is_split: bool,
}

impl Deferred {
    /// Whether exactly this is waiting.
    pub(super) fn has(&self, key: &Key, header: Option<&Header>) -> bool {
        self.records.get(key).is_some_and(|it| it.as_ref().map(|it| &it.header) == header)
    }

    /// Returns whether what is waiting has to be merged now, as a piece.
    pub(super) fn extend(&mut self, more: &[(Key, Option<Record>)]) -> bool {
        let bytes = |record: &Option<Record>| record.as_ref().map_or(0, |it| it.body.len() as u64);
        for (key, record) in more {
            self.size.add(key, bytes(record));
            if let Some(old) = self.records.insert(key.clone(), record.clone()) {
                self.size.remove(key, bytes(&old));
            }
        }
        self.size.is_too_large() || (self.is_hurried && !more.is_empty())
    }
}

impl Exchange {
    /// From now on, the writes of transactions and removals wait for [`Self::merge_deferred`]. If the
    /// session `is_hurried`, they are merged in pieces as they arrive.
    pub fn defer_txns(&mut self, is_hurried: bool) {
        self.deferred = Some(Deferred { is_hurried, ..Deferred::default() });
    }

    /// Whether any change is waiting.
    pub fn has_deferred(&self) -> bool {
        self.deferred.as_ref().is_some_and(|it| !it.records.is_empty())
    }

    /// Whether the session may have brought only a part of a transaction.
    pub fn has_open_txns(&self) -> bool {
        self.has_deferred() || self.is_split()
    }

    /// Whether a piece has been merged.
    pub fn is_split(&self) -> bool {
        self.deferred.as_ref().is_some_and(|it| it.is_split)
    }

    /// Merges what is waiting, although it may lack a part of a transaction.
    ///
    /// # Errors
    /// See [`Self::apply`].
    pub async fn merge_piece(&mut self) -> Result<MergeResult, ExchangeError> {
        self.store.shared.metrics.backlogs_split.inc();
        let applied = self.merge_deferred().await?;
        if let Some(deferred) = &mut self.deferred {
            deferred.is_split = true;
        }
        Ok(applied)
    }

    /// Merges what is waiting, in one commit. Call this once the session has brought all that the peer
    /// had at one moment.
    ///
    /// # Errors
    /// See [`Self::apply`].
    pub async fn merge_deferred(&mut self) -> Result<MergeResult, ExchangeError> {
        let Some(deferred) = &mut self.deferred else { return Ok(MergeResult::default()) };
        let empty = Deferred { is_hurried: deferred.is_hurried, ..Deferred::default() };
        let (mut records, mut removals) = (Vec::new(), Vec::new());
        for (key, record) in std::mem::replace(deferred, empty).records {
            match record {
                Some(record) => records.push((key, record)),
                None => removals.push((key, None)),
            }
        }
        if records.is_empty() && removals.is_empty() {
            return Ok(MergeResult::default());
        }
        let (applied, is_one_commit) = self.merge(records, removals, Txns::Store).await?;
        self.store.shared.metrics.backlogs_split.inc_by((!is_one_commit).into());
        Ok(applied)
    }
}
