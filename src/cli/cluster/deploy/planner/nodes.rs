//! The command that installs and updates nodes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use similar::{ChangeTag, TextDiff};

use super::Planner;
use crate::cluster::deploy::checks::{Host, TOO_OLD};
use crate::cluster::deploy::facts::Facts;
use crate::cluster::deploy::step::{Action, Call, ExtraFacts, Step};
use crate::cluster::deploy::{Command, Files, Situation, refusal, report};
use crate::error::Result;

/// How long a member that has just been locked out may take to count as down. That is seven probe
/// periods, which the guides raise to 5 s for slow links.
pub(super) const DOWN_SECONDS: u32 = 40;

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
    pub(super) fn with_release(&self, situation: &Situation, action: Action, text: &str) -> Call {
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

    pub(super) fn is_ready(&self) -> bool {
        self.facts.node.as_ref().is_some_and(|node| node.is_ready)
    }

    pub(super) fn lists_member(&self, name: &str) -> bool {
        self.facts.node.iter().flat_map(|node| &node.members).any(|member| member == name)
    }
}

impl Planner<'_> {
    /// Says why no node can be installed on the host.
    pub(super) fn unmet_requirements(&self, host: &Host<'_>) -> Vec<String> {
        let Facts { problems, architecture, .. } = &host.facts;
        let mut unmet = problems.clone();
        if self.order.command.installs() && !self.situation.programs.contains_key(architecture) {
            unmet.push(format!("needs another binary; add a line: program FILE {architecture}"));
        }
        unmet
    }

    pub(super) fn require_hosts(&self, is_needed: impl Fn(&str) -> bool) -> Result {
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
    pub(super) fn print_changes(&mut self) {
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

    pub(super) fn install_keys(&mut self) -> Result {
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

    pub(super) fn start_and_update(&mut self) {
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
    pub(super) fn forget_member(&mut self, member: &str, seconds: u32) {
        let forget = Action::Forget { member: member.to_owned(), seconds };
        let listing = self.host_names(|host| host.lists_member(member));
        self.call_hosts(&listing, &forget, "");
    }
}
