//! Lost-write reports: a [`log`] of the writes that lost a merge.
//!
//! A report is stored in the same transaction as its merge. The lost value and the base are
//! attachments, so listing reports only reads the values on the requested page. A gap in the numbers tells a reader
//! that reports were dropped to make room, so a dismissed report leaves an empty entry behind.

use serde::{Deserialize, Serialize};

use super::check::{HARMLESS, Verifier};
use super::codec::DECODE_BYTES_MAX;
use super::log::{KEY_BYTES, Log};
use super::lost::if_intact;
use super::overlay::Overlay;
use super::stored::matches_content;
use super::{codec, log, meta, scan_while};
use crate::engine::{Engine, Family, StorageError, or_damage};
use crate::types::{Base, CURRENT_BYTES_MAX, Causal};
use kvs_core::model::{Header, Key, Timestamp};
use kvs_core::proto::wire;

pub(crate) const FAMILY: Family = Family::Superseded;

pub(crate) fn value_key(number: u64) -> Vec<u8> {
    [[log::ATTACHMENT].as_slice(), &number.to_be_bytes()].concat()
}

/// A report has this attachment unless its base is unknown.
pub(crate) fn base_key(number: u64) -> Vec<u8> {
    [[log::ATTACHMENT, b'b'].as_slice(), &number.to_be_bytes()].concat()
}

pub(crate) fn decode_base(raw: Option<&[u8]>) -> Base {
    raw.and_then(|raw| wire::decode(raw).ok()).map_or_default(if_intact)
}

/// The stored form of `Superseded`.
///
/// Its format is frozen.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredReport {
    pub key: Key,
    pub at: Timestamp,
    pub causal: Causal,
    pub in_txn: bool,
    pub lost: Header,
    pub winner: Option<Header>,
    /// False if the lost value was empty or damaged, or has been dropped.
    pub has_value: bool,
}

impl StoredReport {
    pub(crate) fn decode(raw: &[u8]) -> Result<Self, StorageError> {
        codec::decode::<_, DECODE_BYTES_MAX>("a report", raw)
    }

    /// Decodes an entry of the log, which is empty if its report was dismissed.
    pub(crate) fn of_entry(raw: &[u8]) -> Result<Option<Self>, StorageError> {
        if raw.is_empty() { Ok(None) } else { Self::decode(raw).map(Some) }
    }

    pub(crate) fn value_size(&self) -> Option<u64> {
        self.has_value.then(|| self.lost.content.size())
    }

    /// An upper bound on the value bytes that this report adds to a page.
    pub(crate) fn page_bytes(&self) -> u64 {
        let winner = self.winner.as_ref().map(|winner| winner.content.size());
        let winner = winner.filter(|size| *size <= CURRENT_BYTES_MAX);
        winner.unwrap_or(0) + self.value_size().unwrap_or(0)
    }
}

/// The room that a report's attachments take.
pub(crate) fn attached_bytes(value_size: Option<u64>, base: Option<&[u8]>) -> u64 {
    value_size.map_or(0, |size| KEY_BYTES + size)
        + base.map_or(0, |raw| KEY_BYTES + 1 + raw.len() as u64)
}

/// Copies the reports to another database, where a damaged one counts as dropped. Returns the new
/// log, and whether it has them all.
pub(crate) fn copy(from: &dyn Engine, to: &mut Overlay<'_>) -> Result<(Log, bool), StorageError> {
    let Ok(old) = or_damage(meta::get::<Log>(from, meta::REPORTS))? else {
        return Ok((Log::default(), false));
    };
    let read = |number| {
        let missing = || StorageError::damaged("a report", "it is missing");
        let Some(raw) = from.get(FAMILY, &log::entry_key(number))? else { return Ok(None) };
        let report = StoredReport::of_entry(&raw)?;
        let Some(report) = report.filter(|report| report.has_value) else {
            return Ok(Some((raw, None)));
        };
        let value = from.get(FAMILY, &value_key(number))?;
        let value = value.filter(|value| matches_content(&report.lost.content, value));
        Ok(Some((raw, Some(value.ok_or_else(missing)?))))
    };
    let old = old.unwrap_or_default();
    let mut new = Log { first: old.next, next: old.next, bytes: 0 };
    for number in old.first..old.next {
        let Ok(Some((raw, value))) = or_damage(read(number))? else { continue };
        new.first = new.first.min(number);
        new.attach(to, FAMILY, &log::entry_key(number), &raw);
        if let Some(value) = value {
            new.attach(to, FAMILY, &value_key(number), &value);
        }
        if let Ok(Some(base)) = or_damage(from.get(FAMILY, &base_key(number)))? {
            new.attach(to, FAMILY, &base_key(number), &base);
        }
    }
    Ok((new, new.bytes == old.bytes))
}

/// Checks that reports and their values match one to one.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
    const ADVICE: &str = "records are not affected, but `kvs superseded` may be incomplete";
    let name = |number: u64| format!("report {number}").into_bytes();
    let log = check.meta(meta::REPORTS).unwrap_or_default();
    // Gaps are allowed, so a missing report only shows in the size.
    log::verify(check, FAMILY, Some(log), ADVICE, |check, number, raw| {
        if raw.is_empty() {
            return Ok(None);
        }
        check.done.reports += 1;
        let report = check.decoded(FAMILY, &name(number), StoredReport::decode(raw), ADVICE);
        if let Some(report) = report.filter(|report| report.has_value) {
            let value = check.engine.get(FAMILY, &value_key(number))?;
            if !value.is_some_and(|value| matches_content(&report.lost.content, &value)) {
                check.found(FAMILY, &name(number), "the lost value is missing or corrupt", ADVICE);
            }
        }
        Ok(None)
    })?;
    scan_while(check.engine, FAMILY, &[log::ATTACHMENT], None, |at, _| {
        let number = at.last_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        let raw = check.engine.get(FAMILY, &log::entry_key(number))?.unwrap_or_default();
        let is_base = at == base_key(number);
        if !StoredReport::decode(&raw).is_ok_and(|report| report.has_value || is_base) {
            check.found(FAMILY, &name(number), "no report refers to this value", HARMLESS);
        }
        Ok(true)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::tests::{filled, plant};

    #[tokio::test]
    async fn verify_finds_missing_and_damaged_reports() {
        let (engine, _) = filled().await;
        let both = [("superseded", ""), ("superseded", "report 1")];
        plant(&engine, FAMILY, &log::entry_key(1), None, &both);
        plant(&engine, FAMILY, &log::entry_key(1), Some(b"?"), &both);
        plant(&engine, FAMILY, &value_key(1), None, &both);
        plant(&engine, FAMILY, &value_key(1), Some(&[8; 900]), &both[1..]);
        plant(&engine, FAMILY, &value_key(2), Some(b"x"), &[both[0], ("superseded", "report 2")]);
    }
}
