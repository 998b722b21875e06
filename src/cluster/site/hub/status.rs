//! The status of each site, stored so that any member can read it.
//!
//! A hub writes what it knows of a site under `.kvs/status/NUMBER/HUB`, and only when that changes.
//! With a key for each hub, no two members write the same key. Readers combine the entries of all
//! hubs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::directory::key_in;
use super::site_table::SiteConnection;
use super::status_record::{Presence, Status};
use super::{Hub, SiteError};
use crate::site::idle_timeout;
use kvs_core::model::internal::STATUS;
use kvs_core::model::site::below;
use kvs_core::model::{Key, Member, SiteNumber, SiteRecord, Timestamp};
use kvs_core::proto::site::{CloseReason, Hello, SiteFault};
use kvs_store::{StorageError, Usage, WriteError};

/// Changes are gathered for this long, since many sites often arrive together.
const WRITE_AFTER: Duration = Duration::from_millis(250);
/// The shortest time between two warnings about one site.
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// A site that returns within this time is taken to have the same faults, until it has said.
const FAULTS_KEPT: Duration = Duration::from_secs(60);

/// Whether a site is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteState {
    /// It is connected to a member that is up.
    Connected,
    /// It has been connected before. This is normal.
    Away,
    /// It has never been connected.
    Never,
}

impl SiteState {
    /// Its name in responses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Away => "away",
            Self::Never => "never",
        }
    }
}

/// A site, and what the members know of it.
#[derive(Clone, Debug)]
pub struct SiteView {
    /// Its settings.
    pub record: Arc<SiteRecord>,
    /// Whether it is connected.
    pub state: SiteState,
    /// The name of its current or last hub.
    pub hub: Option<String>,
    /// When it was last heard. That is now, if it is connected.
    pub last_contact_at: Option<Timestamp>,
    /// Whether it is connected, and known to have all that its hub has for it.
    pub is_up_to_date: bool,
    /// How many unsent writes it had when it last said.
    pub unsent: Option<u64>,
    /// This member has all of its writes from before this time, unless some have only reached a member
    /// that it has not [synced](Hub::synced_members) with.
    pub complete_until: Option<Timestamp>,
    /// The version of kvs that it runs.
    pub software: Option<String>,
    /// The number of its unresolved reports.
    pub lost_writes: u64,
    /// What counts against its quota.
    pub usage: Usage,
    /// What its hub has found wrong. [`Self::problems`] has the whole list.
    pub error: Option<String>,
    /// What it last said of itself. `None` if it has not reported yet.
    pub faults: Option<Vec<SiteFault>>,
    /// Whether it will stop sending unless every member is reached again, or retired.
    pub is_nearing_cap: bool,
    /// Its followers' reports of edited files. Those are clients' keys, so the server fills this in.
    pub edit_reports: Vec<Key>,
    /// The same for the followers that could not roll back.
    pub warning_reports: Vec<Key>,
}

fn status_folder(site: SiteNumber) -> String {
    format!("{STATUS}/{site}")
}

impl Hub {
    /// Lists all sites in the order of their names.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub async fn sites(&self) -> Result<Vec<SiteView>, SiteError> {
        self.views(self.records()?).await
    }

    /// The settings of all sites, in the order of their names. This reads nothing from disk.
    ///
    /// # Errors
    /// Fails if they could not be read earlier.
    pub fn records(&self) -> Result<Vec<Arc<SiteRecord>>, SiteError> {
        Ok(self.directory().check_whole()?.records().cloned().collect())
    }

    /// Describes these sites.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub async fn views(&self, all: Vec<Arc<SiteRecord>>) -> Result<Vec<SiteView>, SiteError> {
        let hub = self.clone();
        self.store().blocking(move |_| all.into_iter().map(|site| hub.view(site)).collect()).await
    }

    /// Describes one site.
    ///
    /// # Errors
    /// Fails if there is no such site, or on a storage error.
    pub async fn site(&self, name: &str) -> Result<SiteView, SiteError> {
        let hub = self.clone();
        let site = self.directory().check_whole()?.get(name).cloned();
        self.store().blocking(move |_| hub.view(site.ok_or(SiteError::NotFound)?)).await
    }

    fn view(&self, record: Arc<SiteRecord>) -> Result<SiteView, SiteError> {
        let now = self.clock().now();
        let number = record.number();
        let all = self.statuses(&record).map_err(WriteError::from)?;
        let heard = all.iter().filter(|it| it.heard_at.is_some());
        let latest = heard.max_by_key(|it| (it.presence.map(|it| it.since), it.heard_at));
        let presence = latest.and_then(|it| it.presence);
        // After a restart, the previous hub needs a while to notice that the old process is gone.
        let is_rival = |other: Presence| {
            presence.is_some_and(|it| {
                it.process != other.process
                    && now.since(it.since) > idle_timeout(other.is_metered) * 3 / 2
            })
        };
        let is_cloned = all
            .iter()
            .any(|it| it.presence.is_some_and(is_rival) || it.cloned_key == Some(record.key))
            || self.was_started_twice(&record).map_err(WriteError::from)?;
        let judge =
            if presence.is_some() { latest } else { all.iter().max_by_key(|it| it.judged_at) };
        let undone = self.describe_lost_change(&record).map_err(WriteError::from)?;
        let closure = self.describe_closure(&record).map_err(WriteError::from)?;
        let error = closure
            .or(undone)
            .or_else(|| is_cloned.then(|| CloseReason::Replaced.to_string()))
            .or_else(|| judge?.error.clone());
        let connection = self.site_table().entry(&record).connection.clone();
        let is_up_to_date = presence.is_some_and(|presence| match connection {
            Some(connection) if connection.id == presence.connection => {
                connection.push_queue.is_delivered()
            }
            _ => latest.is_some_and(|it| it.is_up_to_date),
        });
        let complete_until = if is_cloned {
            // Each machine only speaks for its own writes.
            None
        } else if latest.is_some() || self.has_started(&record).map_err(WriteError::from)? {
            let context = self.store().sessions().context();
            self.site_table().entry(&record).deliveries.complete_until(&all, &context, now)
        } else {
            // A site takes no write before a hub has served it.
            Some(now)
        };
        let unsent = latest.and_then(|it| self.site_table().entry(&record).deliveries.unsent(it));
        Ok(SiteView {
            unsent,
            complete_until,
            record,
            state: match (presence, latest) {
                (Some(_), _) => SiteState::Connected,
                (None, Some(_)) => SiteState::Away,
                (None, None) => SiteState::Never,
            },
            hub: latest.map(|it| it.hub.clone()),
            last_contact_at: presence
                .map(|_| now)
                .or(latest.and_then(|it| it.heard_at.max(it.lost_hub_by))),
            is_up_to_date,
            software: latest.and_then(|it| it.software.clone()),
            lost_writes: self.store().hub().lost_writes(number).map_err(WriteError::from)?,
            usage: self.store().hub().usage(number).map_err(WriteError::from)?,
            error,
            faults: latest.and_then(|it| it.faults.clone()),
            is_nearing_cap: self.store().hub().is_nearing_cap(number) && !self.reaches_all(),
            edit_reports: Vec::new(),
            warning_reports: Vec::new(),
        })
    }

    /// Names the sites that may know of no other member than this one.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub async fn dependent_sites(&self) -> Result<Vec<String>, SiteError> {
        let hub = self.clone();
        let find = move |_: &_| {
            let mut names = Vec::new();
            for site in hub.records()? {
                if hub.is_only_hub_of(&site).map_err(WriteError::from)? {
                    names.push(site.name.clone());
                }
            }
            Ok(names)
        };
        self.store().blocking(find).await
    }

    fn is_only_hub_of(&self, site: &SiteRecord) -> Result<bool, StorageError> {
        let me = &self.0.node.me;
        let mut visits = self.statuses(site)?;
        // A new join string has the hubs of its day.
        visits.retain(|it| {
            it.heard_at.is_some() && it.told.as_ref().is_none_or(|it| it.0 == site.key)
        });
        let latest = visits.iter().max_by_key(|it| (it.presence.is_some(), it.heard_at));
        let named = latest.and_then(|it| it.told.as_ref()).map_or(&site.hubs, |(_, hubs)| hubs);
        let members = self.0.node.members.borrow().clone();
        let others = members.iter().filter(|(it, state)| state.is_up() && it.name != me.name);
        let mut others = others.map(|(member, _)| member);
        if named.is_empty() {
            let told_at = match latest {
                Some(Status { presence: Some(_), .. }) => Some(Timestamp::MAX),
                Some(status) => status.heard_at,
                None => {
                    self.directory().authenticate(site.key).ok().map(|(_, changed_at)| changed_at)
                }
            };
            let is_known = |member: &Member| Some(member.joined_at) <= told_at;
            return Ok(is_known(me) && !others.any(is_known));
        }
        let is_named = |member: &Member| named.contains(&member.peer.into());
        if others.any(is_named) {
            return Ok(false);
        }
        // Nobody can tell where a host name or a NAT router leads, unless the site has been there.
        Ok(if is_named(me) {
            named.iter().all(|hub| hub.as_str().parse::<SocketAddr>().is_ok())
        } else {
            named.len() == 1 && visits.iter().all(|it| it.hub == me.name)
        })
    }

    /// Whether a second machine has been found with the site's key, or seems to be at another hub.
    pub(super) async fn may_be_cloned(
        &self,
        SiteConnection { site, hello, .. }: &SiteConnection,
    ) -> Result<bool, StorageError> {
        let wanted = site.clone();
        if self.read(move |hub| hub.was_started_twice(&wanted)).await? {
            return Ok(true);
        }
        let wanted = site.clone();
        Ok(self.read(move |hub| hub.statuses(&wanted)).await?.iter().any(|it| {
            it.cloned_key == Some(site.key)
                || it.presence.is_some_and(|it| it.process != hello.process)
        }))
    }

    /// Whether any hub has welcomed the site with its present key.
    pub(super) fn has_served_key(&self, site: &SiteRecord) -> Result<bool, StorageError> {
        Ok(self
            .statuses(site)?
            .iter()
            .any(|it| it.told.as_ref().is_some_and(|it| it.0 == site.key)))
    }

    /// Returns what each hub knows of a site.
    pub(super) fn statuses(&self, site: &SiteRecord) -> Result<Vec<Status>, StorageError> {
        let mut all = Vec::new();
        for key in self.status_keys(site.number())? {
            all.extend(self.read_status(&key)?);
        }
        if let Some(own) = self.site_table().entry(site).status.clone() {
            all.retain(|it| it.hub != own.hub);
            all.push(own);
        }
        let members = self.0.node.members.borrow();
        for Status { hub, presence, lost_hub_by, .. } in &mut all {
            let named = || members.iter().filter(|(it, _)| it.name == *hub);
            let is_current = |presence: &Presence| {
                named().any(|(it, state)| state.is_up() && it.started_at == presence.hub_started_at)
            };
            if presence.take_if(|presence| !is_current(presence)).is_some() {
                let since = self.0.node.since.borrow();
                let ends = named().map(|(it, state)| {
                    if state.is_up() { Some(it.started_at) } else { since.get(&it.id).copied() }
                });
                *lost_hub_by = ends.flatten().min();
            }
        }
        Ok(all)
    }

    pub(super) fn status_keys(&self, site: SiteNumber) -> Result<Vec<Key>, StorageError> {
        self.store()
            .shared_ranges()
            .find(&below(&status_folder(site)), usize::MAX, |key, _| Some(key))
    }

    /// Returns the keys of what former members have written about a site that has since come here.
    fn obsolete_statuses(&self, site: &SiteRecord) -> Result<Vec<Key>, StorageError> {
        let all = self.statuses(site)?;
        let members = self.0.node.members.borrow();
        let is_listed = |status: &&Status| members.iter().any(|(it, _)| it.name == status.hub);
        let heard_at = all.iter().filter(is_listed).filter_map(|it| it.heard_at).max();
        let obsolete = all.iter().filter(|it| {
            !is_listed(it) && it.heard_at < heard_at && it.cloned_key != Some(site.key)
        });
        Ok(obsolete
            .filter_map(|it| {
                Key::parse(&format!("{}/{}", status_folder(site.number()), it.hub)).ok()
            })
            .collect())
    }

    fn status_key(&self, site: &SiteRecord) -> Key {
        key_in(&status_folder(site.number()), &self.0.node.me.name)
    }

    fn read_status(&self, key: &Key) -> Result<Option<Status>, StorageError> {
        Ok(self.store().record_now(key)?.and_then(|it| serde_json::from_slice(&it.body).ok()))
    }

    /// Reads what this member has stored about a site, unless that is in memory already.
    pub(super) async fn load_status(&self, site: &SiteRecord) {
        if self.site_table().entry(site).status.is_some() {
            return;
        }
        let key = self.status_key(site);
        let stored = self.read(move |hub| hub.read_status(&key)).await.unwrap_or_default();
        let hub = self.0.node.me.name.clone();
        let status = Status { hub, presence: None, ..stored.unwrap_or_default() };
        self.site_table().entry(site).status.get_or_insert(status);
    }

    /// Call [`Self::load_status`] first. Each connection begins with that.
    pub(super) fn change_status(&self, site: &Arc<SiteRecord>, change: impl FnOnce(&mut Status)) {
        let mut site_table = self.site_table();
        let status = site_table.entry(site).status.as_mut();
        let status = status.unwrap_or_else(|| unreachable!("the status has been loaded"));
        let old = status.clone();
        change(status);
        if status.differs_from(old) {
            site_table.unwritten.insert(site.number(), site.clone());
            self.0.status_due.notify_one();
        }
    }

    pub(super) fn record_arrival(
        &self,
        &SiteConnection { ref site, ref hello, id: connection, .. }: &SiteConnection,
        software: String,
        is_cloned: bool,
    ) {
        let Hello { process, is_metered, .. } = *hello;
        let now = self.clock().now();
        let hub_started_at = self.0.node.me.started_at;
        if is_cloned {
            self.record_error(site, &CloseReason::Replaced.to_string());
        }
        self.change_status(site, |status| {
            status.presence =
                Some(Presence { connection, since: now, hub_started_at, process, is_metered });
            let was_just_here = status.heard_at.is_some_and(|at| now.distance(at) < FAULTS_KEPT);
            status.faults.take_if(|_| !was_just_here);
            status.told = Some((site.key, site.hubs.clone()));
            status.heard_at = Some(now);
            status.judged_at = now;
            status.is_up_to_date = false;
            status.error = None;
            status.left_at = None;
            status.software = Some(software);
            if is_cloned {
                status.cloned_key = Some(site.key);
            }
        });
    }

    /// Tells the other members whether the site keeps up. Call this once in each tick.
    pub(super) fn record_progress(&self, connection: &SiteConnection) {
        let keeps_up = connection.push_queue.keeps_up();
        self.change_status(&connection.site, |status| status.is_up_to_date = keeps_up);
    }

    pub(super) fn has_error(&self, site: &SiteRecord) -> bool {
        self.site_table().entry(site).status.as_ref().is_some_and(|it| it.error.is_some())
    }

    /// Shows an error in the list of sites and in the log.
    pub(super) fn record_error(&self, site: &Arc<SiteRecord>, why: &str) {
        let now = self.clock().now();
        self.change_status(site, |status| {
            if status.error.as_deref() == Some(why) {
                return;
            }
            status.error = Some(why.to_owned());
            status.judged_at = now;
            if now.distance(status.logged_at) >= LOG_PAUSE {
                status.logged_at = now;
                tracing::warn!("site {}: {why}", site.name);
            }
        });
    }

    pub(super) async fn run_status_writer(&self) -> ! {
        loop {
            self.0.status_due.notified().await;
            tokio::time::sleep(WRITE_AFTER).await;
            if self.write_status().await.is_err() {
                // The writer reports storage failures.
                self.0.status_due.notify_one();
            }
        }
    }

    pub(super) async fn write_status(&self) -> Result<(), WriteError> {
        let mut sites = std::mem::take(&mut self.site_table().unwritten);
        sites.retain(|_, site| self.directory().get(&site.name).is_some_and(|it| it.id == site.id));
        if sites.is_empty() {
            return Ok(());
        }
        let values = sites.values().map(|site| {
            let json = serde_json::to_vec(&self.site_table().entry(site).status).ok();
            (self.status_key(site), json.map(Into::into))
        });
        let mut values: Vec<_> = values.collect();
        for site in sites.values() {
            let site = site.clone();
            let obsolete = self.read(move |hub| hub.obsolete_statuses(&site)).await;
            values.extend(obsolete.unwrap_or_default().into_iter().map(|key| (key, None)));
        }
        let written = self.store().hub().put_internal(values).await;
        written.inspect_err(|_| self.site_table().unwritten.append(&mut sites))
    }
}
