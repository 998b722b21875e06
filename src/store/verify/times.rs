//! The three indexes by time: each lists exactly the records that [`Stored::index`] assigns to it.

use std::ops::ControlFlow;

use super::{Check, shown};
use crate::model::Key;
use crate::store::disk::layout::{self, Stored};
use crate::store::engine::{EngineError, Family};

const DROPPED: &str = "nothing: the node drops the entry when its time has come";
const NEVER_SWEPT: &str = "reads are correct, but the sweep misses the record until the key is \
                           written again (`kvs put`)";

impl Check<'_> {
    /// Verifies that a record is in its index, if it has one.
    pub(super) fn index_of(&mut self, key: &Key, stored: &Stored) {
        let Some((family, at)) = stored.index() else { return };
        let problem = match self.engine.get(family, &layout::expiry_key(at, key)) {
            Ok(Some(_)) => return,
            Ok(None) => format!("the index lacks it, at {}", at.rfc3339()),
            Err(error) => error.to_string(),
        };
        self.found(family, key.as_str(), problem, NEVER_SWEPT);
    }

    /// Verifies that each entry of an index leads to its record.
    pub(super) fn times(&mut self, family: Family) -> Result<(), EngineError> {
        let (engine, mut failed) = (self.engine, Ok(()));
        engine.scan(family, &[], None, &mut |entry, _| {
            self.count();
            let Some((at, key)) = layout::split_instant(entry) else {
                let problem = "its key is not that of an entry".to_owned();
                self.found(family, &shown(entry), problem, DROPPED);
                return ControlFlow::Continue(());
            };
            let raw = match engine.get(Family::Records, key) {
                Ok(raw) => raw,
                Err(error) => {
                    failed = Err(error);
                    return ControlFlow::Break(());
                }
            };
            // a record that cannot be decoded is named with the records
            let stored = match raw.map(|raw| Stored::decode_for(key, &raw)) {
                Some(Err(_)) => return ControlFlow::Continue(()),
                Some(Ok(stored)) => Some(stored),
                None => None,
            };
            if stored.is_some_and(|stored| stored.index() == Some((family, at))) {
                self.done.expiring += u64::from(family == Family::Expiry);
            } else {
                let problem = format!("the key has no such record at {}", at.rfc3339());
                self.found(family, &shown(key), problem, DROPPED);
            }
            ControlFlow::Continue(())
        })?;
        failed
    }
}
