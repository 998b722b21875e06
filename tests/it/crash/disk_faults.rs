//! Injects an I/O error or a full disk at each system call in a sequence of writes.
//!
//! Acknowledged writes must be stored, rejected ones must not be, and an unknown outcome must be
//! reported as such. The node must recover automatically once the disk works again.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kvs_runtime::clock::Clock;
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use reqwest::Method;
use serde_json::json;

use super::kill_writes::{hold_the_same, reopened};
use crate::support::faults::{Errno, Failure, Faults};
use crate::support::node::Surroundings;
use crate::support::{
    Answer, Client, Node, SOON, Testbed, cluster, ensure, eventually, peer, sample, scale, skip,
};

/// How many calls CI samples. `long.sh crash` tries more.
const SAMPLES: usize = 16;
/// How many nodes share the calls of a long run.
const NODES: usize = 6;
/// Value sizes for inline and blob storage.
const SMALL: usize = 100;
const APART: usize = 20_000;
/// Sizes for the script's two large values. The bigger one fills RocksDB's write buffer and
/// triggers a background flush.
const LARGE: [usize; 2] = [100_000, 9 << 20];

/// A key's possible values, oldest first. `None` means absent.
type Possible = Vec<Option<Bytes>>;

/// A write with an idempotency key, saved for a later retry.
struct Named {
    key: &'static str,
    uuid: String,
    value: Bytes,
    /// The original response, if the write was accepted.
    answer: Option<Bytes>,
}

/// The outcome of a write according to its response.
#[derive(Debug, PartialEq)]
enum Said {
    Done,
    /// The write did not happen.
    Refused,
    /// The write may have happened.
    Unknown,
}

/// Classifies a response. Panics if it does not state the outcome.
fn said(answer: &Answer, context: &str) -> Said {
    let text = answer.text();
    match (answer.status, answer.code().as_str()) {
        (200 | 201, _) => Said::Done,
        (404, "key_not_found") | (412, "precondition_failed") => Said::Refused,
        (503, "storage_full" | "overloaded") => {
            assert!(answer.header("retry-after").is_some(), "{context}: {text}");
            Said::Refused
        }
        (500, "internal") if text.contains("is unknown") => Said::Unknown,
        (500, "internal") if text.contains("nothing was written") => Said::Refused,
        _ => panic!("{context}: an answer that says nothing: {} {text}", answer.status),
    }
}

/// Repeats a fixed sequence of writes and tracks each key's possible values.
struct Script {
    client: Client,
    book: BTreeMap<&'static str, Possible>,
    named: Vec<Named>,
    rng: StdRng,
    /// Added to the message of a failed assertion.
    context: String,
    /// Whether every read must succeed, because the database stays open.
    reads_always: bool,
    unknown: usize,
    refused: usize,
}

impl Script {
    fn new(client: Client) -> Self {
        Self {
            client,
            book: BTreeMap::new(),
            named: Vec::new(),
            rng: Clock::system().rng(),
            context: "without a fault".to_owned(),
            reads_always: true,
            unknown: 0,
            refused: 0,
        }
    }

    /// Runs the sequence once, with large values of `large` bytes.
    async fn play(&mut self, large: usize) {
        for (at, key) in ["a", "b", "c"].into_iter().enumerate() {
            self.put(key, SMALL + at).await;
        }
        self.put("large/1", large).await;
        self.swap("a", SMALL).await;
        self.put("apart", APART).await;
        self.txn(SMALL).await;
        self.named("named", APART).await;
        self.read("a").await;
        self.delete("b").await;
        self.swap("apart", APART).await;
        self.put("large/2", large).await;
        self.put_briefly().await;
        self.delete("absent").await;
        self.swap("b", APART).await;
        self.read("large/1").await;
        self.txn(APART).await;
        self.put("a", APART).await;
        self.put("large/1", SMALL).await;
        self.named("named/too", SMALL).await;
        self.delete("c").await;
        self.swap("a", SMALL).await;
    }

    /// Generates a unique value.
    fn value(&mut self, length: usize) -> Bytes {
        let mut bytes = vec![0; length];
        self.rng.fill_bytes(&mut bytes);
        bytes.into()
    }

    fn possible(&mut self, key: &'static str) -> &mut Possible {
        self.book.entry(key).or_insert_with(|| vec![None])
    }

    /// Records the outcome of setting `key` to `new`.
    fn enter(&mut self, key: &'static str, new: Option<Bytes>, answer: &Answer) -> Said {
        let said = said(answer, &self.context);
        match said {
            Said::Done => *self.possible(key) = vec![new],
            Said::Refused => self.refused += 1,
            Said::Unknown => {
                self.unknown += 1;
                self.possible(key).push(new);
            }
        }
        said
    }

    async fn put(&mut self, key: &'static str, length: usize) {
        let value = self.value(length);
        let answer = self.client.put(&format!("/kv/{key}"), value.clone()).await;
        self.enter(key, Some(value), &answer);
    }

    async fn delete(&mut self, key: &'static str) {
        let answer = self.client.delete(&format!("/kv/{key}")).await;
        if answer.status == 404 {
            self.shows(key, None);
        } else {
            self.enter(key, None, &answer);
        }
    }

    /// Puts a value with a short lifetime, so that the sweep has something to do.
    async fn put_briefly(&mut self) {
        let value = self.value(APART);
        let answer = self.client.put("/kv/brief?ttl=1", value).await;
        said(&answer, &self.context);
    }

    /// Writes with an idempotency key.
    async fn named(&mut self, key: &'static str, length: usize) {
        let uuid = uuid::Builder::from_random_bytes(self.rng.random()).into_uuid().to_string();
        let named = Named { key, uuid, value: self.value(length), answer: None };
        self.named.push(named);
        self.ask(self.named.len() - 1).await;
    }

    async fn ask(&mut self, at: usize) -> Said {
        let Named { key, uuid, value, .. } = &self.named[at];
        let (key, value, path) = (*key, value.clone(), format!("/kv/{key}"));
        let name = ("idempotency-key", uuid.as_str());
        let answer = self.client.send(Method::PUT, &path, &[name], value.clone()).await;
        let again = self.named[at].answer.is_some();
        let said = if again {
            said(&answer, &self.context)
        } else {
            self.enter(key, Some(value), &answer)
        };
        if said == Said::Done {
            let named = &mut self.named[at];
            assert_eq!(answer.uuid(), named.uuid, "{}", self.context);
            let first = named.answer.get_or_insert_with(|| answer.body.clone());
            assert_eq!(*first, answer.body, "{}: another answer to a retry", self.context);
        }
        said
    }

    /// Retries every idempotent write and checks that it took effect exactly once.
    async fn retry(&mut self) {
        for at in 0..self.named.len() {
            assert_eq!(self.ask(at).await, Said::Done, "{}", self.context);
        }
    }

    /// Writes one value to two keys and deletes a third in one transaction.
    async fn txn(&mut self, length: usize) {
        let value = self.value(length);
        let data = BASE64_STANDARD.encode(&value);
        let put = |key: &str| json!({"put": {"key": key, "data_base64": data}});
        let operations = json!([put("txn/1"), {"delete": {"key": "txn/3"}}, put("txn/2")]);
        let body = json!({"compare": [], "success": operations, "failure": []});
        let answer = self.client.post_json("/txn", &body).await;
        for key in ["txn/1", "txn/2"] {
            self.enter(key, Some(value.clone()), &answer);
        }
    }

    /// Reads the key and swaps its current version.
    async fn swap(&mut self, key: &'static str, length: usize) {
        let Some((etag, held)) = self.read(key).await else { return };
        let value = self.value(length);
        let condition = match &etag {
            Some(etag) => ("if-match", etag.as_str()),
            None => ("if-none-match", "*"),
        };
        let path = format!("/kv/{key}");
        let answer = self.client.send(Method::PUT, &path, &[condition], value.clone()).await;
        if answer.status == 412 {
            // An earlier write with an unknown outcome must have taken effect.
            let possible = self.possible(key);
            possible.retain(|possible| *possible != held);
            let context = &self.context;
            assert!(
                !self.book[key].is_empty(),
                "{context}: {key}: refused a swap of what is there"
            );
        }
        self.enter(key, Some(value), &answer);
    }

    /// Returns the key's `ETag` and value, or `None` if the node rejects the read.
    async fn read(&mut self, key: &'static str) -> Option<(Option<String>, Option<Bytes>)> {
        let answer = self.client.get(&format!("/kv/{key}")).await;
        let shown = match (answer.status, answer.code().as_str()) {
            (200, _) => (answer.header("etag").map(str::to_owned), Some(answer.body.clone())),
            (404, "key_not_found") => (None, None),
            (500, "internal") | (503, "storage_full" | "overloaded") if !self.reads_always => {
                return None;
            }
            _ => panic!("{}: {key} cannot be read: {}", self.context, answer.text()),
        };
        self.shows(key, shown.1.clone());
        Some(shown)
    }

    /// Records a read result and rules out older values.
    fn shows(&mut self, key: &'static str, shown: Option<Bytes>) {
        let context = self.context.clone();
        let possible = self.possible(key);
        let Some(at) = possible.iter().position(|possible| *possible == shown) else {
            let told = |value: &Option<Bytes>| value.as_ref().map(Bytes::len);
            let expected: Vec<_> = possible.iter().map(told).collect();
            panic!("{context}: {key} has {:?} bytes, not {expected:?}", told(&shown));
        };
        possible.drain(..at);
    }

    /// Reads every key to narrow its possible values down to one.
    async fn settle(&mut self) {
        self.reads_always = true;
        for key in self.book.keys().copied().collect::<Vec<_>>() {
            self.read(key).await;
            self.possible(key).truncate(1);
        }
        let context = &self.context;
        assert!(self.book.get("txn/1") == self.book.get("txn/2"), "{context}: a part of a txn");
    }

    /// Waits until the node accepts writes again.
    async fn recovers(&mut self) {
        let (client, context) = (self.client.clone(), self.context.clone());
        eventually(SOON, &format!("{context}: the node takes writes"), async || {
            let answer = client.put("/kv/probe", "x").await;
            let said = said(&answer, &context);
            ensure(said == Said::Done, || format!("{said:?}: {}", answer.text()))
        })
        .await;
    }
}

/// Starts a node with fault injection. Returns `None` without a C compiler.
async fn faulty(testbed: &Testbed, name: &str, seeds: &[&Node]) -> Option<(Node, Faults)> {
    let mut place = testbed.place(name, seeds);
    let faults = Faults::new(&place.dir, &place.data_dir()).ok()?;
    let environment = faults.environment.clone();
    place.surround(Surroundings { environment, ..Surroundings::default() });
    for words in ["storage failed", "the disk is full", "request failed"] {
        place.bear(words);
    }
    Some((place.start().await, faults))
}

/// A fault's name, errno and number of failing calls.
type Kind = (&'static str, Errno, u64);
const FULL_ONCE: Kind = ("ENOSPC once", Errno::Full, 1);
const KINDS: [Kind; 4] = [
    ("EIO once", Errno::Io, 1),
    FULL_ONCE,
    ("EIO until healed", Errno::Io, u64::MAX),
    ("ENOSPC until healed", Errno::Full, u64::MAX),
];
/// Number of rounds in which both a commit's sync and RocksDB's recovery fail.
const CUT_SHORT_ROUNDS: usize = 20;
/// Maximum number of calls between a one-off failure and a second one during recovery.
const AGAIN_MAX: u64 = 100;

/// A node and the script that tracks its expected contents.
struct Rounds {
    node: Node,
    faults: Faults,
    script: Script,
    fired: BTreeMap<char, usize>,
}

impl Rounds {
    /// Starts a node and runs the script once without faults. Returns `None` without a C compiler.
    async fn begin() -> Option<Self> {
        let (node, faults) = faulty(&Testbed::alone(), "n1", &[]).await?;
        let mut script = Script::new(node.client.clone());
        script.play(LARGE[0]).await;
        script.named.clear();
        Some(Self { node, faults, script, fired: BTreeMap::new() })
    }

    /// The number of calls until a second failure; 0 for no second failure.
    fn draw_again(&mut self, (_, _, count): Kind) -> u64 {
        let twice = count == 1 && self.script.rng.random();
        if twice { self.script.rng.random_range(1..AGAIN_MAX) } else { 0 }
    }

    /// Runs the script with a failure after `after` calls and another `again` calls later, then
    /// checks the responses and the recovery.
    async fn round(mut self, large: usize, after: u64, kind: Kind, again: u64) -> Self {
        let failed = self.faults.failed();
        let half = self.script.rng.random();
        self.arm(&format!("large: {large}"), after, kind, (again, half));
        self.script.play(large).await;
        self.faults.heal();
        if self.faults.failed() > failed {
            *self.fired.entry(self.faults.last()).or_default() += 1;
        }
        self.check().await
    }

    /// Fails the WAL sync of an idempotent write.
    async fn unsynced_round(mut self, again: u64) -> Self {
        for key in ["a", "b", "c"] {
            self.script.put(key, SMALL).await;
        }
        // Skip the first call, which writes the WAL. If a compaction gets in between, the round tests
        // another fault.
        self.arm("unsynced", 1, FULL_ONCE, (again, true));
        self.script.named("named", APART).await;
        *self.fired.entry(self.faults.last()).or_default() += 1;
        // This blocks until the store has reopened.
        self.script.put("a", SMALL).await;
        self.faults.heal();
        self.check().await
    }

    /// Arms the fault and adds its description to assertion messages.
    fn arm(&mut self, what: &str, after: u64, kind: Kind, (again, half): (u64, bool)) {
        let (name, error, count) = kind;
        let context = format!("{name} after {after} calls, again: {again}, half: {half}, {what}");
        self.script.context = context;
        // The database stays open when the disk is full.
        self.script.reads_always = count == u64::MAX;
        self.faults.fail(Failure { after, count, again, error, half });
    }

    /// Checks that the node recovers and that reads and retries are correct, before and after a
    /// kill.
    async fn check(mut self) -> Self {
        self.script.recovers().await;
        self.script.settle().await;
        self.script.retry().await;
        self.script.settle().await;
        let fingerprint = self.node.client.fingerprint().await;
        self.node.kill();
        self.node = reopened(self.node, &fingerprint, &self.script.context).await;
        self.script.client = self.node.client.clone();
        self.script.settle().await;
        self.script.retry().await;
        self.script.settle().await;
        self.script.named.clear();
        self
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_node_reports_and_survives_disk_faults() {
    let Some(mut rounds) = Rounds::begin().await else { return };
    let mut calls = [0, 0];
    for (calls, large) in calls.iter_mut().zip(LARGE) {
        rounds.script.play(large).await;
        let before = rounds.faults.calls();
        rounds.script.play(large).await;
        *calls = rounds.faults.calls() - before;
        assert!(*calls > 30, "{calls} calls");
    }
    drop(rounds);
    let mut cases = Vec::new();
    for (calls, large) in calls.into_iter().zip(LARGE) {
        for after in 0..calls {
            cases.extend(KINDS.map(|kind| (large, after, kind)));
        }
    }
    let all = cases.len();
    let mut cases = sample(cases);
    if scale() == 1 {
        cases.truncate(SAMPLES);
    }
    // A round mostly waits for its node to recover, so several nodes share a long run. Each gets a
    // thread, because verifying a data directory blocks.
    let runtime = tokio::runtime::Handle::current();
    let ends: Vec<_> = std::thread::scope(|scope| {
        let shares = cases.chunks(cases.len().div_ceil(NODES).max(SAMPLES));
        let threads = shares.map(|cases| scope.spawn(|| runtime.block_on(fail_in_turn(cases))));
        Vec::from_iter(threads).into_iter().map(|it| it.join().expect("it has passed")).collect()
    });
    let (unknown, refused): (usize, usize) =
        (ends.iter().map(|it| it.0).sum(), ends.iter().map(|it| it.1).sum());
    let fired: BTreeSet<_> = ends.iter().flat_map(|it| it.2.keys()).collect();
    eprintln!("{} rounds: {unknown} unknown, {refused} refused, {ends:?}", cases.len());
    assert!(unknown > 0 && refused > 0, "no fault was noticed");
    // Expect failures in open, write, sync and allocate.
    if scale() > 1 && fired.len() < 4 {
        assert!(cases.len() < all, "little has failed: {fired:?}");
        skip(&format!("the sample has reached only these kinds of call: {fired:?}"));
    }
}

/// Plays a round for each case on one new node. See [`Rounds::round`]. Returns how many writes had an
/// unknown outcome, how many were refused, and how often each kind of call has failed.
async fn fail_in_turn(cases: &[(usize, u64, Kind)]) -> (usize, usize, BTreeMap<char, usize>) {
    let mut rounds = Rounds::begin().await.expect("the first node had a C compiler");
    for &(large, after, kind) in cases {
        let again = rounds.draw_again(kind);
        rounds = rounds.round(large, after, kind, again).await;
    }
    (rounds.script.unknown, rounds.script.refused, rounds.fired)
}

/// Injects a second failure during RocksDB's automatic recovery from a full disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_commit_whose_log_was_not_synced_is_there_whole_or_not_at_all() {
    let Some(mut rounds) = Rounds::begin().await else { return };
    for _ in 0..CUT_SHORT_ROUNDS * scale() {
        let again = rounds.script.rng.random_range(20..80);
        rounds = rounds.unsynced_round(again).await;
    }
    assert!(rounds.fired.contains_key(&'s') && rounds.script.unknown > 0, "no sync has failed");
}

/// A member recovers from disk faults and catches up without disturbing the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_whose_disk_fails_catches_up_by_itself() {
    let testbed = Testbed::clustered();
    let first = testbed.node("n1", &[]).await;
    let Some((second, faults)) = faulty(&testbed, "n2", &[&first]).await else { return };
    cluster::converged(&[&first, &second], SOON).await;
    let mut script = Script::new(second.client.clone());
    for (name, error, count) in KINDS {
        name.clone_into(&mut script.context);
        script.reads_always = false;
        let failed = faults.failed();
        faults.fail(Failure { after: 5, count, again: 0, error, half: true });
        for number in 0..20 {
            let path = format!("/kv/of-the-first/{number}");
            let answer = first.client.put(&path, name).await;
            assert!(answer.status < 300, "{}", answer.text());
        }
        script.play(LARGE[0]).await;
        assert!(faults.failed() > failed, "{name}: nothing failed");
        faults.heal();
        script.recovers().await;
        cluster::converged(&[&first, &second], SOON).await;
        script.settle().await;
    }
    let mut nodes = [first, second];
    for node in &mut nodes {
        node.stop().await;
    }
    hold_the_same(&nodes, peer::secret(&testbed).merkle_key()).await;
}

/// A small file system, unmounted on drop.
pub struct SmallDisk(pub std::path::PathBuf);

impl SmallDisk {
    /// Mounts the disk, or reports the test as skipped.
    pub fn new(dir: std::path::PathBuf, megabytes: u32) -> Result<Self, String> {
        std::fs::create_dir_all(&dir).expect("a directory");
        let size = format!("size={megabytes}m");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&dir).output();
        let reason = match mounted {
            Ok(mounted) if mounted.status.success() => return Ok(Self(dir)),
            Ok(mounted) => String::from_utf8_lossy(&mounted.stderr).into_owned(),
            Err(error) => error.to_string(),
        };
        skip(&format!("cannot mount a small disk: {reason}"));
        Err(reason)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // If this fails, the mount lingers until the next reboot.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_waits_for_room_on_a_full_disk() {
    let testbed = Testbed::alone();
    let mut place = testbed.place("n1", &[]);
    let Ok(disk) = SmallDisk::new(place.dir.join("disk"), 256) else { return };
    let filler = disk.0.join("filler");
    std::fs::write(&filler, vec![1; 160 << 20]).expect("there is room");
    place.set("node.data_dir", disk.0.join("data").to_str().expect("text"));
    // Disable the reserve so that the node really runs out of space.
    place.set("storage.free_bytes_min", 0);
    for words in ["storage failed", "the disk is full", "request failed"] {
        place.bear(words);
    }
    let node = place.start().await;
    let mut script = Script::new(node.client.clone());
    "a full disk".clone_into(&mut script.context);
    let keys: Vec<&'static str> =
        (0..200).map(|number| &*format!("fill/{number}").leak()).collect();
    for key in &keys {
        if script.refused + script.unknown == 0 {
            script.put(key, 1 << 20).await;
        }
    }
    // The node now rejects writes immediately but still serves reads.
    eventually(SOON, "the disk is full", async || {
        let answer = node.client.put("/kv/more", vec![2; 1 << 20]).await;
        ensure(answer.code() == "storage_full", || answer.text())
    })
    .await;
    node.client.put("/kv/more", "x").await.refused(503, "storage_full");
    assert_eq!(node.client.delete("/kv/fill/0").await.code(), "storage_full");
    for key in &keys {
        script.read(key).await;
    }
    std::fs::remove_file(&filler).expect("it is ours");
    script.recovers().await;
    script.settle().await;
    let node = node.kill_and_restart().await;
    script.client = node.client.clone();
    script.settle().await;
    assert!(node.log().matches("the disk is full").count() < 10, "each try is logged");
}
