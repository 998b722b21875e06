//! The sites of the cluster, which are stored as [internal records](kvs_core::model::internal).
//!
//! The records under `removed` and `retired` are never deleted or replaced, so a removal cannot
//! lose to a concurrent edit. A site's settings are the [`merge`] of its record and its editions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::editions::{DatedSite, Edition, merge};
use super::status_record::Status;
use super::{Hub, TICK};
use kvs_core::model::internal::{EDITIONS, REMOVED, RETIRED, SITES, UNDONE};
use kvs_core::model::site::{HUBS_MAX, below, share_local_keys};
use kvs_core::model::{
    Content, HubAddress, Key, Member, NodeId, Prefix, Record, SiteKey, SiteNumber, SiteRecord,
    SiteScope, Timestamp,
};
use kvs_core::proto::site::CloseReason;
use kvs_store::{StorageError, Store, WriteError};

const SITES_MAX: usize = 10_000;
/// The most statuses of followers that are deleted with their site.
const STATUSES_MAX: usize = 1000;
const QUOTA_BYTES: u64 = 256 << 20;

/// A change to a site. What is `None` stays as it is.
#[derive(Clone, Debug, Default)]
pub struct SiteChange {
    /// Whether the site must be new, or must exist.
    pub is_new: Option<bool>,
    /// A new site needs one. The key that it replaces never works again.
    pub key: Option<SiteKey>,
    /// See [`SiteScope::read`].
    pub read: Option<Vec<Prefix>>,
    /// See [`SiteScope::write`].
    pub write: Option<Vec<Prefix>>,
    /// See [`SiteRecord::hubs`].
    pub hubs: Option<Vec<HubAddress>>,
    /// See [`SiteRecord::quota_bytes`]. The default is 256 MiB.
    pub quota_bytes: Option<u64>,
    /// See [`SiteRecord::loss_accepted_at`]. Any change without this ends that.
    pub accepts_loss: bool,
}

/// Why a site cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    /// No site has this name.
    #[error("there is no such site")]
    NotFound,
    /// A site has this name already.
    #[error("the site exists already")]
    Exists,
    /// The change makes no sense. The text says what to do.
    #[error("{0}")]
    Invalid(String),
    /// Storage failed, or the node is shutting down.
    #[error(transparent)]
    Write(#[from] WriteError),
}

fn invalid(why: impl std::fmt::Display) -> SiteError {
    SiteError::Invalid(why.to_string())
}

/// Returns the key of `name` in `folder`.
pub(super) fn key_in(folder: &str, name: impl std::fmt::Display) -> Key {
    Key::parse(&format!("{folder}/{name}")).unwrap_or_else(|_| unreachable!("names are checked"))
}

/// Splits `key` if it belongs to the directory.
fn folder_and_name(key: &Key) -> Option<(&str, &str)> {
    let (folder, name) = key.as_str().rsplit_once('/')?;
    match folder.rsplit_once('/') {
        Some((EDITIONS, site)) => Some((EDITIONS, site)),
        _ => [SITES, REMOVED, RETIRED].contains(&folder).then_some((folder, name)),
    }
}

/// Keys to write together. `None` deletes one.
type Values = Vec<(Key, Option<Bytes>)>;

/// What is stored under one name. That can be several sites, one after the other.
#[derive(Default)]
struct Named {
    /// The record and the editions, by their keys.
    editions: BTreeMap<Key, Edition>,
    /// When the record was last written or deleted.
    recorded_at: Timestamp,
}

/// The site whose status should show that a key was refused, if any, and the reason.
type Denial = (Option<Arc<SiteRecord>>, String);

/// A copy of those records in memory.
#[derive(Default)]
pub(super) struct Directory {
    stored: BTreeMap<String, Named>,
    /// The names whose stored keys may have to be corrected.
    unsettled: BTreeSet<String>,
    /// Each merged record with its timestamp, by name.
    sites: BTreeMap<String, (Arc<SiteRecord>, Timestamp)>,
    /// The names that each key and each number has been seen under. Check them against `sites`.
    by_key: BTreeMap<SiteKey, BTreeSet<String>>,
    by_number: BTreeMap<SiteNumber, BTreeSet<String>>,
    removed: BTreeMap<SiteNumber, String>,
    retired: BTreeMap<SiteKey, (String, Option<SiteNumber>)>,
    /// Set after a failed read. A removal may be missing, so no site is served.
    pub is_stale: bool,
}

impl Directory {
    pub(super) fn load(store: &Store) -> Self {
        let mut all = Self::default();
        let loaded = [REMOVED, RETIRED, SITES, EDITIONS].into_iter().try_for_each(|folder| {
            let keys =
                store.shared_ranges().find(&below(folder), usize::MAX, |key, _| Some(key))?;
            keys.iter().try_for_each(|key| {
                all.update(store, key, store.record_now(key)?);
                Ok::<_, StorageError>(())
            })
        });
        Self { is_stale: loaded.is_err(), ..all }
    }

    /// Takes in the record of `key`. Returns the name of the site that it is about, if any.
    fn update(&mut self, store: &Store, key: &Key, found: Option<Record>) -> Option<String> {
        let (folder, name) = folder_and_name(key)?;
        let written_at = found.as_ref().map(|it| it.header.version.timestamp);
        let found = found.filter(|it| it.header.content != Content::Tombstone);
        if folder == SITES || folder == EDITIONS {
            let named = self.stored.entry(name.to_owned()).or_default();
            named.editions.remove(key);
            named.editions.extend(found.and_then(Edition::decode).map(|it| (key.clone(), it)));
            if folder == SITES {
                named.recorded_at = written_at.unwrap_or_default();
            }
            self.resolve(store, name);
            return Some(name.to_owned());
        }
        let found = found?;
        let value = String::from_utf8_lossy(&found.body);
        let (site, number) = value.split_once('/').unwrap_or((&value, ""));
        let site = site.to_owned();
        let number = number.parse().ok();
        if folder == REMOVED {
            self.removed.extend(name.parse().map(|number| (number, site.clone())));
            self.resolve(store, &site);
        } else {
            self.retired.extend(name.parse().map(|key| (key, (site.clone(), number))));
        }
        Some(site)
    }

    /// Brings the site of this name up to date with what is stored.
    fn resolve(&mut self, store: &Store, name: &str) {
        self.sites.remove(name);
        self.unsettled.insert(name.to_owned());
        if let Some((DatedSite { site, .. }, changed_at)) = self.merged(name) {
            store.hub().set_quota(site.number(), site.quota_bytes);
            self.by_key.entry(site.key).or_default().insert(name.to_owned());
            self.by_number.entry(site.number()).or_default().insert(name.to_owned());
            self.sites.insert(name.to_owned(), (Arc::new(site), changed_at));
        }
    }

    fn editions(&self, name: &str) -> impl Iterator<Item = (&Key, &Edition)> {
        self.stored.get(name).into_iter().flat_map(|named| &named.editions)
    }

    /// Merges the editions of the last site to be written under this name that was not removed.
    fn merged(&self, name: &str) -> Option<(DatedSite, Timestamp)> {
        let all = self.editions(name).map(|(_, edition)| edition);
        let mut editions: Vec<_> = all.filter(|it| !self.is_removed(it.site())).collect();
        let newest = *editions.iter().max_by_key(|it| it.written_at())?;
        editions.retain(|it| it.site().id == newest.site().id);
        Some((merge(&editions)?, newest.written_at().max(self.stored.get(name)?.recorded_at)))
    }

    /// Returns the merged site if the record under its name says something else.
    fn misrecorded(&self, name: &str) -> Option<DatedSite> {
        let (merged, changed_at) = self.merged(name)?;
        let named = self.stored.get(name)?;
        let record = named.editions.get(&key_in(SITES, name)).map(Edition::site);
        // If an edition is newer, the record that was written with it has yet to arrive.
        (changed_at == named.recorded_at && record != Some(&merged.site)).then_some(merged)
    }

    /// Fails after a failed read, since an answer could then leave out a site.
    pub(super) fn check_whole(&self) -> Result<&Self, SiteError> {
        let error = || StorageError::Engine("the sites could not be read".to_owned());
        if self.is_stale { Err(WriteError::from(error()).into()) } else { Ok(self) }
    }

    /// The sites, in the order of their names.
    pub(super) fn records(&self) -> impl Iterator<Item = &Arc<SiteRecord>> {
        self.sites.values().map(|(site, _)| site)
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<SiteRecord>> {
        self.sites.get(name).map(|(site, _)| site)
    }

    fn with_key(&self, key: SiteKey) -> Option<&(Arc<SiteRecord>, Timestamp)> {
        let mut named = self.by_key.get(&key)?.iter().filter_map(|name| self.sites.get(name));
        named.find(|(site, _)| site.key == key)
    }

    fn with_number(&self, number: SiteNumber) -> impl Iterator<Item = &Arc<SiteRecord>> {
        let names = self.by_number.get(&number).into_iter().flatten();
        names.filter_map(|name| self.get(name)).filter(move |site| site.number() == number)
    }

    /// Until when a site may have written under `prefix` with the hubs' consent, if ever.
    pub(super) fn writes_until(&self, site: &SiteRecord, prefix: &Prefix) -> Option<Timestamp> {
        if site.scope.writes_under(prefix) {
            return Some(Timestamp::MAX);
        }
        self.merged(&site.name)?.0.write_withdrawn_at(|own| share_local_keys(own, prefix))
    }

    /// The keys of a site's earlier join strings.
    pub(super) fn retired_keys(&self, site: SiteNumber) -> Vec<SiteKey> {
        let own = self.retired.iter().filter(|(_, (_, number))| *number == Some(site));
        own.map(|(key, _)| *key).collect()
    }

    fn is_removed(&self, site: &SiteRecord) -> bool {
        self.removed.contains_key(&site.number())
    }

    /// Whether a connection that began with this record may go on.
    pub(super) fn is_current(&self, site: &Arc<SiteRecord>) -> bool {
        self.get(&site.name) == Some(site) && !self.retired.contains_key(&site.key)
    }

    /// Finds the site that has `key`, and the timestamp of its record.
    pub(super) fn authenticate(
        &self,
        key: SiteKey,
    ) -> Result<(Arc<SiteRecord>, Timestamp), Denial> {
        if let Some((name, number)) = self.retired.get(&key) {
            // A removed site must not show up as an error of the next one with its name.
            let site = self.get(name).filter(|site| Some(site.number()) == *number).cloned();
            let why = match site {
                Some(_) => format!(
                    "this join string for {name} has an old key; use the latest one, or get \
                     another with `kvs site rekey {name}`"
                ),
                None => format!("the site {name} was removed; add it again with `kvs site add`"),
            };
            return Err((site, why));
        }
        let Some((site, changed_at)) = self.with_key(key).cloned() else {
            let why = "no site has the key in this join string; check that it was copied exactly \
                       and is for this cluster, or get a new one with `kvs site rekey`";
            return Err((None, why.to_owned()));
        };
        if self.with_number(site.number()).count() > 1 {
            let why = "two sites were given the same number; remove both, and add them again";
            return Err((Some(site), why.to_owned()));
        }
        Ok((site, changed_at))
    }
}

impl Hub {
    /// The site with this number, unless it was removed.
    pub fn record(&self, number: SiteNumber) -> Option<Arc<SiteRecord>> {
        self.directory().with_number(number).next().cloned()
    }

    /// The name of the site with this number, even if it was removed.
    pub fn name_of(&self, number: SiteNumber) -> Option<String> {
        let removed = self.directory().removed.get(&number).cloned();
        removed.or_else(|| Some(self.record(number)?.name.clone()))
    }

    /// Adds or changes a site through `store`, which names the author. Returns whether it is new.
    ///
    /// # Errors
    /// See [`SiteError`].
    pub async fn put(
        &self,
        store: &Store,
        name: &str,
        change: SiteChange,
    ) -> Result<bool, SiteError> {
        Member::check_name(name).map_err(invalid)?;
        let _editing = self.0.editing.lock().await;
        let dated = self.directory().check_whole()?.merged(name).map(|(dated, _)| dated);
        let old = dated.as_ref().map(|dated| dated.site.clone());
        let mut site = match (&old, change.is_new) {
            (Some(_), Some(true)) => return Err(SiteError::Exists),
            (None, Some(false)) => return Err(SiteError::NotFound),
            (Some(old), _) => old.clone(),
            (None, _) => SiteRecord {
                name: name.to_owned(),
                id: self.new_id()?,
                key: change.key.ok_or_else(|| invalid("a new site needs a `public_key`"))?,
                scope: SiteScope::default(),
                hubs: Vec::new(),
                quota_bytes: QUOTA_BYTES,
                loss_accepted_at: None,
            },
        };
        if old.is_some() && change.read.is_none() && change.write.is_none() && change.key.is_none()
        {
            self.check_scope_is_current(&site).await?;
        }
        let read = change.read.unwrap_or_else(|| site.scope.read().to_vec());
        let write = change.write.unwrap_or_else(|| site.scope.write().to_vec());
        site.scope = SiteScope::new(read, write).map_err(invalid)?;
        site.key = change.key.unwrap_or(site.key);
        site.hubs = change.hubs.unwrap_or(site.hubs);
        site.quota_bytes = change.quota_bytes.unwrap_or(site.quota_bytes);
        site.loss_accepted_at = change.accepts_loss.then(|| self.clock().now());
        if !(1..=HUBS_MAX).contains(&self.hubs_for(&site).len()) {
            return Err(invalid(format!("name 1 to {HUBS_MAX} hubs for the site to dial (--hub)")));
        }
        let mut dated = dated.unwrap_or_else(|| DatedSite::new(site.clone()));
        dated.change(site.clone(), self.clock().now());
        let mut values = self.record_entries(dated)?;
        values.push((key_in(UNDONE, name), None));
        if old.as_ref().is_none_or(|old| old.key != site.key) {
            let all = self.directory();
            if all.retired.contains_key(&site.key) || all.with_key(site.key).is_some() {
                return Err(invalid("this public key has been used before; make a new one"));
            }
            values.extend(old.as_ref().map(retirement_entry));
        }
        self.write_directory(store, values).await?;
        Ok(old.is_none())
    }

    /// Locks a site out for good. What it has written stays.
    ///
    /// # Errors
    /// See [`SiteError`].
    pub async fn remove(&self, store: &Store, name: &str) -> Result<(), SiteError> {
        let _editing = self.0.editing.lock().await;
        let site = self.directory().get(name).cloned().ok_or(SiteError::NotFound)?;
        let mut values = Values::new();
        // A site that another member has added under this name meanwhile must not take its place.
        let named: Vec<_> =
            self.directory().editions(name).map(|(_, it)| it.site().clone()).collect();
        for each in named.iter().chain([&*site]) {
            let removal = (key_in(REMOVED, each.number()), Some(name.to_owned().into()));
            values.extend([removal, retirement_entry(each)]);
        }
        values.sort();
        values.dedup();
        values.extend([SITES, UNDONE].map(|folder| (key_in(folder, name), None)));
        let statuses = self.read(move |hub| {
            let folder = below(site.number().status_folder().as_str());
            let of_followers =
                hub.store().shared_ranges().find(&folder, STATUSES_MAX, |key, _| Some(key))?;
            Ok::<_, StorageError>([hub.status_keys(site.number())?, of_followers].concat())
        });
        let statuses = statuses.await.map_err(WriteError::from)?;
        values.extend(statuses.into_iter().map(|key| (key, None)));
        Ok(self.write_directory(store, values).await?)
    }

    /// The edition goes first, so that the record's timestamp is the newest.
    fn record_entries(&self, dated: DatedSite) -> Result<Values, SiteError> {
        let (name, number) = (&dated.site.name, dated.site.number());
        let edition = key_in(EDITIONS, format!("{name}/{number}.{}", self.0.node.me.id));
        let keys = [edition, key_in(SITES, name)];
        let json = Bytes::from(dated.encode().map_err(invalid)?);
        Ok(keys.map(|key| (key, Some(json.clone()))).into())
    }

    /// Corrects the stored keys after concurrent changes.
    pub(super) async fn run_write_back(&self) -> ! {
        loop {
            self.clock().tick(TICK).await;
            if self.directory().unsettled.is_empty() || self.check_fit().is_err() {
                continue;
            }
            let names = std::mem::take(&mut self.directory().unsettled);
            for name in names {
                if self.write_back(&name).await.is_err() {
                    self.directory().unsettled.insert(name);
                }
            }
        }
    }

    /// Makes the merged site the record, and deletes the editions of removed sites. The site's terms
    /// are then newer than those of any hub that lacks a change.
    async fn write_back(&self, name: &str) -> Result<(), SiteError> {
        let _editing = self.0.editing.lock().await;
        let (merged, mut values) = {
            let all = self.directory();
            let record = key_in(SITES, name);
            let removed =
                all.editions(name).filter(|(key, it)| **key != record && all.is_removed(it.site()));
            (all.misrecorded(name), removed.map(|(key, _)| (key.clone(), None)).collect::<Values>())
        };
        if let Some(mut merged) = merged {
            // With a new timestamp, this would accept a loss that no operator has seen.
            merged.site.loss_accepted_at = None;
            let site = merged.site.clone();
            let lost = self.read(move |hub| hub.describe_lost_change(&site)).await;
            if lost.map_err(WriteError::from)?.is_none() {
                values.push((key_in(UNDONE, name), None));
            }
            values.extend(self.record_entries(merged)?);
        }
        if !values.is_empty() {
            self.write_directory(self.store(), values).await?;
        }
        Ok(())
    }

    /// Describes a change to the site that a concurrent one has undone.
    pub(super) fn describe_lost_change(
        &self,
        site: &SiteRecord,
    ) -> Result<Option<String>, StorageError> {
        let lost = self.store().record_now(&key_in(UNDONE, &site.name))?;
        let lost = lost.and_then(Edition::decode);
        let lost = lost.filter(|lost| !self.directory().is_removed(lost.site()));
        let changes = lost.map(|lost| lost.undone_in(site)).filter(|it| !it.is_empty());
        Ok(changes.map(|changes| {
            format!(
                "two members changed this site while they were apart, and these settings were \
                 undone: {}; repeat them or confirm the current ones, with `kvs site set` or `kvs \
                 site rekey`",
                changes.join(", ")
            )
        }))
    }

    fn new_id(&self) -> Result<NodeId, SiteError> {
        if self.directory().records().count() >= SITES_MAX {
            return Err(invalid(format!("a cluster can have {SITES_MAX} sites; remove one first")));
        }
        loop {
            let id = SiteNumber::new_id(self.clock().random());
            if self.name_of(SiteNumber::within(id)).is_none() {
                return Ok(id);
            }
        }
    }

    async fn write_directory(&self, store: &Store, values: Values) -> Result<(), WriteError> {
        store.hub().put_internal(values.clone()).await?;
        // The feed does this too, but maybe only after the operator's next request.
        for (key, _) in &values {
            self.update_directory(key).await;
        }
        Ok(())
    }

    /// Takes note of a changed record, and ends the connection that it affects.
    pub(super) async fn update_directory(&self, key: &Key) {
        if folder_and_name(key).is_none() {
            return;
        }
        let _updating = self.0.updating.lock().await;
        let Ok(found) = self.store().record(key).await else {
            self.directory().is_stale = true;
            return;
        };
        let site = {
            let mut directory = self.directory();
            let Some(name) = directory.update(self.store(), key, found) else { return };
            self.close_outdated(&directory, |site| site.name == name);
            directory.get(&name).cloned()
        };
        if let Some(site) = site {
            self.load_status(&site).await;
            self.change_status(&site, Status::on_terms_changed);
        }
    }

    pub(super) async fn reload_directory(&self) {
        let _updating = self.0.updating.lock().await;
        let loaded = self.store().blocking(Directory::load).await;
        let mut directory = self.directory();
        *directory = loaded;
        self.close_outdated(&directory, |_| true);
    }

    fn close_outdated(
        &self,
        directory: &Directory,
        may_have_changed: impl Fn(&SiteRecord) -> bool,
    ) {
        for connection in self.site_table().connections() {
            if may_have_changed(&connection.site) && !directory.is_current(&connection.site) {
                connection.close_with(CloseReason::Changed.into());
            }
        }
    }
}

fn retirement_entry(site: &SiteRecord) -> (Key, Option<Bytes>) {
    (key_in(RETIRED, site.key), Some(format!("{}/{}", site.name, site.number()).into()))
}
