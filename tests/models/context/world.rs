//! The nodes, and the rules by which they write, merge and forget. Times are in ticks.

use crate::clocks::{DRIFT, GcHorizon};
use crate::{Rule, Setting};

pub const NODES: usize = 3;
pub const KEYS: usize = 2;

/// A write's index in [`World::writes`].
pub type Dot = usize;
/// A set of dots, with one bit for each.
pub type Dots = u64;

pub fn one(dot: Dot) -> Dots {
    1 << dot
}

pub fn has(dots: Dots, dot: Dot) -> bool {
    dots & one(dot) != 0
}

#[derive(Clone, Copy, PartialEq)]
pub enum Content {
    Value,
    ValueUntil(i64),
    Tombstone,
}

#[derive(Clone, Copy, PartialEq)]
pub struct Record {
    pub dot: Dot,
    pub timestamp: i64,
    pub origin: usize,
    pub ancestry: Dots,
    pub content: Content,
}

impl Record {
    pub fn version(self) -> (i64, usize, Dot) {
        (self.timestamp, self.origin, self.dot)
    }

    pub fn is_live(self, now: i64) -> bool {
        match self.content {
            Content::Value => true,
            Content::ValueUntil(end) => end > now,
            Content::Tombstone => false,
        }
    }
}

#[derive(Clone, Copy, Default)]
pub struct Node {
    pub held: [Option<Record>; KEYS],
    pub context: Dots,
    pub high_water: i64,
    pub horizon: GcHorizon,
    /// How far its clock is off, and the same for the last peer that confirmed it.
    pub offset: i64,
    pub peer_offset: Option<i64>,
    /// The writes of this process. Its monotonic clock tells how long ago it made them.
    pub fresh: Dots,
    /// The writes that it has had or has been told are gone. The judge does not trust the context.
    pub known: Dots,
}

/// What the judge knows about a write.
pub struct Write {
    pub key: usize,
    pub record: Record,
    pub made_at: i64,
    /// The earlier writes of the key that its node knew, directly or through others.
    pub saw: Dots,
}

#[derive(Clone, Copy)]
pub struct Push {
    from: usize,
    to: usize,
    /// How far the sender's clock was off.
    offset: i64,
    key: usize,
    record: Record,
    replaced: Dots,
}

/// How far a session has come with one key.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Unasked,
    ToInitiator(Option<Record>),
    ToResponder(Option<Record>),
    Done,
}

/// The initiator comes first in each pair.
pub struct Session {
    ends: [usize; 2],
    /// The two nodes as they were when it opened.
    openings: [Node; 2],
    stages: [Stage; KEYS],
}

pub struct World {
    pub setting: Setting,
    dropped: Option<Rule>,
    /// The true time.
    pub time: i64,
    pub nodes: [Node; NODES],
    pub pushes: Vec<Push>,
    pub sessions: Vec<Session>,

    // The rest is for the judge.
    pub writes: Vec<Write>,
    pub reported: Dots,
    /// The writes that no node held after a disk had failed.
    pub destroyed: Dots,
    /// See [`Self::excuse_undatable`].
    pub undatable: Dots,
    pub has_gone_back: bool,
}

impl World {
    pub fn new(setting: Setting, dropped: Option<Rule>) -> Self {
        let time = 100_000;
        Self {
            setting,
            dropped,
            time,
            nodes: [Node { horizon: GcHorizon::new(time), ..Node::default() }; NODES],
            pushes: Vec::new(),
            sessions: Vec::new(),
            writes: Vec::new(),
            reported: 0,
            destroyed: 0,
            undatable: 0,
            has_gone_back: false,
        }
    }

    pub fn obeys(&self, rule: Rule) -> bool {
        self.dropped != Some(rule)
    }

    pub fn write(&mut self, n: usize, key: usize, content: Content) {
        let dot = self.writes.len();
        if dot == Dots::BITS as usize {
            return;
        }
        let old = self.nodes[n].held[key];
        let replaced = old.map_or(0, |old| one(old.dot));
        let ancestry = replaced | old.map_or(0, |old| old.ancestry);
        let record =
            Record { dot, timestamp: self.next_timestamp(n, old), origin: n, ancestry, content };
        self.writes.push(Write { key, record, made_at: self.time, saw: self.saw(n, key) });
        if self.may_send(n, record) {
            self.raise_high_water(n, record.timestamp);
            let offset = self.nodes[n].offset;
            for to in (0..NODES).filter(|to| *to != n) {
                self.pushes.push(Push { from: n, to, offset, key, record, replaced });
            }
        }
        self.store(n, key, Some(record));
        self.nodes[n].context |= one(dot);
        self.nodes[n].fresh |= one(dot);
    }

    fn saw(&self, n: usize, key: usize) -> Dots {
        let known = self.nodes[n].known | self.nodes[n].context;
        let seen = self.writes.iter().filter(|it| it.key == key && has(known, it.record.dot));
        seen.fold(0, |dots, it| dots | one(it.record.dot) | it.saw)
    }

    fn store(&mut self, n: usize, key: usize, new: Option<Record>) {
        if let Some(old) = self.nodes[n].held[key]
            && self.obeys(Rule::Remember)
        {
            self.nodes[n].context |= one(old.dot);
        }
        if let Some(new) = new {
            self.has_gone_back |= has(self.nodes[n].known, new.dot);
            self.nodes[n].known |= one(new.dot);
        }
        self.nodes[n].held[key] = new;
    }

    /// Merges what a peer holds for a key. A push comes with no context.
    fn merge(&mut self, n: usize, key: usize, theirs: Option<Record>, their_context: Dots) {
        let Node { held, context, .. } = self.nodes[n];
        let current = held[key];
        if current == theirs {
            return;
        }
        if let Some(theirs) = theirs {
            self.raise_high_water(n, theirs.timestamp);
        }
        let ours =
            current.filter(|it| !has(their_context, it.dot) || !self.obeys(Rule::ObservedRemove));
        let theirs = theirs.filter(|it| !has(context, it.dot) || !self.obeys(Rule::Ignore));
        let winner = ours.into_iter().chain(theirs).max_by_key(|it| it.version());
        if winner == current {
            return;
        }
        if let Some(lost) = current
            && lost.origin == n
            && lost.is_live(self.clock(n))
            && winner.is_none_or(|winner| !has(winner.ancestry, lost.dot))
            && self.obeys(Rule::Report)
        {
            self.reported |= one(lost.dot);
        }
        self.store(n, key, winner);
    }

    pub fn deliver(&mut self, Push { to, offset, key, record, replaced, .. }: Push) {
        if !self.agrees(to, offset) || self.has_skewed_writes(to) {
            return;
        }
        self.excuse_undatable(to);
        self.merge(to, key, Some(record), 0);
        self.nodes[to].context |= one(record.dot);
        self.nodes[to].known |= replaced;
        if self.obeys(Rule::Replaced) {
            self.nodes[to].context |= replaced;
        }
    }

    /// A node passes on a record that it holds, whoever wrote it.
    pub fn relay(&mut self, from: usize, to: usize, key: usize) {
        let Node { held, offset, .. } = self.nodes[from];
        if let Some(record) = held[key].filter(|it| from != to && self.may_send(from, *it)) {
            self.raise_high_water(from, record.timestamp);
            self.pushes.push(Push { from, to, offset, key, record, replaced: 0 });
        }
    }

    /// Delivers a push as an offer, which lacks the value. The sender then sends whatever it holds by
    /// now, and the offer is merged again.
    pub fn deliver_offer(&mut self, offer: Push) {
        let Push { from, to, key, record, .. } = offer;
        let sent = self.pushes.len();
        self.relay(from, to, key);
        if let Some(&fetched) = self.pushes.get(sent) {
            self.deliver(fetched);
        }
        let Node { held, context, .. } = self.nodes[to];
        let is_beaten = held[key].is_some_and(|it| it.version() >= record.version());
        if is_beaten || has(context, record.dot) {
            self.deliver(offer);
        } else if !self.obeys(Rule::Offer) {
            self.nodes[to].context |= one(record.dot) | offer.replaced;
        }
    }

    pub fn open(&mut self, a: usize, b: usize) {
        if a == b || !self.agrees(a, self.nodes[b].offset) {
            return;
        }
        self.confirm(a, b);
        self.confirm(b, a);
        let openings = [self.nodes[a], self.nodes[b]];
        self.sessions.push(Session { ends: [a, b], openings, stages: [Stage::Unasked; KEYS] });
    }

    /// Delivers a session's next message about one key.
    pub fn step(&mut self, at: usize, key: usize) {
        let Session { ends: [a, b], mut openings, stages } = self.sessions[at];
        if !self.obeys(Rule::CopyFirst) {
            openings = [self.nodes[a], self.nodes[b]];
        }
        self.sessions[at].stages[key] = match stages[key] {
            Stage::Unasked => Stage::ToInitiator(self.nodes[b].held[key]),
            Stage::ToInitiator(theirs) if theirs == self.nodes[a].held[key] => Stage::Done,
            Stage::ToInitiator(theirs) => {
                self.merge(a, key, theirs, openings[1].context);
                Stage::ToResponder(self.nodes[a].held[key])
            }
            Stage::ToResponder(theirs) => {
                self.merge(b, key, theirs, openings[0].context);
                Stage::Done
            }
            Stage::Done => Stage::Done,
        };
    }

    /// Ends a session, however far it has come. The responder finishes first, and the initiator
    /// only if it `is_told` so.
    pub fn close(&mut self, at: usize, is_told: bool) {
        let Session { ends: [a, b], openings, stages } = self.sessions.remove(at);
        if stages == [Stage::Done; KEYS] || !self.obeys(Rule::Complete) {
            self.unite(b, &openings[0]);
            if is_told {
                self.unite(a, &openings[1]);
            }
        }
    }

    fn unite(&mut self, n: usize, opening: &Node) {
        self.raise_high_water(n, opening.high_water);
        self.nodes[n].known |= opening.context;
        if self.obeys(Rule::Unite) {
            self.nodes[n].context |= opening.context;
        }
    }

    /// Drops a dead record as early as a node that is short of space would.
    pub fn sweep(&mut self, n: usize, key: usize) {
        let Node { held, horizon, .. } = self.nodes[n];
        if held[key].is_some_and(|it| !it.is_live(horizon.time - DRIFT)) {
            self.store(n, key, None);
        }
    }

    pub fn disconnect(&mut self, n: usize) {
        self.sessions.retain(|session| !session.ends.contains(&n));
    }

    pub fn restart(&mut self, n: usize) {
        self.disconnect(n);
        self.nodes[n].fresh = 0;
        self.nodes[n].peer_offset = None;
    }

    pub fn lose_record(&mut self, n: usize, key: usize) {
        let mut repaired = self.nodes[n];
        repaired.held[key] = None;
        if self.obeys(Rule::Forget) {
            repaired.context = 0;
        }
        self.replace_disk(n, repaired);
    }

    pub fn replace_disk(&mut self, n: usize, with: Node) {
        self.nodes[n] = with;
        self.restart(n);
        let held = self.nodes.iter().flat_map(|node| node.held).flatten();
        let left = held.fold(0, |dots, it| dots | one(it.dot));
        for dot in 0..self.writes.len() {
            self.destroyed |= one(dot) & !left;
        }
    }
}
