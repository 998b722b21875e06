//! A simulated disk: the in-memory engine plus fault injection.
//!
//! The disk outlives the node's process. Reads and commits can fail, and a power loss undoes
//! unsynced commits. Like RocksDB, it rejects all commits after a failed one until it is reopened,
//! and only then reveals whether that commit was applied. Reopening can take several attempts.
//! While the process is down, the disk can also lose any run of commits.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{ControlFlow, Range};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use kvs_core::model::{Header, Key, NodeId, SiteScope, Timestamp};
use kvs_core::proto::context::Run;
use kvs_runtime::clock::{Clock, Source};
use kvs_runtime::telemetry::Metrics;
use kvs_store::engine::{Changes, Engine, EngineEntry, Family, Fill, ScanVisitor, StorageError};
use kvs_store::layout::{self, GRANT, Grant, REPORTS, ReportCounts, Stored};
use kvs_store::memory::Memory;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::clock::SimClock;

/// Maximum number of unsynced commits when syncing is disabled.
const UNSYNCED_MAX: usize = 32;

/// The parts of a commit that the auditor checks.
#[derive(Clone, Debug)]
pub struct Commit {
    pub slot: usize,
    /// Sequence number on this disk, starting at 1.
    pub number: usize,
    /// The changed records in order. `None` is a removal.
    pub records: Vec<(Key, Option<Header>)>,
    /// The runs of dots that it has stored in the context.
    pub seen: Vec<Run>,
    /// Number of superseded-write reports.
    pub reports: usize,
    /// The scope that a site has stored.
    pub scope: Option<SiteScope>,
    /// The part of it that clients may use.
    pub served: Option<SiteScope>,
    /// The commit time, in simulated time and on the node's clock.
    pub at: Instant,
    pub now: Timestamp,
}

/// What a start found on a disk that had lost commits.
pub struct Salvage {
    /// The numbers of those commits.
    pub lost: Range<usize>,
    pub records: BTreeMap<Key, Header>,
    pub former_ids: Vec<NodeId>,
}

/// What the auditor learns from all machines.
#[derive(Clone, Default)]
pub struct Journal(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    /// The commits that the auditor has yet to check, in order.
    commits: Vec<Commit>,
    /// The metrics of each node's latest process, and how many backlogs its earlier ones have split.
    processes: BTreeMap<usize, (Arc<Metrics>, u64)>,
    observer: Option<Observer>,
}

type Observer = Box<dyn Fn(&Commit) + Send>;

impl Journal {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().expect("one thread")
    }

    pub fn take(&self) -> Vec<Commit> {
        std::mem::take(&mut self.entries().commits)
    }

    /// Also shows each commit to `observer`, at the moment when it becomes visible.
    pub fn observe(&self, observer: impl Fn(&Commit) + Send + 'static) {
        self.entries().observer = Some(Box::new(observer));
    }

    /// Follows the metrics of a node's new process.
    pub fn watch(&self, slot: usize, metrics: Arc<Metrics>) {
        let earlier = self.splits().remove(&slot).unwrap_or_default();
        self.entries().processes.insert(slot, (metrics, earlier));
    }

    /// Returns the nodes that have split backlogs, and how many.
    pub fn splits(&self) -> BTreeMap<usize, u64> {
        let entries = self.entries();
        let all = entries.processes.iter();
        let all = all.map(|(slot, (now, earlier))| (*slot, earlier + now.backlogs_split.get()));
        all.filter(|(_, count)| *count > 0).collect()
    }
}

/// The machine that a disk is in.
#[derive(Clone)]
pub struct Host {
    pub slot: usize,
    /// Whether commits are synced.
    pub synced: bool,
    pub clock: Arc<SimClock>,
    pub journal: Journal,
}

#[derive(Default)]
struct State {
    /// The clock of the process that uses the disk.
    clock: Option<Clock>,
    commits: usize,
    /// If set, the next commit fails. `true` means that it is applied anyway.
    commit_fails: Option<bool>,
    unreadable: bool,
    /// What each commit takes, on top of the node's random latency.
    sync_time: Duration,
    /// `None` if there is plenty.
    free_bytes: Option<u64>,
    /// What every write fails with from now on.
    lasting_error: Option<StorageError>,
    /// Set after a failed commit until the disk is opened again.
    broken: bool,
    /// How many commits have failed.
    failures: u32,
    /// Number of reopen attempts that will still fail.
    reopen_fails: u32,
    /// Changes from a commit that failed but was applied. They appear after reopening.
    hidden: Vec<EngineEntry>,
    /// The auditor's record of that commit.
    hidden_commit: Option<Commit>,
    /// How to undo the latest commits; empty when each commit is synced.
    unsynced: VecDeque<Vec<EngineEntry>>,
    /// The numbers and changes of the commits that make up the disk. After a copy or a repair, the
    /// first one stands for all earlier ones.
    log: Vec<(usize, Vec<EngineEntry>)>,
    /// The numbers of the commits that were lost, until the auditor has been told.
    lost: Option<Range<usize>>,
}

pub struct Disk {
    memory: Memory,
    pub host: Host,
    state: Mutex<State>,
}

impl Disk {
    pub fn new(host: Host) -> Self {
        Self { memory: Memory::default(), host, state: Mutex::default() }
    }

    /// Timestamps the commits by this clock, which a site may set to its hub's time.
    pub fn use_clock(&self, clock: &Clock) {
        self.state().clock = Some(clock.clone());
    }

    pub fn commits(&self) -> usize {
        self.state().commits
    }

    /// Returns the last record that `key` had, if the disk has since dropped it.
    pub fn dropped(&self, key: &Key) -> Option<Header> {
        let state = self.state();
        let writes = state.log.iter().flat_map(|(_, writes)| writes).rev();
        let mut records = writes
            .filter(|(family, name, _)| *family == Family::Records && name == key.as_bytes())
            .map(|(.., record)| record);
        records.next().filter(|latest| latest.is_none())?;
        let record = records.flatten().next()?;
        Some(Stored::decode_for(key.as_bytes(), record).expect("an entry").header)
    }

    /// Describes the next commit for the auditor.
    fn commit_of(&self, state: &State, changes: &Changes) -> Commit {
        let (mut records, mut reports, mut has_strong) = (Vec::new(), 0, false);
        let (mut grant, mut seen) = (None, Vec::new());
        for (family, key, value) in &changes.writes {
            if *family == Family::Records {
                let header = |value| Stored::decode_for(key, value).expect("an entry").header;
                let key = Key::from_bytes(key).expect("a key");
                // Strong keys have their own checker.
                has_strong |= key.is_strong();
                // No client has asked for a report's record. The report itself is counted below.
                if !key.is_strong() && !layout::is_member_report(&key) {
                    records.push((key, value.as_ref().map(header)));
                }
            } else if (*family, key.as_slice()) == (Family::Meta, GRANT.as_bytes())
                && let Some(value) = value
            {
                grant = Some(decode_grant(value));
            } else if *family == Family::CausalContext {
                seen.extend(value.as_ref().and_then(|value| layout::decode_run(key, value)));
            } else if (*family, key.as_slice()) == (Family::Meta, REPORTS.as_bytes()) {
                let before = self.memory.get(Family::Meta, key).expect("it is in memory");
                reports =
                    made_reports(value.as_ref()).saturating_sub(made_reports(before.as_ref()));
            }
        }
        if has_strong && records.is_empty() {
            // These can only be about orphans, which a recovery has left behind.
            reports = 0;
        }
        let now = state.clock.as_ref().map_or_else(|| self.host.clock.now(), Clock::now);
        let (slot, number, at) = (self.host.slot, state.commits + 1, Instant::now());
        let (scope, served) = grant.map(|it| (it.terms.scope, it.served)).unzip();
        Commit { slot, number, records, seen, reports, scope, served, at, now }
    }

    fn publish(&self, state: &mut State, commit: Commit) {
        state.commits = commit.number;
        let mut entries = self.host.journal.entries();
        if let Some(observer) = &entries.observer {
            observer(&commit);
        }
        entries.commits.push(commit);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("one thread")
    }

    /// Makes the next commit return an error. If `applied` is set, it still takes effect.
    pub fn fail_commit(&self, applied: bool) {
        self.state().commit_fails = Some(applied);
    }

    /// Makes every commit, reopening and repair fail.
    pub fn fail_for_good(&self, error: StorageError) {
        self.state().lasting_error = Some(error);
    }

    fn writable(&self) -> Result<(), StorageError> {
        self.state().lasting_error.clone().map_or(Ok(()), Err)
    }

    pub fn set_free_bytes(&self, free_bytes: u64) {
        self.state().free_bytes = Some(free_bytes);
    }

    pub fn set_sync_time(&self, sync_time: Duration) {
        self.state().sync_time = sync_time;
    }

    pub fn sync_time(&self) -> Duration {
        self.state().sync_time
    }

    pub fn set_readable(&self, readable: bool) {
        self.state().unreadable = !readable;
    }

    pub fn is_readable(&self) -> bool {
        !self.state().unreadable
    }

    /// Returns the number of write failures so far, or `None` if the disk is currently unwritable.
    pub fn failures(&self) -> Option<u32> {
        let state = self.state();
        (!state.broken).then_some(state.failures)
    }

    /// Clears all faults.
    pub fn heal(&self) {
        let mut state = self.state();
        (state.commit_fails, state.unreadable) = (None, false);
        state.reopen_fails = 0;
    }

    fn contents(&self) -> Vec<EngineEntry> {
        let mut held = Vec::new();
        for family in Family::ALL {
            let scanned = self.memory.scan(family, &[], None, &mut |key, value| {
                held.push((family, key.to_vec(), Some(Bytes::copy_from_slice(value))));
                ControlFlow::Continue(())
            });
            scanned.expect("memory does not fail");
        }
        held
    }

    /// The bytes of all entries, apart from the feed, which is a ring of fixed size.
    pub fn bytes(&self) -> usize {
        let entries = self.contents().into_iter().filter(|(family, ..)| *family != Family::Feed);
        entries.map(|(_, key, value)| key.len() + value.map_or(0, |it| it.len())).sum()
    }

    /// Copies the visible contents to a healthy disk.
    pub fn copy(&self, host: Host) -> Self {
        let copy = Self::new(host);
        copy.state().commits = self.commits();
        copy.state().log = vec![(0, self.contents())];
        copy.change(self.contents());
        copy
    }

    /// Loses a random run of commits, but keeps those after it.
    pub fn lose_commits(&self, rng: &mut StdRng) {
        let mut state = self.state();
        let count = state.log.len();
        if count < 2 || state.lost.is_some() || state.broken {
            return;
        }
        // Short runs near the end are the hardest to notice.
        let first = count - 1 - rng.random_range(1..count).min(1 << rng.random_range(0..12));
        let end = rng.random_range(first + 1..count).min(first + (1 << rng.random_range(0..12)));
        state.lost = Some(state.log[first].0..state.log[end].0);
        state.log.drain(first..end);
        state.unsynced.clear();
        let replay = &mut |new: &dyn Engine| {
            new.commit(&state.log.iter().flat_map(|(_, writes)| writes.clone()).collect())?;
            Ok(false)
        };
        self.memory.replace(replay).expect("memory does not fail");
    }

    /// Whether commits were lost and no process has started since.
    pub fn is_damaged(&self) -> bool {
        self.state().lost.is_some()
    }

    /// Returns the commits that were lost before the last start, and what that start found.
    pub fn take_loss(&self) -> Option<Salvage> {
        let lost = self.state().lost.take()?;
        let (mut records, mut ids) = (BTreeMap::new(), Vec::new());
        for (family, key, value) in self.contents() {
            let value = value.unwrap_or_default();
            if family == Family::Records {
                let header = Stored::decode_for(&key, &value).expect("an entry").header;
                let key = Key::from_bytes(&key).expect("a key");
                let is_audited = !key.is_strong() && !layout::is_member_report(&key);
                records.extend(is_audited.then_some((key, header)));
            } else if (family, key.as_slice()) == (Family::Meta, b"former_ids") {
                ids = layout::decode_meta("former_ids", &value).expect("ids");
            }
        }
        Some(Salvage { lost, records, former_ids: ids })
    }

    /// Undoes up to `count` unsynced commits and returns the number undone.
    pub fn lose_power(&self, count: usize) -> usize {
        let mut lost = 0;
        if count > 0 && !self.host.synced && !std::mem::take(&mut self.state().hidden).is_empty() {
            // A hidden commit is the most recent, so it is lost first.
            self.state().hidden_commit = None;
            lost += 1;
        }
        while lost < count
            && let Some(undo) = { self.state().unsynced.pop_back() }
        {
            self.change(undo);
            self.state().log.pop();
            self.state().commits -= 1;
            lost += 1;
        }
        self.state().unsynced.clear();
        lost
    }

    fn change(&self, writes: Vec<EngineEntry>) {
        self.memory.commit(&Changes::from_iter(writes)).expect("memory does not fail");
    }

    /// Returns all records, even while the disk is unreadable.
    pub fn records(&self) -> BTreeMap<Key, Header> {
        let mut records = BTreeMap::new();
        let scanned = self.memory.scan(Family::Records, &[], None, &mut |key, value| {
            let stored = Stored::decode_for(key, &Bytes::copy_from_slice(value)).expect("an entry");
            records.insert(Key::from_bytes(key).expect("a key"), stored.header);
            ControlFlow::Continue(())
        });
        scanned.expect("memory does not fail");
        records
    }

    /// Returns what a site with this disk lets its clients use.
    pub fn served_scope(&self) -> SiteScope {
        let raw = self.memory.get(Family::Meta, GRANT.as_bytes()).expect("memory does not fail");
        raw.map(|raw| decode_grant(&raw).served).unwrap_or_default()
    }

    /// Whether a sweep has marked the value of a key as expired.
    pub fn is_marked(&self, key: &Key) -> bool {
        let raw = self.memory.get(Family::Records, key.as_bytes()).expect("memory does not fail");
        raw.is_some_and(|raw| Stored::decode_for(&[], &raw).expect("an entry").flags.expired)
    }

    pub fn count(&self, family: Family) -> usize {
        let mut count = 0;
        let counted = self.memory.scan(family, &[], None, &mut |_, _| {
            count += 1;
            ControlFlow::Continue(())
        });
        counted.expect("memory does not fail");
        count
    }

    fn readable(&self) -> Result<(), StorageError> {
        if self.is_readable() { Ok(()) } else { Err(broken("read")) }
    }
}

/// How many reports a node has made, by this meta entry.
fn made_reports(counts: Option<&Bytes>) -> usize {
    let decode = |raw: &Bytes| layout::decode_meta::<ReportCounts>(REPORTS, raw).expect("counts");
    counts.map_or(0, |raw| usize::try_from(decode(raw).last).expect("a small number"))
}

fn decode_grant(raw: &[u8]) -> Grant {
    layout::decode_meta(GRANT, raw).expect("a grant")
}

fn broken(what: &str) -> StorageError {
    StorageError::Engine(format!("the simulated disk cannot {what}"))
}

impl Engine for Disk {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.readable()?;
        self.memory.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.readable()?;
        self.memory.scan(family, from, to, visit)
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        self.writable()?;
        let mut state = self.state();
        if state.broken {
            return Err(broken("write before it is opened again"));
        }
        let commit = self.commit_of(&state, changes);
        if let Some(applied) = state.commit_fails.take() {
            state.broken = true;
            state.failures += 1;
            state.reopen_fails = state.failures % 4;
            if applied {
                // Timestamp the commit now, not when it becomes visible.
                state.hidden_commit = Some(commit);
                state.hidden.clone_from(&changes.writes);
            }
            return Err(broken("say whether it has written"));
        }
        if changes.must_sync {
            state.unsynced.clear();
        } else if !self.host.synced {
            let before = |(family, key, _): &EngineEntry| {
                (*family, key.clone(), self.memory.get(*family, key).expect("memory does not fail"))
            };
            state.unsynced.push_back(changes.writes.iter().map(before).collect());
            if state.unsynced.len() > UNSYNCED_MAX {
                state.unsynced.pop_front();
            }
        }
        self.memory.commit(changes).expect("no swap is decided on a stale record");
        state.log.push((commit.number, changes.writes.clone()));
        self.publish(&mut state, commit);
        Ok(())
    }

    fn free_bytes(&self) -> Result<Option<u64>, StorageError> {
        // A device that takes neither reads nor writes is gone.
        self.writable().or_else(|_| self.readable())?;
        Ok(self.state().free_bytes)
    }

    fn replace(&self, fill: &mut Fill<'_>) -> Result<Option<PathBuf>, StorageError> {
        self.writable()?;
        self.memory.replace(fill)?;
        let contents = self.contents();
        let mut state = self.state();
        state.log = vec![(0, contents)];
        state.unsynced.clear();
        Ok(None)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        self.readable()?;
        self.writable()?;
        let hidden = {
            let mut state = self.state();
            if state.reopen_fails > 0 {
                state.reopen_fails -= 1;
                let full = state.reopen_fails.is_multiple_of(2);
                let error = "the simulated disk is full".to_owned();
                return Err(if full { StorageError::Full(error) } else { broken("open") });
            }
            // Reopening syncs everything.
            state.unsynced.clear();
            state.broken = false;
            if let Some(commit) = state.hidden_commit.take() {
                let writes = state.hidden.clone();
                state.log.push((commit.number, writes));
                self.publish(&mut state, commit);
            }
            std::mem::take(&mut state.hidden)
        };
        self.change(hidden);
        Ok(())
    }
}
