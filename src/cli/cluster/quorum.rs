//! The `quorum` command, which shows and changes the voters.

use clap::{Args, Subcommand};
use reqwest::Method;
use serde_json::json;

use crate::client::{Client, LONG_TIMEOUT, NodeRequest};
use crate::error::Result;
use crate::output::{Grid, Output, printable};
use crate::words::api_name;
use kvs_client::api::code::Code;
use kvs_client::api::request::QuorumBody;
use kvs_client::api::{QuorumStatus, VoterState};

const AFTER_HELP: &str = "\
Examples:
  kvs quorum                    show the voters and whether they have a majority
  kvs quorum init n1,n2,n3      name the voters of a new cluster
  kvs quorum set n1,n2,n4       replace n3 with n4

A majority of the voters decides each key under strong/. Three voters survive the loss of one, and
five the loss of two. A voter that was emptied or restored regains its vote by itself, as long
as the others have a majority.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct QuorumCommand {
    #[command(subcommand)]
    change: Option<VotersCommand>,
}

#[derive(Debug, Subcommand)]
enum VotersCommand {
    /// Change the voters, and wait until all of them vote
    ///
    /// All new voters and a majority of the old ones must be running.
    Set(Names),
    /// Choose the first voters of a new cluster
    ///
    /// All voters must be running. This is refused if the cluster has a quorum with other voters.
    Init(Founding),
    /// Start over after a majority of the voters has lost its data for good
    ///
    /// Each strong key continues from the newest version that the node at --url or its peers have.
    /// Writes that none of these nodes has are lost. Make sure that the lost voters cannot come
    /// back with their old data before they have seen the new quorum.
    Recover(Founding),
}

#[derive(Debug, Args)]
struct Founding {
    #[command(flatten)]
    names: Names,
    /// Proceed even if the node cannot see a majority of the members, or the old voters still
    /// answer
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct Names {
    /// The names of 1 to 5 nodes, e.g. `n1,n2,n3`
    #[arg(value_name = "NAME,...", value_delimiter = ',', required = true)]
    voters: Vec<String>,
}

pub(crate) async fn quorum(
    client: &Client,
    command: QuorumCommand,
    out: &mut Output<'_>,
) -> Result {
    let change = command.change.map(|change| {
        let init = matches!(change, VotersCommand::Init(_));
        let recover = matches!(change, VotersCommand::Recover(_));
        let (Names { voters }, force) = match change {
            VotersCommand::Set(names) => (names, false),
            VotersCommand::Init(it) | VotersCommand::Recover(it) => (it.names, it.force),
        };
        QuorumBody { voters, init, recover, force }
    });
    let body = match change {
        None => client.get("/quorum").await?,
        Some(change) => {
            let request =
                NodeRequest::write(Method::PUT, "/quorum").body(json!(change).to_string());
            client.fetch(request, LONG_TIMEOUT).await?
        }
    };
    let status: QuorumStatus = client.parse(&body)?;
    if out.is_json() {
        return out.json(&body);
    }
    let rows = status.voters.iter().map(|it| vec![printable(&it.name), api_name(it.state)]);
    out.table(&mut Grid::new(&["VOTER", "STATE"]), &rows.collect::<Vec<_>>())?;
    let QuorumStatus { generation, epoch, .. } = status;
    let verdict = availability_label(&status);
    let counts = describe_votes(&status);
    let line = format!("{verdict} ({counts}, generation {generation}, epoch {epoch})");
    out.red_if(!is_available(&status), &line)
}

fn is_available(status: &QuorumStatus) -> bool {
    2 * status.voting() > status.voters.len() && !status.votes_lost
}

fn availability_label(status: &QuorumStatus) -> &'static str {
    let unfit = status.voters.iter().filter(|voter| voter.state == VoterState::Unfit).count();
    match status {
        QuorumStatus { epoch: 0, .. } => {
            "being founded: if that was interrupted, repeat `kvs quorum init` or `recover`"
        }
        QuorumStatus { votes_lost: true, .. } => {
            "votes were lost: see \"Votes were lost\" in deploy/docs/RUNBOOKS.md"
        }
        _ if is_available(status) => "strong keys are available",
        _ if 2 * (status.voting() + unfit) > status.voters.len() => {
            "strong requests may fail: run `kvs status` on the unfit voters"
        }
        _ => {
            "no majority: start or reconnect the absent voters, and run `kvs status` on unfit ones"
        }
    }
}

fn describe_votes(status: &QuorumStatus) -> String {
    format!("{} of {} voting", status.voting(), status.voters.len())
}

async fn fetch_status(client: &Client) -> Result<QuorumStatus> {
    client.parse(&client.get("/quorum").await?)
}

/// Returns the line for `kvs status`, and whether it reports a failure.
pub(crate) async fn summary(client: &Client) -> (String, bool) {
    let status = match fetch_status(client).await {
        Ok(status) => status,
        Err(error) if error.is(Code::FeatureDisabled) => {
            return ("none yet; strong keys need `kvs quorum init`".to_owned(), false);
        }
        Err(error) => return (format!("unknown: {error}"), true),
    };
    let missing = status.voters.iter().filter(|voter| voter.state != VoterState::Voting);
    let missing: Vec<_> = missing.map(|voter| voter.name.as_str()).collect();
    let without =
        if missing.is_empty() { String::new() } else { format!(", not {}", missing.join(", ")) };
    (
        format!("{} ({}{without})", availability_label(&status), describe_votes(&status)),
        !is_available(&status),
    )
}

/// Returns a warning for an operator who retires the node `name`, if that is a voter.
pub(crate) async fn retirement_warning(client: &Client, name: &str) -> Option<String> {
    let mut status = fetch_status(client).await.ok()?;
    status.voters.iter_mut().find(|voter| voter.name == name)?.state = VoterState::Absent;
    let outlook = match status.voting().checked_sub(status.voters.len() / 2 + 1) {
        None => "have no majority",
        Some(0) => "stop if one more fails",
        Some(_) => "survive fewer failures",
    };
    Some(format!(
        "{name} is still one of the voters; with {}, strong keys {outlook}. Replace it with `kvs \
         quorum set`",
        describe_votes(&status)
    ))
}

/// Returns a reason if the strong keys work now and would stop without the node `name`. With fewer
/// than three voters, that cannot be avoided.
pub(crate) async fn why_needed(client: &Client, name: &str) -> Result<Option<String>> {
    let status = match fetch_status(client).await {
        Err(error) if error.is(Code::FeatureDisabled) => return Ok(None),
        status => status?,
    };
    let votes = status.voters.iter().any(|it| it.name == name && it.state == VoterState::Voting);
    let all = status.voters.len();
    Ok((votes && all >= 3 && status.voting() == all / 2 + 1).then(|| {
        format!(
            "without {name}, the strong keys would have no majority ({}); start the missing \
             voter, or replace it with `kvs quorum set`",
            describe_votes(&status)
        )
    }))
}
