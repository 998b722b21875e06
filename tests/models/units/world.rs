//! The nodes, and the rules by which they write, merge and push.

use kvs_exemptions::Exemption;

use crate::Rule;
use crate::judge::Ledger;
use crate::queue::{Link, Unit};
use crate::session::Session;

pub const KEYS: usize = 4;
pub const MEMBERS: usize = 3;
/// The members come first, and then the sites.
pub const NODES: usize = MEMBERS + 2;

/// A write's index in [`World::writes`]. It is also the write's version.
pub type Dot = usize;
/// A set of dots or of keys, with one bit for each.
pub type Set = u64;

pub fn one(item: usize) -> Set {
    1 << item
}

pub fn has(set: Set, item: usize) -> bool {
    set & one(item) != 0
}

pub fn each(mut set: Set) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let item = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= !one(item);
        Some(item)
    })
}

pub fn select(set: Set, is_wanted: impl Fn(usize) -> bool) -> Set {
    each(set).filter(|it| is_wanted(*it)).map(one).sum()
}

/// The last site lacks the first key.
pub fn reads(n: usize, key: usize) -> bool {
    n != NODES - 1 || key != 0
}

#[derive(Clone, Copy, PartialEq)]
pub enum Content {
    Small,
    Large,
    Tombstone,
}

#[derive(Clone, Copy)]
pub struct Write {
    pub key: usize,
    pub origin: usize,
    pub content: Content,
    /// The dots of its transaction. Other nodes only learn whether there are several.
    pub txn: Set,
}

#[derive(Clone, Copy, Default)]
pub struct Node {
    pub held: [Option<Dot>; KEYS],
    /// The dots that a member has seen, or a site's outbox.
    pub context: Set,
    /// For the judge: the record, or else the dropped tombstone that its absence stands for.
    pub shown: [Option<Dot>; KEYS],
}

/// What a peer says about one key.
#[derive(Clone, Copy, Default)]
pub struct Answer {
    pub record: Option<Dot>,
    pub context: Set,
    pub shown: Option<Dot>,
}

#[derive(Clone, Copy)]
pub struct Push {
    pub from: usize,
    pub to: usize,
    records: Set,
}

#[derive(Clone, Default)]
pub struct World {
    pub dropped: Option<Rule>,
    /// The judge makes no exception for this.
    pub denied: Option<Exemption>,
    pub writes: Vec<Write>,
    pub nodes: [Node; NODES],
    pub pushes: Vec<Push>,
    pub sessions: Vec<Session>,
    /// Only sites use theirs.
    pub links: [Link; NODES],
    /// The units that are in a lane, or staged on a hub. They outlast their connection.
    pub staged: Vec<Unit>,
    pub ledger: Ledger,
}

impl World {
    pub fn obeys(&self, rule: Rule) -> bool {
        self.dropped != Some(rule)
    }

    pub fn is_flagged(&self, dot: Dot) -> bool {
        self.writes[dot].txn != one(dot)
    }

    pub fn is(&self, dot: Dot, content: Content) -> bool {
        self.writes[dot].content == content
    }

    /// What `n` has now for the key of `dot`.
    pub fn current(&self, n: usize, dot: Dot) -> Option<Dot> {
        self.nodes[n].held[self.writes[dot].key]
    }

    pub fn write(&mut self, n: usize, keys: Set, mut content: impl FnMut() -> Content) {
        let keys = select(keys & !self.links[n].forbidden, |key| reads(n, key));
        let (first, count) = (self.writes.len(), keys.count_ones() as usize);
        if first + count >= Set::BITS as usize {
            return;
        }
        let txn = (one(count) - 1) << first;
        for key in each(keys) {
            let (dot, content) = (self.writes.len(), content());
            self.writes.push(Write { key, origin: n, content, txn });
            self.ledger.by_key[key] |= one(dot);
            self.store(n, key, Some(dot));
        }
        if each(txn).all(|dot| !self.is(dot, Content::Large)) {
            self.ledger.small[n] |= txn;
        }
        self.nodes[n].context |= txn;
        self.ledger.by_node[n] |= txn;
        if n < MEMBERS {
            self.spread(n, txn);
        }
    }

    fn store(&mut self, n: usize, key: usize, new: Option<Dot>) {
        let old = std::mem::replace(&mut self.nodes[n].held[key], new);
        self.nodes[n].shown[key] = new.or(old);
        if n < MEMBERS {
            self.nodes[n].context |= old.map_or(0, one);
        }
        self.note_change(n, key, new);
    }

    /// What `n` would hold after merging the `answer`.
    pub fn winner(&self, n: usize, key: usize, answer: Answer) -> Option<Dot> {
        let Node { held, context, .. } = self.nodes[n];
        let ours = held[key].filter(|it| answer.record == Some(*it) || !has(answer.context, *it));
        ours.max(answer.record.filter(|it| n >= MEMBERS || !has(context, *it)))
    }

    /// Returns whether anything has changed.
    pub fn merge(&mut self, n: usize, key: usize, answer: Answer) -> bool {
        let (old, new) = (self.nodes[n].held[key], self.winner(n, key, answer));
        if old == new {
            return false;
        }
        if n >= MEMBERS {
            self.note_boundaries(n, old, new);
            self.nodes[n].context &= !(old.map_or(0, one) & answer.context);
        }
        self.store(n, key, new);
        self.nodes[n].shown[key] = new.or(answer.shown);
        true
    }

    /// Merges the `records` in one commit, and passes them on.
    pub fn merge_unit(&mut self, n: usize, records: Set, is_whole: bool) {
        let mut stored = 0;
        for dot in each(records) {
            if self.merge(
                n,
                self.writes[dot].key,
                Answer { record: Some(dot), ..Answer::default() },
            ) {
                stored |= one(dot);
            }
        }
        if n < MEMBERS {
            self.nodes[n].context |= records;
            let is_whole = is_whole && (stored == records || !self.obeys(Rule::Stored));
            self.spread(n, select(stored, |dot| is_whole || !self.is_flagged(dot)));
        }
    }

    fn spread(&mut self, from: usize, records: Set) {
        for to in (0..NODES).filter(|to| *to != from) {
            let records = select(records, |dot| {
                self.writes[dot].origin != to && reads(to, self.writes[dot].key)
            });
            if records != 0 && (to < MEMBERS || self.links[to].hub == Some(from)) {
                self.pushes.push(Push { from, to, records });
            }
        }
    }

    /// The receiver cannot store the keys in `skipped`, nor a large value that the sender has lost.
    pub fn deliver(&mut self, Push { from, to, mut records }: Push, skipped: Set) {
        if !self.obeys(Rule::WholePush) {
            records = each(records).filter_map(|dot| self.current(from, dot)).map(one).sum();
        }
        let storable = select(records, |dot| {
            let has_value = !self.is(dot, Content::Large) || self.current(from, dot) == Some(dot);
            has_value && !has(skipped, self.writes[dot].key)
        });
        let is_whole = storable == records || !self.obeys(Rule::AllOrNothing);
        self.merge_unit(to, select(storable, |dot| is_whole || !self.is_flagged(dot)), true);
    }

    /// Drops a tombstone, even if other nodes still have the value that it deleted.
    pub fn sweep(&mut self, member: usize, key: usize) {
        let Some(dot) = self.nodes[member].held[key] else { return };
        let earlier = self.ledger.by_key[key] & (one(dot) - 1);
        let is_held = self.nodes[..MEMBERS].iter().any(|node| earlier & !node.context != 0);
        if self.is(dot, Content::Tombstone) && !(is_held && self.obeys(Rule::Hold)) {
            self.store(member, key, None);
            self.ledger.swept |= one(dot);
        }
    }

    /// A power cut. Only what was committed remains.
    pub fn crash(&mut self, n: usize) {
        self.sessions.retain(|it| it.from != n && it.to != n);
        for site in MEMBERS..NODES {
            if site == n || self.links[site].hub == Some(n) {
                self.connect(site, None);
            }
        }
        self.staged.retain(|unit| unit.hub != n);
    }
}
