//! Simulates an operator who follows the advice in each error message, and knows nothing else about
//! the planner.

use super::world::World;
use crate::offline::token::make_keys;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::system::GossipKey;
use kvs_runtime::certificate;
use kvs_runtime::clock::Clock;

const COMMANDS_MAX: usize = 40;

/// Follows the advice that `command` has `said`, and any further advice, until the command has
/// succeeded and the cluster is healthy. Meanwhile the model checks that no credential comes back.
pub(super) fn follow(world: &mut World, operator: usize, command: &str, said: &str) {
    let with_data = world.machines.iter().filter(|(_, it)| it.facts.has_data);
    let with_data: Vec<_> = with_data.map(|(name, _)| name.clone()).collect();
    let todo = ["status", "up", command].map(str::to_owned).into();
    let mut reader = Reader { world, operator, todo, overwrite: Vec::new(), has_asked: false };
    let (mut story, mut outcome) = (vec![command.to_owned()], Err(said.to_owned()));
    loop {
        story.push(outcome.clone().unwrap_or_else(|said| said));
        let has_data = |name: &String| reader.world.machines[name].facts.has_data;
        assert!(with_data.iter().all(has_data), "the advice wiped a host:\n{}", story.join("\n"));
        match outcome {
            // `status` only warns of the voters.
            Ok(said) if reader.todo.len() == 1 && said.contains("run: deploy/cluster.sh up") => {
                reader.todo.push("up".to_owned());
            }
            Ok(_) => drop(reader.todo.pop()),
            // Only a backup helps now, and the model has none.
            Err(said)
                if said.contains("no member can be used")
                    && !said.contains("lacks the member")
                    && reader.has_no_member() =>
            {
                return;
            }
            Err(said) => assert!(reader.run_advice(&said), "no way on:\n{}", story.join("\n")),
        }
        let Some(line) = reader.next_line() else { break };
        assert!(
            story.len() < 2 * COMMANDS_MAX,
            "the advice goes in circles:\n{}",
            story.join("\n")
        );
        outcome = reader.world.run(operator, &line);
        story.push(format!("$ {line}"));
    }
    let (nodes, story) = (&world.operators[operator].inventory.nodes, story.join("\n"));
    assert!(nodes.iter().all(|name| world.reached_by(&nodes[0]).contains(name)), "{story}");
    assert!(world.voters.iter().all(|voter| nodes.contains(voter)), "{story}");
    assert!(nodes.len() < 3 || world.voters.len() >= 3, "{story}");
}

struct Reader<'a> {
    world: &'a mut World,
    operator: usize,
    /// The commands to run, last first.
    todo: Vec<String>,
    overwrite: Vec<String>,
    /// Whether the other operator has been asked for the keys.
    has_asked: bool,
}

impl Reader<'_> {
    fn nodes(&mut self) -> &mut Vec<String> {
        &mut self.world.operators[self.operator].inventory.nodes
    }

    /// Whether every listed host is dead, has no data, or is the one that the command gives up.
    fn has_no_member(&mut self) -> bool {
        let command = self.todo.last().cloned().unwrap_or_default();
        self.nodes().clone().iter().all(|name| {
            let machine = &self.world.machines[name];
            machine.is_dead
                || !machine.facts.has_data
                || command.contains(&format!("remove {name}"))
        })
    }

    fn next_line(&mut self) -> Option<String> {
        let mut words = vec![self.todo.last()?.clone()];
        let nodes = self.nodes().clone();
        self.overwrite.retain(|name| nodes.contains(name) && words[0] != "status");
        words.extend(self.overwrite.iter().map(|name| format!("--overwrite {name}")));
        Some(words.join(" "))
    }

    /// Returns the nodes for which `said` has these words, with the node's name in place of `@`.
    fn named(&self, said: &str, words: &str) -> Vec<String> {
        let names = self.world.machines.keys();
        names.filter(|name| said.contains(&words.replace('@', name))).cloned().collect()
    }

    /// Returns whether `said` has any advice that can be followed.
    fn run_advice(&mut self, said: &str) -> bool {
        // A revocation that has missed a member is completed by `up`.
        if said.contains("was missed") {
            self.todo.pop();
            self.todo.push("up".to_owned());
        }
        let stolen = self.named(said, "@ was removed as stolen; delete its line");
        let mut dead = self.named(said, "remove @ --dead");
        dead.retain(|it| self.world.machines[it].is_dead);
        let removals = dead.iter().map(|name| format!("remove {name} --dead"));
        let (tried, untried): (Vec<_>, Vec<_>) = removals.partition(|it| self.todo.contains(it));
        let mut unborn =
            self.named(said, "Check that @ is up and has that address, or take it out");
        unborn.retain(|it| self.world.machines[it].is_dead);
        let unlisted = self.named(said, "lacks the member @; add its line");
        let mut overwrite = self.named(said, "add --overwrite @");
        overwrite.retain(|name| !self.overwrite.contains(name));
        let has = |all: &[&str]| all.iter().any(|words| said.contains(words));
        if has(&["has no node", "is the last node", "is still connected"]) {
            // The command itself was the mistake.
            self.todo.pop();
        } else if has(&["cannot be reached", "cause is fixed", "unreached", "cluster.sh logs"])
            && self.repair_hosts()
        {
        } else if !stolen.is_empty() {
            self.nodes().retain(|name| !stolen.contains(name));
        } else if has(&["use the copy", "at a copy"]) && !self.has_asked {
            self.has_asked = true;
            let latest = self.world.operators[self.world.latest].keys.clone();
            self.world.operators[self.operator].keys = latest;
        } else if has(&["\"The keys are lost\""]) {
            self.replace_keys();
        } else if !overwrite.is_empty() {
            self.overwrite.extend(overwrite);
        } else if let Some(removal) = untried.first() {
            self.todo.push(removal.clone());
        } else if !unborn.is_empty() {
            self.nodes().retain(|name| !unborn.contains(name));
        } else if !unlisted.is_empty() {
            self.nodes().extend(unlisted);
        } else if has(&["do not work. See \"Strong keys have no majority\""]) {
            let nodes = self.nodes().clone().into_iter();
            self.world.voters = nodes.filter(|it| self.world.is_running(it)).take(1).collect();
        } else if has(&["add --force"]) {
            self.todo.last_mut().unwrap().push_str(" --force");
        } else if has(&["run: deploy/cluster.sh rotate-certs"]) && !has(&["was missed"]) {
            self.todo.push("rotate-certs".to_owned());
        } else if has(&["run: deploy/cluster.sh up"]) {
            self.overwrite.extend(self.named(said, "up --overwrite @"));
            self.todo.push("up".to_owned());
        } else if let Some(removal) = tried.iter().find(|it| self.todo.last() != Some(it)) {
            // It was refused earlier, but may work now, for example with new keys.
            self.todo.push(removal.clone());
        } else {
            // A node may be back already, because the other operator has just started it.
            return has(&["run this command again", "cannot be reached", "bring it back first"]);
        }
        true
    }

    fn repair_hosts(&mut self) -> bool {
        let mut has_helped = false;
        for machine in self.world.machines.values_mut().filter(|it| !it.is_dead) {
            has_helped |= machine.is_off || machine.is_read_only;
            (machine.is_off, machine.is_read_only) = (false, false);
        }
        has_helped
    }

    /// Follows the runbook "The keys are lost".
    fn replace_keys(&mut self) {
        let clock = Clock::from_source(self.world.time.clone());
        let secret = self.world.machines.values().find_map(|it| it.facts.files.get("gossip.key"));
        let secret =
            Secret::parse(secret.unwrap()).unwrap().with_gossip_key(GossipKey(clock.random()));
        let ((ca, ca_key), (private, public)) =
            (certificate::make_ca(&clock).unwrap(), make_keys().unwrap());
        let keys = &mut self.world.operators[self.operator].keys;
        keys.retain(|name, _| {
            !name.starts_with("new/") && !name.contains(".pub.") && name != "ca_chain.pem"
        });
        let names =
            ["gossip.key", "ca.pem", "ca-key.pem", "ops.key", "ops.pub.pem"].map(str::to_owned);
        keys.extend(names.into_iter().zip([secret.to_text(), ca, ca_key, private, public]));
        self.world.has_new_ca = true;
        self.overwrite = self.nodes().clone();
        self.todo.push("up".to_owned());
    }
}
