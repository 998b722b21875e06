//! The prefixes that a follower combines into one directory: the common files, and an overlay if it
//! has one. Each is a *layer*, with its own applies and its own status.

use std::collections::BTreeMap;
use std::time::Duration;

use reqwest::header::{ETAG, IF_NONE_MATCH};

use super::report::Reporter;
use super::versions::{Files, WantedFile};
use super::{StoredHead, failure, not_applied, read_head, read_keys};
use crate::client::{Client, NodeRequest, header_text, prefix_path};
use crate::data::import::unicode::normal_form;
use crate::error::{CliError, Result};
use kvs_client::api::manifest::{
    FileList, FollowerReport, ListedFile, MANIFEST_HEAD, ManifestHead, list_hash,
};
use kvs_client::api::rollout::{AppliedKey, AppliedManifest, Rollout};
use kvs_core::model::{Key, Prefix, quoted};

const INCOMPLETE: &str = "they are still arriving, or were changed without `kvs apply`";

/// What a follower keeps for one prefix.
pub(super) struct Layer<'a> {
    pub prefix: &'a Prefix,
    pub reporter: Reporter<'a>,
    /// The outcome for the latest whole manifest, or why there is none.
    pub report: Option<FollowerReport>,
    /// Set while a new apply of this layer has to wait for the other layer.
    pub blocked: Option<FollowerReport>,
    /// The apply whose files were last in use.
    pub in_use: Option<InUse>,
    /// The prefix's `ETag` from before the last poll.
    pub tag: Option<String>,
}

impl<'a> Layer<'a> {
    pub(super) fn new(prefix: &'a Prefix, reporter: Reporter<'a>) -> Self {
        Self { prefix, reporter, report: None, blocked: None, in_use: None, tag: None }
    }

    pub(super) fn is_in_use(&self, manifest: &AppliedManifest) -> bool {
        self.in_use.as_ref().is_some_and(|it| it.applied_at == manifest.applied_at)
    }

    /// Whether the files of `manifest` are in use, perhaps from another apply.
    pub(super) fn has_files_of(&self, manifest: &AppliedManifest) -> bool {
        self.is_in_use(manifest) || self.in_use.as_ref().is_some_and(|it| it.hash == manifest.hash)
    }

    /// Whether a later apply has been in use. RFC 3339 times sort as text.
    pub(super) fn is_superseded(&self, manifest: &AppliedManifest) -> bool {
        self.in_use.as_ref().is_some_and(|it| it.applied_at > manifest.applied_at)
    }

    /// Updates the tag, and returns whether the node has given one. If the prefix still has the same
    /// tag after `wait`, this fails with the status 304.
    pub(super) async fn wait_for_change(
        &mut self,
        client: &Client,
        wait: Duration,
    ) -> Result<bool> {
        let path = format!("{}?limit=1", prefix_path("ls", self.prefix));
        let request = match &self.tag {
            Some(tag) => NodeRequest::get(&format!("{path}&wait={}s", wait.as_secs()))
                .header(IF_NONE_MATCH, tag),
            None => NodeRequest::get(&path),
        };
        self.tag = header_text(&client.send(request).await?, ETAG);
        Ok(self.tag.is_some())
    }

    /// Says why this layer holds up the other. The text leaves out the missing file, or else the status
    /// would cross the site's link again for each file that arrives.
    pub(super) fn describe_wait(&self, error: &CliError) -> String {
        let why = match error.code() {
            "incomplete" => format!("its keys do not match the manifest; {INCOMPLETE}"),
            _ => error.to_string(),
        };
        format!("the follower is waiting for {}/: {why}", self.prefix)
    }

    pub(super) async fn send_report(&mut self, client: &Client) -> Result {
        let Some(report) = self.blocked.as_ref().or(self.report.as_ref()) else { return Ok(()) };
        self.reporter.send(client, report).await
    }
}

pub(super) struct InUse {
    applied_at: String,
    /// Empty if it is not known.
    hash: String,
    pub label: Option<String>,
}

/// Describes the applies that are in use, with a line `TIME HASH PREFIX` for each layer. An empty line
/// and their labels in JSON follow.
pub(super) fn format_note(layers: &[Layer<'_>], manifests: &[AppliedManifest]) -> String {
    let line = |(layer, it): (&Layer<'_>, &AppliedManifest)| {
        format!("{} {} {}", it.applied_at, it.hash, layer.prefix)
    };
    let lines = layers.iter().zip(manifests).map(line).collect::<Vec<_>>().join("\n");
    let labels: Vec<_> = manifests.iter().map(|it| it.label.as_str()).collect();
    format!("{lines}\n\n{}", serde_json::json!(labels))
}

/// Tells each layer which of its applies is in use. A line about another prefix says nothing of that.
/// Until 0.5.0, a follower without an overlay stored only the time.
pub(super) fn load_note(layers: &mut [Layer<'_>], note: &str) {
    let (lines, labels) = note.rsplit_once("\n\n").unwrap_or((note, ""));
    let mut lines = lines.lines();
    let mut labels = serde_json::from_str::<Vec<String>>(labels).unwrap_or_default().into_iter();
    for layer in layers {
        let label = labels.next();
        layer.in_use = lines.next().and_then(|line| {
            let mut words = line.splitn(3, ' ').map(str::to_owned);
            let in_use =
                InUse { applied_at: words.next()?, hash: words.next().unwrap_or_default(), label };
            words.next().is_none_or(|prefix| prefix == layer.prefix.as_str()).then_some(in_use)
        });
    }
}

/// An apply of which the node has every key.
pub(super) struct Apply {
    pub manifest: AppliedManifest,
    pub stored: StoredHead,
    files: Files,
}

impl Apply {
    /// Reads the latest apply of `prefix`. Fails unless the keys match its manifest.
    pub(super) async fn read(client: &Client, prefix: &Prefix) -> Result<Self> {
        let Rollout { manifest, drift, keys, .. } = read_keys(client, prefix).await?;
        let manifest = manifest.ok_or_else(|| not_applied(prefix))?;
        if let Some(drift) = drift.iter().find(|it| it.kind != "added") {
            return Err(incomplete_error(prefix, &drift.name, &drift.kind));
        }
        let stored = read_head(client, prefix).await?.filter(|it| it.uuid == manifest.uuid);
        let stored = stored.ok_or_else(|| incomplete_error(prefix, MANIFEST_HEAD, "changed"))?;
        let files = listed_files(prefix, keys, &stored.head)
            .ok_or_else(|| client.bad_response("the files do not match the manifest"))?;
        Ok(Self { manifest, stored, files })
    }
}

/// Combines the layers' files. A file of a later layer replaces a file of the same name.
///
/// Fails with the reason if the applies must not be installed.
pub(super) fn merge(layers: &[Layer<'_>], applies: &[Apply]) -> Result<Files, String> {
    let mut merged = Files::new();
    for (Layer { prefix, .. }, apply) in layers.iter().zip(applies) {
        if apply.stored.is_from_site {
            return Err(format!(
                "a site wrote this manifest of {prefix}/, and followers only install those of \
                 members; run `kvs apply` on a member"
            ));
        }
        merged =
            if merged.is_empty() { apply.files.clone() } else { cover(&merged, &apply.files)? };
    }
    for (name, file) in &merged {
        for (parent, _) in splits(name).skip(1) {
            if let Ok(parent) = Key::parse(parent)
                && let Some(other) = merged.get(&parent).filter(|it| it.prefix != file.prefix)
            {
                return Err(format!(
                    "{} is a file in {}/ and a directory in {}/; rename one of them",
                    quoted(parent.as_str()),
                    other.prefix,
                    file.prefix
                ));
            }
        }
    }
    Ok(merged)
}

/// Lays the `overlay` over the `common` files. Names that differ only in their Unicode form are the
/// same name. They keep the common form, because that is the one which the site's programs open.
fn cover(common: &Files, overlay: &Files) -> Result<Files, String> {
    let paths = common.keys().flat_map(splits);
    let spellings: BTreeMap<_, _> = paths.map(|(path, _)| (normal_form(path), path)).collect();
    let mut own = BTreeMap::new();
    let mut merged = Files::new();
    for (name, file) in overlay {
        if own.insert(normal_form(name.as_str()), file).is_some() {
            return Err(format!(
                "{}/ has two files called {}, whose names differ only in their Unicode form; delete \
                 one of them",
                file.prefix,
                quoted(name.as_str())
            ));
        }
        let respelled = splits(name)
            .find_map(|(path, rest)| Some([spellings.get(&normal_form(path))?, rest].concat()));
        let name = Key::parse(respelled.as_deref().unwrap_or(name.as_str()))
            .map_err(|why| format!("{}: {why}", quoted(name.as_str())))?;
        merged.insert(name, file.clone());
    }
    for (name, file) in common {
        let file = own.get(&normal_form(name.as_str())).copied().unwrap_or(file);
        merged.insert(name.clone(), file.clone());
    }
    Ok(merged)
}

/// Splits `name` at its end, and then after each of its directories, innermost first.
fn splits(name: &Key) -> impl Iterator<Item = (&str, &str)> {
    let name = name.as_str();
    let ends = name.rmatch_indices('/').map(|(end, _)| end);
    std::iter::once(name.len()).chain(ends).map(|end| name.split_at(end))
}

/// Covers the names, contents and modes of the merged `files`, but not a file that the overlay hides.
pub(super) fn fingerprint(files: &Files) -> String {
    let listed = |it: &WantedFile| ListedFile(it.hash.clone(), it.is_executable);
    let list: FileList = files.iter().map(|(name, it)| (name.clone(), listed(it))).collect();
    let private = files.iter().filter(|(_, it)| it.is_private).map(|(name, _)| name.clone());
    list_hash(&list) + &ManifestHead::mark_private(&list, &private.collect())
}

/// Returns the files among `keys`, if they are those that `head` covers.
fn listed_files(prefix: &Prefix, keys: Vec<AppliedKey>, head: &ManifestHead) -> Option<Files> {
    let listed = keys.into_iter().filter(|key| !key.unlisted);
    let list: FileList =
        listed.map(|key| (key.name, ListedFile(key.hash, key.executable))).collect();
    if list_hash(&list) != head.hash {
        return None;
    }
    let private = head.private_among(list.keys());
    let wanted = |(name, ListedFile(hash, is_executable)): (Key, _)| {
        let is_private = private.contains(&name);
        let (prefix, listed_as) = (prefix.clone(), name.clone());
        (name, WantedFile { prefix, listed_as, hash, is_executable, is_private })
    };
    Some(list.into_iter().map(wanted).collect())
}

pub(super) fn incomplete_error(prefix: &Prefix, name: &str, kind: &str) -> CliError {
    let name = quoted(name);
    let message =
        format!("the keys of {prefix}/ do not match the manifest ({kind}: {name}); {INCOMPLETE}");
    failure("incomplete", message)
}
