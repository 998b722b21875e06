//! Model-based tests. `RocksDB`, the in-memory engine and a reference model run the same random
//! histories and must agree after every step.
//!
//! Each history is generated from a seed. `KVS_SIM_MINUTES` sets the least run time, and
//! `KVS_SIM_FIRST` the first seed (default 0). A failure prints the seed and a minimized
//! history. Replay it with `KVS_MACHINE_SEED=N tests/run.sh -p kvs-store one_history`. For a longer
//! run, use `tests/long.sh machine`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use uuid::Uuid;

use crate::engine::memory::Memory;
use crate::engine::rocks::Rocks;
use crate::engine::{Engine, Family};
use crate::feed::{FeedEntry, FeedPosition, FeedReader};
use crate::verify::tests::verified;
use crate::write::sweep::Swept;
use crate::{
    Causal, MergeResult, Operation, OperationResult, Report, Settings, Store, WriteError, layout,
};
use kvs_core::model::{Dot, Key, NodeId, Prefix, Record, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_runtime::clock::{Clock, Fixed};
use kvs_runtime::telemetry::Metrics;
use model::{Answer, Model, Request, Rules, Told, dies_at};
use steps::{KEYS, Met, Step, among_others, draw, key_at, moved, shifted};

mod model;
mod steps;

const START: u64 = 1_800_000_000_000_000;
const DRIFT_MAX: Duration = Duration::from_secs(60);
const TOMBSTONES_KEPT: Duration = Duration::from_secs(120);
const WAIT: Duration = Duration::from_secs(300);
const HISTORY_DEPTH: u32 = 3;
const BLOB_THRESHOLD_BYTES: usize = 64;
/// Size limits for remembered requests. The small ones force evictions but still fit one batch.
const REQUESTS_BYTES: [u64; 4] = [1 << 24, 1 << 24, 12_000, 16_000];

/// Size limits for reports. The small one has `let_go` reports dropped.
const REPORTS_BYTES: [u64; 3] = [1 << 24, 1 << 24, 300];

/// Event counts by kind.
type Tally = BTreeMap<&'static str, u64>;

/// The size limits for one history.
#[derive(Clone, Copy)]
struct Bounds {
    requests: u64,
    reports: u64,
}

impl Bounds {
    fn of_seed(seed: u64) -> Self {
        let of = |all: &[u64]| all[usize::try_from(seed % all.len() as u64).unwrap()];
        Self { requests: of(&REQUESTS_BYTES), reports: of(&REPORTS_BYTES) }
    }
}

/// A store with its own writer thread.
struct Node {
    name: &'static str,
    engine: Box<dyn Fn() -> Arc<dyn Engine>>,
    clock: Arc<Fixed>,
    running: Option<Running>,
}

struct Running {
    store: Store,
    feed: FeedReader,
    writer: std::thread::JoinHandle<()>,
}

/// Both engines and the model.
struct Machine {
    nodes: Vec<Node>,
    model: Model,
    met: Met,
    bounds: Bounds,
    tally: Tally,
    /// The number of requests sent in batches.
    sent: u128,
    /// The number of feed entries compared so far.
    feed_read: usize,
}

#[expect(clippy::needless_pass_by_value, reason = "callers often pass temporaries")]
fn same<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    Err(format!("{what}\n     found {found:?}\n  expected {expected:?}"))
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn text(error: impl ToString) -> String {
    error.to_string()
}

impl Node {
    fn open(&mut self, bounds: Bounds, rules: Option<&Rules>) -> Result<(), String> {
        let settings = Settings {
            blob_threshold_bytes: rules.map_or(BLOB_THRESHOLD_BYTES, |r| r.blob_threshold_bytes),
            clock_drift_max: DRIFT_MAX,
            tombstones_kept: TOMBSTONES_KEPT,
            feed_entries_max: 8,
            feed_bytes_max: 64 << 20,
            superseded_bytes_max: bounds.reports,
            free_bytes_min: 0,
            boot: None,
            recent_bytes_max: 4096,
            merkle_key: [5; 32],
            cluster: None,
            history_depth: rules.map_or(HISTORY_DEPTH, |r| u32::try_from(r.history_depth).unwrap()),
            idempotency_bytes_max: bounds.requests,
            compared_bytes_max: 1 << 20,
            ..Settings::default()
        };
        let clock = Clock::from_source(self.clock.clone());
        let opened = Store::open((self.engine)(), clock, Metrics::new(), &settings);
        let (store, writer) = opened.map_err(text)?;
        let feed = store.feed().read_from_now();
        let writer = std::thread::spawn(move || writer.run_blocking());
        self.running = Some(Running { store, feed, writer });
        Ok(())
    }

    fn close(&mut self) -> Result<(), String> {
        let Some(Running { store, feed, writer }) = self.running.take() else { return Ok(()) };
        drop((store, feed));
        writer.join().map_err(|_| "the writer has panicked".to_owned())
    }

    fn store(&self) -> &Store {
        &self.running.as_ref().unwrap().store
    }
}

/// An input to the store.
#[derive(Debug)]
enum Asked {
    Request(Request),
    Apply(Vec<(Key, Record)>),
}

#[derive(Debug, PartialEq)]
enum Reply {
    Answer(Answer),
    MergeResult(MergeResult),
}

impl Asked {
    async fn ask(&self, store: &Store) -> Result<Reply, String> {
        match self {
            Self::Request(request) => ask(store, request).await.map(Reply::Answer),
            Self::Apply(records) => {
                store.sessions().apply(records.clone()).await.map(Reply::MergeResult).map_err(text)
            }
        }
    }
}

async fn ask(store: &Store, request: &Request) -> Result<Answer, String> {
    let outcome = match request {
        Request::Write(write) => {
            store.write(write.clone()).await.map(|written| Answer::Written(Box::new(written)))
        }
        Request::Txn(txn) => store.txn(txn.clone()).await.map(Answer::Done),
    };
    let refusal = |refusal| match refusal {
        WriteError::InOperation { why, .. } => *why,
        refusal => refusal,
    };
    outcome.map_err(refusal).or_else(|refusal| match refusal {
        WriteError::PreconditionFailed { current } => Ok(Answer::Precondition(current)),
        WriteError::NotFound => Ok(Answer::NotFound),
        WriteError::OtherRequest => Ok(Answer::OtherRequest),
        WriteError::AlreadyStored(_) => Ok(Answer::AlreadyStored),
        WriteError::ContentTooLarge => Ok(Answer::ContentTooLarge),
        error => Err(text(error)),
    })
}

/// The uuid that the store assigned to the request's writes, if there were any.
fn given(store: &Store, request: &Request, answer: &Answer) -> Result<Option<Uuid>, String> {
    let (txn, done) = match (request, answer) {
        (Request::Write(_), Answer::Written(written)) => {
            return Ok(Some(written.uuid));
        }
        (Request::Txn(txn), Answer::Done(done)) => (txn, done),
        _ => return Ok(None),
    };
    let operations = if done.failed.is_empty() { &txn.success } else { &txn.failure };
    for (operation, outcome) in operations.iter().zip(&done.results) {
        match (operation, outcome) {
            (_, OperationResult::Put(uuid, _)) => return Ok(Some(*uuid)),
            (Operation::Write(key, _), OperationResult::Deleted(true)) => {
                let record = store.record_now(key).map_err(text)?;
                return Ok(record.map(|record| record.header.version.uuid));
            }
            _ => {}
        }
    }
    Ok(None)
}

impl Machine {
    fn new(dir: &std::path::Path, bounds: Bounds) -> Result<Self, String> {
        let memory: Arc<dyn Engine> = Arc::new(Memory::default());
        let dir = dir.to_owned();
        let rocks = move || Arc::new(Rocks::open(&dir, 1 << 20, false).unwrap()) as Arc<dyn Engine>;
        let node =
            |name, engine| Node { name, engine, clock: Fixed::still(START, 9), running: None };
        let mut nodes =
            vec![node("memory", Box::new(move || memory.clone())), node("rocks", Box::new(rocks))];
        for node in &mut nodes {
            node.open(bounds, None)?;
        }
        let identity = nodes[0].store().identity();
        same("node ids must match", nodes[1].store().identity(), identity)?;
        let rules = Rules {
            node: identity.node,
            joined_at: identity.joined_at,
            clock_drift_max: DRIFT_MAX,
            tombstones_kept: TOMBSTONES_KEPT,
            idempotency_bytes_max: bounds.requests,
            history_depth: HISTORY_DEPTH as usize,
            blob_threshold_bytes: BLOB_THRESHOLD_BYTES,
        };
        let model = Model::new(rules, Timestamp::saturating(START));
        let (met, tally) = (Met::new(), Tally::new());
        Ok(Self { nodes, model, met, bounds, tally, sent: 0, feed_read: 0 })
    }

    fn count(&mut self, what: &'static str) {
        *self.tally.entry(what).or_default() += 1;
    }

    /// Converts a step to a store input, if it has one.
    fn asked(&self, step: &Step) -> Option<Asked> {
        let request = match step {
            Step::Write { key, shape, conditions, name } => {
                self.met.write(&self.model, *key, shape, conditions, *name)
            }
            Step::Txn(plan) => self.met.txn(&self.model, plan),
            Step::Retry { nth, altered } => self.met.retry(*nth, *altered)?,
            Step::Remote(remote) => {
                let records = remote.iter().filter_map(|r| self.met.remote(&self.model, r));
                return Some(Asked::Apply(records.collect()));
            }
            _ => return None,
        };
        Some(Asked::Request(request))
    }

    async fn take(&mut self, step: &Step) -> Result<(), String> {
        if let Some(asked) = self.asked(step) {
            let memory = asked.ask(self.nodes[0].store()).await?;
            let rocks = asked.ask(self.nodes[1].store()).await?;
            return self.judge(&asked, &memory, &rocks);
        }
        match step {
            Step::Together(steps) => self.together(steps).await?,
            Step::Clock(movement) => {
                let now = moved(&self.model, *movement);
                self.count(if now > self.model.now { "clock on" } else { "clock back" });
                self.nodes.iter().for_each(|node| node.clock.set(now.micros()));
                self.model.now = now;
            }
            Step::Sweep => self.sweep().await?,
            Step::Session { skew, gone } => self.session(*skew, gone.map(key_at)).await?,
            Step::Wait => {
                self.sweep().await?;
                self.nodes.iter().for_each(|node| node.clock.pass(WAIT));
                self.model.wait(WAIT);
                self.sweep().await?;
            }
            Step::Reopen { history_depth, blob_threshold_bytes } => {
                self.model.reopen(*history_depth as usize, *blob_threshold_bytes);
                for node in &mut self.nodes {
                    node.close()?;
                    node.open(self.bounds, Some(&self.model.rules))?;
                }
                // A restart may lose the part of `high_water` that came from clock readings alone.
                self.model.high_water = self.nodes[0]
                    .store()
                    .clocks()
                    .high_water()
                    .clamp(self.model.shared_to, self.model.high_water);
                self.count("reopened");
            }
            Step::Write { .. } | Step::Txn(_) | Step::Retry { .. } | Step::Remote(_) => {}
        }
        Ok(())
    }

    async fn sweep(&mut self) -> Result<(), String> {
        if self.model.is_confirmed() {
            // Do the sweep's restamping separately, to see the results before any are dropped.
            for node in &self.nodes {
                node.store().run(None, |batch| Ok(batch.restamp_skewed()?)).await.map_err(text)?;
            }
            self.model.restamp_skewed(&self.headers()?);
            self.write_reports()?;
        }
        // The tests in `dead` check how the GC horizon moves.
        for node in &self.nodes {
            let watch = node.store().run(None, |batch| {
                batch.advance_horizon();
                Ok(())
            });
            watch.await.map_err(text)?;
        }
        let horizon = self.nodes[0].store().clocks().gc_horizon();
        let [expired, revived, dropped] = self.model.sweep(horizon);
        for node in &self.nodes {
            // One sweep marks a record and the next one drops it.
            let first = node.store().maintenance().sweep().await.map_err(text)?;
            let second = node.store().maintenance().sweep().await.map_err(text)?;
            let both = Swept { dropped: first.dropped + second.dropped, ..first };
            same(&format!("{}: swept", node.name), both, Swept { expired, dropped, more: false })?;
        }
        self.write_reports()?;
        for (what, count) in [("expired", expired), ("revived", revived), ("dropped", dropped)] {
            if count > 0 {
                self.count(what);
            }
        }
        Ok(())
    }

    async fn session(&mut self, skew: i64, gone: Option<Key>) -> Result<(), String> {
        let (clock, mut openings) = (shifted(self.model.now, skew), Vec::new());
        for node in &self.nodes {
            openings.extend(node.store().sessions().open(clock).await.map_err(text)?);
        }
        self.learn_actor();
        let restamped = self.model.open(clock, &self.headers()?);
        self.write_reports()?;
        same("sessions opened", openings.len(), restamped.map_or(0, |_| 2))?;
        self.count(match restamped {
            None => "clocks disagree",
            Some(0) => "opened",
            Some(_) => "restamped",
        });
        let Some(key) = restamped.and(gone) else { return Ok(()) };
        if self.model.live(&key).is_some() {
            self.count("let go");
        }
        let theirs = context(self.model.records.get(&key).map(|held| held.record.header.dot));
        for (node, own) in self.nodes.iter().zip(openings) {
            let exchange = node.store().sessions().exchange(
                NodeId::from_u128(1),
                &own,
                theirs.clone(),
                own.high_water,
            );
            let mut exchange = exchange.await.map_err(text)?;
            // The peer is empty, so only the records it has seen may be removed.
            let nothing = (0..KEYS.len()).map(|index| (key_at(index), None)).collect();
            exchange.apply(Vec::new(), nothing).await.map_err(text)?;
            exchange.finish().await.map_err(text)?;
        }
        self.model.let_go(&key);
        self.write_reports()?;
        self.met.note(&self.model, &[]);
        Ok(())
    }

    fn headers(&self) -> Result<model::Headers, String> {
        let mut headers = model::Headers::new();
        for key in self.model.records.keys() {
            let record = self.nodes[0].store().record_now(key).map_err(text)?;
            headers.extend(record.map(|record| (key.clone(), record.header)));
        }
        Ok(headers)
    }

    /// Ends a job in the model.
    fn write_reports(&mut self) -> Result<(), String> {
        for place in std::mem::take(&mut self.model.unwritten) {
            self.learn_actor();
            self.learn_timestamps()?;
            let record = self.nodes[0].store().record_now(&place).map_err(text)?;
            self.model.write_report(&place, record.ok_or(format!("{place} is missing"))?);
        }
        Ok(())
    }

    fn learn_timestamps(&mut self) -> Result<(), String> {
        let store = self.nodes[0].store();
        let from =
            FeedPosition { position: self.model.feed.len() as u64, ..store.feed().position() };
        let later = store.feed().read(from, usize::MAX).map_err(text)?.unwrap_or_default();
        self.model.drawn =
            later.iter().map(|it| (it.header.dot, it.header.version.timestamp)).collect();
        Ok(())
    }

    fn learn_actor(&mut self) {
        let last = self.nodes[0].store().shared.causal_state.lock().stamps.last;
        self.model.actor = last.map_or(0, |dot| dot.actor);
    }

    /// Submits several steps at once so that the writer batches them. The result must be the same
    /// as running them in sequence.
    async fn together(&mut self, steps: &[Step]) -> Result<(), String> {
        let mut asked: Vec<_> = steps.iter().filter_map(|step| self.asked(step)).collect();
        for one in &mut asked {
            if let Asked::Request(request) = one {
                self.sent += 1;
                *request = among_others(request.clone(), self.sent);
            }
        }
        let mut answers = Vec::new();
        for node in &self.nodes {
            // Each request is queued on its first poll, and `join_all` polls in order.
            answers.push(join_all(asked.iter().map(|asked| asked.ask(node.store()))).await);
        }
        let (memory, rocks) = (answers.remove(0), answers.remove(0));
        for ((asked, memory), rocks) in asked.iter().zip(memory).zip(rocks) {
            let told = |error| format!("of several, {asked:?}: {error}");
            self.judge(asked, &memory?, &rocks?).map_err(told)?;
        }
        self.count("sent together");
        Ok(())
    }

    /// Compares both engines' responses with each other and with the model.
    fn judge(&mut self, asked: &Asked, memory: &Reply, rocks: &Reply) -> Result<(), String> {
        same("rocks vs. memory response", rocks, memory)?;
        match (asked, memory) {
            (Asked::Request(request), Reply::Answer(answer)) => self.judge_request(request, answer),
            (Asked::Apply(records), Reply::MergeResult(applied)) => {
                let lost = self.model.lost.len();
                let expected = self.model.apply(records);
                self.write_reports()?;
                if self.model.lost.len() > lost {
                    self.count("superseded");
                }
                same("merge results", applied, &expected)?;
                self.met.note(&self.model, records);
                self.count(match expected {
                    MergeResult { replaced: 1.., .. } => "merged",
                    MergeResult { absent, .. } if !absent.is_empty() => "stayed away",
                    _ => "kept",
                });
                Ok(())
            }
            _ => Err("unexpected response type".to_owned()),
        }
    }

    fn judge_request(&mut self, request: &Request, first: &Answer) -> Result<(), String> {
        self.learn_actor();
        let remembered = self.model.is_remembered(request);
        let mut uuid = Uuid::default();
        if request.uuid().is_none() {
            uuid = given(self.nodes[0].store(), request, first)?.unwrap_or_default();
            if self.met.knows(uuid) {
                return Err(format!("{uuid} was reused"));
            }
        }
        let (store, forgotten) = (self.nodes[0].store().clone(), self.model.forgotten);
        let cost = |uuid, key: Option<&Key>| cost(&store, uuid, key);
        self.learn_timestamps()?;
        let expected = self.model.ask(request, uuid, cost);
        self.write_reports()?;
        if self.model.forgotten > forgotten {
            self.count("forgotten");
        }
        same(&format!("the answer to {request:?}"), first, &expected)?;
        self.met.note(&self.model, &[]);
        self.met.requests.push(request.clone());
        self.count(match (&expected, remembered) {
            (Answer::Written(_), false) => "written",
            (Answer::Done(_), false) => "transaction done",
            (Answer::Written(_) | Answer::Done(_), true) => "answered from memory",
            (Answer::Precondition(Some(_)), _) => "precondition failed on a value",
            (Answer::Precondition(None), _) => "precondition failed on none",
            (Answer::NotFound, _) => "not found",
            (Answer::OtherRequest, _) => "other request",
            (Answer::AlreadyStored, _) => "already stored",
            (Answer::ContentTooLarge, _) => "content too large",
        });
        Ok(())
    }

    // --- comparing -------------------------------------------------------------------------------

    /// Runs the cheap comparisons.
    async fn compare(&mut self) -> Result<(), String> {
        let fresh = self.model.feed.get(self.feed_read..).unwrap_or_default().to_vec();
        self.feed_read = self.model.feed.len();
        let mut fingerprints = BTreeSet::new();
        for node in &mut self.nodes {
            let running = node.running.as_mut().unwrap();
            let found = unread(running)?;
            same(&format!("{}: new in the feed", node.name), &found, &fresh)?;
            let store = &running.store;
            compare_reads(store, &self.model).await.map_err(|e| format!("{}: {e}", node.name))?;
            let fingerprint = store.fingerprint();
            let recomputed = store.recomputed_fingerprint().map_err(text)?;
            same(&format!("{}: fingerprint", node.name), fingerprint, recomputed)?;
            fingerprints.insert(fingerprint);
        }
        same("fingerprints", fingerprints.len(), 1)
    }

    /// Runs the expensive comparisons, which cover revisions and every entry in every family.
    async fn compare_all(&mut self) -> Result<(), String> {
        let mut truncated = false;
        for node in &self.nodes {
            let store = node.store();
            let compared = async {
                compare_revisions(store, &self.model, &self.met).await?;
                compare_families(store, &self.model)?;
                compare_feed(store, &self.model)?;
                truncated |= compare_reports(store, &self.model, self.bounds.reports).await?;
                store.check_invariants(true);
                verify(store)?;
                compare_requests(store, &self.model, self.bounds.requests)
            };
            compared.await.map_err(|error| format!("{}: {error}", node.name))?;
        }
        if truncated {
            self.count("reports dropped");
        }
        Ok(())
    }
}

fn context(dots: impl IntoIterator<Item = Dot>) -> Arc<CausalContext> {
    Arc::new(dots.into_iter().map(|dot| Run(dot, dot)).collect())
}

fn verify(store: &Store) -> Result<(), String> {
    let (verified, found) = verified(store.shared.engine.as_ref());
    if !found.is_empty() || verified.fingerprint != Some(store.fingerprint()) {
        return Err(format!("verified {verified:?}, found {found:?}"));
    }
    Ok(())
}

/// Drains the feed reader.
fn unread(running: &mut Running) -> Result<Vec<Told>, String> {
    let mut found = Vec::new();
    while let Some(entry) = running.feed.next().now_or_never() {
        let entry = entry.map_err(|missed| format!("{missed:?}"))?;
        found.push(told(&entry));
    }
    Ok(found)
}

fn told(entry: &FeedEntry) -> Told {
    (entry.key.clone(), entry.header.clone(), entry.cause)
}

/// Checks that the on-disk feed is complete, even across restarts.
fn compare_feed(store: &Store, model: &Model) -> Result<(), String> {
    let begin = FeedPosition { position: 0, ..store.feed().position() };
    let found = store.feed().read(begin, usize::MAX).map_err(text)?;
    let found = found.ok_or_else(|| "the feed is missing its first change".to_owned())?;
    let ascend = (1..).zip(&found).all(|(position, entry)| entry.position == position);
    same("consecutive positions", ascend, true)?;
    same("the feed", found.iter().map(told).collect(), model.feed.clone())
}

/// Checks that the store has every report, apart from the oldest `let_go` reports that do not fit.
/// Returns whether any were dropped.
async fn compare_reports(store: &Store, model: &Model, bytes_max: u64) -> Result<bool, String> {
    let read = async |prefix: &Prefix, since, limit, bytes| {
        let mut page = store.reports().page(prefix, since, limit, bytes).await.map_err(text)?;
        // The model in `past` checks the bases.
        page.items.iter_mut().for_each(|item| item.base = crate::Base::Unknown);
        Ok::<_, String>(page)
    };
    let by_kind = |reports: &[Report]| -> (Vec<_>, Vec<_>) {
        reports.iter().cloned().partition(|report| report.causal == Causal::LetGo)
    };
    let whole = read(&Prefix::all(), None, usize::MAX, usize::MAX).await?;
    let (mut copies, conflicts) = by_kind(&model.reports());
    let found = by_kind(&whole.items);
    let dropped: Vec<_> = copies.drain(..copies.len().saturating_sub(found.0.len())).collect();
    let (_, bytes) = entries(store, Family::Reports)?;
    let fits = store.shared.cached_meta().reports.let_go_bytes <= bytes_max || copies.len() == 1;
    same(&format!("{bytes} bytes of reports fit"), fits, true)?;
    same("reports", found, (copies, conflicts))?;
    same("truncated", whole.truncated, !dropped.is_empty())?;
    // Some dropped report must not have fit. This is an upper bound on its size.
    let room = dropped.iter().map(|it| it.lost.header.content.size() + 2_000).max();
    same("dropped to save space", room.is_none_or(|room| bytes + room > bytes_max), true)?;
    // Check pagination.
    let (below, mut since, mut paged) = (Prefix::parse("a").unwrap(), None, Vec::new());
    loop {
        let page = read(&below, since, 2, 1000).await?;
        let bytes: usize = page.items.iter().map(Report::content_bytes).sum();
        same("a small page", page.items.len() < 2 || page.items.len() == 2 && bytes <= 1000, true)?;
        same("a gap without a reason", dropped.is_empty() && page.truncated, false)?;
        since = Some(page.next);
        if page.items.is_empty() {
            break;
        }
        paged.extend(page.items);
    }
    let matching = whole.items.iter().filter(|item| below.names_or_covers(&item.key)).cloned();
    same("reports under a", paged, matching.collect())?;
    let other = since.map(|at| FeedPosition { epoch: !at.epoch, ..at });
    let again = read(&Prefix::all(), other, usize::MAX, usize::MAX).await?;
    same("position from another process", again.items, whole.items)?;
    Ok(!dropped.is_empty())
}

async fn compare_reads(store: &Store, model: &Model) -> Result<(), String> {
    for index in 0..KEYS.len() {
        let key = key_at(index);
        let expected = model.records.get(&key).map(|held| held.record.clone());
        same(&format!("record {key}"), store.record(&key).await.map_err(text)?, expected)?;
        let expected = model.get(&key);
        let header = expected.as_ref().map(|entry| entry.header.clone());
        same(&format!("get {key}"), store.get(&key).await.map_err(text)?, expected)?;
        same(&format!("head {key}"), store.head_now(&key).map_err(text)?, header)?;
    }
    same("high", store.clocks().high_water(), model.high_water)?;
    same("context", store.sessions().context(), context(model.context.iter().copied()))?;
    same("counts", store.counts(), model.counts())?;
    let page = store.scan(&Prefix::all(), None, 100, Some(1 << 30)).await.map_err(text)?;
    same("scan", page.items, model.scan())?;
    same("the end of the scan", page.next, None)?;
    let page = store.scan(&Prefix::parse("a").unwrap(), None, 2, None).await.map_err(text)?;
    let below = model.scan().into_iter().filter(|(key, _)| key.as_str().starts_with("a/"));
    let below: Vec<_> = below.map(|(key, entry)| (key, entry.header)).take(2).collect();
    let found: Vec<_> = page.items.into_iter().map(|(key, entry)| (key, entry.header)).collect();
    same("scan of a, two at most", found, below)
}

async fn compare_revisions(store: &Store, model: &Model, met: &Met) -> Result<(), String> {
    if model.rules.history_depth == 0 {
        // History is disabled.
        return Ok(());
    }
    for index in 0..KEYS.len() {
        let key = key_at(index);
        let expected = model.revisions(&key);
        let found = store.history(&key, 100, u64::MAX).await.map_err(text)?;
        same(&format!("history of {key}"), &found, &expected)?;
        let few = store.history(&key, 2, 64).await.map_err(text)?;
        let small = expected.iter().take(2).cloned().map(|mut revision| {
            revision.body = revision.body.filter(|body| body.len() <= 64);
            revision
        });
        same(&format!("partial history of {key}"), few, small.collect())?;
        let some = met.uuids().into_iter().take(3);
        for uuid in expected.iter().map(|r| r.header.version.uuid).chain(some) {
            let found = store.revision(&key, uuid).await.map_err(text)?;
            let first = expected.iter().find(|r| r.header.version.uuid == uuid).cloned();
            same(&format!("revision {uuid} of {key}"), found, first)?;
        }
    }
    Ok(())
}

/// Returns a family's keys and the total size of its keys and values.
fn entries(store: &Store, family: Family) -> Result<(BTreeSet<Vec<u8>>, u64), String> {
    let (mut keys, mut bytes) = (BTreeSet::new(), 0);
    let scanned = store.shared.engine.scan(family, &[], None, &mut |key, value| {
        bytes += (key.len() + value.len()) as u64;
        keys.insert(key.to_vec());
        ControlFlow::Continue(())
    });
    scanned.map_err(text)?;
    Ok((keys, bytes))
}

/// Checks that each family contains exactly the entries that the model predicts.
fn compare_families(store: &Store, model: &Model) -> Result<(), String> {
    let [mut values, mut expiry, mut expired, mut tombstones] = [const { BTreeSet::new() }; 4];
    let mut revisions = 0;
    for (key, held) in &model.records {
        let old = model.history.get(key).into_iter().flatten().map(|old| &old.held);
        revisions += old.clone().count();
        for name in old.chain([held]).filter_map(|held| held.apart) {
            values.insert(layout::blob_key(key, &name));
        }
        let index = match held.record.header.expires_at {
            Some(_) if held.marked => &mut expired,
            Some(_) => &mut expiry,
            None => &mut tombstones,
        };
        index.extend(
            dies_at(&held.record.header).map(|at| crate::format::expiry::expiry_key(at, key)),
        );
    }
    let shown = |keys: &BTreeSet<Vec<u8>>| -> Vec<_> {
        keys.iter().map(|key| String::from_utf8_lossy(key).escape_debug().to_string()).collect()
    };
    for (family, expected) in [
        (Family::Values, values),
        (Family::Expiry, expiry),
        (Family::Expired, expired),
        (Family::Tombstones, tombstones),
    ] {
        let (found, _) = entries(store, family)?;
        same(&format!("entries of {}", family.name()), shown(&found), shown(&expected))?;
    }
    let (found, _) = entries(store, Family::History)?;
    same("history entries", found.len(), revisions)
}

/// The on-disk size of a remembered request.
fn cost(store: &Store, uuid: Uuid, key: Option<&Key>) -> u64 {
    let at = crate::format::requests::request_key(uuid, key.map_or_default(Key::as_bytes));
    let value = store.shared.engine.get(Family::Requests, &at).unwrap();
    let value = value.expect("remembered requests are on disk");
    (2 * at.len() + 9 + value.len()) as u64
}

/// Checks the number and total size of the remembered requests.
fn compare_requests(store: &Store, model: &Model, bytes_max: u64) -> Result<(), String> {
    let (found, bytes) = entries(store, Family::Requests)?;
    if bytes > bytes_max {
        return Err(format!("{bytes} bytes of requests, {bytes_max} at most"));
    }
    same("total size", store.shared.cached_meta().requests.bytes, bytes)?;
    // Each request has a response and an index entry.
    same("request entries", found.len(), 2 * model.remembered_count())
}

// --- playing -------------------------------------------------------------------------------------

async fn play(steps: &[Step], bounds: Bounds) -> Result<Tally, String> {
    let dir = tempfile::tempdir().map_err(text)?;
    let mut machine = Machine::new(dir.path(), bounds)?;
    for (n, step) in steps.iter().enumerate() {
        let told = |error| format!("step {n}, {step:?}: {error}");
        machine.take(step).await.map_err(told)?;
        machine.compare().await.map_err(told)?;
        if matches!(step, Step::Sweep) || n % 8 == 7 {
            machine.compare_all().await.map_err(told)?;
        }
    }
    // Sweep first so that no expiry is pending.
    machine.take(&Step::Sweep).await?;
    machine.compare().await?;
    machine.compare_all().await.map_err(|error| format!("at the end: {error}"))?;
    for node in &mut machine.nodes {
        node.close()?;
    }
    Ok(machine.tally)
}

/// Runs a history on a new runtime. A panic counts as a failure.
fn played(steps: &[Step], bounds: Bounds) -> Result<Tally, String> {
    let play = || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(play(steps, bounds))
    };
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(play))
        .unwrap_or_else(|_| Err("a panic, see above".to_owned()))
}

/// Minimizes a failing history by removing steps.
fn shortened(mut steps: Vec<Step>, mut why: String, bounds: Bounds) -> (Vec<Step>, String) {
    let mut size = steps.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        while at < steps.len() {
            let mut shorter = steps.clone();
            shorter.drain(at..steps.len().min(at + size));
            match played(&shorter, bounds) {
                Err(error) => (steps, why) = (shorter, error),
                Ok(_) => at += size,
            }
        }
        size /= 2;
    }
    (steps, why)
}

fn play_seed(seed: u64) -> Tally {
    let bounds = Bounds::of_seed(seed);
    let steps = draw(seed);
    match played(&steps, bounds) {
        Ok(tally) => tally,
        Err(why) => {
            println!("seed {seed} fails: {why}");
            let (steps, why) = shortened(steps, why, bounds);
            panic!("seed {seed}, shortened to {steps:#?}\nfails: {why}");
        }
    }
}

/// Reads a numeric environment variable.
fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not an integer")))
}

#[test]
#[ignore = "slow"]
fn both_engines_and_plain_maps_agree_on_long_histories() {
    let clock = Clock::system();
    let began = clock.instant();
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let time = Duration::from_secs(60 * number("KVS_SIM_MINUTES").unwrap_or_default());
    let (mut seed, mut total) = (first, Tally::new());
    let lacks = |total: &Tally, played| total.len() < KINDS && played < HISTORIES_MAX;
    while began.elapsed() < time || seed - first < HISTORIES_MIN || lacks(&total, seed - first) {
        for (what, count) in play_seed(seed) {
            *total.entry(what).or_default() += count;
        }
        seed += 1;
    }
    println!("{} histories from seed {first}: {total:?}", seed - first);
    // Make sure that the run covered every kind of event.
    assert_eq!(total.len(), KINDS, "incomplete coverage: {total:?}");
}

/// The minimum number of histories, regardless of the time limit.
const HISTORIES_MIN: u64 = 16;
/// Every kind of event should occur within this many histories.
const HISTORIES_MAX: u64 = 200;

/// The number of event kinds.
const KINDS: usize = 26;

#[test]
fn one_history() {
    println!("{:?}", play_seed(number("KVS_MACHINE_SEED").unwrap_or(1)));
}

#[test]
fn a_safety_copy_does_not_evict_the_report_of_a_lost_write() {
    play_seed(3_369_727_865);
}
