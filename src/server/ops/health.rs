//! A site's checks of its own disk and followers. The hub adds the problems that it can see from
//! outside.
//!
//! The site expects a running follower for each prefix that has a follower's status. The followers'
//! heartbeats stay in memory, so they use neither the link nor the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::rollout::reports_of;
use super::{Caller, Error, Ops, Right};
use kvs_client::api::manifest::{FollowerReport, HEARTBEAT};
use kvs_cluster::site::Site;
use kvs_core::model::{Key, Prefix};
use kvs_core::proto::site::SiteFault;
use kvs_store::feed::FeedReader;
use kvs_store::{NotReady, ReadyFor, StorageError, StorageFault};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A follower that is merely being restarted misses fewer.
const HEARTBEATS_MISSED_MAX: u32 = 3;
/// How long a follower may lack an apply while its site has nothing to download.
const STALL_MAX: Duration = Duration::from_secs(15);
const RECHECK_PAUSE: Duration = Duration::from_millis(100);

/// The followers that this site expects, by their prefixes. `None` before the first check.
#[derive(Default)]
pub(super) struct Followers(Mutex<Option<BTreeMap<Prefix, Follower>>>);

struct Follower {
    report: Key,
    status: FollowerReport,
    /// Its last heartbeat, or else when this process first saw its report.
    heard_at: Instant,
    checked_at: Instant,
    /// How long it has had this status while the site had nothing to download.
    stalled_for: Duration,
    /// Whether it sent heartbeats before this process started, and has yet to send another.
    is_awaited: bool,
    /// Whether its status is from before this process started.
    has_old_status: bool,
}

impl Follower {
    fn on_check(&mut self, report: Key, status: FollowerReport, now: Instant, is_stalled: bool) {
        if status != self.status {
            (self.stalled_for, self.has_old_status) = (Duration::ZERO, false);
        } else if is_stalled {
            self.stalled_for += now - self.checked_at;
        }
        (self.report, self.status, self.checked_at) = (report, status, now);
    }

    /// Whether it lacks an apply whose keys may be about to arrive.
    fn is_waiting(&self) -> bool {
        let FollowerReport { manifest, error, has_heartbeat, is_installing, .. } = &self.status;
        let lacks_apply = manifest.is_nil() && error.is_some() && !is_installing;
        lacks_apply && *has_heartbeat && self.stalled_for < STALL_MAX
    }

    /// Whether it may have had a fault before this process started, which it is too early to tell.
    fn is_in_doubt(&self) -> bool {
        self.is_awaited || (self.has_old_status && self.is_waiting())
    }

    fn fault(&self, prefix: &Prefix) -> Option<SiteFault> {
        let (prefix, report) = (prefix.clone(), self.report.clone());
        if self.checked_at - self.heard_at > HEARTBEATS_MISSED_MAX * HEARTBEAT {
            return Some(SiteFault::FollowerStopped(prefix, report));
        }
        let is_in_progress = self.status.is_installing || self.is_waiting();
        (self.status.error.is_some() && !is_in_progress)
            .then_some(SiteFault::FollowerFailed(prefix, report))
    }
}

impl Followers {
    fn is_any_in_doubt(&self) -> bool {
        self.0.lock().iter().flat_map(BTreeMap::values).any(Follower::is_in_doubt)
    }
}

impl Ops {
    /// Notes that the follower of `prefix` is running, if the caller could be that follower.
    pub(crate) fn on_follower_heartbeat(
        &self,
        caller: &Caller,
        prefix: &Prefix,
    ) -> Result<(), Error> {
        // A follower that may not read its prefix is still running, and has reported that.
        let may_read = caller.check_read_prefix(prefix);
        let mut followers = self.followers.0.lock();
        let Some(follower) = followers.as_mut().and_then(|it| it.get_mut(prefix)) else {
            return may_read;
        };
        if let Err(error) = caller.check(&follower.report, Right::WRITE) {
            return may_read.and(Err(error));
        }
        (follower.heard_at, follower.is_awaited) = (self.clock().instant(), false);
        Ok(())
    }

    /// Keeps `site` informed of this node's faults.
    pub(crate) async fn watch_health(&self, site: Site) -> ! {
        let mut stored = Vec::new();
        loop {
            let changes = self.store().feed().read_from_now();
            // Reads hang on a disk that does, and that is when the news matters most.
            let checked = tokio::time::timeout(CHECK_INTERVAL, self.stored_faults(&site)).await;
            if let Ok(Ok(faults)) = checked {
                stored = faults;
            }
            let of_disk = match self.store().check_readiness(ReadyFor::Sites, false) {
                Err(NotReady::Storage(StorageFault::Full | StorageFault::Low { .. })) => {
                    Some(SiteFault::DiskFull)
                }
                Err(NotReady::Storage(_) | NotReady::Hanging | NotReady::Unreadable) => {
                    Some(SiteFault::DiskFailing)
                }
                _ => None,
            };
            let faults: Vec<_> = stored.iter().cloned().chain(of_disk).collect();
            // A restart must not make a dead follower look well.
            if !faults.is_empty() || !self.followers.is_any_in_doubt() {
                site.set_faults(faults);
            }
            tokio::select! {
                biased;
                () = self.clock().tick(CHECK_INTERVAL) => {}
                () = status_changed(changes, &stored) => {}
            }
        }
    }

    /// Finds the faults that only the store can tell.
    async fn stored_faults(&self, site: &Site) -> Result<Vec<SiteFault>, StorageError> {
        let id = self.node.me.id;
        let read = self.store().blocking(move |store| {
            let latest = reports_of(store, id, &store.site().served_scope())?;
            Ok::<_, StorageError>((latest, store.site().has_lost_data()?))
        });
        let (latest, has_lost_data) = read.await?;
        let mut faults = Vec::from_iter(has_lost_data.then_some(SiteFault::DataLost));
        let (now, has_finished_downloads) = (self.clock().instant(), site.has_finished_downloads());
        let mut followers = self.followers.0.lock();
        let is_first_check = followers.is_none();
        let mut earlier = followers.take().unwrap_or_default();
        let followers = followers.insert(BTreeMap::new());
        for (prefix, (key, status)) in latest {
            let known = earlier.remove(&prefix).filter(|_| status.has_heartbeat);
            let mut follower = known.unwrap_or_else(|| Follower {
                report: key.clone(),
                status: status.clone(),
                heard_at: now,
                checked_at: now,
                stalled_for: Duration::ZERO,
                is_awaited: is_first_check && status.has_heartbeat,
                has_old_status: is_first_check,
            });
            follower.on_check(key, status, now, has_finished_downloads);
            faults.extend(follower.fault(&prefix));
            followers.insert(prefix, follower);
        }
        Ok(faults)
    }
}

/// Returns when one of the statuses that `faults` name may have changed.
async fn status_changed(mut changes: FeedReader, faults: &[SiteFault]) {
    let statuses: Vec<_> = faults.iter().filter_map(SiteFault::report).collect();
    if statuses.is_empty() {
        return std::future::pending().await;
    }
    while changes.next().await.is_ok_and(|change| !statuses.contains(&&change.key)) {}
    // A client that keeps writing a status must not keep the node checking.
    tokio::time::sleep(RECHECK_PAUSE).await;
}
