//! Makes a new apply from the files that a prefix had earlier, for `kvs revert`.
//!
//! Followers trust whatever manifest a member writes. So each file has to be one that a member's
//! manifest has listed, or a rollback would turn a site's forgery into a member's apply.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Value, json};

use super::files::{TREE_BYTES_MAX, add_manifest, default_author};
use super::preview::print_changes;
use super::{Plan, Wanted};
use crate::client::{Client, prefix_path};
use crate::data::import::source::is_site;
use crate::data::lines::ImportLine;
use crate::data::listing::read_pages;
use crate::error::{CliError, Result};
use crate::fleet::{failure, read_keys};
use crate::output::Output;
use crate::output::envelope::abbreviate;
use kvs_client::api::Envelope;
use kvs_client::api::manifest::{
    FileList, MANIFEST_BYTES_MAX, MANIFEST_FOLDER, MANIFEST_HEAD, ManifestHead, NAME_CHARS_MAX,
    PARTS_MAX, is_manifest, list_hash,
};
use kvs_core::model::{Key, Prefix, Timestamp, quoted};

/// The code of the errors that say why a prefix's files cannot be trusted.
pub(crate) const UNVERIFIED: &str = "unverified";

pub(crate) struct Rollback(Plan);

impl Rollback {
    /// Plans to put back those files of the apply at `prefix` that are under `within`. The others
    /// stay as they are. Returns `None` if nothing differs.
    pub(crate) async fn plan(
        client: &Client,
        prefix: &Prefix,
        within: &Prefix,
        at: Timestamp,
    ) -> Result<Option<Self>> {
        let folder = within.as_str().strip_prefix(&format!("{prefix}/"));
        let inside = Prefix::parse(folder.unwrap_or_default()).map_err(CliError::usage)?;
        // This comes first, so that the commit fails if a key changes during the other reads.
        let mut stored = read_keys(client, prefix).await?;
        let (mut label, mut wanted) =
            read_files(client, prefix, Some(at), |name| inside.covers(name)).await?;
        if folder.is_some() {
            let (current, others) =
                read_files(client, prefix, None, |name| !inside.covers(name)).await?;
            let is_in_the_way = |name: &&Key| {
                Prefix::parse(name.as_str()).is_ok_and(|it| wanted.keys().any(|key| it.covers(key)))
            };
            if let Some(name) = others.keys().find(is_in_the_way) {
                let why = format!("{} was a directory, and is a file now", quoted(name.as_str()));
                return Err(refusal(prefix, &why));
            }
            wanted.extend(others);
            label = abbreviate(&format!("{current}, {inside}/ of {label}"), NAME_CHARS_MAX - 3);
            let is_ours = |name: &Key| inside.covers(name) || is_manifest(name);
            stored.keys.retain(|key| !key.unlisted || is_ours(&key.name));
            stored.drift.retain(|it| Key::parse(&it.name).is_ok_and(|name| is_ours(&name)));
        }
        let head = add_manifest(&mut wanted, Some(label), &default_author(Path::new(".")), false)?;
        let plan = Plan::new(client, prefix, stored, wanted, head).await?;
        Ok(plan.same.is_none().then_some(Self(plan)))
    }

    pub(crate) fn prefix(&self) -> &Prefix {
        &self.0.prefix
    }

    pub(crate) fn label(&self) -> &str {
        &self.0.head.label
    }

    /// The names of the files that have this kind of change.
    pub(crate) fn names(&self, kind: &str) -> Vec<&Key> {
        self.0.names(kind)
    }

    pub(crate) fn json(&self) -> Value {
        let [added, changed, deleted] = ["added", "changed", "deleted"].map(|it| self.names(it));
        json!({
            "prefix": self.prefix(), "label": self.label(),
            "added": added, "changed": changed, "deleted": deleted,
        })
    }

    pub(crate) async fn print(&self, client: &Client, out: &mut Output<'_>) -> Result {
        out.text_only(&format!("a new apply of {} to {}/:", self.label(), self.prefix()))?;
        print_changes(client, self.prefix(), &self.0.pairs(), out).await
    }

    pub(crate) async fn commit(&self, client: &Client) -> Result {
        self.0.commit(client).await.map(drop)
    }
}

/// Returns the label and the chosen files of the apply that `prefix` had at the time `at`, or has
/// now. Fails unless a member wrote its manifest, and those files match it.
async fn read_files(
    client: &Client,
    prefix: &Prefix,
    at: Option<Timestamp>,
    is_chosen: impl Fn(&Key) -> bool,
) -> Result<(String, BTreeMap<Key, Wanted>)> {
    let when = if at.is_some() { "at that time" } else { "now" };
    let refuse = |why: &str| refusal(prefix, &format!("{when}, {why}"));
    let time = at.map_or_default(|at| format!("&at={}", at.rfc3339()));
    let path = format!("{}?values=true&exact=true{time}", prefix_path("scan", prefix));
    let (mut values, mut bytes, mut is_from_site) = (BTreeMap::new(), 0, false);
    read_pages(client, &path, |page| {
        for found in page.parse::<Envelope<'_>>(client)? {
            let name = found.key.as_str().strip_prefix(&format!("{prefix}/")).map(Key::parse);
            let Some((Ok(name), record)) = name.zip(ImportLine::of(&found)) else { continue };
            is_from_site |= name.as_str() == MANIFEST_HEAD && is_site(found.origin);
            bytes += name.as_bytes().len() + record.value.len();
            values.insert(name, record);
        }
        if bytes > TREE_BYTES_MAX + 2 * MANIFEST_BYTES_MAX {
            return Err(refuse("its keys are larger than any apply"));
        }
        Ok(())
    })
    .await?;

    let Some(head) = values.get(MANIFEST_HEAD) else {
        let head = quoted(&format!("{prefix}/{MANIFEST_HEAD}"));
        let way_out = format!("; to revert it as plain keys, first run `kvs del {head}`");
        return Err(refuse(&format!("it has no manifest{}", at.map_or("", |_| &way_out))));
    };
    if is_from_site {
        return Err(refuse("its manifest is one that a site wrote, so the files may be forged"));
    }
    let damaged = || refuse("its manifest is damaged");
    let head: ManifestHead = serde_json::from_slice(&head.value).map_err(|_| damaged())?;
    let mut list = FileList::new();
    for number in 0..head.parts.min(PARTS_MAX) {
        let part = values.get(format!("{MANIFEST_FOLDER}/{number}").as_str());
        let part = part.and_then(|part| serde_json::from_slice::<FileList>(&part.value).ok());
        list.extend(part.ok_or_else(damaged)?);
    }
    if list_hash(&list) != head.hash {
        return Err(damaged());
    }
    let private = head.private_among(list.keys());
    let mut files = BTreeMap::new();
    for (name, listed) in list.into_iter().filter(|(name, _)| is_chosen(name)) {
        let file = values.remove(&name).map(|it| Wanted::new(it.value, it.content_type, listed.1));
        let Some(file) = file.filter(|file| file.listed == listed) else {
            return Err(refuse(&format!("{} does not match its manifest", quoted(name.as_str()))));
        };
        let is_private = private.contains(&name);
        files.insert(name, Wanted { is_private, ..file });
    }
    Ok((head.label, files))
}

fn refusal(prefix: &Prefix, why: &str) -> CliError {
    let prefix = quoted(prefix.as_str());
    failure(UNVERIFIED, format!("cannot roll back the apply of {prefix}/: {why}"))
}
