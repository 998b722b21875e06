//! How chosen states reach the replicas, and how the replicas merge.

use crate::Rule;
use crate::state::{Ballot, Body, DRIFT, Head, KEYS, NODES, Record, SKEW, Store, register_of};
use crate::world::World;

/// What a proposer needs to publish a state.
#[derive(Clone)]
pub struct Decided {
    pub register: usize,
    pub actor: u64,
    pub ballot: Ballot,
    pub head: Head,
    /// The records of the attempt, in order.
    pub made: Vec<Record>,
}

impl Store {
    /// Returns whether the record wins. The caller decides when to add its dot to the context.
    pub fn merge(&mut self, record: Record) -> bool {
        self.high_water = self.high_water.max(record.timestamp);
        let rank = |it: Record| (it.timestamp, it.dot);
        let wins = self.records[record.key].is_none_or(|own| rank(record) > rank(own));
        let is_taken = wins && !self.context.contains(&record.dot);
        if is_taken {
            self.remove(record.key);
            self.records[record.key] = Some(record);
        }
        is_taken
    }

    pub fn remove(&mut self, key: usize) {
        self.context.extend(self.records[key].take().map(|old| old.dot));
    }

    pub fn covers(&self, actor: u64, count: u64) -> bool {
        (1..=count).all(|count| self.context.contains(&(actor, count)))
    }

    pub fn value(&self, key: usize) -> Option<Record> {
        self.records[key].filter(|record| record.value.is_some())
    }
}

impl World {
    pub fn actor(&self, node: usize, register: usize) -> u64 {
        let generation = if self.obeys(Rule::NewActor) { self.config(node).generation } else { 1 };
        10 * generation + register as u64
    }

    /// Returns the count of the register's latest write that the node's replica has seen.
    pub fn seen(&self, node: usize, register: usize) -> u64 {
        let actor = self.actor(node, register);
        let context = &self.nodes[node].disk.store.context;
        context.range((actor, 0)..(actor + 1, 0)).next_back().map_or(0, |dot| dot.1)
    }

    pub fn publish(&mut self, node: usize, decided: Decided) {
        let Decided { register, actor, ballot, head, made } = decided;
        let disk = &self.nodes[node].disk;
        let vote = disk.votes[register].clone();
        let has_base = disk.store.covers(actor, head.count - made.len() as u64);
        let has_state = vote.accepted == Some(ballot) || !self.obeys(Rule::SameBallot);
        if has_base || has_state {
            made.into_iter().for_each(|record| self.push(node, record));
        }
        if has_base || !has_state {
            return;
        }
        if self.obeys(Rule::Whole) {
            vote.state.values().into_iter().for_each(|record| self.push(node, record));
        }
        let prunes = self.obeys(Rule::Prune);
        let store = &mut self.nodes[node].disk.store;
        for key in (0..KEYS).filter(|key| prunes && vote.state.value(*key).is_none()) {
            let is_gone = |it: &mut Record| it.dot.0 == actor && it.timestamp <= head.latest;
            store.records[key].take_if(|it| it.value.is_some() && is_gone(it));
        }
        store.context.extend((1..=head.count).map(|count| (actor, count)));
    }

    fn push(&mut self, node: usize, record: Record) {
        let first = *self.published.entry(record.dot).or_insert(record);
        self.check(first == record, "two records have one dot");
        self.check(record.timestamp <= self.now + 2 * DRIFT, "one clock dates a write far ahead");
        let replaced = self.nodes[node].disk.store.records[record.key].map(|old| old.dot);
        if self.receive(node, record) {
            for to in (0..NODES).filter(|to| *to != node) {
                self.send((node, to), 0, 0, Body::Push(record, replaced));
            }
        }
    }

    /// Merges a record that was pushed or published, and returns whether it wins.
    pub fn receive(&mut self, node: usize, record: Record) -> bool {
        let is_taken = self.take_record(node, record);
        self.nodes[node].disk.store.context.insert(record.dot);
        is_taken
    }

    pub fn take_record(&mut self, node: usize, record: Record) -> bool {
        let is_taken = self.nodes[node].disk.store.merge(record);
        if is_taken && self.obeys(Rule::Uncompared) {
            self.nodes[node].process.sessions.iter_mut().for_each(|it| it.stop_at(record.dot));
        }
        is_taken
    }

    /// Whether a node may remove a key's record without putting another in its place.
    pub fn may_remove(&self, node: usize, key: usize) -> bool {
        let store = &self.nodes[node].disk.store;
        store.records[key].is_none_or(|Record { dot: (actor, count), .. }| {
            actor != self.actor(node, register_of(key))
                || store.covers(actor, count - 1)
                || !self.obeys(Rule::Gap)
        })
    }

    /// Drops a tombstone, or a value that has expired by every good clock.
    ///
    /// Dead records are kept for far longer than a correction takes, so this assumes that no orphan
    /// is dropped. One that had replaced a value would leave the replicas without it until its next
    /// write.
    pub fn collect(&mut self, node: usize, key: usize) {
        let actor = 10 * self.newest_config().generation;
        if self.nodes[node].disk.store.records[key].is_some_and(|it| it.dot.0 < actor) {
            return;
        }
        let now = self.now;
        let is_dead = |it: Record| it.value.is_none() || it.ends.is_some_and(|at| at + SKEW < now);
        if self.nodes[node].disk.store.records[key].is_some_and(is_dead)
            && self.may_remove(node, key)
        {
            self.nodes[node].disk.store.remove(key);
        }
    }
}
