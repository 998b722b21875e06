//! Measures the memory and disk space that each store uses for JSON documents of 1 kB.
//!
//! Each document is written once, and then read on every node. The sizes are sums over the nodes.

use std::path::Path;
use std::time::Duration;

use walkdir::os::unix::MetadataExt as _;

use futures_util::future::join_all;

use super::figure::figure;
use super::fill::order;
use super::lines::Speaker;
use super::servers::{self, Protocol, Server};
use super::support::node::memory_bytes;
use super::{consul, load};

const DOCUMENTS: u64 = 200_000;

pub async fn run() {
    let mut servers = servers::clusters(Duration::ZERO).await;
    servers.extend(consul::start(&servers[0]).await);
    servers.extend(servers::valkey().await);
    for server in servers {
        server.turn(for_each_key(&server, None)).await;
        // Valkey has all its data in memory anyway.
        if server.protocol != Protocol::Valkey {
            for node in 0..3 {
                server.turn(for_each_key(&server, Some(node))).await;
            }
        }
        let memory = |field| server.processes.iter().map(|it| memory_bytes(*it, field)).sum();
        let sizes: [(_, u64); 3] = [
            ("Memory", memory("VmRSS:")),
            ("Memory without mapped files", memory("RssAnon:")),
            ("Disk space", server.dirs.iter().map(|dir| disk_bytes(dir)).sum()),
        ];
        for (name, bytes) in sizes {
            figure(&format!("{name} for documents, MB: {}", server.name), [bytes as f64 / 1e6]);
        }
    }
}

/// Reads all documents on the node `reading`, or else writes them through all nodes.
async fn for_each_key(server: &Server, reading: Option<u32>) {
    let client = async |client| {
        let mut speaker = Speaker::open(server, reading.unwrap_or(client)).await;
        for n in (u64::from(client)..DOCUMENTS).step_by(load::clients() as usize) {
            let key = format!("orders/{}", load::scattered(n, DOCUMENTS));
            match reading {
                Some(_) => while !speaker.get(&key).await {},
                None => while !speaker.put_json(&key, &order()).await {},
            }
        }
    };
    join_all((0..load::clients()).map(client)).await;
}

/// Counts allocated blocks, as `du` does.
pub fn disk_bytes(dir: &Path) -> u64 {
    let files = walkdir::WalkDir::new(dir).into_iter();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks() * 512)).sum()
}
