//! Tests how writes are timestamped when clocks are fast, slow or implausible.

use super::expiry::{SECOND, YEAR, lasting, seconds, value};
use super::*;
use crate::verify::tests::verified;
use kvs_core::model::Prefix;
use kvs_core::proto::reconcile::Replica;

fn at(micros: u64) -> Timestamp {
    Timestamp::saturating(micros)
}

const HOUR: u64 = 3600 * SECOND;

/// A store on a clock that moves only when told to.
struct Rig {
    engine: Arc<Memory>,
    clock: Arc<Fixed>,
    opened: Opened,
    /// The real time, in microseconds.
    real: u64,
}

impl Rig {
    /// Opens a store whose clock a peer has confirmed.
    async fn confirmed() -> Self {
        let engine = Arc::new(Memory::default());
        let clock = Fixed::still(START, 1);
        let opened = Self::open(&engine, &clock);
        let rig = Self { engine, clock, opened, real: START };
        rig.session().await;
        rig
    }

    fn open(engine: &Arc<Memory>, clock: &Arc<Fixed>) -> Opened {
        let settings = Settings { clock_min: kvs_runtime::clock::EARLIEST, ..settings() };
        Opened::with(engine.clone(), clock, &settings)
    }

    fn store(&self) -> &Store {
        &self.opened.store
    }

    async fn session(&self) {
        self.store().sessions().open(at(self.real)).await.unwrap().unwrap();
    }

    async fn write(&self, write: Write) -> Header {
        write_header(self.store(), write).await
    }

    async fn pass(&mut self, seconds: u64) {
        self.clock.pass(Duration::from_secs(seconds));
        self.real += seconds * SECOND;
        self.store().maintenance().sweep().await.unwrap();
    }

    fn set_clock(self, now: u64, restarts: bool) -> Self {
        self.clock.set(now);
        if !restarts {
            return self;
        }
        self.opened.close();
        Self { opened: Self::open(&self.engine, &self.clock), ..self }
    }

    fn correct_clock(self, restarts: bool) -> Self {
        let real = self.real;
        self.set_clock(real, restarts)
    }

    fn header(&self, name: &str) -> Header {
        self.store().record_now(&key(name)).unwrap().unwrap().header
    }

    fn reported(&self) -> Vec<Key> {
        let page = self.store().reports().own_now();
        page.items.into_iter().map(|report| report.key).collect()
    }
}

async fn stamp(store: &Store, write: Write) -> u64 {
    store.write(write).await.unwrap().timestamp.micros()
}

#[tokio::test]
async fn after_a_restart_writes_still_beat_all_that_a_peer_may_have() {
    let later = START + 30 * SECOND;
    for way in ["taken", "written before a session", "written after one"] {
        let (dir, clock) = (tempfile::tempdir().unwrap(), Fixed::still(later, 1));
        let opened = Opened::new(rocks(dir.path()), &clock);
        let store = &opened.store;
        match way {
            "taken" => {
                store.sessions().apply(vec![(key("a"), foreign(later, 1, None))]).await.unwrap();
            }
            "written before a session" => {
                store.write(put("a", b"1")).await.unwrap();
                store.sessions().open(at(START)).await.unwrap().unwrap();
            }
            _ => {
                store.sessions().open(at(START)).await.unwrap().unwrap();
                store.write(put("a", b"1")).await.unwrap();
            }
        }
        opened.close();
        clock.set(START - YEAR);
        let opened = Opened::new(rocks(dir.path()), &clock);
        assert_eq!(stamp(&opened.store, put("b", b"1")).await, later + 1, "{way}");
        assert_eq!(
            opened.store.sessions().context().runs().count(),
            2,
            "each process is a new actor"
        );
        opened.close();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_future_dated_write_is_not_sent_until_it_is_restamped() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        store.sessions().open(at(START)).await.unwrap().unwrap();
        let right = write_header(store, put("right", b"1")).await;
        clock.set(START + YEAR);
        let wrong = write_header(store, lasting("a", &[7; 100], seconds(10))).await;
        store.write(put("b", b"1")).await.unwrap();
        assert!(store.sessions().open(at(START)).await.unwrap().is_none());
        let now = START + SECOND;
        clock.set(now);
        assert!(matches!(store.sessions().record(&key("a")), Err(StorageError::Unconfirmed)));
        assert!(matches!(
            store.sessions().header_only(&key("a"), 1),
            Err(StorageError::Unconfirmed)
        ));
        assert_eq!(stamp(store, delete("b")).await, now, "the future does not count");

        let opening = store.sessions().open(at(now)).await.unwrap().unwrap();
        let Record { header, body } = store.sessions().record(&key("a")).unwrap().unwrap();
        let timestamp = header.version.timestamp;
        assert!(right.version.timestamp < timestamp && timestamp <= at(now));
        assert_eq!(header.version, Version { timestamp, ..wrong.version });
        assert!(header.is_live(at(now)) && !header.is_live(at(now + 10 * SECOND)));
        assert_eq!((&body[..], opening.high_water), (&[7; 100][..], at(now)));
        assert!(header.dot == wrong.dot && store.sessions().context().contains(header.dot));
        assert_eq!(store.history(&key("a"), 9, 0).await.unwrap().len(), 1, "it is one write");
        assert_eq!(store.head_now(&key("right")).unwrap(), Some(right));
        assert_eq!(verified(store.shared.engine.as_ref()).1, []);
        opened.close();
    })
    .await;
}

#[tokio::test]
async fn with_an_implausible_clock_writes_continue_from_the_records_and_no_session_opens() {
    for wrong in [5 * SECOND, START + 200 * YEAR, START + 300 * YEAR] {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
        let settings = Settings { clock_min: kvs_runtime::clock::EARLIEST, ..settings() };
        let opened = Opened::with(engine.clone(), &clock, &settings);
        opened.store.write(put("a", b"1")).await.unwrap();
        opened.close();
        clock.set(wrong);
        let opened = Opened::with(engine, &clock, &settings);
        let store = &opened.store;
        assert!(
            store.sessions().open(at(wrong)).await.unwrap().is_none(),
            "even if the peer agrees"
        );
        assert_eq!(stamp(store, put("a", b"2")).await, START + 1);
        assert_eq!(stamp(store, lasting("b", b"1", seconds(10))).await, START + 2);
        store.maintenance().sweep().await.unwrap();
        for (second, is_live) in [(9, true), (11, false)] {
            clock.set(START + second * SECOND);
            assert_eq!(value(store, "b").await.is_some(), is_live, "{wrong}, after {second} s");
        }
        opened.close();
    }
}

#[tokio::test]
async fn restamped_writes_go_back_by_the_known_error_or_else_to_the_high_water_mark() {
    for (error, restarts) in [(2 * HOUR, false), (2 * HOUR, true), (YEAR, false), (YEAR, true)] {
        let mut rig = Rig::confirmed().await;
        rig.write(put("deleted", b"1")).await;
        rig = rig.set_clock(START + error, false);
        rig.pass(5).await;
        rig.write(lasting("running", b"1", seconds(60))).await;
        rig.write(lasting("expired", b"1", seconds(10))).await;
        rig.write(delete("deleted")).await;
        rig.pass(15).await;
        let rig = rig.correct_clock(restarts);
        // Neither of these may raise the high-water mark before the old writes have their new
        // timestamps.
        assert!(!rig.store().clocks().accepts_push(at(rig.real)));
        rig.write(put("later", b"1")).await;
        rig.session().await;

        let expected = if restarts { START + 2 } else { START + 5 * SECOND };
        for name in ["deleted", "expired", "running"] {
            assert_eq!(rig.header(name).version.timestamp, at(expected), "{name}, {restarts}");
        }
        assert_eq!(rig.header("running").expires_at, Some(at(START + 65 * SECOND)));
        assert!(!rig.header("expired").is_live(at(rig.real - 5 * SECOND)));
        assert!(rig.store().clocks().accepts_push(at(rig.real)));
        assert_eq!(verified(rig.engine.as_ref()).1, []);
    }
}

#[tokio::test]
async fn each_write_goes_back_by_the_error_of_its_own_time_without_waiting_for_a_session() {
    let mut rig = Rig::confirmed().await;
    for (name, error) in [("year", YEAR), ("hour", HOUR)] {
        rig.clock.set(rig.real + error);
        rig.pass(5).await;
        rig.write(lasting(name, b"1", seconds(60))).await;
    }
    let mut rig = rig.correct_clock(false);
    rig.pass(1).await;
    for (name, written_at) in [("year", START + 5 * SECOND), ("hour", START + 10 * SECOND)] {
        assert_eq!(rig.header(name).version.timestamp, at(written_at));
        assert_eq!(rig.header(name).expires_at, Some(at(written_at + 60 * SECOND)));
    }
}

#[tokio::test]
async fn a_known_error_also_corrects_writes_that_no_longer_lie_in_the_future() {
    let mut rig = Rig::confirmed().await.set_clock(START + 200 * SECOND, false);
    rig.pass(5).await;
    rig.write(put("early", b"1")).await;
    rig.pass(75).await;
    rig.write(lasting("lock", b"1", seconds(100))).await;
    rig.write(lasting("kept", b"1", seconds(1000))).await;
    rig.pass(220).await;
    let rig = rig.correct_clock(false);
    assert!(!rig.store().clocks().accepts_push(at(rig.real)));
    rig.write(lasting("kept", b"2", Lifetime::Keep)).await;
    for _ in 0..2 {
        rig.session().await;
        assert_eq!(rig.header("early").version.timestamp, at(START + 5 * SECOND));
        assert_eq!(value(rig.store(), "lock").await, None);
        assert_eq!(rig.header("kept").expires_at, Some(at(START + 1080 * SECOND)));
    }
    assert!(rig.store().clocks().accepts_push(at(rig.real)));
}

#[tokio::test]
async fn a_strong_write_right_after_a_correction_does_not_save_the_wrong_dates() {
    let mut rig = Rig::confirmed().await.set_clock(START + 200 * SECOND, false);
    rig.pass(5).await;
    rig.write(put("early", b"1")).await;
    rig.pass(300).await;
    let rig = rig.correct_clock(false);
    super::votes::write_strong(rig.store(), put("strong/a", b"1"), at(rig.real)).await;
    rig.session().await;
    assert_eq!(rig.header("early").version.timestamp, at(START + 5 * SECOND));
}

#[tokio::test]
async fn a_lifetime_is_reported_if_it_was_set_after_booting_with_the_time_of_the_shutdown() {
    for meets_first in [false, true] {
        let mut rig = Rig::confirmed().await.set_clock(START + SECOND, true);
        rig.real += 48 * HOUR;
        rig.write(lasting("over", b"1", seconds(10))).await;
        rig.write(lasting("day", b"1", seconds(86_400))).await;
        rig.write(lasting("week", b"1", seconds(7 * 86_400))).await;
        rig.pass(20).await;
        let mut rig = rig.correct_clock(false);
        if meets_first {
            rig.session().await;
        }
        rig.pass(1).await;
        assert_eq!(rig.reported(), [key("day")]);

        // A clock that leaves the confirmed time only hides values.
        rig.session().await;
        rig.write(lasting("hidden", b"1", seconds(60))).await;
        let mut rig = rig.set_clock(START + 72 * HOUR, false);
        rig.pass(1).await;
        assert_eq!(rig.reported(), [key("day")]);
    }
}

#[tokio::test]
async fn a_lifetime_moves_only_if_the_wrong_clock_set_it() {
    for restarts in [false, true] {
        // No peer has confirmed the clock of this process, although it is right at first.
        let rig = Rig::confirmed().await.set_clock(START + SECOND, true);
        let right = rig.write(lasting("right", b"1", seconds(7220))).await;
        let rig = rig.set_clock(START + 2 * HOUR, false);
        rig.write(lasting("right", b"2", Lifetime::Keep)).await;
        rig.write(plain("right", Change::Touch(Lifetime::Keep))).await;
        for name in ["kept meanwhile", "kept afterwards"] {
            rig.write(lasting(name, b"1", seconds(30))).await;
        }
        rig.write(lasting("kept meanwhile", b"2", Lifetime::Keep)).await;
        let rig = rig.correct_clock(restarts);
        rig.write(lasting("kept afterwards", b"2", Lifetime::Keep)).await;
        rig.session().await;

        assert_eq!(rig.header("right").expires_at, right.expires_at);
        for name in ["kept meanwhile", "kept afterwards"] {
            let end = rig.header(name).expires_at.unwrap();
            assert!(end.distance(at(START + 30 * SECOND)).as_secs() < 1, "{name}, {restarts}");
        }
    }
}

#[tokio::test]
async fn with_an_implausible_clock_expired_values_stay_expired_and_live_ones_live() {
    for (wrong, restarts) in [(SECOND, true), (SECOND, false), (START + 300 * YEAR, true)] {
        let mut rig = Rig::confirmed().await;
        rig.write(lasting("expired", b"1", seconds(10))).await;
        rig.write(lasting("live", b"1", seconds(60))).await;
        rig.pass(15).await;
        let mut rig = rig.set_clock(wrong, restarts);
        rig.pass(1).await;
        assert!(rig.store().clocks().error().unwrap().contains("impossible date"));
        let page = rig.store().scan(&Prefix::all(), None, 9, None).await.unwrap();
        let keys: Vec<_> = page.items.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, [key("live")]);
        assert_eq!(value(rig.store(), "expired").await, None);
        assert_eq!(rig.store().counts(), Counts { keys: 1, tombstones: 1 });
    }
}

#[tokio::test]
async fn a_write_is_reported_if_correcting_a_slow_clock_cuts_its_lifetime_short() {
    for (wrong, restarts) in [(SECOND, false), (SECOND, true), (START - 2 * HOUR, true)] {
        let mut rig = Rig::confirmed().await;
        rig.write(lasting("on time", b"1", seconds(60))).await;
        rig.real += 2 * HOUR;
        let rig = rig.set_clock(wrong, true);
        rig.write(lasting("swept", b"1", seconds(3600))).await;
        rig.write(lasting("swept", b"2", Lifetime::Keep)).await;
        rig.write(lasting("replaced", b"1", seconds(3600))).await;
        let mut rig = rig.correct_clock(restarts);
        rig.write(put("replaced", b"2")).await;
        rig.pass(1).await;
        rig.write(put("swept", b"3")).await;
        assert_eq!(rig.reported(), [key("replaced"), key("swept")], "{wrong}, {restarts}");
        assert_eq!(verified(rig.engine.as_ref()).1, []);
    }
}

#[tokio::test]
async fn an_outnumbered_node_exchanges_and_drops_nothing() {
    let mut rig = Rig::confirmed().await;
    rig.write(put("a", b"1")).await;
    rig.write(delete("a")).await;
    let wrong = START + YEAR;
    let peers = [wrong, START, START, START];
    for (n, clock) in (1..).zip(peers) {
        rig.store().clocks().measure(NodeId::from_u128(n), at(clock), Duration::ZERO).unwrap();
    }
    assert_eq!(rig.store().clocks().error(), None);
    rig.clock.set(wrong);
    assert!(rig.store().clocks().error().unwrap().contains("3 of its 4"));
    assert!(rig.store().sessions().open(at(wrong)).await.unwrap().is_none());
    assert!(!rig.store().clocks().accepts_push(at(wrong)));
    for _ in 0..3 {
        rig.pass(300).await;
    }
    assert_eq!(rig.store().counts().tombstones, 1);
    rig.store().clocks().forget(NodeId::from_u128(4));
    assert_eq!(rig.store().clocks().error(), None, "two against two");
}
