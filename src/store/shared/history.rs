//! Blocking reads of earlier revisions.

use bytes::Bytes;

use super::Shared;
use crate::engine::StorageError;
use crate::format::{Stored, history};
use crate::types::{CURRENT_BYTES_MAX, Outcome, Revision};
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
