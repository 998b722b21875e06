//! Turns the operator's command and the state of the hosts into steps.
//!
//! All commands begin in this file. They gather facts about the hosts and run the checks. Before
//! changing anything, they *claim* the hosts by recording the plan's id there, which makes an
//! earlier command that is still running fail at its next step.
//!
//! The commands are in [`nodes`], [`remove`], [`backup`] and [`credentials`].
//! No step depends on what an earlier run has done, so any command can be run again.

mod backup;
mod credentials;
mod nodes;
mod remove;
mod voters;

use uuid::Uuid;

use super::checks::{self, Host, Objection};
use super::keys::Keys;
use super::step::{Action, Call, ExtraFacts, Step};
use super::{Changes, Command, Files, Order, RECORD, Situation, refusal, report};
use crate::cluster::inventory::Node;
use crate::error::{CliError, Result};
use crate::offline::identity::hosts_in;
use kvs_runtime::clock::Clock;

struct Planner<'a> {
    situation: &'a Situation,
    order: &'a Order,
    clock: &'a Clock,
    /// Identifies this plan in the hosts' records.
    id: Uuid,
    /// The keys as the command has changed them, and as the steps so far leave their directory.
    keys: Keys,
    saved: Keys,
    hosts: Vec<Host<'a>>,
    /// The nodes that the command skips, for example because their hosts have not answered.
    absent: Vec<&'a str>,
    /// Whether the steps revoke a credential, so that a host that fails must not hold up the others.
    is_revoking: bool,
    steps: Vec<Step>,
}

/// Returns the steps of a command or, if there are no facts yet, the steps that gather them.
/// `clock` gives the time and the entropy for new keys.
pub(super) fn plan(situation: &Situation, clock: &Clock) -> Result<Vec<Step>> {
    let Situation { order, keys, .. } = situation;
    let mut planner = Planner {
        situation,
        order,
        clock,
        id: clock.uuid(),
        keys: keys.clone(),
        saved: keys.clone(),
        hosts: Vec::new(),
        absent: Vec::new(),
        is_revoking: false,
        steps: Vec::new(),
    };
    planner.check_order()?;
    if let Err(why) = planner.decide() {
        planner.steps.retain(|step| matches!(step, Step::Warn(_)));
        let has_begun = order.command.is_continuation();
        planner.fail(format!("{}{why}", if has_begun { "" } else { "nothing was changed: " }));
    }
    Ok(planner.steps)
}

impl<'a> Planner<'a> {
    /// Adds the steps, or fails with the reason for a refusal.
    fn decide(&mut self) -> Result {
        let author = if self.keys.ledger.revision == 0 { "first seen" } else { "changed by hand" };
        if self.order.command != Command::Backup {
            self.keys.update_ledger(&format!("{author} at {}", self.now()))?;
        }
        self.is_revoking = match self.order.command {
            Command::RotateTokenKey | Command::RotateGossipKey => true,
            Command::RotateCerts | Command::SwitchCa => {
                self.order.declares_theft() || !self.keys.stolen().is_empty()
            }
            Command::RenewCerts => self.has_revoked(),
            _ => self.order.abandons_node(),
        };
        if self.situation.facts.is_empty() && !self.order.command.is_continuation() {
            return self.begin();
        }
        match self.order.command {
            Command::Status => self.steps = report::status(self.situation, &self.keys),
            Command::ListAccess => self.steps = report::access_report(self.situation, &self.keys),
            Command::Backup => self.backup()?,
            _ => {
                self.admit_hosts()?;
                self.plan_changes()?;
            }
        }
        Ok(())
    }

    /// Whether the keys have retired a CA or a token key just now, or one that a host still has.
    fn has_revoked(&self) -> bool {
        let entries = &self.keys.ledger.entries;
        let mut held = self.hosts.iter().flat_map(Host::credentials);
        self.keys.ledger.revokes_more_than(&self.saved.ledger)
            || held.any(|(id, it)| {
                it.is_shared() && entries.get(&id).is_some_and(|it| it.retired.is_some())
            })
    }

    fn changed_by(&self) -> String {
        format!("{} at {}", self.order.command.name(), self.now())
    }

    fn argument(&self) -> &'a str {
        self.order.argument.as_deref().unwrap_or_default()
    }

    fn now(&self) -> String {
        format!("{:.19}Z", self.clock.now().rfc3339())
    }

    /// Returns the nodes that may be contacted. Whoever has a stolen one must not get a say.
    fn nodes(&self) -> Vec<&'a Node> {
        let nodes = self.situation.inventory.nodes.iter();
        let is_abandoned = |name| self.order.abandons_node() && self.order.removes(name);
        nodes.filter(|it| !is_abandoned(&it.name) && !self.keys.ledger.bans(&it.name)).collect()
    }

    fn check_order(&self) -> Result {
        let Order { command, argument, overwrite, dead, stolen, drop_old_names, .. } = self.order;
        let (name, is_theft) = (command.name(), self.order.declares_theft());
        if command.is_continuation() {
            return Ok(());
        }
        for (is_misplaced, usage) in [
            (*dead && *command != Command::Remove, "--dead only goes with remove NODE"),
            (*dead && is_theft, "--dead contradicts --stolen and --force, which declare a theft"),
            (*stolen && !is_theft, "--stolen only goes with remove NODE or rotate-certs"),
            (
                *drop_old_names && *command != Command::RenewCerts,
                "--drop-old-names only goes with renew-certs",
            ),
        ] {
            if is_misplaced {
                return Err(CliError::usage(usage));
            }
        }
        match (command, argument) {
            (Command::Remove | Command::Restore, None) => {
                return Err(CliError::Usage(format!("{name} takes one argument")));
            }
            (Command::Remove | Command::Restore | Command::Backup | Command::Logs, _)
            | (_, None) => {}
            _ => return Err(CliError::Usage(format!("{name} takes no arguments"))),
        }
        // A dead or stolen node may have left the inventory already.
        let names_node =
            *command == Command::Logs || *command == Command::Remove && !self.order.abandons_node();
        let mut named = overwrite.iter().chain(argument.iter().filter(|_| names_node));
        match named.find(|name| self.situation.inventory.node(name).is_none()) {
            Some(name) => Err(self.no_such_node(name)),
            None => Ok(()),
        }
    }

    fn no_such_node(&self, name: &str) -> CliError {
        let names = self.situation.inventory.nodes.iter().map(|node| node.name.as_str());
        let names = names.collect::<Vec<_>>().join(", ");
        CliError::Usage(format!("the inventory has no node {name}, only {names}"))
    }

    fn begin(&mut self) -> Result {
        let (command, nodes) = (self.order.command, self.nodes());
        for Node { name, .. } in &self.situation.inventory.nodes {
            if self.keys.ledger.bans(name) {
                if nodes.is_empty() || !(self.is_revoking || command == Command::Backup) {
                    return Err(refusal(checks::banned_message(name)));
                }
                self.warn(checks::banned_message(name));
            }
        }
        let extra = match command {
            Command::Logs => {
                let nodes = nodes.iter().filter(|it| ["", &it.name].contains(&self.argument()));
                self.call_in_parallel(
                    nodes.map(|node| Call::new(&node.name, Action::Logs, "")).collect(),
                );
                return Ok(());
            }
            Command::Up | Command::Restore => ExtraFacts::Requirements,
            Command::Status => ExtraFacts::Health(nodes.iter().map(|it| it.name.clone()).collect()),
            Command::Uninstall | Command::Backup => ExtraFacts::Nothing,
            _ if self.keys.cluster().is_none() => {
                return Err(refusal(checks::no_keys_message(&self.keys)));
            }
            Command::Remove if nodes.iter().all(|node| node.name == self.argument()) => {
                return Err(refusal(format!(
                    "{} is the last node; use uninstall",
                    self.argument()
                )));
            }
            Command::Remove | Command::RotateCerts if self.is_revoking => ExtraFacts::Sites,
            _ => ExtraFacts::Nothing,
        };
        if ![Command::Status, Command::Backup].contains(&command) {
            self.steps.push(Step::Lock);
        }
        self.gather_facts(nodes, &extra, command);
        Ok(())
    }

    fn gather_facts(&mut self, nodes: Vec<&Node>, extra: &ExtraFacts, then: Command) {
        let call = |node: &Node| Call::new(&node.name, Action::GatherFacts(extra.clone()), "");
        self.call_in_parallel(nodes.into_iter().map(call).collect());
        self.steps.push(Step::Then(then));
    }

    /// A host that has missed the steps so far must not pass for one that has had them.
    fn refresh_facts(&mut self, extra: &ExtraFacts, then: Command) {
        self.gather_facts(self.hosts.iter().map(|host| host.node).collect(), extra, then);
    }

    /// Sorts the hosts by whether they have answered, and fails unless the command may go on.
    fn admit_hosts(&mut self) -> Result {
        let command = self.order.command;
        let mut objections = Vec::new();
        for node in self.nodes() {
            let name = node.name.as_str();
            let why = match self.situation.facts.get(name) {
                Some(Ok(facts)) => {
                    let host = Host::new(node, facts, &self.keys);
                    let mut lines = self.unmet_requirements(&host);
                    match host.objection(self.situation, &self.keys) {
                        Some(Objection::ToHost(why)) if self.is_revoking => {
                            self.skip(name, &why);
                            continue;
                        }
                        objection => lines.extend(objection.into_iter().flat_map(Objection::lines)),
                    }
                    objections.extend(lines.iter().map(|line| format!("{name:<12} {line}")));
                    // The member of this name may still be running on another host.
                    if host.is_installed() || command.installs() || command == Command::Uninstall {
                        self.hosts.push(host);
                        continue;
                    }
                    "is not installed; run: deploy/cluster.sh up".to_owned()
                }
                Some(Err(why)) => self.unreachable_message(node, why),
                None => "has failed an earlier step".to_owned(),
            };
            self.skip(name, &why);
        }
        if !objections.is_empty() {
            self.steps.extend(objections.into_iter().map(Step::Warn));
            return Err(refusal("see above"));
        }
        if self.hosts.is_empty() {
            let has_no_login = |name: &&str| checks::login_advice(self.situation, name).is_some();
            let advice = match checks::unlisted_members(self.situation, &self.keys).first() {
                Some(name) => checks::not_in_inventory(name),
                None if self.keys.cluster().is_none() || self.absent.iter().any(has_no_login) => {
                    "once ssh works, run this command again".to_owned()
                }
                None => "if all these hosts are gone for good, see \"All data is lost\" in \
                         deploy/docs/RUNBOOKS.md"
                    .to_owned(),
            };
            return Err(refusal(format!("no member can be used (see above); {advice}")));
        }
        if !command.is_continuation() && command != Command::Uninstall {
            self.prepare_overwrites()?;
        }
        self.check_inventory()
    }

    fn unreachable_message(&self, node: &Node, why: &str) -> String {
        let why = format!("cannot be reached through {}: {why}", node.ssh);
        match checks::login_advice(self.situation, &node.name) {
            Some(advice) => format!("{}. {advice}", why.trim_end_matches('.')),
            None => why,
        }
    }

    fn missing_node_advice(&self, name: &str) -> String {
        checks::missing_node_advice(self.situation, &self.keys, name)
    }

    fn skip(&mut self, name: &'a str, why: &str) {
        self.warn(format!("{name:<12} {why}"));
        self.absent.push(name);
    }

    /// Prepares the keys for the hosts that the operator wants to overwrite.
    fn prepare_overwrites(&mut self) -> Result {
        let (inventory, changed_by) = (&self.situation.inventory, self.changed_by());
        let hosts = self.hosts.iter().filter(|it| self.order.overwrite.contains(&it.node.name));
        for host in hosts.clone() {
            self.keys.prepare_overwrite(
                &host.record.ledger,
                host.credentials(),
                &changed_by,
                self.clock,
            )?;
        }
        // Otherwise a host could lie about a theft, and so keep a revocation from an honest member.
        if let Some(host) = self.hosts.iter().find(|it| self.keys.ledger.bans(&it.node.name)) {
            return Err(refusal(format!(
                "a host that you overwrite says that {}. If there was no such theft, treat the \
                 overwritten host as stolen instead",
                checks::banned_message(&host.node.name)
            )));
        }
        // An expired CA can issue nothing, and must not block its own rotation.
        if self.keys.ca_expiry().is_none_or(|end| end <= self.clock.now()) {
            return Ok(());
        }
        for host in hosts {
            // Clients may use names that only the host remembers. It must not gain another node's.
            let mut names = hosts_in(host.files().get("node.pem").map_or("", String::as_str));
            let nodes =
                || inventory.nodes.iter().map(|it| &it.name).chain(self.keys.ledger.hosts.keys());
            names.retain(|name| !nodes().any(|node| node.eq_ignore_ascii_case(name)));
            names.extend(inventory.balancers.clone());
            self.keys.issue(host.node, &names, self.clock)?;
        }
        Ok(())
    }

    /// Fails unless the inventory describes the cluster that the keys are for.
    fn check_inventory(&mut self) -> Result {
        let Order { command, force, .. } = *self.order;
        if let Some(why) =
            checks::why_keys_are_for_other_hosts(self.situation, &self.keys, &self.hosts)
        {
            return Err(refusal(why));
        }
        // A revocation names the missing members at its end.
        if self.is_revoking {
            return Ok(());
        }
        for name in checks::unlisted_members(self.situation, &self.keys) {
            let is_running = self.situation.is_connected(&name) && command != Command::Restore;
            if is_running || (self.keys.has_member(&name) && !(force && command.installs())) {
                return Err(refusal(checks::not_in_inventory(&name)));
            }
            self.keys.remove_node(&name);
        }
        Ok(())
    }

    fn plan_changes(&mut self) -> Result {
        match self.order.command {
            Command::Up => self.up(),
            Command::Conclude => self.conclude(),
            Command::Remove if self.order.abandons_node() => self.force_remove(),
            Command::Remove => self.remove(),
            Command::RenewCerts => self.renew_certs(),
            Command::RotateCerts => self.rotate_certs(),
            Command::SwitchCa => self.switch_ca_if_learned(),
            Command::RotateGossipKey => self.rotate_gossip_key(),
            Command::RotateTokenKey => self.rotate_token_key(),
            Command::Restore => self.restore(),
            Command::Uninstall => self.uninstall(),
            Command::Status | Command::Logs | Command::Backup | Command::ListAccess => Ok(()),
        }
    }

    fn say(&mut self, text: impl Into<String>) {
        self.steps.push(Step::Say(text.into()));
    }

    fn warn(&mut self, text: impl Into<String>) {
        self.steps.push(Step::Warn(text.into()));
    }

    fn fail(&mut self, text: impl Into<String>) {
        self.steps.push(Step::Fail(text.into()));
    }

    /// Reports success, and how the hosts that were skipped can catch up.
    fn finish(&mut self, text: &str) {
        if self.absent.is_empty() {
            return self.say(text);
        }
        let absent = self.absent.join(", ");
        self.say(format!(
            "{text}, except for {absent} (skipped); once reachable, run: deploy/cluster.sh up"
        ));
    }

    fn call_host(&mut self, host: &Host<'_>, action: Action, text: &str) {
        self.call_in_parallel(vec![Call::new(&host.node.name, action, text)]);
    }

    /// Has the named hosts do the same thing, all at once.
    fn call_hosts(&mut self, names: &[String], action: &Action, text: &str) {
        let calls = names.iter().map(|name| Call::new(name, action.clone(), text));
        self.call_in_parallel(calls.collect());
    }

    fn call_in_parallel(&mut self, calls: Vec<Call>) {
        if !calls.is_empty() {
            self.steps.push(Step::Together(calls));
        }
    }

    fn host_names(&self, is_wanted: impl Fn(&Host<'a>) -> bool) -> Vec<String> {
        self.hosts.iter().filter(|host| is_wanted(host)).map(|it| it.node.name.clone()).collect()
    }

    /// Swaps this plan's id into every host's record, unless that has been done. A command that has
    /// claimed them earlier then fails at its next step. The claims go in order, so that of two
    /// commands that have seen the same records, only one gets past the first host.
    fn claim_hosts(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| host.record.claimed_by != self.id) {
            host.record.claimed_by = self.id;
            let call = host.call(Action::Claim, "", Vec::new());
            self.steps.push(Step::Together(vec![Call { is_attempt: self.is_revoking, ..call }]));
        }
    }

    /// Writes the keys to their directory. No host gets a credential that is not safely there.
    fn save_keys(&mut self, text: &str) -> Result {
        for node in self.hosts.iter().map(|host| host.node) {
            if self.keys.has_node(&node.name) {
                self.keys.ledger.hosts.insert(node.name.clone(), node.ssh.clone());
            }
        }
        self.keys.update_ledger(&self.changed_by())?;
        let changes = self.keys.changes_since(&self.saved);
        if !changes.is_empty() {
            // The copies that `kvs cluster init` has made for the hosts would now be out of date.
            let copies = self.saved.nodes().map(|name| (format!("hosts/{name}"), None));
            let changes = copies.chain(changes).collect();
            self.claim_hosts();
            self.steps.push(Step::Save { text: text.to_owned(), changes });
            self.saved = self.keys.clone();
        }
        Ok(())
    }

    /// Changes the hosts for which `change` returns a call, all at once.
    fn change_hosts(&mut self, change: impl Fn(&Host<'_>, &Keys) -> Option<Call>) {
        let wanted: Vec<_> = self.hosts.iter().map(|host| change(host, &self.keys)).collect();
        if wanted.iter().any(Option::is_some) {
            self.claim_hosts();
        }
        let mut calls = Vec::new();
        for (host, wanted) in self.hosts.iter_mut().zip(wanted) {
            let Some(Call { action, text, changes, program, .. }) = wanted else { continue };
            host.record.ledger = self.keys.ledger.clone();
            let is_attempt = self.is_revoking;
            calls.push(Call { program, is_attempt, ..host.call(action, &text, changes) });
        }
        self.call_in_parallel(calls);
    }
}

impl Host<'_> {
    /// Returns a call that makes `changes` if the host has its present record, and notes its effect.
    fn call(&mut self, action: Action, text: &str, mut changes: Changes) -> Call {
        let expected = self.facts.record_checksum();
        self.facts.staged.clear();
        for (name, text) in changes.clone() {
            match text {
                Some(text) => self.facts.files.insert(name, text),
                None => self.facts.files.remove(&name),
            };
        }
        if action != Action::Claim {
            self.record.installed = self.credentials();
        }
        // Leaving and uninstalling write no files.
        if !matches!(action, Action::Leave | Action::Uninstall) {
            let record = serde_json::to_string_pretty(&self.record).unwrap_or_default() + "\n";
            self.facts.files.insert(RECORD.to_owned(), record.clone());
            changes.push((RECORD.to_owned(), Some(record)));
        }
        Call { expected: Some(expected), changes, ..Call::new(&self.node.name, action, text) }
    }

    /// Returns those of the `wanted` files that the host lacks.
    fn files_to_update(&self, wanted: Files) -> Changes {
        let wanted = wanted.into_iter().filter(|(name, text)| self.files().get(name) != Some(text));
        wanted.map(|(name, text)| (name, Some(text))).collect()
    }

    fn is_responding(&self) -> bool {
        self.facts.node.is_some()
    }
}
