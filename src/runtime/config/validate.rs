//! Validates value ranges and dependencies between settings.

use std::time::Duration;

use super::{Config, ConfigError, address, web};
use kvs_core::model::{Member, duration};

/// Whether the check of `key` uses the value of `other`.
pub(super) fn depends_on(key: &str, other: &str) -> bool {
    let others: &[&str] = match key {
        "http.listen" => &["http.insecure", "auth.keys_dir"],
        "gossip.key_file" | "peer.ca" | "peer.cert" | "peer.key" => &["clustering_enabled"],
        "limits.body_memory_bytes_max" | "limits.answer_memory_bytes_max" => {
            &["limits.value_bytes_max", "limits.body_bytes_max"]
        }
        _ => &[],
    };
    key == other || others.contains(&other)
}

impl Config {
    /// Returns an error for every value that is out of range or conflicts with another setting.
    pub fn faults(&self) -> Vec<ConfigError> {
        let mut faults = Vec::new();
        let mut fault = |key, problem: &str| {
            faults.push(ConfigError::Range { key, problem: problem.to_owned() });
        };
        if let Err(error) = Member::check_name(&self.node.name) {
            fault("node.name", &error.to_string());
        }
        let is_open = self.auth.keys_dir.is_none() && !self.http.insecure;
        if !self.http.listen.ip().is_loopback() && is_open {
            fault(
                "http.listen",
                "is not a loopback address, and requests are not authenticated; listen on \
                 127.0.0.1, require tokens (auth.keys_dir), or set http.insecure = true to give \
                 anyone who can reach the port the permissions in --anonymous-scopes",
            );
        }
        for (key, problem) in web::problems(&self.http.hosts, &self.http.origins) {
            fault(key, &problem);
        }
        match (&self.http.tls.cert, &self.http.tls.key) {
            (Some(_), None) => fault("http.tls.key", "is required with http.tls.cert"),
            (None, Some(_)) => fault("http.tls.cert", "is required with http.tls.key"),
            _ => {}
        }
        if self.backup.every.is_some() && self.backup.dir.is_none() {
            fault("backup.dir", "is required with backup.every");
        }
        if self.clustering_enabled {
            self.check_cluster(&mut fault);
        }
        self.check_numbers(&mut fault);
        faults
    }

    fn check_cluster(&self, fault: &mut impl FnMut(&'static str, &str)) {
        let missing = "is missing; set it, or run without a cluster: clustering_enabled = false";
        for (key, value) in [
            ("gossip.key_file", &self.gossip.key_file),
            ("peer.ca", &self.peer.ca),
            ("peer.cert", &self.peer.cert),
            ("peer.key", &self.peer.key),
        ] {
            if value.is_none() {
                fault(key, missing);
            }
        }
        for seed in &self.gossip.seeds {
            if let Err(problem) = address::check_remote(seed) {
                fault("gossip.seeds", &format!("{problem} (a seed is \"host:port\")"));
            }
        }
    }

    fn check_numbers(&self, fault: &mut impl FnMut(&'static str, &str)) {
        const MIB: usize = 1 << 20;
        const TIB: usize = 1 << 40;
        let limits = &self.limits;
        let value_max = 16 * MIB;
        let body_max = 64 * MIB;
        // A limit that is itself out of range must not make the memory budgets look wrong too.
        let if_valid = |limit, max| if limit <= max { limit } else { 1 };
        let body_memory_min = if_valid(limits.value_bytes_max, value_max)
            .max(if_valid(limits.body_bytes_max, body_max));
        let answer_memory = limits.answer_memory_bytes_max;
        let own_connections = limits.connections_per_address_max;
        let depth = usize::try_from(self.revision_history_depth).unwrap_or(usize::MAX);
        let free = usize::try_from(self.storage.free_bytes_min).unwrap_or(usize::MAX);
        let dead = usize::try_from(self.storage.dead_bytes_max).unwrap_or(usize::MAX);
        let audited = usize::try_from(self.audit.bytes_max).unwrap_or(usize::MAX);
        let remembered = usize::try_from(limits.idempotency_bytes_max).unwrap_or(usize::MAX);
        let numbers = [
            ("revision_history_depth", depth, 1, 100),
            ("limits.txn_operations_max", limits.txn_operations_max, 1, 100_000),
            ("limits.range_operations_max", limits.range_operations_max, 1, 1_000_000),
            ("limits.sessions_per_owner_max", limits.sessions_per_owner_max, 1, 100_000),
            ("limits.idempotency_bytes_max", remembered, MIB, TIB),
            ("audit.bytes_max", audited, MIB, TIB),
            ("backup.keep", self.backup.keep, 1, 1000),
            ("storage.cache_bytes", self.storage.cache_bytes, MIB, TIB),
            ("storage.feed_bytes_max", self.storage.feed_bytes_max, MIB, TIB),
            ("storage.superseded_bytes_max", self.storage.superseded_bytes_max, MIB, TIB),
            ("storage.dead_bytes_max", dead, MIB, TIB),
            ("storage.free_bytes_min", free, 0, 1024 * TIB),
            ("limits.value_bytes_max", limits.value_bytes_max, 1, value_max),
            ("limits.body_bytes_max", limits.body_bytes_max, 1024, body_max),
            ("limits.body_memory_bytes_max", limits.body_memory_bytes_max, body_memory_min, TIB),
            ("limits.answer_memory_bytes_max", answer_memory, 3 * body_memory_min, TIB),
            ("limits.requests_per_second", limits.requests_per_second, 0, 1_000_000),
            ("limits.connections_max", limits.connections_max, 1, 1_000_000),
            ("limits.connections_per_address_max", own_connections, 1, 1_000_000),
            ("limits.waiting_max", limits.waiting_max, 1, 1_000_000),
            ("limits.waiting_bytes_max", limits.waiting_bytes_max, MIB, TIB),
        ];
        for (key, value, min, max) in numbers {
            if !(min..=max).contains(&value) {
                fault(key, &format!("{value} is out of range; use {min} to {max}"));
            }
        }
        let ms = Duration::from_millis;
        let s = Duration::from_secs;
        let hour = s(3600);
        let day = s(86400);
        let backup_every = self.backup.every.unwrap_or(day);
        let spans = [
            ("auth.token_lifetime_max", self.auth.token_lifetime_max, s(60), s(3650 * 86400)),
            ("backup.every", backup_every, s(10), s(365 * 86400)),
            ("gossip.probe_period", self.gossip.probe_period, ms(50), s(60)),
            ("gossip.forget_after", self.gossip.forget_after, s(1), 3650 * day),
            ("storage.tombstones_kept", self.storage.tombstones_kept, s(1), 3650 * day),
            ("sync.interval", self.sync.interval, ms(100), day),
            ("sync.clock_drift_max", self.sync.clock_drift_max, ms(1), day),
            ("sync.bootstrap_wait", self.sync.bootstrap_wait, ms(1), hour),
            ("sync.catch_up_wait", self.sync.catch_up_wait.max(ms(1)), ms(1), hour),
            ("quorum.timeout", self.quorum.timeout, ms(100), s(300)),
            ("limits.request_timeout", limits.request_timeout, ms(100), hour),
            ("limits.idle_timeout", limits.idle_timeout, s(1), hour),
            ("limits.shutdown_wait", limits.shutdown_wait, ms(1), hour),
        ];
        for (key, value, min, max) in spans {
            if !(min..=max).contains(&value) {
                let show = duration::format;
                let value = show(value);
                let min = show(min);
                let max = show(max);
                fault(key, &format!("{value} is out of range; use {min} to {max}"));
            }
        }
    }
}
