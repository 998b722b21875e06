//! The nodes, and the rules that they follow.

use crate::context::{Context, Dot, Run, actor_of, dot, owner_of};
use crate::judge::{Ledger, Write, Writes, one};
use crate::{Rule, Setting};

pub const KEYS: usize = 3;
pub const MEMBERS: usize = 3;
/// The first site. Its scope changes, and its disk is copied.
pub const VAN: usize = MEMBERS;
/// The second site, which is honest except in [`Setting::Thief`].
pub const THIEF: usize = VAN + 1;
/// A second machine with the first site's identity.
pub const CLONE: usize = VAN + 2;
pub const NODES: usize = CLONE + 1;
/// How long a member keeps a tombstone.
pub const KEPT: i64 = 30;
/// No clock is further behind.
const DRIFT: i64 = 5;
/// The limit on the runs of one site.
pub const CAP: usize = 3;
pub const WRITES_MAX: usize = 60;
/// The low bits of an actor. They are random in kvs, and unique here.
const RANDOM_BITS: u64 = 16;

pub fn identity(n: usize) -> usize {
    if n == CLONE { VAN } else { n }
}

/// The keys that a site may read and write, as bits.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Scope {
    pub read: usize,
    pub write: usize,
    pub version: u64,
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
pub const SCOPES: [Scope; 2] = [
    Scope { read: 0b111, write: 0b110, version: 0 },
    Scope { read: 0b011, write: 0b010, version: 0 },
];

#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Record {
    /// Stands for the uuid. It stays the same if the write gets a new dot.
    pub id: usize,
    pub dot: Dot,
    pub time: i64,
    pub origin: usize,
    pub is_tombstone: bool,
    pub ancestry: Writes,
}

impl Record {
    pub fn version(self) -> (i64, usize, usize) {
        (self.time, self.origin, self.id)
    }

    /// The dot stands for the record hash, which breaks ties.
    fn beats(self, other: Option<Self>) -> bool {
        other.is_none_or(|it| (it.version(), it.dot) < (self.version(), self.dot))
    }
}

#[derive(Clone, Default)]
pub struct Node {
    pub held: [Option<Record>; KEYS],
    /// The dots that a member has seen, or a site's outbox: those that no hub has acknowledged.
    pub context: Context,
    /// The dot of the next write.
    next: Dot,
    high_water: i64,
    /// A site's own scope, or what a member believes the first site's to be.
    pub scope: Scope,
    /// On a member, the time up to which each site has delivered its writes to some hub.
    complete_until: [i64; NODES],
    /// The earliest of those when its present round began, and the members that it has met since.
    round: (i64, [bool; MEMBERS]),
    /// It keeps the tombstones from this time on.
    holds_from: i64,
    /// For the judge: the writes that a member knows of, and those that it knows to be replaced.
    known: Writes,
    pub gone: Writes,
}

impl Node {
    pub fn with_scope(scope: Scope) -> Self {
        Self { scope, ..Self::default() }
    }
}

/// Why a hub tells a site to drop a record.
#[derive(Clone, Copy, PartialEq)]
enum Why {
    Seen,
    NeverSeen,
}

#[derive(Clone, Copy)]
enum Step {
    Begin,
    Listed(Option<Record>),
    Decided { goes: Option<(Dot, Why)>, held: Option<Record> },
    Done,
}

/// A site's session with its hub.
pub struct Session {
    pub began: i64,
    steps: [Step; KEYS],
}

#[derive(Clone, Copy)]
enum Body {
    /// Only a member names the dot that the record replaced.
    Push {
        key: usize,
        record: Record,
        replaced: Option<Dot>,
    },
    Claim(Run),
    Acknowledged(Run),
}

#[derive(Clone, Copy)]
pub struct Message {
    pub from: usize,
    pub to: usize,
    pub sent_at: i64,
    body: Body,
}

#[derive(Default)]
pub struct World {
    pub setting: Setting,
    dropped: Option<Rule>,
    pub time: i64,
    /// Counts the actors drawn. It also serves as the clock that orders them.
    starts: u64,
    pub nodes: [Node; NODES],
    /// How many of those take part. The last one is the clone.
    pub running: usize,
    /// Whether the first site and its clone have met at a hub since the last rekey.
    pub is_clone_known: bool,
    pub hubs: [Option<usize>; NODES],
    /// The members that each site's hub has had a session with since the site connected.
    met: [[bool; MEMBERS]; NODES],
    /// A member that is cut off from the others, which no longer list it. It still serves sites.
    pub away: Option<usize>,
    /// The keys whose values exceed the quota at present, as bits.
    pub over_quota: usize,
    pub sessions: [Option<Session>; NODES],
    pub messages: Vec<Message>,
    pub ledger: Ledger,
}

/// What members and sites have in common.
impl World {
    pub fn new(setting: Setting, dropped: Option<Rule>) -> Self {
        let running = if matches!(setting, Setting::Cloned | Setting::All) { NODES } else { CLONE };
        let mut world = Self { setting, dropped, running, time: 1000, ..Self::default() };
        for n in 0..NODES {
            world.nodes[n].scope = SCOPES[usize::from(n == THIEF)];
            world.restart(n);
        }
        world
    }

    fn obeys(&self, rule: Rule) -> bool {
        self.dropped != Some(rule)
    }

    /// Takes an actor that is greater than that of `above`, and no less than the clock.
    fn new_actor(&mut self, n: usize, above: Dot) {
        self.starts += 1;
        let has_clock = !matches!(self.setting, Setting::NoClock | Setting::All);
        let clock = if has_clock && self.obeys(Rule::Clock) { self.starts } else { 0 };
        let after = if self.obeys(Rule::Order) { (actor_of(above) >> RANDOM_BITS) + 1 } else { 0 };
        let random = self.starts * 40_503 % (1 << RANDOM_BITS);
        self.nodes[n].next = dot(identity(n), clock.max(after) << RANDOM_BITS | random, 1);
    }

    /// A power cut. Only what was committed remains.
    pub fn restart(&mut self, n: usize) {
        self.disconnect(n);
        for site in MEMBERS..NODES {
            if self.hubs[site] == Some(n) {
                self.disconnect(site);
            }
        }
        if n < MEMBERS || self.nodes[n].next == 0 || self.obeys(Rule::Fresh) {
            self.new_actor(n, self.nodes[n].next);
        }
    }

    fn draw(&mut self, n: usize) -> Dot {
        let dot = self.nodes[n].next;
        self.nodes[n].next += 1;
        self.nodes[n].context.add((dot, dot));
        dot
    }

    pub fn write(&mut self, n: usize, key: usize, is_tombstone: bool) {
        let (node, id, is_site) = (&self.nodes[n], self.ledger.writes.len(), n >= MEMBERS);
        let old = node.held[key];
        let has_value = old.is_some_and(|old| !old.is_tombstone);
        if id >= WRITES_MAX || is_tombstone && !has_value || is_site && !node.scope.writes(key) {
            return;
        }
        // Each node's clock is a little different.
        let time = (self.time - (n as i64 * 3) % 5).max(node.high_water + 1);
        let ancestry = old.map_or(0, |old| old.ancestry | one(old.id));
        let saw = (node.known | ancestry) & self.ledger.select(|it| it.key == key);
        let dot = self.draw(n);
        let record = Record { id, dot, time, origin: identity(n), is_tombstone, ancestry };
        self.ledger.writes.push(Write { key, record, saw });
        self.replace(n, key, Some(record));
        if !is_site {
            self.spread(n, key, record, old);
        } else if let Some(hub) = self.hubs[n] {
            self.send(n, hub, Body::Push { key, record, replaced: None });
        }
    }

    fn send(&mut self, from: usize, to: usize, body: Body) {
        self.messages.push(Message { from, to, sent_at: self.time, body });
    }

    /// Replaces what `n` holds, and reports a write of its own that loses unknown to the winner.
    fn replace(&mut self, n: usize, key: usize, new: Option<Record>) {
        let old = std::mem::replace(&mut self.nodes[n].held[key], new);
        let ids = |record: Option<Record>| record.map_or(0, |it| one(it.id));
        let lost = ids(old) & !ids(new);
        let is_own = old.is_some_and(|old| old.origin == identity(n));
        if is_own && (n < MEMBERS || self.obeys(Rule::Report)) {
            self.ledger.reported |= lost & !new.map_or(0, |new| new.ancestry);
        }
        self.nodes[n].high_water = self.nodes[n].high_water.max(new.map_or(0, |new| new.time));
        if n < MEMBERS {
            self.nodes[n].known |= ids(new);
            self.nodes[n].gone |= lost;
            self.ledger.vanished[key] |= new.is_none();
            // A member reports any value that goes without a successor (`let_go`).
            if new.is_none_or(|new| !new.beats(old) && self.obeys(Rule::Older)) {
                self.ledger.reported |= lost;
            }
        }
    }

    pub fn deliver(&mut self, Message { from, to, body, .. }: Message) {
        match body {
            Body::Acknowledged(run) => self.nodes[to].context.remove(run),
            Body::Claim(run) => self.accept_claim(to, from, run),
            Body::Push { key, record, .. } if from >= MEMBERS => self.take(to, from, key, record),
            Body::Push { key, record, replaced } if to < MEMBERS => {
                let mut dots = replaced.into_iter().chain([record.dot]);
                if self.reaches(from, to) && dots.all(|it| self.has_room(to, (it, it))) {
                    if self.merge(to, key, record) {
                        self.push_to_sites(to, key, record);
                    }
                    replaced.into_iter().for_each(|it| self.see(to, (it, it)));
                }
            }
            Body::Push { key, record, .. } => {
                if self.nodes[to].scope.reads(key) && record.beats(self.nodes[to].held[key]) {
                    self.replace(to, key, Some(record));
                }
            }
        }
    }

    /// Only members drop tombstones. A site drops one when its hub has.
    pub fn sweep(&mut self, n: usize, key: usize) {
        if n < MEMBERS || !self.obeys(Rule::Keep) {
            // In the other settings, a member may run out of room at any time.
            let has_room = self.setting == Setting::Outages;
            let until = if has_room { self.nodes[n].holds_from } else { i64::MAX };
            let until = until.min(self.time - KEPT);
            self.nodes[n].held[key].take_if(|it| it.is_tombstone && it.time < until);
        }
    }
}

/// The members.
impl World {
    fn reaches(&self, a: usize, b: usize) -> bool {
        self.away != Some(a) && self.away != Some(b)
    }

    fn scope_at(&self, hub: usize, site: usize) -> Scope {
        if site == THIEF { SCOPES[1] } else { self.nodes[hub].scope }
    }

    fn is_caught_up(&self, hub: usize, site: usize) -> bool {
        let is_met = |n| n == hub || self.away == Some(n) || self.met[site][n];
        self.away != Some(hub) && (0..MEMBERS).all(is_met)
    }

    pub fn runs(&self, member: usize, site: usize) -> usize {
        self.nodes[member].context.runs_of(site).count()
    }

    /// At the cap, a member postpones whatever would add a run.
    fn has_room(&self, n: usize, run: Run) -> bool {
        let owner = owner_of(run.0);
        let is_limited = owner >= MEMBERS && self.obeys(Rule::Cap);
        !is_limited || self.runs(n, owner) < CAP || self.nodes[n].context.touches(run)
    }

    fn see(&mut self, n: usize, run: Run) {
        self.nodes[n].context.add(run);
    }

    /// A member's ordinary merge. Returns whether the record was stored.
    fn merge(&mut self, n: usize, key: usize, record: Record) -> bool {
        let old = self.nodes[n].held[key];
        let wins = !self.nodes[n].context.contains(record.dot) && record.beats(old);
        self.see(n, (record.dot, record.dot));
        self.nodes[n].high_water = self.nodes[n].high_water.max(record.time);
        if wins {
            old.into_iter().for_each(|old| self.see(n, (old.dot, old.dot)));
            self.replace(n, key, Some(record));
        }
        wins
    }

    fn spread(&mut self, from: usize, key: usize, record: Record, old: Option<Record>) {
        let replaced = old.map(|old| old.dot);
        replaced.into_iter().for_each(|it| self.see(from, (it, it)));
        for to in (0..MEMBERS).filter(|to| *to != from) {
            self.send(from, to, Body::Push { key, record, replaced });
        }
        self.push_to_sites(from, key, record);
    }

    fn push_to_sites(&mut self, hub: usize, key: usize, record: Record) {
        for site in MEMBERS..NODES {
            if self.hubs[site] == Some(hub) && identity(site) != record.origin {
                self.send(hub, site, Body::Push { key, record, replaced: None });
            }
        }
    }

    /// Both ends of a run must be the site's own, and there must be room for it.
    fn admits(&self, hub: usize, site: usize, run: Run) -> bool {
        let is_own = [run.0, run.1].map(owner_of) == [identity(site); 2];
        (is_own || !self.obeys(Rule::Actor)) && self.has_room(hub, run)
    }

    /// A hub receives a record from a site. It acknowledges only a record that it then holds.
    pub fn take(&mut self, hub: usize, site: usize, key: usize, record: Record) {
        let (run, old) = ((record.dot, record.dot), self.nodes[hub].held[key]);
        let may_write = self.scope_at(hub, site).writes(key) || !self.obeys(Rule::Scope);
        let fits = record.is_tombstone || self.over_quota & 1 << key == 0;
        if !(may_write && fits && self.admits(hub, site, run)) {
            return;
        }
        if self.merge(hub, key, record) {
            self.spread(hub, key, record, old);
        }
        if self.nodes[hub].held[key] == Some(record) {
            self.send(hub, site, Body::Acknowledged(run));
        }
    }

    /// A hub receives one run of a claim.
    pub fn accept_claim(&mut self, hub: usize, site: usize, run: Run) {
        if self.admits(hub, site, run) {
            self.see(hub, run);
            self.send(hub, site, Body::Acknowledged(run));
        }
    }

    /// A complete session. It unites the contexts, whatever the cap.
    pub fn sync_members(&mut self, a: usize, b: usize) {
        if !self.reaches(a, b) {
            return;
        }
        let before = [self.nodes[a].clone(), self.nodes[b].clone()];
        for (n, peer, us, them) in [(a, b, &before[0], &before[1]), (b, a, &before[1], &before[0])]
        {
            for key in (0..KEYS).filter(|key| us.held[*key] != them.held[*key]) {
                let ours = us.held[key].filter(|it| !them.context.contains(it.dot));
                let theirs = them.held[key].filter(|it| !us.context.contains(it.dot));
                let new = theirs.filter(|it| it.beats(ours)).or(ours);
                if new != us.held[key] {
                    self.replace(n, key, new);
                }
            }
            them.context.0.iter().for_each(|run| self.see(n, *run));
            self.nodes[n].high_water = us.high_water.max(them.high_water);
            self.nodes[n].known |= them.known;
            self.nodes[n].gone |= them.gone;
            for site in MEMBERS..NODES {
                self.met[site][peer] |= self.hubs[site] == Some(n);
            }
            self.advance_round(n, peer);
        }
    }

    /// Ends the round of `n` once it has had a session with every member, and begins the next.
    fn advance_round(&mut self, n: usize, peer: usize) {
        let sites = if self.obeys(Rule::Hold) { MEMBERS..self.running } else { 0..0 };
        let until = self.nodes[n].complete_until[sites].iter().copied().fold(self.time, i64::min);
        let (began, mut met) = self.nodes[n].round;
        met[peer] = true;
        self.nodes[n].round.1 = met;
        if (0..MEMBERS).all(|it| it == n || met[it]) {
            self.nodes[n].holds_from = if self.obeys(Rule::Round) { began } else { until } - DRIFT;
            self.nodes[n].round = (until, [false; MEMBERS]);
        }
    }
}

/// The sites.
impl World {
    pub fn disconnect(&mut self, n: usize) {
        self.hubs[n] = None;
        self.sessions[n] = None;
        self.met[n] = [false; MEMBERS];
        self.messages.retain(|it| it.from != n && it.to != n);
    }

    /// The hub's welcome has the scope, and the hub's runs of this site.
    pub fn connect(&mut self, site: usize, hub: usize) {
        self.disconnect(site);
        let scope = self.scope_at(hub, site);
        let is_older = scope.version < self.nodes[site].scope.version;
        if is_older && self.obeys(Rule::Terms) {
            return;
        }
        self.hubs[site] = Some(hub);
        self.is_clone_known |= [self.hubs[VAN], self.hubs[CLONE]] == [Some(hub); 2];
        let seen = Context(self.nodes[hub].context.runs_of(identity(site)).collect());
        self.check_actor(site, &seen);
        self.nodes[site].scope = scope;
        self.ledger.is_scope_undone |= self.drop_unshared(site, hub) && is_older;
    }

    /// Drops the records outside the scope, and returns whether there were any that need not wait.
    fn drop_unshared(&mut self, site: usize, hub: usize) -> bool {
        let Node { scope, held, .. } = self.nodes[site];
        for key in (0..KEYS).filter(|key| !scope.reads(*key)) {
            let Some(record) = held[key] else { continue };
            if !self.nodes[hub].context.contains(record.dot) && self.obeys(Rule::Wait) {
                if record.origin == identity(site) || !self.is_caught_up(hub, site) {
                    continue;
                }
                self.rescue(record);
            }
            self.drop_record(site, key);
            self.ledger.out_of_sight |= one(record.id);
        }
        self.nodes[site].held != held
    }

    /// Reports and drops the site's writes that it may not make, and that its hub has not seen.
    pub fn give_up(&mut self, site: usize) {
        let Some(hub) = self.hubs[site] else { return };
        let Node { scope, held, .. } = self.nodes[site];
        for key in (0..KEYS).filter(|key| !scope.writes(*key)) {
            let Some(record) = held[key].filter(|it| it.origin == identity(site)) else { continue };
            if !self.nodes[hub].context.contains(record.dot) {
                self.drop_record(site, key);
                self.ledger.reported |= one(record.id);
                self.ledger.given_up[key] = true;
            }
        }
    }

    /// A hub that has a later dot of this site has met another copy of its disk.
    fn check_actor(&mut self, site: usize, seen: &Context) {
        let Node { next, held, .. } = self.nodes[site];
        let last = seen.0.last().map_or(0, |run| run.1);
        if last >= next && self.obeys(Rule::Above) {
            self.new_actor(site, last);
            for (key, record) in held.into_iter().enumerate() {
                // An older write may have been deleted since, and its tombstone dropped.
                if let Some(record) = record.filter(|it| it.time + KEPT > self.time)
                    && actor_of(record.dot) == actor_of(next)
                    && self.nodes[site].context.contains(record.dot)
                    && seen.contains(record.dot)
                    && self.obeys(Rule::Renumber)
                {
                    self.nodes[site].context.remove((record.dot, record.dot));
                    self.nodes[site].held[key] = Some(Record { dot: self.draw(site), ..record });
                    self.ledger.renumbered |= one(record.id);
                }
            }
        }
    }

    /// Drops a record without a successor, and reports it only if it is still in the outbox.
    fn drop_record(&mut self, site: usize, key: usize) {
        let Some(record) = self.nodes[site].held[key].take() else { return };
        if self.nodes[site].context.contains(record.dot) || !self.obeys(Rule::Quiet) {
            self.ledger.reported |= one(record.id);
        } else {
            self.ledger.consumed |= one(record.id);
        }
        if self.obeys(Rule::Leave) {
            self.nodes[site].context.remove((record.dot, record.dot));
        }
    }

    /// Claims the dots that the site has no record for: those in its outbox or, if the hub is
    /// caught up, all below its next one. This needs no session, and may happen at any time.
    pub fn claim(&mut self, site: usize) {
        let Some(hub) = self.hubs[site] else { return };
        let node = &self.nodes[site];
        let is_caught_up = self.is_caught_up(hub, site) || !self.obeys(Rule::CaughtUp);
        let runs_twice = identity(site) == VAN && self.is_clone_known && self.obeys(Rule::Twice);
        let is_floor = is_caught_up && !runs_twice && self.obeys(Rule::Floor);
        let mut claim = match is_floor {
            true => Context(vec![(dot(identity(site), 0, 1), node.next - 1)]),
            false if self.obeys(Rule::Gaps) => node.context.clone(),
            false => return,
        };
        if self.obeys(Rule::Except) {
            node.held.iter().flatten().for_each(|it| claim.remove((it.dot, it.dot)));
        }
        for Write { key, record, .. } in &self.ledger.writes {
            let is_claimed = !is_floor && claim.contains(record.dot);
            let is_elsewhere = self.nodes.iter().any(|it| it.known & one(record.id) != 0)
                && !self.nodes[hub].context.contains(record.dot);
            self.ledger.claimed_early[*key] |= is_claimed && is_elsewhere;
        }
        claim.0.into_iter().for_each(|run| self.send(site, hub, Body::Claim(run)));
    }

    pub fn open(&mut self, site: usize) {
        if let Some(hub) = self.hubs[site] {
            self.drop_unshared(site, hub);
        }
        let session = Session { began: self.time, steps: [Step::Begin; KEYS] };
        self.sessions[site] = self.hubs[site].and(Some(session));
    }

    /// One message of a site's session about one key. The hub decides for both sides.
    pub fn step(&mut self, site: usize, key: usize) {
        let Some((hub, mut session)) = self.hubs[site].zip(self.sessions[site].take()) else {
            return;
        };
        session.steps[key] = match session.steps[key] {
            Step::Begin if self.nodes[site].scope.reads(key) => {
                Step::Listed(self.nodes[site].held[key])
            }
            Step::Listed(record) => {
                let goes = record.and_then(|it| Some((it.dot, self.decide(hub, site, key, it)?)));
                Step::Decided { goes, held: self.nodes[hub].held[key] }
            }
            Step::Decided { goes, held } => {
                self.follow(site, key, goes, held);
                Step::Done
            }
            Step::Begin | Step::Done => Step::Done,
        };
        if !session.steps.iter().all(|step| matches!(step, Step::Done)) {
            self.sessions[site] = Some(session);
            return;
        }
        let is_waiting =
            |it: &Record| it.origin == identity(site) && !self.nodes[hub].context.contains(it.dot);
        if !self.nodes[site].held.iter().flatten().any(is_waiting) {
            // The status may reach the other members long before the writes do.
            (0..MEMBERS).for_each(|n| self.nodes[n].complete_until[site] = session.began);
        }
    }

    /// The hub takes the site's record if it may, and says whether that has to go.
    fn decide(&mut self, hub: usize, site: usize, key: usize, record: Record) -> Option<Why> {
        let is_own = record.origin == identity(site);
        if is_own {
            self.take(hub, site, key, record);
        }
        if self.nodes[hub].context.contains(record.dot) {
            return Some(Why::Seen);
        }
        (!is_own && self.is_caught_up(hub, site) && self.obeys(Rule::Mirror))
            .then_some(Why::NeverSeen)
    }

    /// A site drops another node's record although its hub has never seen it.
    fn rescue(&mut self, record: Record) {
        self.ledger.undone |= one(record.id);
        if self.obeys(Rule::Rescue) {
            self.ledger.reported |= one(record.id);
        }
    }

    fn follow(&mut self, site: usize, key: usize, goes: Option<(Dot, Why)>, held: Option<Record>) {
        let ours = self.nodes[site].held[key];
        let named =
            ours.zip(goes).filter(|(it, goes)| it.dot == goes.0 || !self.obeys(Rule::Named));
        let is_beaten = held.is_some_and(|it| it.beats(ours));
        if let Some((record, (_, Why::NeverSeen))) = named.filter(|_| !is_beaten) {
            self.rescue(record);
        }
        if named.is_some() && held.is_none() {
            self.drop_record(site, key);
        } else if named.is_some() || is_beaten {
            self.replace(site, key, held);
            if let Some((record, (_, Why::Seen))) = named
                && held.is_some_and(|it| it.dot != record.dot)
                && self.obeys(Rule::Beaten)
            {
                self.nodes[site].context.remove((record.dot, record.dot));
            }
        }
    }
}
