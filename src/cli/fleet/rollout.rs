//! The `rollout` command, which shows how far an apply has come.

use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{failure, not_applied, parse_prefix};
use crate::client::retry::{retry_after, with_retries};
use crate::client::{Client, prefix_path};
use crate::error::{CliError, Result};
use crate::note;
use crate::output::envelope::short_time;
use crate::output::{Output, printable};
use crate::words::{count, parse_duration};
use kvs_client::api::rollout::{Drift, Rollout, SiteProgress};
use kvs_core::model::Prefix;
use kvs_runtime::clock::Clock;

/// The shortest pause between two requests. A slow response makes it longer.
const POLL: Duration = Duration::from_millis(200);
/// How many keys, and how many sites in each state, are named without `--wide`.
const NAMED_MAX: usize = 20;

const AFTER_HELP: &str = "\
Examples:
  kvs rollout config/nginx                             see how far the last apply has come
  kvs rollout config/nginx --wait 10m --ignore-away    wait for the sites that are connected

Every site that may read the prefix is expected to run `kvs follow`. The exit status is 0 if all of
them run the last apply, and 1 if any has failed or not reported, or if the keys have drifted from
the manifest. Waiting ends early once a site has failed and the other connected ones have reported.

Ask the member that took the apply, since another may not have it yet. The token needs the `read`
scope for the prefix. To show why a site has failed, it must also be able to read that site's keys.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct RolloutArgs {
    /// A prefix that `kvs apply` writes
    #[arg(value_parser = parse_prefix)]
    prefix: Prefix,
    /// Wait up to this long for the sites
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Expect only this site, if others may read the prefix but do not follow it (repeatable)
    #[arg(long = "site", value_name = "NAME", value_delimiter = ',')]
    sites: Vec<String>,
    /// Succeed without the sites that are away, as long as one site runs it
    #[arg(long)]
    ignore_away: bool,
}

pub async fn rollout(client: &Client, args: &RolloutArgs, out: &mut Output<'_>) -> Result {
    let mut rollout = with_retries(false, async || read(client, args).await).await?;
    let mut trouble = None;
    if let Some(most) = args.wait {
        let waiting = wait(client, args, &mut rollout, &mut trouble, out.is_json());
        timeout(most, waiting).await.unwrap_or(Ok(()))?;
    }
    let shown = show(&args.prefix, &rollout, out).and_then(|()| out.flush());
    // The verdict comes first, because a closed pipe counts as success.
    trouble.map_or_else(|| verdict(args, &rollout), Err).and(shown)
}

async fn read(client: &Client, RolloutArgs { prefix, sites, .. }: &RolloutArgs) -> Result<Rollout> {
    let mut rollout: Rollout = client.parse(&client.get(&prefix_path("rollout", prefix)).await?)?;
    if rollout.manifest.is_none() {
        return Err(not_applied(prefix));
    }
    if let Some(name) = sites.iter().find(|name| !rollout.sites.iter().any(|it| it.name == **name))
    {
        return Err(failure(
            "site_not_found",
            format!("{name} is not a site that may read {prefix}/"),
        ));
    }
    rollout.sites.retain(|site| sites.is_empty() || sites.contains(&site.name));
    // This puts shop-9 before shop-10.
    rollout.sites.sort_by_key(|site| site.name.len());
    Ok(rollout)
}

/// Updates `rollout` until its outcome is clear. `trouble` is set while the node does not answer.
async fn wait(
    client: &Client,
    args: &RolloutArgs,
    rollout: &mut Rollout,
    trouble: &mut Option<CliError>,
    is_quiet: bool,
) -> Result {
    let style = ProgressStyle::with_template("{bar:20} {elapsed:>3}  {wide_msg}");
    let bar = if is_quiet { ProgressBar::hidden() } else { ProgressBar::no_length() };
    let bar = bar.with_style(style.map_err(CliError::usage)?).with_finish(ProgressFinish::AndClear);
    let clock = Clock::system();
    let mut pause = POLL;
    while number(rollout, "pending") > 0
        || (number(rollout, "failed") == 0 && missing(args, rollout) > 0)
    {
        let drift = rollout.drift.first().map(|it| format!("; drift: {}", describe(it)));
        let line = printable(&(summary(rollout) + &drift.unwrap_or_default()));
        if bar.is_hidden() && !is_quiet && line != bar.message() {
            note(&line);
        }
        bar.set_length(rollout.sites.len() as u64);
        bar.set_position(number(rollout, "running"));
        bar.set_message(line);
        sleep(pause).await;
        let began = clock.instant();
        let uuid = |it: &Rollout| it.manifest.as_ref().map(|manifest| manifest.uuid);
        match read(client, args).await {
            Ok(next) if uuid(&next) != uuid(rollout) => {
                let (old, new) = (label(rollout), label(&next));
                return Err(failure(
                    "replaced",
                    format!("another apply has replaced {old} with {new}"),
                ));
            }
            Ok(next) => (*rollout, *trouble) = (next, None),
            Err(error) if retry_after(&error, true, POLL).is_some() => *trouble = Some(error),
            Err(error) => return Err(error),
        }
        pause = (4 * (clock.instant() - began)).clamp(POLL, 10 * POLL);
    }
    Ok(())
}

fn number(rollout: &Rollout, state: &str) -> u64 {
    rollout.sites.iter().filter(|site| site.state == state).count() as u64
}

/// How many sites have yet to report.
fn missing(args: &RolloutArgs, rollout: &Rollout) -> u64 {
    let is_excused = args.ignore_away && number(rollout, "running") > 0;
    number(rollout, "pending") + if is_excused { 0 } else { number(rollout, "away") }
}

fn label(rollout: &Rollout) -> &str {
    rollout.manifest.as_ref().map_or("", |manifest| &manifest.label)
}

fn verdict(args: &RolloutArgs, rollout: &Rollout) -> Result {
    let (prefix, label) = (&args.prefix, label(rollout));
    Err(match (number(rollout, "failed"), missing(args, rollout)) {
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
        (0, 0) => return Ok(()),
        (0, sites) if args.wait.is_some() => CliError::timed_out(&count(sites, "site")),
        (0, sites) => failure("incomplete", format!("still waiting for {}", count(sites, "site"))),
        (sites, _) => {
            failure("rollout_failed", format!("{label} failed on {}", count(sites, "site")))
        }
    })
}

/// Returns e.g. `47 run a1b2c3, 1 failed, 2 are away`.
fn summary(rollout: &Rollout) -> String {
    let running = number(rollout, "running");
    let verb = if running == 1 { "runs" } else { "run" };
    let mut parts = vec![format!("{running} {verb} {}", label(rollout))];
    for state in ["failed", "pending", "away"] {
        match number(rollout, state) {
            0 => {}
            sites if state == "failed" => parts.push(format!("{sites} failed")),
            1 => parts.push(format!("1 is {state}")),
            sites => parts.push(format!("{sites} are {state}")),
        }
    }
    parts.join(", ")
}

fn describe(Drift { name, kind }: &Drift) -> String {
    match kind.as_str() {
        "inconsistent" => {
            "the manifest was edited, or mixes two applies; `kvs apply --dry-run` shows the files"
                .to_owned()
        }
        "missing" => format!("{name} is missing"),
        _ => format!("{name} was {kind}"),
    }
}

fn show(prefix: &Prefix, rollout: &Rollout, out: &mut Output<'_>) -> Result {
    let Some(manifest) = rollout.manifest.as_ref().filter(|_| !out.is_json()) else {
        return out.json(json!(rollout).to_string().as_bytes());
    };
    let when =
        |at: &str| out.relative_time(at).unwrap_or_else(|| format!("at {}", short_time(at, false)));
    let width = rollout.sites.iter().map(|site| site.name.len()).max().unwrap_or_default();
    let straggler = |SiteProgress { name, state, reason, last_contact_at }: &SiteProgress| {
        let contact = last_contact_at.as_ref().filter(|_| state == "away");
        let contact = contact.map(|at| format!(" (last seen {})", when(at))).unwrap_or_default();
        format!("{name:<width$}  {}{contact}", reason.as_deref().unwrap_or_default())
    };
    let mut groups = vec![("drift", rollout.drift.iter().map(describe).collect::<Vec<_>>())];
    for state in ["failed", "pending", "away"] {
        groups.push((
            state,
            rollout.sites.iter().filter(|it| it.state == state).map(straggler).collect(),
        ));
    }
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
