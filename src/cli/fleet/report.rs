//! Publishes a follower's status, so that `kvs rollout` can show it.

use std::collections::{BTreeMap, BTreeSet};

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::json;
use uuid::Uuid;

use super::failure;
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT, key_path};
use crate::error::Result;
use crate::output::envelope::EnvelopeExt as _;
use kvs_client::api::manifest::{
    FollowerReport, NOTE_BYTES_MAX, public_report_folders, report_key,
};
use kvs_client::api::{Cluster, Envelope, OwnSite};
use kvs_core::model::{ContentType, Key, NodeId, Prefix, SiteNumber};

/// Replaces a text that may quote a file, in a key that other sites may be able to read.
const WITHHELD: &str = "see the follower's log. To see the reason here, upgrade the site and its \
                        hubs; a follower that uses a token also needs `write:.kvs-rollout`";

pub(super) struct Reporter<'a> {
    prefix: &'a Prefix,
    /// The common prefix, and then the overlay. A status under one of them would count as drift.
    followed: Vec<&'a Prefix>,
    /// The key of `--report`.
    copy: Option<&'a Key>,
    /// What has been written, in case the token may not read it back.
    sent: BTreeMap<Key, String>,
    /// The keys that the token may not read, and that were deleted in case they exist.
    cleared: BTreeSet<Key>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(
        prefix: &'a Prefix,
        followed: Vec<&'a Prefix>,
        copy: Option<&'a Key>,
    ) -> Self {
        Self { prefix, followed, copy, sent: BTreeMap::new(), cleared: BTreeSet::new() }
    }

    pub(super) async fn send(&mut self, client: &Client, report: &FollowerReport) -> Result {
        let is_overlay = self.followed.first() != Some(&self.prefix);
        let report = &truncate_report(FollowerReport { is_overlay, ..report.clone() });
        let mut copied = Ok(());
        if let Some(key) = self.copy {
            copied = self.store(client, key, None, report).await;
        }
        let cluster: Cluster = client.parse(&client.get("/cluster").await?)?;
        let Some(site) = cluster.site else { return copied };
        self.publish(client, &site, cluster.node.member.id, report).await.and(copied)
    }

    /// Writes the report to one key, and deletes it from the others. That is the private key, unless
    /// the site or its hub is too old, or the token forbids it.
    async fn publish(
        &mut self,
        client: &Client,
        site: &OwnSite,
        id: Uuid,
        report: &FollowerReport,
    ) -> Result {
        let number = SiteNumber::within(NodeId::from_bytes(id.into_bytes()));
        let mut folders = vec![number.status_folder()];
        folders.extend(public_report_folders(&site.name, site.write.iter().map(String::as_str)));
        let mut all: Vec<_> = folders.iter().filter_map(|it| report_key(it, self.prefix)).collect();
        all.retain(|key| !self.followed.iter().any(|prefix| prefix.covers(key)));
        let mut usable: Vec<_> =
            all.iter().filter(|key| site.private_statuses || !key.is_internal()).collect();
        // Until an upgraded hub has answered, the report stays where it is.
        if !site.private_statuses || site.hub.is_none() {
            for key in usable.clone() {
                let found = client.get(&format!("{}?format=envelope", key_path("kv", key))).await;
                if let Ok(body) = found
                    && client.parse::<Envelope<'_>>(&body)?.origin == id
                {
                    usable.sort_by_key(|it| *it != key);
                    break;
                }
            }
        }
        let mut why = None;
        for key in usable {
            let report = if key.is_internal() { report } else { &outcome_only(report) };
            match self.store(client, key, Some(id), report).await {
                Err(error) if error.status() == Some(403) => why = why.or(Some(error.to_string())),
                stored => {
                    stored?;
                    self.cleared.remove(key);
                    for other in all.iter().filter(|other| *other != key) {
                        self.clear(client, other).await?;
                    }
                    return Ok(());
                }
            }
        }
        let why = why.unwrap_or_else(|| "upgrade this site and its hubs".to_owned());
        Err(failure("cannot_report", format!("cannot report to `kvs rollout`: {why}")))
    }

    /// Deletes a report, if there is one and the token allows it.
    async fn clear(&mut self, client: &Client, key: &Key) -> Result {
        if self.cleared.contains(key) {
            return Ok(());
        }
        let path = key_path("kv", key);
        let is_hidden = match client.get(&path).await {
            Ok(_) => false,
            Err(error) if error.status() == Some(403) => true,
            Err(error) if error.status() == Some(404) => return Ok(()),
            Err(error) => return Err(error),
        };
        let deleted = client.fetch(NodeRequest::write(Method::DELETE, &path), RESPONSE_TIMEOUT);
        if let Err(error) = deleted.await
            && !matches!(error.status(), Some(403 | 404))
        {
            return Err(error);
        }
        self.sent.remove(key);
        self.cleared.extend(is_hidden.then(|| key.clone()));
        Ok(())
    }

    /// Writes a report unless it is there already. Someone else may have replaced or deleted it.
    async fn store(
        &mut self,
        client: &Client,
        key: &Key,
        origin: Option<Uuid>,
        report: &FollowerReport,
    ) -> Result {
        let text = json!(report).to_string();
        let path = key_path("kv", key);
        let is_stored = match client.get(&format!("{path}?format=envelope")).await {
            Ok(body) => {
                let found: Envelope<'_> = client.parse(&body)?;
                let bytes = found.bytes().unwrap_or_default();
                (bytes == text.as_bytes() || is_another_failure(bytes, report))
                    && origin.is_none_or(|it| it == found.origin)
            }
            Err(error) => error.code() == "forbidden" && self.sent.get(key) == Some(&text),
        };
        if !is_stored {
            let request = NodeRequest::write(Method::PUT, &path)
                .header(CONTENT_TYPE, ContentType::json().as_str());
            client.fetch(request.body(text.clone()), RESPONSE_TIMEOUT).await?;
            self.sent.insert(key.clone(), text);
        }
        Ok(())
    }
}

/// A failure that concerns no apply and no directory, so that any other report replaces it.
pub(super) fn general_failure(why: String) -> FollowerReport {
    FollowerReport { error: Some(why), has_heartbeat: true, ..FollowerReport::default() }
}

/// Leaves out all that tells of the files. A default label is made from their hashes.
fn outcome_only(report: &FollowerReport) -> FollowerReport {
    let withhold = |text: &Option<String>| text.as_ref().map(|_| WITHHELD.to_owned());
    FollowerReport {
        label: "unknown".to_owned(),
        still_runs: None,
        error: withhold(&report.error),
        edited: withhold(&report.edited),
        warning: withhold(&report.warning),
        ..report.clone()
    }
}

/// Someone who fetches the rejected files into another directory must not hide the failure.
fn is_another_failure(stored: &[u8], own: &FollowerReport) -> bool {
    serde_json::from_slice::<FollowerReport>(stored).is_ok_and(|stored| {
        stored.error.is_some()
            && stored.manifest == own.manifest
            && !stored.follower.is_empty()
            && stored.follower != own.follower
    })
}

/// Shortens the texts until the report is small enough.
fn truncate_report(mut report: FollowerReport) -> FollowerReport {
    let halve = |text: String| text.chars().take(text.chars().count() / 2).collect::<String>();
    // A file's name can be long, and full of characters that need escapes.
    while json!(report).to_string().len() as u64 > NOTE_BYTES_MAX {
        report.error = report.error.map(halve);
        report.edited = report.edited.map(halve);
        report.warning = report.warning.map(halve);
    }
    report
}
