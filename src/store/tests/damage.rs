//! Tests the chain of commits, surveys and repairs on stores without a node around them.

use std::os::unix::fs::FileExt as _;
use std::sync::atomic::AtomicBool;
use std::thread::{self, ThreadId};

use super::*;
use crate::engine::{Changes, RecordVisitor, ScanVisitor};
use crate::repair::damage::{all_keys, scan_readable};
use crate::repair::{Kept, auto_repair, repair};
use kvs_core::model::{NodeId, Prefix, SiteScope, Timestamp};
use kvs_core::proto::context::{CausalContext, RUNS_STORED_MAX, Run};
use kvs_core::proto::site::Terms;

/// An engine that records its commits and reads, and counts the entries that scans visit.
#[derive(Default)]
pub(super) struct Recording {
    memory: Memory,
    pub(super) commits: Mutex<Vec<Changes>>,
    pub(super) visited: AtomicU64,
    /// Whether commits fail.
    pub(super) is_full: AtomicBool,
    /// The entries that have been read from the "disk", and the threads that have read them.
    pub(super) reads: Mutex<Vec<(Family, Vec<u8>, ThreadId)>>,
}

impl Engine for Recording {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.memory.get(family, key)?;
        self.reads.lock().push((family, key.to_vec(), thread::current().id()));
        Ok(found)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.memory.scan(family, from, to, &mut |key, value| {
            self.visited.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }

    fn scan_with_values(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.memory.scan_with_values(from, to, &mut |key, record, _| {
            self.visited.fetch_add(1, Ordering::Relaxed);
            visit(key, record, &|at| self.get(Family::Values, at))
        })
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        self.reopen()?;
        self.commits.lock().push(changes.clone());
        self.memory.commit(changes)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        let is_full = self.is_full.load(Ordering::SeqCst);
        if is_full { Err(StorageError::Full("no space".into())) } else { Ok(()) }
    }
}

fn try_open(engine: Arc<dyn Engine>) -> Result<Store, OpenError> {
    let clock = Clock::from_source(Fixed::new(START, 9));
    Store::open(engine, clock, Metrics::new(), &settings()).map(|(store, _)| store)
}

fn problems(engine: &dyn Engine) -> Vec<String> {
    let mut found = Vec::new();
    let keys = verify::ClusterKeys { cluster: Uuid::nil(), merkle_key: settings().merkle_key };
    verify::verify(engine, Some(&keys), &|_| {}, &mut |it| found.push(it.problem)).unwrap();
    found
}

#[tokio::test]
async fn every_run_of_missing_commits_is_noticed_and_can_be_repaired() {
    let engine = Arc::new(Recording::default());
    let clock = Fixed::new(START, 1);
    let opened = Opened::new(engine.clone(), &clock);
    for (at, size) in [("a", 1), ("b", 100), ("a", 100), ("c", 1), ("b", 1)] {
        opened.store.write(put(at, &vec![7; size])).await.unwrap();
        // Some commits change no record.
        opened.store.admission().set_mode(NodeMode::Normal).await.unwrap();
    }
    let identity = opened.store.identity();
    opened.close();
    let commits = engine.commits.lock().clone();
    for first in 0..commits.len() {
        for end in first + 1..commits.len() {
            let damaged = Arc::new(Memory::default());
            for changes in commits[..first].iter().chain(&commits[end..]) {
                damaged.commit(changes).unwrap();
            }
            let Err(OpenError::Storage(error)) = try_open(damaged.clone()) else {
                panic!("commits {first}..{end} were not missed")
            };
            assert!(error.is_damage() && !problems(damaged.as_ref()).is_empty(), "{error}");
            repair(damaged.as_ref(), &Clock::from_source(clock.clone())).unwrap();
            assert_eq!(problems(damaged.as_ref()), [""; 0], "{first}..{end}");
            let store = try_open(damaged).unwrap();
            assert!(store.sessions().must_sync() && !store.sessions().is_bootstrapped());
            assert_eq!(*store.sessions().context(), CausalContext::default());
            assert_ne!(store.identity().node, identity.node);
        }
    }
}

#[tokio::test]
async fn a_repaired_site_that_may_serve_no_prefix_waits_for_its_hub() {
    let (engine, clock) = (Arc::new(Recording::default()), Fixed::new(START, 1));
    let opened = Opened::new(engine.clone(), &clock);
    let scope = SiteScope::new(vec![Prefix::parse("a").unwrap()], Vec::new()).unwrap();
    let terms = Terms { scope, hubs: vec![], authorities: vec![], changed_at: Timestamp::ZERO };
    opened.store.site().accept_terms([1; 32], terms, CausalContext::default()).await.unwrap();
    let lost = engine.commits.lock().len();
    opened.store.site().serve_whole_scope().await.unwrap();
    opened.store.sessions().mark_bootstrapped().await.unwrap();
    opened.close();
    let damaged = Arc::new(Memory::default());
    for (_, changes) in engine.commits.lock().iter().enumerate().filter(|(at, _)| *at != lost) {
        damaged.commit(changes).unwrap();
    }
    repair(damaged.as_ref(), &Clock::from_source(clock)).unwrap();
    let store = try_open(damaged).unwrap();
    assert_eq!(store.site().served_scope().prefixes().count(), 0);
    assert!(!store.sessions().is_bootstrapped());
}

#[tokio::test]
async fn a_record_that_is_missing_or_stale_is_noticed() {
    for is_stale in [false, true] {
        let engine = Arc::new(Memory::default());
        let opened = Opened::new(engine.clone(), &Fixed::new(START, 1));
        opened.store.write(put("a", b"old")).await.unwrap();
        let old = engine.get(Family::Records, b"a").unwrap().filter(|_| is_stale);
        opened.store.write(put("a", b"new")).await.unwrap();
        opened.close();
        engine.commit(&Changes::from_iter([(Family::Records, b"a".to_vec(), old)])).unwrap();
        assert!(try_open(engine.clone()).unwrap_err().to_string().contains("the last commit left"));
        let done = repair(engine.as_ref(), &Clock::from_source(Fixed::new(START, 2))).unwrap();
        assert!(done.doubt.is_some() && done.kept == Kept::Records, "{done}");
    }
}

/// Stores 3,000 records in one table, and the Merkle tree in another.
async fn filled(dir: &Path) -> Settings {
    let settings = Settings { unsaved_records_max: 0, ..settings() };
    let opened = Opened::with(rocks(dir), &Fixed::new(START, 1), &settings);
    for n in 0..3000 {
        opened.store.write(put(&format!("k/{n:04}"), b"v")).await.unwrap();
    }
    opened.close();
    settings
}

fn open_damaged(dir: &Path) -> Rocks {
    let limits =
        rocks::RocksSettings { cache_bytes: 1 << 20, sync: false, ..rocks::RocksSettings::OFFLINE };
    Rocks::open_damaged(dir, limits).unwrap()
}

fn newest_table(dir: &Path, family: Family) -> std::path::PathBuf {
    let options = ::rocksdb::Options::default();
    let db = ::rocksdb::DB::open_cf_for_read_only(&options, dir, [family.name()], false).unwrap();
    let tables = db.live_files().unwrap().into_iter();
    let table = tables.filter(|it| it.column_family_name == family.name()).map(|it| it.name).max();
    dir.join(table.unwrap().trim_start_matches('/'))
}

/// Flips a bit in the newest table of `family`, at `percent` of its length.
fn flip(dir: &Path, family: Family, percent: u64) {
    let path = newest_table(dir, family);
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let at = file.metadata().unwrap().len() * percent / 100;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

#[tokio::test]
async fn a_survey_skips_exactly_the_damaged_blocks() {
    let dir = tempfile::tempdir().unwrap();
    filled(dir.path()).await;
    for percent in [0, 30, 60] {
        flip(dir.path(), Family::Records, percent);
    }
    let engine = rocks(dir.path());
    let mut damage = Damage::default();
    let mut visited = Vec::new();
    scan_readable(engine.as_ref(), all_keys(), &mut damage, &mut |key, _, _| {
        visited.push(key);
        Ok(())
    })
    .unwrap();
    let keys = (0..3000).map(|n| key(&format!("k/{n:04}")));
    let readable: Vec<_> =
        keys.filter(|key| engine.get(Family::Records, key.as_bytes()).is_ok()).collect();
    assert_eq!(damage.ranges.len(), 3, "{damage:?}");
    assert!(
        visited == readable && readable.len() > 2800,
        "{} of {}",
        visited.len(),
        readable.len()
    );
}

#[tokio::test]
async fn a_repair_finds_the_records_that_another_damaged_table_hides() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("db");
    let settings = filled(&dir).await;
    // These two share a block, which therefore spans all keys.
    let opened = Opened::with(rocks(&dir), &Fixed::new(START, 2), &settings);
    for at in ["a", "z"] {
        opened.store.write(put(at, b"v")).await.unwrap();
    }
    opened.close();
    flip(&dir, Family::Records, 1);
    let engine = open_damaged(&dir);
    let done = repair(&engine, &Clock::from_source(Fixed::new(START, 3))).unwrap();
    engine.reopen().unwrap();
    assert_eq!((done.counts.keys, problems(&engine)), (3000, Vec::new()), "{done}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_repair_keeps_what_it_can_prove() {
    fn remove(dir: &Path, suffix: &str) {
        let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
        for file in files.filter(|file| file.to_string_lossy().ends_with(suffix)) {
            std::fs::remove_file(file).unwrap();
        }
    }
    fn lose_tables(dir: &Path, families: &[Family]) {
        let tables: Vec<_> = families.iter().map(|family| newest_table(dir, *family)).collect();
        tables.iter().try_for_each(std::fs::remove_file).unwrap();
    }
    // Each case has an empty CURRENT, too.
    type Case = (&'static str, fn(&Path), Kept);
    let cases: [Case; 6] = [
        ("nothing else", |_| {}, Kept::Everything),
        ("the saved tree", |dir| flip(dir, Family::Merkle, 10), Kept::Everything),
        ("no watermark", |dir| remove(dir, ".witness"), Kept::CausalContext),
        ("no values", |dir| remove(dir, ".blob"), Kept::Records),
        ("old records", |dir| lose_tables(dir, &[Family::Records]), Kept::Records),
        (
            "a newer context",
            |dir| lose_tables(dir, &[Family::Records, Family::Meta]),
            Kept::Records,
        ),
    ];
    for (what, damage, kept) in cases {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("db");
        let settings = Settings { unsaved_records_max: 0, ..settings() };
        let mut before = None;
        for (seed, at) in [(1, "a"), (2, "b")] {
            let opened = Opened::with(rocks(&dir), &Fixed::new(START, seed), &settings);
            opened.store.write(put(at, &[7; 100])).await.unwrap();
            opened.store.sessions().mark_bootstrapped().await.unwrap();
            before = Some((opened.store.identity(), opened.store.sessions().context()));
            opened.close();
        }
        damage(&dir);
        std::fs::write(dir.join("CURRENT"), "").unwrap();

        let clock = Fixed::new(START, 3);
        let heals = |has_peers| {
            auto_repair(&open_damaged(&dir), &Clock::from_source(clock.clone()), has_peers)
        };
        assert_eq!(heals(false).is_ok(), kept == Kept::Everything, "{what}, without peers");
        assert_eq!(heals(true).unwrap(), kept, "{what}");
        let engine = rocks(&dir);
        assert_eq!(problems(engine.as_ref()), [""; 0], "{what}");
        let (opened, (identity, context)) =
            (Opened::with(engine, &clock, &settings), before.unwrap());
        let context = if kept == Kept::Records { Arc::default() } else { context };
        assert_eq!(opened.store.sessions().context(), context, "{what}");
        assert_eq!(opened.store.identity() == identity, kept == Kept::Everything, "{what}");
        assert_eq!(opened.store.sessions().is_bootstrapped(), kept == Kept::Everything, "{what}");
        opened.close();
    }
}

#[tokio::test]
async fn a_rebuild_ends_all_sessions_and_resets_watchers() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("db");
    let settings = filled(&dir).await;
    let earlier = Opened::with(rocks(&dir), &Fixed::new(START, 3), &settings);
    for n in 0..300 {
        earlier.store.write(put(&format!("k/{n:04}"), b"again")).await.unwrap();
    }
    earlier.close();
    let opened = Opened::with(rocks(&dir), &Fixed::new(START, 2), &settings);
    let store = &opened.store;
    let stop = tokio_util::sync::CancellationToken::new();
    tokio::spawn(store.maintenance().run_watch_dispatcher(stop.clone()));
    let mut watcher = store.feed().watch(Prefix::all(), None);
    store.write(put("before", b"v")).await.unwrap();
    watcher.next().await.unwrap();
    let own = store.sessions().open(store.shared.now()).await.unwrap().unwrap();
    let theirs = Arc::new(CausalContext::from_iter([Run::up_to(Dot::new(1, 9))]));
    let mut exchange = store
        .sessions()
        .exchange(NodeId::from_u128(1), &own, theirs, own.high_water)
        .await
        .unwrap();

    // No cache has the history, which nothing has read since the start.
    flip(&dir, Family::History, 10);
    let read = store
        .shared
        .engine
        .scan(Family::History, &[], None, &mut |_, _| std::ops::ControlFlow::Continue(()));
    assert!(read.unwrap_err().is_damage());
    store.maintenance().sweep().await.unwrap();
    store.write(put("after", b"v")).await.unwrap();

    assert!(matches!(exchange.check(), Err(ExchangeError::Reopened)));
    assert!(matches!(exchange.finish().await, Err(ExchangeError::Reopened)));
    assert!(!store.sessions().context().contains(Dot::new(1, 1)));
    assert!(watcher.next().await.is_err(), "it is told to read its keys again");
    assert!(store.disk().fault().is_none() && store.counts().keys == 3002);
    stop.cancel();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_context_forgets_no_write() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let sessions = opened.store.sessions();
    let runs = (0..=RUNS_STORED_MAX as u64).map(|actor| Run::up_to(Dot::new(actor, 1)));
    let theirs = Arc::new(runs.collect::<CausalContext>());
    let own = sessions.open(opened.store.shared.now()).await.unwrap().unwrap();
    let exchange = sessions.exchange(NodeId::from_u128(1), &own, theirs.clone(), own.high_water);
    exchange.await.unwrap().finish().await.unwrap();
    assert!(sessions.context() == theirs);
}

#[tokio::test]
async fn a_site_that_has_lost_its_identity_keeps_its_directory() {
    let site = Settings { site: Some(kvs_core::model::SiteNumber::new_id([1; 16])), ..settings() };
    let standalone = Settings { name: "n1".to_owned(), ..settings() };
    for (owner, opens) in [(&site, true), (&standalone, false)] {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
        Opened::with(engine.clone(), &clock, owner).close();
        let Record { header, body } = foreign(START, 1, Some(b"v"));
        let mut changes = Changes::default();
        changes.put(
            Family::Records,
            b"a",
            &Stored::new(header, layout::Body::Inline(body)).encode(),
        );
        changes.delete(Family::Meta, crate::format::meta::IDENTITY.as_bytes());
        engine.commit(&changes).unwrap();
        let clock = Clock::from_source(clock);
        repair(engine.as_ref(), &clock).unwrap();
        assert_eq!(crate::identity::open(engine.as_ref(), &clock, &site).is_ok(), opens);
    }
}
