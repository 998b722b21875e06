//! The initiator's tasks, and how they become requests.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::Initiator;
use crate::model::{Content, Key};
use crate::proto::merkle::ShortId;
use crate::proto::reconcile::replica::{
    Fallible, ListedRecord, ListedRecords, Replica, SessionError, SessionLimits,
};
use crate::proto::sketch::SYMBOLS_MAX;
use crate::proto::wire::{HeaderOnly, Range, Request, Wanted, WantedMode, WireRecord};

/// The maximum number of id lists built at once.
const LISTS_MAX: usize = 16;

/// A step towards resolving a difference.
#[derive(Clone, Debug)]
pub(super) enum SessionTask {
    /// Ask the responder to split a range at the given level.
    Cut(Range, u8),
    /// Fetch records. If the ids in `wanted` are local, `mine` contains their keys in the same
    /// order.
    Want { wanted: Wanted, mine: Vec<Key> },
    /// Fetch every record in the range that is missing locally.
    WantOthers(Range),
    /// Send the records for `keys`, skipping the short ids in `theirs`. For large values, only the
    /// header is sent.
    Send { keys: Vec<Key>, theirs: BTreeSet<ShortId> },
    /// Send headers without their values.
    Offer(Vec<HeaderOnly>),
    /// Send every record in the range except those with these ids.
    SendAllBut(Range, BTreeSet<ShortId>),
    /// Compare all blocks at `level` using a sketch.
    Sketch { level: u8, symbols: usize, tries: u8 },
    /// Compare records using a sketch, and fetch the missing ones.
    WantSketched(Sketched),
    /// Fetch the responder's records for `keys`, then send those in `mine` unless they were
    /// replaced.
    WantKeys { keys: Vec<Key>, mine: Vec<Key> },
}

/// Ranges whose records are compared by a sketch.
#[derive(Clone, Debug)]
pub(super) struct Sketched {
    /// In key order.
    pub(super) ranges: Vec<Range>,
    /// The number of local records in the ranges.
    pub(super) records: u64,
    /// Filled in when the request is built.
    pub(super) listing: ListedRecords,
    pub(super) symbols: usize,
    /// The number of attempts, including this one.
    pub(super) tries: u8,
}

impl SessionTask {
    pub(super) fn check_invariants(&self, limits: &SessionLimits) {
        if let Self::WantSketched(Sketched { ranges, symbols, .. }) = self {
            let in_order = ranges.is_sorted_by(|a, b| a.to.as_ref().is_some_and(|to| *to < b.from));
            assert!(!ranges.is_empty() && in_order, "sketched ranges touch or overlap");
            assert!((1..=SYMBOLS_MAX).contains(symbols), "invalid sketch size");
        }
        let Self::Want { wanted, mine } = self else { return };
        if wanted.mode == WantedMode::Only {
            assert!(mine.is_empty(), "`WantedMode::Only` must not list local keys");
        } else {
            assert_eq!(wanted.ids.len(), mine.len(), "each key needs one id");
            assert!(mine.len() <= limits.ids_max, "a want lists too many ids");
            assert!(mine.is_sorted_by(|a, b| a < b), "keys must be sorted");
        }
    }
}

/// Builds the task that resumes a [`WantedMode::AllBut`] request at `from`.
pub(super) fn resume_task(wanted: &Wanted, mine: &[Key], from: Bytes) -> SessionTask {
    let done = mine.iter().take_while(|key| *key.as_bytes() < *from).count();
    let ids = wanted.ids.iter().skip(done).copied().collect();
    let mine = mine.iter().skip(done).cloned().collect();
    let range = Range { from, to: wanted.range.to.clone() };
    SessionTask::Want { wanted: Wanted { range, ids, mode: WantedMode::AllBut }, mine }
}

/// The first records of a range, and the key at which the rest begins.
type FirstRecords = (Vec<(Key, ShortId)>, Option<Bytes>);

/// Lists up to `most` local records in a range, without those whose ids are in `skipped`.
fn list_first<R: Replica>(
    replica: &R,
    range: &Range,
    most: usize,
    skipped: &BTreeSet<ShortId>,
) -> Fallible<FirstRecords, R> {
    let mut first = Vec::new();
    let mut rest = None;
    let walk = &mut |listed: ListedRecord<'_>| {
        if skipped.contains(&listed.id) {
            return ControlFlow::Continue(());
        }
        if first.len() >= most {
            rest = Some(Bytes::copy_from_slice(listed.key));
            return ControlFlow::Break(());
        }
        first.push(Key::from_bytes(listed.key).map(|key| (key, listed.id)));
        ControlFlow::Continue(())
    };
    replica.list(&range.from, range.to.as_deref(), walk).map_err(SessionError::Store)?;
    Ok((first.into_iter().collect::<Result<_, _>>()?, rest))
}

impl Initiator {
    /// Lists the local records in a range and queues requests for all others. Anything beyond
    /// [`LISTS_MAX`] lists is deferred, because the range may span the whole store.
    pub(super) fn want_others<R: Replica>(&mut self, replica: &R, range: Range) -> Fallible<(), R> {
        let Self { tasks, limits, .. } = self;
        let most = limits.ids_max.saturating_mul(LISTS_MAX);
        let (mine, rest) = list_first(replica, &range, most, &BTreeSet::new())?;
        let mut chunks: Vec<_> = mine.chunks(limits.ids_max).collect();
        if chunks.is_empty() {
            chunks.push(&[]);
        }
        let mut end = range.to;
        if let Some(from) = rest {
            tasks
                .push(SessionTask::WantOthers(Range { from: from.clone(), to: end.replace(from) }));
        }
        for (at, chunk) in chunks.iter().enumerate().rev() {
            let start = chunk.first().map(|(key, _)| Bytes::copy_from_slice(key.as_bytes()));
            let from = if at == 0 { range.from.clone() } else { start.unwrap_or_default() };
            let range = Range { from: from.clone(), to: end.replace(from) };
            let (mine, ids) = chunk.iter().cloned().unzip();
            let wanted = Wanted { range, ids, mode: WantedMode::AllBut };
            tasks.push(SessionTask::Want { wanted, mine });
        }
        Ok(())
    }

    /// Builds a request from the topmost tasks, or returns `None` if no work remains.
    pub(super) fn next_request<R: Replica>(&mut self, replica: &R) -> Fallible<Option<Request>, R> {
        while let Some(task) = self.tasks.pop().or_else(|| self.send_owed()) {
            match task {
                // A paused responder only accepts tombstones for values that it has.
                SessionTask::Offer(_) if self.paused.is_some() => {}
                SessionTask::SendAllBut(_, ids) if self.paused.is_some() && ids.is_empty() => {}
                SessionTask::Cut(..) => return Ok(Some(self.ask_cut(task))),
                SessionTask::Want { .. } => return Ok(Some(self.ask_want(task))),
                SessionTask::Sketch { level, symbols, .. } => {
                    self.asked.push(task);
                    let symbols = u32::try_from(symbols).unwrap_or(u32::MAX);
                    return Ok(Some(Request::Sketch { level, symbols }));
                }
                SessionTask::WantSketched(sketched) => {
                    return self.ask_sketched(replica, sketched).map(Some);
                }
                SessionTask::WantKeys { ref keys, .. } => {
                    let request = Request::WantKeys(keys.clone());
                    self.asked.push(task);
                    return Ok(Some(request));
                }
                SessionTask::Send { keys, theirs } => {
                    if let Some(request) = self.send_records(replica, keys, theirs)? {
                        return Ok(Some(request));
                    }
                }
                SessionTask::Offer(headers) => {
                    let present = headers.iter().filter(|(_, header)| header.is_some());
                    self.tally.records_sent += present.count() as u64;
                    return Ok(Some(Request::Offer(headers)));
                }
                SessionTask::SendAllBut(range, ids) => self.list_to_send(replica, range, ids)?,
                SessionTask::WantOthers(range) => self.want_others(replica, range)?,
            }
        }
        Ok(None)
    }

    fn send_owed(&mut self) -> Option<SessionTask> {
        let keys: Vec<_> = std::mem::take(&mut self.owed).into_iter().collect();
        (!keys.is_empty()).then(|| SessionTask::Send { keys, theirs: BTreeSet::new() })
    }

    /// Returns the next request early if it only fetches records. It covers different keys, so it
    /// can be sent while the previous batch is being merged. Handle the response after the merge.
    pub fn ask_ahead(&mut self) -> Option<Request> {
        let is_last = !self.waiting && self.to_apply.is_empty() && self.headers.is_empty();
        let want = self.tasks.pop_if(|task| is_last && matches!(task, SessionTask::Want { .. }))?;
        let request = self.ask_want(want);
        Some(self.mark_in_flight(request))
    }

    /// Marks a request as in flight.
    pub(super) fn mark_in_flight(&mut self, request: Request) -> Request {
        self.tally.rounds += 1;
        self.waiting = true;
        self.debug_check();
        request
    }

    /// Batches `first` and the cuts directly below it into one request.
    fn ask_cut(&mut self, first: SessionTask) -> Request {
        self.tasks.push(first);
        let mut ranges = Vec::new();
        while ranges.len() < self.limits.ranges_max
            && let Some(SessionTask::Cut(range, level)) = self.tasks.last()
        {
            ranges.push((range.clone(), *level));
            self.asked.extend(self.tasks.pop());
        }
        Request::Cut(ranges)
    }

    /// Batches `first` and the wants directly below it into one request.
    fn ask_want(&mut self, first: SessionTask) -> Request {
        self.tasks.push(first);
        let mut all = Vec::new();
        let mut ids = 0;
        while all.len() < self.limits.ranges_max
            && ids < self.limits.ids_max
            && let Some(SessionTask::Want { wanted, .. }) = self.tasks.last()
        {
            ids += wanted.ids.len();
            all.push(wanted.clone());
            self.asked.extend(self.tasks.pop());
        }
        Request::Want(all)
    }

    /// Fills one frame with the records for `keys` and requeues the rest. Returns `None` if there
    /// are no full records to send.
    fn send_records<R: Replica>(
        &mut self,
        replica: &R,
        mut keys: Vec<Key>,
        theirs: BTreeSet<ShortId>,
    ) -> Fallible<Option<Request>, R> {
        let mut records = Vec::new();
        let mut headers = Vec::new();
        let mut bytes = 0;
        // Avoid reading values that a paused responder would reject.
        let header_only_min =
            if self.paused.is_some() { 1 } else { self.limits.header_only_bytes_min };
        let mut seen = Vec::new();
        keys.reverse();
        while headers.len() + seen.len() < self.limits.ids_max
            && bytes <= self.limits.records_bytes_max
            && let Some(key) = keys.pop()
        {
            let is_replaced = !self.owed.remove(&key) && self.deferred.contains(&key);
            let (header, body) = if let Some(header) =
                replica.header_only(&key, header_only_min).map_err(SessionError::Store)?
            {
                (header, None)
            } else if let Some(record) = replica.record(&key).map_err(SessionError::Store)? {
                (record.header, Some(record.body))
            } else {
                headers.push((key, None));
                continue;
            };
            let is_unwanted = self.paused.is_some() && header.content != Content::Tombstone;
            if is_unwanted || is_replaced || theirs.contains(&replica.id(&key, &header)) {
                continue;
            }
            if self.seen.contains(header.dot) && !self.twins.contains(&header.dot) {
                // The responder has probably discarded this write. But the key may have changed
                // locally since the comparison, so ask about it explicitly.
                seen.push((key, header.dot));
                continue;
            }
            let Some(body) = body else {
                bytes += self.limits.header_only_bytes(key.as_bytes().len());
                headers.push((key, Some(header)));
                continue;
            };
            let record = WireRecord { key, header, body };
            bytes += record.size();
            if bytes > self.limits.records_bytes_max && !records.is_empty() {
                // The frame is full. The first record is exempt from the limit to guarantee
                // progress.
                keys.push(record.key);
                break;
            }
            records.push(record);
        }
        keys.reverse();
        if !keys.is_empty() {
            self.tasks.push(SessionTask::Send { keys, theirs });
        }
        if !seen.is_empty() {
            let (keys, dots) = seen.into_iter().unzip();
            self.doubted = dots;
            self.tasks.push(SessionTask::WantKeys { keys, mine: Vec::new() });
        }
        if !headers.is_empty() {
            self.tasks.push(SessionTask::Offer(headers));
        }
        self.tally.records_sent += records.len() as u64;
        if records.is_empty() { Ok(None) } else { Ok(Some(Request::Records(records))) }
    }

    /// Queues the first batch of a range's records for sending, and defers the rest.
    fn list_to_send<R: Replica>(
        &mut self,
        replica: &R,
        range: Range,
        ids: BTreeSet<ShortId>,
    ) -> Fallible<(), R> {
        let (first, rest) = list_first(replica, &range, self.limits.ids_max, &ids)?;
        if let Some(from) = rest {
            self.tasks.push(SessionTask::SendAllBut(Range { from, to: range.to }, ids));
        }
        let keys = first.into_iter().map(|(key, _)| key).collect();
        self.tasks.push(SessionTask::Send { keys, theirs: BTreeSet::new() });
        Ok(())
    }
}
