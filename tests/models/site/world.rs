//! The nodes, and the rules that they follow.

use crate::{Rule, Setting};

pub const KEYS: usize = 3;
pub const MEMBERS: usize = 3;
pub const NODES: usize = MEMBERS + 2;
pub const THIEF: usize = NODES - 1;
/// How long a member keeps a tombstone.
pub const KEPT: i64 = 30;
pub const WRITES_MAX: usize = 60;

/// A set of dots. A dot is an index into [`World::writes`].
pub type Dots = u64;

pub fn one(dot: usize) -> Dots {
    1 << dot
}

/// The keys that a site may read and write, as bits.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Scope {
    pub read: usize,
    pub write: usize,
}

impl Scope {
    pub fn reads(self, key: usize) -> bool {
        self.read & 1 << key != 0
    }

    pub fn writes(self, key: usize) -> bool {
        self.write & 1 << key != 0
    }
}

/// Key 0 is configuration, key 1 is shared by both sites, and key 2 belongs to the first.
pub const SCOPES: [Scope; 2] =
    [Scope { read: 0b111, write: 0b110 }, Scope { read: 0b011, write: 0b010 }];

#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Record {
    pub dot: usize,
    pub time: i64,
    pub origin: usize,
    pub is_tombstone: bool,
    pub ancestry: Dots,
}

impl Record {
    pub fn version(self) -> (i64, usize, usize) {
        (self.time, self.origin, self.dot)
    }
}

#[derive(Clone, Default)]
pub struct Node {
    pub held: [Option<Record>; KEYS],
    /// The dots that a member has seen, or the writes of a site that no hub has acknowledged.
    pub context: Dots,
    /// The dots of the present actor.
    drawn: Dots,
    /// A site's dots from before its scope last changed.
    forgotten: Dots,
    high: i64,
    /// A site's own scope, or what a member believes the first site's to be.
    pub scope: Scope,
}

#[derive(Default)]
pub struct Write {
    pub key: usize,
    pub record: Record,
    /// The writes to this key that its node had seen.
    pub saw: Dots,
    /// The dots of its actor, up to its own.
    pub run: Dots,
}

#[derive(Clone, Copy)]
enum Step {
    Begin,
    Listed { record: Option<Record>, is_unsent: bool },
    Decided { goes: Option<usize>, held: Option<Record> },
    Done,
}

/// A site's session with its hub.
#[derive(Clone, Copy)]
pub struct Session {
    pub began: i64,
    hub: usize,
    is_caught_up: bool,
    /// The dots that the site claims if the session is whole.
    claim: Dots,
    steps: [Step; KEYS],
}

#[derive(Clone, Copy)]
pub enum Body {
    /// Only a member names the dot that the record replaced.
    Push {
        key: usize,
        record: Record,
        replaced: Dots,
    },
    Acknowledged(Dots),
}

#[derive(Clone, Copy)]
pub struct Message {
    pub from: usize,
    to: usize,
    pub sent_at: i64,
    body: Body,
}

#[derive(Default)]
pub struct World {
    pub setting: Setting,
    dropped: Option<Rule>,
    pub time: i64,
    pub nodes: [Node; NODES],
    pub hubs: [Option<usize>; NODES],
    pub sessions: [Option<Session>; NODES],
    pub messages: Vec<Message>,
    pub writes: Vec<Write>,
    pub reported: Dots,
    /// Writes that a member has received.
    pub arrived: Dots,
    /// Writes that may have been dropped before any member received them.
    pub cancelled: Dots,
    /// Keys that left the scope of the first site, which then cannot report their fate.
    pub out_of_sight: usize,
    pub has_vanished: bool,
}

impl World {
    pub fn new(setting: Setting, dropped: Option<Rule>) -> Self {
        let mut world = Self { setting, dropped, time: 1000, ..Self::default() };
        for (n, node) in world.nodes.iter_mut().enumerate() {
            node.scope = SCOPES[usize::from(n == THIEF)];
        }
        world
    }

    fn obeys(&self, rule: Rule) -> bool {
        self.dropped != Some(rule)
    }

    fn scope_at(&self, hub: usize, site: usize) -> Scope {
        if site == MEMBERS { self.nodes[hub].scope } else { SCOPES[1] }
    }

    pub fn dots(&self, is_wanted: impl Fn(&Write) -> bool) -> Dots {
        self.writes.iter().filter(|it| is_wanted(it)).fold(0, |dots, it| dots | one(it.record.dot))
    }

    fn held_dot(&self, n: usize, key: usize) -> Dots {
        self.nodes[n].held[key].map_or(0, |it| one(it.dot))
    }

    pub fn write(&mut self, n: usize, key: usize, is_tombstone: bool) {
        let (node, dot, is_site) = (&self.nodes[n], self.writes.len(), n >= MEMBERS);
        let (old, replaced) = (node.held[key], self.held_dot(n, key));
        let has_value = old.is_some_and(|old| !old.is_tombstone);
        if dot >= WRITES_MAX || is_tombstone && !has_value || is_site && !node.scope.writes(key) {
            return;
        }
        // Each node's clock is a little different.
        let time = (self.time - (n as i64 * 3) % 5).max(node.high + 1);
        let ancestry = old.map_or(0, |old| old.ancestry) | replaced;
        let record = Record { dot, time, origin: n, is_tombstone, ancestry };
        let known = if is_site { ancestry } else { node.context | ancestry };
        let saw = known & self.dots(|it| it.key == key);
        let node = &mut self.nodes[n];
        node.held[key] = Some(record);
        node.context |= one(dot);
        node.drawn |= one(dot);
        node.high = time;
        self.writes.push(Write { key, record, saw, run: node.drawn });
        if !is_site {
            self.arrived |= one(dot);
            self.push_to_members(n, Body::Push { key, record, replaced });
            self.push_to_sites(n, key, record);
        } else if let Some(hub) = self.hubs[n] {
            self.send(n, hub, Body::Push { key, record, replaced: 0 });
        }
    }

    fn send(&mut self, from: usize, to: usize, body: Body) {
        self.messages.push(Message { from, to, sent_at: self.time, body });
    }

    fn push_to_members(&mut self, from: usize, body: Body) {
        (0..MEMBERS).filter(|to| *to != from).for_each(|to| self.send(from, to, body));
    }

    fn push_to_sites(&mut self, hub: usize, key: usize, record: Record) {
        for site in MEMBERS..NODES {
            if self.hubs[site] == Some(hub) && site != record.origin {
                self.send(hub, site, Body::Push { key, record, replaced: 0 });
            }
        }
    }

    /// Replaces what `n` holds, and reports a write of its own that loses unknown to the winner.
    fn replace(&mut self, n: usize, key: usize, new: Option<Record>) {
        if let Some(old) = self.nodes[n].held[key] {
            let known = new.map_or(0, |new| new.ancestry | one(new.dot));
            if old.origin == n && (n < MEMBERS || self.obeys(Rule::Report)) {
                self.reported |= one(old.dot) & !known;
            }
        }
        self.nodes[n].high = self.nodes[n].high.max(new.map_or(0, |new| new.time));
        self.has_vanished |= n < MEMBERS && new.is_none();
        self.nodes[n].held[key] = new;
    }

    /// A member's ordinary merge. Returns whether the record was stored.
    fn merge(&mut self, n: usize, key: usize, record: Record) -> bool {
        let node = &mut self.nodes[n];
        let is_new = node.context & one(record.dot) == 0;
        let wins = is_new && node.held[key].is_none_or(|held| held.version() < record.version());
        node.context |= one(record.dot);
        node.high = node.high.max(record.time);
        self.arrived |= one(record.dot);
        if wins {
            self.replace(n, key, Some(record));
        }
        wins
    }

    /// The dots among `dots` that a hub believes when `site` names them.
    fn credible(&self, site: usize, dots: Dots) -> Dots {
        if self.obeys(Rule::Actor) { dots & self.dots(|it| it.record.origin == site) } else { dots }
    }

    /// A hub receives a record from a site.
    pub fn receive(&mut self, hub: usize, site: usize, key: usize, record: Record) {
        let may_write = self.scope_at(hub, site).writes(key) || !self.obeys(Rule::Scope);
        if !may_write || self.credible(site, one(record.dot)) == 0 {
            return;
        }
        let replaced = self.held_dot(hub, key);
        if self.merge(hub, key, record) {
            self.push_to_members(hub, Body::Push { key, record, replaced });
            self.push_to_sites(hub, key, record);
        }
        self.send(hub, site, Body::Acknowledged(one(record.dot)));
    }

    /// A site tells a hub that each of these writes has arrived or was replaced.
    pub fn claim(&mut self, hub: usize, site: usize, dots: Dots) {
        self.nodes[hub].context |= self.credible(site, dots);
        self.send(hub, site, Body::Acknowledged(dots));
    }

    pub fn deliver(&mut self, Message { from, to, body, .. }: Message) {
        match body {
            Body::Acknowledged(dots) => self.nodes[to].context &= !dots,
            Body::Push { key, record, .. } if from >= MEMBERS => {
                self.receive(to, from, key, record)
            }
            Body::Push { key, record, replaced } if to < MEMBERS => {
                if self.merge(to, key, record) {
                    self.push_to_sites(to, key, record);
                }
                self.nodes[to].context |= replaced;
            }
            Body::Push { key, record, .. } => {
                let Node { scope, held, .. } = &self.nodes[to];
                if scope.reads(key) && held[key].is_none_or(|it| it.version() < record.version()) {
                    self.replace(to, key, Some(record));
                }
            }
        }
    }

    pub fn sync_members(&mut self, a: usize, b: usize) {
        let before = [self.nodes[a].clone(), self.nodes[b].clone()];
        for (n, other) in [(a, &before[1]), (b, &before[0])] {
            for (key, theirs) in other.held.into_iter().enumerate() {
                let let_go = other.context & !theirs.map_or(0, |it| one(it.dot));
                if self.held_dot(n, key) & let_go != 0 {
                    let new = theirs.filter(|it| self.nodes[n].context & one(it.dot) == 0);
                    self.replace(n, key, new);
                } else if let Some(theirs) = theirs {
                    self.merge(n, key, theirs);
                }
            }
            self.nodes[n].context |= other.context;
            self.nodes[n].high = self.nodes[n].high.max(other.high);
        }
    }

    pub fn disconnect(&mut self, site: usize) {
        self.hubs[site] = None;
        self.sessions[site] = None;
        self.messages.retain(|it| it.from != site && it.to != site);
    }

    /// A new process writes under a new actor.
    pub fn restart(&mut self, site: usize) {
        self.disconnect(site);
        self.nodes[site].drawn = 0;
    }

    /// The hub's view of the scope is the one that counts.
    pub fn connect(&mut self, site: usize, hub: usize) {
        self.disconnect(site);
        self.hubs[site] = Some(hub);
        let scope = self.scope_at(hub, site);
        if scope == self.nodes[site].scope {
            return;
        }
        // What no hub has received by now may never arrive.
        self.cancelled |= self.dots(|it| it.record.origin == site && !scope.writes(it.key));
        for key in (0..KEYS).filter(|key| !scope.reads(*key)) {
            self.replace(site, key, None);
            self.out_of_sight |= 1 << key;
        }
        self.nodes[site].scope = scope;
        if self.obeys(Rule::Forget) {
            self.nodes[site].forgotten = self.dots(|it| it.record.origin == site);
            self.nodes[site].drawn = 0;
        }
    }

    /// Whether the hub is caught up is left to chance, since safety must not depend on it.
    pub fn open(&mut self, site: usize, is_caught_up: bool) {
        let Some(hub) = self.hubs[site] else { return };
        let Node { context, drawn, forgotten, .. } = self.nodes[site];
        let unsent = self.writes.iter().filter(|it| context & one(it.record.dot) != 0);
        let claim = unsent.fold(drawn, |dots, it| dots | it.run) & !forgotten;
        let steps = [Step::Begin; KEYS];
        self.sessions[site] = Some(Session { began: self.time, hub, is_caught_up, claim, steps });
    }

    /// One message of a site's session about one key. The hub decides for both sides.
    pub fn step(&mut self, site: usize, key: usize) {
        let Some(mut session) = self.sessions[site] else { return };
        let (hub, ours) = (session.hub, self.nodes[site].held[key]);
        let version = |record: Option<Record>| record.map(Record::version);
        session.steps[key] = match session.steps[key] {
            Step::Begin if !self.nodes[site].scope.reads(key) => Step::Done,
            Step::Begin => {
                let is_unsent = self.nodes[site].context & self.held_dot(site, key) != 0;
                Step::Listed { record: ours, is_unsent }
            }
            Step::Listed { record, is_unsent } => {
                if let Some(own) = record.filter(|it| it.origin == site) {
                    self.receive(hub, site, key, own);
                }
                // An unsent record has now been taken or refused. Another hub may have any other.
                let gives_up = is_unsent || session.is_caught_up && self.obeys(Rule::Mirror);
                let goes =
                    record.filter(|it| gives_up || self.nodes[hub].context & one(it.dot) != 0);
                let held = self.nodes[hub].held[key];
                if goes.is_none() && version(record) > version(held) && self.obeys(Rule::Stayed) {
                    // The record that stays may have replaced one of the site's own.
                    session.claim = 0;
                }
                Step::Decided { goes: goes.map(|it| it.dot), held }
            }
            Step::Decided { goes, held } => {
                let is_named = ours.map(|it| it.dot) == goes || !self.obeys(Rule::Named);
                if goes.is_some() && is_named || version(held) > version(ours) {
                    self.replace(site, key, held);
                }
                Step::Done
            }
            Step::Done => return,
        };
        let is_whole = session.steps.iter().all(|step| matches!(step, Step::Done));
        if is_whole || !self.obeys(Rule::Whole) {
            self.claim(hub, site, session.claim);
        }
        self.sessions[site] = (!is_whole).then_some(session);
    }

    /// Only members drop tombstones. A site drops one when its hub has.
    pub fn sweep(&mut self, n: usize, key: usize) {
        if n < MEMBERS || !self.obeys(Rule::Keep) {
            self.nodes[n].held[key].take_if(|it| it.is_tombstone && it.time + KEPT < self.time);
        }
    }
}
