//! The record in which one hub stores what it knows about one site. [`status`](super::status)
//! writes these records, and combines the records of all hubs.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use kvs_core::model::{HubAddress, SiteKey, Timestamp};
use kvs_core::proto::site::{Delivery, SiteFault};

/// A status is renewed this often, so that the last contact is roughly right if the hub crashes.
const RENEW_AFTER: Duration = Duration::from_secs(6 * 3600);

pub(super) const NEWER_TERMS: &str = "the site has newer settings than this hub; if the cluster was \
                               restored, repeat the lost changes with `kvs site set`";

/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Status {
    pub hub: String,
    /// Set while the site is connected.
    pub presence: Option<Presence>,
    pub heard_at: Option<Timestamp>,
    pub is_up_to_date: bool,
    pub software: Option<String>,
    pub error: Option<String>,
    /// When the site last arrived or the error was set. Only the latest hub's error counts.
    pub judged_at: Timestamp,
    /// The last key that two machines were found to use.
    pub cloned_key: Option<SiteKey>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub faults: Option<Vec<SiteFault>>,
    /// The key that the site last came with, and the hubs that it was given then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub told: Option<(SiteKey, Vec<HubAddress>)>,
    /// The site has delivered all the writes that it made before this time, by the hub's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_until: Option<Timestamp>,
    /// Like `complete_until`, but it stands still while writes may have been lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivered: Option<Delivery>,
    /// How many unsent writes the site has last had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsent: Option<u64>,
    /// When the site delivered its last writes and stopped for good, unless it has returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_at: Option<Timestamp>,
    /// What `complete_until` was when it last caused a write.
    #[serde(skip)]
    pub renewed_until: Option<Timestamp>,
    /// If the hub has crashed under the site, a time by which it had. `heard_at` may be hours older.
    #[serde(skip)]
    pub lost_hub_by: Option<Timestamp>,
    #[serde(skip)]
    pub logged_at: Timestamp,
}

/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Presence {
    #[serde(rename = "visit")]
    pub connection: u64,
    pub since: Timestamp,
    /// A hub that crashes cannot say that its sites have left.
    pub hub_started_at: Timestamp,
    pub process: u64,
    pub is_metered: bool,
}

impl Status {
    pub(super) fn on_disconnect(&mut self, connection: u64, heard_at: Timestamp) {
        if self.presence.take_if(|it| it.connection == connection).is_some() {
            self.heard_at = self.heard_at.max(Some(heard_at));
        }
    }

    pub(super) fn on_terms_changed(&mut self) {
        self.error.take_if(|error| error == NEWER_TERMS);
    }

    /// Whether it is worth writing in place of `old`. Every session moves the site's progress, so that
    /// only goes along with other changes.
    pub(super) fn differs_from(&self, old: Self) -> bool {
        let Self { complete_until, unsent, .. } = *self;
        *self != Self { complete_until, unsent, delivered: self.delivered.clone(), ..old }
    }

    /// Takes note of a session's end. `complete_until` is a time before the session, if that was
    /// complete. The members need that time within a fraction of `tombstones_kept`.
    pub(super) fn finish_session(
        &mut self,
        complete_until: Option<Timestamp>,
        now: Timestamp,
        tombstones_kept: Duration,
    ) {
        if let Some(until) = complete_until {
            self.error = None;
            self.complete_until = complete_until;
            let renew_after = RENEW_AFTER.min(tombstones_kept / 4);
            if self.renewed_until.is_none_or(|at| until.distance(at) > renew_after) {
                self.renewed_until = complete_until;
                self.heard_at = Some(now);
            }
        }
        if self.heard_at.is_some_and(|at| now.distance(at) > RENEW_AFTER) {
            self.heard_at = Some(now);
        }
    }
}
