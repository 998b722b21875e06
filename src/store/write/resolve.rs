//! Dismisses the reports of a lost write, alone or together with the write that resolves them.

use std::ops::ControlFlow;

use uuid::Uuid;

use super::decide::{Evaluation, InspectionLimit};
use super::{client, retries};
use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::format::lost::{decode_record, member_stem, parse_key};
use crate::format::records::visit_headers;
use crate::types::{Change, Lifetime, RequestId, RetryCheck, Write, WriteError};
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

/// The reports that still exist: those in this node's log, and the records of the others.
struct Found {
    numbers: Vec<u64>,
    places: Vec<Key>,
}

fn find(batch: &mut WriteBatch<'_>, reports: &Dismissal) -> Result<Found, StorageError> {
    let Dismissal { key, uuid, includes_own, places } = reports;
    let (mut numbers, mut candidates) = (Vec::new(), places.clone());
    if *includes_own {
        numbers = batch.own_reports_of(key, *uuid)?;
        let stem = member_stem(key, *uuid);
        let end = [stem.as_bytes(), &[u8::MAX]].concat();
        visit_headers(&*batch.shared.engine, stem.as_bytes(), Some(&end), |place, _| {
            candidates.extend(Key::from_bytes(place));
            ControlFlow::Continue(())
        })?;
        // The record of an own report goes with it, and must not be counted twice.
        candidates.retain(|place| {
            places.contains(place) || parse_key(place).is_none_or(|it| !numbers.contains(&it.0))
        });
    }
    let mut places = Vec::new();
    for place in candidates {
        // Dismissing an own report deletes its record only at the end of the batch.
        let is_going = batch.pending.shared_reports.contains(&(place.clone(), None));
        if batch.live(&place)?.is_some() && !is_going {
            places.push(place);
        }
    }
    Ok(Found { numbers, places })
}

/// Whether the write that won the conflict reported at `place` has reached this node.
fn has_winner(batch: &mut WriteBatch<'_>, place: &Key, key: &Key) -> Result<bool, StorageError> {
    let Some(record) = batch.live(place)? else { return Ok(true) };
    let report = decode_record(place, &batch.value(place, &record)?);
    let Some(winner) = report.and_then(|(report, _)| report.winner) else { return Ok(true) };
    let current = batch.current(key)?;
    // A session adds its dots to the context only at its end.
    Ok(batch.has_seen(winner.header.dot)
        || !winner.header.beats(current.as_ref().map(|it| &it.header)))
}

fn remove(batch: &mut WriteBatch<'_>, found: &Found, uuid: Uuid) -> u64 {
    for number in &found.numbers {
        if let Err(error) = batch.dismiss(*number, uuid) {
            batch.overlay.fail(error);
        }
    }
    for place in &found.places {
        batch.put_internal(place, None);
    }
    (found.numbers.len() + found.places.len()) as u64
}

/// Removes the reports, and returns their number.
pub(crate) fn dismiss(batch: &mut WriteBatch<'_>, reports: &Dismissal) -> Result<u64, WriteError> {
    let found = find(batch, reports)?;
    Ok(remove(batch, &found, reports.uuid))
}

/// Removes the reports if `write` succeeds. Its conditions must not inspect the value.
pub(crate) fn resolve(
    batch: &mut WriteBatch<'_>,
    reports: &Dismissal,
    write: &Write,
    id: Option<&RequestId>,
) -> Result<Resolution, WriteError> {
    let found = find(batch, reports)?;
    if found.numbers.is_empty() && found.places.is_empty() {
        return Ok(match retries::check_retry(batch, id, Some(&write.key), [&write.change])? {
            RetryCheck::Retry(first) => {
                Resolution::Written(retries::replay_write(batch, first, &write.key)?.dot)
            }
            RetryCheck::New => Resolution::NoReport,
        });
    }
    for place in &found.places {
        if !has_winner(batch, place, &write.key)? {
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
    remove(batch, &found, reports.uuid);
    Ok(resolution)
}
