//! Brings the directory to each new apply, and reports what has become of it.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use futures_util::future::select_all;
use serde_json::json;
use tokio::signal::unix::Signal;
use tokio::time::{Instant, sleep};

use super::ERROR_PAUSE;
use super::options::Follow;
use crate::client::{Client, ClientOptions};
use crate::error::{CliError, Result};
use crate::fleet::attempt::{Attempt, RETRY_MAX, RETRY_MIN};
use crate::fleet::layers::{self, Apply, Layer, incomplete_error};
use crate::fleet::ownership::UNSAFE;
use crate::fleet::report::general_failure;
use crate::fleet::versions::{Files, Versions, first_altered};
use crate::fleet::{failure, hash_of, hook, key_of, read_file};
use crate::notice;
use crate::output::Output;
use crate::output::envelope::abbreviate;
use kvs_client::api::Cluster;
use kvs_client::api::code::Code;
use kvs_client::api::manifest::{FollowerReport, NAME_CHARS_MAX};
use kvs_client::api::rollout::AppliedManifest;
use kvs_core::model::{Key, Prefix};
use kvs_runtime::clock::Clock;

/// The pause after a change, since the other keys of an apply are usually just behind it.
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// How often the files and the report are checked while nothing changes.
const IDLE_WAIT: Duration = Duration::from_secs(20);
const USE_A_COPY: &str = "have the reload give your program a copy of the files in another \
                          directory, or pass --trust-writers if that user may run any command as the \
                          follower's user";

const NO_FILES: &str = "the follower has not installed these files yet";
const INTERRUPTED: &str = "the follower was killed during the check or the reload; make sure that \
                           these commands neither stop the follower nor reboot the machine";

pub(super) struct Follower<'a> {
    args: &'a Follow,
    pub client: Client,
    versions: Versions,
    pub layers: Vec<Layer<'a>>,
    /// The first layer that was not whole at the last update.
    waiting_for: Option<usize>,
    /// What an earlier process has left unfinished.
    earlier: Option<Attempt>,
    /// When to try the manifests in the layers' reports again, and the pause before that.
    retry: Option<(Instant, Duration)>,
    /// Set while the files of those manifests are in use.
    running: Option<Running>,
}

struct Running {
    files: Files,
    /// From when they were last compared with the manifest.
    metadata_hash: Option<blake3::Hash>,
    /// Whether they have been copied to the draft.
    is_copied: bool,
}

impl<'a> Follower<'a> {
    /// Takes over from the process that last used the directory.
    pub(super) async fn start(
        args: &'a Follow,
        client: Client,
        versions: Versions,
        out: &mut Output<'_>,
    ) -> Self {
        let earlier = versions.attempt().filter(|it| it.settings == args.settings_hash());
        let mut layers = args.layers();
        layers::load_note(&mut layers, &versions.note());
        for layer in layers.iter_mut().filter(|_| !args.once) {
            // An overlay that is used again still has its status from the last time.
            let is_new_overlay = args.overlay() == Some(layer.prefix) && layer.in_use.is_none();
            if versions.current().is_none() || is_new_overlay {
                layer.report = Some(general_failure(NO_FILES.to_owned()));
            }
        }
        let mut follower = Self {
            args,
            client,
            versions,
            layers,
            waiting_for: None,
            earlier: None,
            retry: None,
            running: None,
        };
        // If the good files are current already, their reload may be what has killed the follower.
        if follower.versions.fallback().is_some_and(|it| Some(it) != follower.versions.current()) {
            notice("the last reload did not finish; going back to the last good files");
            if let Err(why) = follower.roll_back().await {
                why.lines().for_each(notice);
            }
        }
        let clock = Clock::system();
        if let Some(attempt) = &earlier
            && let Some(wait) = attempt.retry_delay(clock.now())
        {
            follower.report_outcome(&attempt.manifests, Some(&attempt.error), out);
            follower.retry = Some((clock.instant() + wait, wait.max(RETRY_MIN)));
            notice(&format!(
                "the next try is in {} s, or after another `kvs apply`",
                wait.as_secs()
            ));
        }
        Self { earlier, ..follower }
    }

    /// Breaks when it is told to `stop`, and continues when the directory has to be opened again.
    pub(super) async fn run(
        &mut self,
        connection: &ClientOptions,
        stop: &mut Signal,
        out: &mut Output<'_>,
    ) -> ControlFlow<()> {
        let mut last_problem = None;
        loop {
            let tags = self.tags();
            let waited = tokio::select! {
                biased;
                _ = stop.recv() => return ControlFlow::Break(()),
                waited = self.wait_for_change() => waited,
            };
            if self.versions.is_lost() {
                return ControlFlow::Continue(());
            }
            let is_settled = last_problem.is_none()
                && self.layers.iter().all(|it| it.report.is_some())
                && self.retry.is_none()
                && self.versions.current().is_some();
            let is_refused = waited.as_ref().is_err_and(|error| error.status() == Some(403));
            let updated = match waited {
                Ok(()) if is_settled && tags.is_some() && tags == self.tags() => Ok(()),
                Ok(()) => self.update(out).await,
                // The status of a layer that can be read has to say what holds it up.
                Err(error) if is_refused => self.update(out).await.and(Err(error)),
                Err(error) => Err(error),
            };
            if let Err(error) = &updated
                && last_problem != Some(self.kind_of(error))
            {
                self.report_no_files(error);
            }
            self.check_files();
            let problem = match updated {
                Err(error) if error.code() == "unreachable" => Some(error),
                updated => updated.and(self.send_reports().await).err(),
            };
            let kind = problem.as_ref().map(|error| self.kind_of(error));
            if let Some(error) = problem.as_ref().filter(|_| kind != last_problem) {
                notice(&format!("waiting: {error}"));
            }
            last_problem = kind;
            if is_refused || problem.is_some_and(|it| !matches!(it, CliError::Failed { .. })) {
                sleep(ERROR_PAUSE).await;
                self.layers.iter_mut().for_each(|layer| layer.tag = None);
                // The token or the CA may have been replaced.
                if let Ok(reopened) = Client::open(connection) {
                    self.client = reopened.wait_if_busy(false);
                }
            }
        }
    }

    /// Tells a new problem from one that only has new details, such as the next missing file.
    fn kind_of(&self, error: &CliError) -> (String, Option<usize>) {
        (error.code().to_owned(), self.waiting_for)
    }

    /// Reports why no apply has arrived. Files from before a restart excuse only a passing cause.
    fn report_no_files(&mut self, error: &CliError) {
        let is_lasting = error.code() == "no_manifest" || error.status() == Some(403);
        // A renewed token may lack the `read` scope. The site still accepts its heartbeats.
        let has_lost_access = error.is(Code::Forbidden);
        for Layer { report, .. } in &mut self.layers {
            if has_lost_access || report.as_ref().map_or(is_lasting, |it| it.manifest.is_nil()) {
                (self.retry, self.running) = (None, None);
                *report = Some(general_failure(format!("the follower gets no files: {error}")));
            }
        }
    }

    /// Returns `None` unless every layer has a tag.
    fn tags(&self) -> Option<Vec<String>> {
        self.layers.iter().map(|layer| layer.tag.clone()).collect()
    }

    /// Returns when a prefix may have changed, or it is time to look anyway.
    async fn wait_for_change(&mut self) -> Result {
        let has_chore =
            self.retry.is_some() || self.running.as_ref().is_some_and(|it| !it.is_copied);
        let wait = if has_chore { RETRY_MIN } else { IDLE_WAIT };
        let client = &self.client;
        let polls =
            self.layers.iter_mut().map(|layer| Box::pin(layer.wait_for_change(client, wait)));
        let (polled, ..) = select_all(polls).await;
        match polled {
            Err(error) if error.status() == Some(304) => {
                self.prepare_draft();
                sleep(POLL_PAUSE).await;
            }
            // A node that cannot write has no tags.
            has_tag => sleep(if has_tag? { POLL_PAUSE } else { ERROR_PAUSE }).await,
        }
        Ok(())
    }

    /// Copies the files while there is nothing else to do, so that a change has only its own to write.
    fn prepare_draft(&mut self) {
        let Some(Running { files, is_copied, .. }) = &mut self.running else { return };
        if std::mem::replace(is_copied, true) || self.versions.is_lost() {
            return;
        }
        self.versions.prune();
        if self.versions.prepare_draft(files).and_then(|_| self.versions.sync()).is_err() {
            self.versions.discard_draft();
        }
    }

    /// Reports if the files in use have been opened to another user, or edited. Undoing an edit would
    /// restart a program that rewrites its own settings for ever.
    pub(super) fn check_files(&mut self) {
        let Some(running) = &mut self.running else { return };
        let mut reports: Vec<_> = self.layers.iter_mut().flat_map(|it| &mut it.report).collect();
        let current = self.versions.current().unwrap_or_default();
        let checked = self.args.reload.as_ref().map(|_| self.args.trust().check_tree(&current));
        let warning = checked.and_then(Result::err).filter(|why| why.code() == UNSAFE).map(|why| {
            format!("a rollback to these files will not work, because {why}; {USE_A_COPY}")
        });
        if let Some(text) = &warning
            && reports.iter().all(|it| it.warning != warning)
        {
            notice(text);
        }
        for report in &mut reports {
            report.warning.clone_from(&warning);
        }

        let metadata_hash = self.versions.metadata_hash(&running.files);
        if running.metadata_hash.replace(metadata_hash) == Some(metadata_hash) {
            return;
        }
        let edited = first_altered(&current, &running.files).map(Key::to_string);
        if let Some(name) = &edited
            && reports.iter().all(|it| it.edited != edited)
        {
            notice(&format!("{name} was edited or deleted; `kvs apply --restore` puts it back"));
        }
        for report in reports {
            report.edited.clone_from(&edited);
        }
    }

    /// Reads the apply of each layer. If one is not whole, it blocks a new apply of the other.
    async fn read_applies(&mut self) -> Result<Vec<Apply>> {
        let mut applies = Vec::new();
        for Layer { prefix, .. } in &self.layers {
            applies.push(Apply::read(&self.client, prefix).await);
        }
        self.waiting_for = applies.iter().position(Result::is_err);
        let obstacle = (self.layers.iter().zip(&applies))
            .find_map(|(layer, apply)| Some(layer.describe_wait(apply.as_ref().err()?)));
        // The missing keys may be just about to arrive. A status that names no apply gives the reason
        // to a pipeline, but does not fail it.
        let has_heartbeat = !self.args.once;
        let blocked = obstacle.map(|why| FollowerReport { has_heartbeat, ..general_failure(why) });
        for (layer, apply) in self.layers.iter_mut().zip(&applies) {
            let is_new = apply.as_ref().is_ok_and(|it| !layer.is_in_use(&it.manifest));
            layer.blocked = blocked.clone().filter(|_| is_new);
        }
        applies.into_iter().collect()
    }

    /// Tries the node's version if it is whole and new. The outcome goes into the layers' reports.
    pub(super) async fn update(&mut self, out: &mut Output<'_>) -> Result {
        let applies = self.read_applies().await?;
        let manifests: Vec<_> = applies.iter().map(|it| it.manifest.clone()).collect();
        let uuids = || manifests.iter().map(|it| it.uuid);
        let is_tried =
            self.layers.iter().flat_map(|it| &it.report).map(|it| it.manifest).eq(uuids());
        let is_due = match self.retry {
            Some((at, _)) => at <= Clock::system().instant(),
            None => self.versions.current().is_none(),
        };
        if is_tried && !is_due {
            return Ok(());
        }
        let files = match layers::merge(&self.layers, &applies) {
            Ok(files) => files,
            Err(why) => {
                (self.retry, self.running) = (None, None);
                self.report_outcome(&manifests, Some(&why), out);
                return Ok(());
            }
        };
        self.check_not_outdated(&manifests).await?;
        // Other commands have yet to pass.
        let contents = layers::fingerprint(&files);
        let hash =
            hash_of(json!([contents, self.args.check, self.args.reload]).to_string().as_bytes());
        let earlier = self.earlier.as_ref();
        let earlier = earlier.filter(|it| it.manifests.iter().map(|it| it.uuid).eq(uuids()));
        let attempt = Attempt {
            manifests: manifests.clone(),
            settings: self.args.settings_hash(),
            starts: earlier.map_or(1, |it| it.starts.saturating_add(1)),
            began_at: Clock::system().now(),
            error: INTERRUPTED.to_owned(),
        };
        let must_restore = (self.layers.iter().zip(&applies))
            .any(|(layer, apply)| apply.stored.head.restore && !layer.is_in_use(&apply.manifest));
        let error = match self.install(&hash, &files, must_restore, &attempt).await {
            Ok(()) => None,
            Err(error) if matches!(error.code(), "file" | "failed" | "rolled_back") => Some(error),
            Err(error) => return Err(error),
        };
        if error.is_some() {
            // The node may need the room to store the report.
            self.versions.prune();
            self.versions.discard_draft();
        } else {
            let note = layers::format_note(&self.layers, &manifests);
            self.versions.save_note(&note);
            layers::load_note(&mut self.layers, &note);
            self.versions.hide_earlier_copies(&files);
        }
        let why = error.as_ref().map(ToString::to_string);
        // Whoever uses --once gets the outcome, and decides when to try again.
        match why.clone().filter(|_| !self.args.once) {
            Some(error) => drop(self.versions.save_attempt(&Attempt { error, ..attempt })),
            None => self.versions.forget_attempt(),
        }
        self.running =
            error.is_none().then_some(Running { files, metadata_hash: None, is_copied: false });
        // A full disk or a stopped program may recover. But if only the new files fail to reload,
        // each further try would disturb a program that works.
        let pause =
            self.retry.filter(|_| is_tried).map_or(RETRY_MIN, |(_, it)| RETRY_MAX.min(2 * it));
        let may_recover = error.as_ref().is_some_and(|error| error.code() != "rolled_back");
        self.retry = may_recover.then(|| (Clock::system().instant() + pause, pause));
        self.report_outcome(&manifests, why.as_deref(), out);
        Ok(())
    }

    /// Fails if a site that has yet to sync would take a layer back to an earlier apply.
    async fn check_not_outdated(&self, manifests: &[AppliedManifest]) -> Result {
        let is_older = self.layers.iter().zip(manifests).any(|(layer, it)| layer.is_superseded(it));
        if is_older && self.versions.current().is_some() {
            let Cluster { site, converged, .. } =
                self.client.parse(&self.client.get("/cluster").await?)?;
            if site.is_some() && converged != Some(true) {
                let why = "the site has an older version than the one in use, and has yet to sync";
                return Err(failure("outdated", why));
            }
        }
        Ok(())
    }

    /// Prints the outcome for the layers' `manifests` and makes it their reports, unless it is no news.
    fn report_outcome(
        &mut self,
        manifests: &[AppliedManifest],
        error: Option<&str>,
        out: &mut Output<'_>,
    ) {
        let label = |manifest: &AppliedManifest| abbreviate(&manifest.label, NAME_CHARS_MAX);
        let mut contexts = [String::new(), String::new()];
        if let ([common, overlay], [of_common, of_overlay]) = (&self.layers[..], manifests) {
            let (common, overlay) = ((common, of_common), (overlay, of_overlay));
            contexts =
                [(common, overlay), (overlay, common)].map(|((own, of_own), (other, of_other))| {
                    let name = format!("{} of {}/", label(of_other), other.prefix);
                    if own.has_files_of(of_own) && !other.has_files_of(of_other) {
                        format!("the new apply {name} has failed: ")
                    } else {
                        format!("together with {name}: ")
                    }
                });
        }
        // After a rollback that has failed too, nobody knows what runs.
        let keeps_earlier =
            error.is_some() && self.versions.is_confirmed() && self.versions.current().is_some();
        for ((layer, manifest), context) in self.layers.iter_mut().zip(manifests).zip(contexts) {
            let in_use = layer.in_use.as_ref().and_then(|it| it.label.as_deref());
            let report = FollowerReport {
                manifest: manifest.uuid,
                label: label(manifest),
                follower: self.versions.id(),
                error: error.map(|why| context + why),
                still_runs: in_use
                    .filter(|_| keeps_earlier)
                    .map(|it| abbreviate(it, NAME_CHARS_MAX)),
                has_heartbeat: !self.args.once,
                ..FollowerReport::default()
            };
            // The output of a retry often differs only in its times, which are not worth sending.
            let gist = |it: &FollowerReport| {
                let first_line = it.error.as_ref().and_then(|why| why.lines().next());
                (it.manifest, first_line.map(str::to_owned), it.still_runs.clone())
            };
            if layer.report.as_ref().is_none_or(|earlier| gist(earlier) != gist(&report)) {
                // A log that is full or closed must not stop the updates.
                let _ = print(layer.prefix, &report, out);
                layer.report = Some(report);
            }
        }
    }

    async fn install(
        &mut self,
        hash: &str,
        files: &Files,
        must_restore: bool,
        attempt: &Attempt,
    ) -> Result {
        let versions = &self.versions;
        let current = versions.current().filter(|it| it.to_string_lossy().ends_with(hash));
        if versions.is_confirmed()
            && current.is_some_and(|it| !must_restore || first_altered(&it, files).is_none())
        {
            return Ok(());
        }
        if self.layers.iter().flat_map(|it| &it.report).any(|it| it.error.is_some()) {
            // This is the last chance if a command kills the follower.
            let _ = self.send_reports().await;
        }
        let Self { args, client: node, versions, layers, .. } = self;
        // A busy node must not make the whole download start again.
        let client = node.wait_if_busy(true);
        versions.prune();
        for (name, file) in versions.prepare_draft(files)? {
            let key = key_of(&file.prefix, file.listed_as.as_str())?;
            let bytes = read_file(&client, &key, &file.hash).await?;
            let changed = || incomplete_error(&file.prefix, file.listed_as.as_str(), "changed");
            versions.add(&name, &file, &bytes.ok_or_else(changed)?)?;
        }
        let new = versions.commit_draft(hash)?;
        versions.save_attempt(attempt)?;
        // The commands may take long. If one kills the follower, the saved attempt will tell.
        let installing = FollowerReport { is_installing: true, ..general_failure(NO_FILES.into()) };
        for Layer { report, reporter, .. } in layers {
            if report.as_ref().is_some_and(|it| it.manifest.is_nil()) {
                let _ = reporter.send(node, &installing).await;
            }
        }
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
        Err(match self.roll_back().await {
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
        if self.args.reload.is_some() {
            let checked = self.args.trust().check_tree(version);
            checked.map_err(|why| format!("the reload was not run: {why}; {USE_A_COPY}"))?;
        }
        let reloaded = hook::run(self.args.reload.as_deref(), version, self.args.timeout).await;
        reloaded.map_err(|why| format!("the reload {why}"))?;
        self.versions.confirm().map_err(|error| error.to_string())
    }

    /// Returns `false` if there is nothing to go back to. The first version then stays in place,
    /// since its program may not be able to start without it.
    async fn roll_back(&self) -> Result<bool, String> {
        let Some(good) = self.versions.fallback() else { return Ok(false) };
        self.activate(&good).await.map(|()| true)
    }

    pub(super) async fn send_reports(&mut self) -> Result {
        let mut sent = Ok(());
        for layer in &mut self.layers {
            sent = sent.and(layer.send_report(&self.client).await);
        }
        sent
    }
}

pub(super) fn in_use_error(dir: &Path) -> CliError {
    CliError::Usage(format!(
        "another `kvs follow` is using {}; stop it, or choose another directory",
        dir.display()
    ))
}

fn print(prefix: &Prefix, report: &FollowerReport, out: &mut Output<'_>) -> Result {
    let label = &report.label;
    match &report.error {
        Some(why) if !out.is_json() => {
            format!("cannot run {label} of {prefix}/: {why}").lines().for_each(notice);
        }
        _ => {
            out.json_or_text(json!(report).to_string(), &format!("running {label} of {prefix}/"))?;
        }
    }
    out.flush()
}
