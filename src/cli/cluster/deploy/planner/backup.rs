//! The commands that back up and restore a cluster.

use std::path::{Path, PathBuf};

use super::Planner;
use crate::cluster::backup::CLOSED;
use crate::cluster::deploy::checks::Host;
use crate::cluster::deploy::facts::Facts;
use crate::cluster::deploy::refusal;
use crate::cluster::deploy::step::{Action, Call, Step};
use crate::error::Result;

impl Planner<'_> {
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
}
