//! Gossip key rotation.
//!
//! A rotation has three steps: all members accept the new gossip key, all members send with it, and
//! the old gossip key is retired. Each step waits for every connected member, so gossip among them
//! has no gap.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::{NodeId, Timestamp};
use crate::proto::list::{map, set};
use crate::proto::membership::MEMBERS_MAX;

/// The number of keys to remember, including retired ones.
const KEYS_MAX: usize = 64;
/// A rotation has two active keys. There are more only if several nodes start one at once.
const ACTIVE_MAX: usize = 4;
/// The most list items that the keys take in a message.
pub(super) const KEY_ITEMS_MAX: usize = 2 * KEYS_MAX + ACTIVE_MAX * 2 * (2 * MEMBERS_MAX);
const KEY_NAME_CONTEXT: &str = "kvs 2026 gossip key name, format 1";

/// A key for sealing gossip. It is redacted in `Debug` output.
///
/// Its format is frozen.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKey(pub [u8; 32]);

/// A hash that identifies a key without revealing it.
type KeyName = [u8; 16];

impl GossipKey {
    fn name(&self) -> KeyName {
        blake3::derive_key(KEY_NAME_CONTEXT, &self.0).first_chunk().copied().unwrap_or_default()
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
    pub fn only(key: GossipKey) -> Self {
        Self { seals: key, others: Vec::new() }
    }
}

/// The rotation state of one key.
///
/// Its format is frozen.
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
    fn new(since: Option<Timestamp>, key: Option<GossipKey>) -> Self {
        Self { since, key, holders: BTreeSet::new(), users: BTreeSet::new() }
    }

    fn unite(&mut self, other: &Self, latest: Timestamp, members: &BTreeSet<NodeId>) {
        let theirs = other.since.map(|since| since.min(latest));
        self.since = [self.since, theirs].into_iter().flatten().min();
        for (ours, theirs) in [(&mut self.holders, &other.holders), (&mut self.users, &other.users)]
        {
            for id in theirs {
                // Made-up ids must leave room for the members that the rotation waits for.
                let most = if members.contains(id) { 2 * MEMBERS_MAX } else { MEMBERS_MAX };
                if ours.len() < most {
                    ours.insert(*id);
                }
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
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeys(#[serde(deserialize_with = "map")] BTreeMap<KeyName, KeyState>);

impl GossipKeys {
    /// Introduces the key from this node's secret file. Does nothing if the key is already known or
    /// a rotation is in progress.
    pub fn introduce(&mut self, key: GossipKey, now: Timestamp) {
        if self.0.contains_key(&key.name()) || self.is_changing() {
            return;
        }
        // The new key must be the newest, whatever dates the others have.
        for since in self.0.values_mut().filter_map(|state| state.since.as_mut()) {
            *since = now.min(*since);
        }
        let since = if self.0.is_empty() { None } else { Some(now.next()) };
        self.0.insert(key.name(), KeyState::new(since, Some(key)));
    }

    /// Returns whether `key` has been replaced.
    pub fn is_retired(&self, key: GossipKey) -> bool {
        self.0.get(&key.name()).is_some_and(|known| known.key.is_none())
    }

    /// Returns whether a rotation is in progress.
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
        let used = all.iter().rposition(|(state, _)| members.is_subset(&state.users));
        let older = all.iter().take(used.unwrap_or(0)).map(|(_, key)| *key).collect();
        self.retire(older);
        assert!(!self.in_order().is_empty(), "the newest key never retires");
    }

    /// Returns the members that have yet to confirm the current step.
    pub fn waits_for(&self, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let all = self.in_order();
        let [_, .., (newest, _)] = all.as_slice() else {
            return BTreeSet::new();
        };
        let lacks = members - &newest.holders;
        if lacks.is_empty() { members - &newest.users } else { lacks }
    }

    fn retire(&mut self, keys: Vec<GossipKey>) {
        for key in keys {
            self.0.entry(key.name()).and_modify(KeyState::retire);
        }
    }

    /// Merges another copy into this one. Dates are capped at `latest`, as far as that preserves the
    /// order of the keys.
    pub fn unite(&mut self, others: &Self, latest: Timestamp, members: &BTreeSet<NodeId>) {
        let before = self.clone();
        let mut others: Vec<_> = others.0.iter().collect();
        others.retain(|(name, state)| state.key.is_none_or(|key| key.name() == **name));
        others.sort_by_key(|(name, state)| (state.since, **name));
        for (name, theirs) in others {
            // Retired keys must leave room for new ones.
            let most = if theirs.key.is_some() { 2 * KEYS_MAX } else { KEYS_MAX };
            if self.0.len() >= most && !self.0.contains_key(name) {
                continue;
            }
            let active = self.0.values().filter(|state| state.key.is_some());
            let newest = active.filter_map(|state| state.since).max().unwrap_or_default();
            let ours = self.0.entry(*name).or_insert(KeyState::new(None, theirs.key));
            ours.unite(theirs, latest.max(newest.next()), members);
        }
        let active = self.in_order();
        // An honest member retires a key only together with the news of its successor.
        if active.is_empty() {
            *self = before;
            return;
        }
        // Keep the oldest key, which is probably in use, and the newest ones.
        let excess = active.len().saturating_sub(ACTIVE_MAX);
        self.retire(active.iter().skip(1).take(excess).map(|(_, key)| *key).collect());
    }

    /// Returns the entries that have changed since `earlier`, a previous state of this copy.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let changed = self.0.iter().filter(|(name, state)| earlier.0.get(*name) != Some(state));
        Self(changed.map(|(name, state)| (*name, state.clone())).collect())
    }

    /// Forgets the oldest retired keys if there are too many. The key in this node's secret `file`
    /// is kept, or the node would introduce it again.
    pub fn forget(&mut self, file: GossipKey) {
        let file = file.name();
        let retired = self.0.iter().filter(|(name, state)| state.key.is_none() && **name != file);
        let mut retired: Vec<_> = retired.map(|(name, state)| (state.since, *name)).collect();
        retired.sort();
        for (_, name) in retired.iter().take(self.0.len().saturating_sub(KEYS_MAX)) {
            self.0.remove(name);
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
                assert!(world.introduce(at, 1));
                world.rotate(at);
            }
            world
        }

        /// Returns whether the key is active afterwards.
        fn introduce(&mut self, at: usize, byte: u8) -> bool {
            self.now += 1;
            self.nodes[at].keys.introduce(key(byte), Timestamp::saturating(self.now));
            self.nodes[at].keys.in_order().iter().any(|(_, active)| *active == key(byte))
        }

        /// Updates a node's active keys and confirms them.
        fn rotate(&mut self, at: usize) {
            let node = &mut self.nodes[at];
            node.in_use = node.keys.in_use(&self.members).unwrap();
            node.keys.confirm(id(at), &node.in_use, &self.members);
        }

        fn send(&mut self, from: usize, to: usize) {
            let keys = self.nodes[from].keys.clone();
            self.receive(to, &keys);
        }

        fn receive(&mut self, to: usize, keys: &GossipKeys) {
            self.nodes[to].keys.unite(keys, Timestamp::saturating(self.now + 1), &self.members);
        }

        fn converge(&mut self, nodes: &[usize]) {
            for _ in 0..8 {
                for &at in nodes {
                    self.rotate(at);
                    for &to in nodes {
                        self.send(at, to);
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
            let mut world = World::new();
            let mut newest = 1;
            for _ in 0..300 {
                let at = rng.random_range(0..NODES);
                let other = rng.random_range(0..NODES);
                let settled =
                    |node: &Node| node.keys == world.nodes[0].keys && !node.keys.is_changing();
                match rng.random_range(0..20) {
                    0..3 if world.nodes.iter().all(settled) => {
                        newest += 1;
                        assert!(world.introduce(at, newest));
                    }
                    0..10 => world.rotate(at),
                    _ => world.send(at, other),
                }
                for (from, to) in (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))) {
                    let sealed = world.nodes[from].in_use.seals;
                    let opens = &world.nodes[to].in_use;
                    let opens = opens.seals == sealed || opens.others.contains(&sealed);
                    assert!(opens, "seed {seed}: from {from} to {to}");
                }
            }
            world.converge(&[0, 1, 2, 3]);
            for node in &world.nodes {
                assert_eq!(node.in_use, KeysInUse::only(key(newest)), "seed {seed}");
            }
            changes += u32::from(newest) - 1;
        }
        assert!(changes > 300, "{changes} keys were replaced");
    }

    #[test]
    fn a_rotation_waits_for_an_absent_member_and_blocks_the_next_one() {
        let mut world = World::new();
        world.introduce(0, 2);
        world.converge(&[0, 1, 2]);
        let both = KeysInUse { seals: key(1), others: vec![key(2)] };
        assert_eq!(world.nodes[0].in_use, both, "two keys at a time");
        assert_eq!(world.nodes[1].keys.waits_for(&world.members), BTreeSet::from([id(3)]));
        assert!(!world.introduce(1, 3));
        world.converge(&[0, 1, 2, 3]);
        assert_eq!(world.nodes[3].in_use, KeysInUse::only(key(2)));
        assert!(world.nodes[3].keys.waits_for(&world.members).is_empty());
        assert!(world.introduce(1, 3));
        assert!(
            !world.introduce(1, 1) && world.nodes[1].keys.is_retired(key(1)),
            "an old file changes nothing"
        );
    }

    #[test]
    fn a_new_node_with_the_old_key_file_joins_and_learns_the_keys() {
        let mut world = World::new();
        world.introduce(0, 2);
        world.converge(&[0, 1]);
        let mut newcomer = GossipKeys::default();
        newcomer.introduce(key(1), Timestamp::saturating(1000));
        newcomer.unite(&world.nodes[0].keys, Timestamp::MAX, &world.members);
        assert_eq!(newcomer, world.nodes[0].keys, "its own timestamp is ignored");
        assert_eq!(newcomer.since(&world.nodes[0].keys), GossipKeys::default());
    }

    #[test]
    fn rotation_works_after_a_flood_of_keys() {
        let strangers: BTreeSet<_> = (NODES..NODES + 3 * MEMBERS_MAX).map(id).collect();
        for (since, is_active) in [(u64::MAX, false), (u64::MAX, true), (5, false), (5, true)] {
            let mut world = World::new();
            for at in 0..2 {
                let mut flood = GossipKeys::default();
                for byte in (10..=255).skip(at).step_by(2) {
                    let since = Some(Timestamp::saturating(since));
                    let mut state = KeyState::new(since, is_active.then_some(key(byte)));
                    state.holders = strangers.iter().copied().take(MEMBERS_MAX + 1).collect();
                    flood.0.insert(key(byte).name(), state);
                }
                world.receive(at, &flood);
                assert!(world.nodes[at].keys.in_order().len() <= ACTIVE_MAX);
            }
            for byte in [2, 3] {
                for _ in 0..2 {
                    world.nodes.iter_mut().for_each(|node| node.keys.forget(key(1)));
                    world.converge(&[0, 1, 2, 3]);
                }
                assert!(world.introduce(1, byte));
                world.converge(&[0, 1, 2, 3]);
                for node in &world.nodes {
                    assert_eq!(node.in_use, KeysInUse::only(key(byte)));
                    assert!(node.keys.is_retired(key(1)), "the old file must not start a rotation");
                    assert!(node.keys.0.values().all(|state| state.since < Some(Timestamp::MAX)));
                }
            }
        }
    }

    #[test]
    fn a_slow_clock_does_not_change_the_order_of_keys() {
        for byte in 3..20 {
            let mut world = World::new();
            world.now = 1000;
            world.introduce(0, 2);
            world.converge(&[0, 1, 2, 3]);
            world.introduce(0, byte);
            world.now = 0;
            world.converge(&[0, 1, 2, 3]);
            assert_eq!(world.nodes[1].in_use, KeysInUse::only(key(byte)));
        }
    }

    #[test]
    fn a_peer_cannot_retire_the_only_key_or_misname_one() {
        let mut world = World::new();
        let before = world.nodes[0].keys.clone();
        for (name, key) in [(key(1).name(), None), (key(2).name(), Some(key(3)))] {
            world.receive(0, &GossipKeys([(name, KeyState::new(None, key))].into()));
            assert_eq!(world.nodes[0].keys, before);
        }
    }

    #[test]
    fn its_debug_text_does_not_show_the_key() {
        let mut keys = GossipKeys::default();
        keys.introduce(key(77), Timestamp::ZERO);
        assert!(!format!("{keys:?}").contains("77, 77"), "{keys:?}");
    }
}
