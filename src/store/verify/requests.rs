//! Remembered requests, their index by order of acceptance, and the sum of what they take.

use std::ops::ControlFlow;

use super::{Check, problem_of, shown};
use crate::store::disk::layout::Extent;
use crate::store::disk::split::{self, RequestEntry};
use crate::store::engine::{EngineError, Family};
use crate::store::write::requests;

const RETRIED: &str = "a retry of this request may be refused, or carried out once more";
const COUNTED: &str = "requests may be forgotten too early or too late; nothing else depends on it";

impl Check<'_> {
    /// Verifies the requests; `known` says by the meta entry which there are.
    pub(super) fn requests(&mut self, known: Extent) -> Result<(), EngineError> {
        let (engine, mut failed, mut bytes) = (self.engine, Ok(()), 0_u64);
        engine.scan(Family::Requests, &[], None, &mut |entry, value| {
            self.count();
            bytes += (entry.len() + value.len()) as u64;
            let problem = match split::request_entry(entry) {
                Some(RequestEntry::Remembered(slot)) => {
                    self.done.requests += 1;
                    requests::check(value).err().map(|error| (slot, problem_of(&error)))
                }
                Some(RequestEntry::Number(number)) => {
                    let is_there = match engine.get(Family::Requests, value) {
                        Ok(found) => found.is_some() && (known.first..known.next).contains(&number),
                        Err(error) => {
                            failed = Err(error);
                            return ControlFlow::Break(());
                        }
                    };
                    let problem = "the index names a request that is not remembered".to_owned();
                    (!is_there).then(|| (value.get(1..).unwrap_or_default(), problem))
                }
                None => Some((entry, "its key is not that of a request".to_owned())),
            };
            if let Some((slot, problem)) = problem {
                self.found(Family::Requests, &named(slot), problem, RETRIED);
            }
            ControlFlow::Continue(())
        })?;
        failed?;
        if bytes != known.bytes {
            let problem =
                format!("the requests take {bytes} bytes, and {} are counted", known.bytes);
            self.found(Family::Requests, "", problem, COUNTED);
        }
        Ok(())
    }
}

/// The uuid and the key of a request, for people.
fn named(slot: &[u8]) -> String {
    let (uuid, key) = slot.split_at_checked(16).unwrap_or((slot, &[]));
    let uuid = uuid::Uuid::from_slice(uuid).unwrap_or_default();
    format!("{uuid} {}", shown(key)).trim_end().to_owned()
}
