//! Decides whether to serve a site whose join string is valid.
//!
//! It goes by the [internal records](kvs_core::model::internal) under `started` and `closed`.
//! Neither is a part of the site's record. A change of that record would date it anew, and the hub
//! could then no longer tell that the site has newer terms.

use std::sync::Arc;

use bytes::Bytes;

use super::directory::key_in;
use super::{Hub, SiteError};
use crate::peer::Stream;
use crate::site::{LinkError, receive, send};
use kvs_core::model::internal::STARTED;
use kvs_core::model::site::below;
use kvs_core::model::{Header, Key, SiteKey, SiteRecord, Timestamp};
use kvs_core::proto::site::{CloseReason, DataDirectory, HubMessage};
use kvs_store::backup::closed_key;
use kvs_store::{StorageError, Store, WriteError};

const FOLLOWS_LOSS: Bytes = Bytes::from_static(b"follows a loss");

fn started_folder(key: SiteKey) -> String {
    format!("{STARTED}/{key}")
}

fn started_key(key: SiteKey, created_at: Timestamp) -> Key {
    key_in(&started_folder(key), created_at.micros())
}

impl Hub {
    /// Asks a site that has never been served who it is, and refuses a second machine. That machine
    /// would take over the site's dots, and make the first one's unsent writes count as discarded.
    ///
    /// A directory that takes over from another is told if that may have had unsent writes. The site
    /// then keeps saying so, to whichever hub it goes.
    pub(super) async fn check_first_start(
        &self,
        site: &Arc<SiteRecord>,
        stream: &mut Stream,
    ) -> Result<(), LinkError> {
        send(stream, &HubMessage::Identify).await?;
        let DataDirectory { created_at, has_lost_data, has_been_served } = receive(stream).await?;
        let own = started_key(site.key, created_at);
        let record = site.clone();
        let (started, was_served) =
            self.read(move |hub| (hub.started(record.key), hub.has_served_key(&record))).await;
        let mut started = started?;
        // Before protocol 14, a first start left no other trace than the site's status.
        if started.is_empty() && !was_served? {
            let record = site.clone();
            let may_have_lost = self.read(move |hub| {
                let is_rekeyed = has_been_served && !hub.was_replaced(&record, created_at)?;
                Ok::<_, StorageError>(!is_rekeyed && hub.may_have_unsent(&record)?)
            });
            let value = if may_have_lost.await? { FOLLOWS_LOSS } else { Bytes::new() };
            self.store().hub().put_internal(vec![(own.clone(), Some(value))]).await?;
            started.push(own.clone());
        }
        if started.contains(&own) {
            if self.store().record(&own).await?.is_some_and(|it| it.body == FOLLOWS_LOSS) {
                send(stream, &HubMessage::DataLost).await?;
            }
            return Ok(());
        }
        if has_lost_data || site.scope.write().is_empty() {
            return Ok(());
        }
        let why = format!(
            "another data directory has already used this site's join string, and may have unsent \
             writes. Give this machine a site of its own with `kvs site add`; or, if the other one \
             is gone for good, get a new join string with `kvs site rekey {}`",
            site.name
        );
        self.record_error(site, &why);
        Err(CloseReason::Refused(why).into())
    }

    /// Whether hubs that were apart have each admitted another machine. Both may have unsent writes
    /// by now, so both are still served. May block.
    pub(super) fn was_started_twice(&self, site: &SiteRecord) -> Result<bool, StorageError> {
        Ok(!site.scope.write().is_empty() && self.started(site.key)?.len() > 1)
    }

    /// Whether the directory that an earlier join string has started last is another one. May block.
    fn was_replaced(&self, site: &SiteRecord, created_at: Timestamp) -> Result<bool, StorageError> {
        let (retired, mut starts) = (self.directory().retired_keys(site.number()), Vec::new());
        for key in retired {
            let (range, own) = (below(&started_folder(key)), started_key(key, created_at));
            let judge = |mark, header: &Header| Some((header.version, mark != own));
            starts.extend(self.store().shared_ranges().find(&range, usize::MAX, judge)?);
        }
        Ok(starts.into_iter().max().is_some_and(|(_, is_another)| is_another))
    }

    /// Whether a directory that had an earlier join string may still have unsent writes. May block.
    fn may_have_unsent(&self, site: &SiteRecord) -> Result<bool, StorageError> {
        if site.scope.write().is_empty() {
            return Ok(false);
        }
        let statuses = self.statuses(site)?.into_iter().filter(|it| it.heard_at.is_some());
        if let Some(latest) = statuses.max_by_key(|it| it.heard_at) {
            return Ok(latest.left_at.is_none());
        }
        // Only a member that is out of reach may know of it.
        let is_rekeyed = !self.directory().retired_keys(site.number()).is_empty();
        Ok(self.has_started(site)? || (is_rekeyed && !self.reaches_all()))
    }

    /// Whether any of the site's join strings has started a directory. May block.
    pub(super) fn has_started(&self, site: &SiteRecord) -> Result<bool, StorageError> {
        let retired = self.directory().retired_keys(site.number());
        for key in retired.into_iter().chain([site.key]) {
            if !self.started(key)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn started(&self, key: SiteKey) -> Result<Vec<Key>, StorageError> {
        let range = below(&started_folder(key));
        self.store().shared_ranges().find(&range, usize::MAX, |key, _| Some(key))
    }

    /// Fails if the site is waiting for an operator since a restore.
    pub(super) async fn check_admitted(&self, site: &Arc<SiteRecord>) -> Result<(), LinkError> {
        let site = site.clone();
        let closure = self.read(move |hub| hub.describe_closure(&site)).await?;
        closure.map_or(Ok(()), |why| Err(CloseReason::Refused(why).into()))
    }

    /// Says why the site is not served, if a restore has closed it. May block.
    pub(super) fn describe_closure(
        &self,
        site: &SiteRecord,
    ) -> Result<Option<String>, StorageError> {
        Ok(self.store().head_now(&closed_key(site.number()))?.map(|_| {
            format!(
                "the cluster was restored from a backup; if this site was not removed, rekeyed or \
                 changed after that backup, run `kvs site admit {}`",
                site.name
            )
        }))
    }

    /// Fails if the site may have a narrower scope than the backup that the cluster was started from.
    /// Any change makes the hubs' terms the newest, and would give the site those prefixes back.
    pub(super) async fn check_scope_is_current(&self, site: &SiteRecord) -> Result<(), SiteError> {
        let Some(restored_at) = self.store().restored_at() else { return Ok(()) };
        let changed_at = self.directory().authenticate(site.key).ok().map(|(_, at)| at);
        let record = site.clone();
        let statuses =
            self.read(move |hub| hub.statuses(&record)).await.map_err(WriteError::from)?;
        let heard_at = statuses.iter().filter_map(|it| it.heard_at).max();
        if changed_at.max(heard_at) > Some(restored_at) {
            return Ok(());
        }
        Err(SiteError::Invalid(format!(
            "the cluster was restored from a backup, which may give this site prefixes that you have \
             taken away since; check them with `kvs site list {}`, and name them in this change, \
             with --read or --write",
            site.name
        )))
    }

    /// Lists the sites that a restore has closed, in the order of their names.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub async fn closed_sites(&self) -> Result<Vec<Arc<SiteRecord>>, SiteError> {
        let hub = self.clone();
        let find = move |_: &_| {
            let mut closed = Vec::new();
            for site in hub.records()? {
                closed.extend(hub.describe_closure(&site).map_err(WriteError::from)?.map(|_| site));
            }
            Ok(closed)
        };
        self.store().blocking(find).await
    }

    /// Serves these sites again after a restore. `store` names the author.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn admit_sites(store: &Store, sites: &[Arc<SiteRecord>]) -> Result<(), WriteError> {
        let deletes = sites.iter().map(|site| (closed_key(site.number()), None));
        store.hub().put_internal(deletes.collect()).await
    }
}
