//! Measures what one changed file costs a site, and how soon every site runs it.
//!
//! `cargo bench --bench rollout` starts a hub, and a site and a follower for each shop. Bytes are
//! those of the IP packets in both directions, including the report. The time runs from the start of
//! `kvs apply` to the end of `kvs rollout`. All shops share this machine's cores and disk.
//!
//! - `KVS_BENCH_SITES` (50): number of shops
//! - `KVS_BENCH_FILES` (1000): number of files
//! - `KVS_BENCH_BYTES` (500): size of each

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod figure;
mod settings;

use std::time::{Duration, Instant};

use figure::figure;
use kvs_support as support;
use settings::number;
use support::client::noise;
use support::command::on;
use support::fleet::{Follower, Source};
use support::relay::Relay;
use support::{Testbed, site};

/// Lets the shops finish what an apply has left to do.
const REST: Duration = Duration::from_secs(20);

#[tokio::main]
async fn main() {
    let sites: u32 = number("KVS_BENCH_SITES", 50);
    let size: u32 = number("KVS_BENCH_BYTES", 500);
    let hub = Testbed::clustered().with_default_timers().node("n1", &[]).await;
    let link = Relay::to(hub.peer.expect("a peer port")).await;
    let source = Source::new(&[]);
    let write = |n: u64, seed| {
        source.write(
            &format!("conf.d/group-{}/location-{n}.conf", n % 10),
            noise(size as usize, seed),
        )
    };
    (0..number("KVS_BENCH_FILES", 1000)).for_each(|n| write(n, n));
    source.apply(&hub, &[]).expect(0);
    let mut shops = Vec::new();
    for n in 0..sites {
        let options =
            ["--read", "app", "--write", &format!("shops/{n}"), "--hub", &link.address.to_string()];
        let site = site::start(&hub, &format!("shop-{n}"), &options).await;
        let follower = Follower::start(
            &site,
            site.place.dir.join("files"),
            &["--check", "true", "--reload", "true"],
        );
        follower.logs("running").await;
        shops.push((follower, site));
    }
    let (mut seconds, mut bytes) = (Vec::new(), Vec::new());
    for round in 0..5 {
        tokio::time::sleep(REST).await;
        write(round, u64::MAX - round);
        let (began, before) = (Instant::now(), link.bytes());
        source.apply(&hub, &[]).expect(0);
        on(&hub, &["rollout", "app", "--wait", "5m"]).expect(0);
        seconds.push(began.elapsed().as_secs_f64());
        // The last acknowledgements count too.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let all = u32::try_from(link.bytes() - before).expect("less than 4 GB");
        bytes.push(f64::from(all / sites) - f64::from(size));
    }
    figure("Rollout of one changed file: bytes per site beyond the file", bytes);
    figure("Rollout of one changed file: until all sites run it, s", seconds);
}
