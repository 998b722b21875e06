//! The `apply` command, which makes a prefix equal to a directory in one transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::json;
use similar::TextDiff;
use uuid::Uuid;

use super::git::{self, Tracked};
use super::rollout::{self, Gate};
use super::{StoredHead, failure, hash_of, key_of, parse_prefix, read_file, read_head, read_keys};
use crate::client::retry::with_retries;
use crate::client::{Client, LONG_TIMEOUT, NodeRequest, key_path, prefix_path};
use crate::data::import::tree::{TreeFile, walk, walk_selected};
use crate::data::txn::TXN_BYTES_MAX;
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::abbreviate;
use crate::output::{Output, format_size, printable};
use crate::words::count;
use kvs_client::api::manifest::{
    FILES_MAX, FileList, ListedFile, MANIFEST_BYTES_MAX, MANIFEST_FOLDER, MANIFEST_HEAD,
    ManifestHead, NAME_CHARS_MAX, REPORT_FOLDER, is_manifest, list_hash, split_list,
};
use kvs_client::api::rollout::{AppliedKey, AppliedManifest, Rollout};
use kvs_client::api::{Base64, TxnOutcome, TxnResult};
use kvs_core::model::{ContentType, Key, Prefix, Timestamp, quoted};
use kvs_runtime::clock::Clock;

/// All files are in memory at once.
const TREE_BYTES_MAX: usize = 256 << 20;
/// How much of one file's diff is shown without `--wide`.
const DIFF_LINES_MAX: usize = 200;
const DIFF_CHARS_MAX: usize = 500;
/// After this long, the search for the shortest diff settles for a longer one.
const DIFF_TIME_MAX: Duration = Duration::from_secs(1);
/// A node may hang up on a body that it refuses if it is larger than this.
const DRAINED_BYTES_MAX: usize = 24 << 20;

const AFTER_HELP: &str = "\
Examples:
  kvs apply nginx/ config/nginx --dry-run     show what would change
  kvs apply nginx/ config/nginx --wait 10m    change it, and wait until every site runs it

Each file becomes a key, and all other keys under the prefix are deleted. The same transaction
writes a manifest that lists the files, so that `kvs follow` knows when it has all of them. To roll
back, apply the older commit. If a site has failed, applying the same files makes it try again. Send
all applies of a prefix to the same member, never to a site.

With --wait, the exit status is that of `kvs rollout` for this apply, and JSON output has a second
document with the rollout.

`.git` and files that match .kvsignore are skipped. Files that match .gitignore or .ignore are
skipped unless git tracks them.

Nothing is written if any other file cannot be sent, a submodule is not checked out, a file is only
a Git LFS pointer, or a .json file is invalid.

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
    let head = add_manifest(args, &mut wanted)?;
    let stored = read_keys(client, prefix).await?;
    let old_head = read_head(client, prefix).await?;
    check_overlap(client, prefix, &stored.keys).await?;
    let old: BTreeMap<_, _> = stored.keys.iter().map(|key| (&key.name, key)).collect();
    let names: BTreeSet<_> = old.keys().copied().chain(wanted.keys()).collect();
    let private = old_head.as_ref().map(|it| private_keys(&stored, it)).unwrap_or_default();
    let pair = |name| Pair {
        name,
        old: old.get(name).copied(),
        new: wanted.get(name),
        was_private: private.contains(name),
    };
    let pairs: Vec<_> = names.into_iter().map(pair).collect();
    let is_sound = stored.drift.is_empty() && !stored.keys.iter().any(|key| key.expires);
    // Followers ignore a site's manifest, so that is replaced even if it lists the same files.
    let is_same = old_head.is_some_and(|StoredHead { head: old, is_from_site, .. }| {
        is_sound && !is_from_site && old.hash == head.hash && old.private == head.private
    });
    let mut same =
        stored.manifest.clone().filter(|it| is_same && it.hash == head.hash && !args.restore);
    // Only a new head makes a follower repeat a reload that it has rolled back.
    if same.is_some() && has_failed(client, prefix).await? {
        notice("nothing differs, but a site has failed; a new manifest makes it try again");
        same = None;
    }

    let label = same.as_ref().map_or(&head.label, |it| &it.label);
    let is_applied = same.is_none() && !args.dry_run;
    let mut result = BTreeMap::from([("label", json!(label)), ("applied", json!(is_applied))]);
    let counts = ["added", "changed", "deleted"].map(|change| {
        let names: Vec<_> =
            pairs.iter().filter(|it| it.change() == Some(change)).map(|it| it.name).collect();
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
    let (uuid, timestamp) = commit(client, prefix, &pairs).await?;
    // The apply has succeeded, whatever becomes of this read.
    if read_head(client, prefix).await.is_ok_and(|it| it.is_some_and(|it| it.is_from_site)) {
        notice("followers will not install this, because a site wrote it; apply it on a member");
    }
    if pairs.iter().any(|it| !it.was_private && it.new.is_some_and(|new| new.is_private))
        && !out.is_json()
    {
        notice(&format!(
            "any client that may read {prefix}/ can read its private files; check that neither the \
             tills' tokens nor KVS_ANONYMOUS_SCOPES on the sites cover this prefix"
        ));
    }
    let ManifestHead { label, author, hash, .. } = head;
    let manifest = AppliedManifest { uuid, label, author, applied_at: timestamp.rfc3339(), hash };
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
    let mut outer =
        if keys.iter().any(|key| is_manifest(&key.name)) { "" } else { prefix.as_str() };
    while let Some((parent, _)) = outer.rsplit_once('/') {
        outer = parent;
        let head = Key::parse(&format!("{outer}/{MANIFEST_HEAD}")).map_err(CliError::usage)?;
        // The token may be unable to read it.
        if client.get(&key_path("kv", &head)).await.is_ok() {
            return refuse(format!(
                "{head} shows that all of {outer}/ is applied from another directory"
            ));
        }
    }
    Ok(())
}

/// Unlike an import, this skips nothing, because the sites would delete a file that was left out.
fn read_tree(args: &Apply) -> Result<BTreeMap<Key, Wanted>> {
    let Apply { dir, private, .. } = args;
    dir.read_dir().map_err(CliError::file("read the directory", dir))?;
    let mut tree = Tree::default();
    walk(dir, *private).try_for_each(|file| tree.add(args, file))?;
    if let Some(top) = git::work_tree(dir) {
        add_tracked(args, &top, &mut tree)?;
    }
    if tree.files.is_empty() {
        return Err(refusal(&format!(
            "{} is empty, or all of its files are ignored",
            dir.display()
        )));
    }
    Ok(tree.files)
}

fn refusal(why: &str) -> CliError {
    CliError::Usage(format!("nothing was applied: {why}"))
}

#[derive(Default)]
struct Tree {
    files: BTreeMap<Key, Wanted>,
    bytes: usize,
}

impl Tree {
    fn add(&mut self, args: &Apply, file: Result<TreeFile, String>) -> Result {
        let file =
            file.map_err(|why| refusal(&format!("{why}; fix that, or list it in .kvsignore")))?;
        file.check_not_lfs_pointer(&args.dir).map_err(|why| refusal(&why))?;
        if !args.no_json_check {
            file.check(&args.dir)
                .map_err(|why| refusal(&format!("{why}; fix that, or pass --no-json-check")))?;
        }
        let TreeFile { record, is_executable, is_private } = file;
        key_of(&args.prefix, record.key.as_str())?;
        if is_manifest(&record.key) {
            return Err(refusal("the name .kvs-manifest is reserved; list it in .kvsignore"));
        }
        self.bytes += record.value.len();
        let file = Wanted::new(record.value, record.content_type, is_executable);
        self.files.insert(record.key, Wanted { is_private, ..file });
        if self.files.len() > FILES_MAX || self.bytes > TREE_BYTES_MAX {
            return Err(refusal("a prefix can have at most 10,000 files and 256 MiB; use several"));
        }
        Ok(())
    }
}

/// Adds the files that git tracks although its rules ignore them. `top` is the work tree's.
fn add_tracked(args: &Apply, top: &Path, tree: &mut Tree) -> Result {
    let Apply { dir, private, .. } = args;
    let sent: BTreeSet<_> = tree.files.keys().map(|name| PathBuf::from(name.as_str())).collect();
    let Tracked { files, absent } = match Tracked::under(dir) {
        Ok(tracked) => tracked,
        Err(why) => {
            let mut ignored = walk_selected(dir, *private, move |path| !sent.contains(path));
            if ignored.next().is_none() && !top.join(".gitmodules").exists() {
                return Ok(());
            }
            return Err(refusal(&format!(
                "some files are ignored or in submodules, and git cannot say which it tracks \
                 ({why}); fix that, or apply a copy without .git"
            )));
        }
    };
    if let Some(path) = absent.first() {
        return Err(refusal(&format!(
            "git tracks {}, but it is not checked out, so the sites would lose it; run `git \
             submodule update --init --recursive` or widen the sparse checkout, or list it in \
             .kvsignore",
            path.display()
        )));
    }
    let wanted: BTreeSet<_> =
        files.difference(&sent).flat_map(|it| it.ancestors()).map(Path::to_owned).collect();
    walk_selected(dir, *private, move |path| wanted.contains(path))
        .try_for_each(|file| tree.add(args, file))
}

fn add_manifest(args: &Apply, wanted: &mut BTreeMap<Key, Wanted>) -> Result<ManifestHead> {
    let files: FileList =
        wanted.iter().map(|(name, it)| (name.clone(), it.listed.clone())).collect();
    let parts = split_list(&files);
    let hash = list_hash(&files);
    let label = args.label.clone().or_else(|| {
        let commit = git::output_of(&args.dir, "rev-parse --short HEAD")?;
        Some(commit + git::output_of(&args.dir, "status --porcelain .").map_or("", |_| "-dirty"))
    });
    let author = args.author.clone().or_else(|| git::output_of(&args.dir, "config user.name"));
    let author = author.or_else(|| std::env::var("USER").ok());
    let private = wanted.iter().filter(|(_, it)| it.is_private).map(|(name, _)| name.clone());
    let head = ManifestHead {
        label: label.unwrap_or_else(|| format!("{hash:.7}")),
        author: abbreviate(author.as_deref().unwrap_or("unknown"), NAME_CHARS_MAX),
        hash,
        parts: parts.len(),
        private: ManifestHead::mark_private(&files, &private.collect()),
        restore: args.restore,
    };
    let values =
        parts.iter().enumerate().map(|(n, it)| (format!("{MANIFEST_FOLDER}/{n}"), json!(it)));
    let mut bytes = 0;
    for (name, value) in values.chain([(MANIFEST_HEAD.to_owned(), json!(head))]) {
        let value = Wanted::new(value.to_string().into(), ContentType::json(), false);
        bytes += value.bytes.len();
        wanted.insert(Key::parse(&name).map_err(CliError::usage)?, value);
    }
    if bytes > MANIFEST_BYTES_MAX {
        return Err(CliError::usage("the list of files exceeds 4 MiB; use several prefixes"));
    }
    Ok(head)
}

async fn print_changes(
    client: &Client,
    prefix: &Prefix,
    pairs: &[Pair<'_>],
    out: &mut Output<'_>,
) -> Result {
    for pair @ Pair { name, old, new, was_private } in pairs {
        let Some(change) = pair.change() else { continue };
        let is_private = *was_private || new.is_some_and(|new| new.is_private);
        let modes = pair.changed_modes();
        let remark = match (old, new) {
            (Some(old), None) if old.unlisted => " (not in the manifest)".to_owned(),
            _ if !modes.is_empty() => format!(" ({})", modes.join(", ")),
            _ if is_private => " (private)".to_owned(),
            (None, Some(new)) => format!(" ({})", format_size(new.bytes.len() as u64)),
            _ => String::new(),
        };
        out.styled("1", &printable(&format!("{change:<8} {name}{remark}")))?;
        if let Some((old, new)) = old.zip(*new).filter(|_| !pair.has_value() && !is_private) {
            let key = key_of(prefix, name.as_str())?;
            let before = read_file(client, &key, &old.hash).await?;
            print_diff(&before.ok_or_else(|| conflict_error(prefix))?, &new.bytes, out)?;
        }
    }
    out.flush()
}

fn print_diff(old: &[u8], new: &[u8], out: &mut Output<'_>) -> Result {
    let text = |bytes| str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let Some((before, after)) = text(old).zip(text(new)) else {
        return out.line(&format!(
            "  not text: {}, was {}",
            format_size(new.len() as u64),
            format_size(old.len() as u64)
        ));
    };
    let diff = TextDiff::configure().timeout(DIFF_TIME_MAX).diff_lines(before, after);
    let (lines_max, chars_max) =
        if out.is_wide() { (usize::MAX, usize::MAX) } else { (DIFF_LINES_MAX, DIFF_CHARS_MAX) };
    for (number, line) in diff.unified_diff().to_string().split_terminator('\n').enumerate() {
        if number == lines_max {
            return out.line("  ... (--wide shows the rest)");
        }
        let style = match line.chars().next() {
            Some('-') => "31",
            Some('+') => "32",
            Some('@') => "36",
            _ => "0",
        };
        out.styled(style, &format!("  {}", abbreviate(&line.replace('\t', "    "), chars_max)))?;
    }
    Ok(())
}

/// Asks before deleting keys that someone else has written, since the prefix may be mistyped.
fn confirm(Apply { prefix, yes, .. }: &Apply, pairs: &[Pair<'_>]) -> Result {
    let deleted = pairs.iter().filter(|it| it.change() == Some("deleted"));
    let foreign: Vec<_> = deleted.filter_map(|it| it.old).filter(|old| old.unlisted).collect();
    let Some(first) = foreign.first().filter(|_| !yes) else { return Ok(()) };
    let keys = count(foreign.len() as u64, "key");
    let more = if foreign.len() > 1 { ", ..." } else { "" };
    let first = quoted(&format!("{prefix}/{}", first.name));
    let what = format!("{keys} that no manifest lists ({first}{more})");
    let mut answer = String::new();
    if io::stdin().is_terminal() {
        notice(&format!("delete {what}? [y/N]"));
        // An answer that cannot be read is a no.
        let _ = io::stdin().read_line(&mut answer);
    }
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(failure("not_confirmed", format!("nothing was applied; pass --yes to delete {what}")))
}

/// Writes what differs, provided that every key is still as it was read. Returns the head's version.
async fn commit(client: &Client, prefix: &Prefix, pairs: &[Pair<'_>]) -> Result<(Uuid, Timestamp)> {
    let mut compare = Vec::new();
    let mut success = Vec::new();
    for pair in pairs {
        let key = key_of(prefix, pair.name.as_str())?;
        let expected = pair.old.map_or(json!({ "absent": true }), |it| json!({ "uuid": it.uuid }));
        compare.push(json!({ "key": key, "expected": expected }));
        match pair.new {
            None => success.push(json!({ "delete": { "key": key } })),
            // The head is always written, because its version stands for this apply.
            Some(_) if pair.has_value() && pair.name.as_str() != MANIFEST_HEAD => {}
            Some(Wanted { bytes, content_type, .. }) => {
                let data = Base64(bytes.as_ref().into());
                let put = json!({ "key": key, "content_type": content_type, "data_base64": data });
                success.push(json!({ "put": put }));
            }
        }
    }
    let body = Bytes::from(json!({ "compare": compare, "success": success }).to_string());
    let raise = |setting: &str, needed: usize| {
        format!("raise limits.{setting} on the node to at least {needed}")
    };
    if body.len() > TXN_BYTES_MAX {
        return Err(CliError::Usage(format!(
            "nothing was applied: the change takes {}, and limits.body_bytes_max can be at most 64 \
             MiB; add the large files in several steps",
            format_size(body.len() as u64)
        )));
    }
    let uuid = Clock::system().uuid();
    let send = async || {
        let request = NodeRequest::for_this_node(Method::POST, "/txn").uuid(Some(uuid));
        let request = request.header(CONTENT_TYPE, ContentType::json().as_str());
        client.fetch(request.body(body.clone()), LONG_TIMEOUT).await
    };
    let explain = |error: &CliError| match error.code() {
        "too_many_operations" => format!(
            "nothing was applied: too many files; {}",
            raise("txn_operations_max", pairs.len())
        ),
        "body_too_large" => format!(
            "nothing was applied: the change is too large; {}",
            raise("body_bytes_max", body.len())
        ),
        _ if error.is_in_doubt() && body.len() > DRAINED_BYTES_MAX => {
            format!("{error}; you may have to {}", raise("body_bytes_max", body.len()))
        }
        _ if error.status().is_some_and(|status| status < 500) => {
            format!("nothing was applied: {error}")
        }
        _ => format!("{error}; it was applied either wholly or not at all, so run it again"),
    };
    let response = with_retries(send).await.map_err(|error| error.context(explain))?;
    let TxnOutcome { succeeded, results, .. } = client.parse(&response)?;
    if !succeeded {
        return Err(conflict_error(prefix));
    }
    let head = key_of(prefix, MANIFEST_HEAD)?;
    let version = results.into_iter().find_map(|result| match result {
        TxnResult::Put { key, uuid, timestamp } if key == head => Some((uuid, timestamp)),
        _ => None,
    });
    version.ok_or_else(|| client.bad_response("the transaction has no result for the manifest"))
}

fn conflict_error(prefix: &Prefix) -> CliError {
    let message = format!(
        "nothing was applied: someone else has just changed {prefix}/; check with --dry-run, and try again"
    );
    failure("precondition_failed", message)
}
