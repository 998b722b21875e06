//! A model of hosts and operators, which carries out plans one call at a time.
//!
//! The model checks only the hosts' files, and knows nothing of ledgers.
//! `tests/e2e/deploy/standins` does the same with the script and real nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use clap::Parser;
use parking_lot::Mutex;

use crate::cluster::deploy::facts::{Facts, NodeFacts, Quorum};
use crate::cluster::deploy::step::{Action, Call, Step};
use crate::cluster::deploy::{
    Changes, Files, Keys, Order, Program, RECORD, Situation, planner, script,
};
use crate::cluster::inventory::{Inventory, Node};
use crate::offline::identity::hosts_in;
use kvs_client::api::{QuorumStatus, VoterState};
use kvs_core::model::status::NamedVoter;
use kvs_core::proto::secret::Secret;
use kvs_runtime::certificate;
use kvs_runtime::clock::{Clock, Fixed};

/// 2026-01-01T00:00:00Z
const NOW: u64 = 1_767_225_600_000_000;

#[derive(Clone, Default)]
pub(super) struct Machine {
    pub facts: Facts,
    pub is_off: bool,
    /// Whether it stays off for good.
    pub is_dead: bool,
    pub is_read_only: bool,
    /// What ssh or sudo says, if it refuses.
    pub refusal: Option<&'static str>,
    /// What it has once trusted, and a command or its root has taken away.
    dropped: BTreeSet<String>,
    dropped_by_hand: BTreeSet<String>,
    /// The nodes whose lockout has been announced here.
    pub lockouts: BTreeSet<String>,
}

impl Machine {
    /// Returns the CAs, the token keys and the gossip key.
    pub(super) fn trusted(&self) -> BTreeSet<String> {
        let files = &self.facts.files;
        let shared =
            files.iter().filter(|(name, _)| name.starts_with("keys/") || *name == "gossip.key");
        self.cas().into_iter().chain(shared.map(|(_, text)| text.clone())).collect()
    }

    fn cas(&self) -> Vec<String> {
        self.facts.files.get("ca.pem").map_or_default(|pem| issuers(pem))
    }

    pub(super) fn accepts(&self, other: &Self) -> bool {
        self.cas().contains(&issuers(&other.facts.files["node.pem"])[0])
    }

    pub(super) fn die(&mut self) {
        (self.is_off, self.is_dead) = (true, true);
    }

    /// Keeps only its data disk.
    pub(super) fn reinstall(&mut self) {
        let facts = Facts { has_data: self.facts.has_data, ..Facts::default() };
        *self = Self { facts, ..Self::default() };
    }

    pub(super) fn edit(&mut self, name: &str, text: Option<String>) {
        let before = self.trusted();
        apply(&mut self.facts.files, &[(name.to_owned(), text)]);
        self.dropped_by_hand.extend(&before - &self.trusted());
    }
}

/// Returns who has signed each certificate. Parsing them every time would take most of the tests.
fn issuers(pem: &str) -> Vec<String> {
    static KNOWN: Mutex<BTreeMap<String, Vec<String>>> = Mutex::new(BTreeMap::new());
    let parse =
        || certificate::describe_all(pem).unwrap().into_iter().map(|it| it.issuer).collect();
    KNOWN.lock().entry(pem.to_owned()).or_insert_with(parse).clone()
}

fn apply(files: &mut Files, changes: &[(String, Option<String>)]) {
    for (name, text) in changes.iter().cloned() {
        match text {
            Some(text) => files.insert(name, text),
            None => files.remove(&name),
        };
    }
}

/// Somebody with a copy of the keys and of the inventory.
#[derive(Clone, Default)]
pub(super) struct Operator {
    pub keys: Files,
    pub inventory: Lines,
    pub program: String,
}

/// What an inventory says.
#[derive(Clone, Default)]
pub(super) struct Lines {
    pub nodes: Vec<String>,
    /// Is part of every address.
    pub network: u8,
}

/// A command in progress.
#[derive(Clone)]
pub(super) struct Run {
    pub operator: usize,
    order: Order,
    steps: VecDeque<Step>,
    facts: BTreeMap<String, Result<Facts, String>>,
    /// What each host trusted when this command last saw or changed it.
    seen: BTreeMap<String, BTreeSet<String>>,
    skipped: BTreeSet<String>,
    missed: BTreeSet<String>,
    pub line: String,
    pub said: String,
}

impl Run {
    /// Returns the next step, if that is a call which may change its host.
    pub(super) fn next_change(&self) -> Option<&Call> {
        let Step::Together(calls) = self.steps.front()? else { return None };
        calls.first().filter(|call| call.expected.is_some())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Before,
    /// The host is cut off once it has staged its files, and moved this many into place.
    Midway(usize),
    After,
}

#[derive(Clone)]
pub(super) struct World {
    pub machines: BTreeMap<String, Machine>,
    pub operators: [Operator; 2],
    /// The operator who has last changed a host.
    pub latest: usize,
    pub voters: Vec<String>,
    /// Whether an operator has replaced the CA by hand, which cuts the nodes off for a moment.
    pub has_new_ca: bool,
    pub time: Arc<Fixed>,
}

impl World {
    /// The first operator has installed n1 to n4, and the second has a copy. The rest are bare.
    pub(super) fn new(seed: u64) -> Self {
        let names: Vec<_> = (1..=6).map(|at| format!("n{at}")).collect();
        let inventory = Lines { nodes: names[..4].to_vec(), ..Lines::default() };
        let operator = Operator { inventory, ..Operator::default() };
        let mut world = Self {
            machines: names.into_iter().map(|name| (name, Machine::default())).collect(),
            operators: [operator, Operator::default()],
            latest: 0,
            voters: Vec::new(),
            has_new_ca: false,
            time: Fixed::new(NOW, seed),
        };
        world.must(0, "up");
        world.operators[1] = world.operators[0].clone();
        world
    }

    pub(super) fn machine(&mut self, name: &str) -> &mut Machine {
        self.machines.get_mut(name).unwrap()
    }

    pub(super) fn begin(operator: usize, command: &str) -> Run {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            order: Order,
        }
        let Line { order } = Line::parse_from(["cluster.sh"].into_iter().chain(command.split(' ')));
        let steps = [Step::Then(order.command)].into();
        Run {
            operator,
            order,
            steps,
            facts: BTreeMap::new(),
            seen: BTreeMap::new(),
            skipped: BTreeSet::new(),
            missed: BTreeSet::new(),
            line: command.to_owned(),
            said: String::new(),
        }
    }

    /// Runs a command to its end. Returns what it has said, as an error if it has failed.
    pub(super) fn run(&mut self, operator: usize, command: &str) -> Result<String, String> {
        self.finish(Self::begin(operator, command))
    }

    pub(super) fn finish(&mut self, mut run: Run) -> Result<String, String> {
        loop {
            match self.advance(&mut run, None) {
                None => {}
                Some(true) => return Ok(run.said),
                Some(false) => return Err(run.said),
            }
        }
    }

    #[track_caller]
    pub(super) fn must(&mut self, operator: usize, command: &str) -> String {
        self.run(operator, command).unwrap()
    }

    #[track_caller]
    pub(super) fn refuses(&mut self, operator: usize, command: &str, words: &str) {
        let files = |world: &Self| {
            let hosts = world.machines.values().map(|it| it.facts.files.clone());
            hosts.chain([world.operators[operator].keys.clone()]).collect::<Vec<_>>()
        };
        let before = files(self);
        let said = self.run(operator, command).unwrap_err();
        assert!(said.contains(words), "{command}: {said}");
        assert!(before == files(self), "{command} has changed something: {said}");
    }

    /// Takes one step or makes one call. Returns whether the command has succeeded, once it has ended.
    pub(super) fn advance(&mut self, run: &mut Run, fault: Option<Fault>) -> Option<bool> {
        let Some(step) = run.steps.pop_front() else {
            for name in &run.missed {
                run.said.extend([
                    name,
                    " was missed; once the cause is fixed, run: deploy/cluster.sh up\n",
                ]);
            }
            return Some(run.missed.is_empty());
        };
        let operator = &mut self.operators[run.operator];
        let mut has_failed = fault.is_some();
        match step {
            Step::Together(mut calls) => {
                assert!(calls.len() == 1 || !matches!(calls[0].action, Action::Update { .. }));
                let call = calls.remove(0);
                if !calls.is_empty() {
                    run.steps.push_front(Step::Together(calls));
                }
                if matches!(call.action, Action::GatherFacts(_)) {
                    self.gather_facts(run, &call.node, has_failed);
                    return None;
                }
                if run.skipped.contains(&call.node) && (call.is_attempt || call.expected.is_some())
                {
                    return None;
                }
                let is_taken_over = self.is_taken_over(&call);
                has_failed |= fault == Some(Fault::Before) || !self.call(run, &call, fault);
                if has_failed && call.is_attempt && !is_taken_over {
                    run.seen.remove(&call.node);
                    run.skipped.insert(call.node.clone());
                    run.missed.insert(call.node);
                    return None;
                } else if has_failed {
                    run.said.extend([
                        "failed on ",
                        &call.node,
                        "; ",
                        script::failure_advice(&call.action),
                    ]);
                }
            }
            _ if fault == Some(Fault::Before) => {}
            Step::Then(command) => {
                if command != run.order.command {
                    run.order = Order { command, argument: None, ..run.order.clone() };
                }
                match self.plan(run) {
                    Ok(steps) => run.steps = steps.into(),
                    Err(error) => run.steps = [Step::Fail(error.to_string())].into(),
                }
            }
            Step::Save { changes, .. } => apply(&mut operator.keys, &changes),
            Step::Drop(name) => operator.inventory.nodes.retain(|node| *node != name),
            Step::Miss(name) => drop(run.missed.insert(name)),
            Step::Say(text) | Step::Warn(text) | Step::Detail { text, .. } => {
                run.said.extend([&text, "\n"]);
            }
            Step::Fail(text) => {
                run.said += &text;
                has_failed = true;
            }
            Step::Lock | Step::Confirm { .. } | Step::Verify(_) => {}
        }
        has_failed.then_some(false)
    }

    fn plan(&self, run: &Run) -> crate::error::Result<Vec<Step>> {
        let Operator { keys, inventory, program } = self.operators[run.operator].clone();
        let Lines { nodes, network } = inventory;
        let node = |name: &String| Node {
            ssh: name.clone(),
            ..Node::parse(&format!("{name}={name}.net{network}")).unwrap()
        };
        let situation = Situation {
            order: run.order.clone(),
            inventory: Inventory {
                nodes: nodes.iter().map(node).collect(),
                ..Inventory::default()
            },
            keys: Keys::new("keys/".to_owned(), keys)?,
            programs: [(
                String::new(),
                Program { file: program.clone().into(), checksum: program },
            )]
            .into(),
            facts: run.facts.clone(),
        };
        planner::plan(&situation, &Clock::from_source(self.time.clone()))
    }

    pub(super) fn is_running(&self, name: &str) -> bool {
        let machine = &self.machines[name];
        machine.facts.is_active && !machine.is_off
    }

    /// Returns the running nodes that `name` can talk to, itself included.
    pub(super) fn reached_by(&self, name: &str) -> Vec<String> {
        let own = &self.machines[name];
        let running = self.machines.iter().filter(|(name, _)| self.is_running(name));
        running
            .filter(|(_, it)| it.accepts(own) && own.accepts(it))
            .map(|it| it.0.clone())
            .collect()
    }

    fn has_majority(&self, name: &str) -> bool {
        let reached = self.reached_by(name);
        2 * self.voters.iter().filter(|voter| reached.contains(voter)).count() > self.voters.len()
    }

    fn gather_facts(&self, run: &mut Run, name: &str, has_failed: bool) {
        let machine = &self.machines[name];
        run.seen.remove(name);
        if has_failed || machine.is_off || machine.refusal.is_some() || run.skipped.contains(name) {
            let why = machine.refusal.unwrap_or("no route to host");
            run.facts.insert(name.to_owned(), Err(why.to_owned()));
            return;
        }
        let mut facts = machine.facts.clone();
        if facts.is_active {
            let connected = self.reached_by(name);
            let voter = |name: &String| NamedVoter {
                name: name.clone(),
                state: if connected.contains(name) {
                    VoterState::Voting
                } else {
                    VoterState::Absent
                },
            };
            let voters: Vec<_> = self.voters.iter().map(voter).collect();
            facts.quorum = if voters.is_empty() {
                Quorum::Missing
            } else {
                Quorum::Known(QuorumStatus { generation: 1, epoch: 1, voters, votes_lost: false })
            };
            let cluster = Some(Secret::parse(&facts.files["gossip.key"]).unwrap().cluster_id());
            facts.node = Some(NodeFacts {
                cluster,
                is_ready: true,
                members: connected.clone(),
                connected,
                ..facts.node.take().unwrap_or_default()
            });
            facts.sites.get_or_insert_default();
        }
        run.facts.insert(name.to_owned(), Ok(facts));
        run.seen.insert(name.to_owned(), machine.trusted());
    }

    fn is_taken_over(&self, call: &Call) -> bool {
        let record = || self.machines[&call.node].facts.record_checksum();
        call.expected.as_ref().is_some_and(|expected| *expected != record())
    }

    /// Returns whether the call has succeeded.
    fn call(&mut self, run: &mut Run, call: &Call, fault: Option<Fault>) -> bool {
        let Call { node, action, expected, changes, program, .. } = call;
        let machine = &self.machines[node];
        if machine.is_off
            || (machine.is_read_only && expected.is_some())
            || self.is_taken_over(call)
        {
            return false;
        }
        if let Some(Fault::Midway(files)) = fault {
            // A certificate and its key count as one.
            let is_torn = changes.get(files).is_some_and(|(name, _)| name == "node.pem");
            let (done, rest) = changes.split_at(changes.len().min(files + usize::from(is_torn)));
            self.change(run, call, &done.to_vec());
            if *action != Action::Claim {
                apply(&mut self.machine(node).facts.staged, rest);
            }
            return false;
        }
        self.change(run, call, changes);
        match action {
            Action::Update { may_vote, .. } => assert!(may_vote, "{node} restarts unasked"),
            Action::StrongRead => return self.is_running(node) && self.has_majority(node),
            Action::Sync(_) if !self.is_running(node) => return false,
            Action::Sync(peers) => {
                return peers.iter().all(|it| self.reached_by(node).contains(it));
            }
            Action::BeginQuorum(voters) if self.voters.is_empty() => self.voters.clone_from(voters),
            Action::SetVoters(voters) if self.is_running(node) && self.has_majority(node) => {
                self.voters.clone_from(voters);
            }
            Action::BeginQuorum(_) | Action::SetVoters(_) => return false,
            Action::Leave => assert!(!self.voters.contains(node), "{node} leaves with its vote"),
            Action::Restore(_) => self.voters.clear(),
            _ => {}
        }
        let facts = &mut self.machine(node).facts;
        let program = program.as_ref().map(|file| file.display().to_string());
        match action {
            Action::Claim => facts.staged.clear(),
            Action::Start | Action::Restore(_) => {
                facts.program = facts.program.take().or(program);
                (facts.is_active, facts.has_data) = (*action == Action::Start, true);
                facts.has_left = false;
                facts.is_cleared &= !facts.is_active;
            }
            Action::Update { .. } => facts.program = program.or(facts.program.take()),
            Action::Leave => (facts.is_active, facts.has_left) = (false, true),
            Action::Clear(_) => {
                *facts = Facts { files: facts.files.clone(), is_cleared: true, ..Facts::default() }
            }
            Action::Uninstall => *facts = Facts::default(),
            _ => {}
        }
        true
    }

    /// Changes a host's files, and checks the rules.
    fn change(&mut self, run: &mut Run, call: &Call, changes: &Changes) {
        let name = &call.node;
        if call.expected.is_none() {
            return assert!(changes.is_empty());
        }
        if matches!(call.action, Action::Clear(_)) {
            self.machine(name).facts.is_active = false;
        }
        let was_whole = self.is_whole();
        let was_bare = !self.machines[name].facts.files.contains_key("gossip.key");
        let had_cas = self.machines[name].cas();
        let before = self.machines[name].trusted();
        if let Some((_, Some(new))) = changes.iter().find(|(file, _)| file == "node.pem")
            && let Some(settings) = self.machines[name].facts.files.get("kvs.toml")
            && !self.has_new_ca
        {
            let is_in_use = |host: &String| settings.contains(&format!("\"{host}:8080"));
            assert!(
                hosts_in(new).iter().any(is_in_use),
                "{name} has lost the address that it uses"
            );
        }
        apply(&mut self.machine(name).facts.files, changes);
        let after = self.machines[name].trusted();
        if call.action == Action::Claim {
            return assert!(before == after);
        }
        self.latest = run.operator;
        let seen = run.seen.insert(name.clone(), after.clone());
        assert!(seen == Some(before.clone()), "two commands are changing {name}");
        for (other, witness) in self.machines.iter().filter(|(it, _)| run.seen.contains_key(*it)) {
            let is_overruled = run.order.overwrite.contains(other);
            // A rotation skips a host that is not installed, so it can overtake an `up` that is
            // installing one. A test of its own shows that it never does so unnoticed.
            let is_overtaken = was_bare && run.seen[other] != witness.trusted();
            for added in after.difference(&before).filter(|_| !is_overtaken) {
                let by_hand = witness.dropped_by_hand.contains(added) && !is_overruled;
                assert!(
                    !witness.dropped.contains(added) && !by_hand,
                    "`{}` makes {name} trust what {other} has dropped (by hand: {by_hand}): {added}",
                    run.line
                );
            }
            assert!(!witness.lockouts.contains(name), "{other} knows that {name} is stolen");
        }
        // A lockout goes on without the members that it misses, and so does a command that follows
        // an interrupted one.
        let misses = |name: &String| self.is_running(name) && !run.seen.contains_key(name);
        let may_cut_off = if call.is_attempt {
            // The members that it has missed later drop the retired CA in a single step.
            let drops_ca = had_cas.iter().any(|ca| !self.machines[name].cas().contains(ca));
            self.machines.keys().any(misses) || (drops_ca && !run.line.contains("rotate-certs"))
        } else {
            self.operators[run.operator].keys.contains_key("new/trusted-at")
        };
        assert!(
            run.order.force || self.has_new_ca || may_cut_off || !was_whole || self.is_whole(),
            "{name} has been cut off by `{}`: {}",
            run.line,
            run.said
        );
        let machine = self.machine(name);
        // A restore takes the secret away for a moment, without retiring it.
        if !matches!(call.action, Action::Clear(_)) {
            machine.dropped.extend(&before - &after);
        }
        // The record counts even if it is only staged.
        if call.changes.iter().any(|(name, _)| name == RECORD) {
            machine.dropped_by_hand.clear();
            machine
                .lockouts
                .extend(run.order.argument.clone().filter(|_| run.order.declares_theft()));
        }
    }

    /// Whether all running nodes trust each other.
    fn is_whole(&self) -> bool {
        let running = || self.machines.iter().filter(|(name, _)| self.is_running(name));
        let listed =
            |name: &String| self.operators.iter().all(|it| it.inventory.nodes.contains(name));
        let mut members = running().filter(|(name, _)| listed(name));
        members.all(|(_, one)| running().all(|(name, other)| !listed(name) || one.accepts(other)))
    }
}
