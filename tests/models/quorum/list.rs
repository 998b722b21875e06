//! How a node answers a list from its replica, after one round of messages.
//!
//! A list promises no snapshot, so each of its keys counts as a read of its own. A list here
//! therefore has a single key.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::Rule;
use crate::attempt::saw;
use crate::history::Operation;
use crate::state::{Body, Message, VoterConfig, is_majority, register_of};
use crate::world::World;

pub struct List {
    config: Rc<VoterConfig>,
    /// The number of writes that each voter has accepted.
    counts: BTreeMap<usize, u64>,
}

impl World {
    pub fn list(&mut self, node: usize, key: usize) {
        let at = self.begin_try(node, self.request(key, Operation::Get));
        let config = self.config(node);
        for (voter, _) in &config.voters {
            self.send((node, *voter), register_of(key), 0, Body::Count(at));
        }
        self.nodes[node].process.lists.insert(at, List { config, counts: BTreeMap::new() });
    }

    pub fn take_count(&mut self, reply: &Message, at: usize, count: u64) {
        let (node, needs_majority) = (reply.to, self.obeys(Rule::ListMajority));
        let lists = &mut self.nodes[node].process.lists;
        let Some(list) = lists.get_mut(&at) else { return };
        list.counts.insert(reply.from, count);
        if needs_majority && !is_majority(list.counts.len(), &list.config.voters) {
            return;
        }
        let accepted = list.counts.values().copied().fold(0, u64::max);
        lists.remove(&at);

        let (actor, here) = (self.actor(node, reply.register), &self.nodes[node]);
        let record = here.disk.store.records[self.history[at].request.key];
        let has_ended =
            record.and_then(|it| it.ends).is_some_and(|it| it <= self.now + here.offset);
        let doubts = [
            (Rule::ListCovered, !here.disk.store.covers(actor, accepted)),
            (Rule::ListExpiry, has_ended),
            (Rule::ListOrphans, record.is_some_and(|it| it.dot.0 != actor)),
        ];
        if doubts.into_iter().any(|(rule, applies)| applies && self.obeys(rule)) {
            self.ask_register(node, at);
        } else {
            self.end(at, Some(saw(record.filter(|_| !has_ended))));
        }
    }
}
