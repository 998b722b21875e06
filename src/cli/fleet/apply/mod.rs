//! The `apply` command, which makes a prefix equal to a directory in one transaction.

mod commit;
mod files;
mod preview;
pub(crate) mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use serde_json::json;

use self::commit::commit;
use self::files::{add_manifest, default_author, default_label, read_tree};
use self::preview::{confirm, print_changes};
use super::rollout::{self, Gate};
use super::{StoredHead, failure, hash_of, parse_prefix, read_head, read_keys};
use crate::client::{Client, prefix_path};
use crate::data::applied::applied_above;
use crate::data::changes::KINDS;
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::Output;
use crate::output::envelope::abbreviate;
use kvs_client::api::manifest::{
    ListedFile, MANIFEST_FOLDER, MANIFEST_HEAD, ManifestHead, NAME_CHARS_MAX, REPORT_FOLDER,
    is_manifest,
};
use kvs_client::api::rollout::{AppliedKey, AppliedManifest, Rollout};
use kvs_core::model::{ContentType, Key, Prefix, quoted};

const AFTER_HELP: &str = "\
Examples:
  kvs apply nginx/ config/nginx --dry-run     show what would change
  kvs apply nginx/ config/nginx --wait 10m    change it, and wait until every site runs it

Each file becomes a key, and all other keys under the prefix are deleted. The same transaction
writes a manifest that lists the files, so that `kvs follow` knows when it has all of them. To roll
back, use `kvs revert`, or apply the older commit. If a site has failed, applying the same files
makes it try again. Send all applies of a prefix to the same member, never to a site.

With --wait, the exit status is that of `kvs rollout` for this apply, and JSON output has a second
document with the rollout.

`.git` and files that match .kvsignore are skipped. Files that match .gitignore or .ignore are
skipped unless git tracks them.

Nothing is written if an ignore file cannot be read, any other file cannot be sent, a submodule is
not checked out, a file is only a Git LFS pointer, or a .json file is invalid.

The token needs the `read` and `write` permissions for the prefix.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
#[command(mut_arg("sites", |it| it.requires("wait")), mut_arg("ignore_away", |it| it.requires("wait")))]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Apply {
    /// The directory to send
    dir: PathBuf,
    /// The prefix that receives the files, e.g. `config/nginx`
    #[arg(value_parser = parse_prefix)]
    prefix: Prefix,
    /// Show the differences without writing anything
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Do not ask before deleting keys that no earlier apply has listed
    #[arg(short, long)]
    yes: bool,
    /// Make the followers replace files that were edited on their machines, even if this apply
    /// changes no file
    #[arg(long)]
    restore: bool,
    /// A name for this version. Defaults to the git commit, or to a hash of the files
    #[arg(long, value_name = "TEXT", value_parser = parse_name)]
    label: Option<String>,
    /// The author of this version. Defaults to git's user.name, or to your login name
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    author: Option<String>,
    /// Include files and directories that are not world-readable. Their contents are never shown,
    /// and only the follower's user can read its copies. Any client that may read the prefix can
    /// still read their keys
    #[arg(long)]
    private: bool,
    /// Send .json files even if they are not valid JSON, such as those with comments
    #[arg(long)]
    no_json_check: bool,
    /// Apply the directory even if it has no files, which removes all of the prefix's files from the
    /// sites. Use this to empty an overlay
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    gate: Gate,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let fits = !text.is_empty() && abbreviate(text, NAME_CHARS_MAX) == text;
    if fits { Ok(text.to_owned()) } else { Err("use 1 to 100 printable characters") }
}

/// A file, or a part of the manifest.
struct Wanted {
    bytes: Bytes,
    content_type: ContentType,
    listed: ListedFile,
    is_private: bool,
}

impl Wanted {
    fn new(bytes: Bytes, content_type: ContentType, is_executable: bool) -> Self {
        let listed = ListedFile(hash_of(&bytes), is_executable);
        Self { bytes, content_type, listed, is_private: false }
    }
}

/// One name as the node has it, and as it should be.
struct Pair<'a> {
    name: &'a Key,
    old: Option<&'a AppliedKey>,
    new: Option<&'a Wanted>,
    was_private: bool,
}

impl Pair<'_> {
    fn has_value(&self) -> bool {
        self.old.zip(self.new).is_some_and(|(old, new)| old.hash == new.listed.0 && !old.expires)
    }

    /// What happens to it, if it is a file that differs.
    fn change(&self) -> Option<&'static str> {
        match (self.old, self.new) {
            _ if is_manifest(self.name) => None,
            (None, _) => Some("added"),
            (_, None) => Some("deleted"),
            _ if self.has_value() && self.changed_modes().is_empty() => None,
            _ => Some("changed"),
        }
    }

    /// Describes the changes to its mode, if it exists on both sides.
    fn changed_modes(&self) -> Vec<String> {
        let Some((old, new)) = self.old.zip(self.new) else { return Vec::new() };
        let modes = [
            ("executable", old.executable, new.listed.1),
            ("private", self.was_private, new.is_private),
        ];
        let changed = modes.into_iter().filter(|(_, was, is)| was != is);
        changed
            .map(|(mode, _, is)| format!("{} {mode}", if is { "now" } else { "no longer" }))
            .collect()
    }
}

/// The keys that a prefix has, and those that it should have.
struct Plan {
    prefix: Prefix,
    stored: Rollout,
    /// The stored keys that are private.
    private: BTreeSet<Key>,
    wanted: BTreeMap<Key, Wanted>,
    head: ManifestHead,
    /// The stored manifest, if nothing differs.
    same: Option<AppliedManifest>,
}

impl Plan {
    async fn new(
        client: &Client,
        prefix: &Prefix,
        stored: Rollout,
        wanted: BTreeMap<Key, Wanted>,
        head: ManifestHead,
    ) -> Result<Self> {
        let old_head = read_head(client, prefix).await?;
        check_overlap(client, prefix, &stored.keys).await?;
        let private = old_head.as_ref().map_or_default(|it| private_keys(&stored, it));
        let is_sound = stored.drift.is_empty() && !stored.keys.iter().any(|key| key.expires);
        // Followers ignore a site's manifest, so that is replaced even if it lists the same files.
        let is_same = old_head.is_some_and(|StoredHead { head: old, is_from_site, .. }| {
            is_sound && !is_from_site && old.hash == head.hash && old.private == head.private
        });
        let same =
            stored.manifest.clone().filter(|it| is_same && it.hash == head.hash && !head.restore);
        Ok(Self { prefix: prefix.clone(), stored, private, wanted, head, same })
    }

    fn pairs(&self) -> Vec<Pair<'_>> {
        let old: BTreeMap<_, _> = self.stored.keys.iter().map(|key| (&key.name, key)).collect();
        let names: BTreeSet<_> = old.keys().copied().chain(self.wanted.keys()).collect();
        let pair = |name| Pair {
            name,
            old: old.get(name).copied(),
            new: self.wanted.get(name),
            was_private: self.private.contains(name),
        };
        names.into_iter().map(pair).collect()
    }

    /// The names of the files that have this kind of change.
    fn names(&self, kind: &str) -> Vec<&Key> {
        self.pairs().into_iter().filter(|it| it.change() == Some(kind)).map(|it| it.name).collect()
    }

    async fn commit(&self, client: &Client) -> Result<AppliedManifest> {
        let (uuid, timestamp) = commit(client, &self.prefix, &self.pairs()).await?;
        // The apply has succeeded, whatever becomes of this read.
        let written = read_head(client, &self.prefix).await;
        if written.is_ok_and(|it| it.is_some_and(|it| it.is_from_site)) {
            notice(
                "followers will not install this, because a site wrote it; apply it on a member",
            );
        }
        let ManifestHead { label, author, hash, .. } = &self.head;
        let [label, author, hash] = [label, author, hash].map(String::clone);
        Ok(AppliedManifest { uuid, label, author, applied_at: timestamp.rfc3339(), hash })
    }
}

pub(crate) async fn apply(client: &Client, args: &Apply, out: &mut Output<'_>) -> Result {
    let (manifest, summary) = send(client, args, out).await?;
    let shown = out.json_or_text(summary.json, &summary.text).and_then(|()| out.flush());
    // The verdict comes first, because a closed pipe counts as success.
    if args.gate.wait.is_some() {
        rollout::check_rollout(client, &args.prefix, &args.gate, manifest, out).await?;
    }
    shown
}

/// The last line of an apply.
struct Summary {
    json: String,
    text: String,
}

/// Shows the differences and writes them. Returns the manifest that has these files, if any.
async fn send(
    client: &Client,
    args: &Apply,
    out: &mut Output<'_>,
) -> Result<(Option<AppliedManifest>, Summary)> {
    let prefix = &args.prefix;
    let mut wanted = read_tree(args)?;
    let label = args.label.clone().or_else(|| default_label(&args.dir));
    let author = args.author.clone().unwrap_or_else(|| default_author(&args.dir));
    let head = add_manifest(&mut wanted, label, &author, args.restore)?;
    let stored = args.gate.first_read(async || read_keys(client, prefix).await).await?;
    let plan = Plan::new(client, prefix, stored, wanted, head).await?;
    let (pairs, mut same) = (plan.pairs(), plan.same.clone());
    // Only a new head makes a follower repeat a reload that it has rolled back.
    if same.is_some() && has_failed(client, prefix).await? {
        notice("nothing differs, but a site has failed; a new manifest makes it try again");
        same = None;
    }

    let label = same.as_ref().map_or(&plan.head.label, |it| &it.label);
    let is_applied = same.is_none() && !args.dry_run;
    let mut result = BTreeMap::from([("label", json!(label)), ("applied", json!(is_applied))]);
    let counts = KINDS.map(|change| {
        let names = plan.names(change);
        result.insert(change, json!(names));
        format!("{} {change}", names.len())
    });
    let json = json!(result).to_string();
    if same.is_some() {
        let text = format!("nothing differs: {prefix}/ stays at {label}");
        return Ok((same, Summary { json, text }));
    }
    let verb = if is_applied { "applied" } else { "would apply" };
    let text = format!("{verb} {label} to {prefix}/: {}", counts.join(", "));
    if !out.is_json() {
        // A closed pipe usually counts as success, but nothing has been applied yet.
        print_changes(client, prefix, &pairs, out).await.map_err(|error| match error {
            CliError::Output(_) if is_applied => {
                CliError::Usage(format!("nothing was applied: {error}"))
            }
            error => error,
        })?;
    }
    if !is_applied {
        return Ok((None, Summary { json, text }));
    }
    confirm(args, &pairs)?;
    let manifest = plan.commit(client).await?;
    if pairs.iter().any(|it| !it.was_private && it.new.is_some_and(|new| new.is_private))
        && !out.is_json()
    {
        notice(&format!(
            "any client that may read {prefix}/ can read its private files; check that neither the \
             tills' tokens nor KVS_ANONYMOUS_SCOPES on the sites cover this prefix"
        ));
    }
    Ok((Some(manifest), Summary { json, text }))
}

async fn has_failed(client: &Client, prefix: &Prefix) -> Result<bool> {
    let path = prefix_path("rollout", prefix);
    let Rollout { sites, .. } = client.parse(&client.get(&path).await?)?;
    Ok(sites.iter().any(|site| site.state == "failed"))
}

/// Returns the keys that the last apply has marked as private. If that is unclear, it returns all.
fn private_keys(
    stored: &Rollout,
    StoredHead { head, uuid, is_from_site }: &StoredHead,
) -> BTreeSet<Key> {
    let drift = |kind| stored.drift.iter().filter(move |it| it.kind == kind);
    let is_whole = stored.manifest.as_ref().is_some_and(|it| it.uuid == *uuid)
        && drift("inconsistent").next().is_none();
    let keys = stored.keys.iter();
    if *is_from_site || (!is_whole && !head.private.is_empty()) {
        return keys.map(|key| key.name.clone()).collect();
    }
    let listed = keys.filter(|key| !key.unlisted).map(|key| key.name.clone());
    let names: BTreeSet<_> =
        listed.chain(drift("missing").flat_map(|it| Key::parse(&it.name))).collect();
    head.private_among(names.iter())
}

/// Fails if another apply or the sites' reports have keys in common with this one.
async fn check_overlap(client: &Client, prefix: &Prefix, keys: &[AppliedKey]) -> Result {
    let refuse = |what: String| {
        Err(refusal(&format!("{what}; choose another prefix, or delete that first")))
    };
    for AppliedKey { name, .. } in keys.iter().filter(|key| key.unlisted && !is_manifest(&key.name))
    {
        if name.as_str().split('/').any(|part| [MANIFEST_FOLDER, REPORT_FOLDER].contains(&part)) {
            let key = quoted(&format!("{prefix}/{name}"));
            return refuse(format!("{key} belongs to another rollout"));
        }
    }
    // An apply that already has its manifest has passed this check.
    if !keys.iter().any(|key| is_manifest(&key.name))
        && let Some(outer) = applied_above(client, prefix.as_str(), None).await?
    {
        return refuse(format!(
            "{outer}/{MANIFEST_HEAD} shows that all of {outer}/ is applied from another directory"
        ));
    }
    Ok(())
}

fn refusal(why: &str) -> CliError {
    CliError::Usage(format!("nothing was applied: {why}"))
}

fn conflict_error(prefix: &Prefix) -> CliError {
    let message = format!(
        "nothing was applied: someone else has just changed {prefix}/; check with --dry-run, and try again"
    );
    failure("precondition_failed", message)
}
