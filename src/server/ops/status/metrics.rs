//! The metrics that are worked out when they are asked for.

use std::time::Duration;

use jiff::SignedDuration;

use super::{NodeStatus, clock_error, status};
use crate::ops::shared::access::Caller;
use crate::ops::shared::error::Error;
use crate::ops::shared::handles::Handles;
use kvs_client::api;
use kvs_cluster::site::{self, SiteState, SiteView};
use kvs_core::model::member::{PeerStatus, Reach};
use kvs_core::model::{MemberState, NodeId, Prefix, Timestamp};
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::{NodeStats, PeerStats, SiteStats, TokenStats};

/// A site gets a series of its own if its writes are this far behind, and it is among the worst.
const BEHIND_MIN: Duration = Duration::from_secs(3600);
const BEHIND_SITES_MAX: usize = 20;

#[derive(Clone, Copy)]
pub(crate) enum MetricsFormat {
    Prometheus,
    OpenMetrics,
}

impl NodeStatus<'_> {
    pub(crate) async fn metrics_text(
        self,
        caller: &Caller,
        format: MetricsFormat,
    ) -> Result<String, Error> {
        caller.check_metrics()?;
        self.ops.node.quorum.update_metrics();
        let stats = self.stats().await;
        Ok(match format {
            MetricsFormat::Prometheus => self.ops.metrics().encode_prometheus(&stats),
            MetricsFormat::OpenMetrics => self.ops.metrics().encode_open_metrics(&stats),
        })
    }

    /// Returns `None` unless this is a member that can read its storage.
    async fn site_stats(self) -> Option<SiteStats> {
        let hub = self.ops.node.hub.as_ref()?;
        let views = hub.sites().await.ok()?;
        let (now, me) = (self.ops.clock().now(), &self.ops.node.me.name);
        // A site's own hub has the current time, and speaks for it.
        let is_elsewhere =
            |view: &SiteView| view.state == SiteState::Connected && view.hub.as_ref() != Some(me);
        let writers = views.iter().filter(|view| {
            view.record.scope.writes_under(&Prefix::all()) && view.state != SiteState::Never
        });
        let mut behind: Vec<_> = (writers.filter(|view| !is_elsewhere(view)))
            .filter_map(|view| Some((view.record.name.clone(), now.since(view.complete_until?))))
            .filter(|(_, age)| *age > BEHIND_MIN)
            .collect();
        behind.sort_by_key(|(_, age)| std::cmp::Reverse(*age));
        behind.truncate(BEHIND_SITES_MAX);
        Some(SiteStats {
            behind,
            all: views.len() as u64,
            connected: hub.counts().1 as u64,
            failing: views.iter().filter(|view| view.health() == site::Health::Failing).count()
                as u64,
            near_cap: views.iter().filter(|view| view.is_nearing_cap).count() as u64,
            near_quota: views.iter().filter(|it| it.usage.is_near(it.record.quota_bytes)).count()
                as u64,
            lost_writes: views.iter().map(|view| view.lost_writes).sum(),
        })
    }

    /// Gathers the metrics that are computed on demand.
    async fn stats(self) -> NodeStats {
        let engine = self.ops.store().blocking(|store| store.disk().engine_stats()).await;
        // A date in the future would silence alerts about the backup's age.
        let made_at =
            self.ops.node.backups.borrow().made_at.filter(|at| *at <= self.ops.clock().now());
        let backup_at = self.ops.config().backup.dir.as_ref().map(|_| made_at.map_or(0.0, seconds));
        if self.ops.is_site() {
            self.ops.metrics().clock_skewed.set(clock_error(&self.ops.node).is_some().into());
        }
        let sites = self.site_stats().await;
        let cluster = status(&self.ops.node).await;
        // Without this, a node that is cut off from all the others would look healthy.
        let any_down = cluster.members.iter().any(|member| member.state == MemberState::Down);
        let others = cluster.members.into_iter().filter(|it| it.id != self.ops.node_id().uuid());
        let expiring = self.ops.access.tokens().into_iter().flat_map(|tokens| tokens.expiring);
        NodeStats {
            version: crate::VERSION,
            is_ready: self.check_ready().is_ok_and(|health| health.unready.is_none()),
            unreplicated: cluster.unreplicated,
            has_converged: if any_down { Some(false) } else { cluster.converged },
            peers: others.map(|member| peer_stats(&self.ops.node, member)).collect(),
            used_bytes: cluster.node.storage.used_bytes,
            high_ahead: Duration::from_millis(cluster.node.high_ahead_ms.unwrap_or_default()),
            feed: self.ops.store().feed().size(),
            sites,
            has_hub: self.ops.node.site.as_ref().map(|site| site.status().is_connected),
            engine,
            backup_at,
            is_backup_overdue: cluster.node.backup_overdue.is_some(),
            expiring_tokens: expiring.map(|token| token_stats(token, self.ops.clock())).collect(),
        }
    }
}

fn token_stats(token: api::ExpiringToken, clock: &Clock) -> TokenStats {
    let whole_seconds = |at: Timestamp| i64::try_from(at.seconds()).unwrap_or(i64::MAX);
    let end = Timestamp::from_rfc3339(&token.expires_at).unwrap_or_default();
    let seconds_left = whole_seconds(end) - whole_seconds(clock.now());
    TokenStats { subject: token.sub, id: token.jti, seconds_left }
}

fn peer_stats(node: &Handles, member: api::MemberBody) -> PeerStats {
    let id = NodeId::from_u128(member.id.as_u128());
    let status = node.peers.borrow().get(&id).cloned().unwrap_or_default();
    PeerStats {
        id: member.id.to_string(),
        name: member.name,
        is_up: member.state == MemberState::Alive && status.reach == Reach::Reached,
        lag: lag(&status, member.unseen, node.me.started_at, &node.clock).as_secs_f64(),
        synced_at: status.last_sync_at.map(seconds),
        clock_skew: member.clock_skew_ms.map(|ms| SignedDuration::from_millis(ms).as_secs_f64()),
    }
}

/// Returns the age of the oldest push that a member has not confirmed. If it is unreachable, the
/// `unseen` writes that could not be pushed count too.
fn lag(status: &PeerStatus, unseen: Option<u64>, started_at: Timestamp, clock: &Clock) -> Duration {
    match status.unconfirmed_since {
        Some(since) => clock.instant().into_std().saturating_duration_since(since),
        None if status.reach == Reach::Reached || unseen == Some(0) => Duration::ZERO,
        // Nothing is pushed without a connection, so the write's time is not known.
        None => clock.now().since(status.summary.map_or(started_at, |held| held.at)),
    }
}

fn seconds(at: Timestamp) -> f64 {
    Duration::from_micros(at.micros()).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_core::model::member::{Reach, ReceivedSummary, StoreSummary};
    use kvs_runtime::clock::Fixed;

    #[test]
    fn the_lag_keeps_growing_while_a_member_is_unreachable() {
        let time = Fixed::still(0, 1);
        let clock = Clock::from_source(time.clone());
        time.pass(Duration::from_secs(100));
        let heard = Some(ReceivedSummary { summary: StoreSummary::default(), at: clock.now() });
        time.pass(Duration::from_secs(10));
        let pushed = Some(clock.instant().into_std());
        time.pass(Duration::from_secs(1));
        let seconds = |reach, summary, unconfirmed_since, unseen| {
            let status = PeerStatus { summary, reach, unconfirmed_since, ..PeerStatus::default() };
            lag(&status, unseen, Timestamp::ZERO, &clock).as_secs()
        };
        assert_eq!(seconds(Reach::Reached, heard, None, Some(1)), 0, "about to be pushed");
        assert_eq!(seconds(Reach::Reached, heard, pushed, Some(1)), 1);
        for reach in [Reach::Untried, Reach::Unreached] {
            assert_eq!(seconds(reach, heard, pushed, Some(1)), 1, "lost after the push");
            assert_eq!(seconds(reach, heard, None, Some(1)), 11, "lost before the write");
            assert_eq!(seconds(reach, heard, None, Some(0)), 0, "it has missed nothing");
            assert_eq!(seconds(reach, None, None, None), 111, "not heard since the start");
        }
    }
}
