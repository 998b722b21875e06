//! What a site and its hub keep in memory.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::{Notify, watch};

use crate::engine::{Engine, StorageError};
use crate::format::meta;
use crate::types::Settings;
use kvs_core::model::{SiteNumber, SiteScope};
use kvs_core::proto::merkle::{ElementKey, Sum};

/// About 10 MB when it is full, and enough for a few million records.
const CACHED_MAX: usize = 1 << 17;

/// A site's scope, or a hub's quotas.
pub(crate) struct SitesState {
    /// `None` on a member.
    pub scope: Option<Mutex<Arc<SiteScope>>>,
    pub served: watch::Sender<Arc<SiteScope>>,
    /// Wakes a site's wiper.
    pub wipe_due: Notify,
    /// On a member, the quota of each site that it has heard of.
    pub quotas: Mutex<BTreeMap<SiteNumber, u64>>,
    /// Created when it is first needed, since most members have no sites.
    pub public_sums: OnceLock<PublicSums>,
}

impl SitesState {
    pub(crate) fn load(engine: &dyn Engine, settings: &Settings) -> Result<Self, StorageError> {
        let grant: meta::Grant = meta::get(engine, meta::GRANT)?.unwrap_or_default();
        let scope = settings.site.map(|_| Arc::new(grant.terms.scope).into());
        Ok(Self {
            scope,
            served: watch::Sender::new(grant.served.into()),
            wipe_due: Notify::new(),
            quotas: Mutex::default(),
            public_sums: OnceLock::new(),
        })
    }

    pub(crate) fn quota(&self, site: SiteNumber) -> u64 {
        self.quotas.lock().get(&site).copied().unwrap_or(u64::MAX)
    }

    pub(crate) fn scope(&self) -> Option<Arc<SiteScope>> {
        self.scope.as_ref().map(|scope| scope.lock().clone())
    }
}

pub(crate) struct PublicSums {
    pub key: ElementKey,
    pub cache: Cache<u128, Sum>,
}

impl PublicSums {
    pub(crate) fn new() -> Self {
        Self { key: ElementKey::new(&[0; 32]), cache: Cache::new(CACHED_MAX) }
    }
}
