//! The metrics of one moment: they are made for each answer and counted nowhere, so that none stays
//! of a peer that is gone.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

/// What a node shows of one moment.
#[derive(Clone, Debug, Default)]
pub struct NodeFigures {
    /// How many writes of this node no other member has seen; `None` while that is unknown.
    pub unreplicated: Option<u64>,
    /// Whether `/health/ready` says so.
    pub is_ready: bool,
    /// Whether all alive members hold the same; `None` while that is unknown.
    pub has_converged: Option<bool>,
    /// The other members.
    pub peers: Vec<PeerFigures>,
    /// What the files of the data take.
    pub used_bytes: Option<u64>,
    /// How many changes the feed keeps, and their bytes.
    pub feed: (u64, u64),
    /// How many lines of the audit log are not in its files yet, where there is one.
    pub uncopied_lines: Option<u64>,
    /// When the latest backup was made, in seconds since the Unix epoch; 0 without one, `None`
    /// where there is no directory for them.
    pub backup_at: Option<f64>,
    /// The storage engine, where it tells.
    pub engine: Option<EngineFigures>,
}

/// One peer at one moment.
#[derive(Clone, Debug, Default)]
pub struct PeerFigures {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Whether gossip shows it alive and this node reaches it.
    pub is_up: bool,
    /// How old the oldest write is, in seconds, that was pushed and is not confirmed.
    pub lag: Option<f64>,
    /// When the latest session ended, in seconds since the Unix epoch.
    pub synced_at: Option<f64>,
    /// How far its clock is ahead, in seconds.
    pub clock_skew: Option<f64>,
}

/// What a storage engine tells of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineFigures {
    /// Blocks that reads found in the cache, and those that they did not.
    pub cache_hits: u64,
    /// See `cache_hits`.
    pub cache_misses: u64,
    /// The bytes in the cache.
    pub cache_bytes: u64,
    /// The bytes of writes that are in no table file yet.
    pub buffer_bytes: u64,
    /// The table files that no compaction has merged yet.
    pub level0_files: u64,
    /// The bytes that compactions still have to rewrite, about.
    pub pending_compaction_bytes: u64,
    /// How long writes were held up, in microseconds.
    pub stalled_micros: u64,
    /// Whether writes are stopped now.
    pub is_stopped: bool,
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: f64) {
    registry.register(name, help, ConstGauge::new(value));
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating-point numbers")]
fn number(value: u64) -> f64 {
    value as f64
}

impl NodeFigures {
    pub(super) fn registry(&self) -> Registry {
        let mut registry = Registry::default();
        process(&mut registry);
        let prefixed = registry.sub_registry_with_prefix("kvs");
        self.register(prefixed);
        if let Some(engine) = &self.engine {
            engine.register(prefixed);
        }
        registry
    }

    fn register(&self, registry: &mut Registry) {
        let build: Family<[(&'static str, &'static str); 1], Gauge> = Family::default();
        build.get_or_create(&[("version", env!("KVS_VERSION"))]).set(1);
        registry.register("build_info", "1, with the version of this node", build);
        let ready = f64::from(self.is_ready);
        gauge(registry, "ready", "1 while this node serves reads and writes", ready);
        if let Some(converged) = self.has_converged {
            let help = "1 while all alive members hold the same; missing while that is unknown";
            gauge(registry, "converged", help, f64::from(converged));
        }
        if let Some(writes) = self.unreplicated {
            let help = "Acknowledged writes of this node that no other member has seen; missing \
                        while that is unknown";
            gauge(registry, "unreplicated_writes", help, number(writes));
        }
        if let Some(bytes) = self.used_bytes {
            gauge(registry, "storage_used_bytes", "What the files of the data take", number(bytes));
        }
        let (changes, bytes) = self.feed;
        gauge(registry, "feed_changes", "Changes that the feed keeps for watches", number(changes));
        gauge(registry, "feed_bytes", "What the feed takes on the disk", number(bytes));
        if let Some(lines) = self.uncopied_lines {
            let help = "Lines of the audit log that are not in its files yet; they grow while the \
                        files cannot be written";
            gauge(registry, "audit_uncopied_lines", help, number(lines));
        }
        if let Some(at) = self.backup_at {
            let help = "When the latest backup was made, since the Unix epoch; 0 without one";
            gauge(registry, "backup_timestamp_seconds", help, at);
        }
        let mut per_peer = |name: &str, help: &str, value: fn(&PeerFigures) -> Option<f64>| {
            let family: Family<[(&str, String); 2], Gauge<f64, AtomicU64>> = Family::default();
            for peer in &self.peers {
                if let Some(value) = value(peer) {
                    let labels = [("member", peer.id.clone()), ("name", peer.name.clone())];
                    family.get_or_create(&labels).set(value);
                }
            }
            registry.register(name, help, family);
        };
        per_peer("peer_up", "1 if the member is alive and reachable", |peer| {
            Some(peer.is_up.into())
        });
        let help =
            "Age of the oldest unconfirmed write pushed to the member; absent if unreachable";
        per_peer("replication_lag_seconds", help, |peer| peer.lag);
        let help = "Unix time of the last completed session with the member";
        per_peer("peer_synced_timestamp_seconds", help, |peer| peer.synced_at);
        let help = "How far the member's clock is ahead of this node's";
        per_peer("peer_clock_skew_seconds", help, |peer| peer.clock_skew);
    }
}

impl EngineFigures {
    fn register(&self, registry: &mut Registry) {
        let reads = "Blocks that reads looked for in the cache, by whether it had them";
        let cache: Family<[(&'static str, &'static str); 1], Counter> = Family::default();
        cache.get_or_create(&[("found", "yes")]).inc_by(self.cache_hits);
        cache.get_or_create(&[("found", "no")]).inc_by(self.cache_misses);
        registry.register("engine_cache_reads", reads, cache);
        gauge(registry, "engine_cache_bytes", "Data in the cache", number(self.cache_bytes));
        let help = "Writes that are in no table file yet";
        gauge(registry, "engine_buffer_bytes", help, number(self.buffer_bytes));
        let help = "Table files that no compaction has merged yet; many of them stall writes";
        gauge(registry, "engine_level0_files", help, number(self.level0_files));
        let help = "Data that compactions still have to rewrite, about";
        gauge(
            registry,
            "engine_pending_compaction_bytes",
            help,
            number(self.pending_compaction_bytes),
        );
        let help = "1 while compactions are so far behind that writes are stopped";
        gauge(registry, "engine_writes_stopped", help, f64::from(self.is_stopped));
        let stalled = ConstCounter::new(number(self.stalled_micros) / 1e6);
        let help = "Time for which compactions that were behind held up writes";
        registry.register("engine_stalled_seconds", help, stalled);
    }
}

/// What the system tells of this process, under the names that Prometheus gives these.
fn process(registry: &mut Registry) {
    let Ok(me) = procfs::process::Process::myself() else { return };
    if let Ok(stat) = me.stat() {
        let ticks = number(procfs::ticks_per_second());
        let spent = ConstCounter::new(number(stat.utime + stat.stime) / ticks);
        let help = "Processor time of this process, in user and system mode";
        registry.register("process_cpu_seconds", help, spent);
        let resident = number(stat.rss) * number(procfs::page_size());
        gauge(registry, "process_resident_memory_bytes", "Memory in use", resident);
        let reserved = "Memory that this process has reserved";
        gauge(registry, "process_virtual_memory_bytes", reserved, number(stat.vsize));
        if let Ok(boot) = procfs::boot_time_secs() {
            let started = number(boot) + number(stat.starttime) / ticks;
            let help = "When this process started, since the Unix epoch";
            gauge(registry, "process_start_time_seconds", help, started);
        }
    }
    if let Ok(count) = me.fd_count() {
        gauge(registry, "process_open_fds", "Open file descriptors", number(count as u64));
    }
    if let Ok(limits) = me.limits()
        && let procfs::process::LimitValue::Value(most) = limits.max_open_files.soft_limit
    {
        gauge(registry, "process_max_fds", "The most file descriptors", number(most));
    }
}
