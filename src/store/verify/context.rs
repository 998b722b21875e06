//! The context and the totals beside it, checked against the records.

use super::{Check, RESTORE, problem_of, shown};
use crate::store::context::{Knowledge, Totals};
use crate::store::disk::layout::{self, Stored};
use crate::store::engine::Family;
use crate::store::meta;

const COUNTED: &str = "dead records may be dropped too early or too late; live values are safe";

impl Check<'_> {
    /// Reads the context. Returns the stored totals, if they can be read.
    pub(super) fn context(&mut self) -> Option<Totals> {
        let totals = meta(self.engine, layout::TOTALS).inspect_err(|error| {
            self.found(Family::Meta, layout::TOTALS, problem_of(error), RESTORE);
        });
        let totals = totals.ok()?.unwrap_or_default();
        match Knowledge::load(self.engine) {
            Ok(knowledge) => self.context = Some(knowledge.context),
            Err(error) => self.found(Family::Context, "", problem_of(&error), RESTORE),
        }
        Some(totals)
    }

    /// Verifies that the context has a record that was written here. One from a peer may enter
    /// later, and is always marked as named.
    pub(super) fn dot_of(&mut self, key: &[u8], stored: &Stored) {
        let Some(context) = &self.context else { return };
        if !stored.marks.named && !context.contains(stored.header.dot) {
            let problem = "this node wrote it, but its context lacks the write".to_owned();
            self.found(Family::Context, &shown(key), problem, RESTORE);
        }
    }

    /// Compares the `stored` totals with those of all records.
    pub(super) fn totals(&mut self, stored: Option<Totals>) {
        let Some(stored) = stored else { return };
        let Totals { high, latest, dead_bytes, .. } = self.totals;
        for (name, bound, at) in [("high", stored.high, high), ("latest", stored.latest, latest)] {
            if bound < at {
                let problem = format!("`{name}` is earlier than a record of {}", at.rfc3339());
                self.found(Family::Meta, layout::TOTALS, problem, RESTORE);
            }
        }
        let counted = stored.dead_bytes;
        if counted != dead_bytes {
            let problem = format!("dead records take {dead_bytes} bytes, not {counted}");
            self.found(Family::Meta, layout::TOTALS, problem, COUNTED);
        }
    }
}
