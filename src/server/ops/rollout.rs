//! Compares a prefix with its manifest, and with the status of each site's follower. The values that
//! it reads cannot be trusted: any client with write permission may have written them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::shared::site_errors::explain;
use super::{Caller, Error, Ops, Reserved};
use kvs_client::api::code::Code;
use kvs_client::api::manifest::{
    FILES_MAX, FileList, FollowerReport, MANIFEST_BYTES_MAX, MANIFEST_FOLDER, MANIFEST_HEAD,
    ManifestHead, NOTE_BYTES_MAX, PARTS_MAX, is_manifest, list_hash, report_key, short_hash,
};
use kvs_client::api::rollout::{AppliedKey, AppliedManifest, Drift, Rollout, SiteProgress};
use kvs_cluster::site::{Hub, SiteState, SiteView, describe_fault};
use kvs_core::model::site::{below, covers};
use kvs_core::model::{
    Content, Header, Key, NodeId, Prefix, SiteNumber, SiteRecord, SiteScope, Timestamp, quoted,
    shown,
};
use kvs_core::proto::site::SiteFault;
use kvs_store::feed::Scope;
use kvs_store::{StorageError, Store};

/// Leaves room for the manifest, and for keys that it does not list.
const KEYS_MAX: usize = 2 * FILES_MAX;
/// Roughly the memory for one key or site, and the size of its text.
const ITEM_BYTES: usize = 2 << 10;
const ITEM_TEXT_BYTES: usize = 160;
/// The most prefixes that are listed, and that are looked for in a site's folder of reports.
const FOLLOWED_MAX: usize = 16;
/// Leaves room for reports that have been deleted.
const REPORT_KEYS_MAX: usize = 8 * FOLLOWED_MAX;

/// The rollouts that one caller may see.
#[derive(Clone, Copy)]
pub(crate) struct RolloutReader<'a> {
    pub(crate) ops: &'a Ops,
    pub(crate) caller: &'a Caller,
}

impl RolloutReader<'_> {
    /// Describes a prefix with either its keys or its sites.
    pub(crate) async fn read(
        self,
        prefix: Prefix,
        with_keys: bool,
    ) -> Result<Reserved<Rollout>, Error> {
        let Self { ops, caller } = self;
        caller.check_read_prefix(&prefix)?;
        ops.check_serving()?;
        let hub = ops.node.hub.as_ref().filter(|_| !with_keys);
        let mut sites = sites_of(hub)?;
        sites.retain(|it| it.scope.prefixes().any(|own| covers(own, prefix.as_str())));
        let scope = Scope::Below(prefix.clone());
        let items = ops.store().count(scope.clone()).await?.min(KEYS_MAX) + sites.len();
        let bytes = items * ITEM_BYTES + MANIFEST_BYTES_MAX;
        let permit = ops.memory.responses.permit(caller.address, bytes).await?;
        let found = ops.store().fold(scope, false, Vec::new(), |found, key, entry| {
            found.push((key, entry.header));
            if found.len() > KEYS_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let found = found.await?;
        if found.len() > KEYS_MAX {
            let detail = format!("`{prefix}` has more than {KEYS_MAX} keys; choose another prefix");
            return Err(Error::new(Code::TooManyOperations, detail));
        }
        let sites = match hub {
            Some(hub) => hub.views(sites).await.map_err(|error| explain(error, ""))?,
            None => Vec::new(),
        };
        let caller = caller.clone();
        let rollout = ops.store().blocking(move |store| {
            let mut rollout = compare_with_manifest(store, &prefix, &found)?;
            rollout.keys.retain(|_| with_keys);
            if let Some(manifest) = &rollout.manifest {
                for site in sites {
                    let site = with_warnings(store, site)?;
                    rollout.sites.push(site_progress(
                        store,
                        &caller,
                        &prefix,
                        manifest.uuid,
                        &site,
                    )?);
                }
            }
            Ok::<_, StorageError>(rollout)
        });
        Ok(Reserved::new(rollout.await?, items * ITEM_TEXT_BYTES, permit))
    }

    /// Lists the prefixes that sites report on. That needs no search of all keys for manifests.
    ///
    /// It leaves out overlays. Each site may have one, and its failures also show under the common
    /// prefix.
    pub(crate) async fn followed_prefixes(self) -> Result<Vec<String>, Error> {
        self.caller.check_token()?;
        self.ops.check_serving()?;
        let records = sites_of(self.ops.node.hub.as_ref())?;
        let caller = self.caller.clone();
        let followers = self.ops.store().blocking(move |store| {
            let mut followers = BTreeMap::<String, usize>::new();
            for site in records {
                for (prefix, (_, report)) in reports_of(store, site.id, &site.scope)? {
                    if !report.is_overlay
                        && caller.check_read_prefix(&prefix).is_ok()
                        && let Ok(head) = Key::parse(&format!("{prefix}/{MANIFEST_HEAD}"))
                        && store.head_now(&head)?.is_some()
                    {
                        *followers.entry(prefix.to_string()).or_default() += 1;
                    }
                }
            }
            Ok::<_, StorageError>(followers)
        });
        let mut prefixes = Vec::from_iter(followers.await?);
        prefixes.sort_by_key(|(_, sites)| Reverse(*sites));
        Ok(prefixes.into_iter().take(FOLLOWED_MAX).map(|(prefix, _)| prefix).collect())
    }
}

fn sites_of(hub: Option<&Hub>) -> Result<Vec<Arc<SiteRecord>>, Error> {
    hub.map_or(Ok(Vec::new()), Hub::records).map_err(|error| explain(error, ""))
}

/// Finds the report on each prefix that the site `id` follows.
pub(super) fn reports_of(
    store: &Store,
    id: NodeId,
    scope: &SiteScope,
) -> Result<BTreeMap<Prefix, (Key, FollowerReport)>, StorageError> {
    let folder = SiteNumber::within(id).status_folder();
    let mut found = BTreeMap::new();
    for key in
        store.shared_ranges().find(&below(folder.as_str()), REPORT_KEYS_MAX, |key, _| Some(key))?
    {
        if found.len() < FOLLOWED_MAX
            && let Ok(prefix) = Prefix::parse(relative(&folder, &key))
            && let Some(report) = report_at(store, &key, id)?
            // The scope may be the very reason why a follower gets no files.
            && (report.manifest.is_nil() || scope.prefixes().any(|own| covers(own, prefix.as_str())))
        {
            found.insert(prefix, (key, report));
        }
    }
    Ok(found)
}

/// Reads a report, if the site `id` has written it.
fn report_at(store: &Store, key: &Key, id: NodeId) -> Result<Option<FollowerReport>, StorageError> {
    // A hub takes only a site's own records, so nobody else can write with this origin.
    match store.head_now(key)? {
        Some(header) if header.origin == id => parse(store, key, &header, NOTE_BYTES_MAX),
        _ => Ok(None),
    }
}

/// Adds the edits and warnings that a site's followers have reported.
pub(super) fn with_warnings(store: &Store, site: SiteView) -> Result<SiteView, StorageError> {
    let reports = reports_of(store, site.record.id, &site.record.scope)?;
    let keys = |has: fn(&FollowerReport) -> bool| {
        reports.values().filter(|(_, report)| has(report)).map(|(key, _)| key.clone()).collect()
    };
    let (edit_reports, warning_reports) =
        (keys(|it| it.edited.is_some()), keys(|it| it.warning.is_some()));
    Ok(SiteView { edit_reports, warning_reports, ..site })
}

fn relative<'a>(prefix: &Prefix, key: &'a Key) -> &'a str {
    key.as_str().split_at(prefix.as_str().len()).1.trim_start_matches('/')
}

/// Parses the value that `header` describes, unless it is too large, malformed or replaced by now.
fn parse<T: DeserializeOwned>(
    store: &Store,
    key: &Key,
    header: &Header,
    bytes_max: u64,
) -> Result<Option<T>, StorageError> {
    if header.content.size() > bytes_max {
        return Ok(None);
    }
    let record = store.record_now(key)?.filter(|it| it.header.content == header.content);
    Ok(record.and_then(|it| serde_json::from_slice(&it.body).ok()))
}

/// Compares sorted records with the manifest among them. A header has its value's hash, so no file
/// is read.
fn compare_with_manifest(
    store: &Store,
    prefix: &Prefix,
    found: &[(Key, Header)],
) -> Result<Rollout, StorageError> {
    let named = |name: &str| {
        found.get(found.binary_search_by_key(&name, |(key, _)| relative(prefix, key)).ok()?)
    };
    let mut rollout = Rollout::default();
    let mut files = FileList::new();
    let mut is_consistent = false;
    if let Some((key, header)) = named(MANIFEST_HEAD)
        && let Some(ManifestHead { label, author, hash, parts, .. }) =
            parse(store, key, header, NOTE_BYTES_MAX)?
    {
        let mut room = MANIFEST_BYTES_MAX as u64;
        for number in 0..parts.min(PARTS_MAX) {
            let Some((key, header)) = named(&format!("{MANIFEST_FOLDER}/{number}")) else {
                continue;
            };
            files.extend(parse::<FileList>(store, key, header, room)?.unwrap_or_default());
            room = room.saturating_sub(header.content.size());
        }
        is_consistent = files.len() <= FILES_MAX && list_hash(&files) == hash;
        // Messages repeat these, and any client of a site may have chosen them.
        let is_from_site = SiteNumber::of_node(header.origin).is_some();
        let [label, author] =
            [label, author].map(|it| if is_from_site { quoted(&shown(&it)) } else { it });
        let applied_at = header.version.timestamp.rfc3339();
        rollout.manifest =
            Some(AppliedManifest { uuid: header.version.uuid, label, author, applied_at, hash });
    }
    let drift = |name: &str, kind: &str| Drift { name: name.to_owned(), kind: kind.to_owned() };
    for (key, header) in found {
        let (Ok(name), Content::Value { hash, .. }) =
            (Key::parse(relative(prefix, key)), &header.content)
        else {
            continue;
        };
        let hash = short_hash((*hash).into());
        let listed = files.remove(&name);
        match &listed {
            Some(file) if file.0 != hash => rollout.drift.push(drift(name.as_str(), "changed")),
            None if !is_manifest(&name) => rollout.drift.push(drift(name.as_str(), "added")),
            _ => {}
        }
        rollout.keys.push(AppliedKey {
            name,
            uuid: header.version.uuid,
            hash,
            unlisted: listed.is_none(),
            executable: listed.is_some_and(|file| file.1),
            expires: header.expires_at.is_some(),
        });
    }
    if is_consistent {
        rollout.drift.extend(files.keys().map(|name| drift(name.as_str(), "missing")));
    } else {
        let has_manifest = rollout.keys.iter().any(|key| is_manifest(&key.name));
        rollout.drift =
            Vec::from_iter(has_manifest.then(|| drift(MANIFEST_FOLDER, "inconsistent")));
    }
    Ok(rollout)
}

fn site_progress(
    store: &Store,
    caller: &Caller,
    prefix: &Prefix,
    manifest: Uuid,
    site: &SiteView,
) -> Result<SiteProgress, StorageError> {
    let record = &site.record;
    let key = report_key(&SiteNumber::within(record.id).status_folder(), prefix);
    let latest = match &key {
        Some(key) => report_at(store, key, record.id)?.map(|report| (key, report)),
        None => None,
    };
    let waiting = if site.state == SiteState::Connected { "pending" } else { "away" };
    let mut faults = site.faults.iter().flatten();
    let stopped = faults.find(|it| matches!(it, SiteFault::FollowerStopped(of, _) if of == prefix));
    let has_reported = latest.as_ref().is_some_and(|(_, report)| report.manifest == manifest);
    let (state, reason) = match latest {
        _ if stopped.is_some() && (has_reported || site.state == SiteState::Connected) => {
            ("failed", stopped.map(|fault| describe_fault(&record.name, fault, None)))
        }
        Some((key, report)) if has_reported => match report.error {
            None if site.state == SiteState::Connected => {
                let describe = |warning| {
                    if caller.may_read(key) {
                        return format!("runs it, but reports:\n{warning}");
                    }
                    format!("runs it, but could not roll back; {} says why", quoted(key.as_str()))
                };
                ("running", report.warning.map(describe))
            }
            None => ("last_ran", Some("it ran this apply when it was last connected".to_owned())),
            // Clients show all but the first line as a quotation.
            Some(error) if caller.may_read(key) => {
                let earlier = report.still_runs.map(|label| quoted(&shown(&label)));
                let runs = earlier.map_or_default(|it| format!("it still runs {it}; "));
                ("failed", Some(format!("{runs}the site reports:\n{error}")))
            }
            Some(_) => {
                let key = quoted(key.as_str());
                let why = format!(
                    "the reason is in {key}, which this token may not read without `read:.kvs-rollout`"
                );
                ("failed", Some(why))
            }
        },
        earlier => {
            let mut why = explain_missing_report(site, earlier.is_some());
            if let Some((_, report)) = earlier.filter(|(key, _)| caller.may_read(key)) {
                match report.error {
                    None => {
                        let label = quoted(&shown(&report.label));
                        why = format!("{why}; it last ran an earlier apply, {label}");
                    }
                    Some(error) if report.manifest.is_nil() => {
                        why = format!("{why}; it last said:\n{error}");
                    }
                    Some(_) => {}
                }
            }
            (waiting, Some(why))
        }
    };
    // A site withdraws a fault a moment after it has sent the report that ends it.
    let mut site = site.clone();
    if let Some(faults) = site.faults.as_mut().filter(|_| state == "running") {
        faults.retain(|it| !matches!(it, SiteFault::FollowerFailed(of, _) if of == prefix));
    }
    let last_contact_at = site.last_contact_at.map(Timestamp::rfc3339);
    Ok(SiteProgress {
        name: record.name.clone(),
        state: state.to_owned(),
        health: site.health().name().to_owned(),
        reason,
        last_contact_at,
    })
}

/// Says why a site has not reported on the current manifest.
fn explain_missing_report(site: &SiteView, has_reported: bool) -> String {
    // The other problems can name keys that the caller may not know of.
    if let Some(fault) = site.faults.iter().flatten().find(|it| it.is_of_disk()) {
        return describe_fault(&site.record.name, fault, site.complete_until);
    }
    let why = match site.state {
        _ if site.error.is_some() => "it has an error, which `kvs site list` shows",
        SiteState::Never => "it has never connected",
        SiteState::Away => "it is not connected",
        SiteState::Connected if !site.is_up_to_date => "it is still downloading",
        SiteState::Connected if has_reported => "its follower has not reported yet",
        SiteState::Connected => "it has no report; check that `kvs follow` is running there",
    };
    why.to_owned()
}
