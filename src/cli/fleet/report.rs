//! Publishes a follower's status, so that `kvs rollout` can show it.

use std::collections::BTreeMap;

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::json;
use uuid::Uuid;

use super::failure;
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT, key_path};
use crate::error::Result;
use crate::output::envelope::EnvelopeExt as _;
use kvs_client::api::code::Code;
use kvs_client::api::manifest::{FollowerReport, NOTE_BYTES_MAX, report_key};
use kvs_client::api::{Cluster, Envelope};
use kvs_core::model::{ContentType, Key, NodeId, Prefix, SiteNumber};

pub(super) struct Reporter<'a> {
    prefix: &'a Prefix,
    is_overlay: bool,
    /// The key of `--report`.
    copy: Option<&'a Key>,
    /// What has been written, in case the token may not read it back.
    sent: BTreeMap<Key, String>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(prefix: &'a Prefix, is_overlay: bool, copy: Option<&'a Key>) -> Self {
        Self { prefix, is_overlay, copy, sent: BTreeMap::new() }
    }

    pub(super) async fn send(&mut self, client: &Client, report: &FollowerReport) -> Result {
        let is_overlay = self.is_overlay;
        let report = &truncate_report(FollowerReport { is_overlay, ..report.clone() });
        let mut copied = Ok(());
        if let Some(key) = self.copy {
            copied = self.store(client, key, None, report).await;
        }
        let cluster: Cluster = client.parse(&client.get("/cluster").await?)?;
        if cluster.site.is_none() {
            return copied;
        }
        self.publish(client, cluster.node.member.id, report).await.and(copied)
    }

    /// Writes the report to the private folder of the site `id`.
    async fn publish(&mut self, client: &Client, id: Uuid, report: &FollowerReport) -> Result {
        let cannot =
            |why| failure("cannot_report", format!("cannot report to `kvs rollout`: {why}"));
        let folder = SiteNumber::within(NodeId::from_bytes(id.into_bytes())).status_folder();
        let Some(key) = report_key(&folder, self.prefix) else {
            return Err(cannot("the prefix is too long".to_owned()));
        };
        match self.store(client, &key, Some(id), report).await {
            Err(error) if error.status() == Some(403) => Err(cannot(error.to_string())),
            stored => stored,
        }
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
            Err(error) => error.is(Code::Forbidden) && self.sent.get(key) == Some(&text),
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
