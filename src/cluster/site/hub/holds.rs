//! Works out up to when the other nodes have delivered their writes to this member. The store
//! [holds](Holds) the records that died later.
//!
//! This takes *rounds*. A member reads the sites' statuses, and then waits until it has had a sync
//! session with every other member. Only then is it sure to have the writes that the statuses speak
//! of, because a status can overtake them.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::directory::Directory;
use super::{Hub, TICK};
use kvs_core::model::{Share, SiteNumber, Timestamp};
use kvs_store::{Holds, StorageError, Store};

/// For each site that has ever connected, its share and the time up to which a hub has its writes.
type Deliveries = BTreeMap<SiteNumber, (Share, Timestamp)>;

impl Hub {
    pub(super) async fn run_hold_rounds(&self) -> ! {
        let maintenance = self.store().maintenance();
        let mut before = self.deliveries().await;
        let mut is_first = true;
        loop {
            let (began, began_at) = (self.clock().instant(), self.clock().now());
            // The sessions that follow a start end the first round, so it need not wait for others.
            self.await_round(began, std::mem::take(&mut is_first)).await;
            let after = self.deliveries().await;
            // The wall clock may have been wrong at either end of the round.
            let began_at = began_at.min(self.clock().now().minus(self.clock().instant() - began));
            // A write can have an earlier timestamp than a delete that was made just before it.
            let margin = self.0.node.settings.clock_drift_max;
            let mut sites = Vec::new();
            // The round may have brought news of a site, or of a prefix that a site was given.
            for (site, (share, _)) in &after {
                let until = before.get(site).map_or(Timestamp::ZERO, |(_, until)| *until);
                let ranges = share.writable_ranges().into_iter();
                sites.extend(ranges.map(|range| (until.minus(margin), range)));
            }
            maintenance.hold(Holds::new(began_at.minus(margin), sites));
            before = after;
        }
    }

    /// Waits until this member has synced with all others since `began`. Routine sessions get one
    /// period to do that, before it asks for more.
    async fn await_round(&self, began: Instant, may_end_early: bool) {
        let maintenance = self.store().maintenance();
        let mut asked_at = began;
        loop {
            self.clock().tick(TICK).await;
            let (now, period) = (self.clock().instant(), maintenance.hold_period());
            if (may_end_early || now - began >= period) && self.is_caught_up(began) {
                return;
            }
            if now - asked_at >= period && maintenance.dead_bytes() > 0 {
                asked_at = now;
                self.request_catch_up();
            }
        }
    }

    /// Reads the sites' statuses, for as long as that takes to succeed.
    async fn deliveries(&self) -> Deliveries {
        loop {
            // The directory in memory may lag behind what the last session has brought.
            let updating = self.0.updating.lock().await;
            let directory = self.store().blocking(Directory::load).await;
            drop(updating);
            if !directory.is_stale {
                let hub = self.clone();
                let read = move |_: &Store| hub.read_deliveries(&directory);
                if let Ok(deliveries) = self.store().blocking(read).await {
                    return deliveries;
                }
            }
            tokio::time::sleep(self.store().maintenance().hold_period()).await;
        }
    }

    fn read_deliveries(&self, directory: &Directory) -> Result<Deliveries, StorageError> {
        let mut deliveries = Deliveries::new();
        for site in directory.records() {
            let statuses = self.statuses(site)?;
            // A site accepts no write before its first session.
            if statuses.iter().any(|it| it.heard_at.is_some()) {
                let until = statuses.iter().filter_map(|it| it.complete_until).max();
                let share = Share::new(site.id, site.scope.clone());
                deliveries.insert(site.number(), (share, until.unwrap_or_default()));
            }
        }
        Ok(deliveries)
    }
}
