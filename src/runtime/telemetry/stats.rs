//! Metrics that are computed on each scrape, so departed peers leave no stale series behind.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

/// A snapshot of the node's state.
#[derive(Clone, Debug, Default)]
pub struct NodeStats {
    /// The version of this build.
    pub version: &'static str,
    /// The number of this node's writes that no other member has seen, if known.
    pub unreplicated: Option<u64>,
    /// Whether the node accepts reads and writes.
    pub is_ready: bool,
    /// Whether no member is down and all alive ones have the same data, if known.
    pub has_converged: Option<bool>,
    /// The other members.
    pub peers: Vec<PeerStats>,
    /// Disk space used by the data files.
    pub used_bytes: Option<u64>,
    /// How far the hybrid logical clock is ahead of the wall clock, or zero if that is within the
    /// tolerated drift.
    pub high_ahead: Duration,
    /// The number of changes in the feed and their size in bytes.
    pub feed: (u64, u64),
    /// Unix time of the latest backup, or 0 if there is none. `None` if `backup.dir` is unset.
    pub backup_at: Option<f64>,
    /// Whether the scheduled backup has failed or hangs.
    pub is_backup_overdue: bool,
    /// Storage engine statistics, if available.
    pub engine: Option<EngineStats>,
    /// On a member, the totals over the cluster's sites.
    pub sites: Option<SiteStats>,
    /// On a site, whether it is connected to a member, its hub.
    pub has_hub: Option<bool>,
    /// The long-lived tokens in use that end soon.
    pub expiring_tokens: Vec<TokenStats>,
}

/// A token that has to be renewed.
#[derive(Clone, Debug)]
pub struct TokenStats {
    /// The value of the `sub` label.
    pub subject: String,
    /// The value of the `jti` label.
    pub id: String,
    /// Negative once it has expired.
    pub seconds_left: i64,
}

/// Totals over all sites. There can be thousands, so only a few have a series of their own.
#[derive(Clone, Debug)]
pub struct SiteStats {
    /// The number of sites.
    pub all: u64,
    /// Those that are connected to this member.
    pub connected: u64,
    /// Those whose health is `failing`.
    pub failing: u64,
    /// Those that will stop sending, because a member is missing.
    pub near_cap: u64,
    /// Those that use over four fifths of their quota.
    pub near_quota: u64,
    /// The unresolved reports of lost writes.
    pub lost_writes: u64,
    /// The names of those whose writes are furthest behind, and by how much.
    pub behind: Vec<(String, Duration)>,
}

/// A snapshot of one peer's state.
#[derive(Clone, Debug, Default)]
pub struct PeerStats {
    /// The value of the `member` label.
    pub id: String,
    /// The value of the `name` label.
    pub name: String,
    /// Whether the peer is alive and reachable.
    pub is_up: bool,
    /// Age of the oldest unacknowledged push, in seconds.
    pub lag: f64,
    /// When the latest anti-entropy session ended, in seconds since the Unix epoch.
    pub synced_at: Option<f64>,
    /// How far its clock is ahead, in seconds.
    pub clock_skew: Option<f64>,
}

/// Storage engine statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Block reads served from the cache.
    pub cache_hits: u64,
    /// Block reads that missed the cache.
    pub cache_misses: u64,
    /// Current size of the cache.
    pub cache_bytes: u64,
    /// Size of the writes not yet flushed to table files.
    pub buffer_bytes: u64,
    /// Table files awaiting their first compaction.
    pub level0_files: u64,
    /// Estimated size of the compaction backlog.
    pub pending_compaction_bytes: u64,
    /// Total duration of write stalls.
    pub stalled_micros: u64,
    /// Whether writes are currently stopped.
    pub is_stopped: bool,
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: f64) {
    registry.register(name, help, ConstGauge::new(value));
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating-point numbers")]
fn number(value: u64) -> f64 {
    value as f64
}

impl NodeStats {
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
        build.get_or_create(&[("version", self.version)]).set(1);
        registry.register("build_info", "Always 1, labelled with the kvs version", build);
        let ready = f64::from(self.is_ready);
        gauge(registry, "ready", "1 while this node serves reads and writes", ready);
        if let Some(converged) = self.has_converged {
            let help =
                "1 if no member is down and all alive ones have the same data; absent if unknown";
            gauge(registry, "converged", help, f64::from(converged));
        }
        if let Some(writes) = self.unreplicated {
            let help = "Acknowledged local writes that no other member has seen; absent if unknown";
            gauge(registry, "unreplicated_writes", help, number(writes));
        }
        if let Some(bytes) = self.used_bytes {
            gauge(registry, "storage_used_bytes", "Disk space used by data files", number(bytes));
        }
        let help = "How far timestamps are ahead of the clock; 0 within sync.clock_drift_max";
        gauge(registry, "high_ahead_seconds", help, self.high_ahead.as_secs_f64());
        let (changes, bytes) = self.feed;
        gauge(registry, "feed_changes", "Changes retained for watches", number(changes));
        gauge(registry, "feed_bytes", "Disk space used by the feed", number(bytes));
        if let Some(at) = self.backup_at {
            let help = "Unix time of the latest backup, or 0 if there is none";
            gauge(registry, "backup_timestamp_seconds", help, at);
            let help = "1 while the scheduled backup fails or hangs";
            gauge(registry, "backup_overdue", help, f64::from(self.is_backup_overdue));
        }
        if let Some(SiteStats {
            all,
            connected,
            failing,
            near_cap,
            near_quota,
            lost_writes,
            behind,
        }) = self.sites.clone()
        {
            gauge(registry, "sites", "Sites in the cluster", number(all));
            gauge(registry, "sites_connected", "Sites connected to this member", number(connected));
            let help = "Sites in the cluster whose health is failing; being away is no failure";
            gauge(registry, "sites_failing", help, number(failing));
            let help = "Sites that will stop sending unless a missing member returns or is retired";
            gauge(registry, "sites_near_cap", help, number(near_cap));
            let help = "Sites in the cluster that use over 80% of their quota";
            gauge(registry, "sites_near_quota", help, number(near_quota));
            let help = "Unresolved lost writes of all sites in the cluster";
            gauge(registry, "sites_lost_writes", help, number(lost_writes));
            let family: Family<[(&str, String); 1], Gauge<f64, AtomicU64>> = Family::default();
            for (name, age) in behind {
                family.get_or_create(&[("site", name)]).set(age.as_secs_f64());
            }
            let help = "Age of the time up to which a site's writes are complete, for the 20 sites \
                        that are furthest behind, if that is over an hour";
            registry.register("site_behind_seconds", help, family);
        }
        if let Some(has_hub) = self.has_hub {
            let help = "1 while this site is connected to a hub";
            gauge(registry, "hub_connected", help, f64::from(has_hub));
        }
        let tokens: Family<[(&str, String); 2], Gauge> = Family::default();
        for TokenStats { subject, id, seconds_left } in &self.expiring_tokens {
            tokens
                .get_or_create(&[("sub", subject.clone()), ("jti", id.clone())])
                .set(*seconds_left);
        }
        let help = "Seconds until a long-lived token that is in use expires, during its last week";
        registry.register("token_expires_seconds", help, tokens);
        let mut per_peer = |name: &str, help: &str, value: fn(&PeerStats) -> Option<f64>| {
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
            "Age of the oldest unconfirmed push to the member; grows while it is unreachable";
        per_peer("replication_lag_seconds", help, |peer| Some(peer.lag));
        let help = "Unix time of the last completed session with the member";
        per_peer("peer_synced_timestamp_seconds", help, |peer| peer.synced_at);
        let help = "How far the member's clock is ahead of this node's";
        per_peer("peer_clock_skew_seconds", help, |peer| peer.clock_skew);
    }
}

impl EngineStats {
    fn register(&self, registry: &mut Registry) {
        let reads = "Block cache lookups, by whether the block was found";
        let cache: Family<[(&'static str, &'static str); 1], Counter> = Family::default();
        cache.get_or_create(&[("found", "yes")]).inc_by(self.cache_hits);
        cache.get_or_create(&[("found", "no")]).inc_by(self.cache_misses);
        registry.register("engine_cache_reads", reads, cache);
        gauge(registry, "engine_cache_bytes", "Data in the cache", number(self.cache_bytes));
        let help = "Writes not yet flushed to table files";
        gauge(registry, "engine_buffer_bytes", help, number(self.buffer_bytes));
        let help = "Table files awaiting their first compaction; too many will stall writes";
        gauge(registry, "engine_level0_files", help, number(self.level0_files));
        let help = "Estimated size of the compaction backlog";
        gauge(
            registry,
            "engine_pending_compaction_bytes",
            help,
            number(self.pending_compaction_bytes),
        );
        let help = "1 while compactions are so far behind that writes are stopped";
        gauge(registry, "engine_writes_stopped", help, f64::from(self.is_stopped));
        let stalled = ConstCounter::new(number(self.stalled_micros) / 1e6);
        let help = "Time that writes were stalled waiting for compaction";
        registry.register("engine_stalled_seconds", help, stalled);
    }
}

/// Registers the standard Prometheus process metrics.
fn process(registry: &mut Registry) {
    let Ok(me) = procfs::process::Process::myself() else { return };
    if let Ok(stat) = me.stat() {
        let ticks = number(procfs::ticks_per_second());
        let spent = ConstCounter::new(number(stat.utime + stat.stime) / ticks);
        let help = "Total user and system CPU time";
        registry.register("process_cpu_seconds", help, spent);
        let resident = number(stat.rss) * number(procfs::page_size());
        gauge(registry, "process_resident_memory_bytes", "Memory in use", resident);
        let reserved = "Virtual memory size";
        gauge(registry, "process_virtual_memory_bytes", reserved, number(stat.vsize));
        if let Ok(boot) = procfs::boot_time_secs() {
            let started = number(boot) + number(stat.starttime) / ticks;
            let help = "Unix time at which the process started";
            gauge(registry, "process_start_time_seconds", help, started);
        }
    }
    if let Ok(count) = me.fd_count() {
        gauge(registry, "process_open_fds", "Open file descriptors", number(count as u64));
    }
    if let Ok(limits) = me.limits()
        && let procfs::process::LimitValue::Value(most) = limits.max_open_files.soft_limit
    {
        gauge(registry, "process_max_fds", "File descriptor limit", number(most));
    }
}
