//! Dismisses the reports of a lost write, alone or together with the write that resolves them.

use std::ops::ControlFlow;

use uuid::Uuid;

use super::decide::{Evaluation, InspectionLimit};
use super::{client, retries};
use crate::batch::WriteBatch;
use crate::engine::{StorageError, or_damage};
use crate::format::records::visit_headers;
use crate::format::reports::{decode_report, member_stem};
use crate::format::{MemberReport, let_go};
use crate::state::reports::Source;
use crate::types::{Change, Lifetime, Report, RequestId, RetryCheck, Write, WriteError};
use kvs_core::model::{Dot, Key};

/// Names the reports of one lost write.
#[derive(Clone, Debug)]
pub struct Dismissal {
    /// The key of the lost write.
    pub key: Key,
    /// The uuid of the lost write.
    pub uuid: Uuid,
    /// Whether this node's reports and those of all members are meant.
    pub includes_own: bool,
    /// The internal keys at which sites have reported it.
    pub places: Vec<Key>,
}

/// What has resolved a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// This write.
    Written(Dot),
    /// The key already had the value.
    Unchanged,
    /// Nothing, because the report was gone.
    NoReport,
    /// Nothing, because the report has arrived before the write that won. The caller has then merged
    /// the lost write with an older value, and the winner would replace the result in silence.
    WinnerMissing,
}

/// A report that still exists.
struct Found {
    source: Source,
    stored_bytes: usize,
    /// `None` if it is damaged, which must not keep it from being dismissed.
    report: Option<Report>,
}

/// `own` are the reports of this node that have no place under the members' folder.
fn find(
    batch: &mut WriteBatch<'_>,
    reports: &Dismissal,
    own: &[Source],
) -> Result<Vec<Found>, StorageError> {
    let mut sources: Vec<_> = reports.places.iter().cloned().map(Source::Record).collect();
    if reports.includes_own {
        sources.extend_from_slice(own);
        let stem = member_stem(&reports.key, reports.uuid);
        let end = [stem.as_bytes(), &[u8::MAX]].concat();
        visit_headers(&*batch.shared.engine, stem.as_bytes(), Some(&end), |place, _| {
            sources.extend(Key::from_bytes(place).map(Source::Record));
            ControlFlow::Continue(())
        })?;
    }
    let mut found = Vec::new();
    for source in sources {
        let (stored_bytes, report) = match &source {
            Source::Record(place) => {
                let Some(record) = batch.live(place)? else { continue };
                let raw = or_damage(batch.value(place, &record))?.unwrap_or_default();
                (raw.len(), decode_report(place, &raw))
            }
            Source::LetGo(number) => {
                let at = let_go::row_key(*number);
                let Some(raw) = batch.overlay.get(let_go::FAMILY, &at)? else { continue };
                (raw.len(), MemberReport::decode(&raw))
            }
        };
        found.push(Found { source, stored_bytes, report });
    }
    Ok(found)
}

/// Whether the write that won the reported conflict has reached this node.
fn has_winner(batch: &mut WriteBatch<'_>, found: &Found) -> Result<bool, StorageError> {
    // These reports are made here, in the commit that stores the winner.
    if batch.shared.is_site() || matches!(found.source, Source::LetGo(_)) {
        return Ok(true);
    }
    let Some(Report { key, winner: Some(winner), .. }) = &found.report else { return Ok(true) };
    let current = batch.current(key)?;
    // A session adds its dots to the context only at its end.
    Ok(batch.has_seen(winner.header.dot)
        || !winner.header.beats(current.as_ref().map(|it| &it.header)))
}

fn remove(batch: &mut WriteBatch<'_>, reports: &Dismissal, found: &[Found]) {
    for Found { source, stored_bytes, report } in found {
        let timestamp = report.as_ref().map(|it| it.lost.header.version.timestamp);
        batch.audit_as("dismiss", &reports.key, (reports.uuid, timestamp), false);
        match source {
            Source::Record(place) => batch.pending.deferred.push((place.clone(), None)),
            Source::LetGo(number) => batch.remove_let_go(*number, *stored_bytes),
        }
    }
}

/// Removes the reports, and returns their number.
pub(crate) fn dismiss(
    batch: &mut WriteBatch<'_>,
    reports: &Dismissal,
    own: &[Source],
) -> Result<u64, WriteError> {
    let found = find(batch, reports, own)?;
    remove(batch, reports, &found);
    Ok(found.len() as u64)
}

/// Removes the reports if `write` succeeds. Its conditions must not inspect the value.
pub(crate) fn resolve(
    batch: &mut WriteBatch<'_>,
    (reports, own): (&Dismissal, &[Source]),
    write: &Write,
    id: Option<&RequestId>,
) -> Result<Resolution, WriteError> {
    let found = find(batch, reports, own)?;
    if found.is_empty() {
        return Ok(match retries::check_retry(batch, id, Some(&write.key), [&write.change])? {
            RetryCheck::Retry(first) => {
                Resolution::Written(retries::replay_write(batch, first, &write.key)?.dot)
            }
            RetryCheck::New => Resolution::NoReport,
        });
    }
    for report in &found {
        if !has_winner(batch, report)? {
            return Ok(Resolution::WinnerMissing);
        }
    }
    let budget = &mut InspectionLimit::new(batch.shared.settings.compared_bytes_max, None);
    // A new version of the same value could only lose another conflict, or win one.
    let mut is_unchanged = match (&write.change, batch.live(&write.key)?) {
        (Change::Put { content, lifetime, .. }, Some(live)) => {
            let is_unbounded = *lifetime == Lifetime::Unbounded && live.header.expires_at.is_none();
            *content == live.header.content && (is_unbounded || *lifetime == Lifetime::Keep)
        }
        (change, live) => *change == Change::Delete && live.is_none(),
    };
    for condition in &write.conditions {
        is_unchanged &=
            client::evaluate(batch, &write.key, condition, budget)? == Evaluation::Holds;
    }
    let resolution = if is_unchanged {
        Resolution::Unchanged
    } else {
        let receipt = client::write(batch, write, id, budget)?;
        Resolution::Written(receipt.unwrap_or_else(|| unreachable!("nothing was precomputed")).dot)
    };
    remove(batch, reports, &found);
    Ok(resolution)
}
