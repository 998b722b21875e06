//! The `complete` command, which says whether the sites' writes have all arrived.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::listing::PrefixArg;
use crate::client::Client;
use crate::error::{CliError, Result};
use crate::output::envelope::{or_dash, short_time};
use crate::output::{Grid, Output};
use crate::words::{count, parse_duration, parse_time};
use kvs_client::api::log::{Completeness, SiteBehind};
use kvs_core::model::Timestamp;
use kvs_runtime::clock::Clock;

const AFTER_HELP: &str = "\
Examples:
  kvs complete sales --wait 1m                       wait for everything up to now
  kvs complete sales --until 2027-01-05 --wait 1h    wait for all of 4 January
  kvs complete sales --until '2027-01-04 18:00'
  kvs complete sales --until 2h                      up to two hours ago

The answer is about the member that you ask, and about the sites that may write under the prefix.
The exit status is 0 if the member has all of their writes from before that time. Otherwise it is 1,
and the output lists the sites that are behind. It also lists, as `member`, each other member that
this one has not synced with since that time, because only that member may have some of the writes.
It is an error if no site may write under the prefix.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Complete {
    #[command(flatten)]
    under: PrefixArg,
    /// A date and time, or a duration ago such as `2h`. A date alone means 00:00 on that day. Times
    /// without an offset are in this machine's time zone [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Wait up to this long for the answer to be yes. Without this, even a connected site is usually a
    /// few seconds behind
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
}

pub(crate) async fn complete(client: &Client, args: &Complete, out: &mut Output<'_>) -> Result {
    let asked =
        client.nodes.complete(&args.under.prefix, args.until, args.wait.unwrap_or_default());
    let answer = asked.await.map_err(|error| client.explain_for_each_node(error))?;
    let Completeness { complete, until, sites, behind } = &answer;
    let (until, all) = (short_time(until, out.is_wide()), count(*sites as u64, "site"));
    let printed = if out.is_json() {
        out.json(json!(answer).to_string().as_bytes())
    } else if *complete {
        out.text_only(&format!("complete until {until} ({all})"))
    } else {
        print_behind(behind, out)
    };
    // The verdict comes first, because a closed pipe counts as success.
    if *complete {
        return printed;
    }
    let message = format!("not complete until {until}: {}", describe_wait(&answer));
    Err(CliError::Failed { code: "not_complete", message })
}

fn describe_wait(Completeness { until, sites, behind, .. }: &Completeness) -> String {
    let members = behind.iter().filter(|it| it.state == "member").count();
    let of_sites = format!("{} of {}", behind.len() - members, count(*sites as u64, "site"));
    let of_members = format!("a sync with {}", count(members as u64, "member"));
    if behind.is_empty() || Timestamp::from_rfc3339(until) > Some(Clock::system().now()) {
        "that time is in the future".to_owned()
    } else if members == 0 {
        format!("waiting for {of_sites}")
    } else if *sites == 0 {
        format!("no known site may write under this prefix; waiting for {of_members}")
    } else if members == behind.len() {
        format!("waiting for {of_members}")
    } else {
        format!("waiting for {of_sites}, and for {of_members}")
    }
}

fn print_behind(sites: &[SiteBehind], out: &mut Output<'_>) -> Result {
    if sites.is_empty() {
        return Ok(());
    }
    let row = |site: &SiteBehind| {
        let problem = "writes may be lost; see `kvs site list`";
        vec![
            site.name.clone(),
            site.state.clone(),
            short_time(&or_dash(site.complete_until.as_ref()), out.is_wide()),
            or_dash(site.unsent),
            or_dash(site.may_have_lost.then_some(problem)),
        ]
    };
    let rows: Vec<_> = sites.iter().map(row).collect();
    let mut grid = Grid::new(&["NAME", "STATE", "COMPLETE", "UNSENT", "PROBLEM"])
        .show_columns_if(sites.iter().any(|site| site.may_have_lost), &["PROBLEM"])
        .right_align(&["UNSENT"])
        .never_truncate(&["NAME", "STATE", "COMPLETE"]);
    out.table(&mut grid, &rows)
}
