//! Makes the next request from the tasks on top of the initiator's stack. Must not know responses.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::{Fallible, Initiator};
use crate::model::Key;
use crate::proto::digest::ShortId;
use crate::proto::reconcile::replica::{Listed, Replica, SessionError};
use crate::proto::reconcile::task::Task;
use crate::proto::wire::{Range, Request, WireRecord};

impl Initiator {
    /// The request of the tasks on top; `None` when none is left that needs one.
    pub(super) fn next_request<R: Replica>(&mut self, replica: &R) -> Fallible<Option<Request>, R> {
        while let Some(task) = self.tasks.pop() {
            match task {
                // in vain
                Task::Give { .. } | Task::Offer(_) | Task::GiveAllBut(..)
                    if self.paused.is_some() => {}
                Task::Cut(..) => return Ok(Some(self.ask_cut(task))),
                Task::Want { .. } => return Ok(Some(self.ask_want(task))),
                Task::Sketch { level, symbols, .. } => {
                    self.asked.push(task);
                    let symbols = u32::try_from(symbols).unwrap_or(u32::MAX);
                    return Ok(Some(Request::Sketch { level, symbols }));
                }
                Task::WantSketched(sketched) => {
                    return self.ask_sketched(replica, sketched).map(Some);
                }
                Task::WantKeys { ref keys, .. } => {
                    let request = Request::WantKeys(keys.clone());
                    self.asked.push(task);
                    return Ok(Some(request));
                }
                Task::Give { keys, theirs, whole } => {
                    if let Some(request) = self.give(replica, keys, theirs, whole)? {
                        return Ok(Some(request));
                    }
                }
                Task::Offer(outlines) => {
                    self.offered = outlines.iter().map(|(key, _)| key.clone()).collect();
                    return Ok(Some(Request::Offer(outlines)));
                }
                Task::GiveAllBut(range, ids) => self.list_to_give(replica, range, ids)?,
                Task::WantOthers(range) => {
                    self.want_others(replica, range)?;
                }
            }
        }
        Ok(None)
    }

    /// The next request, if it asks for records and can go out before those of the last step are
    /// merged: they lie at other keys.
    pub fn ask_ahead(&mut self) -> Option<Request> {
        let is_last = !self.waiting && self.to_apply.is_empty() && self.outlines.is_empty();
        let want = self.tasks.pop_if(|task| is_last && matches!(task, Task::Want { .. }))?;
        let request = self.ask_want(want);
        Some(self.under_way(request))
    }

    /// Counts a request that goes out now.
    pub(super) fn under_way(&mut self, request: Request) -> Request {
        self.tally.rounds += 1;
        self.waiting = true;
        self.debug_check();
        request
    }

    /// Makes one request of `first` and the cuts below it.
    fn ask_cut(&mut self, first: Task) -> Request {
        self.tasks.push(first);
        let mut ranges = Vec::new();
        while ranges.len() < self.limits.ranges_max
            && let Some(task @ Task::Cut(..)) = self.tasks.pop_if(|t| matches!(t, Task::Cut(..)))
        {
            if let Task::Cut(range, level) = &task {
                ranges.push((range.clone(), *level));
            }
            self.asked.push(task);
        }
        Request::Cut(ranges)
    }

    /// Whether large values may stay behind where the responder settles `task`: this side may have
    /// them.
    pub(super) fn takes_outlines(task: &Task) -> bool {
        matches!(task, Task::Want { wanted, .. } if !wanted.ids.is_empty())
    }

    /// Makes one request of `first` and the wants below it that are alike.
    fn ask_want(&mut self, first: Task) -> Request {
        let outlined = Self::takes_outlines(&first);
        self.tasks.push(first);
        let (mut all, mut ids) = (Vec::new(), 0);
        while all.len() < self.limits.ranges_max
            && ids < self.limits.ids_max
            && let Some(task) = self.tasks.last()
            && matches!(task, Task::Want { .. })
            && Self::takes_outlines(task) == outlined
            && let Some(task) = self.tasks.pop()
        {
            if let Task::Want { wanted, .. } = &task {
                ids += wanted.ids.len();
                all.push(wanted.clone());
            }
            self.asked.push(task);
        }
        if outlined { Request::WantOutlined(all) } else { Request::Want(all) }
    }

    /// Gives as many of `keys` as a frame holds; the rest stays a task. `None` when the responder
    /// already has all of them. Not `whole`: large values stay behind at first.
    fn give<R: Replica>(
        &mut self,
        replica: &R,
        mut keys: Vec<Key>,
        theirs: BTreeSet<ShortId>,
        whole: bool,
    ) -> Fallible<Option<Request>, R> {
        let (mut records, mut outlines, mut bytes) = (Vec::new(), Vec::new(), 0);
        let outlined_min = if whole { u64::MAX } else { self.limits.outlined_bytes_min };
        let mut seen = Vec::new();
        keys.reverse();
        while outlines.len() + seen.len() < self.limits.ids_max
            && let Some(key) = keys.pop()
        {
            let (header, body) = if let Some(header) =
                replica.outline(&key, outlined_min).map_err(SessionError::Store)?
            {
                (header, None)
            } else if let Some(record) = replica.record(&key).map_err(SessionError::Store)? {
                (record.header, Some(record.body))
            } else {
                outlines.push((key, None));
                continue;
            };
            if theirs.contains(&replica.id(&key, &header)) {
                continue;
            }
            if self.seen.contains(header.dot) && !self.twins.contains(&header.dot) {
                // The responder has probably let it go. But the key may have changed here since it
                // was compared, so only the responder's word on this very key counts.
                seen.push((key, header.dot));
                continue;
            }
            let Some(body) = body else {
                outlines.push((key, Some(header)));
                continue;
            };
            let record = WireRecord { key, header, body };
            bytes += record.size();
            if bytes > self.limits.records_bytes_max && !records.is_empty() {
                // The frame is full. The first record always goes, so that there is progress.
                keys.push(record.key);
                break;
            }
            records.push(record);
        }
        keys.reverse();
        if !keys.is_empty() {
            self.tasks.push(Task::Give { keys, theirs, whole });
        }
        if !seen.is_empty() {
            let (keys, dots) = seen.into_iter().unzip();
            self.doubted = dots;
            self.tasks.push(Task::WantKeys { keys, mine: Vec::new() });
        }
        if !outlines.is_empty() {
            self.tasks.push(Task::Offer(outlines));
        }
        self.tally.records_sent += records.len() as u64;
        Ok((!records.is_empty()).then_some(Request::Give(records)))
    }

    /// Turns the first records of a range into a task to give them; the rest stays a task.
    fn list_to_give<R: Replica>(
        &mut self,
        replica: &R,
        range: Range,
        ids: BTreeSet<ShortId>,
    ) -> Fallible<(), R> {
        let (mut keys, mut rest) = (Vec::new(), None);
        let most = self.limits.ids_max;
        // it has nothing there
        let whole = ids.is_empty();
        let walk = &mut |listed: Listed<'_>| {
            if ids.contains(&listed.id) {
                return ControlFlow::Continue(());
            }
            if keys.len() >= most {
                rest = Some(Bytes::copy_from_slice(listed.key));
                return ControlFlow::Break(());
            }
            keys.push(Key::from_bytes(listed.key));
            ControlFlow::Continue(())
        };
        replica.list(&range.from, range.to.as_deref(), walk).map_err(SessionError::Store)?;
        if let Some(from) = rest {
            self.tasks.push(Task::GiveAllBut(Range { from, to: range.to }, ids));
        }
        let keys = keys.into_iter().collect::<Result<Vec<_>, _>>();
        let keys = keys.map_err(|e| SessionError::Malformed(e.to_string()))?;
        self.tasks.push(Task::Give { keys, theirs: BTreeSet::new(), whole });
        Ok(())
    }
}
