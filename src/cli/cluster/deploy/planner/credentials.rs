//! The commands that renew and rotate credentials.
//!
//! None of them restarts a node or needs a quorum, and none asks anything of a node's peers. A
//! failed or stolen node therefore cannot block these commands.

use super::Planner;
use crate::cluster::deploy::checks::{self, Host, LOCK_OUT};
use crate::cluster::deploy::keys::{Keys, THIEF};
use crate::cluster::deploy::step::{Action, Call, ExtraFacts, Step};
use crate::cluster::deploy::{Changes, Command, refusal, report};
use crate::cluster::inventory::Node;
use crate::error::Result;

impl Host<'_> {
    /// Returns what turns its CAs, certificate and token keys into the current ones.
    pub(super) fn certificate_changes(&self, keys: &Keys) -> Changes {
        let wanted = keys.certificates_for(&self.node.name);
        let retired = self.files().keys().filter(|it| it.starts_with("keys/"));
        let retired = retired.filter(|it| !wanted.contains_key(*it)).map(|it| (it.clone(), None));
        let retired: Changes = retired.collect();
        [self.files_to_update(wanted), retired].concat()
    }
}

impl Planner<'_> {
    /// Installs the certificates and token keys on the hosts that are `wanted`, and waits until the
    /// nodes use them. A node that does not answer reloads them by itself.
    pub(super) fn install(&mut self, text: &str, is_wanted: impl Fn(&Host<'_>) -> bool) {
        self.change_hosts(|host, keys| {
            let action = Action::Install { reloads: host.is_responding() };
            let call = Call::new(&host.node.name, action, text);
            is_wanted(host).then(|| Call { changes: host.certificate_changes(keys), ..call })
        });
    }

    /// A running node sends the key in its secret file to all its peers. So this must come after
    /// [`Self::install`], or one of them could be a thief.
    pub(super) fn install_secret(&mut self) {
        self.change_hosts(|host, keys| {
            let changes = host.files_to_update(keys.secret_file());
            let action = Action::Install { reloads: false };
            let call = Call::new(&host.node.name, action, "install the gossip key");
            (host.is_installed() && !changes.is_empty()).then_some(Call { changes, ..call })
        });
    }

    /// Saves the keys, and installs them on the hosts that are still members.
    pub(super) fn publish(&mut self, saving: &str, installing: &str) -> Result {
        self.save_keys(saving)?;
        let members = self.host_names(|host| self.keys.has_node(&host.node.name));
        self.install(installing, |host| members.contains(&host.node.name));
        Ok(())
    }

    /// Returns the nodes of the inventory that have a certificate.
    fn members(&self) -> Vec<Node> {
        let nodes = self.nodes().into_iter();
        nodes.filter(|node| self.keys.has_node(&node.name)).cloned().collect()
    }

    /// Returns the members in the inventory that may go on using their old credentials.
    fn unconfirmed_members(&self) -> Vec<String> {
        let is_connected = |name: &str| self.situation.is_connected(name);
        // A member that is stopped here and connected all the same is running on another host.
        let mut all = self.host_names(|it| {
            !it.is_responding() && (it.facts.is_active || is_connected(&it.node.name))
        });
        let is_listed = |name: &str| self.hosts.iter().any(|host| host.lists_member(name));
        let absent = self.absent.iter().filter(|it| self.keys.has_member(it) || is_listed(it));
        all.extend(absent.map(|name| (*name).to_owned()));
        all
    }

    /// Makes a revocation fail at its end, if there are members that it has not reached. Also names
    /// the former members that could return.
    pub(super) fn fail_if_members_missed(&mut self) {
        if !self.is_revoking {
            return;
        }
        for name in self.unconfirmed_members() {
            self.warn(format!(
                "{name} has not confirmed the change. {}",
                self.missing_node_advice(&name)
            ));
            self.steps.push(Step::Miss(name));
        }
        for name in checks::unlisted_members(self.situation, &self.keys) {
            if checks::stays_removed(self.situation, &self.keys, &name) {
                self.warn(format!(
                    "{name} was removed, but may still be running; the old credentials work on that \
                     host until you switch it off"
                ));
            } else {
                self.warn(checks::not_in_inventory(&name));
                self.steps.push(Step::Miss(name));
            }
        }
        let removed = Vec::from_iter(self.keys.ledger.removed_but_trusted()).join(", ");
        if !removed.is_empty() {
            self.warn(format!(
                "these removed hosts may still have valid certificates: {removed}. If one is \
                 switched on, it rejoins, and the old credentials work there. To lock them out, \
                 {LOCK_OUT}"
            ));
        }
    }

    /// The list comes last, when the old credential can no longer add anything to it.
    fn finish_rotation(&mut self) {
        self.fail_if_members_missed();
        self.refresh_facts(&ExtraFacts::Access, Command::ListAccess);
    }

    pub(super) fn renew_certs(&mut self) -> Result {
        // Only now is it known which hosts count.
        self.is_revoking = self.has_revoked();
        let inventory = &self.situation.inventory;
        for node in self.members() {
            let (name, shared) = (&node.name, &inventory.balancers);
            let old = self.keys.old_names(&node, shared).join(", ");
            let drops = self.order.drop_old_names && !old.is_empty();
            match self.hosts.iter().find(|host| drops && host.node.name == *name) {
                None => self.keys.issue(&node, shared, self.clock)?,
                Some(host) if host.needs_restart(self.situation) => {
                    return Err(refusal(format!(
                        "{name} may still be listening on {old}; first run: deploy/cluster.sh up"
                    )));
                }
                Some(_) => {
                    self.keys.issue_only(&node, shared, self.clock)?;
                    let text = format!("drop {old} from its certificate");
                    self.steps.push(Step::Detail { node: name.clone(), text });
                }
            }
        }
        self.steps.extend(report::old_names(self.situation, &self.keys));
        self.publish("issue new certificates", "switch to a new certificate")?;
        self.finish("renewed the certificates");
        self.steps.extend(report::ca_warning(&self.keys, self.clock));
        self.fail_if_members_missed();
        Ok(())
    }

    pub(super) fn rotate_token_key(&mut self) -> Result {
        self.keys.replace_token_key()?;
        self.publish("replace ops.key", "accept the new token key instead of the old")?;
        self.say(format!("replaced {}ops.key; give your clients new tokens", self.keys.place));
        let others = self.keys.token_keys().filter(|name| *name != "ops");
        for name in others.map(str::to_owned).collect::<Vec<_>>() {
            self.say(format!(
                "{name}.key still works; to revoke it, delete {name}.pub.pem, and run renew-certs"
            ));
        }
        self.finish_rotation();
        Ok(())
    }

    pub(super) fn rotate_gossip_key(&mut self) -> Result {
        if let Some(unfinished) = report::unfinished_rotation(&self.keys) {
            return Err(refusal(format!("a thief could be sent the new key: {unfinished}")));
        }
        self.publish("", "")?;
        self.keys.replace_gossip_key(self.clock)?;
        self.save_keys("replace the gossip key")?;
        self.install_secret();
        let running = self.host_names(Host::is_responding);
        let wait = |name: &String| Call {
            is_attempt: true,
            ..Call::new(name, Action::AwaitGossipKey, "")
        };
        self.call_in_parallel(running.iter().map(wait).collect());
        self.say("replaced the gossip key");
        self.finish_rotation();
        Ok(())
    }

    /// Only a theft is a reason to cut a member off.
    fn check_none_cut_off(&self) -> Result {
        match self.unconfirmed_members().first() {
            Some(name) if !self.is_revoking => Err(refusal(format!(
                "a new CA would cut off {name}; bring it back first, or use renew-certs if you only \
                 need new certificates. {}",
                self.missing_node_advice(name)
            ))),
            _ => Ok(()),
        }
    }

    /// Names the sites that have not been connected since `time`.
    pub(super) fn sites_away_since(&self, time: &str) -> String {
        let Some(sites) = self.hosts.iter().find_map(|host| host.facts.sites.as_ref()) else {
            return "(unknown, because no node lists them)".to_owned();
        };
        let away = sites.iter().filter(|it| it.away_since.as_deref().is_some_and(|at| at < time));
        away.map(|site| site.name.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Says what a theft costs before anything changes, so that a dry run shows it too.
    pub(super) fn warn_of_theft(&mut self) {
        if self.order.force && !self.order.stolen {
            self.warn("--force declares a theft, as --stolen does");
        }
        let away = self.sites_away_since(&self.clock.now().rfc3339());
        if !away.is_empty() {
            self.warn(format!(
                "the lockout will strand these sites, unless they connect during rotate-certs: {away}"
            ));
        }
    }

    pub(super) fn rotate_certs(&mut self) -> Result {
        self.check_none_cut_off()?;
        if self.is_revoking {
            self.warn_of_theft();
        }
        if self.order.declares_theft() && self.keys.stolen().is_empty() {
            self.keys.report_theft(THIEF, self.clock)?;
        }
        // A site that returned unnoticed would hide that it may have been talking to the thief.
        self.keys.trust_new_ca(self.keys.stolen().is_empty(), self.clock)?;
        self.publish("add the new CA", "trust both the old and the new CA")?;
        if let Some(end) = self.keys.vouched_until() {
            self.switch_ca()?;
            self.say(format!("sites that are away can return until {end:.10}"));
            self.finish_rotation();
        } else {
            self.refresh_facts(&ExtraFacts::Sites, Command::SwitchCa);
        }
        Ok(())
    }

    /// A site learns the new CA from a hub that still has a certificate from the old one.
    pub(super) fn switch_ca_if_learned(&mut self) -> Result {
        self.check_none_cut_off()?;
        if !self.keys.is_rotating() {
            return Err(refusal("the keys have changed meanwhile; run this command again"));
        }
        let since = self.keys.trusted_since(self.clock.now());
        let away = self.sites_away_since(&since);
        if !away.is_empty() && !self.order.force {
            self.save_keys("")?;
            self.fail(format!(
                "the nodes now trust both CAs, so no stolen key is locked out yet. These sites have \
                 not learned the new CA: {away}. Run this command again once each has been \
                 connected, or add --force to cut them off"
            ));
            return Ok(());
        }
        self.switch_ca()?;
        if !away.is_empty() {
            self.say(format!("these sites need a new join string from kvs site rekey: {away}"));
        }
        self.finish_rotation();
        Ok(())
    }

    fn switch_ca(&mut self) -> Result {
        let inventory = &self.situation.inventory;
        self.keys.switch_to_new_ca(&self.members(), &inventory.balancers, self.clock)?;
        self.publish("issue certificates from it", "switch to a certificate from the new CA")?;
        self.keys.drop_old_ca();
        self.publish("retire the old CA", "trust only the new CA")?;
        self.keys.end_rotation();
        self.save_keys("")?;
        self.say("replaced the CA and the certificates");
        self.say(format!("HTTPS clients now need {}ca.pem", self.keys.place));
        Ok(())
    }
}
