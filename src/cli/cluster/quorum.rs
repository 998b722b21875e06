//! The `quorum` command, which shows and changes the voters.

use clap::{Args, Subcommand};
use reqwest::Method;
use serde_json::json;

use crate::api::request::QuorumBody;
use crate::api::{QuorumStatus, VoterState};
use crate::cli::client::{Client, LONG_TIMEOUT};
use crate::cli::error::Result;
use crate::cli::output::{Grid, Output, printable};

const AFTER_HELP: &str = "\
Examples:
  kvs quorum                    show the voters and whether they have a majority
  kvs quorum set n1,n2,n4       replace n3 with n4

A majority of the voters decides each key under strong/. Three voters survive the loss of one, and
five the loss of two. A voter that was emptied or restored regains its vote by itself, as long
as the others have a majority.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct QuorumCommand {
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Change the voters, and wait until all of them vote
    ///
    /// All new voters and a majority of the old ones must be running.
    Set(Names),
    /// Start over after a majority of the voters has lost its data for good
    ///
    /// The strong keys continue from the copy on the node at --url, which first syncs with its
    /// peers, or waits up to a minute for them to be marked as down. Writes that none of them has
    /// are lost. Make sure that the lost voters cannot come back with their old data before they
    /// have seen the new quorum.
    Recover(Names),
}

#[derive(Debug, Args)]
struct Names {
    /// The names of 1 to 5 nodes, e.g. `n1,n2,n3`
    #[arg(value_name = "NAME,...", value_delimiter = ',', required = true)]
    voters: Vec<String>,
}

pub async fn quorum(client: &Client, command: QuorumCommand, out: &mut Output<'_>) -> Result {
    let change = match command.change {
        None => None,
        Some(Change::Set(Names { voters })) => Some(QuorumBody { voters, recover: false }),
        Some(Change::Recover(Names { voters })) => Some(QuorumBody { voters, recover: true }),
    };
    let body = match change {
        None => client.get("/quorum").await?,
        Some(change) => {
            let request = client.request(Method::PUT, "/quorum").body(json!(change).to_string());
            client.fetch(request, LONG_TIMEOUT).await?
        }
    };
    let status: QuorumStatus = client.parse(&body)?;
    if out.is_json() {
        return out.json(&body);
    }
    let rows = status.voters.iter().map(|voter| {
        let state = match voter.state {
            VoterState::Voting => "voting",
            VoterState::Fetching => "fetching",
            VoterState::Absent => "absent",
        };
        vec![printable(&voter.name), state.to_owned()]
    });
    out.table(&mut Grid::new(&["VOTER", "STATE"]), &rows.collect::<Vec<_>>())?;
    let has_majority = 2 * status.voting() > status.voters.len();
    let QuorumStatus { generation, epoch, voters } = &status;
    let verdict = match (epoch, has_majority) {
        (0, _) => "not founded yet: all voters must be running, with the same quorum.voters",
        (_, true) => "strong keys are available",
        (_, false) => "no majority: start the absent voters or, if their data is gone, recover",
    };
    let counts = format!("{} of {} voting", status.voting(), voters.len());
    out.red_if(
        !has_majority,
        &format!("{verdict} ({counts}, generation {generation}, epoch {epoch})"),
    )
}
