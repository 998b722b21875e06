//! Gives own writes a new stamp when theirs was wrong: the clock was ahead, or the machine was
//! resumed from a snapshot. Both are rare, so the writer simply reads all headers to find them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::effects::Effects;
use super::group::Group;
use super::replace::{NewValue, Replacement};
use super::view::View;
use crate::model::{Header, Timestamp};
use crate::proto::context::Context;
use crate::store::disk::layout::Marks;
use crate::store::feed::Cause;
use crate::store::read::digest::visit_headers;
use crate::store::{WriteError, checked_key};

/// How many records of the future one transaction restamps.
const RESTAMPED_MAX: usize = 32_768;

impl Group<'_> {
    /// Gives the present time to records that lie in the future and were never sent. Call it only
    /// when a peer has confirmed the clock. Returns whether none is left.
    pub fn restamp_future(&mut self) -> Result<bool, WriteError> {
        let totals = self.stamps().totals;
        let limit = totals.high.max(self.now.plus(self.shared.rules.clock_drift_max));
        if totals.latest <= limit {
            return Ok(true);
        }
        let mut latest = Timestamp::ZERO;
        let is_future = |header: &Header| {
            let at = header.version.timestamp;
            if at <= limit {
                latest = latest.max(at);
            }
            at > limit
        };
        let count = self.restamp(RESTAMPED_MAX, is_future, |view, old| {
            // The dot stays. A copy of this disk may restamp the same write much later, and peers
            // must then know it as one that they have replaced or deleted.
            let last = view.stamps.last;
            let new = view.header_over(Some(old), old.version.uuid, old.content.clone(), None);
            view.stamps.last = last;
            let ahead = old.version.timestamp.since(new.version.timestamp);
            Header {
                dot: old.dot,
                parent: old.parent,
                expires_at: old.expires_at.map(|at| at.minus(ahead)),
                ..new
            }
        })?;
        tracing::warn!(
            count,
            "the clock was ahead; the records that it stamped get the present time"
        );
        if count < RESTAMPED_MAX {
            let totals = &mut self.stamps().totals;
            totals.latest = latest.max(totals.high);
        }
        Ok(count < RESTAMPED_MAX)
    }

    /// Draws a new actor and forgets the `unsure` dots, which may each name two writes. Their
    /// records keep their versions, so they beat nothing that they did not beat before.
    pub fn restamp_unsure(&mut self, mut unsure: Context) -> Result<(), WriteError> {
        let last = self.stamps().last.take();
        let new_dot =
            |view: &mut View<'_>, old: &Header| Header { dot: view.new_dot(), ..old.clone() };
        let (old, mut kept) =
            (self.now.minus(self.shared.rules.tombstones_kept), Context::default());
        let is_wrong = |header: &Header| {
            // an old write may have been deleted since, and a new dot would bring it back
            if unsure.contains(header.dot) && header.version.timestamp < old {
                kept.insert(header.dot);
            }
            unsure.contains(header.dot) && !kept.contains(header.dot)
        };
        let done = self.restamp(usize::MAX, is_wrong, new_dot);
        unsure.remove(&kept);
        // after a failure the next session has to notice it again
        let count = done.inspect_err(|_| self.stamps().last = last)?;
        tracing::warn!(
            count,
            "this machine was resumed from a snapshot; resending its last writes"
        );
        self.follows.learnt.forgotten = unsure;
        Ok(())
    }

    /// Gives a `new` header to about `most` of the records that are wrong. Returns how many.
    fn restamp(
        &mut self,
        most: usize,
        mut is_wrong: impl FnMut(&Header) -> bool,
        new: impl Fn(&mut View<'_>, &Header) -> Header,
    ) -> Result<usize, WriteError> {
        let slots = &self.entries.slots;
        let mut keys = BTreeSet::new();
        visit_headers(self.shared.engine.as_ref(), &[], None, |key, summary| {
            if is_wrong(&summary.header) {
                keys.extend(checked_key(key).ok().filter(|key| !slots.contains_key(key)));
            }
            if keys.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
        .map_err(WriteError::Failed)?;
        // the disk does not show what this group has written
        for (key, slot) in slots {
            if slot.now.as_ref().is_some_and(|entry| is_wrong(&entry.stored.header)) {
                keys.insert(key.clone());
            }
        }
        let count = keys.len();
        for key in keys {
            self.run(|view| {
                let mut effects = Effects::default();
                if let Some(current) = view.current(&key).map_err(WriteError::Failed)? {
                    let header = new(view, &current.stored.header);
                    let marks = Marks { expired: false, ..current.stored.marks };
                    let (current, value) = (Some(current), NewValue::Restamped);
                    let (cause, kind) = (Cause::Client, "restamp");
                    let replacement =
                        Replacement { key, current, header, value, marks, cause, kind };
                    replacement.decide(view, &mut effects).map_err(WriteError::Failed)?;
                }
                Ok(((), effects))
            })?;
        }
        Ok(count)
    }
}
