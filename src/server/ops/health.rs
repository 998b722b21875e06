//! A site's checks of its own disk and followers. The hub adds the problems that it can see from
//! outside.
//!
//! The site expects a running follower for each prefix that has a follower's status. The followers'
//! heartbeats stay in memory, so they use neither the link nor the disk.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::rollout::{report_folders, reports_in};
use super::{Caller, Error, Ops, Right};
use kvs_client::api::manifest::{FollowerReport, HEARTBEAT};
use kvs_cluster::site::Site;
use kvs_core::model::{Key, Prefix};
use kvs_core::proto::site::SiteFault;
use kvs_store::{NotReady, ReadyFor, StorageError, StorageFault};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A follower that is merely being restarted misses fewer.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// The followers that this site expects, by their prefixes.
#[derive(Default)]
pub(super) struct Followers(Mutex<BTreeMap<Prefix, Follower>>);

struct Follower {
    report: Key,
    /// Its last heartbeat, or else when this process first saw its report.
    heard_at: Instant,
    /// Whether it should send heartbeats, and this process has yet to get one.
    is_awaited: bool,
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
        let Some(follower) = followers.get_mut(prefix) else { return may_read };
        if let Err(error) = caller.check(&follower.report, Right::WRITE) {
            return may_read.and(Err(error));
        }
        (follower.heard_at, follower.is_awaited) = (self.clock().instant(), false);
        Ok(())
    }

    /// Keeps `site` informed of this node's faults.
    pub(crate) async fn watch_health(&self, site: Site) -> Infallible {
        let mut stored = Vec::new();
        loop {
            // Reads hang on a disk that does, and that is when the news matters most.
            let checked = tokio::time::timeout(CHECK_INTERVAL, self.stored_faults()).await;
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
            if !faults.is_empty() || !self.followers.0.lock().values().any(|it| it.is_awaited) {
                site.set_faults(faults);
            }
            self.clock().tick(CHECK_INTERVAL).await;
        }
    }

    /// Finds the faults that only the store can tell.
    async fn stored_faults(&self) -> Result<Vec<SiteFault>, StorageError> {
        let (name, id) = (self.node.me.name.clone(), self.node.me.id);
        let read = self.store().blocking(move |store| {
            let scope = store.served_scope();
            let folders = report_folders(&name, id, &scope);
            let (private, public) = folders.split_at(1);
            // Any client that may write a public folder could hide a failure with a later status.
            let mut latest = reports_in(store, public, id, &scope)?;
            latest.extend(reports_in(store, private, id, &scope)?);
            Ok::<_, StorageError>((latest, store.has_lost_data()))
        });
        let (latest, has_lost_data) = read.await?;
        let mut faults = Vec::from_iter(has_lost_data.then_some(SiteFault::DataLost));
        let now = self.clock().instant();
        let mut followers = self.followers.0.lock();
        let mut earlier = std::mem::take(&mut *followers);
        for (prefix, (key, FollowerReport { error, has_heartbeat, .. })) in latest {
            let known = earlier.remove(&prefix).filter(|_| has_heartbeat);
            let (heard_at, is_awaited) =
                known.map_or((now, has_heartbeat), |it| (it.heard_at, it.is_awaited));
            followers
                .insert(prefix.clone(), Follower { report: key.clone(), heard_at, is_awaited });
            if now - heard_at > HEARTBEATS_MISSED_MAX * HEARTBEAT {
                faults.push(SiteFault::FollowerStopped(prefix, key));
            } else if error.is_some() {
                faults.push(SiteFault::FollowerFailed(prefix, key));
            }
        }
        Ok(faults)
    }
}
