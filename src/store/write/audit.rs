//! The lines of the audit log: made by the group that commits the writes, in the same transaction.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::effects::{Effect, Effects};
use super::group::Group;
use super::job::Job;
use super::view::View;
use crate::model::{Condition, Header, Key, Version};
use crate::store::audit::queue::{AuditQueue, visit_blocks};
use crate::store::audit::{AuditLog, Author};
use crate::store::disk::layout;
use crate::store::engine::Family;
use crate::store::feed::Cause;
use crate::store::{Change, Write, WriteError};

/// How many blocks a group frees at most, so that none takes long.
const FREED_MAX: usize = 256;

impl Change {
    /// Its name in the audit log.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Put { .. } => "put",
            Self::Delete => "delete",
            Self::Patch(_) => "patch",
            Self::Touch(_) => "touch",
        }
    }
}

impl Write {
    /// Its name in the audit log. A delete is one however it was asked for.
    pub(super) fn kind(&self) -> &'static str {
        let is_swap = self.conditions.iter().any(|c| matches!(c, Condition::Expect(_)));
        let is_delete = matches!(self.change, Change::Delete);
        if is_swap && !is_delete { "swap" } else { self.change.kind() }
    }
}

impl Job {
    fn author(&self) -> Option<&Arc<Author>> {
        match self {
            Self::Write { author, .. }
            | Self::Txn { author, .. }
            | Self::DeleteRange { author, .. }
            | Self::Import { author, .. } => author.as_ref(),
            _ => None,
        }
    }
}

impl View<'_> {
    /// Adds the line of an accepted write, where there is an audit log.
    pub(super) fn audit(
        &self,
        kind: &'static str,
        key: &Key,
        header: &Header,
        effects: &mut Effects,
    ) {
        if self.shared.audit.is_some() {
            effects.push(Effect::Audit { kind, key: key.clone(), version: header.version });
        }
    }
}

impl Group<'_> {
    /// The lines that follow are those of `job`.
    pub(super) fn audit_job(&mut self, job: &Job) {
        if self.shared.audit.is_some() {
            self.audit.author = job.author().cloned().unwrap_or_default();
        }
    }

    /// Adds the line of an accepted write.
    pub(super) fn add_audit_line(
        &mut self,
        kind: &'static str,
        key: &Key,
        version: Version,
    ) -> Result<(), WriteError> {
        let held = self.follows.audit.or_else(|| self.shared.audit.as_ref().map(AuditLog::queue));
        let Some(mut queue) = held else { return Ok(()) };
        if self.audit.is_full() {
            self.put_audit_block(&mut queue)?;
        }
        self.audit.add(&mut queue, self.now, kind, (key, version));
        self.follows.audit = Some(queue);
        Ok(())
    }

    fn put_audit_block(&mut self, queue: &mut AuditQueue) -> Result<(), WriteError> {
        let (at, block) = self.audit.take_block(queue);
        self.put(Family::Audit, &at, &block)
    }

    /// Writes the last lines, and frees blocks that the files have, or for which there is no room.
    pub(super) fn close_audit(&mut self) -> Result<(), WriteError> {
        let Some((mut queue, log)) = self.follows.audit.zip(self.shared.audit.as_ref()) else {
            return Ok(());
        };
        self.put_audit_block(&mut queue)?;
        let (copied, last) = (log.copied(), log.queue().head.n);
        let writes = self.announced().iter().filter(|news| news.cause == Cause::Client).count();
        let is_whole = self.spoiled.is_some() || queue.head.n - last == writes as u64;
        assert!(is_whole, "each write of a client has one line in the audit log");
        if queue.first <= copied || queue.bytes > log.bytes_max {
            let (mut freed, mut next) = (Vec::new(), last + 1);
            let engine = self.shared.engine.as_ref();
            let read = visit_blocks(engine, queue.first, &mut |first, _, bytes| {
                let goes = first <= copied || queue.bytes > log.bytes_max;
                if !goes || freed.len() == FREED_MAX {
                    next = first;
                    return ControlFlow::Break(());
                }
                queue.bytes -= bytes;
                freed.push(first);
                ControlFlow::Continue(())
            });
            if let Err(error) = read {
                self.spoiled.get_or_insert(error);
                return Ok(());
            }
            queue.first = next;
            for first in freed {
                self.delete(Family::Audit, &layout::audit_key(first))?;
            }
        }
        assert!(
            queue.first <= queue.head.n,
            "the store frees only lines before those of the group"
        );
        self.follows.audit = Some(queue);
        self.put(Family::Meta, layout::AUDIT.as_bytes(), &layout::encode_meta(&queue))
    }
}

#[cfg(test)]
mod tests {
    use crate::model::Expected;
    use crate::store::tests::{delete, expecting, put};

    #[test]
    fn a_swap_that_deletes_is_a_delete() {
        assert_eq!(expecting(put("a", b"x"), Expected::Exists).kind(), "swap");
        assert_eq!(expecting(delete("a"), Expected::Exists).kind(), "delete");
    }
}
