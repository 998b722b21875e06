//! The metrics of one moment: they are made for each answer and counted nowhere, so that none stays
//! of a peer that is gone.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// A gauge that holds fractions.
type Fraction = Gauge<f64, AtomicU64>;
/// The labels of a peer: its id and its name.
type OnePeer = [(&'static str, String); 2];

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

/// Registers what was made for one answer.
struct Shown(Registry);

impl Shown {
    fn gauge(&mut self, name: &str, help: &str, value: f64) {
        let gauge = Fraction::default();
        gauge.set(value);
        self.0.register(name, help, gauge);
    }

    /// A gauge of each peer that has a value.
    fn of_peers(
        &mut self,
        (name, help): (&str, &str),
        peers: &[PeerFigures],
        value: impl Fn(&PeerFigures) -> Option<f64>,
    ) {
        let family: Family<OnePeer, Fraction> = Family::default();
        for peer in peers {
            if let Some(value) = value(peer) {
                let labels = [("member", peer.id.clone()), ("name", peer.name.clone())];
                family.get_or_create(&labels).set(value);
            }
        }
        self.0.register(name, help, family);
    }
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating-point numbers")]
fn number(value: u64) -> f64 {
    value as f64
}

impl NodeFigures {
    pub(super) fn registries(&self) -> [Registry; 2] {
        let mut shown = Shown(Registry::with_prefix("kvs"));
        self.node(&mut shown);
        if let Some(figures) = &self.engine {
            figures.show(&mut shown);
        }
        [shown.0, process()]
    }

    fn node(&self, shown: &mut Shown) {
        let build: Family<[(&'static str, &'static str); 1], Gauge> = Family::default();
        build.get_or_create(&[("version", env!("KVS_VERSION"))]).set(1);
        shown.0.register("build_info", "1, with the version of this node", build);
        let ready = f64::from(u8::from(self.is_ready));
        shown.gauge("ready", "1 while this node serves reads and writes", ready);
        if let Some(converged) = self.has_converged {
            let help = "1 while all alive members hold the same; missing while that is unknown";
            shown.gauge("converged", help, f64::from(u8::from(converged)));
        }
        if let Some(writes) = self.unreplicated {
            let help = "Acknowledged writes of this node that no other member has seen; missing \
                        while that is unknown";
            shown.gauge("unreplicated_writes", help, number(writes));
        }
        if let Some(bytes) = self.used_bytes {
            shown.gauge("storage_used_bytes", "What the files of the data take", number(bytes));
        }
        let (changes, bytes) = self.feed;
        shown.gauge("feed_changes", "Changes that the feed keeps for watches", number(changes));
        shown.gauge("feed_bytes", "What the feed takes on the disk", number(bytes));
        if let Some(lines) = self.uncopied_lines {
            let help = "Lines of the audit log that are not in its files yet; they grow while the \
                        files cannot be written";
            shown.gauge("audit_uncopied_lines", help, number(lines));
        }
        if let Some(at) = self.backup_at {
            let help = "When the latest backup was made, since the Unix epoch; 0 without one";
            shown.gauge("backup_timestamp_seconds", help, at);
        }
        let peers = &self.peers;
        let up = ("peer_up", "1 for each member that is alive and reached, 0 for the others");
        shown.of_peers(up, peers, |peer| Some(f64::from(u8::from(peer.is_up))));
        let help = "Age of the oldest write that was pushed to a member and that it has not \
                    confirmed; missing while it is not reached";
        shown.of_peers(("replication_lag_seconds", help), peers, |peer| peer.lag);
        let help = "When the latest session with a member ended, since the Unix epoch";
        shown.of_peers(("peer_synced_timestamp_seconds", help), peers, |peer| peer.synced_at);
        let help = "How far the clock of a member is ahead of this node's";
        shown.of_peers(("peer_clock_skew_seconds", help), peers, |peer| peer.clock_skew);
    }
}

impl EngineFigures {
    fn show(&self, shown: &mut Shown) {
        let reads = "Blocks that reads looked for in the cache, by whether it had them";
        let cache: Family<[(&'static str, &'static str); 1], Counter> = Family::default();
        cache.get_or_create(&[("found", "yes")]).inc_by(self.cache_hits);
        cache.get_or_create(&[("found", "no")]).inc_by(self.cache_misses);
        shown.0.register("engine_cache_reads", reads, cache);
        shown.gauge("engine_cache_bytes", "Data in the cache", number(self.cache_bytes));
        let help = "Writes that are in no table file yet";
        shown.gauge("engine_buffer_bytes", help, number(self.buffer_bytes));
        let help = "Table files that no compaction has merged yet; many of them stall writes";
        shown.gauge("engine_level0_files", help, number(self.level0_files));
        let help = "Data that compactions still have to rewrite, about";
        shown.gauge("engine_pending_compaction_bytes", help, number(self.pending_compaction_bytes));
        let help = "1 while compactions are so far behind that writes are stopped";
        shown.gauge("engine_writes_stopped", help, f64::from(u8::from(self.is_stopped)));
        let stalled: Counter<f64, AtomicU64> = Counter::default();
        stalled.inc_by(number(self.stalled_micros) / 1e6);
        let help = "Time for which compactions that were behind held up writes";
        shown.0.register("engine_stalled_seconds", help, stalled);
    }
}

/// What the system tells of this process, under the names that Prometheus gives these.
fn process() -> Registry {
    let mut shown = Shown(Registry::default());
    let Ok(me) = procfs::process::Process::myself() else { return shown.0 };
    if let Ok(stat) = me.stat() {
        let ticks = number(procfs::ticks_per_second());
        let spent: Counter<f64, AtomicU64> = Counter::default();
        spent.inc_by(number(stat.utime + stat.stime) / ticks);
        let help = "Processor time of this process, in user and system mode";
        shown.0.register("process_cpu_seconds", help, spent);
        let resident = number(stat.rss) * number(procfs::page_size());
        shown.gauge("process_resident_memory_bytes", "Memory in use", resident);
        let reserved = "Memory that this process has reserved";
        shown.gauge("process_virtual_memory_bytes", reserved, number(stat.vsize));
        if let Ok(boot) = procfs::boot_time_secs() {
            let started = number(boot) + number(stat.starttime) / ticks;
            let help = "When this process started, since the Unix epoch";
            shown.gauge("process_start_time_seconds", help, started);
        }
    }
    if let Ok(count) = me.fd_count() {
        shown.gauge("process_open_fds", "Open file descriptors", number(count as u64));
    }
    if let Ok(limits) = me.limits()
        && let procfs::process::LimitValue::Value(most) = limits.max_open_files.soft_limit
    {
        shown.gauge("process_max_fds", "The most file descriptors", number(most));
    }
    shown.0
}
