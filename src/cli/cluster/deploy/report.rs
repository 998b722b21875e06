//! What `status`, a finished `up` and a rotation tell the operator.

use std::collections::BTreeSet;
use std::time::Duration;

use super::checks::{self, Host, Objection};
use super::facts::Facts;
use super::keys::Keys;
use super::step::Step;
use super::{Situation, absolute, shell_quote};
use crate::cluster::inventory::Node;
use kvs_core::model::duration;
use kvs_core::model::member::{REPLACE_CA_ADVICE, REPLACE_CA_BEFORE};
use kvs_runtime::clock::Clock;

const FIRST_TOKEN_LIFETIME: Duration = Duration::from_secs(12 * 3600);

fn row([node, address, service, version, revision, keys, state]: [&str; 7]) -> Step {
    Step::Say(format!(
        "{node:<12} {address:<16} {service:<9} {version:<9} {revision:<8} {keys:<10} {state}"
    ))
}

/// Returns a line that goes below a node's row.
fn below_row(text: &str) -> Step {
    Step::Say(format!("{:<12} {text}", ""))
}

pub(super) fn status(situation: &Situation, keys: &Keys) -> Vec<Step> {
    let mut steps =
        vec![row(["node", "address", "service", "version", "revision", "keys", "state"])];
    let mut troubled = Vec::new();
    // A node cannot know of a removal, and would advise giving that host a certificate.
    let is_about_removed_host = |warning: &str| {
        let peer = warning.strip_prefix("no sync with: ").and_then(|it| it.split_once(':'));
        peer.is_some_and(|(name, _)| checks::stays_removed(situation, keys, name))
    };
    for node in &situation.inventory.nodes {
        let Node { name, address, .. } = node;
        let facts = match situation.facts.get(name) {
            Some(Ok(facts)) => facts,
            other => {
                let why = other.and_then(|it| it.as_ref().err()).map_or("", String::as_str);
                steps.push(row([name, address, "unreached", "-", "-", "-", why]));
                steps.push(below_row(&checks::missing_node_advice(situation, keys, name)));
                troubled.push(name.as_str());
                continue;
            }
        };
        let host = Host::new(node, facts, keys);
        let mut notes = host.objection(situation, keys).map_or_default(Objection::lines);
        // The option only has an effect on a command that changes the host.
        for note in &mut notes {
            *note = note.replace("add --overwrite", "run: deploy/cluster.sh up --overwrite");
        }
        let found = host.credentials();
        if notes.is_empty() && found.keys().ne(keys.credentials_for(name).keys()) {
            notes.push(format!(
                "has older credentials than {}; run: deploy/cluster.sh up",
                keys.place
            ));
        }
        // The host has tried only its own address, not a public one or a balancer's.
        let mut names = node.certificate_hosts(&situation.inventory.balancers).into_iter();
        if let Some(lacking) = names.find(|it| notes.is_empty() && !keys.covers(name, it)) {
            notes.push(format!("has no certificate for {lacking}; run: deploy/cluster.sh up"));
        }
        if notes.is_empty() && facts.node.is_none() {
            notes.push(format!(
                "to see why, use `deploy/cluster.sh logs {name}`; then run: deploy/cluster.sh up"
            ));
        }
        let state = match &facts.node {
            None if facts.is_active => "not answering".to_owned(),
            None => "not running".to_owned(),
            Some(_) if facts.failures.is_empty() => "ready and in sync".to_owned(),
            Some(_) => facts.failures.join("; "),
        };
        if !facts.failures.is_empty() || !notes.is_empty() {
            troubled.push(name);
        }
        let service = if facts.is_active { "active" } else { "inactive" };
        let version = facts.node.as_ref().map_or("-", |node| &node.version);
        let count = facts.node.as_ref().map_or("-".to_owned(), |node| node.keys.to_string());
        let revision = host.record.ledger.revision.to_string();
        steps.push(row([name, address, service, version, &revision, &count, &state]));
        let warnings = facts.node.iter().flat_map(|node| &node.warnings);
        notes.extend(warnings.filter(|it| !is_about_removed_host(it)).cloned());
        steps.extend(notes.iter().map(|note| below_row(note)));
    }
    steps.extend(
        unfinished_rotation(keys)
            .into_iter()
            .chain(voter_warnings(situation, keys))
            .map(Step::Warn),
    );
    let unlisted = checks::unlisted_members(situation, keys);
    for name in &unlisted {
        let (state, advice) = if checks::stays_removed(situation, keys, name) {
            ("removed, but the nodes still list it", still_listed_advice(keys, name))
        } else {
            (
                "a member, but not in the inventory",
                format!("Add its line. {}", checks::removal_advice(name)),
            )
        };
        steps.push(row([name, "-", "-", "-", "-", "-", state]));
        steps.push(below_row(&advice));
        troubled.push(name);
    }
    if !troubled.is_empty() {
        steps.push(Step::Fail(format!("something is wrong with {}", troubled.join(", "))));
    }
    steps
}

fn still_listed_advice(keys: &Keys, name: &str) -> String {
    let lock_out = if keys.ledger.removed_but_trusted().contains(name) {
        "rotate-certs, and then with rotate-gossip-key"
    } else {
        "rotate-gossip-key, because rotate-certs has only stopped it from syncing"
    };
    format!("If it is still running, lock it out with {lock_out}. Then run: deploy/cluster.sh up")
}

/// Names a lockout or a rotation that has yet to be completed.
pub(super) fn unfinished_rotation(keys: &Keys) -> Option<String> {
    let what = match keys.stolen().as_slice() {
        [] if keys.is_rotating() => "the CA has only partly been replaced".to_owned(),
        [] => return None,
        stolen => format!("the keys of {} still work", stolen.join(", ")),
    };
    Some(format!("{what}; run: deploy/cluster.sh rotate-certs"))
}

/// Names the voters that are not in the inventory, and says if there could be more.
fn voter_warnings(situation: &Situation, keys: &Keys) -> Vec<String> {
    let known = situation.facts.values().flatten().filter_map(|facts| facts.quorum.known());
    let Some(status) = known.max_by_key(|it| (it.generation, it.epoch)) else { return vec![] };
    let inventory = &situation.inventory;
    let gone =
        status.voters.iter().map(|it| &it.name).filter(|name| inventory.node(name).is_none());
    let mut lines: Vec<_> =
        gone.map(|it| format!("{it} is still a voter; run: deploy/cluster.sh up")).collect();
    if inventory.nodes.len() >= 3 && status.voters.len() < 3 {
        lines.push("strong keys stop if one voter fails; run: deploy/cluster.sh up".to_owned());
    } else if let Some(wanted) = keys.ledger.voters
        && (status.voters.len() + 1..=inventory.nodes.len()).contains(&wanted)
    {
        lines.push(format!(
            "there are fewer voters than the earlier {wanted}; run: deploy/cluster.sh up"
        ));
    }
    lines
}

/// Lists the names that the certificates have kept from earlier inventories.
pub(super) fn old_names(situation: &Situation, keys: &Keys) -> Vec<Step> {
    let inventory = &situation.inventory;
    let line = |node: &Node| {
        let names = keys.old_names(node, &inventory.balancers).join(", ");
        let text = format!("keep {names} in its certificate, until renew-certs --drop-old-names");
        (!names.is_empty()).then(|| Step::Detail { node: node.name.clone(), text })
    };
    inventory.nodes.iter().filter_map(line).collect()
}

/// Lists what outlasts a rotation. It merges all answers, because a member may be cut off.
pub(super) fn access_report(situation: &Situation, keys: &Keys) -> Vec<Step> {
    let mut lines = vec![
        "A rotation does not undo what a thief has set up. After a leak, check this list, as in \
         \"Credentials are compromised\" in deploy/docs/RUNBOOKS.md:"
            .to_owned(),
    ];
    let mut list = |label: &str, items: &dyn Fn(&Facts) -> Option<Vec<String>>| {
        let answers: Vec<_> = situation.facts.values().flatten().filter_map(items).collect();
        let mut all: BTreeSet<_> = answers.iter().flatten().map(String::as_str).collect();
        if all.is_empty() {
            all.insert(if answers.is_empty() { "unknown, so check by hand" } else { "none" });
        }
        lines.extend(all.iter().map(|item| format!("{label:<12} {item}")));
    };
    list("site", &|facts| {
        let sites = facts.sites.as_ref()?.iter();
        Some(sites.map(|site| format!("{} ({})", site.name, site.access)).collect())
    });
    list("voters", &|facts| {
        let voters = facts.quorum.known()?.voters.iter().map(|voter| voter.name.as_str());
        Some(vec![voters.collect::<Vec<_>>().join(", ")])
    });
    list("applied", &|facts| facts.applied.clone());
    for (name, why) in
        situation.facts.iter().filter_map(|(name, it)| Some((name, it.as_ref().err()?)))
    {
        lines.push(format!("{name:<12} cannot be reached, and may know of more: {why}"));
    }
    let warnings = unfinished_rotation(keys).map(Step::Warn);
    lines.into_iter().map(Step::Say).chain(warnings).collect()
}

pub(super) fn ca_warning(keys: &Keys, clock: &Clock) -> Option<Step> {
    let end = keys.ca_expiry().filter(|end| end.since(clock.now()) < REPLACE_CA_BEFORE)?;
    Some(Step::Warn(format!("the CA expires on {:.10}; {REPLACE_CA_ADVICE}", end.rfc3339())))
}

/// Returns the commands for a first request, which can be pasted into a shell.
pub(super) fn example_commands(situation: &Situation, keys: &Keys, clock: &Clock) -> Vec<Step> {
    let Situation { order, inventory, .. } = situation;
    let mut signers = keys.token_keys().map(|name| format!("{name}.key"));
    let Some(signer) = signers.find(|file| keys.files.contains_key(file)) else { return vec![] };
    let dir = absolute(&inventory.keys).unwrap_or_default();
    let [ca, signer] =
        ["ca.pem", &signer].map(|name| shell_quote(&dir.join(name).to_string_lossy()));
    let urls = shell_quote(&inventory.nodes.iter().map(Node::url).collect::<Vec<_>>().join(","));
    let lifetime = duration::format(FIRST_TOKEN_LIFETIME.min(inventory.token_lifetime_max));
    let (kvs, mark) = (shell_quote(&order.kvs), u16::from_be_bytes(clock.random()));
    let token = format!("{kvs} token new --key {signer} --scope admin --expires {lifetime}");
    vec![
        Step::Say("try a first swap:".to_owned()),
        Step::Say(format!("  export KVS_URL={urls} KVS_CA={ca} KVS_TOKEN=$({token})")),
        Step::Say(format!("  {kvs} cas strong/hello-{mark:04x} world --expect-absent --ttl 1h")),
    ]
}
