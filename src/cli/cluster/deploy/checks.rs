//! The reasons for which a command is refused before it changes anything.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::facts::Facts;
use super::keys::{Keys, THIEF};
use super::ledger::{self, Credentials, Difference, Record};
use super::{Command, Files, IF_KEYS_ARE_LOST, RECORD, Situation};
use crate::cluster::inventory::Node;
use crate::offline::identity::check_name;
use kvs_core::proto::secret::Secret;
use kvs_runtime::certificate;

/// A rolling upgrade would split the members into two groups that cannot sync.
pub(super) const TOO_OLD: &str = "runs a release before 0.6.0, which cannot sync with this one; first \
                                  upgrade all members to 0.6.0, with the script and the kvs of that \
                                  release";

/// Why a command must leave a host alone, and how to go on.
pub(super) enum Objection {
    /// The keys may be out of date, so no host may get them.
    ToKeys(Vec<String>),
    /// This concerns no other host, so a revocation goes on without this one.
    ToHost(String),
}

impl Objection {
    pub(super) fn lines(self) -> Vec<String> {
        match self {
            Self::ToKeys(lines) => lines,
            Self::ToHost(line) => vec![line],
        }
    }
}

/// A host that has answered, as the steps so far will leave it.
#[derive(Clone)]
pub(super) struct Host<'a> {
    pub node: &'a Node,
    pub facts: Facts,
    pub record: Record,
}

fn read_record(files: &Files) -> Option<Record> {
    serde_json::from_str(files.get(RECORD)?).ok()
}

impl<'a> Host<'a> {
    pub(super) fn new(node: &'a Node, facts: &Facts, keys: &Keys) -> Self {
        let mut host = Self { node, facts: facts.clone(), record: Record::default() };
        if let Some(record) = read_record(&facts.files) {
            host.record = record;
        } else if host.is_installed() && facts.files.contains_key("ca.pem") {
            // `kvs cluster init` writes no record. Assume that the host got what the keys had when they
            // were first seen, so that a key that was deleted by hand shows.
            let all = keys.ledger.in_force();
            let first = all.filter(|(_, entry)| entry.added == 1 && entry.credential.is_shared());
            host.record.installed = host.credentials();
            host.record.installed.extend(first.map(|(id, it)| (id.clone(), it.credential.clone())));
        }
        // A step was interrupted. It has installed exactly those files that are no longer staged.
        if let Some(mut next) = read_record(&facts.staged) {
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

    /// Whether it belongs to the cluster of the keys, or to one that was restored from it.
    pub(super) fn is_related_to(&self, keys: &Keys) -> bool {
        self.cluster() == keys.cluster()
            || self.record.ledger.entries.keys().any(|id| keys.ledger.entries.contains_key(id))
    }

    /// Whether it may be the stolen host, and not the member that 0.2.0 has given the same name. That
    /// member knows of the theft, and proves a move with its private key.
    pub(super) fn may_be_stolen(&self, keys: &Keys) -> bool {
        let (name, theirs) = (&self.node.name, &self.record.ledger);
        (keys.ledger.may_be_stolen(self.node) && !self.has_current_key(keys))
            || (keys.ledger.was_stolen(name) && theirs.revision > 0 && !theirs.was_stolen(name))
    }

    fn has_current_key(&self, keys: &Keys) -> bool {
        let key = self.files().get("node-key.pem");
        key.is_some() && key == keys.files.get(&format!("{}-key.pem", self.node.name))
    }

    /// Whether it may be an earlier host of its name, and the subject of a theft that names no node.
    fn may_be_unnamed_thief(&self, keys: &Keys) -> bool {
        let Node { name, ssh, .. } = self.node;
        keys.ledger.was_stolen(THIEF)
            && keys.ledger.has_had_certificate(name)
            && keys.ledger.hosts.get(name) != Some(ssh)
            && !self.has_current_key(keys)
    }

    /// Whether it runs a node, or has the data of one, that this cluster has not installed.
    pub(super) fn has_other_data(&self) -> bool {
        let Facts { has_data, is_active, node, .. } = &self.facts;
        ((*has_data || *is_active) && !self.is_installed())
            || node.as_ref().is_some_and(|node| node.cluster != self.cluster())
    }

    /// Returns the name in its certificate, if that is not its name in the inventory.
    pub(super) fn other_name(&self) -> Option<String> {
        let names = certificate::describe(self.files().get("node.pem")?).ok()?.names;
        let is_renamed =
            !certificate::contains_name(&names, &self.node.name) && self.is_installed();
        names.into_iter().next().filter(|_| is_renamed)
    }

    pub(super) fn objection(&self, situation: &Situation, keys: &Keys) -> Option<Objection> {
        let Situation { order, inventory, .. } = situation;
        let overwrites = order.overwrite.contains(&self.node.name);
        if overwrites && order.command == Command::Uninstall {
            return None;
        }
        if let Some(why) = self.why_foreign(situation, keys) {
            return Some(Objection::ToHost(why));
        }
        let differences = self.record.differences(&self.credentials(), &keys.ledger);
        let theirs = &self.record.ledger;
        let stolen = inventory.nodes.iter().find(|node| {
            theirs.may_be_stolen(node)
                && theirs.thefts(&node.name).any(|id| !keys.ledger.entries.contains_key(id))
        });
        let is_final = stolen.is_some()
            || differences.iter().any(Difference::is_final)
            || (differences.iter().any(Difference::is_by_hand)
                && !order.force
                && self.was_rotated_by_hand(situation, keys));
        let unfit = self.why_unfit(situation, keys);
        // Older keys come first, because they would make any other advice wrong.
        if differences.is_empty()
            || (overwrites && !is_final)
            || (unfit.is_some() && differences.iter().all(Difference::is_by_hand))
        {
            return unfit.map(Objection::ToHost);
        }
        let mut lines = self.explain(&differences, is_final, keys);
        lines.extend(stolen.map(|node| format!("says that {}", banned_message(&node.name))));
        Some(Objection::ToKeys(lines))
    }

    /// Says why the host's record must not even be compared with the keys.
    fn why_foreign(&self, situation: &Situation, keys: &Keys) -> Option<String> {
        let (place, name) = (&keys.place, &self.node.name);
        let cluster = self.cluster();
        Some(if self.may_be_stolen(keys) {
            let ssh = keys.ledger.hosts.get(name).map_or("", String::as_str);
            format!(
                "may be the host that was stolen under this name. The present {name} was installed \
                 on {ssh}; correct the inventory. A new machine needs a new name"
            )
        } else if cluster.is_some() && self.facts.is_too_old() {
            TOO_OLD.to_owned()
        } else if cluster.is_none() || cluster == keys.cluster() {
            return None;
        } else if keys.cluster().is_none() {
            format!("is a member of a cluster, but {}", no_keys_message(keys))
        } else if situation.node_facts().any(|node| node.cluster == keys.cluster()) {
            "belongs to another cluster than the other hosts; correct its line in the inventory. If \
             that cluster no longer needs the host, stop kvs there, and move /etc/kvs and \
             /var/lib/kvs/data away"
                .to_owned()
        } else {
            format!(
                "belongs to another cluster than {place}, or was restored since; point `keys` in \
                 the inventory at the latest copy of its keys or, {IF_KEYS_ARE_LOST}"
            )
        })
    }

    /// Says why the host cannot be the member that the inventory calls it.
    fn why_unfit(&self, situation: &Situation, keys: &Keys) -> Option<String> {
        let (order, place, name) = (&situation.order, &keys.place, &self.node.name);
        let overwrites = order.overwrite.contains(name);
        let replaces_data = [Command::Restore, Command::Uninstall].contains(&order.command);
        let has_other_data = self.has_other_data() && order.command != Command::Restore;
        let was_member = || {
            let mut records =
                situation.facts.values().flatten().filter_map(|it| read_record(&it.files));
            keys.ledger.has_had_certificate(name)
                || records.any(|it| it.ledger.has_had_certificate(name))
        };
        Some(if has_other_data && (self.facts.is_active || !was_member()) {
            format!(
                "has other data, which would mix with that of the cluster in {place}. If \
                 the name and `keys` in the inventory are right, stop kvs there, and move the data \
                 out of /var/lib/kvs/data"
            )
        } else if has_other_data && !overwrites {
            format!(
                "has data, but no keys. If this is the old data disk of {name}, add --overwrite \
                 {name}. Any other data would mix with the cluster's, so move it out of \
                 /var/lib/kvs/data"
            )
        } else if self.facts.is_cleared && !replaces_data {
            "has had its data moved aside by a restore that failed; run restore again".to_owned()
        } else if let Some(other) = self.other_name() {
            if keys.ledger.bans(&other) {
                format!("is the stolen host {other}; if you have it back, reinstall its system")
            } else {
                format!(
                    "is the member {other}; correct the inventory, which cannot rename a member"
                )
            }
        } else if !keys.has_node(name) && self.is_installed() && !overwrites && !order.removes(name)
        {
            let flag = if self.facts.is_active || self.facts.has_left { "" } else { " --dead" };
            format!(
                "was removed, or {place} has lost its certificate. To keep it, add --overwrite \
                 {name}. Otherwise run: deploy/cluster.sh remove {name}{flag}"
            )
        } else if self.may_be_unnamed_thief(keys)
            && (self.is_installed() || order.command == Command::Up)
            && !(overwrites || replaces_data || order.removes(name))
        {
            format!(
                "is not the host that last had this name, and the cluster has had a theft. Check \
                 that the inventory is the latest. If you trust this host, add --overwrite {name}"
            )
        } else {
            return None;
        })
    }

    /// Whether a CA or a token key is gone from all hosts. That is a rotation, not an accident.
    fn was_rotated_by_hand(&self, situation: &Situation, keys: &Keys) -> bool {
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
            format!("{way_on}; {IF_KEYS_ARE_LOST}")
        } else {
            format!("{way_on}; to discard them, add --overwrite {name}")
        });
        lines.push(format!(
            "if the host may be stolen, copy nothing from it, and run: deploy/cluster.sh remove \
             {name} --stolen"
        ));
        lines
    }
}

pub(super) fn banned_message(name: &str) -> String {
    format!(
        "{name} was removed as stolen; delete its line from the inventory. A new machine needs a \
         new name"
    )
}

pub(super) fn no_keys_message(keys: &Keys) -> String {
    let place = &keys.place;
    format!("{place} has no keys; point `keys` in the inventory at a copy or, {IF_KEYS_ARE_LOST}")
}

/// Says what to do if gathering facts has failed for a reason that leaves the node unharmed.
pub(super) fn login_advice(situation: &Situation, name: &str) -> Option<String> {
    let why = situation.facts.get(name)?.as_ref().err()?;
    let (login, ssh) = (&situation.inventory.login, &situation.inventory.node(name)?.ssh);
    Some(if why.contains("Host key verification failed") {
        format!(
            "Run `ssh {login}@{ssh}` once, to check and store its host key. If you have reinstalled \
             the host, first run `ssh-keygen -R {ssh}`"
        )
    } else if why.contains("sudo") {
        format!(
            "Let {login} use sudo there without a password, or put `login root` in the inventory"
        )
    } else if why.contains("Permission denied") || why.contains("authentication failures") {
        format!(
            "Make `ssh {login}@{ssh}` work without a prompt, or correct `login` in the inventory"
        )
    } else {
        return None;
    })
}

/// The first rotation keeps a removed host from syncing, and the second keeps it from gossiping.
pub(super) const LOCK_OUT: &str = "run: deploy/cluster.sh rotate-certs, and then rotate-gossip-key";

/// Says what to do about a node that a command cannot use.
pub(super) fn missing_node_advice(situation: &Situation, keys: &Keys, name: &str) -> String {
    let is_listed = situation.node_facts().flat_map(|node| &node.members).any(|it| it == name);
    match login_advice(situation, name) {
        Some(advice) => advice,
        None if keys.ledger.has_had_certificate(name) || keys.has_member(name) || is_listed => {
            removal_advice(name)
        }
        None => {
            format!("Check that {name} is up and has that address, or take it out of the inventory")
        }
    }
}

/// Says how to remove a member that will not come back.
pub(super) fn removal_advice(name: &str) -> String {
    format!(
        "If it is gone for good, run: deploy/cluster.sh remove {name} --dead (or --stolen, if \
         somebody else may have its disk)"
    )
}

pub(super) fn not_in_inventory(name: &str) -> String {
    format!("the inventory lacks the member {name}; add its line. {}", removal_advice(name))
}

/// Says why the keys may belong to other hosts than these, or be out of date without a host showing it.
pub(super) fn why_keys_are_for_other_hosts(
    situation: &Situation,
    keys: &Keys,
    hosts: &[Host<'_>],
) -> Option<String> {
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

/// Returns the members that the keys or any node know of, and that the inventory leaves out.
pub(super) fn unlisted_members(situation: &Situation, keys: &Keys) -> BTreeSet<String> {
    let cluster = keys.cluster();
    let ours = situation.node_facts().filter(|node| node.cluster == cluster);
    let all = ours.flat_map(|node| &node.members).chain(keys.ledger.hosts.keys());
    let is_unlisted = |name: &&String| {
        situation.inventory.node(name).is_none()
            && !keys.ledger.bans(name)
            && check_name(name).is_ok()
    };
    all.filter(is_unlisted).cloned().collect()
}

/// Whether a command has removed this host, and it has not rejoined. The nodes may list it all the
/// same, because gossip needs no certificate.
pub(super) fn stays_removed(situation: &Situation, keys: &Keys, name: &str) -> bool {
    keys.ledger.has_had_certificate(name) && !keys.has_member(name) && !situation.is_connected(name)
}
