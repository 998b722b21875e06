//! Sites that download large values must not exhaust their hub, or keep each other waiting.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use kvs_cluster::peer::Stream;
use kvs_core::proto::site::HubResponse;
use kvs_core::proto::wire;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::client::noise;
use crate::support::relay::{Link, Relay};
use crate::support::thief::Thief;
use crate::support::{Node, SOON, Testbed, scale, site};

/// Returns the next piece of a value, or `None` at its end.
async fn next_chunk(stream: &mut Stream) -> Option<Vec<u8>> {
    let frame = timeout(SOON, stream.receive()).await.expect("the hub goes on sending");
    match wire::decode(&frame.expect("the connection holds").expect("a frame")) {
        Ok(HubResponse::Chunk(chunk)) => Some(chunk.bytes.to_vec()),
        Ok(HubResponse::Fetched(_)) => None,
        other => panic!("{other:?}"),
    }
}

fn add_site(hub: &Node, number: usize, address: SocketAddr) -> String {
    site::add(hub, &format!("shop-{number}"), &["--read", "files", "--hub", &address.to_string()])
}

async fn put_file(hub: &Node, number: usize, bytes: usize) {
    hub.client.put(&format!("/kv/files/{number}"), noise(bytes, number as u64)).await.expect(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stalled_sites_that_hold_all_the_memory_keep_no_other_from_downloading() {
    const STALLED: usize = 4;
    const BYTES: usize = 3_000_000;
    let hub = Testbed::clustered().node("n1", &[]).await;
    let address = hub.peer.expect("it is clustered");
    let mut stalled = Vec::new();
    for number in 0..STALLED {
        put_file(&hub, number, 16 << 20).await;
        let site = Thief::connect(&add_site(&hub, number, address)).await;
        let mut stream = site.fetch(&format!("files/{number}")).await;
        next_chunk(&mut stream).await.expect("the download begins");
        stalled.push((site, stream));
    }
    put_file(&hub, STALLED, BYTES).await;
    let site = Thief::connect(&add_site(&hub, STALLED, address)).await;
    let key = format!("files/{STALLED}");
    let (mut stream, mut value) = (site.fetch(&key).await, Vec::new());
    while let Some(chunk) = next_chunk(&mut stream).await {
        value.extend(chunk);
    }
    assert!(value == noise(BYTES, STALLED as u64), "{} bytes have arrived", value.len());
    for (_, stream) in &mut stalled {
        for _ in 0..64 {
            next_chunk(stream).await.expect("it was connected all along");
        }
    }

    // The pieces of two values must never be joined.
    let mut stream = site.fetch(&key).await;
    let mut value = next_chunk(&mut stream).await.expect("the download begins");
    hub.client.put(&format!("/kv/{key}"), noise(BYTES, 99)).await.expect(200);
    while let Some(chunk) = next_chunk(&mut stream).await {
        value.extend(chunk);
    }
    assert!(noise(BYTES, STALLED as u64).starts_with(&value));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_memory_of_a_hub_levels_off_as_more_sites_download() {
    const BYTES: usize = 1_000_000;
    /// More than the hub can hold whole values for.
    const FIRST: usize = 100;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("more descriptors");
    let more = 100 * scale();
    let link = Link {
        bytes_per_second: Some(100_000 / 8),
        delay_min: Duration::from_millis(35),
        ..Link::default()
    };
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let mut shops = Vec::new();
    for number in 0..FIRST + more {
        put_file(&hub, number, BYTES).await;
        let relay = Relay::to(hub.peer.expect("it is clustered")).await;
        shops.push((add_site(&hub, number, relay.address), relay));
    }
    for (what, is_shared) in [("a file each", false), ("a shared file", true)] {
        // The memory that earlier work has freed would hide the growth.
        hub = hub.kill_and_restart().await;
        let mut downloads = JoinSet::new();
        let mut used = Vec::new();
        for wave in [0..FIRST, FIRST..FIRST + more] {
            let begun = futures_util::stream::iter(wave).map(async |number| {
                let (join, relay) = &shops[number];
                let site = Thief::connect(join).await;
                relay.set(link);
                let file = if is_shared { 0 } else { number };
                (site.fetch(&format!("files/{file}")).await, site)
            });
            let streams: Vec<_> = begun.buffer_unordered(32).collect().await;
            for (mut stream, site) in streams {
                for _ in 0..3 {
                    next_chunk(&mut stream).await.expect("every site makes progress");
                }
                downloads.spawn(async move {
                    while next_chunk(&mut stream).await.is_some() {}
                    drop(site);
                });
            }
            used.push(hub.memory_now());
        }
        let each = used[1].saturating_sub(used[0]) / more as u64;
        println!(
            "{what}: {} MiB with {FIRST} sites, and {each} bytes for each more",
            used[0] >> 20
        );
        assert!(each < 320_000, "{what} takes {each} bytes for each site");
    }
}
