//! Checks the requests and responses recorded during a chaos run:
//!
//! - Each key's history on each node is linearizable, counting merges as writes.
//! - Every value that was read or stored matches one that a client wrote.
//! - Each key ends up at its newest acknowledged version or a later one.
//!
//! Superseded-write reports, large clock errors and dropped tombstones are left to the simulator.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::Duration;

use kvs_core::model::{Timestamp, Version};
use kvs_exemptions::{Exemption, Tally, judge};
use uuid::Uuid;

use super::clients::{Asked, Event, Told};
use super::linear::{self, Did, Elsewhere, Operation, Over};

/// Maximum length of the timeline printed on failure.
const STORY_LINES_MAX: usize = 40;

#[derive(Clone, Debug)]
pub struct Origin {
    pub name: String,
    pub joined_at: Timestamp,
    /// For each lost disk, the time between its last session and the loss. Writes acknowledged in
    /// that window may be gone.
    pub losses: Vec<Range<Duration>>,
}

impl Origin {
    /// Returns the index of the disk that was in use at time `at`.
    fn disk(&self, at: Duration) -> usize {
        self.losses.iter().filter(|loss| loss.end <= at).count()
    }
}

pub type Origins = BTreeMap<Uuid, Origin>;

/// A write that happened or may have happened.
struct Write {
    key: String,
    /// The value; `None` for a delete.
    made: Option<String>,
    from: Duration,
    /// Unknown for an unacknowledged write until a client sees it.
    version: Option<Version>,
    /// The node that acknowledged it.
    node: Option<Uuid>,
    may_be_lost: bool,
}

/// A key's final version and value (`None` if deleted).
pub type Held = (Version, Option<String>);

pub struct Audit {
    seed: u64,
    origins: Origins,
    writes: Vec<Write>,
    /// The index in `writes` of each version's write.
    by_uuid: BTreeMap<Uuid, usize>,
    /// Operations by key, node and disk. Disks are separate because a rollback reverts versions.
    histories: BTreeMap<(String, Uuid, usize), Vec<Operation>>,
}

impl Audit {
    /// Indexes the events and checks that every observed value was written by a client.
    pub fn new(seed: u64, origins: Origins, events: &[Event]) -> Self {
        let mut audit = Self {
            seed,
            origins,
            writes: Vec::new(),
            by_uuid: BTreeMap::new(),
            histories: BTreeMap::new(),
        };
        events.iter().for_each(|event| audit.note_write(event));
        events.iter().for_each(|event| audit.note_answer(event));
        audit
    }

    fn note_write(&mut self, event: &Event) {
        let Asked::Write { made, .. } = &event.asked else { return };
        let (version, node, may_be_lost) = match &event.answer {
            Some((node, Told::Wrote { uuid, timestamp, .. })) => {
                let origin = self.origins.get(node).expect("only our nodes answer");
                let origin_joined_at = origin.joined_at;
                let lost =
                    origin.losses.iter().any(|at| event.to > at.start && event.from < at.end);
                (
                    Some(Version { timestamp: *timestamp, origin_joined_at, uuid: *uuid }),
                    Some(*node),
                    lost,
                )
            }
            Some(_) => return,
            None => (None, None, false),
        };
        if let Some(version) = version {
            let before = self.by_uuid.insert(version.uuid, self.writes.len());
            assert_eq!(before, None, "seed {}: two writes got {}", self.seed, version.uuid);
        }
        let (key, made, from) = (event.key.clone(), made.clone(), event.from);
        self.writes.push(Write { key, made, from, version, node, may_be_lost });
    }

    fn note_answer(&mut self, event: &Event) {
        let Some((node, told)) = &event.answer else { return };
        let did = match told {
            Told::Wrote { uuid, created, .. } => {
                let write = &self.writes[self.by_uuid[uuid]];
                let Asked::Write { over, .. } = event.asked else { unreachable!("it wrote") };
                let over = match (over, created) {
                    (Over::Anything, Some(true)) => Over::Nothing,
                    (Over::Anything, Some(false)) => Over::Live,
                    (over, _) => over,
                };
                let version = write.version.expect("it was acknowledged");
                Did::Wrote { version, gone: write.made.is_none(), over }
            }
            Told::Saw { version, value } => {
                let who = format!("client {} on {}", event.client, self.name(*node));
                self.check_written(&event.key, *version, Some(value), &who);
                Did::Saw(*version)
            }
            Told::SawNothing => Did::SawNothing,
        };
        self.check_refusal(event, &did);
        let told = told_of(event);
        let operation = Operation { from: event.from, to: event.to, did, told };
        let disk = self.origins[node].disk(event.from);
        self.histories.entry((event.key.clone(), *node, disk)).or_default().push(operation);
    }

    /// Checks that a failed precondition really was false.
    fn check_refusal(&self, event: &Event, did: &Did) {
        let Asked::Write { over, .. } = event.asked else { return };
        let holds = match (did, over) {
            (Did::Wrote { .. }, _) => false,
            (Did::Saw(version), Over::Exactly(uuid)) => version.uuid == uuid,
            (Did::Saw(_), over) => over != Over::Nothing,
            (Did::SawNothing, over) => matches!(over, Over::Nothing | Over::Anything),
        };
        assert!(!holds, "seed {}: refused, and it holds: {}", self.seed, told_of(event));
    }

    fn name(&self, node: Uuid) -> String {
        let origin = self.origins.get(&node);
        format!("{} ({node})", origin.map_or("nobody's node", |origin| origin.name.as_str()))
    }

    /// Checks that a client wrote this version and value. Seeing the value of an unanswered write
    /// confirms that write and reveals its version.
    fn check_written(&mut self, key: &str, version: Version, made: Option<&String>, who: &str) {
        let seed = self.seed;
        let at = self.by_uuid.get(&version.uuid).copied().or_else(|| {
            let it = |w: &Write| w.version.is_none() && w.key == key && w.made.as_ref() == made;
            let at = self.writes.iter().position(it)?;
            self.by_uuid.insert(version.uuid, at);
            self.writes[at].version = Some(version);
            Some(at)
        });
        let shown = made.map(|made| short(made));
        let Some(at) = at else {
            panic!("seed {seed}: {key} was {shown:?} ({version:?}) for {who}: nobody wrote that");
        };
        let write = &self.writes[at];
        assert!(
            write.key == key && write.made.as_ref() == made && write.version == Some(version),
            "seed {seed}: {key} was {shown:?} ({version:?}) for {who}, that is {:?} of {}: {:?}",
            write.made.as_deref().map(short),
            write.key,
            write.version,
        );
    }

    /// Checks linearizability per key and node. Returns the number of operations checked.
    pub fn check_histories(&self) -> usize {
        let mut count = 0;
        for ((key, node, disk), operations) in &self.histories {
            let own = |w: &Write| w.node == Some(*node) && self.origins[node].disk(w.from) == *disk;
            let others = self.writes.iter().filter(|w| w.key == *key && !own(w));
            let elsewhere: Vec<_> = others
                .map(|w| Elsewhere { version: w.version, gone: w.made.is_none(), from: w.from })
                .collect();
            count += operations.len();
            if let Err(violation) = linear::check(operations, &elsewhere) {
                panic!("{}", self.story(key, *node, &violation));
            }
        }
        count
    }

    /// Formats the key's events around the violation.
    fn story(&self, key: &str, node: Uuid, violation: &linear::Violation) -> String {
        let mut story = format!(
            "seed {}: {key} on {}: {}\nshown by\n",
            self.seed,
            self.name(node),
            violation.why
        );
        let line = |story: &mut String, name: &str, op: &Operation| {
            let _ =
                writeln!(story, "  {:>11.6?} to {:>11.6?}  {name}  {}", op.from, op.to, op.told);
        };
        for operation in &violation.shown_by {
            line(&mut story, "", operation);
        }
        let from = violation.shown_by.iter().map(|op| op.from).min().unwrap_or_default();
        let to = violation.shown_by.iter().map(|op| op.to).max().unwrap_or_default();
        let mut meanwhile: Vec<_> = self
            .histories
            .iter()
            .filter(|((other, ..), _)| other == key)
            .flat_map(|((_, node, _), operations)| operations.iter().map(|op| (*node, op)))
            .filter(|(_, op)| op.to >= from && op.from <= to)
            .collect();
        meanwhile.sort_by_key(|(_, op)| op.from);
        story.push_str("meanwhile on all nodes\n");
        for (node, operation) in meanwhile.iter().take(STORY_LINES_MAX) {
            let name = self.origins.get(node).map_or("?", |origin| origin.name.as_str());
            line(&mut story, name, operation);
        }
        if meanwhile.len() > STORY_LINES_MAX {
            let _ = writeln!(story, "  and {} more", meanwhile.len() - STORY_LINES_MAX);
        }
        story
    }

    pub fn keys(&self) -> Vec<String> {
        let mut keys: Vec<_> = self.writes.iter().map(|write| write.key.clone()).collect();
        keys.sort();
        keys.dedup();
        keys
    }

    /// The number of acknowledged writes and of writes with unknown outcome.
    pub fn counts(&self) -> (usize, usize) {
        let acknowledged = self.writes.iter().filter(|write| write.node.is_some()).count();
        (acknowledged, self.writes.len() - acknowledged)
    }

    /// Checks the final, converged state.
    pub fn check_end(&mut self, held: &BTreeMap<String, Held>) {
        for key in self.keys() {
            let acknowledged = self.writes.iter().filter(|w| w.key == key && w.node.is_some());
            let end = held.get(&key).map(|(version, _)| *version);
            for write in acknowledged {
                let exemptions = [(Exemption::UnreplicatedWrite, write.may_be_lost)];
                assert!(
                    judge("an acknowledged write is lost", write.version <= end, exemptions)
                        .is_ok(),
                    "seed {}: {key} holds {end:?} at the end, lost was {:?}",
                    self.seed,
                    (write.version, write.node, write.from),
                );
            }
            if let Some((version, made)) = held.get(&key) {
                self.check_written(&key, *version, made.as_ref(), "all at the end");
            }
        }
        Tally::take().report();
    }
}

fn short(value: &str) -> &str {
    value.trim_end_matches('x')
}

pub fn told_of(event: &Event) -> String {
    let asked = match &event.asked {
        Asked::Read => "read".to_owned(),
        Asked::Write { made, over, .. } => {
            let what = made.as_deref().map_or("delete".to_owned(), |v| format!("put {}", short(v)));
            match over {
                Over::Anything => what,
                Over::Live => format!("{what} if there"),
                Over::Nothing => format!("{what} if absent"),
                Over::Exactly(uuid) => format!("{what} if {uuid}"),
            }
        }
    };
    let told = match &event.answer {
        Some((_, Told::Wrote { uuid, timestamp, .. })) => format!("done: {timestamp} {uuid}"),
        Some((_, Told::Saw { version, value })) => {
            format!("saw {}: {} {}", short(value), version.timestamp, version.uuid)
        }
        Some((_, Told::SawNothing)) => "saw nothing".to_owned(),
        None => "no answer".to_owned(),
    };
    format!("client {}: {asked}; {told}", event.client)
}
