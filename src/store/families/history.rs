//! Earlier revisions of each key, stored under `key, NUL, number`.
//!
//! A replaced record is copied here unchanged. The current record lists the numbers in use, so
//! adding, dropping and reading revisions never needs a scan. Removing the current record removes
//! its history too.

use std::collections::BTreeMap;
use std::ops::Range;

use uuid::Uuid;

use super::Group;
use super::check::{Check, HARMLESS};
use super::stored::Stored;
use crate::model::Key;
use crate::store::engine::Family;
use crate::store::{Outcome, Revision, Shared, StorageError, Store};

/// How many times to read a history that keeps changing during the read.
const ATTEMPTS_MAX: u32 = 8;

fn revision_key(key: &Key, number: u64) -> Vec<u8> {
    [key.as_bytes(), &[0], &number.to_be_bytes()].concat()
}

impl Group<'_> {
    /// Adds `old`, encoded as `raw`, to the history and trims the history to its configured depth.
    /// Returns the new value for [`Stored::revisions`].
    pub(super) fn push_revision(&mut self, key: &Key, old: &Stored, raw: &[u8]) -> (u64, u64) {
        let depth = u64::from(self.shared.settings.history_depth);
        let (mut first, mut next) = old.revisions;
        if depth == 0 {
            self.drop_value(key, old);
        } else {
            self.batch.put(Family::History, &revision_key(key, next), raw);
            next += 1;
        }
        while next - first > depth {
            self.drop_revision(key, first);
            first += 1;
        }
        (first, next)
    }

    /// Drops all earlier revisions. Returns the new value for [`Stored::revisions`].
    pub(super) fn drop_history(&mut self, key: &Key, current: &Stored) -> (u64, u64) {
        for number in current.revision_numbers() {
            self.drop_revision(key, number);
        }
        let (_, next) = current.revisions;
        (next, next)
    }

    fn drop_revision(&mut self, key: &Key, number: u64) {
        let at = revision_key(key, number);
        if let Some(raw) = self.batch.get_or_fail(Family::History, &at) {
            match Stored::decode_for(key.as_bytes(), &raw) {
                Ok(stored) => self.drop_value(key, &stored),
                // Leaking a large value is better than making the key unwritable.
                Err(error) => tracing::error!(%error, number, "dropping a damaged revision"),
            }
        }
        self.batch.delete(Family::History, &at);
    }

    /// Returns the newest matching version of `key`, starting with `current`. Skips damaged
    /// revisions.
    pub fn find_version(
        &mut self,
        key: &Key,
        current: &Stored,
        matches: impl Fn(&Stored) -> bool,
    ) -> Result<Option<Stored>, StorageError> {
        if matches(current) {
            return Ok(Some(current.clone()));
        }
        for number in current.revision_numbers().rev() {
            if let Some(raw) = self.batch.get(Family::History, &revision_key(key, number))?
                && let Ok(stored) = Stored::decode_for(key.as_bytes(), &raw)
                && matches(&stored)
            {
                return Ok(Some(stored));
            }
        }
        Ok(None)
    }
}

impl Store {
    /// Returns up to `limit` revisions of `key`, newest first. Values larger than
    /// `content_bytes_max` are omitted.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn history(
        &self,
        key: &Key,
        limit: usize,
        content_bytes_max: u64,
    ) -> Result<Vec<Revision>, StorageError> {
        let key = key.clone();
        let is_small = move |stored: &Stored| stored.header.content.size() <= content_bytes_max;
        self.blocking(move |store| store.shared.history(&key, limit, is_small)).await
    }

    /// Returns the newest revision of `key` that has this uuid, including its value.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn revision(&self, key: &Key, uuid: Uuid) -> Result<Option<Revision>, StorageError> {
        let key = key.clone();
        let matches = move |stored: &Stored| stored.header.version.uuid == uuid;
        let all = self.blocking(move |store| store.shared.history(&key, usize::MAX, matches));
        Ok(all.await?.into_iter().find(|revision| revision.header.version.uuid == uuid))
    }
}

impl Shared {
    pub(super) fn history(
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
            for number in current.revision_numbers().rev().take(limit.saturating_sub(1)) {
                let raw = self.engine.get(Family::History, &revision_key(key, number))?;
                let Some(raw) = raw else { break };
                let stored = Stored::decode_for(key.as_bytes(), &raw)?;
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
                _ if stored.marks.superseded => Outcome::Superseded,
                (Some(at), _) if at <= ended => Outcome::Expired,
                (_, Some(_)) => Outcome::Replaced,
                (_, None) => Outcome::Current,
            },
            by: successor.map(|next| next.header.version.uuid),
        })
    }
}

pub const ADVICE: &str = "the key's history is incomplete, but its current value is not affected";

/// Checks that the keys in `[from, to)` have exactly the `expected` revisions. `None` stands for a
/// record that could not be decoded.
pub fn verify(
    check: &mut Check<'_>,
    from: &[u8],
    to: Option<&[u8]>,
    mut expected: BTreeMap<Vec<u8>, Option<Range<u64>>>,
    mut verify_entry: impl FnMut(&mut Check<'_>, &[u8], &[u8]),
) -> Result<(), StorageError> {
    let report_missing = |check: &mut Check<'_>, key: &[u8], numbers: Range<u64>| {
        if !numbers.is_empty() {
            let problem = format!("revisions {} to {} are missing", numbers.start, numbers.end - 1);
            check.found(Family::History, key, &problem, ADVICE);
        }
    };
    check.each(Family::History, from, to, |check, entry, raw| {
        let Some(([key @ .., 0], number)) = entry.split_last_chunk() else {
            check.found(Family::History, entry, "malformed revision key", HARMLESS);
            return Ok(());
        };
        let number = u64::from_be_bytes(*number);
        match expected.get_mut(key) {
            Some(None) => {}
            Some(Some(remaining)) if remaining.contains(&number) => {
                report_missing(check, key, remaining.start..number);
                remaining.start = number + 1;
                check.done.revisions += 1;
                verify_entry(check, key, raw);
            }
            Some(Some(_)) | None => {
                let problem = format!("no record refers to revision {number}");
                check.found(Family::History, key, &problem, HARMLESS);
            }
        }
        Ok(())
    })?;
    for (key, remaining) in expected {
        report_missing(check, &key, remaining.unwrap_or_default());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::key;
    use crate::store::verify::tests::{filled, plant, stored};

    #[tokio::test]
    async fn verify_finds_missing_extra_and_damaged_revisions() {
        let (engine, _) = filled().await;
        let (first, next) = stored(&engine, "often").revisions;
        let valid = stored(&engine, "a").encode();
        for (number, value) in
            [(first, None), (next - 1, None), (next, Some(&*valid)), (first, Some(b"?"))]
        {
            let at = revision_key(&key("often"), number);
            plant(&engine, Family::History, &at, value, &[("history", "often")]);
        }
    }
}
