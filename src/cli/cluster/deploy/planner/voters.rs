//! Brings the voters in line with the inventory.

use super::Planner;
use crate::cluster::deploy::checks::Host;
use crate::cluster::deploy::facts::Quorum;
use crate::cluster::deploy::step::{Action, Call};
use crate::error::Result;
use kvs_client::api::{QuorumStatus, VoterState};

impl Host<'_> {
    fn quorum(&self) -> Option<&QuorumStatus> {
        self.facts.quorum.known()
    }

    pub(super) fn knows_no_quorum(&self) -> bool {
        match &self.facts.quorum {
            Quorum::Known(status) => (status.generation, status.epoch) == (1, 0),
            known => matches!(known, Quorum::Missing),
        }
    }

    /// Returns the state of the voter `name`, as this host's node sees it.
    pub(super) fn vote_of(&self, name: &str) -> Option<VoterState> {
        Some(self.quorum()?.voters.iter().find(|voter| voter.name == name)?.state)
    }
}

impl<'a> Planner<'a> {
    /// Returns the action that begins the quorum, and its description.
    pub(super) fn founding_action(&self) -> (Action, String) {
        // Two voters would survive no failure, and would stop working twice as often as one.
        let mut voters = self.host_names(|_| true);
        voters.truncate(if voters.len() < 3 { 1 } else { 3 });
        let text = format!("begin the quorum with the voters {}", voters.join(", "));
        (Action::BeginQuorum(voters), text)
    }

    /// A running node that does not answer cannot say whether the majority needs it. It is restarted
    /// without asking, but only if no other node counts on it.
    pub(super) fn may_vote(&self, host: &Host<'_>) -> bool {
        let counts_on_it = |it: &Host<'_>| it.vote_of(&host.node.name) == Some(VoterState::Voting);
        host.is_responding() || !host.facts.is_active || self.hosts.iter().any(counts_on_it)
    }

    /// Returns the latest account of the quorum among the hosts that stay.
    pub(super) fn newest_quorum(&self) -> Option<(&Host<'a>, &QuorumStatus)> {
        let others = self.hosts.iter().filter(|host| !self.order.removes(&host.node.name));
        let known = others.filter_map(|host| Some((host, host.quorum()?)));
        known.max_by_key(|(_, it)| (it.generation, it.epoch, it.voting()))
    }

    /// Notes the number of voters, which a removal may lower until there is a replacement.
    pub(super) fn remember_voters(&mut self) {
        let voters = self.newest_quorum().map(|(_, it)| it.voters.len()).filter(|it| *it > 3);
        self.keys.ledger.voters = self.keys.ledger.voters.max(voters);
    }

    /// Returns the call that replaces the voters that were removed, and adds voters up to three, or
    /// up to their number before a removal.
    pub(super) fn voter_change(
        &self,
        can_vote: impl Fn(&Host<'a>) -> bool,
    ) -> Result<Option<Call>, String> {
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
    pub(super) fn change_voters_or_warn(&mut self) -> Option<usize> {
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
}
