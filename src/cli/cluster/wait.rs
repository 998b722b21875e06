//! The `cluster wait` command, with which deployment scripts check each step.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use reqwest::Method;

use super::quorum;
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT};
use crate::error::{CliError, Result};
use crate::offline::files;
use crate::words::parse_duration;
use kvs_client::api::{Cluster, Health, Sessions};
use kvs_runtime::certificate::{describe, describe_all};
use kvs_runtime::clock::Clock;
use kvs_server::ops::PublicKeys;

const PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// The members that the node must sync with. Its own name is ignored
    #[arg(value_name = "NAME", group = "goal")]
    names: Vec<String>,
    /// Instead, wait until a majority of the voters would still be available without this node
    #[arg(long, group = "goal")]
    restartable: bool,
    /// Instead, wait until the node uses the `ca.pem`, `node.pem` and `keys/` in this directory
    #[arg(long, value_name = "DIR", group = "goal")]
    certificates: Option<PathBuf>,
    /// Instead, wait until a rotation of the gossip key has finished
    #[arg(long, group = "goal")]
    gossip_key: bool,
    /// How long to keep trying. An attempt that has begun is always finished
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
}

pub(crate) async fn wait(client: &Client, wait: &Wait) -> Result {
    let clock = Clock::system();
    let began = clock.instant();
    loop {
        let checked = match unmet_conditions(client, wait).await {
            Ok(found) if found.is_empty() => return Ok(()),
            Ok(found) => CliError::Failed { code: "time_is_over", message: found.join("; ") },
            Err(error) => error,
        };
        if checked.exit_code() == 2 || clock.instant() - began >= wait.timeout {
            return Err(checked);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn unmet_conditions(client: &Client, wait: &Wait) -> Result<Vec<String>> {
    let cluster: Cluster = client.parse(&client.get_from_this_node("/cluster").await?)?;
    if wait.restartable {
        Ok(Vec::from_iter(quorum::why_needed(client, &cluster.node.member.name).await?))
    } else if let Some(dir) = &wait.certificates {
        stale_certificates(&cluster, dir)
    } else if wait.gossip_key {
        Ok(Vec::from_iter(Some(cluster.node.gossip_key).filter(|text| !text.is_empty())))
    } else {
        let health: Health = client.parse(&client.get_from_this_node("/health/ready").await?)?;
        if let Some(unready) = health.unready {
            return Ok(vec![unready.detail]);
        }
        unsynced_members(client, &cluster, wait).await
    }
}

/// Runs sessions, because fingerprints rarely match while clients are writing.
async fn unsynced_members(client: &Client, cluster: &Cluster, wait: &Wait) -> Result<Vec<String>> {
    let request = NodeRequest::for_this_node(Method::POST, "/cluster/sync");
    let body = client.fetch(request, wait.timeout.max(RESPONSE_TIMEOUT)).await?;
    let Sessions { peers } = client.parse(&body)?;
    let own = &cluster.node.member.name;
    let obstacle = |name: &String| {
        let has_name = |id| cluster.members.iter().any(|it| it.id == id && it.name == *name);
        let why = match peers.iter().find(|session| has_name(session.id.uuid())) {
            Some(session) => session.error.as_deref()?,
            None => "no answer (is it running, and are both UDP ports open?)",
        };
        Some(format!("{own} cannot sync with {name}: {why}"))
    };
    Ok(wait.names.iter().filter(|name| *name != own).filter_map(obstacle).collect())
}

fn stale_certificates(cluster: &Cluster, dir: &Path) -> Result<Vec<String>> {
    let own = describe(&files::read(&dir.join("node.pem"))?).map_err(CliError::usage)?;
    let trusted = describe_all(&files::read(&dir.join("ca.pem"))?).map_err(CliError::usage)?;
    let subjects: Vec<_> = trusted.into_iter().map(|ca| ca.subject).collect();
    let mut stale = Vec::new();
    for used in &cluster.node.certificates {
        if used.expires_at != own.not_after || (used.door == "peer" && used.authorities != subjects)
        {
            let why = used.error.as_deref().unwrap_or("it has not reloaded them");
            stale.push(format!("the node is not using the new {} certificates: {why}", used.door));
        }
    }
    if let Some(tokens) = &cluster.node.tokens
        && tokens.keys
            != PublicKeys::read(&dir.join("keys")).map_err(CliError::usage)?.thumbprints()
    {
        stale.push("the node is not using the new public keys for tokens".to_owned());
    }
    Ok(stale)
}
