//! A voter misses some writes to a register of any permitted size, and returns over a poor link.
//! No request may fail while it catches up, and afterwards the cluster can spare another voter.

use std::time::Duration;

use futures_util::future::try_join_all;
use kvs_core::model::{ContentType, Key};
use kvs_core::proto::quorum::Vote;
use kvs_store::{Change, Lifetime, Write};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::{Run, SECOND};
use crate::plan::{Noise, pick};
use crate::topology::{Location, Rate};
use crate::world::in_virtual_time;

const COUNTER: &str = "strong/@large/counter";
/// These give the first three voters round trips of 70, 140 and 200 ms.
const DISTANCES_US: [u64; 5] = [2_500, 32_500, 67_500, 10_000, 50_000];
/// The largest register takes under a minute on the slowest link, and so does its replica.
const CATCH_UP_MAX: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug)]
pub struct Absence {
    /// The register remembers this many uuids, and has this many values of this size.
    uuids: usize,
    values: (usize, usize),
    /// Whether the voter misses the writes of all those, or only a few later ones.
    misses_all: bool,
    kbit: u32,
    loss: f64,
}

impl Absence {
    pub fn draw(rng: &mut StdRng) -> Self {
        Self {
            uuids: *pick(rng, &[0, 50, 1_000, 10_900]),
            values: *pick(rng, &[(0, 0), (0, 0), (1, 20_000), (500, 100), (4, 500_000)]),
            misses_all: rng.random(),
            kbit: *pick(rng, &[500, 1_000, 10_000]),
            loss: *pick(rng, &[0.0, 0.01]),
        }
    }
}

impl Run {
    pub(super) async fn check_catch_up(&mut self, absence: Absence, others: &[String]) {
        let away = self.rng.random_range(0..self.voters);
        let writer = (away + 1) % self.voters;
        self.world.report(format!("node {away} has {absence:?}"));
        self.count("catch-ups");
        if !absence.misses_all {
            self.fill_register(writer, absence).await;
        }
        self.world.take_down(away);
        let missed = if absence.misses_all {
            absence
        } else {
            Absence { uuids: 3, values: (0, 0), ..absence }
        };
        self.fill_register(writer, missed).await;
        self.spread_out(absence);
        self.start_at(away, Duration::ZERO);
        self.pass(3 * SECOND).await;

        let deadline = Instant::now() + CATCH_UP_MAX;
        let written = self.vote(writer).head.count();
        loop {
            self.use_each_member(others).await;
            if self.vote(away).head.count() > written {
                break;
            } else if Instant::now() > deadline {
                self.violated(&format!("node {away} does not catch up"));
            }
        }
        for spared in 1..=self.voters / 2 {
            self.world.take_down((away + spared) % self.voters);
        }
        // A write cannot be taken back from a voter that has only just died.
        self.pass(2 * SECOND).await;
        self.use_each_member(others).await;
    }

    async fn fill_register(&mut self, slot: usize, Absence { uuids, values, .. }: Absence) {
        let quorum = self.up(slot).quorum.clone();
        let (count, bytes) = values;
        let values = (0..count).map(|at| (format!("strong/@large/{at}"), bytes));
        let mut writes = Vec::new();
        for (key, bytes) in values.chain((0..=uuids).map(|_| (COUNTER.to_owned(), 1))) {
            // Random bytes do not shrink on the way.
            let mut body = vec![0_u8; bytes];
            self.rng.fill(&mut body[..]);
            let write = Write {
                key: Key::parse(&key).expect("a key"),
                change: Change::put(ContentType::octet_stream(), body.into(), Lifetime::Unbounded),
                conditions: Vec::new(),
                uuid: Some(uuid::Builder::from_random_bytes(self.rng.random()).into_uuid()),
            };
            writes.push(quorum.write(write, None));
        }
        try_join_all(writes).await.expect("a majority is up");
        self.pass(5 * SECOND).await;
    }

    fn spread_out(&self, Absence { kbit, loss, .. }: Absence) {
        let (network, rate) = (self.world.network(), Some(Rate::kbit(kbit, SECOND / 10)));
        network.set_noise(Noise { loss, ..Noise::quiet() });
        for (slot, micros) in (0..self.members()).zip(DISTANCES_US) {
            let distance = Duration::from_micros(micros);
            network.relocate(slot, Location { distance, rate, ..Location::default() });
        }
    }

    /// Returns a voter's vote for the large register.
    fn vote(&self, slot: usize) -> Vote {
        let votes = self.up(slot).store.votes();
        let (config, key) = (votes.view().config, Key::parse(COUNTER).expect("a key"));
        votes.vote(&config, config.register(&key)).0
    }

    async fn use_each_member(&mut self, others: &[String]) {
        for (slot, other) in others.iter().enumerate().take(self.members()) {
            if self.world.nodes[slot].up.is_none() {
                continue;
            }
            for (method, key) in [("PUT", COUNTER), ("GET", COUNTER), ("PUT", other)] {
                self.demand_at_once(slot, method, &format!("/kv/{key}")).await;
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_key_with_ten_thousand_uuids_stays_available_while_a_distant_voter_catches_up() {
    for misses_all in [false, true] {
        in_virtual_time(1, async {
            let mut run = Run::found(1).await;
            let keys = run.write_through_each_member().await;
            let absence =
                Absence { uuids: 10_000, values: (0, 0), misses_all, kbit: 500, loss: 0.01 };
            run.check_catch_up(absence, &keys).await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn voters_on_lossy_links_do_not_keep_interrupting_each_other() {
    in_virtual_time(0, async {
        let mut run = Run::found(0).await;
        let keys = run.write_through_each_member().await;
        let absence =
            Absence { uuids: 50, values: (500, 2_000), misses_all: true, kbit: 500, loss: 0.03 };
        run.check_catch_up(absence, &keys).await;
    });
}

#[test]
fn a_voter_that_is_catching_up_forwards_to_the_proposer_and_not_to_the_nearest_voter() {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        run.stop_clients();
        let absence =
            Absence { uuids: 0, values: (4, 500_000), misses_all: true, kbit: 1_000, loss: 0.0 };
        run.world.take_down(0);
        run.fill_register(2, absence).await;
        run.spread_out(absence);
        run.start_at(0, Duration::ZERO);
        run.pass(3 * SECOND).await;
        let path = format!("/kv/{COUNTER}");
        run.demand_at_once(2, "PUT", &path).await;
        run.pass(SECOND).await;
        run.demand_at_once(0, "PUT", &path).await;
        assert_eq!(run.vote(0).accepted, None, "node 0 has caught up too soon");
        assert_eq!(run.vote(2).promised.seat, 2, "another voter has taken over");
    });
}
