//! The commands that renew and rotate credentials.
//!
//! None of them restarts a node or needs a quorum, and none asks anything of a node's peers. So
//! neither a failure nor a thief can stop them.

use super::Planner;
use crate::cluster::deploy::checks::Host;
use crate::cluster::deploy::keys::{Keys, THIEF};
use crate::cluster::deploy::step::{Action, Call, Question};
use crate::cluster::deploy::{Changes, Command, refused, report};
use crate::cluster::inventory::Node;
use crate::error::Result;

impl Host<'_> {
    /// Returns what turns its CAs, certificate and token keys into the current ones.
    pub(super) fn certificate_changes(&self, keys: &Keys) -> Changes {
        let wanted = keys.certificates_for(&self.node.name);
        let retired = self.files().keys().filter(|it| it.starts_with("keys/"));
        let retired = retired.filter(|it| !wanted.contains_key(*it)).map(|it| (it.clone(), None));
        let retired: Changes = retired.collect();
        [self.lacks(wanted), retired].concat()
    }
}

impl Planner<'_> {
    /// Installs the certificates and token keys on the hosts that are `wanted`, and waits until the
    /// nodes use them. A node that does not answer reloads them by itself.
    pub(super) fn install(&mut self, text: &str, is_wanted: impl Fn(&Host<'_>) -> bool) {
        self.change(|host, keys| {
            let action = Action::Install { reloads: host.answers() };
            let call = Call::new(&host.node.name, action, text);
            is_wanted(host).then(|| Call { changes: host.certificate_changes(keys), ..call })
        });
    }

    /// A running node sends the key in its secret file to all its peers. So this must come after
    /// [`Self::install`], or one of them could be a thief.
    pub(super) fn install_secret(&mut self) {
        self.change(|host, keys| {
            let changes = host.lacks(keys.secret_file());
            let action = Action::Install { reloads: false };
            let call = Call::new(&host.node.name, action, "install the gossip key");
            (host.is_installed() && !changes.is_empty()).then_some(Call { changes, ..call })
        });
    }

    /// Saves the keys, and installs them on the hosts that are still members.
    pub(super) fn publish(&mut self, saving: &str, installing: &str) -> Result {
        self.save(saving)?;
        let members = self.names(|host| self.keys.has_node(&host.node.name));
        self.install(installing, |host| members.contains(&host.node.name));
        Ok(())
    }

    /// Returns the nodes of the inventory that have a certificate.
    fn members(&self) -> Vec<Node> {
        let nodes = self.situation.inventory.nodes.iter();
        nodes.filter(|node| self.keys.has_node(&node.name)).cloned().collect()
    }

    /// Returns the nodes that may go on using their old credentials.
    fn unconfirmed(&self) -> String {
        let silent = self.names(|host| host.facts.is_active && !host.answers());
        let all = self.absent.iter().copied().chain(silent.iter().map(String::as_str));
        all.filter(|name| self.keys.has_node(name)).collect::<Vec<_>>().join(", ")
    }

    pub(super) fn renew_certs(&mut self) -> Result {
        for node in self.members() {
            self.keys.issue(&node, &self.situation.inventory.balancers, self.clock)?;
        }
        self.publish("issue new certificates", "switch to a new certificate")?;
        self.finish("renewed all certificates");
        self.steps.extend(report::ca_warning(&self.keys, self.clock));
        Ok(())
    }

    pub(super) fn rotate_token_key(&mut self) -> Result {
        self.keys.replace_token_key()?;
        self.publish("replace ops.key", "accept the new token key instead of the old")?;
        let (place, unconfirmed) = (self.keys.place.clone(), self.unconfirmed());
        if !unconfirmed.is_empty() && !self.order.force {
            self.fail(format!(
                "{place}ops.key is new, but the old one may still work on {unconfirmed}; once \
                 reachable, run: deploy/cluster.sh up"
            ));
            return Ok(());
        }
        self.finish(&format!("replaced {place}ops.key; give your clients new tokens"));
        let others = self.keys.token_keys().filter(|name| *name != "ops");
        for name in others.map(str::to_owned).collect::<Vec<_>>() {
            self.say(format!(
                "{name}.key still works; to end that, delete {name}.pub.pem, and run up"
            ));
        }
        Ok(())
    }

    pub(super) fn rotate_gossip_key(&mut self) -> Result {
        if let Some(unfinished) = report::unfinished(&self.keys) {
            return Err(refused(format!("a thief could be sent the new key: {unfinished}")));
        }
        self.publish("", "")?;
        self.keys.replace_gossip_key(self.clock)?;
        self.save("replace the gossip key")?;
        self.install_secret();
        let running = self.names(Host::answers);
        self.together(running.iter().map(|it| Call::new(it, Action::AwaitGossipKey, "")).collect());
        self.finish("all nodes have the new gossip key");
        Ok(())
    }

    fn check_none_cut_off(&self) -> Result {
        let unconfirmed = self.unconfirmed();
        if unconfirmed.is_empty() || self.order.force {
            return Ok(());
        }
        Err(refused(format!(
            "a new CA would cut off {unconfirmed}. To accept that, add --force. If you only need new \
             certificates, use renew-certs"
        )))
    }

    pub(super) fn rotate_certs(&mut self) -> Result {
        self.check_none_cut_off()?;
        if self.order.force && self.keys.stolen().is_empty() {
            self.keys.report_theft(THIEF, self.clock)?;
        }
        // A site that returned unnoticed would hide that it may have been talking to the thief.
        self.keys.trust_new_ca(self.keys.stolen().is_empty(), self.clock)?;
        self.publish("add the new CA", "trust both the old and the new CA")?;
        if let Some(end) = self.keys.vouched_until() {
            self.switch_ca()?;
            self.say(format!("sites that are away can return until {end:.10}"));
        } else {
            self.look_again(&Question::Sites, Command::SwitchCa);
        }
        Ok(())
    }

    /// A site learns the new CA from a hub that still has a certificate from the old one.
    pub(super) fn switch_ca_if_learned(&mut self) -> Result {
        self.check_none_cut_off()?;
        if !self.keys.is_rotating() {
            return Err(refused("the keys have changed meanwhile; run this command again"));
        }
        let since = self.keys.trusted_since(self.clock.now());
        let away = match self.hosts.iter().find_map(|host| host.facts.sites.as_ref()) {
            None => "(unknown, because no node lists them)".to_owned(),
            Some(sites) => {
                let away =
                    sites.iter().filter(|(_, last)| last.as_ref().is_some_and(|at| *at < since));
                away.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
            }
        };
        if !away.is_empty() && !self.order.force {
            self.save("")?;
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
        Ok(())
    }

    fn switch_ca(&mut self) -> Result {
        let inventory = &self.situation.inventory;
        self.keys.switch_to_new_ca(&self.members(), &inventory.balancers, self.clock)?;
        self.publish("issue certificates from it", "switch to a certificate from the new CA")?;
        self.keys.drop_old_ca();
        self.publish("retire the old CA", "trust only the new CA")?;
        self.keys.end_rotation();
        self.save("")?;
        self.finish("replaced the CA and all certificates");
        self.say(format!("HTTPS clients now need {}ca.pem", self.keys.place));
        Ok(())
    }
}
