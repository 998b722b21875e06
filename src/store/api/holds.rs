//! Keeps the dead records that other nodes may still need, and lets them go afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Maintenance;
use crate::engine::{Family, StorageError};
use crate::format::meta;
use crate::shared::Shared;
use crate::state::{Holds, Usage};
use crate::types::WriteError;
use crate::write::review::Review;
use crate::write::sweep::{SWEEP_EVERY, SWEEP_PAUSE, Swept, is_near_limit};
use kvs_core::model::SiteNumber;

/// After a review, the next one waits at least this many times as long as that took.
const REST: u32 = 10;
/// The shortest time between two warnings about held records that were dropped.
const WARN_EVERY: Duration = Duration::from_secs(600);

impl Maintenance {
    /// Replaces the holds. Until the first call, nothing is held.
    pub fn hold(&self, holds: Holds) {
        *self.store.shared.holds.lock() = Arc::new(holds);
    }

    /// How often the holds should be renewed. That is a small part of `storage.tombstones_kept`,
    /// unless the dead records are running out of room.
    pub fn hold_period(&self) -> Duration {
        let period = self.store.shared.settings.tombstones_kept / 24;
        let seconds_max = if self.is_short_of_room() { 10 } else { 3600 };
        period.clamp(SWEEP_EVERY, Duration::from_secs(seconds_max))
    }

    /// The size of all tombstones and expired values.
    pub fn dead_bytes(&self) -> u64 {
        self.store.shared.causal_state.lock().stamps.totals.dead_bytes
    }

    fn is_short_of_room(&self) -> bool {
        is_near_limit(&self.store.shared, self.dead_bytes())
    }

    /// Reviews the dead records that the sweep has left, until `stop` is cancelled.
    pub async fn run_reviewer(self, stop: CancellationToken) {
        let Shared { clock, metrics, .. } = &*self.store.shared;
        let work = async {
            let (mut ended, mut took) = (clock.instant(), Duration::ZERO);
            let (mut warned_at, mut warned_of) = (None, 0);
            loop {
                clock.tick(SWEEP_EVERY).await;
                let began = clock.instant();
                let dropped = metrics.store_held_dropped.get();
                if dropped > warned_of && warned_at.is_none_or(|at| began - at >= WARN_EVERY) {
                    tracing::warn!(
                        count = dropped - warned_of,
                        "for lack of room, dropped tombstones that an absent member or site may \
                         have needed, so its older writes can bring those keys back; reconnect or \
                         remove it, or raise storage.dead_bytes_max or the sites' quotas"
                    );
                    (warned_at, warned_of) = (Some(began), dropped);
                }
                let rest = if self.is_short_of_room() { took } else { REST * took };
                if began - ended < self.hold_period().max(rest) {
                    continue;
                }
                if let Err(error) = self.review().await {
                    tracing::debug!(%error, "cannot review the dead records");
                }
                ended = clock.instant();
                took = ended - began;
            }
        };
        stop.run_until_cancelled(work).await;
    }

    /// Drops the dead records that nobody waits for, and then the held ones that fill a site's quota.
    pub(crate) async fn review(&self) -> Result<(), WriteError> {
        if self.dead_bytes() == 0 {
            return Ok(());
        }
        for ends_holds in [false, true] {
            let crowded = self.store.blocking(|store| crowded_sites(&store.shared)).await?;
            if ends_holds && crowded.is_empty() {
                break;
            }
            for family in [Family::Expired, Family::Tombstones] {
                self.pass(Arc::new(Review { family, crowded: crowded.clone(), ends_holds }))
                    .await?;
            }
        }
        Ok(())
    }

    async fn pass(&self, review: Arc<Review>) -> Result<(), WriteError> {
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let review = review.clone();
            let step = self.store.run(Some("sweep"), move |batch| {
                Ok(review.step(batch, &from, &mut Swept::default())?)
            });
            next = step.await?;
            tokio::time::sleep(SWEEP_PAUSE).await;
        }
        Ok(())
    }
}

fn crowded_sites(shared: &Shared) -> Result<BTreeSet<SiteNumber>, StorageError> {
    let quotas = shared.sites.quotas.lock().clone();
    let mut crowded = BTreeSet::new();
    for (site, quota) in quotas {
        let usage = meta::get::<Usage>(shared.engine.as_ref(), &Usage::meta_name(site))?;
        crowded.extend(usage.filter(|it| it.is_crowded(quota)).map(|_| site));
    }
    Ok(crowded)
}
