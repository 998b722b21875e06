//! Measures latency and rejections at a sustainable write rate and under overload.
//!
//! `cargo bench --bench overload` sends requests on a fixed schedule and counts any wait for a free
//! connection as latency, which avoids coordinated omission.
//!
//! - `KVS_BENCH_SECONDS` (5): duration of each measurement
//! - `KVS_BENCH_CONNECTIONS` (2000): number of connections
//! - `KVS_BENCH_FACTOR` (3): overload as a multiple of the sustainable rate
//! - `KVS_BENCH_BYTES` (8192): value size. With small values, the clients become the bottleneck.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod load;
mod settings;

use std::time::Duration;

use kvs_support as support;
use load::{Target, repeaters, run};
use settings::number;

/// Warm-up time for each rate, since the node queues short bursts.
const SETTLES: Duration = Duration::from_secs(1);
/// Number of keys to cycle through.
const KEYS: u64 = 2000;

#[tokio::main]
async fn main() {
    let span = load::span(5.0);
    let bytes = number("KVS_BENCH_BYTES", 8192);
    let put = move |n: u64| {
        let mut value = vec![0; bytes];
        value.iter_mut().zip(n.to_le_bytes()).for_each(|(to, byte)| *to = byte);
        ("PUT", format!("/kv/k/{}", n % KEYS), String::new(), value)
    };
    let node = load::alone().node("n1", &[]).await;
    let target = Target::of(&node);
    let mut few = repeaters(&target, load::clients(), put).await;
    load::warm_up(&mut few, SETTLES, KEYS * load::VERSIONS).await;
    let most = run(&mut few, span, None).await.rate();
    println!("puts of clients that wait for their answers: {most:.0}/s");
    let mut writers = repeaters(&target, number("KVS_BENCH_CONNECTIONS", 2000), put).await;
    let mut probes = repeaters(&target, 8, |_| load::get("/health/ready".into())).await;
    // Above two thirds of the peak, the node occasionally falls behind the schedule.
    let sustained = (most * 2.0 / 3.0) as u32;
    for rate in [sustained, sustained * number("KVS_BENCH_FACTOR", 3)] {
        run(&mut writers, SETTLES, Some(rate)).await;
        let (puts, health) =
            tokio::join!(run(&mut writers, span, Some(rate)), run(&mut probes, span, Some(50)));
        assert!(health.rejected() == 0.0, "the node is ready");
        println!(
            "{rate}/s sent: {:.0}/s accepted, p50 {:.1?}, p99 {:.1?}; {:.0}/s rejected; \
             /health/ready p99 {:.1?}",
            puts.rate(),
            puts.percentile(50.0),
            puts.percentile(99.0),
            puts.rejected(),
            health.percentile(99.0)
        );
    }
}
