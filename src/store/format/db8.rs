//! Decodes the rows that only the format `db-8` has written.
//!
//! **Reports** were the entries of a [`log`], whose extent is the meta entry `superseded`. The lost
//! value and the base were attachments, and a dismissed report left an empty entry. Most reports
//! also had a record. The migration empties this log, and then deletes its extent.
//!
//! **The key of an append** was not in the remembered response of its transaction, but in one of its
//! own. Those go as the node forgets old requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::check::Verifier;
use super::codec::{self, DECODE_BYTES_MAX};
use super::log::{self, ATTACHMENT, Log};
use super::overlay::Overlay;
use super::reports::ADVICE;
use super::requests::{self, Remembered};
use super::{LostWrite, ReportCounts, meta};
use crate::engine::{Engine, Family, StorageError, or_damage};
use crate::types::{Base, Causal, OperationResult};
use kvs_core::model::{Header, Key, Record, Timestamp};
use kvs_core::proto::wire;

const FAMILY: Family = Family::Reports;
/// The meta entry with the extent of the log of reports.
pub(crate) const REPORT_LOG: &str = "superseded";

/// An entry in the log of reports.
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

/// The keys of a report's entry, its lost value and its base.
pub(crate) fn report_rows(number: u64) -> [Vec<u8>; 3] {
    let attached = |name: &[u8]| [name, &number.to_be_bytes()].concat();
    [log::entry_key(number).to_vec(), attached(&[ATTACHMENT]), attached(&[ATTACHMENT, b'b'])]
}

/// The counts with which a node begins. They continue the numbers of its log, if it has one.
pub(super) fn report_counts(engine: &dyn Engine) -> Result<ReportCounts, StorageError> {
    let Log { first, next, .. } = meta::get(engine, REPORT_LOG)?.unwrap_or_default();
    Ok(ReportCounts { last: next.saturating_sub(1), has_evicted: first > 1, ..Default::default() })
}

/// Reads the report `number`, unless it was dismissed. A value that is missing comes back empty.
pub(crate) fn read_report(
    engine: &dyn Engine,
    number: u64,
) -> Result<Option<(LostWrite, Base)>, StorageError> {
    let [entry, body, base] = report_rows(number).map(|at| engine.get(FAMILY, &at));
    let Some(entry) = entry?.filter(|raw| !raw.is_empty()) else { return Ok(None) };
    let StoredReport { key, at, causal, in_txn, lost: header, winner, .. } =
        codec::decode::<_, DECODE_BYTES_MAX>("a report", &entry)?;
    let lost = Record { header, body: body?.unwrap_or_default() };
    let base = base?.and_then(|raw| wire::decode(&raw).ok()).unwrap_or_default();
    Ok(Some((LostWrite { key, at, causal, in_txn, winner, lost }, base)))
}

/// Like [`let_go::copy`](super::let_go::copy), for the log.
pub(super) fn copy_reports(
    from: &dyn Engine,
    to: &mut Overlay<'_>,
    last: &mut Overlay<'_>,
) -> Result<bool, StorageError> {
    let Ok(old) = or_damage(meta::get::<Log>(from, REPORT_LOG))? else {
        last.delete(Family::Meta, REPORT_LOG.as_bytes());
        return Ok(false);
    };
    let Some(old) = old else { return Ok(true) };
    let mut new = Log { bytes: 0, ..old };
    for at in (old.first..old.next).flat_map(report_rows) {
        if let Ok(Some(raw)) = or_damage(from.get(FAMILY, &at))? {
            new.attach(to, FAMILY, &at, &raw);
        }
    }
    last.put_meta(REPORT_LOG, &new);
    Ok(new == old)
}

/// Checks the reports that have not been migrated yet.
pub(super) fn verify_reports(check: &mut Verifier<'_>) -> Result<(), StorageError> {
    let extent: Log = check.meta(REPORT_LOG).unwrap_or_default();
    let is_site = check.engine.get(Family::Meta, meta::GRANT.as_bytes())?.is_some();
    let mut bytes = 0;
    check.each(FAMILY, &[], Some(&[ATTACHMENT + 1]), |check, key, value| {
        bytes += (key.len() + value.len()) as u64;
        let Some(number) = log::entry_number(key) else { return Ok(()) };
        let name = format!("report {number}").into_bytes();
        let found = check.decoded(FAMILY, &name, read_report(check.engine, number), ADVICE);
        let Some((report, _)) = found.flatten() else { return Ok(()) };
        // The others are counted with their records.
        check.done.reports += u64::from(report.causal == Causal::LetGo && !is_site);
        if !report.lost.body.is_empty() && !report.lost.is_intact() {
            check.found(FAMILY, &name, "the lost value is corrupt", ADVICE);
        }
        Ok(())
    })?;
    if bytes != extent.bytes {
        let problem = format!("the log has {bytes} bytes instead of {}", extent.bytes);
        check.found(FAMILY, b"", &problem, ADVICE);
    }
    Ok(())
}

/// Returns the result of the append at `index` in the transaction `uuid`, if it is remembered.
pub(crate) fn recall_append(
    overlay: &mut Overlay<'_>,
    uuid: Uuid,
    folder: &Key,
    index: usize,
) -> Result<Option<OperationResult>, StorageError> {
    let at = requests::request_key(uuid, format!("{folder}/\u{1}{index}").as_bytes());
    let found =
        overlay.get(Family::Requests, &at)?.map(|raw| requests::decode(&raw)).transpose()?;
    let Some((_, Remembered::Write(mut receipt, _))) = found else { return Ok(None) };
    let key = receipt.patched.take().and_then(|key: Bytes| Key::from_bytes(&key).ok());
    Ok(key.map(|key| OperationResult::Appended(key, Box::new(receipt))))
}
