//! What `status` tells where a node or its cluster needs somebody.

use std::time::Duration;

use serde::Deserialize;

use super::{Cluster, Member, reported_at};
use crate::cli::envelope::short_time;
use crate::cli::words::count;
use crate::model::Timestamp;
use crate::model::member::RENEW_BEFORE;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Certificate {
    door: String,
    expires_at: Option<String>,
    authorities: Vec<String>,
    error: Option<String>,
}

/// Names the members that `converged` does not cover, as in `; down: n3, n4`.
pub(super) fn not_compared(cluster: &Cluster) -> String {
    let group = |state| {
        let members = cluster.members.iter().filter(|m| m.state.as_deref() == Some(state));
        let names: Vec<_> = members.map(Member::label).collect();
        (!names.is_empty()).then(|| format!("; {state}: {}", names.join(", ")))
    };
    ["suspect", "down", "stopped"].into_iter().filter_map(group).collect()
}

/// A line for each member that is down or stopped: since when, and how much it has missed.
pub(super) fn absent(cluster: &Cluster) -> impl Iterator<Item = (&'static str, String)> {
    cluster.members.iter().filter_map(|member| {
        let state = ["down", "stopped"].into_iter().find(|s| member.state.as_deref() == Some(s))?;
        let since = member.since.as_ref().map(|at| format!(" since {}", short_time(at, false)));
        let unseen = member.unseen.filter(|writes| *writes > 0);
        let unseen = unseen.map(|n| format!("; has not seen {} of this node", count(n, "write")));
        Some((state, [Some(member.label()), since, unseen].into_iter().flatten().collect()))
    })
}

/// What keeps the node from being a member like others, one line each.
pub(super) fn troubles(cluster: &Cluster, id: &str) -> Vec<(&'static str, String)> {
    let node = &cluster.node;
    let mut lines = Vec::new();
    if node.syncing {
        let waits = Some(&node.waits_for).filter(|words| !words.is_empty());
        let words = waits.map_or_else(|| "for its first data".to_owned(), Clone::clone);
        lines.push(("syncing", format!("yes, waits: {words}")));
    }
    lines.extend(node.clock_error.clone().map(|words| ("not ready", words)));
    let running = |member: &&Member| matches!(member.state.as_deref(), Some("alive" | "suspect"));
    let others = || cluster.members.iter().filter(|member| member.id != id).filter(running);
    for member in others() {
        if let Some(error) = &member.error {
            lines.push(("no sync with", format!("{}: {error}", member.label())));
        }
    }
    if others().next().is_none() && !node.seeds.is_empty() {
        let silent = node
            .seeds
            .iter()
            .filter_map(|seed| seed.error.as_ref().map(|error| format!("{} ({error})", seed.seed)));
        let silent: Vec<_> = silent.collect();
        let (answers, all) = (node.seeds.len() - silent.len(), node.seeds.len());
        let answer = if answers == 0 {
            format!("none of {all} seeds answers: {}", silent.join(", "))
        } else {
            format!("{answers} of {all} seeds answer")
        };
        lines.push(("seeds", format!("alone; {answer}")));
    }
    lines
        .extend(Some(("gossip key", node.gossip_key.clone())).filter(|(_, text)| !text.is_empty()));
    let now = reported_at(&cluster.members, id);
    for certificate in &node.certificates {
        if certificate.authorities.len() > 1 {
            // a rotation is under way: the next step is due once every node shows the new one
            lines.push(("authorities", certificate.authorities.join(", ")));
        }
        let (door, at) = (&certificate.door, certificate.expires_at.as_deref());
        if let Some(error) = &certificate.error {
            let words = format!("{door}: the new files are not in use: {error}");
            lines.push(("certificate", words));
        }
        let left = at.and_then(Timestamp::from_rfc3339).zip(now).map(|(at, now)| at.since(now));
        let words = match (at, left) {
            (Some(at), Some(Duration::ZERO)) => format!("{door}: expired at {at}"),
            (Some(at), Some(left)) if left < RENEW_BEFORE => format!("{door}: expires at {at}"),
            _ => continue,
        };
        lines.push(("certificate", words));
    }
    lines
}
