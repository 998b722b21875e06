//! Closes a cluster that starts from a backup.
//!
//! The backup does not know which tokens were revoked and which sites were removed after it. So the
//! new cluster refuses all earlier tokens, and serves no site until an operator admits it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::api::Store;
use crate::batch::{CommitError, WriteBatch};
use crate::engine::{Engine, OpenError, StorageError};
use crate::format::records::visit_headers;
use crate::format::{CommitMarker, checked_key};
use crate::shared::Shared;
use crate::types::Settings;
use kvs_core::model::internal::{CLOSED, EDITIONS, RESTORED, SITES, UNDONE};
use kvs_core::model::site::below;
use kvs_core::model::{Key, SiteNumber, SiteRecord, Timestamp};
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;

/// The key that has a value for as long as this site is waiting to be admitted.
pub fn closed_key(site: SiteNumber) -> Key {
    Key::parse(&format!("{CLOSED}/{site}")).unwrap_or_else(|_| unreachable!("it is valid"))
}

impl Store {
    /// When the cluster was started from a backup, if it was. No earlier token is valid here.
    pub fn restored_at(&self) -> Option<Timestamp> {
        self.shared.cached_meta().restored_at
    }
}

/// Stores ordinary records, which every other member gets before it serves.
pub(super) fn close(engine: Arc<dyn Engine>, clock: &Clock) -> Result<(), OpenError> {
    // With the old key, the saved Merkle tree spares a scan of all records.
    let merkle_key = CommitMarker::load(engine.as_ref())?.merkle_key().unwrap_or_default();
    let settings = Settings { merkle_key, ..Settings::default() };
    let shared = Shared::open(engine, clock.clone(), Metrics::new(), &settings)?;
    let sites = site_numbers(&shared)?;
    let mut batch = WriteBatch::new(&shared);
    for site in sites {
        batch.put_internal(&closed_key(site), Some(Bytes::new()));
    }
    batch.put_internal(&checked_key(RESTORED.as_bytes())?, Some(clock.now().rfc3339().into()));
    batch.overlay.changes.must_sync = true;
    match batch.commit() {
        Ok(_) => Ok(()),
        Err(
            CommitError::Nothing(error)
            | CommitError::Unknown(error)
            | CommitError::NoDescriptor { error, .. },
        ) => Err(error.into()),
    }
}

/// Includes the sites whose record has lost to a concurrent change, since they may come back,
/// and those that have only an edition, since a hub serves them.
fn site_numbers(shared: &Shared) -> Result<BTreeSet<SiteNumber>, StorageError> {
    let mut keys = Vec::new();
    for range in [SITES, EDITIONS, UNDONE].map(below) {
        visit_headers(shared.engine.as_ref(), &range.start, Some(&range.end), |key, _| {
            keys.push(checked_key(key));
            ControlFlow::Continue(())
        })?;
    }
    let mut numbers = BTreeSet::new();
    for key in keys {
        let found = shared.record_with_value(&key?)?;
        let site = found.and_then(|(_, json)| serde_json::from_slice::<SiteRecord>(&json).ok());
        numbers.extend(site.map(|site| site.number()));
    }
    Ok(numbers)
}
