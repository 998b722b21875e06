//! Sync sessions. Pushes and other sessions can come between any two of their steps.

use std::collections::{BTreeMap, BTreeSet};

use crate::Rule;
use crate::state::{CONFIG, Dot, KEYS};
use crate::world::World;

/// One side of a session.
pub struct Session {
    pub peer: usize,
    /// What the peer had at the start.
    context: BTreeSet<Dot>,
    high_water: i64,
    /// The number of keys that have been compared.
    compared: usize,
    /// For some actors, the last count to take from the peer's context.
    limits: BTreeMap<u64, u64>,
}

impl Session {
    pub fn stop_at(&mut self, (actor, count): Dot) {
        let limit = self.limits.entry(actor).or_insert(count);
        *limit = count.min(*limit);
    }
}

impl World {
    pub fn open_session(&mut self, node: usize, peer: usize) {
        let theirs = &self.nodes[peer].disk.store;
        let (context, high_water) = (theirs.context.clone(), theirs.high_water);
        let mut session =
            Session { peer, context, high_water, compared: 0, limits: BTreeMap::new() };
        for &(actor, count) in theirs.context.iter().filter(|_| self.obeys(Rule::PeerGap)) {
            let is_current = (0..CONFIG).any(|register| self.actor(node, register) == actor);
            if is_current && !theirs.covers(actor, count) {
                session.stop_at((actor, count - 1));
            }
        }
        self.nodes[node].process.sessions.push(session);
    }

    /// Has a node's session compare its next key or, after the last key, unite the contexts.
    pub fn step_session(&mut self, node: usize, at: usize) {
        let mut session = self.nodes[node].process.sessions.remove(at);
        if session.compared < KEYS {
            self.compare(node, &mut session);
            return self.nodes[node].process.sessions.insert(at, session);
        }
        let is_within = |dot: &Dot| session.limits.get(&dot.0).is_none_or(|last| dot.1 <= *last);
        let store = &mut self.nodes[node].disk.store;
        store.context.extend(session.context.iter().copied().filter(is_within));
        store.high_water = store.high_water.max(session.high_water);
    }

    fn compare(&mut self, node: usize, session: &mut Session) {
        let key = session.compared;
        session.compared += 1;
        let [ours, theirs] = [node, session.peer].map(|it| self.nodes[it].disk.store.records[key]);
        if ours == theirs || theirs.is_some_and(|theirs| self.take_record(node, theirs)) {
            return;
        }
        let Some(discarded) = ours.filter(|it| session.context.contains(&it.dot)) else { return };
        if self.may_remove(node, key) {
            self.nodes[node].disk.store.remove(key);
            theirs.map(|theirs| self.take_record(node, theirs));
        } else {
            session.stop_at(discarded.dot);
        }
    }

    /// Runs both sides of a session without an interruption.
    pub fn sync(&mut self, a: usize, b: usize) {
        for (node, peer) in [(a, b), (b, a)] {
            let at = self.nodes[node].process.sessions.len();
            self.open_session(node, peer);
            (0..=KEYS).for_each(|_| self.step_session(node, at));
        }
    }
}
