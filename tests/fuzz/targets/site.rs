//! Fuzzes a hub with what a stolen site can send.
//!
//! Each input is played against two hubs whose data differs only outside the site's scope. Both must
//! answer with the same bytes, or the site has learned something. Neither may change a record that
//! the site may not write, and both must still serve another site.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvs_cluster::peer::{
    Closed, Counters, Link, PeerError, SiteGate, SitePeer, Stream, StreamKind,
};
use kvs_cluster::site::{Hub, HubParts, SiteChange};
use kvs_core::model::site::{ALL_KEYS, below, only};
use kvs_core::model::{
    Content, ContentType, Dot, Header, Key, Prefix, SiteKey, SiteRecord, Timestamp,
};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::release::PROTOCOLS;
use kvs_core::proto::site::{
    Chunk, HeldRecord, Hello, HubResponse, Inventory, Offer, Position, Progress, PushResult,
    Release, SessionEnd, SiteMessage, SiteRequest, Slot, hash_offers,
};
use kvs_core::proto::wire;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::layout::is_member_report;
use kvs_store::{Change, Lifetime, Write};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::script::{Pen, Script};
use super::session::{Side, Still};

const FRAMES_MAX: usize = 16;
/// What precedes each frame of an input: its stream, or the order to connect again.
const FIRST: u8 = 0;
const REQUEST: u8 = 1;
const AGAIN: u8 = 3;
/// A hub that has said nothing for this long, in virtual time, has finished.
const QUIET: Duration = Duration::from_millis(250);
/// Longer than the store's blob threshold.
const VALUE: &[u8] = b"a value that is stored apart from its record";
/// The thief may read `r` and write `w`. These keys lie right beside those.
const HIDDEN: [&str; 5] = ["q", "r.", "r0", "w0/a", "x/a"];

type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The hub's end of a connection in memory.
struct Pipes {
    peer: SitePeer,
    streams: Mutex<Vec<(StreamKind, Stream)>>,
}

impl Link<SitePeer> for Pipes {
    fn peer(&self) -> &SitePeer {
        &self.peer
    }

    fn open(&self, _: StreamKind) -> Boxed<'_, Result<Stream, PeerError>> {
        panic!("only the site opens streams")
    }

    fn accept(&self) -> Boxed<'_, Result<(StreamKind, Stream), Closed>> {
        Box::pin(async {
            let next = self.streams.lock().await.pop();
            match next {
                Some(opened) => Ok(opened),
                None => std::future::pending().await,
            }
        })
    }

    fn close(&self, _: Closed) {}

    fn received(&self) -> u64 {
        0
    }

    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }
}

fn key(text: &str) -> Key {
    Key::parse(text).expect("a key")
}

fn now() -> Timestamp {
    Still::clock(0).now()
}

fn greeting() -> [Vec<u8>; 2] {
    let release = Release { protocols: PROTOCOLS, software: "1".to_owned() };
    let hello = Hello { now: now(), terms_changed_at: Timestamp::ZERO.next(), ..Hello::default() };
    [wire::encode(&release), wire::encode(&hello)]
}

/// Returns the site's write number `counter`.
fn offer(site: &SiteRecord, at: &str, counter: u64) -> Offer {
    let mut header = super::record::sample(VALUE).header;
    (header.origin, header.dot) = (site.id, Dot::new(site.number().actor(0), counter));
    header.version.timestamp = now().plus(Duration::from_secs(counter));
    Offer { key: key(at), header, body: Some(Bytes::from_static(VALUE)) }
}

async fn add_site(hub: &Hub, side: &Side, prefix: &str) -> Arc<SiteRecord> {
    let prefixes = |text| Some(vec![Prefix::parse(text).expect("a prefix")]);
    let change = SiteChange {
        key: Some(SiteKey([prefix.as_bytes()[0]; 32])),
        read: prefixes("r"),
        write: prefixes(prefix),
        hubs: Some(vec!["hub".parse().expect("an address")]),
        quota_bytes: Some(2000),
        ..SiteChange::default()
    };
    hub.put(&side.store, prefix, change).await.expect("a valid site");
    hub.site(prefix).await.expect("it was added").record
}

struct World {
    side: Side,
    hub: Hub,
    thief: Arc<SiteRecord>,
    honest: Arc<SiteRecord>,
    counters: Counters,
}

impl World {
    async fn new(secret: &'static [u8]) -> Self {
        let (side, metrics) = (Side::new(1), Metrics::new());
        let counters = Counters::new(&metrics, "site");
        let defaults = Config::defaults().expect("valid defaults");
        let (hub, runner) = Hub::new(HubParts {
            links: kvs_cluster::HubLinks::default(),
            store: side.store.clone(),
            me: super::frame::member(),
            clock: Still::clock(2),
            metrics,
            settings: defaults.sync,
            tombstones_kept: defaults.storage.tombstones_kept,
            members: watch::Sender::default().subscribe(),
            since: watch::Sender::default().subscribe(),
            peers: watch::Sender::default().subscribe(),
            syncing: watch::channel(false).1,
            sync: mpsc::channel(1).0,
            authorities: watch::Sender::default().subscribe(),
            forwarded: mpsc::channel(1).0,
        });
        tokio::spawn(runner.run(CancellationToken::new()));
        let (thief, honest) = (add_site(&hub, &side, "w").await, add_site(&hub, &side, "x").await);
        let world = Self { side, hub, thief, honest, counters };
        world.put(&["r/a", "w/a"], VALUE).await;
        world.put(&HIDDEN, secret).await;
        world
    }

    async fn put(&self, keys: &[&str], value: &'static [u8]) {
        for at in keys {
            let change = Change::put(ContentType::json(), value.into(), Lifetime::Unbounded);
            let write = Write { key: key(at), change, conditions: Vec::new(), uuid: None };
            self.side.store.write(write).await.expect("a good disk");
        }
    }

    /// Returns the site's first stream, and two for requests.
    fn connect(&self, site: &SiteRecord) -> [Stream; 3] {
        let stream = |end| {
            let (reader, writer) = tokio::io::split(end);
            Stream::new(reader, writer, &self.counters)
        };
        let mut theirs = Vec::new();
        let ours = [StreamKind::System, StreamKind::Session, StreamKind::Session].map(|kind| {
            let (near, far) = tokio::io::duplex(1 << 20);
            theirs.insert(0, (kind, stream(far)));
            stream(near)
        });
        let peer = SitePeer { key: site.key, address: ([10, 0, 0, 9], 1).into() };
        self.hub.admit(Arc::new(Pipes { peer, streams: theirs.into() })).expect("a known site");
        ours
    }

    /// Returns what the thief must not change: records, and which writes of others count as seen.
    fn protected(&self) -> (Vec<(Key, Header)>, CausalContext) {
        let (store, number) = (&self.side.store, self.thief.number());
        let own = ["w/".to_owned(), format!(".kvs/lost/{number}/")];
        let status = key(&format!(".kvs/status/{number}/n1"));
        let started = format!(".kvs/started/{}/", self.thief.key);
        let mut context = store
            .sessions()
            .context()
            .without(&store.sessions().context().runs_of(number).collect());
        let records = store.shared_ranges().find(&ALL_KEYS, usize::MAX, |key, header| {
            if header.origin == store.identity().node {
                context.remove(&Run::up_to(header.dot).into());
                // The thief can make the hub lose a conflict on its own keys.
                if key == status || key.as_str().starts_with(&started) || is_member_report(&key) {
                    return None;
                }
            } else {
                assert_eq!(header.origin, self.thief.id, "{key} has a forged origin");
                assert!(number.actors().contains(&header.dot.actor), "{key} has a forged dot");
            }
            let is_own = own.iter().any(|prefix| format!("{key}/").starts_with(prefix));
            (!is_own).then(|| (key, header.clone()))
        });
        (records.expect("a good disk"), context)
    }

    async fn check_honest_site_is_served(&self) {
        let [mut first, mut requests, _idle] = self.connect(&self.honest);
        for frame in greeting() {
            first.send(&frame).await.expect("it is open");
        }
        let push = SiteRequest::Push(vec![offer(&self.honest, "x/new", 1)]);
        requests.send(&wire::encode(&push)).await.expect("it is open");
        let taken = wire::encode(&HubResponse::Pushed(vec![PushResult::Held]));
        assert_eq!(drain(&mut requests).await, [taken]);
    }
}

async fn drain(stream: &mut Stream) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    while let Ok(Ok(Some(frame))) = timeout(QUIET, stream.receive()).await {
        frames.push(frame.to_vec());
    }
    frames
}

/// Returns every frame that the thief receives.
async fn play(data: &[u8], secret: &'static [u8]) -> Vec<Vec<u8>> {
    let world = World::new(secret).await;
    let before = world.protected();
    let (mut script, mut heard) = (Script::new(data), Vec::new());
    let mut streams = world.connect(&world.thief);
    for _ in 0..FRAMES_MAX {
        if script.is_over() {
            break;
        }
        let Some(stream) = streams.get_mut(usize::from(script.byte() % (AGAIN + 1))) else {
            heard.extend(drain(&mut streams[0]).await);
            streams = world.connect(&world.thief);
            continue;
        };
        // The hub may have ended the connection.
        let _ = stream.send(script.bytes()).await;
        heard.extend(drain(stream).await);
    }
    assert_eq!(world.protected(), before);
    assert!(
        world.side.store.clocks().high_water().since(now()) < Duration::from_secs(61),
        "the clock was dragged"
    );
    assert!(world.hub.sites().await.is_ok());
    world.put(&HIDDEN, secret).await;
    for stream in &mut streams {
        heard.extend(drain(stream).await);
    }
    world.check_honest_site_is_served().await;
    world.side.check();
    heard
}

pub fn run(data: &[u8]) {
    // The first secret is one whose hash the thief has guessed.
    let [first, second] = [VALUE, b"another secret, which is stored apart as well"]
        .map(|secret| super::block_on(play(data, secret)));
    assert_eq!(first, second, "the answers depend on data outside the scope");
}

fn attacks(World { side, thief, honest, .. }: &World) -> Vec<Vec<SiteRequest>> {
    use SiteRequest::{Claim, Compare, Fetch, Finish, HasSeen, Push};
    let held =
        side.store.record_now(&key("w/a")).expect("a good disk").expect("it is there").header;
    let holding = |at| HeldRecord { key: key(at), id: [0; 8], dot: held.dot };
    let own = |at: &str, counter| offer(thief, at, counter);
    let header_only = |at, counter| Offer { body: None, ..own(at, counter) };
    let mut touch = header_only("w/a", 1);
    touch.header.parent = Some(held.version.uuid);
    touch.header.expires_at = Some(now());
    let mut delete = Offer { body: Some(Bytes::new()), ..own("w/a", 3) };
    delete.header.content = Content::Tombstone;
    let Content::Value { hash, .. } = held.content else { unreachable!() };
    let after = Progress { hash, offset: 0 };
    let chunk = SiteRequest::Chunk(Chunk { after, size: VALUE.len(), bytes: VALUE.into() });
    let dots = [own("w", 1).header.dot, held.dot, offer(honest, "x", 1).header.dot];
    let claim = dots.map(|first| dots.map(|last| Run(first, last.next()))).concat();
    let report = |site: &SiteRecord| own(&format!(".kvs/lost/{}/1", site.number()), 1);
    let mut attacks = vec![
        vec![Push(vec![touch, header_only("w/a", 2), delete])],
        vec![Push(vec![header_only("w/b", 1)]), chunk, Push(vec![header_only("w/b", 1)])],
        vec![Push((1..9).map(|counter| own("w/b", counter)).collect())],
        vec![Push(vec![own("w/b", 3600), offer(honest, "w/b", 1), report(honest), report(thief)])],
        vec![
            Claim(claim.clone()),
            Finish { now: now(), ending: SessionEnd::Complete },
            HasSeen(claim.clone()),
        ],
    ];
    for run in claim {
        let (offers, covered) = (vec![own("w/b", 1)], vec![Run(dots[0], dots[0]), run]);
        let (hash, is_whole) = (hash_offers(&offers), true);
        attacks.push(vec![SiteRequest::Unit { offers, hash, covered, is_whole, follows: false }]);
    }
    let epoch = side.store.feed().position().epoch;
    attacks.push(vec![
        SiteRequest::Position,
        SiteRequest::Changes { since: Position { epoch, position: 0 }, with_values: true },
    ]);
    for at in ["w/a", "r/a", "x/a", ".kvs/sites/w"] {
        let offers = vec![own("w/b", 1), own(at, 2)];
        let (covered, hash) = (vec![Run::up_to(offers[1].header.dot)], hash_offers(&offers));
        let begin = SiteRequest::Begin {
            slot: Slot::Ordered,
            covered,
            bytes: 1000,
            is_whole: true,
            quota_bytes_min: 0,
        };
        attacks.push(vec![begin, SiteRequest::Stage(offers), SiteRequest::Commit(hash)]);
        attacks.push(vec![Push(vec![own(at, 1)]), Fetch(key(at), Some(holding(at)), after)]);
    }
    for range in [below("r"), only(b"w"), "r".into().."r0".into(), ALL_KEYS] {
        let listed = Inventory::Records(["r/a", "r/b", "x/a"].map(holding).into());
        let both = [Inventory::Fingerprint([0; 16]), listed].map(|it| (range.clone(), it));
        attacks.push(vec![Compare(both.into())]);
    }
    attacks
}

pub fn seeds() -> Vec<Vec<u8>> {
    let greet = |pen: Pen| greeting().iter().fold(pen, |pen, frame| pen.byte(FIRST).bytes(frame));
    let ask = |pen: Pen, request: &SiteRequest| pen.byte(REQUEST).bytes(&wire::encode(request));
    let attacks = super::block_on(async { attacks(&World::new(VALUE).await) });
    let mut seeds: Vec<_> =
        attacks.iter().map(|it| it.iter().fold(greet(Pen::default()), ask).done()).collect();
    let answer = wire::encode(&HubResponse::Pushed(vec![PushResult::Held; 3]));
    assert!(super::block_on(play(&seeds[0], VALUE)).contains(&answer), "the seeds reach the store");
    let again = greet(greet(Pen::default()).byte(AGAIN));
    seeds.push(again.byte(FIRST).bytes(&wire::encode(&SiteMessage::Ack)).done());
    seeds
}
