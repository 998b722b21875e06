//! Divides the input into rounds, in which no key comes twice.

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout_at;

use super::source::{InputPosition, SourceEvent};
use super::{ImportTally, batch};
use crate::client::BATCH_KEYS_MAX;
use crate::data::lines::ImportLine;
use kvs_runtime::clock::Clock;

/// A round takes no more records once its values have this size.
const ROUND_BYTES_MAX: usize = 32 << 20;
/// How long a round waits for more records, if the input is slow.
const ROUND_WAIT: Duration = Duration::from_millis(50);

pub(super) struct Rounds {
    found: mpsc::Receiver<SourceEvent>,
    /// A record whose key was in the last round.
    first: Option<(InputPosition, ImportLine)>,
}

impl Rounds {
    pub(super) fn new(found: mpsc::Receiver<SourceEvent>) -> Self {
        Self { found, first: None }
    }

    /// Returns the next records, unless the input has ended or something has failed.
    pub(super) async fn next(
        &mut self,
        tally: &mut ImportTally,
    ) -> Option<(Vec<InputPosition>, Vec<ImportLine>)> {
        let (mut places, mut records) = (Vec::new(), Vec::new());
        let (mut keys, mut bytes, mut batch_bytes) = (HashSet::new(), 0, 0);
        let mut until = None;
        while tally.failure.is_none()
            && records.len() < BATCH_KEYS_MAX
            && bytes < ROUND_BYTES_MAX
            && batch_bytes < batch::BYTES_MAX
        {
            let event = match (self.first.take(), until) {
                (Some((place, record)), _) => Some(SourceEvent::Record(place, record)),
                (None, Some(until)) => timeout_at(until, self.found.recv()).await.ok().flatten(),
                (None, None) => self.found.recv().await,
            };
            let Some(event) = event else { break };
            let Some((place, record)) = tally.accept(event) else { continue };
            if !keys.insert(record.key.clone()) {
                self.first = Some((place, record));
                break;
            }
            until.get_or_insert_with(|| Clock::system().instant() + ROUND_WAIT);
            bytes += record.value.len();
            if batch::takes(&record) {
                batch_bytes += record.key.as_str().len() + record.value.len();
            }
            places.push(place);
            records.push(record);
        }
        (!records.is_empty()).then_some((places, records))
    }
}
