//! `/copies` must never count a copy that does not exist.
//!
//! One node overwrites a few keys, while its links are cut and a peer is wiped. Each count is compared
//! with the other nodes' disks at that very moment. Then the writer's disk is destroyed, just after it
//! has counted two copies of a write, and that write or a later one has to survive.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt as _;
use kvs_core::model::{Key, NodeId};
use kvs_exemptions::{Exemption, judge};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use super::SECOND;
use super::fleet::Fleet;
use crate::node::Api;
use crate::plan::{DAY, Noise, Plan, pick};
use crate::topology::{Location, Rate, Topology};
use crate::world::in_virtual_time;
use crate::{many, regressions};

/// A write that a node has acknowledged.
#[derive(Debug)]
struct Written {
    key: Key,
    timestamp: u64,
    token: String,
}

/// Returns the `Kvs-Seen` header and the body of the response.
async fn send(api: &Api, request: Request<Body>) -> (Option<String>, Value) {
    let Ok(response) = api.router.clone().oneshot(request).await;
    let token = response.headers().get("kvs-seen").and_then(|it| it.to_str().ok().map(Into::into));
    let bytes = response.into_body().collect().await.expect("it is whole").to_bytes();
    (token, serde_json::from_slice(&bytes).expect("JSON"))
}

/// Puts `value`, or deletes the key if there is none.
async fn write(api: &Api, key: Key, value: Option<Vec<u8>>) -> Option<Written> {
    let request = Request::builder().method(if value.is_some() { "PUT" } else { "DELETE" });
    let request = request.uri(format!("/kv/{key}")).header("host", "localhost");
    let request = request.body(value.unwrap_or_default().into()).expect("a valid request");
    let (token, body) = send(api, request).await;
    Some(Written { key, timestamp: body["timestamp"].as_u64()?, token: token? })
}

/// Returns the count in the answer, which an error for too few copies has too.
async fn count(api: &Api, written: &Written, min: usize) -> Option<usize> {
    let request = Request::get(format!("/copies?min={min}&wait=10s")).header("host", "localhost");
    let request = request.header("kvs-seen", &written.token).body(Body::empty());
    let (_, body) = send(api, request.expect("a valid request")).await;
    Some(body["copies"].as_u64()? as usize)
}

/// Starts the members, and a site in the slot after them.
async fn start(plan: Plan) -> Fleet {
    let (clock_drift_max, tombstones_kept) = (60 * SECOND, DAY);
    let members: Vec<_> = (0..plan.founders).collect();
    let mut fleet = Fleet::found(Plan { clock_drift_max, tombstones_kept, ..plan }).await;
    fleet.add_site(members.len(), &members, false).await;
    fleet
        .until("it is up to date", |it| it.sites[&members.len()].site.status().is_up_to_date)
        .await;
    fleet
}

struct Run {
    fleet: Fleet,
    writer: usize,
    /// The member that has been wiped, and its former id.
    wiped: Option<(usize, NodeId)>,
    /// A site drops the tombstone of a key that has never left it, so "no record" is a later write.
    deleted: BTreeSet<Key>,
}

impl Run {
    fn has(&self, slot: usize, Written { key, timestamp, .. }: &Written) -> bool {
        match self.fleet.nodes[slot].disk.records().get(key) {
            Some(header) => header.version.timestamp.micros() >= *timestamp,
            None => self.deleted.contains(key),
        }
    }

    /// How many members besides the writer have the write.
    fn holders(&self, written: &Written) -> usize {
        let others = (0..self.fleet.plan.founders).filter(|slot| *slot != self.writer);
        others.filter(|slot| self.has(*slot, written)).count()
    }

    /// Whether the writer may count a disk that is gone, because it has not heard of the loss.
    fn may_count_lost_disk(&self) -> bool {
        let Some((slot, former)) = self.wiped else { return false };
        let id = self.fleet.up(slot).expect("it is up").identity.node;
        match self.fleet.sites.get(&self.writer) {
            Some(up) => up.site.status().hub_id == Some(former),
            None => self.fleet.up(self.writer).expect("it is up").sees(id).is_none(),
        }
    }

    /// Wipes a member. The first one keeps its disk, so that the site stays known.
    fn wipe_a_peer(&mut self) {
        let Some(slot) = (1..self.fleet.plan.founders).find(|slot| *slot != self.writer) else {
            return;
        };
        self.wiped = Some((slot, self.fleet.up(slot).expect("it is up").identity.node));
        self.fleet.swap_disk(slot, None);
        self.fleet.start(slot);
    }

    async fn destroy_the_writer(mut self, written: &Written) {
        self.fleet.report(format!("the writer's disk is destroyed after {written:?}"));
        self.fleet.swap_disk(self.writer, None);
        self.fleet.heal_and_judge().await;
        assert!(self.has(0, written), "VIOLATION: {written:?} is lost");
    }
}

/// Returns how many of the answers have counted more than one copy.
fn play(seed: u64) -> u64 {
    in_virtual_time(seed, async {
        let rng = &mut StdRng::seed_from_u64(seed);
        let founders = *pick(rng, &[2, 3, 3]);
        let writer = *pick(rng, &[founders - 1, founders]);
        let mut locations = vec![Location::default(); founders + 1];
        let slow = *pick(rng, &[1, writer]);
        locations[slow].rate =
            pick(rng, &[None, Some(256), Some(2000)]).map(|it| Rate::kbit(it, SECOND));
        let plan = Plan {
            seed,
            founders,
            topology: Topology { locations },
            push: rng.random_bool(0.9),
            push_queue_max: *pick(rng, &[2, 64]),
            disk_ms_max: *pick(rng, &[2, 50]),
            ..regressions::plan(founders + 1, [])
        };
        let fleet = start(plan).await;
        fleet.network().set_noise(Noise::draw(rng));
        let api = fleet.up(writer).expect("it is up").api();
        let most = if writer == founders { 2 } else { founders };
        let mut run = Run { fleet, writer, wiped: None, deleted: BTreeSet::new() };
        let (mut clients, mut cut, mut counted) = (JoinSet::new(), None, 0);
        let (began, mut next_at) = (Instant::now(), Instant::now());
        loop {
            let is_over = began.elapsed() > 40 * SECOND;
            assert!(began.elapsed() < 600 * SECOND, "VIOLATION: no write gets two copies any more");
            tokio::select! {
                biased;
                Some(answer) = clients.join_next() => {
                    let Some((written, copies)) = answer.expect("no panic") else { continue };
                    let holders = run.holders(&written);
                    let is_excused = copies == holders + 2 && run.may_count_lost_disk();
                    let exemptions = [(Exemption::LostCopy, is_excused)];
                    let verdict = judge("a count is too high", copies <= holders + 1, exemptions);
                    assert!(verdict.is_ok(), "VIOLATION: {copies} copies of {written:?}");
                    counted += u64::from(copies > 1);
                    if is_over && copies > 1 && holders > 0 {
                        clients.shutdown().await;
                        run.destroy_the_writer(&written).await;
                        return counted;
                    }
                    continue;
                }
                () = tokio::time::sleep_until(next_at) => {}
            }
            next_at = Instant::now() + Duration::from_millis(*pick(rng, &[0, 5, 100, 1000]));
            match rng.random_range(0..40) {
                0..3 => match cut.take() {
                    Some(cut) => run.fleet.network().uncut(cut),
                    None if is_over => run.fleet.network().heal(),
                    None => {
                        let members: Vec<_> = (0..*pick(rng, &[1, founders])).collect();
                        cut = Some(run.fleet.cut(&[writer], &members));
                    }
                },
                3 if run.wiped.is_none() => run.wipe_a_peer(),
                kind => {
                    // Only one key is ever deleted, so that a missing record shows for the others.
                    let number = if kind == 4 { 0 } else { rng.random_range(0..4) };
                    let key = Key::parse(&format!("shared/{number}")).expect("a key");
                    let mut value = vec![0; *pick(rng, &[10, 10, 10, 10, 10, 20_000, 80_000])];
                    rng.fill_bytes(&mut value);
                    run.deleted.extend((kind == 4).then(|| key.clone()));
                    let (api, min) = (api.clone(), rng.random_range(2..=most));
                    let pause = *pick(rng, &[0, 0, 2, 8]) * SECOND;
                    clients.spawn(async move {
                        let written = write(&api, key, (kind != 4).then_some(value)).await?;
                        sleep(pause).await;
                        let copies = count(&api, &written, min).await?;
                        Some((written, copies))
                    });
                }
            }
        }
    })
}

#[test]
fn a_few_writers_count_no_copy_too_many() {
    many::play_seeds(0..4, play);
}

#[test]
#[ignore = "slow"]
fn no_writer_counts_a_copy_too_many() {
    const COUNTED: &str = "answers with more than one copy";
    many::survey(4..40, |seed| [(COUNTED, play(seed))].into(), &[(COUNTED, 20.0)]);
}

/// A packet takes up to 5 ms, and a commit up to 4 ms.
#[test]
fn a_small_write_waits_for_one_round_trip_and_one_sync() {
    in_virtual_time(1, async {
        let mut fleet = start(Plan { founders: 2, ..regressions::plan(3, []) }).await;
        fleet.pass(5 * SECOND).await;
        for slot in [1, 2] {
            let api = fleet.up(slot).expect("it is up").api();
            let mut waited = Duration::ZERO;
            for _ in 0..50 {
                let key = Key::parse("shared/sale").expect("a key");
                let written = write(&api, key, Some(vec![1])).await.expect("the disk is good");
                let began = Instant::now();
                assert_eq!(count(&api, &written, 2).await, Some(2));
                waited += began.elapsed();
            }
            assert!(waited / 50 < Duration::from_millis(14), "node {slot}: {:?}", waited / 50);
        }
    });
}
