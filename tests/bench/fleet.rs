//! Measures one hub with a large fleet.
//!
//! The hub is a process. The sites run in this one, each with a store in memory and its own QUIC
//! socket. `tests/long.sh bench fleet` runs a release build, and `cargo test --bench fleet` a debug
//! build.
//! Either fails if a figure misses its target.
//!
//! - `KVS_BENCH_SITES` (1000): number of sites
//! - `KVS_BENCH_SECONDS` (60): how long the hub idles

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod load;
mod settings;
#[path = "../support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the integration tests use the rest")]
mod support;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvs_cluster::peer::SiteDialer;
use kvs_cluster::site::{Site, SiteParts};
use kvs_core::model::{ContentType, Key};
use kvs_core::proto::site::Join;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::memory::Memory;
use kvs_store::{Change, Lifetime, Settings, Store, Write};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use settings::number;
use support::Node;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The number of keys that all sites read.
const SHARED_KEYS: usize = 100;
const CHANGES: usize = 5;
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
            digest_key: join.digest_key(),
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

fn add_site(hub: &Node, number: usize) -> Join {
    let (name, prefix) = (format!("shop-{number}"), format!("shops/{number}"));
    let added = support::site::add(hub, &name, &["--read", "config", "--write", &prefix]);
    Join::parse(&added).expect("a join string")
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
    let (began, key) = (Instant::now(), Key::parse(&format!("config/{name}")).expect("a key"));
    hub.client.put(&format!("/kv/{key}"), load::VALUE).await.expect(201);
    until_all(shops, |shop| shop.store.head(&key).is_ok_and(|it| it.is_some())).await;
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
    let count = number("KVS_BENCH_SITES", 1000);
    let home =
        support::Site::clustered().set("gossip.probe_period", "1s").set("sync.interval", "10s");
    let mut hub = home.node("hub", &[]).await;
    for number in 0..SHARED_KEYS {
        spread(&hub, &[], &number.to_string()).await;
    }
    let alone = hub.memory_now();
    let joins: Vec<_> = (0..count).map(|number| add_site(&hub, number)).collect();

    let began = Instant::now();
    let shops: Vec<_> = joins.into_iter().map(Shop::start).collect();
    until_all(&shops, Shop::is_up_to_date).await;
    println!("{count} new sites have their {SHARED_KEYS} keys after {:.1?}", began.elapsed());
    let began = Instant::now();
    write_on_each(&shops).await;
    println!("the hub has a write from each after {:.1?}", began.elapsed());
    assert_eq!(hub.client.cluster().await["keys"], SHARED_KEYS + count);

    let (began, used) = (Instant::now(), load::cpu(&[hub.pid()]));
    sleep(load::span(60.0)).await;
    let share = (load::cpu(&[hub.pid()]) - used) / began.elapsed().as_secs_f64();
    let mut is_met = row("the idle hub's share of a core", 100.0 * share, "%", 10.0);
    let mut slowest = 0.0_f64;
    for change in 0..CHANGES {
        slowest = slowest.max(spread(&hub, &shops, &format!("change-{change}")).await);
    }
    is_met &= row(&format!("a change reaches all (slowest of {CHANGES})"), slowest, "s", 2.0);

    let peak = hub.memory_peak();
    let began = Instant::now();
    hub = hub.kill_and_restart().await;
    spread(&hub, &shops, "restarted").await;
    until_all(&shops, Shop::is_up_to_date).await;
    is_met &=
        row("all are back after a kill and a restart", began.elapsed().as_secs_f64(), "s", 60.0);
    let more = peak.max(hub.memory_peak()).saturating_sub(alone);
    is_met &= row("the hub's additional memory, at its peak", more as f64 / 1e6, "MB", 300.0);
    if is_met { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
