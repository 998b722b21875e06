//! The `rollout` command, which shows which sites run the latest apply.

use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{failure, not_applied, parse_prefix};
use crate::client::{Client, prefix_path};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::short_time;
use crate::output::{Output, printable};
use crate::words::{count, parse_duration};
use kvs_client::api::rollout::{AppliedManifest, Drift, Rollout, SiteProgress};
use kvs_core::model::{Prefix, quoted};
use kvs_runtime::clock::Clock;

/// The shortest pause between two requests. A slow response makes it longer.
const POLL: Duration = Duration::from_millis(200);
/// How long the first request is repeated without `--wait`. A wrong URL must still fail soon.
const FIRST_READ_PATIENCE: Duration = Duration::from_secs(2);
/// How many keys, and how many sites in each state, are named without `--wide`.
const NAMED_MAX: usize = 20;

const AFTER_HELP: &str = "\
Examples:
  kvs rollout config/nginx                             show which sites run the last apply
  kvs rollout config/nginx --wait 10m --ignore-away    wait for the sites that were connected

Every site that may read the prefix is expected to run `kvs follow`. The exit status is 0 if all of
them run the last apply, or did when they were last connected. The exit status is 1 if a site has
failed or has not sent its status, or if the keys no longer match the manifest (the list of files
that `kvs apply` wrote). Waiting ends early once a site has failed and the other connected sites
have sent their status. A site that has never connected is listed, but the command waits for it only
if you name it with --site, or if no site has connected yet.

The exit status is also 1 if none of the sites is connected, because the apply may have cut them all
off. With --ignore-away, it is enough that a site confirmed this apply before it disconnected.

In a pipeline, use `kvs apply --wait`. `kvs rollout` checks whichever apply its node has, which may
not be yours. The token needs the `read` permission for the prefix. To show why a site has failed,
the token also needs the permission `read:.kvs-rollout`.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct RolloutArgs {
    /// A prefix that `kvs apply` writes
    #[arg(value_parser = parse_prefix)]
    prefix: Prefix,
    #[command(flatten)]
    gate: Gate,
}

/// Which sites have to run an apply, and by when.
#[derive(Debug, Args)]
pub(crate) struct Gate {
    /// Wait up to this long for the sites, and fail if another apply replaces this one
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) wait: Option<Duration>,
    /// Expect only this site to run the apply (repeatable). Use this if other sites may read the
    /// prefix but do not follow it, or to wait for a site's first connection
    #[arg(long = "site", value_name = "NAME", value_delimiter = ',')]
    sites: Vec<String>,
    /// Ignore sites that have been disconnected since before the apply. At least one site must
    /// still confirm the apply
    #[arg(long)]
    ignore_away: bool,
}

impl Gate {
    /// Makes a command's first request, which the client does not repeat because no node has answered
    /// yet. A lost connection must not fail a pipeline that is prepared to wait.
    pub(super) async fn first_read<T>(&self, read: impl AsyncFn() -> Result<T>) -> Result<T> {
        let clock = Clock::system();
        let (began, patience) = (clock.instant(), self.wait.unwrap_or(FIRST_READ_PATIENCE));
        let mut is_quiet = self.wait.is_none();
        loop {
            let error = match read().await {
                Err(error) if may_pass(&error) && clock.instant() - began < patience => error,
                ended => return ended,
            };
            if !std::mem::replace(&mut is_quiet, true) {
                notice(&format!("waiting: {error}"));
            }
            sleep(POLL).await;
        }
    }
}

/// A proxy whose connection to the node drops answers with an error of its own.
fn may_pass(error: &CliError) -> bool {
    error.is_transient()
        || error.code() == "unreachable"
        || (error.code() == "no_kvs_node" && error.is_in_doubt())
}

pub(crate) async fn rollout(client: &Client, args: &RolloutArgs, out: &mut Output<'_>) -> Result {
    check_rollout(client, &args.prefix, &args.gate, None, out).await
}

/// Shows how far the `awaited` apply has come, or else the node's. Fails unless it passes the `gate`.
pub(super) async fn check_rollout(
    client: &Client,
    prefix: &Prefix,
    gate: &Gate,
    awaited: Option<AppliedManifest>,
    out: &mut Output<'_>,
) -> Result {
    let rollout = Rollout::default();
    let mut watch = Watch { client, prefix, gate, awaited, rollout, last_error: None };
    let clock = Clock::system();
    let began = clock.instant();
    let first = gate.first_read(async || watch.read(client).await).await?;
    watch.on_response(first)?;
    if let Some(most) = gate.wait {
        let left = most.saturating_sub(clock.instant() - began);
        timeout(left, watch.wait(out.is_json())).await.unwrap_or(Ok(()))?;
    }
    let Watch { rollout, last_error, .. } = watch;
    let shown = print_rollout(prefix, &rollout, out).and_then(|()| out.flush());
    // The verdict comes first, because a closed pipe counts as success.
    last_error.map_or_else(|| gate_result(prefix, gate, &rollout), Err).and(shown)
}

/// Follows one apply. Behind a balancer, each response may come from another member.
struct Watch<'a> {
    client: &'a Client,
    prefix: &'a Prefix,
    gate: &'a Gate,
    awaited: Option<AppliedManifest>,
    /// The last response that was about that apply. It has no manifest until there is one.
    rollout: Rollout,
    /// Set while the node does not answer.
    last_error: Option<CliError>,
}

impl Watch<'_> {
    async fn read(&self, client: &Client) -> Result<Rollout> {
        client.parse(&client.get(&prefix_path("rollout", self.prefix)).await?)
    }

    /// Keeps a response, unless its node has yet to get the apply.
    fn on_response(&mut self, mut next: Rollout) -> Result {
        let Self { prefix, gate: Gate { sites, .. }, .. } = *self;
        self.last_error = None;
        let Some(found) = &next.manifest else {
            return if self.awaited.is_some() { Ok(()) } else { Err(not_applied(prefix)) };
        };
        let awaited = self.awaited.get_or_insert_with(|| found.clone());
        if found.uuid != awaited.uuid {
            // RFC 3339 times sort as text.
            if found.applied_at < awaited.applied_at {
                return Ok(());
            }
            let (old, new) = (&awaited.label, &found.label);
            return Err(failure(
                "replaced",
                format!("another apply has replaced {old} with {new}"),
            ));
        }
        if let Some(name) = sites.iter().find(|name| !next.sites.iter().any(|it| it.name == **name))
        {
            let message = format!("{name} is not a site that may read {prefix}/");
            return Err(failure("site_not_found", message));
        }
        next.sites.retain(|site| sites.is_empty() || sites.contains(&site.name));
        // This puts shop-9 before shop-10.
        next.sites.sort_by_key(|site| site.name.len());
        self.rollout = next;
        Ok(())
    }

    fn is_undecided(&self) -> bool {
        let rollout = &self.rollout;
        // A very large apply can reach other members in pieces.
        let may_be_arriving = rollout.drift.iter().any(|it| it.kind != "added");
        rollout.manifest.is_none()
            || count_in_state(rollout, "pending") > 0
            || (count_in_state(rollout, "failed") == 0
                && (missing_count(self.gate, rollout) > 0
                    || lacks_running_site(self.gate, rollout)
                    || may_be_arriving))
    }

    /// Reads until the outcome is clear.
    async fn wait(&mut self, is_quiet: bool) -> Result {
        let style = ProgressStyle::with_template("{bar:20} {elapsed:>3}  {wide_msg}");
        let bar = if is_quiet { ProgressBar::hidden() } else { ProgressBar::no_length() };
        let bar =
            bar.with_style(style.map_err(CliError::usage)?).with_finish(ProgressFinish::AndClear);
        let clock = Clock::system();
        let mut pause = POLL;
        while self.is_undecided() {
            let rollout = &self.rollout;
            let drift = rollout.drift.first().map(|it| format!("; drift: {}", describe(it)));
            let line = printable(&(summary(rollout) + &drift.unwrap_or_default()));
            if bar.is_hidden() && !is_quiet && line != bar.message() {
                notice(&line);
            }
            bar.set_length(rollout.sites.len() as u64);
            bar.set_position(confirmed_count(rollout));
            bar.set_message(line);
            sleep(pause).await;
            let began = clock.instant();
            match self.read(&self.client.wait_if_busy(false)).await {
                Ok(next) => self.on_response(next)?,
                Err(error) if error.is_transient() => {
                    self.last_error = Some(error);
                }
                Err(error) => return Err(error),
            }
            pause = (4 * (clock.instant() - began)).clamp(POLL, 10 * POLL);
        }
        Ok(())
    }
}

fn count_in_state(rollout: &Rollout, state: &str) -> u64 {
    rollout.sites.iter().filter(|site| site.state == state).count() as u64
}

fn confirmed_count(rollout: &Rollout) -> u64 {
    count_in_state(rollout, "running") + count_in_state(rollout, "last_ran")
}

/// Whether a site has gone away since the apply was made, which may thus have cut it off.
fn has_fallen_silent(rollout: &Rollout, site: &SiteProgress) -> bool {
    let times = site.last_contact_at.as_ref().zip(rollout.manifest.as_ref());
    site.state == "away" && times.is_some_and(|(heard_at, it)| *heard_at >= it.applied_at)
}

fn has_never_connected(site: &SiteProgress) -> bool {
    site.state == "away" && site.last_contact_at.is_none()
}

/// How many sites have yet to report.
fn missing_count(gate: &Gate, rollout: &Rollout) -> u64 {
    let ignores_away = gate.ignore_away && confirmed_count(rollout) > 0;
    // A site that has never connected has no files to break, but some site has to confirm the apply.
    let ignores_new = gate.sites.is_empty() && !rollout.sites.iter().all(has_never_connected);
    let awaited = (rollout.sites.iter().filter(|site| site.state == "away"))
        .filter(|site| !ignores_new || !has_never_connected(site))
        .filter(|site| !ignores_away || has_fallen_silent(rollout, site));
    count_in_state(rollout, "pending") + awaited.count() as u64
}

/// Whether the gate needs a site that runs the apply right now, and has none.
fn lacks_running_site(gate: &Gate, rollout: &Rollout) -> bool {
    !gate.ignore_away && confirmed_count(rollout) > 0 && count_in_state(rollout, "running") == 0
}

fn label(rollout: &Rollout) -> &str {
    rollout.manifest.as_ref().map_or("", |manifest| &manifest.label)
}

fn gate_result(prefix: &Prefix, gate: &Gate, rollout: &Rollout) -> Result {
    let label = label(rollout);
    Err(match (count_in_state(rollout, "failed"), missing_count(gate, rollout)) {
        _ if rollout.manifest.is_none() => CliError::timed_out("this node to get the apply"),
        _ if !rollout.drift.is_empty() => failure(
            "drift",
            format!("{prefix}/ has drifted from {label}; run `kvs apply` again to repair it"),
        ),
        _ if rollout.sites.is_empty() => failure(
            "no_sites",
            format!(
                "this node knows of no site that may read {prefix}/; add one with `kvs site add`, \
                 or ask a member if this node is a site"
            ),
        ),
        (0, 0) if lacks_running_site(gate, rollout) => failure(
            "none_running",
            format!(
                "no site is running {label}: those that confirmed it are no longer connected. Check \
                 that it has not cut them off, or pass --ignore-away if you expect them to be away"
            ),
        ),
        (0, 0) => return Ok(()),
        (0, sites) if gate.wait.is_some() => CliError::timed_out(&count(sites, "site")),
        (0, sites) => failure("incomplete", format!("still waiting for {}", count(sites, "site"))),
        (sites, _) => {
            failure("rollout_failed", format!("{label} failed on {}", count(sites, "site")))
        }
    })
}

/// Returns e.g. `47 run a1b2c3, 1 failed, 2 are away`.
fn summary(rollout: &Rollout) -> String {
    if rollout.manifest.is_none() {
        return "this node does not have the apply yet".to_owned();
    }
    let running = count_in_state(rollout, "running");
    let verb = if running == 1 { "runs" } else { "run" };
    let mut parts = vec![format!("{running} {verb} {}", label(rollout))];
    for state in ["last_ran", "failed", "pending", "away"] {
        match count_in_state(rollout, state) {
            0 => {}
            sites if state == "last_ran" => parts.push(format!("{sites} last ran it")),
            sites if state == "failed" => parts.push(format!("{sites} failed")),
            1 => parts.push(format!("1 is {state}")),
            sites => parts.push(format!("{sites} are {state}")),
        }
    }
    parts.join(", ")
}

fn describe(Drift { name, kind }: &Drift) -> String {
    let name = quoted(name);
    match kind.as_str() {
        "inconsistent" => {
            "the manifest was edited, or mixes two applies; `kvs apply --dry-run` shows the files"
                .to_owned()
        }
        "missing" => format!("{name} is missing"),
        _ => format!("{name} was {kind}"),
    }
}

fn print_rollout(prefix: &Prefix, rollout: &Rollout, out: &mut Output<'_>) -> Result {
    if out.is_json() {
        return out.json(json!(rollout).to_string().as_bytes());
    }
    let Some(manifest) = &rollout.manifest else { return Ok(()) };
    let when =
        |at: &str| out.relative_time(at).unwrap_or_else(|| format!("at {}", short_time(at, false)));
    let width = rollout.sites.iter().map(|site| site.name.len()).max().unwrap_or_default();
    let straggler = |site: &SiteProgress| {
        let SiteProgress { name, state, reason, last_contact_at, .. } = site;
        let doubt = if has_fallen_silent(rollout, site) {
            ", so this apply may have cut it off"
        } else {
            ""
        };
        let contact = last_contact_at.as_ref().filter(|_| state == "away" || state == "last_ran");
        let contact = contact.map_or_default(|at| format!(" (last seen {}{doubt})", when(at)));
        format!("{name:<width$}  {}{contact}", reason.as_deref().unwrap_or_default())
    };
    let mut groups = vec![("drift", rollout.drift.iter().map(describe).collect::<Vec<_>>())];
    for (state, title) in
        [("failed", "failed"), ("pending", "pending"), ("away", "away"), ("last_ran", "away")]
    {
        groups.push((
            title,
            rollout.sites.iter().filter(|it| it.state == state).map(straggler).collect(),
        ));
    }
    let warned = rollout.sites.iter().filter(|it| it.state == "running" && it.reason.is_some());
    groups.push(("warning", warned.map(straggler).collect()));
    let unwell = rollout.sites.iter().filter(|it| it.state == "running" && it.health == "failing");
    let remark = "runs it, but has another problem, which `kvs site list` shows";
    groups.push(("failing", unwell.map(|it| format!("{:<width$}  {remark}", it.name)).collect()));
    let applied = format!("applied by {} {}", manifest.author, when(&manifest.applied_at));
    out.text_only(&format!("{prefix}/ is at {}, {applied}", manifest.label))?;
    for (state, mut items) in groups {
        if items.len() > NAMED_MAX && !out.is_wide() {
            let more = items.split_off(NAMED_MAX).len();
            items.push(format!("and {more} more (--wide names them)"));
        }
        for item in items {
            // The bar keeps a site's words from posing as a line of ours.
            let mut lines = item.lines().map(printable);
            let first = format!("  {state:<7}  {}", lines.next().unwrap_or_default());
            out.red_if(matches!(state, "drift" | "failed"), &first)?;
            lines.try_for_each(|line| out.line(&format!("           | {line}")))?;
        }
    }
    out.text_only(&summary(rollout))
}
