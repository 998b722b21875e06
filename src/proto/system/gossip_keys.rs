//! Gossip key rotation.
//!
//! A rotation has three steps: all members accept the new key, all members send with it, and the
//! old key is retired. Each step waits for every member, so an absent member delays the rotation
//! instead of being locked out.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::{NodeId, Timestamp};
use crate::proto::list::{ITEMS_MAX, LIST_ITEMS_MAX, map, set};
use crate::proto::membership::MEMBERS_MAX;

/// The number of keys to remember, including retired ones.
const KEYS_MAX: usize = 20;
// The whole system set must fit in one message, even in the worst case.
const _: () = assert!(KEYS_MAX * (2 * MEMBERS_MAX + 1) + LIST_ITEMS_MAX <= ITEMS_MAX);
const KEY_NAME_CONTEXT: &str = "kvs 2026 gossip key name, format 1";

/// A key for sealing gossip. It is redacted in `Debug` output.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKey(pub [u8; 32]);

/// A hash that identifies a key without revealing it.
type KeyName = [u8; 16];

impl GossipKey {
    fn name(&self) -> KeyName {
        let mut name = KeyName::default();
        let derived = blake3::derive_key(KEY_NAME_CONTEXT, &self.0);
        name.iter_mut().zip(derived).for_each(|(to, from)| *to = from);
        name
    }
}

impl fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GossipKey(..)")
    }
}

/// The keys that a node currently uses for gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysInUse {
    /// The key for outgoing datagrams.
    pub seals: GossipKey,
    /// Additional keys accepted on incoming datagrams.
    pub others: Vec<GossipKey>,
}

impl KeysInUse {
    /// Uses a single key in both directions.
    #[must_use]
    pub fn only(key: GossipKey) -> Self {
        Self { seals: key, others: Vec::new() }
    }
}

/// The rotation state of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeyState {
    /// When the key was introduced, which determines the order of keys. `None` for the cluster's
    /// first key, or if the time is not known yet.
    since: Option<Timestamp>,
    /// `None` once the key is retired, which is permanent.
    key: Option<GossipKey>,
    /// The members that accept this key.
    #[serde(deserialize_with = "set")]
    holders: BTreeSet<NodeId>,
    /// The members that send with this key.
    #[serde(deserialize_with = "set")]
    users: BTreeSet<NodeId>,
}

impl KeyState {
    fn unite(&mut self, other: &Self) {
        self.since = [self.since, other.since].into_iter().flatten().min();
        self.holders.extend(&other.holders);
        self.users.extend(&other.users);
        for confirmed in [&mut self.holders, &mut self.users] {
            while confirmed.len() > MEMBERS_MAX {
                confirmed.pop_last();
            }
        }
        if self.key.is_none() || other.key.is_none() {
            self.retire();
        }
    }

    fn retire(&mut self) {
        self.key = None;
        self.holders.clear();
        self.users.clear();
    }
}

/// The cluster's gossip keys. Copies can be merged in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeys(#[serde(deserialize_with = "map")] BTreeMap<KeyName, KeyState>);

impl GossipKeys {
    /// Introduces the key from this node's secret file. Does nothing if the key is already known or
    /// a rotation is in progress.
    pub fn take(&mut self, key: GossipKey, now: Timestamp) {
        if self.0.contains_key(&key.name()) || self.is_changing() {
            return;
        }
        let newest = self.0.values().map(|state| state.since).max();
        let since = newest.map(|newest| now.max(newest.map_or(now, Timestamp::next)));
        let (holders, users) = <(BTreeSet<_>, BTreeSet<_>)>::default();
        self.0.insert(key.name(), KeyState { since, key: Some(key), holders, users });
        self.forget();
    }

    /// Returns whether `key` has been replaced.
    #[must_use]
    pub fn is_retired(&self, key: GossipKey) -> bool {
        self.0.get(&key.name()).is_some_and(|known| known.key.is_none())
    }

    /// Returns whether a rotation is in progress.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.in_order().len() > 1
    }

    /// Returns the active keys, oldest first.
    fn in_order(&self) -> Vec<(&KeyState, GossipKey)> {
        let mut all: Vec<_> =
            self.0.values().filter_map(|state| Some((state, state.key?))).collect();
        all.sort_by_key(|(state, key)| (state.since, key.name()));
        all
    }

    /// Returns the keys to use, or `None` if there are none. The sending key is the newest one that
    /// all `members` accept.
    #[must_use]
    pub fn in_use(&self, members: &BTreeSet<NodeId>) -> Option<KeysInUse> {
        let all = self.in_order();
        let held = all.iter().rev().find(|(state, _)| members.is_subset(&state.holders));
        let (_, seals) = *held.or(all.first())?;
        let others = all.iter().map(|(_, key)| *key).filter(|key| *key != seals).collect();
        Some(KeysInUse { seals, others })
    }

    /// Records that `me` has switched to `in_use`, and retires any keys that are no longer needed.
    pub fn confirm(&mut self, me: NodeId, in_use: &KeysInUse, members: &BTreeSet<NodeId>) {
        if !self.is_changing() {
            return;
        }
        for state in self.0.values_mut() {
            let Some(key) = state.key else { continue };
            if in_use.seals == key {
                state.users.insert(me);
            }
            if in_use.seals == key || in_use.others.contains(&key) {
                state.holders.insert(me);
            }
        }
        let all = self.in_order();
        let used = all.iter().rev().find(|(state, _)| members.is_subset(&state.users));
        if let Some(since) = used.map(|(state, _)| state.since) {
            let older = self.0.values_mut().filter(|state| state.since < since);
            older.for_each(KeyState::retire);
        }
        assert!(!self.in_order().is_empty(), "the newest key never retires");
    }

    /// Returns the members that have yet to confirm the current step.
    #[must_use]
    pub fn waits_for(&self, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let all = self.in_order();
        let Some((newest, _)) = all.last().filter(|_| all.len() > 1) else {
            return BTreeSet::new();
        };
        let lacks = members - &newest.holders;
        if lacks.is_empty() { members - &newest.users } else { lacks }
    }

    /// Merges another copy into this one.
    pub fn unite(&mut self, others: &Self) {
        for (name, theirs) in &others.0 {
            self.0.entry(*name).or_insert_with(|| theirs.clone()).unite(theirs);
        }
        self.forget();
    }

    /// Returns the entries that are missing or outdated in `known`.
    #[must_use]
    pub fn without(&self, known: &Self) -> Self {
        let is_news = |(name, state): &(&KeyName, &KeyState)| {
            let Some(theirs) = known.0.get(*name) else { return true };
            let mut united = theirs.clone();
            united.unite(state);
            united != *theirs
        };
        Self(self.0.iter().filter(is_news).map(|(name, state)| (*name, state.clone())).collect())
    }

    fn forget(&mut self) {
        while self.0.len() > KEYS_MAX {
            let oldest = self.0.iter().min_by_key(|(name, state)| (state.since, **name));
            let oldest = oldest.map(|(name, _)| *name);
            oldest.and_then(|name| self.0.remove(&name));
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const NODES: usize = 4;

    #[derive(Clone)]
    struct Node {
        keys: GossipKeys,
        in_use: KeysInUse,
    }

    struct World {
        nodes: Vec<Node>,
        members: BTreeSet<NodeId>,
        now: u64,
    }

    fn key(byte: u8) -> GossipKey {
        GossipKey([byte; 32])
    }

    fn id(at: usize) -> NodeId {
        NodeId::from_u128(at as u128)
    }

    impl World {
        /// Creates nodes that all start with key 1.
        fn new() -> Self {
            let members = (0..NODES).map(id).collect();
            let node = Node { keys: GossipKeys::default(), in_use: KeysInUse::only(key(1)) };
            let mut world = Self { nodes: vec![node; NODES], members, now: 1 };
            for at in 0..NODES {
                assert!(world.take(at, 1));
                world.turn(at);
            }
            world
        }

        /// Returns whether the key is active afterwards.
        fn take(&mut self, at: usize, byte: u8) -> bool {
            self.now += 1;
            self.nodes[at].keys.take(key(byte), Timestamp::saturating(self.now));
            self.nodes[at].keys.in_order().iter().any(|(_, active)| *active == key(byte))
        }

        /// Updates a node's active keys and confirms them.
        fn turn(&mut self, at: usize) {
            let node = &mut self.nodes[at];
            node.in_use = node.keys.in_use(&self.members).unwrap();
            node.keys.confirm(id(at), &node.in_use, &self.members);
        }

        fn tell(&mut self, from: usize, to: usize) {
            let news = self.nodes[from].keys.without(&self.nodes[to].keys);
            self.nodes[to].keys.unite(&news);
        }

        fn settle(&mut self, nodes: &[usize]) {
            for _ in 0..8 {
                for &at in nodes {
                    self.turn(at);
                    for &to in nodes {
                        self.tell(at, to);
                    }
                }
            }
        }
    }

    #[test]
    fn no_member_ever_gets_a_datagram_that_it_cannot_open() {
        let mut changes = 0;
        for seed in 0..300 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut world, mut newest) = (World::new(), 1);
            for _ in 0..300 {
                let (at, other) = (rng.random_range(0..NODES), rng.random_range(0..NODES));
                let settled =
                    |node: &Node| node.keys == world.nodes[0].keys && !node.keys.is_changing();
                match rng.random_range(0..20) {
                    0..3 if world.nodes.iter().all(settled) => {
                        newest += 1;
                        assert!(world.take(at, newest));
                    }
                    0..10 => world.turn(at),
                    _ => world.tell(at, other),
                }
                for (from, to) in (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))) {
                    let (sealed, opens) = (world.nodes[from].in_use.seals, &world.nodes[to].in_use);
                    let opens = opens.seals == sealed || opens.others.contains(&sealed);
                    assert!(opens, "seed {seed}: from {from} to {to}");
                }
            }
            world.settle(&[0, 1, 2, 3]);
            for node in &world.nodes {
                assert_eq!(node.in_use, KeysInUse::only(key(newest)), "seed {seed}");
            }
            changes += u32::from(newest) - 1;
        }
        assert!(changes > 300, "{changes} keys were replaced");
    }

    #[test]
    fn a_change_waits_for_a_member_that_is_away_and_another_waits_for_it() {
        let mut world = World::new();
        world.take(0, 2);
        world.settle(&[0, 1, 2]);
        let both = KeysInUse { seals: key(1), others: vec![key(2)] };
        assert_eq!(world.nodes[0].in_use, both, "two keys at a time");
        assert_eq!(world.nodes[1].keys.waits_for(&world.members), BTreeSet::from([id(3)]));
        assert!(!world.take(1, 3));
        world.settle(&[0, 1, 2, 3]);
        assert_eq!(world.nodes[3].in_use, KeysInUse::only(key(2)));
        assert!(world.nodes[3].keys.waits_for(&world.members).is_empty());
        assert!(world.take(1, 3));
        assert!(
            !world.take(1, 1) && world.nodes[1].keys.is_retired(key(1)),
            "an old file changes nothing"
        );
    }

    #[test]
    fn a_newcomer_with_the_old_file_is_heard_and_learns_the_keys() {
        let mut world = World::new();
        world.take(0, 2);
        world.settle(&[0, 1]);
        let mut newcomer = GossipKeys::default();
        newcomer.take(key(1), Timestamp::saturating(1000));
        newcomer.unite(&world.nodes[0].keys);
        assert_eq!(newcomer, world.nodes[0].keys, "its own timestamp is ignored");
        assert_eq!(newcomer.without(&world.nodes[0].keys), GossipKeys::default());
    }

    #[test]
    fn its_debug_text_does_not_show_the_key() {
        let mut keys = GossipKeys::default();
        keys.take(key(77), Timestamp::ZERO);
        assert!(!format!("{keys:?}").contains("77, 77"), "{keys:?}");
    }
}
