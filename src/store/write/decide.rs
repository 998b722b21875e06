//! The pure decision: given a key's current record, a request and the time, return the new record
//! or a rejection. Nothing in this file touches storage or reads a clock.

use bytes::Bytes;

use crate::batch::Stamp;
use crate::format::{Draft, NewValue, Stored};
use crate::types::{Change, Entry, Lifetime, PatchChange, Write, WriteError};
use kvs_core::model::condition::Current;
use kvs_core::model::patch::{Allowance, Patch, PatchError};
use kvs_core::model::record::RecordHash;
use kvs_core::model::{Condition, Content, ContentType};

/// How much JSON the writer scans for one request's patches: about a millisecond of work. Patching
/// small values in the writer means that concurrent increments never have to retry.
const WRITER_WORK_BYTES: usize = 256 << 10;

/// The result of evaluating a condition ahead of time, outside the writer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Comparison {
    /// The live record it was evaluated against, if there was one.
    pub with: Option<RecordHash>,
    pub holds: bool,
}

/// The result of evaluating a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evaluation {
    Holds,
    Fails,
    /// It inspects the value, but neither the value nor a [`Comparison`] with this record is at hand,
    /// or it is a patch that exceeds the budget.
    Unknown,
}

impl From<bool> for Evaluation {
    fn from(holds: bool) -> Self {
        if holds { Self::Holds } else { Self::Fails }
    }
}

/// Limits how much work one request may spend on inspecting values.
pub(crate) struct InspectionLimit<'a> {
    /// Precomputed results for the conditions that inspect values, in order.
    comparisons: Option<std::slice::Iter<'a, Comparison>>,
    compare_bytes: usize,
    has_compared: bool,
    /// How much JSON its patches may still scan.
    pub patch_bytes: usize,
}

impl<'a> InspectionLimit<'a> {
    pub(crate) fn new(compare_bytes: usize, comparisons: Option<&'a [Comparison]>) -> Self {
        let comparisons = comparisons.map(<[_]>::iter);
        Self { comparisons, compare_bytes, has_compared: false, patch_bytes: WRITER_WORK_BYTES }
    }

    /// Whether [`evaluate`] needs the value itself to evaluate `condition`.
    pub(crate) fn needs_value(&self, condition: &Condition) -> bool {
        self.comparisons.is_none() && condition.needs_body()
    }

    /// The first value is always allowed, so a single comparison never fails because of its size.
    fn charge(&mut self, bytes: usize) -> Result<(), WriteError> {
        if std::mem::replace(&mut self.has_compared, true) && bytes > self.compare_bytes {
            return Err(WriteError::ContentTooLarge);
        }
        self.compare_bytes = self.compare_bytes.saturating_sub(bytes);
        Ok(())
    }
}

/// Decides a write. Returns `None` if its conditions have to be compared again; see [`evaluate`].
///
/// If a condition or patch needs the current value, `current` must have it inline. A rejection
/// includes the current header but not the value.
pub(crate) fn decide(
    current: Option<&Stored>,
    write: &Write,
    stamp: &Stamp,
    budget: &mut InspectionLimit<'_>,
) -> Result<Option<Draft>, WriteError> {
    let live = current.filter(|stored| stored.is_live(stamp.now));
    // A patch's tests come last, and applying the patch will report which one failed.
    for condition in write.conditions.iter().filter(|it| !matches!(it, Condition::Tests(..))) {
        match evaluate(live, condition, budget)? {
            Evaluation::Holds => {}
            Evaluation::Fails => {
                return Err(WriteError::PreconditionFailed { current: entry(live) });
            }
            Evaluation::Unknown => return Ok(None),
        }
    }
    apply(current, &write.change, stamp, budget).map(Some)
}

/// Evaluates a condition against the `live` record.
pub(crate) fn evaluate(
    live: Option<&Stored>,
    condition: &Condition,
    budget: &mut InspectionLimit<'_>,
) -> Result<Evaluation, WriteError> {
    if condition.needs_body() {
        if let Some(comparisons) = &mut budget.comparisons {
            let with = live.map(|stored| stored.header.hash());
            return Ok(match comparisons.next() {
                Some(done) if done.with == with => done.holds.into(),
                _ => Evaluation::Unknown,
            });
        }
        if let Some(stored) = live {
            let Some(value) = stored.inline() else { return Ok(Evaluation::Unknown) };
            budget.charge(value.len())?;
        }
    }
    if let Condition::Tests(patch, allowance) = condition {
        let mut allowance = Allowance { work_bytes: budget.patch_bytes, ..*allowance };
        let result = patch.apply(live.and_then(Stored::inline), &mut allowance);
        if let Err(PatchError::TooMuchWork(_)) = result {
            budget.patch_bytes = 0;
            return Ok(Evaluation::Unknown);
        }
        budget.patch_bytes = allowance.work_bytes;
        return Ok(Evaluation::from(!matches!(result, Err(PatchError::Test(_)))));
    }
    Ok(Evaluation::from(condition.holds(live.map(|stored| Current {
        header: &stored.header,
        replaced_same_timestamp: stored.flags.replaced_same_timestamp,
        body: stored.inline(),
    }))))
}

/// Like [`decide`], for a change without conditions.
pub(super) fn apply(
    current: Option<&Stored>,
    change: &Change,
    stamp: &Stamp,
    budget: &mut InspectionLimit<'_>,
) -> Result<Draft, WriteError> {
    let live = current.filter(|stored| stored.is_live(stamp.now));
    let (content, value, lifetime) = match (change, live) {
        (Change::Put { content, body, lifetime }, _) => {
            (content.clone(), NewValue::Bytes(body.clone()), *lifetime)
        }
        (Change::Patch(change), _) => {
            let (content, body) = patch(live, change, budget)?;
            (content, NewValue::Bytes(body), change.lifetime)
        }
        (Change::Delete, Some(_)) => {
            (Content::Tombstone, NewValue::Bytes(Bytes::new()), Lifetime::Unbounded)
        }
        (Change::Touch(lifetime), Some(live)) => {
            (live.header.content.clone(), NewValue::Touched, *lifetime)
        }
        (Change::Delete | Change::Touch(_), None) => return Err(WriteError::NotFound),
    };
    let expires_at = match lifetime {
        Lifetime::Unbounded => None,
        Lifetime::Keep => live.and_then(|live| live.header.expires_at),
        Lifetime::For(span) => Some(stamp.write_time.plus(span)),
    };
    let mut draft = stamp.draft(stamp.header(current, content, expires_at), value);
    match (lifetime, live) {
        (Lifetime::For(span), _) => {
            draft.flags.ends_early = stamp.is_behind;
            draft.flags.ends_after = Some(stamp.uptime.saturating_add(span));
        }
        (Lifetime::Keep, Some(live)) if expires_at.is_some() => {
            draft.flags.ends_early = live.flags.ends_early;
            if !stamp.may_share {
                draft.flags.lifetime_set_at = Some(live.lifetime_set_at());
            }
            if live.header.dot.actor == stamp.dot.actor {
                draft.flags.ends_after = live.flags.ends_after;
            }
        }
        _ => {}
    }
    Ok(draft)
}

fn patch(
    live: Option<&Stored>,
    change: &PatchChange,
    budget: &mut InspectionLimit<'_>,
) -> Result<(Content, Bytes), WriteError> {
    let result = if let Some(prepared) = change.prepared_for(live.map(|live| live.header.hash())) {
        prepared.clone()
    } else {
        let old = match live {
            Some(live) => {
                Some((&live.header.content, live.inline().ok_or(WriteError::PatchNeedsWork)?))
            }
            None => None,
        };
        let mut allowance = Allowance { work_bytes: budget.patch_bytes, ..change.allowance() };
        let result = patched(&change.patch, old, &mut allowance);
        budget.patch_bytes = allowance.work_bytes;
        if let Err(PatchError::TooMuchWork(_)) = result {
            return Err(WriteError::PatchNeedsWork);
        }
        result
    };
    result.map_err(|error| match error {
        PatchError::TooLarge => WriteError::ValueTooLarge(change.value_bytes_max),
        PatchError::Test(operation) => WriteError::TestFailed { operation, current: entry(live) },
        error => WriteError::Patch(error),
    })
}

/// Applies a patch. The result keeps the old content type if that is a JSON type.
pub(crate) fn patched(
    patch: &Patch,
    old: Option<(&Content, &[u8])>,
    allowance: &mut Allowance,
) -> Result<(Content, Bytes), PatchError> {
    let body = Bytes::from(patch.apply(old.map(|(_, body)| body), allowance)?);
    let content_type = match old {
        Some((Content::Value { content_type, .. }, _)) if content_type.is_json() => {
            content_type.clone()
        }
        _ => ContentType::json(),
    };
    Ok((Content::value(content_type, &body), body))
}

/// The value that a patch has produced.
pub(super) fn patched_value(change: &Change, draft: &Draft) -> Option<Bytes> {
    match (change, &draft.value) {
        (Change::Patch(_), NewValue::Bytes(body)) => Some(body.clone()),
        _ => None,
    }
}

fn entry(live: Option<&Stored>) -> Option<Box<Entry>> {
    live.map(|stored| Box::new(Entry { header: stored.header.clone(), body: None }))
}
