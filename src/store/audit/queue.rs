//! The latest lines of the audit log, as the store holds them until the files surely do.

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::AuditLog;
use super::chain::AuditHead;
use crate::store::disk::layout;
use crate::store::engine::{Engine, Family};
use crate::store::{ReadError, Shared};

/// Which lines the store holds: in blocks, each under the number of its first line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::store) struct AuditQueue {
    /// The last line of the log, whether the store still holds it or not.
    pub head: AuditHead,
    /// The first line that the store holds; without any, the next one.
    pub first: u64,
    /// What the blocks take.
    pub bytes: u64,
}

impl Default for AuditQueue {
    fn default() -> Self {
        Self { head: AuditHead::default(), first: 1, bytes: 0 }
    }
}

/// Visits a block: the number of its first line, its lines, and what it takes.
type VisitBlock<'a> = dyn FnMut(u64, &[u8], u64) -> ControlFlow<()> + 'a;

/// The lines of a block, without their ends.
pub(super) fn lines_in(lines: &[u8]) -> impl Iterator<Item = &[u8]> {
    lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
}

/// Visits the blocks from that of line `first` on.
pub(in crate::store) fn visit_blocks(
    engine: &dyn Engine,
    first: u64,
    visit: &mut VisitBlock<'_>,
) -> Result<(), ReadError> {
    let mut damaged = Ok(());
    engine.scan(Family::Audit, &layout::audit_key(first), None, &mut |key, value| {
        match layout::audit_block(key, value) {
            Ok((first, lines)) => visit(first, lines, value.len() as u64),
            Err(error) => {
                damaged = Err(error);
                ControlFlow::Break(())
            }
        }
    })?;
    damaged
}

impl AuditQueue {
    /// What is wrong with the lines on the disk, if anything is.
    ///
    /// # Errors
    /// When storage fails or a block is damaged.
    pub fn problem(&self, engine: &dyn Engine) -> Result<Option<String>, ReadError> {
        let (mut found, mut head, mut problem) = (Self::default(), None, None);
        found.first = self.head.n + 1;
        visit_blocks(engine, 0, &mut |first, lines, bytes| {
            found.first = found.first.min(first);
            found.bytes += bytes;
            for line in lines_in(lines) {
                let followed = match &mut head {
                    None => AuditHead::begin(line).map(|begin| head = Some(begin)),
                    Some(head) => head.follow(line),
                };
                if let Err(fault) = followed {
                    problem = Some(fault.to_string());
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        })?;
        found.head = head.unwrap_or(self.head);
        let differs = || format!("the store holds {found:?}, and names {self:?}");
        Ok(problem.or_else(|| (found != *self).then(differs)))
    }
}

impl Shared {
    /// Checks that the audit log is whole, as far as the store holds it.
    ///
    /// # Panics
    /// When it is not.
    #[expect(clippy::expect_used, reason = "the caller knows that the store can be read")]
    pub(in crate::store) fn check_audit(&self) {
        let queue = self.audit.as_ref().map(AuditLog::queue);
        let problem = queue.and_then(|queue| {
            queue.problem(self.engine.as_ref()).expect("the audit log can be read")
        });
        assert_eq!(problem, None, "the audit log is not whole");
    }

    /// Reads which lines the store holds, after a commit whose outcome was unknown.
    pub(in crate::store) fn load_audit(&self) -> Result<(), ReadError> {
        if let Some(log) = &self.audit {
            let queue = crate::store::meta(self.engine.as_ref(), layout::AUDIT)?;
            log.set_queue(queue.unwrap_or_default());
        }
        Ok(())
    }
}
