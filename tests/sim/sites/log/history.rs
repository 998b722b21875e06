//! What the disks have stored and the clients were told, in the order in which it happened.

use std::sync::{Arc, Mutex};

use kvs_core::model::{Header, Key};
use tokio::time::Instant;
use uuid::Uuid;

/// What has happened to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishap {
    /// It is as it was after this commit, and its node cannot tell.
    RolledBack { to: usize, forgets_a_start: bool },
    /// It is new, or was damaged. Either begins a new data directory.
    Lost,
}

/// Missing entries, as a consumer is told of them.
#[derive(Clone, Debug, serde::Deserialize)]
pub struct Gap {
    pub first: String,
    pub count: Option<u64>,
}

/// An entry that a consumer has processed.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub member: usize,
    /// How many events had happened when the consumer asked.
    pub asked: usize,
    pub id: Key,
    pub hash: [u8; 32],
    pub is_late: bool,
    pub missing: Vec<Gap>,
}

/// A member has said that it has what a site wrote before some time.
#[derive(Clone, Debug)]
pub struct Claim {
    pub member: usize,
    pub site: usize,
    /// The true time.
    pub until: Instant,
    /// Whether the answer as a whole was "complete", and not only this site's part.
    pub is_of_all: bool,
}

#[derive(Clone, Debug)]
pub enum Event {
    /// The records that a commit has written.
    Stored {
        slot: usize,
        commit: usize,
        at: Instant,
        records: Vec<(Key, Header)>,
    },
    /// A disk was changed while its node was down, and now has these records.
    Changed {
        slot: usize,
        mishap: Mishap,
        at: Instant,
        records: Vec<(Key, Header)>,
    },
    /// A node has said that it has appended a value.
    Appended {
        id: Key,
        hash: [u8; 32],
    },
    Given(Delivery),
    /// A consumer is about to acknowledge these entries.
    Acking(Vec<Key>),
    Complete(Claim),
    /// The operator is about to accept that a site has lost writes.
    Accepting {
        site: usize,
    },
    /// A member lists a lost-write report about this write.
    Reported(Key, Uuid),
}

#[derive(Clone, Default)]
pub struct History(Arc<Mutex<Vec<Event>>>);

impl History {
    pub fn add(&self, event: Event) {
        self.0.lock().expect("one thread").push(event);
    }

    pub fn len(&self) -> usize {
        self.0.lock().expect("one thread").len()
    }

    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.0.lock().expect("one thread"))
    }
}

/// Lists what the consumer was given of one writer, for the message of a failure.
pub fn deliveries_like(events: &[Event], id: &Key) -> String {
    let writer = id.as_str().split_inclusive('@').next().unwrap_or_default();
    let describe = |(index, event): (usize, &Event)| match event {
        Event::Given(Delivery { member, id, is_late, missing, .. }) => {
            let rest = id.as_str().strip_prefix(writer)?;
            Some(format!(
                "  event {index}: node {member} gives {rest}, late: {is_late}, {missing:?}\n"
            ))
        }
        _ => None,
    };
    events.iter().enumerate().filter_map(describe).collect()
}
