//! The audit queue: a [`log`] of lines that may not have reached the audit files yet.
//!
//! A line is stored in the same transaction as its write, so a crash cannot lose it. Each log entry
//! is a block of complete lines, exactly as they will appear in the files.

use serde::Serialize;
use uuid::Uuid;

use super::check::Check;
use super::log::{self, Log};
use super::{Group, meta};
use crate::model::{Key, Timestamp, Version};
use crate::store::StorageError;
use crate::store::audit::Author;
use crate::store::audit::chain::AuditHead;
use crate::store::engine::{Engine, Family};

/// A block is closed once it reaches this size.
const BLOCK_BYTES: usize = 64 << 10;

#[derive(Serialize)]
struct AuditedWrite<'a> {
    kind: &'static str,
    #[serde(flatten)]
    author: &'a Author,
    key: &'a str,
    uuid: Uuid,
    timestamp: Timestamp,
}

pub fn lines_in(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    block.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
}

impl Group<'_> {
    /// Adds a line for an accepted write, if auditing is enabled.
    pub fn audit(&mut self, kind: &'static str, key: &Key, version: Version) {
        // The node's own bookkeeping would drown out the clients.
        if self.shared.audit.is_none() || (key.is_internal() && self.author.is_none()) {
            return;
        }
        if self.audit_lines.len() >= BLOCK_BYTES {
            self.append_audit_block();
        }
        let Version { uuid, timestamp, .. } = version;
        let nobody = Author::default();
        let author = self.author.as_deref().unwrap_or(&nobody);
        let line = AuditedWrite { kind, author, key: key.as_str(), uuid, timestamp };
        self.pending.bookkeeping.audit_head.append(self.now, &line, &mut self.audit_lines);
    }

    fn append_audit_block(&mut self) {
        let books = &mut self.pending.bookkeeping;
        let lines = books.audit_head.n + 1 - books.audit.next;
        books.audit.append(&mut self.batch, Family::Audit, lines, &self.audit_lines);
        self.audit_lines.clear();
    }

    /// Writes the remaining lines, and frees `committed` blocks that have been copied to the files
    /// or exceed the size limit.
    pub(super) fn finish_audit(&mut self, committed: Log) {
        let Some(files) = &self.shared.audit else { return };
        if self.audit_lines.is_empty() {
            return;
        }
        self.append_audit_block();
        let queue = &mut self.pending.bookkeeping.audit;
        for _ in 0..log::POPPED_MAX {
            let is_needed = queue.first > files.copied() && queue.bytes <= files.bytes_max;
            if is_needed || queue.first >= committed.next {
                break;
            }
            let block = self.batch.get_or_fail(Family::Audit, &log::entry_key(queue.first));
            let block = block.unwrap_or_default();
            // The clamp only matters if the block is missing or damaged.
            let lines = (lines_in(&block).count() as u64).clamp(1, committed.next - queue.first);
            queue.pop(&mut self.batch, Family::Audit, lines, block.len() as u64);
        }
        let entry = (*queue, self.pending.bookkeeping.audit_head);
        self.put_meta(meta::AUDIT, &entry);
    }
}

/// Returns the meta entry for an empty queue that continues the chain of lines in `engine`.
pub fn empty_queue(engine: &dyn Engine) -> Vec<u8> {
    let stored = meta::get::<(Log, AuditHead)>(engine, meta::AUDIT).ok().flatten();
    let (_, head) = stored.unwrap_or_default();
    meta::encode(&(Log { first: head.n + 1, next: head.n + 1, bytes: 0 }, head))
}

/// Checks that the queued lines form a hash chain that ends at the recorded head.
pub fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    const ADVICE: &str = "records are not affected; run `kvs audit verify` to find missing lines";
    let (queue, recorded): (Log, AuditHead) = check.meta(meta::AUDIT).unwrap_or_default();
    let mut head: Option<AuditHead> = None;
    log::verify(check, Family::Audit, Some(queue), ADVICE, |check, _, block| {
        let chained = lines_in(block).try_for_each(|line| match &mut head {
            None => AuditHead::begin(line).map(|first| head = Some(first)),
            Some(head) => head.follow(line),
        });
        if let Err(fault) = chained {
            check.found(Family::Audit, b"", &fault.to_string(), ADVICE);
            head = None;
        }
        Ok(Some(lines_in(block).count() as u64))
    })?;
    if let Some(head) = head.filter(|head| *head != recorded) {
        let problem = format!("the last line is {head} instead of {recorded}");
        check.found(Family::Audit, b"", &problem, ADVICE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::verify::tests::{filled, plant};

    #[tokio::test]
    async fn verify_finds_missing_and_damaged_blocks() {
        let (engine, _) = filled().await;
        for number in [1, 2, 16] {
            plant(&engine, Family::Audit, &log::entry_key(number), None, &[("audit", "")]);
            plant(&engine, Family::Audit, &log::entry_key(number), Some(b"?"), &[("audit", "")]);
        }
    }
}
