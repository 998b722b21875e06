//! The reasons for which a command is refused before it changes anything.

use uuid::Uuid;

use super::facts::Facts;
use super::keys::Keys;
use super::ledger::{self, Credentials, Difference, Record};
use super::{Command, Files, Situation};
use crate::cluster::inventory::Node;
use kvs_core::proto::secret::Secret;
use kvs_runtime::certificate;

pub(super) const RECORD: &str = "deployment.json";

/// A host that has answered, as the steps so far will leave it.
#[derive(Clone)]
pub(super) struct Host<'a> {
    pub node: &'a Node,
    pub facts: Facts,
    pub record: Record,
}

impl<'a> Host<'a> {
    pub(super) fn new(node: &'a Node, facts: &Facts, keys: &Keys) -> Self {
        let record = |files: &Files| serde_json::from_str::<Record>(files.get(RECORD)?).ok();
        let mut host = Self { node, facts: facts.clone(), record: Record::default() };
        if let Some(record) = record(&facts.files) {
            host.record = record;
        } else if host.is_installed() {
            // 0.1.0 kept no record. Assume that it installed what the keys had when they were first
            // seen, so that a key that was deleted by hand shows.
            let all = keys.ledger.in_force();
            let first = all.filter(|(_, entry)| entry.added == 1 && entry.credential.is_shared());
            host.record.installed = host.credentials();
            host.record.installed.extend(first.map(|(id, it)| (id.clone(), it.credential.clone())));
        }
        // A step was interrupted. It has installed exactly those files that are no longer staged.
        if let Some(mut next) = record(&facts.staged) {
            let (had, staged) = (&host.record.installed, ledger::credentials(&facts.staged, ""));
            next.installed.retain(|id, _| had.contains_key(id) || !staged.contains_key(id));
            host.record = next;
        }
        host
    }

    pub(super) fn files(&self) -> &Files {
        &self.facts.files
    }

    pub(super) fn credentials(&self) -> Credentials {
        ledger::credentials(self.files(), &self.node.name)
    }

    /// Returns the cluster whose secret file it has.
    fn cluster(&self) -> Option<Uuid> {
        Secret::parse(self.files().get("gossip.key")?).ok().map(|secret| secret.cluster_id())
    }

    pub(super) fn is_installed(&self) -> bool {
        self.cluster().is_some()
    }

    fn is_foreign(&self, keys: &Keys) -> bool {
        let theirs = &self.record.ledger.entries;
        self.cluster().is_some_and(|cluster| keys.cluster() != Some(cluster))
            || !(theirs.is_empty() || theirs.keys().any(|id| keys.ledger.entries.contains_key(id)))
    }

    /// Whether it runs a node, or has the data of one, that this cluster has not installed.
    fn has_other_data(&self) -> bool {
        let Facts { has_data, is_active, node, .. } = &self.facts;
        ((*has_data || *is_active) && !self.is_installed())
            || node.as_ref().is_some_and(|node| node.cluster != self.cluster())
    }

    /// Returns the name in its certificate, if that is not its name in the inventory.
    fn other_name(&self) -> Option<String> {
        let names = certificate::describe(self.files().get("node.pem")?).ok()?.names;
        let is_renamed = self.is_installed() && !certificate::carries(&names, &self.node.name);
        names.into_iter().next().filter(|_| is_renamed)
    }

    /// Says why the command must leave this host alone, and how to go on.
    pub(super) fn objections(&self, situation: &Situation, keys: &Keys) -> Vec<String> {
        let (order, place, name) = (&situation.order, &keys.place, &self.node.name);
        let overwrites = order.overwrite.contains(name);
        let is_leaving = order.command == Command::Remove && order.argument.as_ref() == Some(name);
        let replaces_data = [Command::Restore, Command::Uninstall].contains(&order.command);
        let objection = if overwrites && order.command == Command::Uninstall {
            return Vec::new();
        } else if self.is_foreign(keys) {
            format!(
                "belongs to another cluster, not that of {place}; correct `keys` in the inventory. \
                 To reuse the host, stop kvs there, and move /etc/kvs and /var/lib/kvs/data away"
            )
        } else if self.has_other_data() && order.command != Command::Restore {
            format!(
                "has other data, which would mix with the cluster's. Stop kvs there and move \
                 /var/lib/kvs/data away, or, if that is this cluster's, copy {place}gossip.key to \
                 /etc/kvs"
            )
        } else if self.facts.is_cleared && !replaces_data {
            "has had its data moved aside by a restore that failed; run restore again".to_owned()
        } else if let Some(other) = self.other_name() {
            format!("is the member {other}; correct the inventory, which cannot rename a member")
        } else if self.is_installed() && !keys.has_node(name) && !overwrites && !is_leaving {
            format!(
                "was removed, or {place} has lost its certificate; delete its line from the \
                 inventory, or add it again with --overwrite {name}"
            )
        } else {
            let differences = self.record.differences(&self.credentials(), &keys.ledger);
            let is_final = differences.iter().any(|it| it.is_final(&situation.inventory))
                || (self.has_lost_what_none_has(situation, keys) && !order.force);
            if differences.is_empty() || (overwrites && !is_final) {
                return Vec::new();
            }
            return self.explain(&differences, is_final, keys);
        };
        vec![objection]
    }

    /// Whether a CA or a token key is gone from all hosts. That is a rotation, not an accident.
    fn has_lost_what_none_has(&self, situation: &Situation, keys: &Keys) -> bool {
        let all = situation.facts.values().flatten();
        let all: Credentials = all.flat_map(|it| ledger::credentials(&it.files, "")).collect();
        keys.ledger.in_force().any(|(id, entry)| {
            entry.credential.is_shared()
                && self.record.installed.contains_key(id)
                && !all.contains_key(id)
        })
    }

    fn explain(&self, differences: &[Difference], is_final: bool, keys: &Keys) -> Vec<String> {
        let (place, name, theirs) = (&keys.place, &self.node.name, &self.record.ledger);
        let (headline, way_on) = if differences.iter().all(Difference::is_by_hand) {
            (
                format!("has credentials that were changed by hand, or {place} is an older copy:"),
                format!("if you made these changes, make them in {place} too"),
            )
        } else {
            (
                format!(
                    "has revision {} of the keys ({}), and {place} is older, or has been changed \
                     separately:",
                    theirs.revision, theirs.changed_by
                ),
                "use the copy of the keys that made these changes".to_owned(),
            )
        };
        let line = |one: &Difference| {
            let mut same = differences.iter().filter(|it| it.credential() == one.credential());
            let verb = match (same.any(|it| it.is_added() != one.is_added()), one.is_added()) {
                (true, _) => "replaced",
                (false, true) => "added",
                (false, false) => "removed",
            };
            format!("  {verb} {}", one.credential())
        };
        let mut lines: Vec<_> = differences.iter().map(line).collect();
        lines.sort();
        lines.dedup();
        lines.insert(0, headline);
        lines.push(if is_final {
            format!("{way_on}, or see \"The keys are refused\" in deploy/docs/RUNBOOKS.md")
        } else {
            format!("{way_on}; to discard them, add --overwrite {name}")
        });
        lines.push(format!(
            "if the host may be stolen, copy nothing from it, and run: deploy/cluster.sh --force \
             remove {name}"
        ));
        lines
    }
}

/// Says why a node in the inventory must not even be contacted.
pub(super) fn stolen(node: &Node, situation: &Situation, keys: &Keys) -> Option<String> {
    let name = &node.name;
    let is_stolen = keys.ledger.was_stolen(name) && !keys.has_node(name);
    (is_stolen && !situation.order.overwrite.contains(name)).then(|| {
        format!(
            "{name} was removed as lost or stolen; delete its line from the inventory or, if this is \
             a new machine, add --overwrite {name}"
        )
    })
}

/// Says why the keys may belong to other hosts than these, or be out of date without a host showing it.
pub(super) fn elsewhere(situation: &Situation, keys: &Keys, hosts: &[Host<'_>]) -> Option<String> {
    let Situation { order, inventory, .. } = situation;
    let has_witness = hosts.iter().any(|it| it.is_installed() || it.record.ledger.revision > 0);
    // One member vouches for `up`, but a restore replaces the secret of all.
    let needs_all =
        order.command == Command::Restore || (order.command == Command::Up && !has_witness);
    if !needs_all || order.force || keys.cluster().is_none() {
        return None;
    }
    let is_here = |name: &&str| {
        inventory.node(name).is_some_and(|node| {
            keys.covers(name, &node.address)
                && keys.ledger.hosts.get(*name).is_none_or(|ssh| *ssh == node.ssh)
                && hosts.iter().any(|host| host.node.name == *name)
        })
    };
    let others: Vec<_> = keys.nodes().filter(|name| !is_here(name)).collect();
    (!others.is_empty()).then(|| {
        format!(
            "{} belongs to a cluster on other hosts ({}). For a drill or a second cluster, name a new \
             directory for `keys` in this inventory. If those hosts are gone for good, add --force",
            keys.place,
            others.join(", ")
        )
    })
}

/// Returns the members that the inventory leaves out. A rotation would miss them, or lock them out.
pub(super) fn unlisted(situation: &Situation, keys: &Keys) -> Vec<String> {
    let nodes = || situation.facts.values().flatten().flat_map(|facts| &facts.node);
    // The directory may also have certificates for other purposes.
    let is_member = |name: &&str| {
        keys.ledger.hosts.contains_key(*name)
            || nodes().any(|node| node.members.iter().any(|member| member == name))
    };
    let others = keys.nodes().filter(|name| situation.inventory.node(name).is_none());
    others.filter(is_member).map(str::to_owned).collect()
}
