//! The reports that must not replicate: a member's `let_go` reports, whose values were deleted on
//! purpose, and those that a site has sent up before it was removed and added again.
//!
//! | key | value |
//! |---|---|
//! | `2`, the report's number | a [`MemberReport`] |
//!
//! Lower keys are those of [`db8`].

use super::check::Verifier;
use super::overlay::Overlay;
use super::reports::ADVICE;
use super::{MemberReport, ReportCounts, db8, meta, scan_while};
use crate::engine::{Engine, Family, StorageError, or_damage};
use crate::types::Report;

pub(crate) const FAMILY: Family = Family::Reports;
const ROW: u8 = 2;

pub(crate) fn row_key(number: u64) -> [u8; 9] {
    let mut key = [ROW; 9];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Visits the committed reports whose numbers follow `after`, while `visit` returns `true`.
pub(crate) fn read(
    engine: &dyn Engine,
    after: u64,
    mut visit: impl FnMut(u64, &[u8]) -> Result<bool, StorageError>,
) -> Result<(), StorageError> {
    scan_while(engine, FAMILY, &row_key(after + 1), None, |key, value| {
        let number = key.strip_prefix(&[ROW]).and_then(|number| number.try_into().ok());
        let number = number.ok_or_else(|| StorageError::damaged(FAMILY.name(), "malformed key"))?;
        visit(u64::from_be_bytes(number), value)
    })
}

fn decode(raw: &[u8]) -> Result<Report, StorageError> {
    MemberReport::decode(raw).ok_or_else(|| StorageError::damaged("a report", "it is malformed"))
}

impl ReportCounts {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let old = db8::report_counts(engine)?;
        let stored = meta::get(engine, meta::REPORTS)?.unwrap_or(old);
        Ok(Self { last: stored.last.max(old.last), ..stored })
    }
}

/// Copies the reports that can be read to another database, and their counts to `last`. Returns
/// whether it has them all.
pub(crate) fn copy(
    from: &dyn Engine,
    to: &mut Overlay<'_>,
    last: &mut Overlay<'_>,
) -> Result<bool, StorageError> {
    let mut is_complete = db8::copy_reports(from, to, last)?;
    let Ok(old) = or_damage(meta::get::<ReportCounts>(from, meta::REPORTS))? else {
        last.delete(Family::Meta, meta::REPORTS.as_bytes());
        return Ok(false);
    };
    let Some(old) = old else { return Ok(is_complete) };
    let mut let_go_bytes = 0;
    // A scan would end at the first damage.
    for number in old.let_go_dropped + 1..=old.last {
        if let Ok(Some(raw)) = or_damage(from.get(FAMILY, &row_key(number)))?
            && decode(&raw).is_ok()
        {
            let_go_bytes += raw.len() as u64;
            to.set(FAMILY, row_key(number).to_vec(), Some(raw));
        }
    }
    is_complete &= let_go_bytes == old.let_go_bytes;
    last.put_meta(meta::REPORTS, &ReportCounts { let_go_bytes, ..old });
    Ok(is_complete)
}

/// Checks that the reports can be decoded, and add up to their recorded size.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
    db8::verify_reports(check)?;
    let counts: ReportCounts = check.meta(meta::REPORTS).unwrap_or_default();
    let mut bytes = 0;
    read(check.engine, 0, |number, raw| {
        check.count();
        check.done.reports += 1;
        bytes += raw.len() as u64;
        check.decoded(FAMILY, format!("report {number}").as_bytes(), decode(raw), ADVICE);
        Ok(true)
    })?;
    if bytes != counts.let_go_bytes {
        let problem = format!("the reports have {bytes} bytes instead of {}", counts.let_go_bytes);
        check.found(FAMILY, b"", &problem, ADVICE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::tests::{filled, plant};

    #[tokio::test]
    async fn verify_finds_missing_and_damaged_reports() {
        let (engine, _) = filled().await;
        let both = [("superseded", ""), ("superseded", "report 2")];
        plant(&engine, FAMILY, &row_key(2), None, &both[..1]);
        plant(&engine, FAMILY, &row_key(2), Some(b"?"), &both);
    }
}
