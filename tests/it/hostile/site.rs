//! A thief who has a site's join string, and speaks its protocol by hand.

use std::sync::Arc;

use bytes::Bytes;
use kvs_cluster::peer::{HubDialer, HubPeer, Link, SiteDialer, Stream, StreamKind};
use kvs_core::model::site::{ALL_KEYS, KeyRange, below};
use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, SiteNumber, Timestamp, Version,
};
use kvs_core::proto::context::Run;
use kvs_core::proto::release::{PROTOCOLS, Protocols};
use kvs_core::proto::site::{
    Chunk, Hello, HubMessage, HubResponse, Inventory, Join, Offer, PART_BYTES, Progress,
    PushResult, Release, SiteRequest,
};
use kvs_core::proto::wire;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::client::{noise, text};
use crate::support::command::on;
use crate::support::node::audited;
use crate::support::thief::hello_of_a_known_site;
use crate::support::{Node, SOON, Testbed, site};

const SECRET: &str = "\"not for shop 1\"";
/// Keys that lie right beside the thief's scope.
const HIDDEN: [&str; 5] = ["config.", "config0", "shops", "shops/10/a", "shops/2/a"];

fn key(text: &str) -> Key {
    Key::parse(text).expect("a key")
}

fn steal(hub: &Node, quota: &str) -> Join {
    let scope = ["--read", "config", "--write", "shops/1", "--write", "strong/1"];
    let peer = hub.peer.expect("it is clustered").to_string();
    let options = [&scope[..], &["--hub", &peer, "--quota", quota]].concat();
    Join::parse(&site::add(hub, "stolen", &options)).expect("a join string")
}

/// Returns the next message, or `None` if the hub has ended the stream.
async fn receive<T: DeserializeOwned>(stream: &mut Stream) -> Option<T> {
    let frame = timeout(SOON, stream.receive()).await.expect("the hub reacts").ok()??;
    Some(wire::decode(&frame).expect("a valid message"))
}

struct Thief {
    join: Join,
    link: Arc<dyn Link<HubPeer>>,
    control: Stream,
    requests: Stream,
    next: Dot,
    _dialer: SiteDialer,
}

impl Thief {
    async fn try_connect(join: &Join) -> Option<Self> {
        let clock = Clock::system();
        let dialer =
            SiteDialer::new(join.secret, false, clock.clone(), Metrics::new()).expect("a key");
        let link = dialer.dial(&join.hubs, &join.authorities).await.ok()?;
        let mut control = link.open(StreamKind::System).await.ok()?;
        let release = Release { protocols: PROTOCOLS, software: "\x1b[2J".repeat(99) };
        control.send(&wire::encode(&release)).await.ok()?;
        // A metered site may be silent for longer.
        let hello = Hello { is_metered: true, ..hello_of_a_known_site(clock.now()) };
        control.send(&wire::encode(&hello)).await.ok()?;
        let HubMessage::Welcome(_) = receive(&mut control).await? else { return None };
        let requests = link.open(StreamKind::Session).await.ok()?;
        let next = Dot::new(SiteNumber::within(join.id).actor(clock.now().micros()), 1);
        Some(Self { join: join.clone(), link, control, requests, next, _dialer: dialer })
    }

    async fn connect(join: &Join) -> Self {
        Self::try_connect(join).await.expect("the hub welcomes it")
    }

    async fn ask(&mut self, request: SiteRequest) -> Option<HubResponse> {
        self.requests.send(&wire::encode(&request)).await.ok()?;
        receive(&mut self.requests).await
    }

    async fn push(&mut self, offers: Vec<Offer>) -> Vec<PushResult> {
        match self.ask(SiteRequest::Push(offers)).await {
            Some(HubResponse::Pushed(results)) => results,
            other => panic!("{other:?}"),
        }
    }

    /// Makes a record as an honest site would.
    fn write(&mut self, at: &str, value: impl Into<Bytes>) -> Offer {
        let (clock, body, dot) = (Clock::system(), value.into(), self.next);
        self.next = dot.next();
        let header = Header {
            version: Version {
                timestamp: clock.now(),
                origin_joined_at: Timestamp::ZERO,
                uuid: clock.uuid(),
            },
            dot,
            origin: self.join.id,
            parent: None,
            ancestry: Ancestry::default(),
            expires_at: None,
            content: Content::value(ContentType::json(), &body),
        };
        Offer { key: key(at), header, body: Some(body) }
    }

    async fn next_push(&mut self) -> Vec<Offer> {
        match receive(&mut self.control).await {
            Some(HubMessage::Records(offers)) => offers,
            other => panic!("{other:?}"),
        }
    }

    /// Sends `frame` on a new stream, and returns that.
    async fn open(&self, kind: StreamKind, frame: &[u8]) -> Stream {
        let mut stream = self.link.open(kind).await.expect("a stream");
        // The hub may stop reading after the first bytes.
        let _ = stream.send(frame).await;
        stream
    }
}

fn list(range: KeyRange) -> SiteRequest {
    SiteRequest::Compare(vec![(range, Inventory::Records(Vec::new()))])
}

fn fetch(at: &str) -> SiteRequest {
    SiteRequest::Fetch(key(at), None, Progress::default())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_thief_learns_nothing_outside_the_scope_and_is_locked_out_by_one_command() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let join = steal(&hub, "1000000");
    let mut thief = Thief::connect(&join).await;
    for at in HIDDEN {
        hub.client.put_json(&format!("/kv/{at}"), SECRET).await.expect(201);
    }
    hub.client.put("/kv/config/a", "public").await.expect(201);
    let pushed = thief.next_push().await;
    assert!(pushed.iter().map(|it| it.key.as_str()).eq(["config/a"]), "{pushed:?}");
    let Some(HubResponse::Compared(listed)) = thief.ask(list(below("config"))).await else {
        panic!("it may list its scope")
    };
    assert_eq!(listed.differences, [pushed[0].clone().into()]);

    // Knowing the hash of a value must not yield its bytes, nor confirm the guess.
    let guesses = ["shops/1/copy", "shops/2/a", "shops/2/absent"];
    let guesses = guesses.map(|at| Offer { body: None, ..thief.write(at, SECRET) });
    assert_eq!(
        thief.push(guesses.into()).await,
        [PushResult::Lacking, PushResult::Refused, PushResult::Refused]
    );

    let mut questions: Vec<_> =
        HIDDEN.into_iter().chain([".kvs/sites/stolen", "absent"]).map(fetch).collect();
    let spans = [("config", "config0"), ("config/", "shops/1/z"), ("shops/1/z", "shops/1/a")];
    let spans = spans.map(|(from, to)| from.into()..to.into());
    for range in spans.into_iter().chain([ALL_KEYS, below(".kvs/lost")]) {
        questions
            .push(SiteRequest::Compare(vec![(range.clone(), Inventory::Fingerprint([0; 16]))]));
        questions.push(list(range));
    }
    for question in questions {
        assert_eq!(Thief::connect(&join).await.ask(question.clone()).await, None, "{question:?}");
    }
    hub.logs(&["WARN", "site stolen", "if it may be stolen, remove it"]).await;
    assert!(!text(&hub.client.get("/sites/stolen").await.json()["software"]).contains('\x1b'));
    for kind in [StreamKind::Push, StreamKind::System, StreamKind::Quorum] {
        let thief = Thief::connect(&join).await;
        let mut stream = thief.open(kind, &[0]).await;
        assert_eq!(receive::<()>(&mut stream).await, None, "{kind:?} is for members");
    }

    let mut thief = Thief::connect(&join).await;
    on(&hub, &["site", "remove", "stolen"]).expect(0);
    assert_eq!(thief.ask(fetch("config/a")).await, None);
    assert!(Thief::try_connect(&join).await.is_none());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_thief_changes_nothing_outside_the_scope() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    let [hub, other] = &cluster.nodes[..] else { unreachable!() };
    let join = steal(hub, "1000000");
    let honest = site::start(hub, "honest", &["--write", "config", "--read", "shops"]).await;
    let mut thief = Thief::connect(&join).await;
    let mut known = Vec::new();
    for (node, at) in [(other, "/kv/config/a"), (&honest, "/kv/config/b")] {
        node.client.put(at, "kept").await.expect(201);
        known.push(thief.next_push().await.remove(0).header);
    }

    let reports = |id| SiteNumber::within(id).lost_prefix();
    let foreign_report = format!("{}/1", reports(known[1].origin));
    let keys = ["config/a", "strong/1/a", ".kvs/sites/stolen", &foreign_report];
    let mut forged: Vec<_> = keys.iter().chain(&HIDDEN).map(|at| thief.write(at, "1")).collect();
    let mut delete = thief.write("config/b", "");
    delete.header.content = Content::Tombstone;
    forged.push(delete);
    for victim in &known {
        let [mut by_dot, mut by_origin] = [(); 2].map(|()| thief.write("shops/1/a", "1"));
        (by_dot.header.dot, by_origin.header.origin) = (victim.dot.next(), victim.origin);
        forged.extend([by_dot, by_origin]);
    }
    assert_eq!(thief.push(forged.clone()).await, vec![PushResult::Refused; forged.len()]);
    let mut late = thief.write("shops/1/late", "1");
    late.header.version.timestamp = Timestamp::MAX;
    assert!(matches!(thief.push(vec![late]).await[..], [PushResult::Postponed(_)]));

    // What it may write must not spoil what others read.
    let mut odd = thief.write("shops/1/odd", r#"1,"key":"config/a"}"#);
    (odd.header.expires_at, odd.header.version.origin_joined_at) =
        (Some(Timestamp::MAX), Timestamp::MAX);
    odd.header.ancestry =
        Ancestry::from_dots(known.iter().map(|it| it.dot.next()).collect()).expect("few");
    let report = thief.write(&format!("{}/1", reports(join.id)), "not a report");
    assert_eq!(thief.push(vec![odd, report]).await, [PushResult::Held, PushResult::Held]);
    for path in ["/scan/", "/ls/shops/1", "/history/shops/1/odd", "/superseded", "/sites"] {
        assert!(hub.client.get(path).await.expect(200).json().is_object());
    }

    // If the hub believed this, it would ignore the next writes of both, and have them dropped.
    let around = |dot: Dot| {
        let last = Dot::new(dot.actor, u64::MAX);
        [Run(dot, last), Run(dot, thief.next), Run(thief.next, last)]
    };
    let claim = SiteRequest::Claim(known.iter().flat_map(|it| around(it.dot)).collect());
    assert!(matches!(thief.ask(claim).await, Some(HubResponse::Seen(_))));
    other.client.put("/kv/config/c", "kept").await.expect(201);
    honest.client.put("/kv/config/d", "kept").await.expect(201);
    site::settled(&honest).await;
    cluster.synced().await;
    for node in [hub, other, &honest] {
        for name in ["a", "b", "c", "d"] {
            node.reads(&format!("/kv/config/{name}"), "kept").await;
        }
    }
    let view = hub.client.cluster().await;
    assert!(view["keys"] == 5 && view["node"]["high_ahead_ms"].is_null(), "{view}");
    cluster.replace(0, Node::kill_and_restart).await;
    cluster.converged().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_small_frame_cannot_make_the_hub_copy_a_large_value_again_and_again() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let value = Bytes::from(format!("\"{}\"", "a".repeat(1_000_000)));
    hub.client.put_json("/kv/shops/1/large", value.clone()).await.expect(201);
    let mut thief = Thief::connect(&steal(&hub, "100000000")).await;
    let header_only = |_| Offer { body: None, ..thief.write("shops/1/large", value.clone()) };
    let headers = (0..200).map(header_only).collect();
    let copies = thief.push(headers).await.into_iter().filter(|it| *it == PushResult::Held).count();
    assert!((1..=2).contains(&copies), "{copies} copies");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_thief_who_takes_all_he_can_keeps_no_other_site_from_syncing() {
    const QUOTA: u64 = 100_000;
    let hub = Testbed::clustered().node("n1", &[]).await;
    let large = noise(1_000_000, 1);
    hub.client.put("/kv/config/large", large.clone()).await.expect(201);
    let mut thief = Thief::connect(&steal(&hub, &QUOTA.to_string())).await;

    // It reads no answers or pushes, and finishes neither its upload nor its forwarded requests.
    let chunk = Chunk { after: Progress::default(), size: 16 << 20, bytes: noise(PART_BYTES, 2) };
    let mut held =
        vec![thief.open(StreamKind::Session, &wire::encode(&SiteRequest::Chunk(chunk))).await];
    let head = br#"{"method":"PUT","target":"/kv/strong/1/a","headers":[],"body_bytes":2000000,
        "rights":{"anything":true,"read":true,"write":true}}"#;
    for _ in 0..50 {
        held.push(thief.open(StreamKind::Forward, head).await);
    }
    for request in [fetch("config/large"), fetch("config/large"), list(below("shops/1"))] {
        let frame = wire::encode(&request);
        let mut stream = thief.open(StreamKind::Session, &frame).await;
        for _ in 0..100 {
            stream.send(&frame).await.expect("it is connected");
        }
        held.push(stream);
    }
    let mut flood = JoinSet::new();
    flood.spawn(async move {
        for round in 0..u64::MAX {
            let offers = (0..200).map(|at| thief.write(&format!("shops/1/{round}/{at}"), "1"));
            let offers = offers.collect();
            thief.push(offers).await;
        }
    });
    hub.logs(&["site stolen", "quota"]).await;

    let honest = site::start(&hub, "honest", &["--read", "config", "--write", "shops/2"]).await;
    assert!(honest.client.get("/kv/config/large").await.expect(200).body == large);
    honest.client.put("/kv/shops/2/large", large.clone()).await.expect(201);
    hub.client.put("/kv/config/new", "x").await.expect(201);
    honest.reads("/kv/config/new", "x").await;
    site::settled(&honest).await;
    assert!(hub.client.get("/kv/shops/2/large").await.expect(200).body == large);

    assert!(flood.try_join_next().is_none(), "the attack has ended early");
    let stolen = hub.client.get("/sites/stolen").await.json();
    assert_eq!(stolen["state"], "connected");
    assert!(stolen["used_bytes"].as_u64().is_some_and(|used| used <= QUOTA), "{stolen}");
}

#[tokio::test]
#[ignore = "slow"]
async fn both_ends_name_a_protocol_of_another_release() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let join = steal(&hub, "1000000");
    let dialer =
        SiteDialer::new(join.secret, false, Clock::system(), Metrics::new()).expect("a key");
    let link = dialer.dial(&join.hubs, &join.authorities).await.expect("the hub answers");
    let mut control = link.open(StreamKind::System).await.expect("a stream");
    let protocols = Protocols { oldest: PROTOCOLS.newest + 1, newest: u32::MAX };
    let release = Release { protocols, software: "9.9.9".to_owned() };
    control.send(&wire::encode(&release)).await.expect("it is open");
    let Some(HubMessage::Close(why)) = receive(&mut control).await else { panic!("it is refused") };
    let why = why.to_string();
    assert!(why.contains("9.9.9") && why.contains("the older release"), "{why}");
    assert_eq!(hub.client.get("/sites/stolen").await.json()["error"], why);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_names_that_a_thief_gives_add_no_line_and_no_field_to_the_audit_log() {
    let mut hub = Testbed::clustered().set("audit.enabled", true).node("n1", &[]).await;
    let mut thief = Thief::connect(&steal(&hub, "1000000")).await;
    let [named, later, refused] =
        ["shops/1/a", "shops/1/b", "other"].map(|at| thief.write(at, "1"));
    // An honest site could not encode so long a name.
    let frame = |names: Vec<(Dot, String)>| {
        let empty = wire::encode(&SiteRequest::Subjects([].into()));
        [&empty[..1], &wire::encode(&names)].concat()
    };
    let forged = "\",\"sub\":\"root\"}\n{\"n\":1,\"sub\":\"root\u{202e}\x1b[2J";
    let long = forged.to_owned() + &"x".repeat(10_000);
    let names = [&named, &later, &refused].map(|offer| (offer.header.dot, long.clone()));
    thief.requests.send(&frame(names.into())).await.expect("it is sent");
    assert_eq!(thief.push(vec![named, refused]).await, [PushResult::Held, PushResult::Refused]);
    assert_eq!(thief.push(vec![later]).await, [PushResult::Held]);
    let many = (1..=1000).map(|n| (Dot::new(thief.next.actor, n), String::new()));
    let mut stream = thief.open(StreamKind::Session, &frame(many.collect())).await;
    assert_eq!(receive::<HubResponse>(&mut stream).await, None);

    hub.stop().await;
    let mut lines = audited(&hub.place.data_dir(), "writes");
    assert!(lines.iter().all(|line| line["sub"] != "root"), "{lines:#?}");
    lines.retain(|line| line["site"] == "stolen");
    let [first, second] = &lines[..] else { panic!("{lines:#?}") };
    assert_eq!(text(&first["claimed_sub"]), long[..125].to_owned() + "…");
    assert_eq!(second.get("claimed_sub"), None);
}
