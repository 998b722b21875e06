//! The side of a sync session that answers requests; see [`reconcile`](super).

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::replica::{
    Fallible, ListedRecord, ListedRecords, Replica, SessionError, SessionLimits, Step, block_ids,
    sketch_of,
};
use crate::model::Key;
use crate::model::member::StoreSummary;
use crate::proto::context::CausalContext;
use crate::proto::list::LIST_ITEMS_MAX;
use crate::proto::merkle::{BlockSum, ShortId, Sum, Total as _};
use crate::proto::sketch::{SYMBOLS_MAX, SetDifference, Sketch};
use crate::proto::wire::{
    self, BlockSummary, CutRange, Range, RecordBatch, Request, Response, Wanted, WantedMode,
    WireRecord,
};

/// The maximum number of adjacent blocks combined into one child. Beyond that, the range is cut at
/// a higher level.
const JOINED_MAX: usize = 8;

/// Answers the comparison requests of a session.
///
/// Requests are self-contained, so create a new responder with a fresh summary for each one. After
/// an error, send [`Response::Failed`] and close the stream.
///
/// Finish each [`Step`] before reading the next request. This backpressure stops a peer from
/// exhausting memory.
#[derive(Clone, Debug)]
pub struct Responder {
    /// A summary of the local store.
    pub summary: StoreSummary,
    /// The initiator's context at the start of the session.
    pub seen: Arc<CausalContext>,
    /// Limits on the size of each response.
    pub limits: SessionLimits,
}

impl Responder {
    /// Answers one request without changing the store.
    ///
    /// Once merged records are durable, send [`Response::Stored`]. After [`Step::Done`], fetch the
    /// values that are lacking, unite the contexts and send [`Response::Ended`].
    ///
    /// # Errors
    /// Fails if the request is invalid or the store cannot be read.
    pub fn respond<R: Replica>(
        &self,
        request: Request,
        replica: &R,
    ) -> Fallible<Step<Response>, R> {
        let summary = self.summary;
        let limits = &self.limits;
        let answer = match request {
            Request::Begin { .. } => Response::Begun { summary, root: replica.root() },
            Request::Cut(ranges) => {
                check_ranges(ranges.len())?;
                let cut = |(range, level): &(Range, u8)| cut(replica, range, *level, limits);
                Response::Subranges(ranges.iter().map(cut).collect::<Result<_, _>>()?)
            }
            Request::Want(wanted) => {
                check_ranges(wanted.len())?;
                let batch = collect_records(replica, &wanted, limits)?;
                Response::Records(batch.into_iter().map(|it| self.omit_seen_values(it)).collect())
            }
            Request::Sketch { level, symbols } => sketch_blocks(replica, level, symbols, limits)?,
            Request::WantSketched { ranges, sketch } => {
                self.collect_sketched(replica, &ranges, &sketch)?
            }
            Request::WantKeys(keys) => self.collect_keys(replica, keys, Vec::new())?,
            Request::Records(records) => {
                let records = records.into_iter().map(WireRecord::checked);
                return Ok(Step::Apply(records.collect::<Result<_, _>>()?));
            }
            Request::Offer(headers) => return Ok(Step::ApplyHeaders(headers)),
            Request::End { summary } => return Ok(Step::Done(summary)),
            Request::Open(_)
            | Request::Sums(..)
            | Request::Runs(_)
            | Request::Bulk(_)
            | Request::Yield => {
                return Err(SessionError::unexpected());
            }
        };
        Ok(Step::Send(answer))
    }

    /// Compares the local records in `ranges` with the initiator's sketch.
    fn collect_sketched<R: Replica>(
        &self,
        replica: &R,
        ranges: &[Range],
        sketch: &[u8],
    ) -> Fallible<Response, R> {
        let theirs = Sketch::decode(sketch);
        let theirs = theirs.ok_or_else(|| SessionError::Malformed("invalid sketch".to_owned()))?;
        let mut records = 0;
        for Range { from, to } in ranges {
            records += replica.sum(from, to.as_deref()).map_err(SessionError::Store)?.count;
        }
        // Leave some slack, since this side may have more records than the initiator.
        if records > self.limits.sketched_max.saturating_mul(4) {
            return Ok(Response::Undecoded(u64::MAX));
        }
        let mine = ListedRecords::read(replica, ranges).map_err(SessionError::Store)?;
        let difference = match mine.sketch(theirs.symbols()).difference(&theirs) {
            Ok(difference) => difference,
            Err(elements) => return Ok(Response::Undecoded(elements)),
        };
        let SetDifference { first, second } = difference;
        if first.len().max(second.len()) > LIST_ITEMS_MAX {
            return Ok(Response::Undecoded(u64::MAX));
        }
        let Some(keys) = mine.keys(&first) else {
            return Ok(Response::Undecoded(u64::MAX));
        };
        self.collect_keys(replica, keys, second.into_iter().collect())
    }

    /// Builds a response with as many of the records for `keys` as fit in a frame.
    fn collect_keys<R: Replica>(
        &self,
        replica: &R,
        keys: Vec<Key>,
        lacking: Vec<ShortId>,
    ) -> Fallible<Response, R> {
        let (batch, rest) = read(replica, keys, &self.limits)?;
        Ok(Response::Decoded { batch: self.omit_seen_values(batch), rest, lacking })
    }

    /// Leaves out the values that the initiator has seen, because it has almost certainly replaced
    /// them.
    fn omit_seen_values(&self, mut batch: RecordBatch) -> RecordBatch {
        let is_seen =
            |it: &mut WireRecord| !it.body.is_empty() && self.seen.contains(it.header.dot);
        let seen = batch.records.extract_if(.., is_seen);
        batch.headers.extend(seen.map(|record| (record.key, Some(record.header))));
        batch
    }
}

fn check_ranges<E>(ranges: usize) -> Result<(), SessionError<E>> {
    if ranges <= SessionLimits::STANDARD.ranges_max {
        Ok(())
    } else {
        Err(SessionError::Malformed(format!("{ranges} ranges in one request")))
    }
}

/// Lists a small range, or cuts a large one at `level`. Uses a higher level if there would be too
/// many blocks.
fn cut<R: Replica>(
    replica: &R,
    range: &Range,
    level: u8,
    limits: &SessionLimits,
) -> Fallible<CutRange, R> {
    let from = &*range.from;
    let to = range.to.as_deref();
    let held = replica.sum(from, to).map_err(SessionError::Store)?;
    if held.count <= limits.listed_max {
        let mut ids = Vec::new();
        let collect = &mut |listed: ListedRecord<'_>| {
            ids.push(listed.id);
            ControlFlow::Continue(())
        };
        replica.list(from, to, collect).map_err(SessionError::Store)?;
        return Ok(CutRange::Ids(ids));
    }
    let mut level = level.clamp(1, replica.height().max(1));
    let most = limits.children_max.saturating_mul(JOINED_MAX);
    let too_many = |level| replica.boundaries(level, from, to, most.saturating_add(1)) > most;
    while level < replica.height() && too_many(level) {
        level += 1;
    }
    let subranges = replica.subranges(level, from, to).map_err(SessionError::Store)?;
    // Prefer combining blocks, because the next level up may have no boundary inside the range.
    let joined = subranges.len().div_ceil(limits.children_max.max(1)).max(1);
    let child = |(at, subranges): (usize, &[BlockSum])| {
        let mut all = Sum::default();
        for (_, sum) in subranges {
            all.add_all(sum);
        }
        let short = match subranges.first() {
            Some((start, _)) if at > 0 => replica.place(start).short,
            _ => 0,
        };
        BlockSummary { short, count: all.count, low: all.low().to_le_bytes() }
    };
    let children = subranges.chunks(joined).enumerate().map(child).collect();
    Ok(CutRange::Children { level, children })
}

/// Sketches all blocks at `level`, unless there are too many.
fn sketch_blocks<R: Replica>(
    replica: &R,
    level: u8,
    symbols: u32,
    limits: &SessionLimits,
) -> Fallible<Response, R> {
    let level = level.max(1);
    // Leave some slack, since this side may have more records than the initiator.
    let most = limits.finer_blocks_max().saturating_mul(2);
    if replica.boundaries(level, &[], None, most) == most {
        return Ok(Response::Undecoded(u64::MAX));
    }
    let blocks = replica.subranges(level, &[], None).map_err(SessionError::Store)?;
    let symbols = usize::try_from(symbols).unwrap_or(SYMBOLS_MAX);
    Ok(Response::Sketched(sketch_of(&block_ids(&blocks), symbols).encode()))
}

/// Collects the requested records, range by range, until the frame is full.
fn collect_records<R: Replica>(
    replica: &R,
    wanted: &[Wanted],
    limits: &SessionLimits,
) -> Fallible<Vec<RecordBatch>, R> {
    let mut answers = Vec::new();
    let mut bytes_left = limits.records_bytes_max;
    for (at, next) in wanted.iter().enumerate() {
        // One request reads the store at most once. The initiator will request the rest again.
        if wanted.iter().take(at).any(|earlier| overlap(&earlier.range, &next.range)) {
            break;
        }
        let batch = if next.mode == WantedMode::AllBut && next.ids.is_empty() {
            collect_all(replica, &next.range, &mut bytes_left, limits)?
        } else {
            collect_range(replica, next, &mut bytes_left, limits)?
        };
        let is_empty = batch.records.is_empty() && batch.headers.is_empty();
        if batch.resume.is_some() && is_empty && !answers.is_empty() {
            // Nothing from this range fits. The initiator will request it again.
            break;
        }
        let full = batch.resume.is_some();
        answers.push(batch);
        if full {
            break;
        }
    }
    Ok(answers)
}

fn overlap(a: &Range, b: &Range) -> bool {
    let ends_after = |range: &Range, key: &Bytes| range.to.as_ref().is_none_or(|to| to > key);
    ends_after(a, &b.from) && ends_after(b, &a.from)
}

/// Like [`collect_range`] for all records of a range, which mostly need no listing.
fn collect_all<R: Replica>(
    replica: &R,
    Range { from, to }: &Range,
    bytes_left: &mut usize,
    limits: &SessionLimits,
) -> Fallible<RecordBatch, R> {
    let mut records = Vec::new();
    let rest = replica.read_ahead(from, to.as_deref(), &mut |key, record| {
        let record = WireRecord::new(key, record);
        let Some(left) = bytes_left.checked_sub(record.size()) else { return false };
        *bytes_left = left;
        records.push(record);
        true
    });
    let mut batch = RecordBatch::default();
    if let Some(from) = rest.map_err(SessionError::Store)? {
        let range = Range { from: from.into(), to: to.clone() };
        let wanted = Wanted { range, ids: Vec::new(), mode: WantedMode::AllBut };
        batch = collect_range(replica, &wanted, bytes_left, limits)?;
    }
    records.append(&mut batch.records);
    Ok(RecordBatch { records, ..batch })
}

/// Collects the requested records from one range, deducting their size from `bytes_left`.
fn collect_range<R: Replica>(
    replica: &R,
    wanted: &Wanted,
    bytes_left: &mut usize,
    limits: &SessionLimits,
) -> Fallible<RecordBatch, R> {
    let ids: BTreeSet<ShortId> = wanted.ids.iter().copied().collect();
    let mut seen = BTreeSet::new();
    let mut keys = Vec::new();
    let mut resume = None;
    let range = &wanted.range;
    let walk = &mut |listed: ListedRecord<'_>| {
        let is_listed = ids.contains(&listed.id);
        if is_listed {
            seen.insert(listed.id);
        }
        let is_wanted = is_listed == (wanted.mode == WantedMode::Only);
        if is_wanted && resume.is_none() {
            let size = if listed.bytes >= limits.header_only_bytes_min {
                limits.header_only_bytes(listed.key.len())
            } else {
                wire::record_bytes(listed.key.len(), listed.bytes)
            };
            // Always include the first record of a frame to guarantee progress.
            if size <= *bytes_left || *bytes_left == limits.records_bytes_max {
                *bytes_left = bytes_left.saturating_sub(size);
                keys.push(Key::from_bytes(listed.key));
            } else {
                resume = Some(Bytes::copy_from_slice(listed.key));
            }
        }
        if resume.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    replica.list(&range.from, range.to.as_deref(), walk).map_err(SessionError::Store)?;
    let keys = keys.into_iter().collect::<Result<_, _>>()?;
    let (batch, rest) = read(replica, keys, limits)?;
    // Keys are only left over if a record grew after it was listed.
    let grown = rest.first().map(|key| Bytes::copy_from_slice(key.as_bytes()));
    let resume = grown.or(resume);
    let unknown = match (wanted.mode, &resume) {
        (WantedMode::AllBut, _) | (WantedMode::Only, None) => {
            (0..).zip(&wanted.ids).filter(|(_, id)| !seen.contains(*id)).map(|(at, _)| at).collect()
        }
        // The missing ids may be in the rest of the range.
        (WantedMode::Only, Some(_)) => Vec::new(),
    };
    Ok(RecordBatch { unknown, resume, ..batch })
}

/// Reads records until a frame is full. Also returns the keys that didn't fit.
fn read<R: Replica>(
    replica: &R,
    keys: Vec<Key>,
    limits: &SessionLimits,
) -> Fallible<(RecordBatch, Vec<Key>), R> {
    let mut records = Vec::new();
    let mut headers = Vec::new();
    let mut keys = keys.into_iter();
    let mut rest = Vec::new();
    let mut bytes = 0;
    for key in keys.by_ref() {
        if bytes > limits.records_bytes_max {
            rest.push(key);
            break;
        }
        let header_only = replica.header_only(&key, limits.header_only_bytes_min);
        if let Some(header) = header_only.map_err(SessionError::Store)? {
            bytes += limits.header_only_bytes(key.as_bytes().len());
            headers.push((key, Some(header)));
            continue;
        }
        let Some(record) = replica.record(&key).map_err(SessionError::Store)? else {
            bytes += wire::record_bytes(key.as_bytes().len(), 0);
            headers.push((key, None));
            continue;
        };
        let record = WireRecord::new(key, record);
        bytes += record.size();
        if bytes > limits.records_bytes_max && !records.is_empty() {
            rest.push(record.key);
            break;
        }
        records.push(record);
    }
    rest.extend(keys);
    Ok((RecordBatch { records, headers, ..RecordBatch::default() }, rest))
}
