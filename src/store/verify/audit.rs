//! The lines of the audit log that its files may not have yet: they chain to the last one.

use super::{Check, problem_of};
use crate::store::audit::queue::AuditQueue;
use crate::store::engine::Family;

const LOGGED: &str = "the log in `audit` may lack lines, which `kvs audit verify` then names; the \
                      records are not concerned";

impl Check<'_> {
    /// Verifies the lines against what the meta entry says of them.
    pub(super) fn audit(&mut self, queue: AuditQueue) {
        let problem = queue.problem(self.engine).unwrap_or_else(|error| Some(problem_of(&error)));
        if let Some(problem) = problem {
            self.found(Family::Audit, "", problem, LOGGED);
        }
    }
}
