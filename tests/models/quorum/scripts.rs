//! Schedules that chance finds too seldom. Each begins with the voters 0, 1 and 2, and uses key 0.

use crate::history::Operation::{self, Delete, Get, Increment, Put, Swap};
use crate::history::Response;
use crate::proposer::Phase;
use crate::state::{Body, DRIFT, KEYS, Message, NODES};
use crate::world::World;

type Script = fn(&mut World);

pub const ALL: [(&str, Script); 16] = [
    ("new voters fetch a write that was never chosen", fetch_an_unchosen_write),
    ("an old ballot is higher than the new ones", outlive_an_epoch),
    ("a page arrives after a promise", receive_a_late_page),
    ("a proposer that is behind is overtaken", publish_after_a_gap),
    ("new voters reach only one old voter", elect_distant_voters),
    ("a voter's disk is set back", set_a_disk_back),
    ("only a vote is left of a write", recover_from_a_vote),
    ("only a copy is left of a write", recover_from_a_copy),
    ("a voter returns after a recovery", return_after_a_recovery),
    ("a copy returns after a recovery", return_with_an_orphan),
    ("the founder has dropped the latest tombstone", recover_after_a_collection),
    ("the founder has only a value's vote and its tombstone", recover_after_a_gap),
    ("a push arrives between a session's comparison and its end", push_during_a_session),
    ("a push arrives after its key's tombstone was dropped", push_after_a_collection),
    ("a push arrives after a session has removed its key", push_after_a_removal),
    ("a peer closes its gap and drops a tombstone during a session", collect_during_a_session),
];

impl World {
    /// Delivers the messages that `pass`, and those of their consequences that do.
    fn flow(&mut self, pass: impl Fn(&Message) -> bool) {
        while let Some(at) = self.net.iter().position(&pass) {
            let message = self.net.remove(at);
            self.deliver(&message);
        }
    }

    /// Has a voter work on a request that only some voters hear of, and fewer accept.
    fn act(
        &mut self,
        node: usize,
        operation: Operation,
        hearing: &[usize],
        accepting: &[usize],
    ) -> usize {
        let at = self.submit(node, self.request(0, operation));
        for _ in 0..3 {
            self.flow(|message| match message.body {
                Body::Read | Body::Prepare(_) => {
                    message.from == node && hearing.contains(&message.to)
                }
                Body::Accept(_) => message.from == node && accepting.contains(&message.to),
                Body::Shown(..) | Body::Accepted | Body::Refused(_) | Body::Behind => true,
                _ => false,
            });
            self.net.retain(|message| !matches!(message.body, Body::Read | Body::Prepare(_)));
            if self.queue(node, 0).round.as_ref().is_some_and(|it| matches!(it.phase, Phase::Pause))
            {
                self.choose(node, 0);
            }
        }
        at
    }

    /// Loses all messages, and lets the requests time out.
    fn forget(&mut self) {
        self.net.clear();
        self.now += self.timeout + 1;
        self.time_out();
    }

    /// Has a node publish what it has had chosen, and loses the pushes.
    fn publish_alone(&mut self, node: usize) {
        self.net.clear();
        for decided in std::mem::take(&mut self.nodes[node].process.unpublished) {
            self.publish(node, decided);
        }
        self.net.clear();
    }

    /// Has a voter write and publish. Returns its push to node 3, and loses the others.
    fn write_and_hold_push(&mut self, node: usize, operation: Operation) -> Message {
        self.act(node, operation, &[0, 1, 2], &[0, 1, 2]);
        self.net.clear();
        let decided = self.nodes[node].process.unpublished.pop().expect("it is chosen");
        self.publish(node, decided);
        let mut pushes = std::mem::take(&mut self.net);
        pushes.retain(|push| push.to == 3);
        pushes.pop().expect("it has pushed")
    }

    fn begin_with_a_value(&mut self) {
        self.begin_quorum(&[0, 1, 2]);
        self.act(1, Put(1000), &[0, 1], &[0, 1, 2]);
    }

    /// Makes 2, 3 and 4 the voters. They fetch only from 0 and 1, and from themselves.
    fn hand_over(&mut self) {
        self.forget();
        self.set_voters(0, &[2, 3, 4]);
        self.flow(|message| !matches!(message.body, Body::Fetch) || message.to < 2);
    }

    /// Node 2 founds a new generation with node 3, which must know what `put` wrote.
    fn recover_after(&mut self, put: usize) {
        self.forget();
        (0..2).for_each(|node| self.lose_disk(node));
        self.found(2, &[3]);
        let read = self.act(2, Get, &[2], &[2]);
        let Some(Response::Wrote(version, Some(number))) = self.response(put) else {
            return self.check(false, "a majority does not decide");
        };
        let is_kept = self.response(read) == Some(Response::Saw(Some((version, number))));
        self.check(is_kept, "a recovery loses what a survivor has");
        self.act(2, Increment, &[2], &[2]);
    }
}

fn fetch_an_unchosen_write(world: &mut World) {
    world.begin_with_a_value();
    world.act(0, Put(2000), &[0, 1], &[0]);
    world.act(2, Increment, &[1, 2], &[2]);
    world.hand_over();
    world.act(3, Get, &[3, 4], &[3, 4]);
    world.act(2, Get, &[2, 3], &[2, 3]);
}

fn outlive_an_epoch(world: &mut World) {
    world.begin_with_a_value();
    world.queue(2, 0).highest = 50;
    world.act(2, Increment, &[1, 2], &[2]);
    world.hand_over();
    world.act(3, Put(2000), &[3, 4], &[3, 4]);
    world.act(4, Get, &[2, 4], &[2, 4]);
}

fn receive_a_late_page(world: &mut World) {
    world.begin_with_a_value();
    world.hand_over();
    world.act(2, Increment, &[2, 3], &[2]);
    world.act(4, Increment, &[3, 4], &[4]);
    world.flow(|it| matches!(it.body, Body::Fetch | Body::Page(..)) && it.from != 4 && it.to != 4);
    world.act(3, Get, &[2, 3], &[]);
    world.flow(|message| message.from == 4 || message.to == 4);
}

fn publish_after_a_gap(world: &mut World) {
    world.begin_with_a_value();
    world.publish_alone(1);
    world.act(2, Delete(None), &[0, 2], &[0, 2]);
    world.act(0, Swap(Some(1), 2000), &[0, 2], &[0, 2]);
    world.crash(0);
    world.publish_alone(2);
    world.collect(2, 0);
    (0..2 * NODES).for_each(|node| world.sync(node % NODES, (node + 1) % NODES));
}

fn elect_distant_voters(world: &mut World) {
    world.begin_with_a_value();
    world.apart = vec![(3, 1), (3, 2), (4, 1), (4, 2)];
    world.set_voters(0, &[3, 4]);
}

fn set_a_disk_back(world: &mut World) {
    world.begin_with_a_value();
    let snapshot = world.nodes[1].disk.clone();
    world.act(0, Put(2000), &[0, 1], &[0, 1]);
    world.publish_alone(0);
    world.crash(1);
    world.nodes[1].disk = snapshot;
    world.sync(1, 0);
    world.act(2, Get, &[1, 2], &[1, 2]);
}

fn recover_from_a_vote(world: &mut World) {
    world.begin_with_a_value();
    world.nodes[1].offset = DRIFT * 3 / 2;
    world.nodes[2].offset = DRIFT;
    let put = world.act(1, Put(2000), &[1, 2], &[1, 2]);
    world.nodes[2].offset = -DRIFT / 2;
    world.recover_after(put);
}

fn recover_from_a_copy(world: &mut World) {
    world.begin_with_a_value();
    let put = world.act(1, Put(2000), &[0, 1], &[0, 1]);
    world.publish_alone(1);
    world.sync(1, 3);
    world.recover_after(put);
}

fn return_after_a_recovery(world: &mut World) {
    world.begin_quorum(&[0, 1, 2]);
    world.act(1, Put(1000), &[0, 1], &[0, 1]);
    world.forget();
    world.found(2, &[]);
    world.act(2, Get, &[2], &[2]);
    world.set_voters(2, &[0, 2]);
    world.drain();
    world.act(2, Get, &[0, 2], &[0, 2]);
}

fn return_with_an_orphan(world: &mut World) {
    world.begin_quorum(&[0, 1, 2]);
    world.act(1, Put(1000), &[0, 1], &[0, 1]);
    world.publish_alone(1);
    world.forget();
    world.found(2, &[]);
    world.drain();
    world.list(1, 0);
    world.drain();
}

fn recover_after_a_collection(world: &mut World) {
    world.begin_with_a_value();
    world.nodes[1].offset = DRIFT / 2;
    world.act(1, Delete(None), &[0, 1], &[0, 1]);
    world.publish_alone(1);
    world.sync(1, 2);
    world.collect(2, 0);
    world.found(2, &[]);
    world.act(2, Put(2000), &[2], &[2]);
    world.work_off(2);
    world.drain();
    world.sync(1, 2);
}

fn recover_after_a_gap(world: &mut World) {
    world.begin_quorum(&[0, 1, 2]);
    world.write_and_hold_push(0, Put(1000));
    let vote = world.nodes[2].disk.votes[0].clone();
    // A push names the write that it replaces.
    world.write_and_hold_push(0, Put(2000));
    let delete = world.write_and_hold_push(0, Delete(None));
    world.nodes[2].disk.votes[0] = vote;
    world.deliver(&Message { to: 2, ..delete });
    world.collect(2, 0);
    world.found(2, &[]);
}

fn push_during_a_session(world: &mut World) {
    world.begin_quorum(&[0, 1, 2]);
    let late = world.write_and_hold_push(0, Put(1000));
    world.write_and_hold_push(0, Delete(None));
    // Node 1 publishes the whole state, and so knows of the delete without a tombstone.
    world.act(1, Swap(Some(1), 2000), &[1, 2], &[1, 2]);
    world.publish_alone(1);
    world.open_session(3, 1);
    (0..KEYS).for_each(|_| world.step_session(3, 0));
    world.deliver(&late);
    world.step_session(3, 0);
    world.list(3, 0);
    world.drain();
}

fn push_after_a_collection(world: &mut World) {
    world.begin_quorum(&[0, 1, 2]);
    let writes = [Put(1000), Put(2000), Delete(None)];
    let [late, _, delete] = writes.map(|write| world.write_and_hold_push(0, write));
    world.deliver(&delete);
    world.collect(3, 0);
    world.deliver(&late);
    world.list(3, 0);
    world.drain();
}

fn push_after_a_removal(world: &mut World) {
    world.begin_quorum(&[0, 1, 2]);
    let [late, _, last] = [1000, 2000, 3000].map(|it| world.write_and_hold_push(0, Put(it)));
    world.deliver(&last);
    // The voters answer the list before the delete, but their answers are slow.
    world.list(3, 0);
    world.flow(|message| matches!(message.body, Body::Count(_)));
    let answers = std::mem::take(&mut world.net);
    world.write_and_hold_push(0, Delete(None));
    world.collect(0, 0);
    world.open_session(3, 0);
    world.step_session(3, 0);
    world.deliver(&late);
    world.net = answers;
    world.drain();
}

fn collect_during_a_session(world: &mut World) {
    world.begin_quorum(&[0, 1, 2]);
    let writes = [Put(1000), Put(2000), Delete(None)];
    let [first, _, delete] = writes.map(|write| world.write_and_hold_push(0, write));
    world.deliver(&first);
    world.deliver(&Message { to: 4, ..delete });
    world.open_session(3, 4);
    world.deliver(&Message { to: 4, ..first });
    world.collect(4, 0);
    (0..=KEYS).for_each(|_| world.step_session(3, 0));
    world.list(3, 0);
    world.drain();
}
