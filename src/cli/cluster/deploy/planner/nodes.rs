//! The commands that install, update, remove, back up and restore nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::Planner;
use crate::cluster::deploy::checks::Host;
use crate::cluster::deploy::facts::{Facts, Quorum};
use crate::cluster::deploy::step::{Action, Call, Question, Step};
use crate::cluster::deploy::{Command, Files, Situation, refused, report};
use crate::error::Result;
use kvs_client::api::{QuorumStatus, VoterState};

/// How long a member that has just been locked out may take to count as down.
const DOWN_SECONDS: u32 = 20;

impl Host<'_> {
    /// Returns the files that take a restart.
    fn settings(&self, situation: &Situation) -> Files {
        let inventory = &situation.inventory;
        let files = [
            ("environment", inventory.environment.clone()),
            ("kvs.service", self.node.unit()),
            ("kvs.toml", self.node.configuration(&inventory.nodes)),
        ];
        files.map(|(name, text)| (name.to_owned(), text)).into()
    }

    /// Returns the binary that it should have, unless it has that for certain.
    fn missing_program(&self, situation: &Situation) -> Option<PathBuf> {
        let program = situation.programs.get(&self.facts.architecture)?;
        let has_it = self.facts.program.as_ref() == Some(&program.checksum);
        (!has_it || self.facts.is_unproven).then(|| program.file.clone())
    }

    /// Returns a call that also brings the settings and the binary. It brings all settings, because
    /// the host may first undo an interrupted update.
    fn with_release(&self, situation: &Situation, action: Action, text: &str) -> Call {
        let settings = self.settings(situation).into_iter().map(|(name, text)| (name, Some(text)));
        let call = Call::new(&self.node.name, action, text);
        Call { changes: settings.collect(), program: self.missing_program(situation), ..call }
    }

    fn is_ready(&self) -> bool {
        self.facts.node.as_ref().is_some_and(|node| node.is_ready)
    }

    fn quorum(&self) -> Option<&QuorumStatus> {
        self.facts.quorum.known()
    }

    /// Returns the state of the voter `name`, as this host's node sees it.
    fn vote_of(&self, name: &str) -> Option<VoterState> {
        Some(self.quorum()?.voters.iter().find(|voter| voter.name == name)?.state)
    }

    fn lists(&self, name: &str) -> bool {
        self.facts.node.iter().flat_map(|node| &node.members).any(|member| member == name)
    }
}

impl Planner<'_> {
    /// Says why no node can be installed on the host.
    pub(super) fn unmet(&self, host: &Host<'_>) -> Vec<String> {
        let Facts { problems, architecture, .. } = &host.facts;
        let mut unmet = problems.clone();
        if self.order.command.installs() && !self.situation.programs.contains_key(architecture) {
            unmet.push(format!("needs another binary; add a line: program FILE {architecture}"));
        }
        unmet
    }

    fn require_hosts(&self, is_needed: impl Fn(&str) -> bool) -> Result {
        match self.absent.iter().find(|name| is_needed(name)) {
            Some(name) => {
                Err(refused(format!("{name} has to be installed, but cannot be reached")))
            }
            None => Ok(()),
        }
    }

    pub(super) fn up(&mut self) -> Result {
        self.require_hosts(|name| !self.keys.has_node(name))?;
        self.install_keys()?;
        self.start_and_update();
        Ok(())
    }

    fn install_keys(&mut self) -> Result {
        let inventory = &self.situation.inventory;
        let text = match self.keys.cluster() {
            None => format!("generate the cluster's keys in {}", self.keys.place),
            Some(_) => format!("update the keys in {}", self.keys.place),
        };
        self.keys.complete(&inventory.nodes, &inventory.balancers, self.clock)?;
        self.save(&text)?;
        let is_behind = |host: &Host<'_>| {
            !host.certificate_changes(&self.keys).is_empty()
                || !host.lacks(self.keys.secret_file()).is_empty()
                || host.record.ledger.entries != self.keys.ledger.entries
                || !host.facts.staged.is_empty()
        };
        if self.hosts.iter().any(is_behind) {
            self.install("install the certificates and token keys", |_| true);
            self.install_secret();
        }
        Ok(())
    }

    fn start_and_update(&mut self) {
        let situation = self.situation;
        // Empty nodes wait for each other, so they start together. Until a host has its settings, it
        // must not have the secret, or the data of some other service there would pass for ours.
        self.change(|host, keys| {
            let mut call = host.with_release(situation, Action::Start, "start");
            call.changes.extend(host.lacks(keys.secret_file()));
            Some(call).filter(|_| !host.facts.is_active)
        });
        let needs_update = |host: &Host<'_>| {
            let Facts { is_active, is_stale, program, .. } = &host.facts;
            let has_old_settings = *is_stale || !host.lacks(host.settings(situation)).is_empty();
            (*is_active && has_old_settings)
                || ((*is_active || program.is_some()) && host.missing_program(situation).is_some())
        };
        let mut due: Vec<_> = self.hosts.iter().filter(|it| needs_update(it)).cloned().collect();
        // A bad binary stays on one host, and a repair does not wait behind a voter that is needed.
        due.sort_by_key(|host| (!host.facts.is_unproven, host.is_ready()));
        for host in due {
            let action =
                Action::Update { may_vote: self.may_vote(&host), peers: self.peers(&host) };
            let call =
                host.with_release(situation, action, "restart with the new binary or settings");
            self.change(|host, _| (host.node.name == call.node).then(|| call.clone()));
        }
        let all = self.names(|_| true);
        let sync = |name: &String| Call::new(name, Action::Sync(all.clone()), "wait until in sync");
        self.together(all.iter().map(sync).collect());
        self.look_again(&Question::Nothing, Command::Conclude);
    }

    /// A running node that does not answer cannot say whether the majority needs it. It is restarted
    /// without asking, but only if no other node counts on it.
    fn may_vote(&self, host: &Host<'_>) -> bool {
        let counts_on_it = |it: &Host<'_>| it.vote_of(&host.node.name) == Some(VoterState::Voting);
        host.answers() || !host.facts.is_active || self.hosts.iter().any(counts_on_it)
    }

    /// Returns the nodes that a node syncs with now, and so has to sync with after an update.
    fn peers(&self, host: &Host<'_>) -> Vec<String> {
        let connected = host.facts.node.as_ref().map(|node| &node.connected);
        self.names(|peer| connected.map_or(peer.is_ready(), |it| it.contains(&peer.node.name)))
    }

    pub(super) fn conclude(&mut self) -> Result {
        let inventory = &self.situation.inventory;
        let Some(asked) = self.hosts.iter().find(|host| host.answers()).cloned() else {
            return Err(refused("no node answers; run this command again"));
        };
        let members = asked.facts.node.iter().flat_map(|node| node.members.clone());
        for member in members.filter(|it| inventory.node(it).is_none()).collect::<BTreeSet<_>>() {
            self.ask(&asked, Action::Forget { member, seconds: DOWN_SECONDS }, "");
        }
        // A node that has been emptied must not begin a second quorum, so all have to know of none.
        let knows_none = |host: &Host<'_>| match &host.facts.quorum {
            Quorum::Known(status) => (status.generation, status.epoch) == (1, 0),
            known => matches!(known, Quorum::Missing),
        };
        if self.hosts.iter().all(knows_none) {
            if !self.absent.is_empty() {
                let absent = self.absent.join(", ");
                self.fail(format!(
                    "strong keys do not work: no node that answers knows the voters, and {absent} may"
                ));
                return Ok(());
            }
            // Two voters would survive no failure, and would stop working twice as often as one.
            let mut voters = self.names(|_| true);
            voters.truncate(if voters.len() < 3 { 1 } else { 3 });
            let text = format!("begin the quorum with the voters {}", voters.join(", "));
            self.ask(&asked, Action::BeginQuorum(voters), &text);
        }
        self.ask(&asked, Action::StrongRead, "");
        self.steps.extend(report::odd_voters(self.situation).into_iter().map(Step::Warn));
        self.steps.extend(report::unfinished(&self.keys).map(Step::Warn));
        self.steps.extend(report::ca_warning(&self.keys, self.clock));
        self.finish("all nodes are ready and have converged");
        self.steps.extend(report::first_request(self.situation, &self.keys, self.clock));
        Ok(())
    }

    /// Returns the call that replaces a voter with a running node, or `None` if it is no voter.
    fn handover(&self, name: &str) -> Result<Option<Call>, String> {
        let others = || self.hosts.iter().filter(|host| host.node.name != name);
        let known = others().filter_map(|host| Some((host, host.quorum()?)));
        let newest = known.max_by_key(|(_, it)| (it.generation, it.epoch, it.voting()));
        let Some((asked, status)) = newest else {
            let has_none = |host: &Host<'_>| matches!(host.facts.quorum, Quorum::Missing);
            let is_certain = self.absent.is_empty() && self.hosts.iter().all(has_none);
            return if is_certain {
                Ok(None)
            } else {
                Err("no other node names the voters".into())
            };
        };
        let voters: Vec<_> = status.voters.iter().map(|voter| voter.name.clone()).collect();
        if !voters.iter().any(|voter| voter == name) {
            return Ok(None);
        }
        let mut next: Vec<_> = voters.iter().filter(|it| *it != name).cloned().collect();
        let is_spare = |host: &&Host<'_>| host.is_ready() && !voters.contains(&host.node.name);
        if let Some(spare) = others().find(is_spare) {
            next.push(spare.node.name.clone());
        } else if let Some(node) = self.nodes().iter().find(|it| !voters.contains(&it.name)) {
            return Err(format!("{}, which would take the vote, is not ready", node.name));
        } else {
            // An even number survives no more failures than one less.
            next.sort_by_key(|voter| *voter != asked.node.name);
            next.truncate(next.len().saturating_sub(1) | 1);
        }
        let text = format!("take the vote of {name}; the voters become {}", next.join(", "));
        Ok(Some(Call::new(&asked.node.name, Action::SetVoters(next), text)))
    }

    /// Such a node has no keys to lock out.
    fn drop_if_never_installed(&mut self) -> bool {
        let name = self.argument();
        let is_new = self.situation.inventory.node(name).is_some() && !self.is_known(name);
        if is_new {
            self.steps.push(Step::Drop(name.to_owned()));
        }
        is_new
    }

    fn is_known(&self, name: &str) -> bool {
        let knows = |host: &Host<'_>| {
            host.node.name == name || host.lists(name) || host.vote_of(name).is_some()
        };
        self.keys.ledger.knows(name) || self.hosts.iter().any(knows)
    }

    pub(super) fn remove(&mut self) -> Result {
        let name = self.argument();
        if self.drop_if_never_installed() {
            return Ok(());
        }
        let Some(host) = self.hosts.iter().find(|host| host.node.name == name) else {
            return Err(refused(format!(
                "{name} cannot leave. If it is lost or stolen, run: \
                 deploy/cluster.sh --force remove {name}"
            )));
        };
        if !host.answers() && !host.facts.has_left {
            return Err(refused(format!(
                "{name} is not running, so it cannot hand over its writes. \
                 Start it with up, or give them up with: deploy/cluster.sh --force remove {name}"
            )));
        }
        let handover = self
            .handover(name)
            .map_err(|why| refused(format!("{name} cannot hand over its vote, because {why}")))?;
        self.claim();
        self.together(Vec::from_iter(handover));
        let leave = Call::new(name, Action::Leave, "leave the cluster and disable the service");
        self.change(|host, _| (host.node.name == name).then(|| leave.clone()));
        self.keys.remove_node(name);
        self.publish("delete its certificate", "")?;
        // Until here, running this command again completes it.
        self.steps.push(Step::Drop(name.to_owned()));
        self.finish(&format!("removed {name}"));
        self.say("now run: deploy/cluster.sh up");
        self.say("its keys stay valid until you run: deploy/cluster.sh rotate-certs");
        Ok(())
    }

    pub(super) fn lock_out(&mut self) -> Result {
        let name = self.argument();
        let is_listed = self.situation.inventory.node(name).is_some();
        if self.drop_if_never_installed() {
            return Ok(());
        }
        if !self.is_known(name) {
            return Err(self.no_such_node(name));
        }
        if self.keys.has_node(name) || !self.keys.ledger.was_stolen(name) {
            self.keys.report_theft(name, self.clock)?;
        }
        self.save("delete its certificate, and create the CA that will lock it out")?;
        self.steps.extend(is_listed.then(|| Step::Drop(name.to_owned())));
        self.publish("", "")?;
        self.finish(&format!("removed {name}"));
        if !self.keys.stolen().is_empty() {
            self.say(format!(
                "its keys still work. To lock it out, give {}new/ca.pem to your HTTPS clients, and \
                 run: deploy/cluster.sh rotate-certs, and then rotate-gossip-key",
                self.keys.place
            ));
        }
        // This comes last, because a thief can keep the voters from changing.
        let mut views = self.hosts.iter().filter_map(Host::quorum);
        let has_majority = views.any(|status| 2 * status.voting() > status.voters.len());
        match self.handover(name) {
            Ok(Some(_)) if !has_majority => self.warn(format!(
                "{name} is still a voter, because there is no majority to replace it; see \"Strong \
                 keys have no majority\" in deploy/docs/RUNBOOKS.md"
            )),
            Ok(handover) => self.together(Vec::from_iter(handover)),
            Err(why) => self.fail(format!(
                "{name} may still be a voter, because {why}; go on with the lockout, and then run \
                 this command again"
            )),
        }
        let forget = Action::Forget { member: name.to_owned(), seconds: 0 };
        let asked = self.names(|host| host.lists(name)).into_iter().take(1);
        self.together(asked.map(|asked| Call::new(&asked, forget.clone(), "")).collect());
        Ok(())
    }

    pub(super) fn backup(&mut self) -> Result {
        let Some(from) = self.hosts.iter().find(|host| host.is_ready()).cloned() else {
            return Err(refused("no node is ready"));
        };
        if !self.order.force {
            // A host that ssh has missed may be running all the same.
            let mut running = self.names(|host| host.facts.is_active);
            running.extend(from.facts.node.iter().flat_map(|node| node.connected.clone()));
            self.ask(&from, Action::Sync(running), "sync with all running nodes (unless --force)");
        }
        let name = format!("download-{}", self.clock.now().rfc3339().replace(':', ""));
        let to = Path::new(self.order.argument.as_deref().unwrap_or("backups")).join(&name);
        let done = format!("downloaded and verified {} from {}", to.display(), from.node.name);
        self.ask(&from, Action::Backup { name, to }, "make a backup and move it here");
        self.say(done);
        Ok(())
    }

    pub(super) fn restore(&mut self) -> Result {
        let (situation, backup) = (self.situation, PathBuf::from(self.argument()));
        self.require_hosts(|_| true)?;
        self.steps.push(Step::Verify(backup.clone()));
        let aside = format!("before-restore-{}", self.now().replace(':', ""));
        let with_data = self.names(|host| host.facts.has_data).join(", ");
        if !with_data.is_empty() {
            let warning =
                format!("This stops {with_data}, and moves the data to /var/lib/kvs/data/{aside}.");
            self.steps.push(Step::Confirm { word: "restore", warning });
        }
        // The keys get their new secret only once no host has the old one.
        self.change(|host, _| {
            let action = Action::Clear(aside.clone());
            let call = Call::new(&host.node.name, action, "stop, and move any data aside");
            Some(Call { changes: vec![("gossip.key".to_owned(), None)], ..call })
        });
        for Host { facts, .. } in &mut self.hosts {
            let Facts { architecture, files, .. } = std::mem::take(facts);
            *facts = Facts { architecture, files, ..Facts::default() };
        }
        self.keys.replace_secret(self.clock);
        self.install_keys()?;
        let first = self.names(|_| true).into_iter().next();
        self.change(|host, keys| {
            let text = format!("restore {}", backup.display());
            let mut call = host.with_release(situation, Action::Restore(backup.clone()), &text);
            call.changes.extend(host.lacks(keys.secret_file()));
            Some(call).filter(|call| Some(&call.node) == first.as_ref())
        });
        self.start_and_update();
        Ok(())
    }

    #[expect(clippy::unnecessary_wraps, reason = "all commands have the same signature")]
    pub(super) fn uninstall(&mut self) -> Result {
        let names = self.names(|_| true).join(", ");
        let warning = format!(
            "This deletes all data on {names}, also what a restore has moved aside. Backups stay."
        );
        self.steps.push(Step::Confirm { word: "delete", warning });
        let text = "stop the node, and delete its binary, configuration and data";
        self.change(|host, _| Some(Call::new(&host.node.name, Action::Uninstall, text)));
        if !self.absent.is_empty() {
            let absent = self.absent.join(", ");
            self.fail(format!("the data and keys are still on {absent}; run this command again"));
        }
        self.say(format!("uninstalled kvs from {names}"));
        Ok(())
    }
}
