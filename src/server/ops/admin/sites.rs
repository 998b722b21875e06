//! Adding, changing and removing sites. Any member can do that, even in `read_only` mode.

use uuid::{Builder, Uuid};

use super::Admin;
use crate::ops::rollout::with_warnings;
use crate::ops::shared::commit::SetSite;
use crate::ops::shared::site_errors::explain;
use crate::ops::{Error, WriteOptions};
use kvs_client::api::code::Code;
use kvs_client::api::sites::{SiteBody, SiteStatus};
use kvs_cluster::site::{Health, Hub, SiteChange, SiteView};
use kvs_core::model::site::SiteKey;
use kvs_core::model::{Member, SiteRecord, Timestamp};
use kvs_core::proto::site::{Join, SiteFault};

/// The most sites that an error names.
const NAMED_MAX: usize = 20;

impl Admin {
    pub(crate) async fn sites(&self) -> Result<Vec<SiteStatus>, Error> {
        let hub = self.serving_hub()?;
        hub.ask_hubs().await;
        let views = hub.sites().await.map_err(|error| explain(error, ""))?;
        let hub = hub.clone();
        let described = self.ops.store().blocking(move |store| {
            let views = views.into_iter().map(|view| with_warnings(store, view));
            let mut views = views.collect::<Result<Vec<_>, _>>()?;
            views.sort_by_cached_key(SiteView::health);
            Ok(views.into_iter().map(|view| describe(&hub, view)).collect())
        });
        described.await
    }

    pub(crate) async fn site_named(&self, name: &str) -> Result<SiteStatus, Error> {
        check_name(name)?;
        let hub = self.serving_hub()?;
        Ok(describe(hub, self.site_view(hub, name).await?))
    }

    /// Adds or changes a site, and returns whether it is new. `is_new` can demand one or the other,
    /// and `versions` that it has one of them.
    pub(crate) async fn put_site(
        &self,
        name: &str,
        is_new: Option<bool>,
        versions: Option<Vec<Uuid>>,
        body: SiteBody,
    ) -> Result<(bool, SiteStatus), Error> {
        check_name(name)?;
        let SiteBody { public_key, read, write, hubs, quota_bytes, accept_loss } = body;
        let key = public_key.as_deref().map(str::parse::<SiteKey>).transpose();
        let key = key.map_err(|why| Error::bad(why.to_string()).at("public_key"))?;
        let change =
            SiteChange { is_new, key, read, write, hubs, quota_bytes, accepts_loss: accept_loss };
        let hub = self.serving_hub()?;
        let is_created = self.set_site(name, versions, Some(change)).await?;
        let view = self.site_view(hub, name).await?;
        tracing::info!("site {name} was {}", if is_created { "added" } else { "changed" });
        let join = Join {
            name: name.to_owned(),
            id: view.record.id,
            cluster: self.ops.node.cluster_id.unwrap_or_default(),
            // Only the client knows it, and it is no part of the prefix.
            secret: [0; 32],
            hubs: hub.hubs_for(&view.record),
            authorities: hub.authorities(),
        };
        Ok((is_created, SiteStatus { join_prefix: Some(join.prefix()), ..describe(hub, view) }))
    }

    /// Locks a site out for good. What it has written stays.
    pub(crate) async fn remove_site(
        &self,
        name: &str,
        versions: Option<Vec<Uuid>>,
    ) -> Result<(), Error> {
        check_name(name)?;
        self.set_site(name, versions, None).await?;
        tracing::info!("site {name} was removed");
        Ok(())
    }

    async fn site_view(&self, hub: &Hub, name: &str) -> Result<SiteView, Error> {
        hub.ask_hubs().await;
        let view = hub.site(name).await.map_err(|error| explain(error, name))?;
        Ok(self.ops.store().blocking(|store| with_warnings(store, view)).await?)
    }

    async fn set_site(
        &self,
        name: &str,
        versions: Option<Vec<Uuid>>,
        change: Option<SiteChange>,
    ) -> Result<bool, Error> {
        let set = SetSite { hub: self.serving_hub()?.clone(), name: name.to_owned(), change };
        let Self { ops, caller } = self.clone();
        let commit = async move {
            if let Some(versions) = versions {
                check_version(&set.hub, &set.name, &versions)?;
            }
            ops.commit(&caller, set, WriteOptions::default()).await
        };
        let done = self.run_exclusive(&self.ops.admin_queues.sites, commit).await?;
        done.map_err(|error| explain(error, name))
    }

    pub(super) async fn check_no_site_is_stranded(&self) -> Result<(), Error> {
        let Some(hub) = &self.ops.node.hub else { return Ok(()) };
        let mut names = hub.dependent_sites().await.map_err(|error| explain(error, ""))?;
        if names.is_empty() {
            return Ok(());
        }
        if names.len() > NAMED_MAX {
            let more = names.split_off(NAMED_MAX).len();
            names.push(format!("and {more} more"));
        }
        let detail = format!(
            "these sites may know no other hub than this node: {}. Let each connect once it has \
             another (`kvs site set NAME --hub`), give it a new join string (`kvs site rekey`), or \
             override with `\"force\":true` or `kvs leave NAME --force`",
            names.join(", ")
        );
        Err(Error::new(Code::NotReplicated, detail))
    }

    pub(super) fn serving_hub(&self) -> Result<&Hub, Error> {
        let Some(hub) = &self.ops.node.hub else {
            let detail = if self.ops.node.site.is_some() {
                "this node is a site, and only members manage sites; send the request to a member"
            } else {
                "sites need a cluster, and this node runs without one (`--dev`, or \
                 `clustering_enabled = false`); create one with `kvs cluster init`. One member is \
                 enough"
            };
            return Err(Error::fixed(Code::FeatureDisabled, detail));
        };
        self.ops.check_serving()?;
        Ok(hub)
    }
}

fn check_name(name: &str) -> Result<(), Error> {
    Member::check_name(name).map_err(|why| Error::bad(why.to_string()))
}

/// A hash of the settings, so that all members agree on it without storing it.
fn version_of(site: &SiteRecord) -> Uuid {
    let SiteRecord { id, key, scope, hubs, quota_bytes, .. } = site;
    let settings = serde_json::json!([id, key, scope, hubs, quota_bytes]).to_string();
    let mut bytes = [0; 16];
    blake3::Hasher::new().update(settings.as_bytes()).finalize_xof().fill(&mut bytes);
    Builder::from_custom_bytes(bytes).into_uuid()
}

/// Leaves it to the change itself to say that there is no such site.
fn check_version(hub: &Hub, name: &str, versions: &[Uuid]) -> Result<(), Error> {
    let sites = hub.records().map_err(|error| explain(error, name))?;
    let site = sites.into_iter().find(|site| site.name == name);
    if site.is_none_or(|site| versions.contains(&version_of(&site))) {
        return Ok(());
    }
    let detail = format!("the settings of site {name} have changed; read them again");
    Err(Error::new(Code::PreconditionFailed, detail))
}

fn describe(hub: &Hub, view: SiteView) -> SiteStatus {
    let health = view.health();
    let problems: Vec<_> = view.problems().into_iter().map(|(_, text)| text).collect();
    let failed = view.faults.iter().flatten().filter_map(SiteFault::report);
    let failed_statuses = failed.map(ToString::to_string).collect();
    let record = view.record;
    SiteStatus {
        name: record.name.clone(),
        id: record.id.uuid(),
        version: version_of(&record),
        public_key: record.key.to_string(),
        read: texts(record.scope.read()),
        write: texts(record.scope.write()),
        hubs: texts(&hub.hubs_for(&record)),
        default_hubs: record.hubs.is_empty(),
        quota_bytes: record.quota_bytes,
        used_bytes: view.usage.live,
        dead_bytes: view.usage.dead,
        history_bytes: view.usage.history,
        state: view.state.name().to_owned(),
        hub: view.hub,
        last_contact_at: view.last_contact_at.map(Timestamp::rfc3339),
        up_to_date: view.is_up_to_date,
        unsent: view.unsent,
        complete_until: view.last_contact_at.and(view.complete_until).map(Timestamp::rfc3339),
        software: view.software,
        lost_writes: view.lost_writes,
        health: health.name().to_owned(),
        error: problems.first().filter(|_| health == Health::Failing).cloned(),
        problems,
        failed_statuses,
        join_prefix: None,
    }
}

fn texts(items: &[impl ToString]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}
