//! Says where the node listens, and when it serves.

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::model::Member;

/// Logs that the ports are open. Returns the addresses and the id as text, for [`announce`]. They
/// are the bound addresses; the advertised ones may differ.
pub(super) fn listening(
    config: &Config,
    me: &Member,
    http: SocketAddr,
    bound: Option<(SocketAddr, SocketAddr)>,
) -> String {
    let mut line = format!("http={http}");
    if let Some((gossip, peer)) = bound {
        let _ = write!(line, " gossip={gossip} peer={peer}");
    }
    let _ = write!(line, " node={}", me.id);
    tracing::info!(name = %me.name, version = me.software, "listening {line}");
    let is_clear = config.http.tls.cert.is_none();
    if !http.ip().is_loopback() && config.auth.keys_dir.is_some() && is_clear {
        tracing::warn!(
            "tokens and values pass in the clear to {http}: whoever can listen on the way can use \
             them; set http.tls, or put a proxy that speaks HTTPS in front"
        );
    } else if !http.ip().is_loopback() && config.http.insecure {
        tracing::warn!(
            "http.insecure is set and nothing authenticates requests: everybody who reaches {http} \
             can read, write and delete all data; put a proxy that checks clients in front"
        );
    }
    line
}

/// Logs and prints the ready line once the node serves. It is the only line on stdout: scripts wait
/// for it and read the addresses. Runs until `stop`.
pub(super) async fn announce(
    addresses: String,
    mut syncing: watch::Receiver<bool>,
    stop: CancellationToken,
) {
    let serves = async { syncing.wait_for(|syncing| !syncing).await.is_ok() };
    if stop.run_until_cancelled(serves).await == Some(true) {
        tracing::info!("ready {addresses}");
        // on a thread, because the write blocks for as long as nobody reads a full pipe
        let printing = std::thread::Builder::new()
            .name("kvs-ready".to_owned())
            .spawn(move || print_ready(format!("ready {addresses}\n").as_bytes()));
        if let Err(error) = printing {
            tracing::warn!(%error, "cannot print the ready line; kvs serves without it");
        }
    }
    stop.cancelled().await;
}

/// Writes past the lock of the standard library's stdout, which the end of the process takes.
fn print_ready(line: &[u8]) {
    let stdout = std::io::stdout().as_fd().try_clone_to_owned();
    let printed = stdout.and_then(|stdout| std::fs::File::from(stdout).write_all(line));
    if let Err(error) = printed {
        tracing::debug!(%error, "nobody reads the ready line");
    }
}
