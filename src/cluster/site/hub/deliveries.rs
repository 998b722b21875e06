//! Works out up to when this member has all of a site's writes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::status_record::Status;
use kvs_core::model::Timestamp;
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::site::Delivery;

/// A delivery that this member still lacks after so long may have been lost with its hub.
const AWAITED_MAX: Duration = Duration::from_secs(300);

/// What a hub has last heard from a site that is connected to it.
///
/// Its format is frozen.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Answer {
    pub site: u64,
    /// See [`Presence::connection`](super::status_record::Presence::connection).
    pub connection: u64,
    pub unsent: Option<u64>,
    pub delivered: Option<Delivery>,
}

/// What this member knows of one site's deliveries, besides the statuses.
#[derive(Default)]
pub(super) struct Deliveries {
    pub told: Option<Answer>,
    /// One that this member has yet to receive. With a busy site, the latest one is always ahead.
    pub awaited: Option<Delivery>,
    complete_until: Option<Timestamp>,
}

impl Deliveries {
    /// The latest time up to which a member with this `context` has all of the site's writes.
    pub(super) fn complete_until(
        &mut self,
        statuses: &[Status],
        context: &CausalContext,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let Self { told, awaited, complete_until } = self;
        let stored = statuses.iter().filter_map(|it| it.delivered.as_ref());
        let known = stored.chain(told.as_ref().and_then(|it| it.delivered.as_ref()));
        // A time in the future is from a clock that was fast.
        let known = known.filter(|it| it.until <= now);
        let has_arrived = |it: &&Delivery| it.runs.iter().all(|run| context.covers(*run));
        let arrived = known.clone().chain(&*awaited).filter(has_arrived).map(|it| it.until);
        *complete_until = arrived.chain(*complete_until).filter(|at| *at <= now).max();
        let is_ahead = |it: &Delivery| Some(it.until) > *complete_until;
        if !awaited.as_ref().is_some_and(|it| is_ahead(it) && now.distance(it.until) < AWAITED_MAX)
        {
            *awaited = known.filter(|it| is_ahead(it)).max_by_key(|it| it.until).cloned();
        }
        *complete_until
    }

    /// The number of unsent writes that the site has last named to the hub of the `latest` status.
    pub(super) fn unsent(&self, latest: &Status) -> Option<u64> {
        let is_current =
            |it: &&Answer| latest.presence.is_some_and(|p| p.connection == it.connection);
        self.told.as_ref().filter(is_current).map_or(latest.unsent, |it| it.unsent)
    }
}
