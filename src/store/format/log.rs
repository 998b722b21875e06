//! A numbered log with a size limit, shared by the feed and the remembered requests.
//!
//! | key | value |
//! |---|---|
//! | `0`, number | an entry: one or more items, numbered consecutively from there |
//! | `1`, name | an attachment, which is added and removed together with an entry |
//!
//! Numbers start at 1. The owner enforces its limit by popping old entries in the same transaction that
//! appends new ones.

use serde::{Deserialize, Serialize};

use super::check::Verifier;
use super::overlay::Overlay;
use super::scan_while;
use crate::engine::{Engine, Family, StorageError};

const ENTRY: u8 = 0;
pub(super) const ATTACHMENT: u8 = 1;
pub(crate) const KEY_BYTES: u64 = 9;
/// The most entries to pop in one step, so that a lowered limit does not stall the writer.
pub(crate) const POPPED_MAX: u64 = 256;

/// The extent of a log, which contains the items numbered `first..next`.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Log {
    pub first: u64,
    pub next: u64,
    /// The uncompressed size of all keys and values, including attachments.
    pub bytes: u64,
}

impl Default for Log {
    fn default() -> Self {
        Self { first: 1, next: 1, bytes: 0 }
    }
}

pub(crate) fn entry_key(number: u64) -> [u8; 9] {
    let mut key = [ENTRY; 9];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns the number of a log entry, or `None` for any other key.
pub(super) fn entry_number(key: &[u8]) -> Option<u64> {
    key.strip_prefix(&[ENTRY])?.try_into().ok().map(u64::from_be_bytes)
}

impl Log {
    pub(crate) fn len(&self) -> u64 {
        self.next.saturating_sub(self.first)
    }

    /// Appends an entry that contains `items` items.
    pub(crate) fn append(
        &mut self,
        overlay: &mut Overlay<'_>,
        family: Family,
        items: u64,
        value: &[u8],
    ) {
        self.attach(overlay, family, &entry_key(self.next), value);
        self.next += items;
    }

    /// Removes the oldest entry, which contains `items` items in a value of `size` bytes.
    pub(crate) fn pop(&mut self, overlay: &mut Overlay<'_>, family: Family, items: u64, size: u64) {
        self.detach(overlay, family, &entry_key(self.first), size);
        self.first += items;
    }

    pub(crate) fn attach(
        &mut self,
        overlay: &mut Overlay<'_>,
        family: Family,
        key: &[u8],
        value: &[u8],
    ) {
        overlay.put(family, key, value);
        self.bytes += (key.len() + value.len()) as u64;
    }

    pub(crate) fn detach(
        &mut self,
        overlay: &mut Overlay<'_>,
        family: Family,
        key: &[u8],
        size: u64,
    ) {
        overlay.delete(family, key);
        self.bytes = self.bytes.saturating_sub(size.saturating_add(key.len() as u64));
    }
}

/// Visits committed entries, starting at number `from`, while `visit` returns `true`.
pub(crate) fn read(
    engine: &dyn Engine,
    family: Family,
    from: u64,
    mut visit: impl FnMut(u64, &[u8]) -> Result<bool, StorageError>,
) -> Result<(), StorageError> {
    scan_while(engine, family, &entry_key(from), Some(&[ATTACHMENT]), |key, value| {
        visit(
            entry_number(key)
                .ok_or_else(|| StorageError::damaged(family.name(), "malformed log key"))?,
            value,
        )
    })
}

/// Checks that a log has no gaps and matches its `recorded` extent, if there is one.
///
/// `verify_entry` returns the number of items in an entry, or `None` if it cannot tell.
pub(super) fn verify(
    check: &mut Verifier<'_>,
    family: Family,
    recorded: Option<Log>,
    advice: &'static str,
    mut verify_entry: impl FnMut(&mut Verifier<'_>, u64, &[u8]) -> Result<Option<u64>, StorageError>,
) -> Result<(), StorageError> {
    let mut next = recorded.map(|log| log.first);
    let mut bytes = 0;
    check.each(family, &[], None, |check, key, value| {
        bytes += (key.len() + value.len()) as u64;
        if let Some(number) = entry_number(key) {
            if let Some(next) = next.filter(|next| *next != number) {
                check.found(family, b"", &format!("expected entry {next}, found {number}"), advice);
            }
            next = verify_entry(check, number, value)?.map(|items| number.saturating_add(items));
        } else if !key.starts_with(&[ATTACHMENT]) || recorded.is_none() {
            // Without a recorded size, nothing else would detect a stray attachment.
            check.found(family, key, "malformed log key", advice);
        }
        Ok(())
    })?;
    let Some(recorded) = recorded else { return Ok(()) };
    if let Some(next) = next.filter(|next| *next != recorded.next) {
        let problem = format!("the log ends at {next} instead of {}", recorded.next);
        check.found(family, b"", &problem, advice);
    } else if bytes != recorded.bytes {
        let problem = format!("the log has {bytes} bytes instead of {}", recorded.bytes);
        check.found(family, b"", &problem, advice);
    }
    Ok(())
}
