//! Blocking reads of earlier revisions and of lost-write reports.

use bytes::Bytes;

use super::Shared;
use crate::engine::StorageError;
use crate::format::reports::{FAMILY, value_key};
use crate::format::{Stored, StoredReport, history};
use crate::types::{Base, CURRENT_BYTES_MAX, Entry, Outcome, Revision, Superseded};
use kvs_core::model::{Content, Header, Key};

/// How many times to read a history that keeps changing during the read.
const ATTEMPTS_MAX: u32 = 8;

impl Shared {
    pub(crate) fn history(
        &self,
        key: &Key,
        limit: usize,
        with_value: impl Fn(&Stored) -> bool,
    ) -> Result<Vec<Revision>, StorageError> {
        let mut revisions = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let Some(current) = self.stored(key)? else { return Ok(Vec::new()) };
            revisions = vec![self.revision(key, &current, None, with_value(&current))?];
            let mut successor = current.clone();
            for number in current.revisions.numbers().rev().take(limit.saturating_sub(1)) {
                let found = history::revision(&*self.engine, key, current.revisions, number)?;
                let Some(stored) = found else { break };
                revisions.push(self.revision(
                    key,
                    &stored,
                    Some(&successor),
                    with_value(&stored),
                )?);
                successor = stored;
            }
            // A concurrent write may have dropped a revision before we read it.
            if self.stored(key)? == Some(current) {
                break;
            }
        }
        Ok(revisions)
    }

    fn revision(
        &self,
        key: &Key,
        stored: &Stored,
        successor: Option<&Stored>,
        with_value: bool,
    ) -> Result<Revision, StorageError> {
        let ended = successor.map_or_else(|| self.now(), Stored::written_at);
        Ok(Revision {
            header: stored.header.clone(),
            body: if with_value { self.value(key, stored)? } else { None },
            touched: stored.touched.map_or(0, |touched| touched.times),
            outcome: match (stored.header.expires_at, successor) {
                _ if stored.flags.superseded => Outcome::Superseded,
                (Some(at), _) if at <= ended => Outcome::Expired,
                (_, Some(_)) => Outcome::Replaced,
                (_, None) => Outcome::Current,
            },
            by: successor.map(|next| next.header.version.uuid),
        })
    }

    /// Loads a report's values. Returns `None` if the report was dropped in the meantime.
    pub(crate) fn load_report(
        &self,
        number: u64,
        (report, base): (StoredReport, Base),
    ) -> Result<Option<Superseded>, StorageError> {
        let StoredReport { key, at, causal, in_txn, lost, winner, has_value } = report;
        let mut body = (lost.content.size() == 0).then(Bytes::new);
        if has_value {
            body = self
                .large_reads
                .run(lost.content.size(), || self.engine.get(FAMILY, &value_key(number)))?;
            if body.is_none() {
                return Ok(None);
            }
        }
        let txn = in_txn.then_some(lost.version.uuid);
        let winner = match winner {
            Some(header) => Some(Entry { body: self.winning_value(&key, &header)?, header }),
            None => None,
        };
        let lost = Entry { header: lost, body };
        Ok(Some(Superseded { key, at, causal, txn, lost, winner, base }))
    }

    /// Returns the winner's value if it is small and still in the history.
    pub(crate) fn winning_value(
        &self,
        key: &Key,
        winner: &Header,
    ) -> Result<Option<Bytes>, StorageError> {
        if winner.content == Content::Tombstone {
            return Ok(Some(Bytes::new()));
        }
        if winner.content.size() > CURRENT_BYTES_MAX {
            return Ok(None);
        }
        // Match by content, because a touch may have replaced the winning version.
        match self.history(key, usize::MAX, |stored| stored.header.content == winner.content) {
            Ok(revisions) => Ok(revisions.into_iter().find_map(|revision| revision.body)),
            Err(error @ StorageError::Damaged { .. }) => {
                tracing::error!(%error, "listing a superseded write without the winner's value");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
