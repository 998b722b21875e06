//! Operating system integration: file descriptor limits, signals, systemd and the ready line.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::OptionFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::NodeError;
use crate::http;
use crate::ops::{Handles, Ops};
use kvs_core::model::Member;
use kvs_runtime::certificate::files::mode_if_not_private;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::{Config, LimitsConfig};

/// Descriptors reserved for standard streams, the runtime, listening sockets, DNS, database logs,
/// flushes, compactions, and connections that are about to be rejected.
const OTHER_FILES: u64 = 40 + http::SURPLUS_MAX as u64;
/// Bounds on the number of data files kept open. Each uses about 10 kB of memory. Other files are
/// opened on demand, so a low limit only affects speed.
const DATA_FILES_MIN: u64 = 32;
const DATA_FILES_MAX: u64 = 1024;
const CONNECTIONS_MIN: u64 = 8;

/// Returns the kernel's boot id, or a random id if it is unavailable.
pub(super) fn boot_id(clock: &Clock) -> String {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    boot.map_or_else(|_| clock.uuid().to_string(), |id| id.trim().to_owned())
}

/// Warns if other users can access `path`. `what` describes its contents.
pub(super) fn warn_if_accessible(path: &Path, what: &str) {
    if let Some(mode) = mode_if_not_private(path) {
        let path = path.display();
        tracing::warn!(
            "{path}: mode {mode:04o} lets other users access {what}; run `chmod -R go= {path}`"
        );
    }
}

/// Raises the open file limit to its maximum and lowers the connection limits to fit. Returns the
/// number of data files that may stay open, or an error if the limit is too low to run at all.
pub(super) fn budget_descriptors(limits: &mut LimitsConfig) -> Result<u32, NodeError> {
    let connections_wanted = limits.connections_max;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let limit = if raised.is_ok() { maximum } else { current };
    let data_files = split_descriptors(limit.unwrap_or(u64::MAX), limits)?;
    if limits.connections_max < connections_wanted {
        tracing::warn!(
            "limits.connections_max is {connections_wanted}, but the limit of {} open files \
             allows at most {} connections; raise the limit to {} (`ulimit -Hn`, systemd's \
             LimitNOFILE or Docker's `--ulimit nofile`), or lower limits.connections_max",
            limit.unwrap_or(u64::MAX),
            limits.connections_max,
            descriptors_needed(connections_wanted),
        );
    }
    Ok(data_files)
}

/// Allocates about a third of the descriptors to data files and the rest to connections.
fn split_descriptors(limit: u64, limits: &mut LimitsConfig) -> Result<u32, NodeError> {
    let needed = OTHER_FILES + DATA_FILES_MIN + CONNECTIONS_MIN;
    if limit < needed {
        let text = format!(
            "this process can only open {limit} files, but a node needs {needed}; raise the limit \
             (`ulimit -n`, systemd's LimitNOFILE or Docker's `--ulimit nofile`)"
        );
        return Err(NodeError::System(io::Error::other(text)));
    }
    let rest = limit - OTHER_FILES;
    let data_files = (rest / 3).clamp(DATA_FILES_MIN, DATA_FILES_MAX);
    let connections = usize::try_from(rest - data_files).unwrap_or(usize::MAX);
    let connections = connections.min(limits.connections_max);
    // Scale the per-address limit by the same factor.
    let per_address = limits.connections_per_address_max * connections / limits.connections_max;
    limits.connections_per_address_max = per_address.max(1);
    limits.connections_max = connections;
    Ok(u32::try_from(data_files).unwrap_or(u32::MAX))
}

/// Returns the file limit needed for `connections`, overestimating by at most one.
fn descriptors_needed(connections: usize) -> u64 {
    let connections = connections as u64;
    let data_files = connections.div_ceil(2).clamp(DATA_FILES_MIN, DATA_FILES_MAX);
    OTHER_FILES + connections + data_files
}

/// SIGTERM and SIGINT stop the node. SIGHUP reloads the certificates.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Signals {
    pub(super) fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGTERM or SIGINT, notifying `reload` of any SIGHUP in the meantime. Cancel-safe.
    pub(super) async fn await_stop(&mut self, reload: &[Arc<Notify>]) {
        loop {
            tokio::select! {
                biased;
                _ = self.terminate.recv() => return notify_systemd(&[NotifyState::Stopping]),
                _ = self.interrupt.recv() => return notify_systemd(&[NotifyState::Stopping]),
                _ = self.hang_up.recv() => {
                    tracing::info!(
                        "SIGHUP: reloading certificates; other settings need a restart"
                    );
                    for part in reload {
                        part.notify_one();
                    }
                }
            }
        }
    }
}

fn notify_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = notify(state) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}

/// Reports a reload as complete right away, since it doesn't interrupt service.
fn notify_reloaded() {
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        notify_systemd(&[NotifyState::Reloading, now]);
    }
    notify_systemd(&[NotifyState::Ready]);
}

/// Sends status updates and watchdog pings to systemd until `stop`.
///
/// Units that start after this one expect it to serve, so readiness follows the catch-up, which always
/// ends. It does not wait for the initial sync, which may never end and would block the boot.
pub(super) async fn report_status(ops: Arc<Ops>, reload: Arc<Notify>, stop: CancellationToken) {
    let Handles { syncing, catching_up, waits_for, .. } = ops.handles();
    let (mut syncing, mut catching_up) = (syncing.clone(), catching_up.clone());
    let mut waits_for = waits_for.clone();
    let mut is_ready = false;
    // Ping at half the timeout, as `sd_watchdog_enabled(3)` recommends.
    let alive = watchdog_enabled().map(|within| within / 2);
    loop {
        let is_catching_up = *catching_up.borrow_and_update();
        if !is_ready && !is_catching_up {
            is_ready = true;
            notify_systemd(&[NotifyState::Ready]);
        }
        let words = match (*syncing.borrow_and_update(), waits_for.borrow_and_update().as_str()) {
            _ if is_catching_up => "catching up with the other members".to_owned(),
            (false, _) => "serving".to_owned(),
            (true, "") => "waiting for the initial sync".to_owned(),
            (true, why) => format!("waiting for the initial sync: {why}"),
        };
        notify_systemd(&[NotifyState::Status(&words), NotifyState::Watchdog]);
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = reload.notified(), if is_ready => notify_reloaded(),
            // These channels are closed on a standalone node.
            Ok(()) = syncing.changed() => {}
            Ok(()) = catching_up.changed() => {}
            Ok(()) = waits_for.changed() => {}
            Some(()) = OptionFuture::from(alive.map(tokio::time::sleep)) => {}
        }
    }
}

/// Logs the bound addresses and the node id, and returns the same text for [`announce_ready`].
pub(super) fn log_addresses(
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
    tracing::info!("the page is at http{}://{}/ui/", if is_clear { "" } else { "s" }, me.http);
    if !http.ip().is_loopback() && config.auth.keys_dir.is_some() && is_clear {
        tracing::warn!(
            "tokens and values are sent to {http} in the clear and can be intercepted; set \
             http.tls or use an HTTPS proxy"
        );
    } else if !http.ip().is_loopback() && config.http.insecure {
        tracing::warn!(
            "http.insecure is set, so anyone who can reach {http} has the permissions in \
             --anonymous-scopes; put an authenticating proxy in front of this node"
        );
    }
    let auth = &config.auth;
    let grants_all = auth.allow_anonymous_read || auth.allow_anonymous_write;
    if auth.keys_dir.is_none() && auth.anonymous_scopes.as_deref() == Some("") && !grants_all {
        tracing::info!(
            "programs and browsers get no data from {http}; to admit them, grant permissions with \
             --anonymous-scopes (KVS_ANONYMOUS_SCOPES), or set auth.keys_dir and give them tokens"
        );
    }
    if let Some(warning) = config.open_member_warning() {
        tracing::warn!("{warning}");
    }
    line
}

/// Prints the ready line once the node is serving, then waits for `stop`. This is the only output
/// on stdout, and scripts parse it, so a restart within the process only logs it.
pub(super) async fn announce_ready(
    addresses: String,
    ops: Arc<Ops>,
    has_announced: Arc<AtomicBool>,
    stop: CancellationToken,
) {
    let Handles { syncing, catching_up, .. } = ops.handles();
    let ends = async |wait: &watch::Receiver<bool>| wait.clone().wait_for(|it| !it).await.is_ok();
    let serves = async { ends(syncing).await && ends(catching_up).await };
    if stop.run_until_cancelled(serves).await == Some(true) {
        tracing::info!("ready {addresses}");
        if has_announced.swap(true, Ordering::Relaxed) {
            return stop.cancelled().await;
        }
        // Use a thread, because writing to a full pipe can block indefinitely.
        let printing = std::thread::Builder::new()
            .name("kvs-ready".to_owned())
            .spawn(move || print_ready(format!("ready {addresses}\n").as_bytes()));
        if let Err(error) = printing {
            tracing::warn!(%error, "cannot print the ready line; serving anyway");
        }
    }
    stop.cancelled().await;
}

/// Bypasses the standard library's stdout lock, which is needed at process exit.
fn print_ready(line: &[u8]) {
    let stdout = std::io::stdout().as_fd().try_clone_to_owned();
    let printed = stdout.and_then(|stdout| std::fs::File::from(stdout).write_all(line));
    if let Err(error) = printed {
        tracing::debug!(%error, "cannot write the ready line");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(limit: u64, connections_max: usize) -> Result<(u32, usize), NodeError> {
        let mut limits = LimitsConfig { connections_max, ..Config::defaults().unwrap().limits };
        Ok((split_descriptors(limit, &mut limits)?, limits.connections_max))
    }

    #[test]
    fn connections_get_the_descriptors_that_storage_does_not_need() {
        let shared = |limit, wanted| split(limit, wanted).unwrap();
        assert_eq!(shared(u64::MAX, 16_384), (1024, 16_384));
        assert_eq!(shared(1024, 16_384), (306, 614));
        assert_eq!(shared(1024, 100), (306, 100));
        assert_eq!(shared(256, 1024), (50, 102));
        assert_eq!(shared(144, 1024), (32, 8));
        let refused = split(143, 1).unwrap_err().to_string();
        assert!(refused.contains("143") && refused.contains("144"), "{refused}");
    }

    #[test]
    fn the_recommended_descriptor_limit_is_just_enough() {
        for wanted in [16, 17, 64, 65, 100, 1024, 2048, 2049, 16_384] {
            let limit = descriptors_needed(wanted);
            assert_eq!(split(limit, wanted).unwrap().1, wanted);
            let less = split(limit - 2, wanted).map_or(0, |(_, connections)| connections);
            assert!(less < wanted, "{wanted}");
        }
    }
}
