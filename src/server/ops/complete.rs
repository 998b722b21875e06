//! Tells whether this member has all that the sites wrote under a prefix before some time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep_until;

use super::shared::site_errors::explain;
use super::shared::waiting::check_wait;
use super::{Caller, Error, Ops};
use kvs_client::api::code::Code;
use kvs_client::api::log::{Completeness, SiteBehind};
use kvs_core::model::{Prefix, Timestamp};

/// The pause between two checks grows with the time that a request has waited.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

impl Ops {
    /// Names the sites that are not complete `until` that time, after waiting for them.
    pub(crate) async fn completeness(
        &self,
        caller: &Caller,
        prefix: &Prefix,
        until: Timestamp,
        wait: Option<Duration>,
    ) -> Result<Completeness, Error> {
        caller.check_read_prefix(prefix)?;
        self.check_not_site(", and knows nothing of the others; ask a member")?;
        let began = self.clock().instant();
        let deadline = began + check_wait(wait)?.unwrap_or_default();
        let _place = self.reserve_wait(caller, 0)?;
        let poll = async {
            loop {
                let found = self.check_sites(prefix, until).await?;
                let now = self.clock().instant();
                if found.complete || now >= deadline {
                    return self.recheck(caller).map(|()| found);
                }
                sleep_until(deadline.min(now + ((now - began) / 4).clamp(PAUSE_MIN, PAUSE_MAX)))
                    .await;
            }
        };
        tokio::select! {
            biased;
            found = poll => found,
            why = self.await_abort(caller) => Err(why),
        }
    }

    async fn check_sites(&self, prefix: &Prefix, until: Timestamp) -> Result<Completeness, Error> {
        // A member that is syncing may not know the sites yet.
        self.check_serving()?;
        let _one_at_a_time = self.checking_sites.lock().await;
        let (mut members, views) = match &self.node.hub {
            // The members come first, so that what is known of the sites is at least as recent.
            Some(hub) => (hub.synced_members(), hub.writers(prefix, until).await),
            None => (BTreeMap::new(), Ok(Vec::new())),
        };
        let views = views.map_err(|error| explain(error, ""))?;
        // Only that member may know of a new site, or have the writes that a site's disk has forgotten.
        members.retain(|_, synced_at| *synced_at < Some(until));
        let members = members.into_iter().map(|(name, synced_at)| SiteBehind {
            name: if name.is_empty() { "(forgotten)".to_owned() } else { name },
            state: "member".to_owned(),
            complete_until: synced_at.map(Timestamp::rfc3339),
            unsent: None,
            may_have_lost: false,
        });
        let behind = views.iter().filter(|view| view.complete_until < Some(until));
        let describe = behind.map(|view| SiteBehind {
            name: view.record.name.clone(),
            state: view.state.name().to_owned(),
            complete_until: view.complete_until.map(Timestamp::rfc3339),
            unsent: view.unsent,
            may_have_lost: view.may_have_lost(),
        });
        let behind: Vec<_> = describe.chain(members).collect();
        let (complete, sites) = (behind.is_empty() && until <= self.clock().now(), views.len());
        if complete && sites == 0 {
            // Otherwise a mistyped prefix would always be complete.
            let detail = "no site may write under this prefix; compare it with `kvs site list`";
            return Err(Error::fixed(Code::SiteNotFound, detail));
        }
        Ok(Completeness { complete, until: until.rfc3339(), sites, behind })
    }
}
