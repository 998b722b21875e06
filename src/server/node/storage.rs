//! Opens the node's store with the settings from its configuration.

use std::path::Path;
use std::sync::Arc;

use rustix::process::{getegid, geteuid};

use super::sockets::ClusterSockets;
use super::{NodeError, READING_THREADS, SITE_READING_THREADS, process};
use kvs_core::proto::secret::Secret;
use kvs_core::proto::site::Join;
use kvs_core::proto::system::revocations::kept_for;
use kvs_runtime::clock::{Clock, EARLIEST};
use kvs_runtime::config::{Config, Durability};
use kvs_runtime::telemetry::Metrics;
use kvs_store::audit::AuditSettings;
use kvs_store::backup::refuse_backup;
use kvs_store::identity::OpenError;
use kvs_store::repair::{auto_repair, check_commits};
use kvs_store::rocks::{Rocks, RocksSettings, upgrade_database_dir};
use kvs_store::writer::Writer;
use kvs_store::{Pinned, Settings, Store};

/// The write buffers shrink with `storage.cache_bytes`, since they eventually fill up on any node.
/// Larger ones would slow down the restart after a crash.
const BUFFER_BYTES_MIN: usize = 3 << 20;
const BUFFER_BYTES_MAX: usize = 48 << 20;

pub(super) fn pin_data_dir(dir: &Path) -> Result<Pinned, NodeError> {
    refuse_backup(dir).map_err(|error| NodeError::Start(format!("node.data_dir {error}")))?;
    std::fs::create_dir_all(dir)
        .map_err(|error| bad_data_dir(dir, &format!("cannot create the directory: {error}")))?;
    Pinned::open(dir).map_err(|error| bad_data_dir(dir, &error.to_string()))
}

fn bad_data_dir(dir: &Path, why: &str) -> NodeError {
    let dir = dir.display();
    // RocksDB's errors have no kind for this.
    let advice = if why.contains("Permission denied") {
        let user = geteuid().as_raw();
        let group = getegid().as_raw();
        format!("; give it to the user that runs kvs with `sudo chown -R {user}:{group} {dir}`")
    } else {
        String::new()
    };
    NodeError::Start(format!("node.data_dir {dir}: {why}{advice}"))
}

pub(super) fn open_store(
    config: &Config,
    data_dir: Pinned,
    data_files_max: u32,
    clock: &Clock,
    metrics: &Arc<Metrics>,
    sockets: Option<&ClusterSockets>,
    join: Option<&Join>,
) -> Result<(Store, Writer), NodeError> {
    let settings = store_settings(config, sockets.map(|it| &it.secret), join);
    let cluster = settings.cluster;
    let dir = &config.node.data_dir;
    let failed = |why: String| bad_data_dir(dir, &why);
    let sync = config.storage.durability == Durability::Sync;
    let cache_bytes = config.storage.cache_bytes - settings.recent_bytes_max;
    let buffer_bytes = settings.recent_bytes_max.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    let rocks = RocksSettings { cache_bytes, buffer_bytes, data_files_max, sync };
    let database = upgrade_database_dir(dir).map_err(|error| failed(error.to_string()))?;
    let audit = AuditSettings { data_dir, bytes_max: config.audit.bytes_max };
    let settings = Settings {
        boot: if sync { None } else { Some(process::boot_id(clock)) },
        audit: config.audit.enabled.then_some(audit),
        ..settings
    };
    let open = || -> Result<_, OpenError> {
        let engine = Rocks::open_checked(&database, rocks, check_commits)?;
        Store::open(Arc::new(engine), clock.clone(), metrics.clone(), &settings)
    };
    let opened = match open() {
        Err(OpenError::Storage(why)) if why.is_damage() => {
            // A standalone node is likely to refuse to start, and says why in a single line.
            if cluster.is_some() {
                tracing::error!(%why, "found damage; repairing the database");
            }
            let healed = Rocks::open_damaged(&database, rocks)
                .and_then(|engine| auto_repair(&engine, clock, cluster.is_some()));
            match healed {
                Ok(_) => open(),
                Err(error) if error.is_damage() => {
                    return Err(failed(format!(
                        "{why}; run `kvs repair --data-dir {}` to keep what can be read, or \
                         restore a backup",
                        dir.display()
                    )));
                }
                Err(error) => return Err(failed(format!("{why}; cannot repair it: {error}"))),
            }
        }
        opened => opened,
    };
    let opened = opened.map_err(|error| failed(error.to_string()))?;
    process::warn_if_accessible(dir, "all of this node's data, including deleted values");
    Ok(opened)
}

/// Returns the store's settings that do not depend on the machine. A member has a `secret`, and a
/// site a `join` string.
pub fn store_settings(config: &Config, secret: Option<&Secret>, join: Option<&Join>) -> Settings {
    Settings {
        clock_drift_max: config.sync.clock_drift_max,
        clock_min: EARLIEST,
        name: config.node.name.clone(),
        tombstones_kept: config.storage.tombstones_kept,
        dead_bytes_max: config.storage.dead_bytes_max,
        revocations_kept: kept_for(config.auth.token_lifetime_max, config.sync.clock_drift_max),
        feed_bytes_max: config.storage.feed_bytes_max as u64,
        superseded_bytes_max: config.storage.superseded_bytes_max as u64,
        free_bytes_min: config.storage.free_bytes_min,
        // Records get most of the budget. Even with its block cached, a lookup in RocksDB costs
        // several times as much.
        recent_bytes_max: config.storage.cache_bytes - config.storage.cache_bytes / 4,
        reading_threads_max: if join.is_some() { SITE_READING_THREADS } else { READING_THREADS },
        // A standalone node never compares Merkle trees, so any key will do.
        merkle_key: secret
            .map(Secret::merkle_key)
            .or(join.map(Join::merkle_key))
            .unwrap_or_default(),
        cluster: secret.map(Secret::cluster_id).or(join.map(|join| join.cluster)),
        site: join.map(|join| join.id),
        history_depth: config.history_depth(),
        idempotency_bytes_max: config.limits.idempotency_bytes_max,
        compared_bytes_max: config.limits.body_bytes_max,
        ..Settings::default()
    }
}
