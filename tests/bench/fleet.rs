//! Measures three hubs with a large fleet.
//!
//! The hubs are processes. The sites run in this one, each with a store in memory and its own QUIC
//! socket. `tests/long.sh bench fleet` runs a release build, and `cargo test --bench fleet` a debug
//! build.
//! Either fails if a figure misses its target.
//!
//! - `KVS_BENCH_SITES` (10000): number of sites
//! - `KVS_BENCH_SECONDS` (60): how long the hubs idle

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod load;
mod settings;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kvs_cluster::peer::{SiteDialer, site_key};
use kvs_cluster::site::{Site, SiteParts};
use kvs_core::model::{ContentType, Key};
use kvs_core::proto::site::Join;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::memory::Memory;
use kvs_store::{Change, Lifetime, Settings, Store, Write};
use kvs_support as support;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use settings::number;
use support::Node;
use support::client::text;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The number of keys that all sites read.
const SHARED_KEYS: usize = 100;
/// How many sites start at once. They all share this process, and its cores with the hubs.
const WAVE: usize = 1000;
const CHANGES: usize = 5;
/// Enough to fill the window of a site's stream.
const FILE_BYTES: usize = 320_000;
const PATIENCE: Duration = Duration::from_secs(300);

struct Shop {
    store: Store,
    site: Site,
}

impl Shop {
    fn start(join: Join) -> Self {
        let (clock, metrics) = (Clock::system(), Metrics::new());
        let settings = Settings {
            site: Some(join.id),
            cluster: Some(join.cluster),
            merkle_key: join.merkle_key(),
            feed_entries_max: 64,
            ..Settings::default()
        };
        let opened =
            Store::open(Arc::new(Memory::default()), clock.clone(), metrics.clone(), &settings);
        let (store, writer) = opened.expect("an empty engine");
        tokio::spawn(writer.run(|_| std::future::ready(())));
        let dialer = SiteDialer::new(join.secret, false, clock.clone(), metrics.clone());
        let (site, runner) = Site::new(SiteParts {
            store: store.clone(),
            join,
            dialer: Arc::new(dialer.expect("a valid key")),
            clock,
            metrics,
            settings: Config::defaults().expect("valid defaults").sync,
            software: "fleet".to_owned(),
            syncing: watch::Sender::new(true),
            waits_for: watch::Sender::default(),
        });
        tokio::spawn(runner.run(CancellationToken::new()));
        Self { store, site }
    }

    fn is_up_to_date(&self) -> bool {
        let status = self.site.status();
        status.is_connected && status.is_up_to_date && self.store.site().unsent() == 0
    }
}

async fn add_site(hub: &Node, number: usize) -> Join {
    let secret = Clock::system().random();
    let key = site_key(&secret).to_string();
    let body = json!({"public_key": key, "read": ["config"], "write": [format!("shops/{number}")]});
    let added = hub.client.put_json(&format!("/sites/shop-{number}"), body.to_string()).await;
    let prefix = text(&added.expect(201).json()["join_prefix"]);
    Join::parse(&(prefix + &BASE64_URL_SAFE_NO_PAD.encode(secret))).expect("a join string")
}

async fn until_all(shops: &[Shop], is_done: impl Fn(&Shop) -> bool) {
    let began = Instant::now();
    for shop in shops {
        while !is_done(shop) {
            assert!(began.elapsed() < PATIENCE, "a site is stuck: {:?}", shop.site.status());
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Writes a new key on the hub, and returns the seconds until every site has it.
async fn spread(hub: &Node, shops: &[Shop], name: &str) -> f64 {
    spread_value(hub, shops, name, load::VALUE.into()).await
}

async fn spread_value(hub: &Node, shops: &[Shop], name: &str, value: Vec<u8>) -> f64 {
    let (began, key) = (Instant::now(), Key::parse(&format!("config/{name}")).expect("a key"));
    hub.client.put(&format!("/kv/{key}"), value).await.expect(201);
    until_all(shops, |shop| shop.store.head_now(&key).is_ok_and(|it| it.is_some())).await;
    began.elapsed().as_secs_f64()
}

async fn write_on_each(shops: &[Shop]) {
    for (number, shop) in shops.iter().enumerate() {
        let key = Key::parse(&format!("shops/{number}/sale")).expect("a key");
        let change = Change::put(ContentType::text(), load::VALUE.into(), Lifetime::Unbounded);
        let write = Write { key, change, conditions: Vec::new(), uuid: None };
        shop.store.write(write).await.expect("it is in the scope");
    }
    until_all(shops, Shop::is_up_to_date).await;
}

/// Prints a figure, and returns whether it meets its target.
fn row(what: &str, value: f64, unit: &str, most: f64) -> bool {
    let verdict = if value <= most { "ok" } else { "MISSED" };
    println!("{what:<52} {value:>7.2} {unit:<2}  at most {most:>3} {unit:<2}  {verdict}");
    value <= most
}

#[tokio::main]
async fn main() -> ExitCode {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("more descriptors");
    let count = number("KVS_BENCH_SITES", 10_000);
    let home = support::Testbed::clustered().with_default_timers().guarded();
    let mut cluster = home.cluster(3).await;
    let hub = &cluster.nodes[0];
    for number in 0..SHARED_KEYS {
        spread(hub, &[], &number.to_string()).await;
    }
    let alone = hub.memory_now();
    let mut joins = Vec::new();
    for number in 0..count {
        joins.push(add_site(hub, number).await);
    }
    cluster.converged().await;

    let began = Instant::now();
    let mut shops = Vec::new();
    for wave in joins.chunks(WAVE) {
        shops.extend(wave.iter().cloned().map(Shop::start));
        until_all(&shops, Shop::is_up_to_date).await;
    }
    println!("{count} new sites have their {SHARED_KEYS} keys after {:.1?}", began.elapsed());
    let began = Instant::now();
    write_on_each(&shops).await;
    cluster.converged().await;
    println!("the hubs have a write from each after {:.1?}", began.elapsed());
    assert_eq!(hub.client.cluster().await["keys"], SHARED_KEYS + count);

    let (began, used) = (Instant::now(), load::cpu(&[hub.pid()]));
    sleep(load::span(60.0)).await;
    let share = (load::cpu(&[hub.pid()]) - used) / began.elapsed().as_secs_f64();
    let mut is_met = row("an idle hub's share of a core", 100.0 * share, "%", 33.0);
    let hubs: Vec<_> = cluster.nodes.iter().map(Node::pid).collect();
    let pushed = cluster.metric("kvs_push_records_total", &[]).await;
    let mut slowest = 0.0_f64;
    for change in 0..CHANGES {
        let cpu = || [load::cpu(&hubs), load::cpu(&[std::process::id()])];
        let before = cpu();
        let seconds = spread(hub, &shops, &format!("change-{change}")).await;
        let [hubs, sites] = [0, 1].map(|at| cpu()[at] - before[at]);
        println!("a change took {seconds:.2} s; CPU: hubs {hubs:.2} s, sites {sites:.2} s");
        slowest = slowest.max(seconds);
    }
    let pushed = cluster.metric("kvs_push_records_total", &[]).await - pushed;
    println!("meanwhile, the hubs have pushed {pushed} records to each other");
    is_met &= row(&format!("a change reaches all (slowest of {CHANGES})"), slowest, "s", 5.0);

    let began = Instant::now();
    cluster.nodes.pop().expect("three hubs").kill();
    spread(&cluster.nodes[0], &shops, "moved").await;
    until_all(&shops, Shop::is_up_to_date).await;
    is_met &= row("all are back after a hub has died", began.elapsed().as_secs_f64(), "s", 120.0);
    let peak = cluster.nodes.iter().map(Node::memory_peak).max().expect("two hubs");
    let more = peak.saturating_sub(alone) as f64 / 1e6;
    is_met &= row("a surviving hub's additional memory, at its peak", more, "MB", 500.0);

    let file = (0..FILE_BYTES / 32).flat_map(|_| Clock::system().random::<32>()).collect();
    let seconds = spread_value(&cluster.nodes[0], &shops, "file", file).await;
    let after = cluster.nodes.iter().map(Node::memory_peak).max().expect("two hubs");
    let more = after.saturating_sub(peak) as f64 / 1e6;
    println!(
        "a file of {FILE_BYTES} bytes took {seconds:.1} s, and raised that peak by {more:.0} MB"
    );
    if is_met { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
