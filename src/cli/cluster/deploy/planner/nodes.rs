//! The commands that install, update, remove, back up and restore nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use similar::{ChangeTag, TextDiff};

use super::Planner;
use crate::cluster::backup::CLOSED;
use crate::cluster::deploy::checks::{Host, LOCK_OUT, TOO_OLD};
use crate::cluster::deploy::facts::{Facts, Quorum};
use crate::cluster::deploy::step::{Action, Call, ExtraFacts, Step};
use crate::cluster::deploy::{Command, Files, Situation, refusal, report};
use crate::error::Result;
use kvs_client::api::{QuorumStatus, VoterState};

/// How long a member that has just been locked out may take to count as down. That is seven probe
/// periods, which the guides raise to 5 s for slow links.
const DOWN_SECONDS: u32 = 40;

impl Host<'_> {
    /// Returns the files that take a restart.
    fn settings(&self, situation: &Situation) -> Files {
        let inventory = &situation.inventory;
        let files = [
            ("environment", inventory.environment.clone()),
            ("kvs.service", self.node.systemd_unit()),
            ("kvs.toml", self.node.configuration(&inventory.nodes)),
        ];
        files.map(|(name, text)| (name.to_owned(), text)).into()
    }

    /// Returns the lines of its settings that the inventory changes, as in a diff, by file.
    fn changed_lines(&self, situation: &Situation) -> Vec<(String, ChangeTag, String)> {
        let mut lines = Vec::new();
        for (name, new) in self.settings(situation) {
            let old = self.files().get(&name).map_or("", String::as_str);
            let diff = TextDiff::from_lines(old, new.as_str());
            let changed = diff.iter_all_changes().filter(|it| it.tag() != ChangeTag::Equal);
            lines.extend(
                changed.map(|it| (name.clone(), it.tag(), it.value().trim_end().to_owned())),
            );
        }
        lines
    }

    /// A node that is ready needs new seeds only for its next start. So a dead voter can be replaced
    /// without restarting the other two, which the majority depends on.
    pub(super) fn needs_restart(&self, situation: &Situation) -> bool {
        let can_wait = |line: &str| line.starts_with("seeds = ") && self.is_ready();
        self.facts.is_stale
            || self.facts.is_unproven
            || !self.changed_lines(situation).iter().all(|(_, _, line)| can_wait(line))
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

    /// Returns the address at which sites have reached it so far, if the inventory changes that.
    fn abandoned_address(&self) -> Option<String> {
        // `advertise` comes after `listen`, if there is one.
        let old = self.files().get("kvs.toml")?.rsplit('"').find(|it| it.ends_with(":7947"))?;
        (old != self.node.peer_address()).then(|| old.to_owned())
    }

    fn is_ready(&self) -> bool {
        self.facts.node.as_ref().is_some_and(|node| node.is_ready)
    }

    fn quorum(&self) -> Option<&QuorumStatus> {
        self.facts.quorum.known()
    }

    fn knows_no_quorum(&self) -> bool {
        match &self.facts.quorum {
            Quorum::Known(status) => (status.generation, status.epoch) == (1, 0),
            known => matches!(known, Quorum::Missing),
        }
    }

    /// Returns the state of the voter `name`, as this host's node sees it.
    fn vote_of(&self, name: &str) -> Option<VoterState> {
        Some(self.quorum()?.voters.iter().find(|voter| voter.name == name)?.state)
    }

    pub(super) fn lists_member(&self, name: &str) -> bool {
        self.facts.node.iter().flat_map(|node| &node.members).any(|member| member == name)
    }
}

impl<'a> Planner<'a> {
    /// Says why no node can be installed on the host.
    pub(super) fn unmet_requirements(&self, host: &Host<'_>) -> Vec<String> {
        let Facts { problems, architecture, .. } = &host.facts;
        let mut unmet = problems.clone();
        if self.order.command.installs() && !self.situation.programs.contains_key(architecture) {
            unmet.push(format!("needs another binary; add a line: program FILE {architecture}"));
        }
        unmet
    }

    fn require_hosts(&self, is_needed: impl Fn(&str) -> bool) -> Result {
        match self.absent.iter().find(|name| is_needed(name)) {
            Some(name) => Err(refusal(format!(
                "{name} has to be installed, but cannot be reached. {}",
                self.missing_node_advice(name)
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn up(&mut self) -> Result {
        self.require_hosts(|name| !self.keys.has_member(name))?;
        self.check_releases()?;
        self.print_changes();
        self.warn_of_move();
        // A removal may have found no node running, or the operator has used --force.
        let mut voters = self.newest_quorum().into_iter().flat_map(|(_, it)| &it.voters);
        let has_lost_voter = voters.any(|it| !self.keys.has_member(&it.name));
        if has_lost_voter {
            self.remember_voters();
        }
        // Deleting a token key and running `up` is a revocation too.
        self.is_revoking = self.has_revoked();
        self.install_keys()?;
        self.fail_if_members_missed();
        self.is_revoking = false;
        self.start_and_update();
        Ok(())
    }

    /// Fails if a new binary would cut off a member whose host has not answered. The sites that it
    /// cuts off are only named, because a site loses nothing by being offline.
    fn check_releases(&mut self) -> Result {
        let situation = self.situation;
        let mut members = self.hosts.iter().filter(|host| host.facts.has_data);
        if !members.any(|host| host.missing_program(situation).is_some()) {
            return Ok(());
        }
        if let Some(name) = situation.node_facts().flat_map(|node| &node.too_old).next() {
            return Err(refusal(format!("{name} {TOO_OLD}")));
        }
        let lists: Vec<_> = self.hosts.iter().filter_map(|it| it.facts.sites.as_ref()).collect();
        let too_old = lists.iter().copied().flatten().filter(|site| site.is_too_old);
        let mut names: BTreeSet<_> = too_old.map(|site| site.name.as_str()).collect();
        if lists.is_empty() {
            names.insert("(unknown, because no node lists them)");
        }
        if !names.is_empty() {
            self.warn(format!(
                "these sites run a release before 0.6.0, which hubs after 0.6.0 refuse: {}. Each is \
                 then offline until you upgrade it, and delivers its unsent writes afterwards",
                Vec::from_iter(names).join(", ")
            ));
        }
        Ok(())
    }

    /// An older inventory must not revert a setting unnoticed.
    fn print_changes(&mut self) {
        for host in self.hosts.iter().filter(|host| host.files().contains_key("kvs.toml")) {
            let lines = host.changed_lines(self.situation).into_iter();
            let lines = lines.map(|(file, sign, line)| format!("{file}: {sign} {line}"));
            let program = host.missing_program(self.situation);
            let program = program
                .map(|it| format!("binary: {} replaces {}", it.display(), host.facts.version));
            let detail = |text| Step::Detail { node: host.node.name.clone(), text };
            self.steps.extend(lines.chain(program).map(detail));
        }
    }

    /// A site learns a new address only from a hub that it can reach.
    fn warn_of_move(&mut self) {
        let old: Vec<_> = self.hosts.iter().filter_map(Host::abandoned_address).collect();
        let mut away = self.sites_away_since(&self.clock.now().rfc3339());
        // While the only hub moves, all sites are away.
        if let [Host { facts: Facts { sites: Some(sites), .. }, .. }] = self.hosts.as_slice() {
            away = sites.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
        }
        if !old.is_empty() && !away.is_empty() {
            let any = if old.iter().any(|it| it.starts_with('[')) { "[::]" } else { "0.0.0.0" };
            self.warn(format!(
                "these sites have no hub from which to learn the new addresses: {away}. To let them \
                 return at {}, keep the old addresses on the hosts, and add this line to the \
                 inventory until each site has been connected: set peer.listen {any}:7947",
                old.join(", ")
            ));
        }
    }

    fn install_keys(&mut self) -> Result {
        let inventory = &self.situation.inventory;
        let text = match self.keys.cluster() {
            None => format!("generate the cluster's keys in {}", self.keys.place),
            Some(_) => format!("update the keys in {}", self.keys.place),
        };
        self.keys.create_or_renew(&inventory.nodes, &inventory.balancers, self.clock)?;
        self.steps.extend(report::old_names(self.situation, &self.keys));
        self.save_keys(&text)?;
        let is_behind = |host: &Host<'_>| {
            !host.certificate_changes(&self.keys).is_empty()
                || !host.files_to_update(self.keys.secret_file()).is_empty()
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
        self.change_hosts(|host, keys| {
            let mut call = host.with_release(situation, Action::Start, "start");
            call.changes.extend(host.files_to_update(keys.secret_file()));
            (!host.facts.is_active).then_some(call)
        });
        let needs_update = |host: &Host<'_>| {
            let Facts { is_active, program, .. } = &host.facts;
            (*is_active && host.needs_restart(situation))
                || ((*is_active || program.is_some()) && host.missing_program(situation).is_some())
        };
        self.change_hosts(|host, _| {
            let changes = host.files_to_update(host.settings(situation));
            let call =
                Call::new(&host.node.name, Action::Install { reloads: false }, "update the seeds");
            (!changes.is_empty() && !needs_update(host)).then_some(Call { changes, ..call })
        });
        let mut due: Vec<_> = self.hosts.iter().filter(|it| needs_update(it)).cloned().collect();
        // A bad binary stays on one host, and a repair does not wait behind a voter that is needed.
        due.sort_by_key(|host| (!host.facts.is_unproven, host.is_ready()));
        // No voter can restart until the successor of a dead one has its vote.
        let new = self.host_names(|host| !host.facts.has_data);
        let early = self.voter_change(|it| it.is_ready() || !it.facts.has_data).ok().flatten();
        let early = early.filter(|_| !due.is_empty());
        // A dry run ends before `conclude`, which changes the voters.
        let is_new = |it: &Host<'_>| !it.facts.has_data || it.knows_no_quorum();
        let expected = match self.voter_change(|_| true) {
            _ if self.hosts.iter().all(is_new) => {
                Some(format!("will then {}", self.founding_action().1))
            }
            Ok(Some(late)) if early.as_ref().is_none_or(|it| it.action != late.action) => {
                Some(format!("will then {}", late.text))
            }
            Ok(_) => None,
            Err(_) => Some("may then change the voters, depending on which nodes run".to_owned()),
        };
        if let Some(handover) = early {
            self.call_hosts(&new, &Action::Sync(vec![]), "");
            self.call_in_parallel(vec![handover]);
        }
        for host in due {
            let action =
                Action::Update { may_vote: self.may_vote(&host), peers: self.sync_peers(&host) };
            let call =
                host.with_release(situation, action, "restart with the new binary or settings");
            self.change_hosts(|host, _| (host.node.name == call.node).then(|| call.clone()));
        }
        let all = self.host_names(|_| true);
        self.call_hosts(&all, &Action::Sync(all.clone()), "wait until in sync");
        self.steps.extend(expected.map(|text| Step::Detail { node: "all".into(), text }));
        self.refresh_facts(&ExtraFacts::Nothing, Command::Conclude);
    }

    /// Returns the action that begins the quorum, and its description.
    fn founding_action(&self) -> (Action, String) {
        // Two voters would survive no failure, and would stop working twice as often as one.
        let mut voters = self.host_names(|_| true);
        voters.truncate(if voters.len() < 3 { 1 } else { 3 });
        let text = format!("begin the quorum with the voters {}", voters.join(", "));
        (Action::BeginQuorum(voters), text)
    }

    /// A running node that does not answer cannot say whether the majority needs it. It is restarted
    /// without asking, but only if no other node counts on it.
    fn may_vote(&self, host: &Host<'_>) -> bool {
        let counts_on_it = |it: &Host<'_>| it.vote_of(&host.node.name) == Some(VoterState::Voting);
        host.is_responding() || !host.facts.is_active || self.hosts.iter().any(counts_on_it)
    }

    /// Returns the nodes that a node syncs with now, and so has to sync with after an update.
    fn sync_peers(&self, host: &Host<'_>) -> Vec<String> {
        let connected = host.facts.node.as_ref().map(|node| &node.connected);
        self.host_names(|peer| connected.map_or(peer.is_ready(), |it| it.contains(&peer.node.name)))
    }

    pub(super) fn conclude(&mut self) -> Result {
        let inventory = &self.situation.inventory;
        let Some(asked) = self.hosts.iter().find(|host| host.is_responding()).cloned() else {
            return Err(refusal("no node answers; run this command again"));
        };
        let members = self.situation.node_facts().flat_map(|node| &node.members);
        for member in members.filter(|it| inventory.node(it).is_none()).collect::<BTreeSet<_>>() {
            self.forget_member(member, DOWN_SECONDS);
        }
        // A node that has been emptied must not begin a second quorum, so all have to know of none.
        if self.hosts.iter().all(Host::knows_no_quorum) {
            if !self.absent.is_empty() {
                let absent = self.absent.join(", ");
                self.fail(format!(
                    "strong keys do not work: no node that answers knows the voters, and {absent} may"
                ));
                return Ok(());
            }
            let (action, text) = self.founding_action();
            self.call_host(&asked, action, &text);
        }
        self.call_host(&asked, Action::StrongRead, "");
        let voters = self.change_voters_or_warn();
        // From now on, the operator may choose fewer voters by hand.
        if self.keys.ledger.voters.take_if(|wanted| voters >= Some(*wanted)).is_some() {
            self.save_keys("")?;
        }
        let all = self.host_names(|_| true);
        self.call_hosts(&all, &Action::CheckHttps, "");
        self.steps.extend(report::unfinished_rotation(&self.keys).map(Step::Warn));
        self.steps.extend(report::ca_warning(&self.keys, self.clock));
        self.finish("all nodes are ready and have converged");
        self.steps.extend(report::example_commands(self.situation, &self.keys, self.clock));
        Ok(())
    }

    /// Has every node that lists the member drop it. One node would tell the others, but the next
    /// command could be faster than that gossip.
    fn forget_member(&mut self, member: &str, seconds: u32) {
        let forget = Action::Forget { member: member.to_owned(), seconds };
        let listing = self.host_names(|host| host.lists_member(member));
        self.call_hosts(&listing, &forget, "");
    }

    /// Returns the latest account of the quorum among the hosts that stay.
    fn newest_quorum(&self) -> Option<(&Host<'a>, &QuorumStatus)> {
        let others = self.hosts.iter().filter(|host| !self.order.removes(&host.node.name));
        let known = others.filter_map(|host| Some((host, host.quorum()?)));
        known.max_by_key(|(_, it)| (it.generation, it.epoch, it.voting()))
    }

    /// Notes the number of voters, which a removal may lower until there is a replacement.
    fn remember_voters(&mut self) {
        let voters = self.newest_quorum().map(|(_, it)| it.voters.len()).filter(|it| *it > 3);
        self.keys.ledger.voters = self.keys.ledger.voters.max(voters);
    }

    /// Returns the call that replaces the voters that were removed, and adds voters up to three, or
    /// up to their number before a removal.
    fn voter_change(&self, can_vote: impl Fn(&Host<'a>) -> bool) -> Result<Option<Call>, String> {
        let others = || self.hosts.iter().filter(|host| !self.order.removes(&host.node.name));
        let Some((asked, status)) = self.newest_quorum() else {
            let has_none = |host: &Host<'_>| matches!(host.facts.quorum, Quorum::Missing);
            let is_certain = self.absent.is_empty() && self.hosts.iter().all(has_none);
            return if is_certain {
                Ok(None)
            } else {
                Err("no other node names the voters".into())
            };
        };
        let voters: Vec<_> = status.voters.iter().map(|voter| voter.name.clone()).collect();
        let stays = |name: &&String| self.keys.has_member(name) && !self.order.removes(name);
        let mut next: Vec<_> = voters.iter().filter(stays).cloned().collect();
        let all_stay = next == voters;
        let wanted = voters.len().max(self.keys.ledger.voters.unwrap_or(3));
        let spares = others().filter(|host| can_vote(host) && !voters.contains(&host.node.name));
        next.extend(spares.map(|host| host.node.name.clone()));
        next.truncate(wanted);
        // An even number survives no more failures than one less.
        let useful = if next.len() < wanted { next.len().saturating_sub(1) | 1 } else { wanted };
        if all_stay && useful <= voters.len() {
            return Ok(None);
        }
        let is_idle = |name: &String| {
            !voters.contains(name) && !next.contains(name) && !self.order.removes(name)
        };
        if next.len() < voters.len()
            && let Some(node) = self.nodes().iter().find(|it| is_idle(&it.name))
        {
            return Err(format!("{}, which would take the vote, is not ready", node.name));
        }
        if next.len() < wanted {
            next.sort_by_key(|voter| *voter != asked.node.name);
            next.truncate(useful);
        }
        let is_down = |name: &&String| {
            asked.vote_of(name) == Some(VoterState::Absent)
                && !self.hosts.iter().any(|host| host.node.name == **name && host.is_responding())
        };
        if 2 * voters.iter().filter(is_down).count() >= voters.len() {
            return Err("most of them are down (see \"Strong keys have no majority\" in \
                        deploy/docs/RUNBOOKS.md)"
                .into());
        }
        if let Some(name) = next.iter().find(is_down) {
            return Err(format!("the voter {name} is down"));
        }
        let text = format!("change the voters from {} to {}", voters.join(", "), next.join(", "));
        Ok(Some(Call::new(&asked.node.name, Action::SetVoters(next), text)))
    }

    /// Returns how many voters there will be, if that is known.
    fn change_voters_or_warn(&mut self) -> Option<usize> {
        match self.voter_change(Host::is_ready) {
            Ok(None) => self.newest_quorum().map(|(_, it)| it.voters.len()),
            Ok(Some(call)) => {
                let Action::SetVoters(voters) = &call.action else { return None };
                let voters = voters.len();
                self.call_in_parallel(vec![call]);
                Some(voters)
            }
            Err(why) => {
                self.warn(format!(
                    "the voters stay as they are until the next `up`, because {why}"
                ));
                None
            }
        }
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
            host.node.name == name || host.lists_member(name) || host.vote_of(name).is_some()
        };
        self.keys.ledger.has_had_certificate(name) || self.hosts.iter().any(knows)
    }

    pub(super) fn remove(&mut self) -> Result {
        let name = self.argument();
        if self.drop_if_never_installed() {
            return Ok(());
        }
        let Some(host) = self.hosts.iter().find(|host| host.node.name == name) else {
            return Err(refusal(format!(
                "{name} cannot leave. {}",
                self.missing_node_advice(name)
            )));
        };
        if !host.is_responding() && !host.facts.has_left {
            return Err(refusal(format!(
                "{name} is not running, so it cannot hand over its writes; first run: \
                 deploy/cluster.sh up. {}",
                self.missing_node_advice(name)
            )));
        }
        let handover = self.voter_change(Host::is_ready).map_err(|why| {
            let mut advice = vec!["first run: deploy/cluster.sh up".to_owned()];
            let bring_back =
                |name: &&str| format!("That needs {name}. {}", self.missing_node_advice(name));
            advice.extend(self.absent.iter().map(bring_back));
            refusal(format!("the voters cannot change, because {why}; {}", advice.join(". ")))
        })?;
        self.claim_hosts();
        self.remember_voters();
        self.save_keys("")?;
        self.call_in_parallel(Vec::from_iter(handover));
        let leave = Call::new(name, Action::Leave, "leave the cluster and disable the service");
        self.change_hosts(|host, _| (host.node.name == name).then(|| leave.clone()));
        self.keys.remove_node(name);
        self.publish("delete its certificate", "")?;
        // Until here, running this command again completes it.
        self.steps.push(Step::Drop(name.to_owned()));
        self.finish(&format!("removed {name}"));
        self.say("now run: deploy/cluster.sh up");
        self.say(format!("its keys stay valid until you {LOCK_OUT}"));
        Ok(())
    }

    /// Removes a dead or stolen node.
    pub(super) fn force_remove(&mut self) -> Result {
        let name = self.argument();
        let is_listed = self.situation.inventory.node(name).is_some();
        if self.drop_if_never_installed() {
            return Ok(());
        }
        if !self.is_known(name) {
            return Err(self.no_such_node(name));
        }
        self.remember_voters();
        if self.order.declares_theft() {
            self.warn_of_theft();
            if !self.keys.stolen().contains(&name) {
                self.keys.report_theft(name, self.clock)?;
            }
            self.save_keys("delete its certificate, and create the CA that will lock it out")?;
        } else if self.situation.is_connected(name) {
            return Err(refusal(format!(
                "{name} is still connected to the cluster. If it has only just died, retry in a \
                 minute. Otherwise switch it off, or remove it without --dead"
            )));
        } else {
            self.keys.remove_node(name);
            self.save_keys("delete its certificate")?;
        }
        self.steps.extend(is_listed.then(|| Step::Drop(name.to_owned())));
        self.publish("", "")?;
        self.finish(&format!("removed {name}"));
        if self.order.dead {
            self.say(format!(
                "its keys stay valid until the next rotate-certs and rotate-gossip-key. If somebody \
                 else may have its disk, now or later, run: deploy/cluster.sh remove {name} --stolen"
            ));
            self.say("add any replacement to the inventory, and run: deploy/cluster.sh up");
        } else if !self.keys.stolen().is_empty() {
            self.say(format!(
                "its keys still work. To lock it out, give {}new/ca.pem to your HTTPS clients, and \
                 {LOCK_OUT}",
                self.keys.place
            ));
        }
        // This comes last, because a thief can keep the voters from changing.
        self.change_voters_or_warn();
        self.forget_member(name, if self.order.dead { DOWN_SECONDS } else { 0 });
        Ok(())
    }

    /// A backup installs nothing, so the keys may be stale or lost. But a thief must not supply it.
    fn admit_for_backup(&mut self) {
        let mut hosts = Vec::new();
        for node in self.nodes() {
            match self.situation.facts.get(&node.name) {
                Some(Ok(facts)) => hosts.push(Host::new(node, facts, &self.keys)),
                Some(Err(why)) => self.skip(&node.name, &self.unreachable_message(node, why)),
                None => {}
            }
        }
        for host in &hosts {
            let (node, keys) = (host.node, &self.keys);
            let accuses = |other: &&Host<'_>| {
                other.node.name != node.name && other.record.ledger.may_be_stolen(node)
            };
            let is_foreign = keys.cluster().is_some() && !host.is_related_to(keys);
            if let Some(witness) = hosts.iter().find(accuses) {
                self.skip(
                    &node.name,
                    &format!("is skipped: {} calls it stolen", witness.node.name),
                );
            } else if host.may_be_stolen(keys) {
                self.skip(&node.name, "is skipped: it may be stolen");
            } else if is_foreign || host.has_other_data() || host.other_name().is_some() {
                self.skip(&node.name, "is skipped: it is another node, or from another cluster");
            } else {
                self.hosts.push(host.clone());
            }
        }
    }

    pub(super) fn backup(&mut self) -> Result {
        self.admit_for_backup();
        let Some(from) = self.hosts.iter().find(|host| host.is_ready()).cloned() else {
            return Err(refusal(
                "no member is ready; start one, and delete any stolen host from the inventory",
            ));
        };
        if !self.order.force {
            // A host that ssh has missed may be running all the same.
            let mut running = self.host_names(|host| host.facts.is_active);
            running.extend(from.facts.node.iter().flat_map(|node| node.connected.clone()));
            self.call_host(
                &from,
                Action::Sync(running),
                "sync with all running nodes (unless --force)",
            );
        }
        let name = format!("download-{}", self.clock.now().rfc3339().replace(':', ""));
        let to = Path::new(self.order.argument.as_deref().unwrap_or("backups")).join(&name);
        let done = format!("downloaded and verified {} from {}", to.display(), from.node.name);
        self.call_host(&from, Action::Backup { name, to }, "make a backup and move it here");
        self.say(done);
        Ok(())
    }

    pub(super) fn restore(&mut self) -> Result {
        let (situation, backup) = (self.situation, PathBuf::from(self.argument()));
        self.require_hosts(|_| true)?;
        self.steps.push(Step::Verify(backup.clone()));
        self.print_changes();
        let aside = format!("before-restore-{}", self.now().replace(':', ""));
        let with_data = self.host_names(|host| host.facts.has_data).join(", ");
        if !with_data.is_empty() {
            let warning =
                format!("This stops {with_data}, and moves the data to /var/lib/kvs/data/{aside}.");
            self.steps.push(Step::Confirm { word: "restore", warning });
        }
        // The keys get their new secret only once no host has the old one.
        self.change_hosts(|host, _| {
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
        let first = self.host_names(|_| true).into_iter().next();
        self.change_hosts(|host, keys| {
            let text = format!("restore {}", backup.display());
            let mut call = host.with_release(situation, Action::Restore(backup.clone()), &text);
            call.changes.extend(host.files_to_update(keys.secret_file()));
            Some(call).filter(|call| Some(&call.node) == first.as_ref())
        });
        self.say(CLOSED);
        self.start_and_update();
        Ok(())
    }

    #[expect(clippy::unnecessary_wraps, reason = "all commands have the same signature")]
    pub(super) fn uninstall(&mut self) -> Result {
        let names = self.host_names(|_| true).join(", ");
        let warning = format!(
            "This deletes all data on {names}, also what a restore has moved aside. Backups stay."
        );
        self.steps.push(Step::Confirm { word: "delete", warning });
        let text = "stop the node, and delete its binary, configuration and data";
        self.change_hosts(|host, _| Some(Call::new(&host.node.name, Action::Uninstall, text)));
        if !self.absent.is_empty() {
            let absent = self.absent.join(", ");
            self.fail(format!("the data and keys are still on {absent}; run this command again"));
        }
        self.say(format!("uninstalled kvs from {names}"));
        Ok(())
    }
}
