//! The `follow` command, which keeps a directory at a prefix's latest complete, working version.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::versions::{Files, Versions, WantedFile, first_altered};
use super::{
    failure, hash_of, hook, key_of, not_applied, parse_prefix, read_file, read_head, read_keys,
};
use crate::client::retry::with_retries;
use crate::client::{
    Client, ClientOptions, NodeRequest, RESPONSE_TIMEOUT, header_text, key_path, prefix_path,
};
use crate::error::{CliError, Result};
use crate::note;
use crate::output::Output;
use crate::output::envelope::{EnvelopeExt as _, start};
use crate::words::parse_duration;
use kvs_client::api::manifest::{
    FileList, FollowerReport, HEARTBEAT, ListedFile, MANIFEST_HEAD, ManifestHead, NAME_CHARS_MAX,
    NOTE_BYTES_MAX, list_hash, report_keys,
};
use kvs_client::api::rollout::{AppliedKey, AppliedManifest, Rollout};
use kvs_client::api::{Cluster, Envelope};
use kvs_core::model::{ContentType, Key, Prefix, quoted};
use kvs_runtime::clock::Clock;

/// The pause after a request has failed.
const ERROR_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a change, since the other keys of an apply are usually just behind it.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// How often the files and the report are checked while nothing changes.
const IDLE_WAIT: Duration = Duration::from_secs(20);
/// The pause before a version that has failed is tried again. It doubles each time.
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(600);

const AFTER_HELP: &str = r#"Example:
  kvs follow config/nginx /srv/nginx --check 'nginx -t -c "$PWD/nginx.conf"' \
    --reload 'systemctl reload-or-restart nginx'

Point your program at DIR/current. Once all files of a `kvs apply` have arrived, they are written to
a new directory and checked. Then that symlink is switched, and the program is reloaded. If the
reload fails, the last good files are put back and reloaded. Both commands run in a shell, in the
directory of the version that is being checked or loaded. Only an apply that was sent to a member
counts, so the clients of a site cannot choose the files. If someone edits or deletes a file, all are
installed again.

On a site, the outcome is reported to `kvs rollout` in the key WRITE/.kvs-rollout/SITE/PREFIX, where
WRITE is a prefix that the site may write. Run only one follower for each prefix on a site. Unless
it ran with --once, the site's health shows if it stops.

It keeps trying while its node is down or refuses the token, and reads --token-file again."#;

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Follow {
    /// A prefix that `kvs apply` writes
    #[arg(value_parser = parse_prefix)]
    prefix: Prefix,
    /// The directory to keep. The files appear in DIR/current
    dir: PathBuf,
    /// A command that must accept the new files before they are used
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// A command that makes your program use DIR/current
    #[arg(long, value_name = "COMMAND")]
    reload: Option<String>,
    /// Kill a command after this long, and count it as failed
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,
    /// Write the report to this key as well
    #[arg(long, value_name = "KEY", value_parser = Key::parse)]
    report: Option<Key>,
    /// Update once and exit, with status 0 only if the node's version is running
    #[arg(long)]
    once: bool,
    /// Refuse an http:// URL. While the node is down, any user of its machine could answer there
    #[arg(long)]
    no_plain_http: bool,
}

struct Follower<'a> {
    args: &'a Follow,
    client: Client,
    versions: Versions,
    /// The outcome for the latest whole manifest.
    report: Option<FollowerReport>,
    /// When to try that manifest again, and the pause before that.
    retry: Option<(Instant, Duration)>,
    /// Set while that manifest's files are in use.
    running: Option<Running>,
    /// What has been written, in case the token may not read it back.
    sent: BTreeMap<Key, String>,
    /// The prefix's `ETag` from before the last look.
    tag: Option<String>,
}

struct Running {
    files: Files,
    /// From when they were last known to be right.
    fingerprint: blake3::Hash,
    /// Whether they have been copied to the draft.
    is_copied: bool,
}

pub(crate) async fn follow(
    connection: &ClientOptions,
    args: &Follow,
    out: &mut Output<'_>,
) -> Result {
    if args.report.as_ref().is_some_and(|key| args.prefix.covers(key) || key.is_strong()) {
        return Err(CliError::usage("choose a key for --report outside the prefix and strong/"));
    }
    let urls = connection.urls()?;
    if args.no_plain_http
        && let Some(url) = urls.iter().find(|url| url.to_ascii_lowercase().starts_with("http:"))
    {
        return Err(CliError::Usage(format!(
            "anyone could answer at {url}, and choose the files; remove KVS_URL from the follower's \
             settings to use the node's socket, or use an https:// URL"
        )));
    }
    // The default must not change from the socket to TCP when the client is opened again.
    let connection = &ClientOptions { url: Some(urls.join(",")), ..connection.clone() };
    let mut follower = Follower {
        args,
        client: Client::open(connection)?,
        versions: Versions::open(&args.dir)?,
        report: None,
        retry: None,
        running: None,
        sent: BTreeMap::new(),
        tag: None,
    };
    if follower.versions.fallback().is_some() {
        note("the last reload did not finish; going back to the last good files");
        if let Err(why) = follower.fall_back().await {
            why.lines().for_each(note);
        }
    }
    if !args.once {
        // Writing and syncing a large version keeps this thread busy for longer than a site waits.
        let (options, prefix) = (connection.clone(), args.prefix.clone());
        std::thread::Builder::new()
            .spawn(move || crate::block_on(send_heartbeats(&options, &prefix)))
            .map_err(CliError::usage)?;
        return follower.run(connection, out).await;
    }
    follower.update(out).await?;
    match follower.send_report().await {
        Err(error) if error.code() == "cannot_report" => note(&error.to_string()),
        sent => sent?,
    }
    if follower.report.is_some_and(|it| it.error.is_none()) {
        Ok(())
    } else {
        Err(CliError::Exit(1))
    }
}

async fn send_heartbeats(connection: &ClientOptions, prefix: &Prefix) -> Result {
    let mut client = Client::open(connection)?;
    loop {
        let request = NodeRequest::for_this_node(Method::POST, &prefix_path("rollout", prefix));
        // The follower says what is wrong with its node, and one of 0.1.0 has no use for this.
        if client.fetch(request, HEARTBEAT).await.is_err() {
            client = Client::open(connection).unwrap_or(client);
        }
        sleep(HEARTBEAT).await;
    }
}

impl Follower<'_> {
    async fn run(mut self, connection: &ClientOptions, out: &mut Output<'_>) -> Result {
        // SIGTERM lets an update finish. Any other end is treated like a power cut.
        let mut stop = signal(SignalKind::terminate()).map_err(CliError::usage)?;
        let mut last_problem = None;
        loop {
            let tag = self.tag.clone();
            let waited = tokio::select! {
                biased;
                _ = stop.recv() => return Ok(()),
                waited = self.wait_for_change() => waited,
            };
            if self.versions.is_lost() {
                self.versions = Versions::open(&self.args.dir)?;
                self.report = None;
            }
            self.check_files();
            let is_settled = last_problem.is_none()
                && self.report.is_some()
                && self.retry.is_none()
                && self.versions.current().is_some();
            let problem = match waited {
                Ok(()) if is_settled && tag.is_some() && tag == self.tag => {
                    self.send_report().await.err()
                }
                Ok(()) => self.update(out).await.and(self.send_report().await).err(),
                Err(error) => Some(error),
            };
            let code = problem.as_ref().map(|error| error.code().to_owned());
            if let Some(error) = problem.as_ref().filter(|_| code != last_problem) {
                note(&format!("waiting: {error}"));
            }
            last_problem = code;
            if problem.is_some_and(|error| !matches!(error, CliError::Failed { .. })) {
                sleep(ERROR_PAUSE).await;
                self.tag = None;
                // The token or the CA may have been replaced.
                self.client = Client::open(connection).unwrap_or(self.client);
            }
        }
    }

    /// Returns when the prefix may have changed, or it is time to look anyway.
    async fn wait_for_change(&mut self) -> Result {
        let has_chore =
            self.retry.is_some() || self.running.as_ref().is_some_and(|it| !it.is_copied);
        let wait = if has_chore { RETRY_MIN } else { IDLE_WAIT };
        let path = format!("{}?limit=1", prefix_path("ls", &self.args.prefix));
        let request = match &self.tag {
            Some(tag) => NodeRequest::get(&format!("{path}&wait={}s", wait.as_secs()))
                .header(IF_NONE_MATCH, tag),
            None => NodeRequest::get(&path),
        };
        match self.client.send(request).await {
            Err(error) if error.status() == Some(304) => self.prepare(),
            response => self.tag = header_text(&response?, ETAG),
        }
        // A node that cannot write has no tags.
        sleep(if self.tag.is_some() { LOOK_PAUSE } else { ERROR_PAUSE }).await;
        Ok(())
    }

    /// Copies the files while there is nothing else to do, so that a change has only its own to write.
    fn prepare(&mut self) {
        let Some(Running { files, is_copied, .. }) = &mut self.running else { return };
        if std::mem::replace(is_copied, true) || self.versions.is_lost() {
            return;
        }
        self.versions.prune();
        if self.versions.draft(files).and_then(|_| self.versions.sync()).is_err() {
            self.versions.discard_draft();
        }
    }

    /// Counts the running version as failed if one of its files has changed, so that it is installed again.
    fn check_files(&mut self) {
        let Some((running, report)) = self.running.as_mut().zip(self.report.as_mut()) else {
            return;
        };
        let fingerprint = self.versions.fingerprint(&running.files);
        if std::mem::replace(&mut running.fingerprint, fingerprint) == fingerprint {
            return;
        }
        let current = self.versions.current().unwrap_or_default();
        let Some(name) = first_altered(&current, &running.files) else { return };
        let why = format!("{name} was changed or deleted in the shop, and has yet to be restored");
        note(&why);
        *report = fit(FollowerReport { error: Some(why), ..report.clone() });
        self.retry = Some((Clock::system().instant(), RETRY_MIN));
        self.running = None;
    }

    /// Tries the node's version if it is whole and new. The outcome goes into `self.report`.
    async fn update(&mut self, out: &mut Output<'_>) -> Result {
        let prefix = &self.args.prefix;
        let Rollout { manifest, drift, keys, .. } = read_keys(&self.client, prefix).await?;
        let manifest = manifest.ok_or_else(|| not_applied(prefix))?;
        if let Some(drift) = drift.iter().find(|it| it.kind != "added") {
            return Err(incomplete(&drift.name, &drift.kind));
        }
        let is_tried = self.report.as_ref().is_some_and(|it| it.manifest == manifest.uuid);
        let is_due = match self.retry {
            Some((at, _)) => at <= Clock::system().instant(),
            None => self.versions.current().is_none(),
        };
        if is_tried && !is_due {
            return Ok(());
        }
        let stored = read_head(&self.client, prefix).await?.filter(|it| it.uuid == manifest.uuid);
        let stored = stored.ok_or_else(|| incomplete(MANIFEST_HEAD, "changed"))?;
        let files = listed_files(keys, &stored.head)
            .ok_or_else(|| self.client.bad_response("the files do not match the manifest"))?;
        if stored.is_from_site {
            let why = "a site wrote this manifest, and followers only install those of members; run \
                       `kvs apply` on a member";
            (self.retry, self.running) = (None, None);
            self.conclude(&manifest, Some(&failure("untrusted", why)), out);
            return Ok(());
        }
        if self.versions.current().is_some() && self.versions.is_past(&manifest.applied_at) {
            let Cluster { site, converged, .. } = self.cluster().await?;
            if site.is_some() && converged != Some(true) {
                let why = "the site has an older version than the one in use, and has yet to sync";
                return Err(failure("outdated", why));
            }
        }
        // Other commands have yet to pass.
        let contents = manifest.hash.clone() + &stored.head.private;
        let hash =
            hash_of(json!([contents, self.args.check, self.args.reload]).to_string().as_bytes());
        let error = match self.install(&hash, &files).await {
            Ok(()) => None,
            Err(error) if matches!(error.code(), "file" | "failed" | "rolled_back") => Some(error),
            Err(error) => return Err(error),
        };
        if error.is_some() {
            // The node may need the room to store the report.
            self.versions.prune();
            self.versions.discard_draft();
        } else {
            self.versions.note_in_use(&manifest.applied_at);
            self.versions.hide_earlier_copies(&files);
        }
        let fingerprint = self.versions.fingerprint(&files);
        self.running = error.is_none().then_some(Running { files, fingerprint, is_copied: false });
        // A full disk or a stopped program may recover. But if only the new files fail to reload,
        // each further try would disturb a program that works.
        let pause =
            self.retry.filter(|_| is_tried).map_or(RETRY_MIN, |(_, it)| RETRY_MAX.min(2 * it));
        let may_recover = error.as_ref().is_some_and(|error| error.code() != "rolled_back");
        self.retry = may_recover.then(|| (Clock::system().instant() + pause, pause));
        self.conclude(&manifest, error.as_ref(), out);
        Ok(())
    }

    /// Prints the outcome for `manifest` and makes it the report, unless it is no news.
    fn conclude(
        &mut self,
        manifest: &AppliedManifest,
        error: Option<&CliError>,
        out: &mut Output<'_>,
    ) {
        let report = fit(FollowerReport {
            manifest: manifest.uuid,
            label: start(&manifest.label, NAME_CHARS_MAX),
            follower: self.versions.id(),
            error: error.map(ToString::to_string),
            has_heartbeat: !self.args.once,
        });
        // The output of a retry often differs only in its times, which are not worth sending.
        let gist = |it: &FollowerReport| {
            (it.manifest, it.error.as_ref().and_then(|why| why.lines().next().map(str::to_owned)))
        };
        if self.report.as_ref().is_none_or(|earlier| gist(earlier) != gist(&report)) {
            // A log that is full or closed must not stop the updates.
            let _ = print(&self.args.prefix, &report, out);
            self.report = Some(report);
        }
    }

    async fn install(&mut self, hash: &str, files: &Files) -> Result {
        let Self { args, client, versions, .. } = self;
        if versions.is_confirmed() && versions.has(hash, files) {
            return Ok(());
        }
        versions.prune();
        for (name, file) in versions.draft(files)? {
            let key = key_of(&args.prefix, name.as_str())?;
            let bytes =
                with_retries(false, async || read_file(client, &key, &file.hash).await).await?;
            versions.add(
                &name,
                &file,
                &bytes.ok_or_else(|| incomplete(name.as_str(), "changed"))?,
            )?;
        }
        let new = versions.seal(hash)?;
        let checked = hook::run(args.check.as_deref(), &new, args.timeout).await;
        checked.map_err(|why| failure("failed", format!("the check {why}")))?;
        if let Some(name) = args.check.as_ref().and_then(|_| first_altered(&new, files)) {
            return Err(failure(
                "failed",
                format!("the check changed {name}; it may only read the files"),
            ));
        }
        versions.sync()?;
        let Err(why) = self.activate(&new).await else { return Ok(()) };
        Err(match self.fall_back().await {
            Ok(true) => failure("rolled_back", why),
            Ok(false) => failure("failed", why),
            Err(again) => {
                let again = again.lines().next().unwrap_or_default().trim_end_matches(':');
                failure("failed", format!("{why}\nwith the last good files too, {again}"))
            }
        })
    }

    async fn activate(&self, version: &Path) -> Result<(), String> {
        self.versions.switch(version).map_err(|error| error.to_string())?;
        let reloaded = hook::run(self.args.reload.as_deref(), version, self.args.timeout).await;
        reloaded.map_err(|why| format!("the reload {why}"))?;
        self.versions.confirm().map_err(|error| error.to_string())
    }

    /// Returns `false` if there is nothing to go back to. The first version then stays in place,
    /// since its program may not be able to start without it.
    async fn fall_back(&self) -> Result<bool, String> {
        let Some(good) = self.versions.fallback() else { return Ok(false) };
        self.activate(&good).await.map(|()| true)
    }

    async fn cluster(&self) -> Result<Cluster> {
        self.client.parse(&self.client.get("/cluster").await?)
    }

    async fn send_report(&mut self) -> Result {
        let Some(report) = &self.report else { return Ok(()) };
        let text = json!(report).to_string();
        let mut copied = Ok(());
        if let Some(key) = &self.args.report {
            copied = self.store(key, None, &text).await;
        }
        let cluster = self.cluster().await?;
        let Some(site) = cluster.site else { return copied };
        let mut why = "this site needs a prefix to write; use `kvs site set --write`".to_owned();
        for key in report_keys(&site.name, site.write.iter().map(String::as_str), &self.args.prefix)
        {
            match self.store(&key, Some(cluster.node.member.id), &text).await {
                Err(error) if error.status() == Some(403) => why = error.to_string(),
                stored => return stored.and(copied),
            }
        }
        copied.and(Err(failure("cannot_report", format!("cannot report to `kvs rollout`: {why}"))))
    }

    /// Someone who fetches the rejected files into another directory must not hide the failure.
    fn is_another_failure(&self, stored: &[u8]) -> bool {
        let stored = serde_json::from_slice::<FollowerReport>(stored).ok();
        stored.zip(self.report.as_ref()).is_some_and(|(stored, own)| {
            stored.error.is_some()
                && stored.manifest == own.manifest
                && stored.follower != own.follower
        })
    }

    /// Writes a report unless it is there already. Someone else may have replaced or deleted it.
    async fn store(&mut self, key: &Key, origin: Option<Uuid>, text: &str) -> Result {
        let path = key_path("kv", key);
        let is_stored = match self.client.get(&format!("{path}?format=envelope")).await {
            Ok(body) => {
                let found: Envelope<'_> = self.client.parse(&body)?;
                let bytes = found.bytes().unwrap_or_default();
                (bytes == text.as_bytes() || self.is_another_failure(bytes))
                    && origin.is_none_or(|it| it == found.origin)
            }
            Err(error) => {
                error.code() == "forbidden" && self.sent.get(key).is_some_and(|it| it == text)
            }
        };
        if !is_stored {
            let request = NodeRequest::write(Method::PUT, &path)
                .header(CONTENT_TYPE, ContentType::json().as_str());
            self.client.fetch(request.body(text.to_owned()), RESPONSE_TIMEOUT).await?;
            self.sent.insert(key.clone(), text.to_owned());
        }
        Ok(())
    }
}

/// Returns the files among `keys`, if they are those that `head` covers.
fn listed_files(keys: Vec<AppliedKey>, head: &ManifestHead) -> Option<Files> {
    let listed = keys.into_iter().filter(|key| !key.unlisted);
    let list: FileList =
        listed.map(|key| (key.name, ListedFile(key.hash, key.executable))).collect();
    if list_hash(&list) != head.hash {
        return None;
    }
    let private = head.private_among(list.keys());
    let wanted = |(name, ListedFile(hash, is_executable))| {
        let is_private = private.contains(&name);
        (name, WantedFile { hash, is_executable, is_private })
    };
    Some(list.into_iter().map(wanted).collect())
}

fn incomplete(name: &str, kind: &str) -> CliError {
    let name = quoted(name);
    let why = "they are still arriving, or were changed without `kvs apply`";
    failure("incomplete", format!("the keys do not match the manifest ({kind}: {name}); {why}"))
}

/// Shortens the error until the report is small enough.
fn fit(mut report: FollowerReport) -> FollowerReport {
    // A file's name can be long, and full of characters that need escapes.
    while json!(report).to_string().len() as u64 > NOTE_BYTES_MAX {
        report.error = report.error.map(|it| it.chars().take(it.chars().count() / 2).collect());
    }
    report
}

fn print(prefix: &Prefix, report: &FollowerReport, out: &mut Output<'_>) -> Result {
    let label = &report.label;
    match &report.error {
        Some(why) if !out.is_json() => {
            format!("cannot run {label} of {prefix}/: {why}").lines().for_each(note);
        }
        _ => {
            out.json_or_text(json!(report).to_string(), &format!("running {label} of {prefix}/"))?;
        }
    }
    out.flush()
}
