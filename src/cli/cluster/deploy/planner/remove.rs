//! The commands that take nodes out of the cluster.

use super::Planner;
use super::nodes::DOWN_SECONDS;
use crate::cluster::deploy::checks::{Host, LOCK_OUT};
use crate::cluster::deploy::refusal;
use crate::cluster::deploy::step::{Action, Call, Step};
use crate::error::Result;

impl Planner<'_> {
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
