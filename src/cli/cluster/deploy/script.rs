//! Writes a plan as calls to the functions of `deploy/cluster.sh`, along with the files they send.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::step::{Action, Call, ExtraFacts, Step};
use super::{Changes, Command, Plan, Situation, absolute, shell_quote, write_files};
use crate::cluster::inventory::Node;
use crate::error::{CliError, Result};
use crate::offline::files;
use crate::output::printable;
use kvs_runtime::clock::Clock;

const HOST_SCRIPT: &str = include_str!("host.sh");
/// The script travels on stdin, so that `ps` and sudo's log show only its arguments.
const RUN_STDIN: &str = r#"IFS= read -rd "" script && eval "$script""#;

struct Script<'a> {
    situation: &'a Situation,
    args: &'a Plan,
    lines: Vec<String>,
}

pub(super) fn write(steps: &[Step], situation: &Situation, args: &Plan) -> Result {
    let mut script = Script { situation, args, lines: Vec::new() };
    // The first plan only gathers facts, and nor does `status` do anything else.
    let is_read_only = situation.facts.is_empty() && situation.order.command != Command::Logs;
    let is_dry = args.dry_run && !is_read_only && situation.order.command != Command::Status;
    for step in steps {
        script.announce(step);
        if !is_dry {
            script.add_commands(step)?;
        }
    }
    if is_dry {
        script.add(&["say", "this was a dry run; nothing was changed"]);
    }
    for (name, text) in [("host.sh", HOST_SCRIPT), ("steps", &script.lines.concat())] {
        let file = args.out.join(name);
        fs::write(&file, text).map_err(CliError::file("write", &file))?;
    }
    Ok(())
}

impl Script<'_> {
    fn add(&mut self, words: &[&str]) {
        self.lines.push(command_line(words) + "\n");
    }

    fn echo(&mut self, place: &str, text: &str) {
        if !text.is_empty() {
            self.add(&["say", &printable(&format!("{place:<12} {text}"))]);
        }
    }

    /// Adds what a dry run shows too.
    fn announce(&mut self, step: &Step) {
        match step {
            Step::Warn(text) => self.add(&["warn", &printable(text)]),
            Step::Detail { node, text } => self.echo(node, text),
            Step::Fail(text) => self.add(&["fail", &printable(text)]),
            Step::Verify(backup) => self.add(&["verify", &backup.to_string_lossy()]),
            Step::Save { text, .. } => self.echo("here", text),
            Step::Drop(node) => self.echo("here", &format!("take {node} out of the inventory")),
            Step::Together(calls) => calls.iter().for_each(|it| self.echo(&it.node, &it.text)),
            Step::Then(Command::Conclude) => {
                self.echo("all", "check HTTPS and strong keys");
            }
            Step::Then(Command::SwitchCa) => {
                self.echo("all", "switch to the new CA, if every site has learned it");
            }
            _ => {}
        }
    }

    fn add_commands(&mut self, step: &Step) -> Result {
        let Situation { keys, order, .. } = self.situation;
        match step {
            Step::Lock if !self.args.dry_run => self.add(&["lock", &keys.place]),
            Step::Say(text) => self.add(&["say", &printable(text)]),
            Step::Confirm { word, warning } => self.add(&["confirm", word, warning]),
            Step::Save { changes, .. } => {
                let payload = self.write_payload(changes)?;
                self.add(&["save", &payload.to_string_lossy(), &keys.place]);
            }
            Step::Miss(node) => self.add(&["miss", node]),
            Step::Drop(node) => self.add(&["drop", node]),
            Step::Together(calls) => {
                calls.iter().try_for_each(|call| self.add_call(call))?;
                self.add(&["await", calls.first().map_or("", |call| failure_advice(&call.action))]);
            }
            Step::Then(command) => {
                let name = command.name();
                let argument = order.argument.as_deref().filter(|_| *command == order.command);
                self.add(&["plan", &name].into_iter().chain(argument).collect::<Vec<_>>());
            }
            Step::Lock | Step::Verify(_) | Step::Warn(_) | Step::Detail { .. } | Step::Fail(_) => {}
        }
        Ok(())
    }

    /// Writes the files of a step, and the list that says in which order they change.
    fn write_payload(&self, changes: &Changes) -> Result<PathBuf> {
        let dir = self.args.out.join(self.lines.len().to_string());
        files::make_dir(&dir)?;
        write_files(&dir.join("files"), changes)?;
        let verb = |text: &Option<String>| if text.is_some() { "put" } else { "delete" };
        let list = changes.iter().map(|(name, text)| [verb(text), " ", name, "\n"].concat());
        files::write(&dir.join("list"), &list.collect::<String>(), false)?;
        Ok(dir)
    }

    fn add_call(&mut self, call: &Call) -> Result {
        let inventory = &self.situation.inventory;
        let Some(node) = inventory.node(&call.node) else { return Ok(()) };
        let (name, arguments) = host_arguments(&call.action, node);
        let (url, patience) = (node.private_url(), self.args.patience.to_string());
        let expected = call.expected.as_deref().unwrap_or("-");
        let mut words = if inventory.login == "root" { vec![] } else { vec!["sudo", "-n"] };
        words.extend(["bash", "-c", RUN_STDIN, "cluster.sh", name, expected, &url, &patience]);
        words.extend(arguments.iter().map(String::as_str));
        let usual = if call.is_attempt { "attempt" } else { "call" };
        let (step, dir) = match &call.action {
            Action::GatherFacts(_) => ("look", PathBuf::new()),
            Action::Backup { to, .. } => ("download", to.clone()),
            _ if call.expected.is_none() => (usual, PathBuf::new()),
            action => {
                let payload = self.write_payload(&call.changes)?;
                if let Some(program) = &call.program {
                    link(program, &payload.join("kvs"))?;
                }
                if let Action::Restore(backup) = action {
                    link(backup, &payload.join("backup"))?;
                }
                (usual, payload)
            }
        };
        let host = format!("{}@{}", inventory.login, node.ssh);
        self.add(&[
            "begin",
            step,
            &node.name,
            &host,
            &command_line(&words),
            &dir.to_string_lossy(),
        ]);
        Ok(())
    }
}

fn command_line(words: &[&str]) -> String {
    words.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
}

fn link(target: &Path, at: &Path) -> Result {
    symlink(absolute(target)?, at).map_err(CliError::file("create", at))
}

/// Returns the action's name in `host.sh`, and its arguments.
fn host_arguments(action: &Action, node: &Node) -> (&'static str, Vec<String>) {
    let words = |first: &[&str], rest: &[String]| {
        first.iter().map(|word| (*word).to_owned()).chain(rest.iter().cloned()).collect()
    };
    match action {
        Action::GatherFacts(ExtraFacts::Nothing) => ("look", vec![]),
        Action::GatherFacts(ExtraFacts::Requirements) => {
            let now = Clock::system().now().seconds().to_string();
            ("look", words(&["install", &node.private, &now], &[]))
        }
        Action::GatherFacts(ExtraFacts::Sites) => ("look", words(&["sites"], &[])),
        Action::GatherFacts(ExtraFacts::Access) => ("look", words(&["access"], &[])),
        Action::GatherFacts(ExtraFacts::Health(peers)) => ("look", words(&["sync"], peers)),
        Action::Claim => ("claim", vec![]),
        Action::Install { reloads } => ("install", vec![reloads.to_string()]),
        Action::Start => ("start", vec![]),
        Action::Update { may_vote, peers } => ("update", words(&[&may_vote.to_string()], peers)),
        Action::Sync(peers) => ("sync", peers.clone()),
        Action::StrongRead => ("read", vec![]),
        Action::CheckHttps => ("https", vec![]),
        Action::AwaitGossipKey => ("gossip", vec![]),
        Action::BeginQuorum(voters) => {
            ("ask", words(&["quorum", "init", "--force", &voters.join(",")], &[]))
        }
        Action::SetVoters(voters) => ("ask", words(&["quorum", "set", &voters.join(",")], &[])),
        Action::Forget { member, seconds } => ("forget", vec![member.clone(), seconds.to_string()]),
        Action::Leave => ("leave", vec![node.name.clone()]),
        Action::Backup { name, .. } => ("backup", vec![name.clone()]),
        Action::Clear(name) => ("clear", vec![name.clone()]),
        Action::Restore(_) => ("restore", vec![]),
        Action::Uninstall => ("uninstall", vec![]),
        Action::Logs => ("logs", vec![node.name.clone()]),
    }
}

/// Says what to do if the action fails.
pub(super) fn failure_advice(action: &Action) -> &'static str {
    match action {
        Action::Claim => "nothing was changed; once the cause is fixed, run this command again",
        Action::Update { .. } => "no further node was changed",
        Action::Sync(_) => "see `deploy/cluster.sh logs`, and run this command again",
        Action::CheckHttps => "clients cannot use HTTPS there; see `deploy/cluster.sh logs`",
        Action::StrongRead => {
            "all else is done, but strong keys do not work. See \"Strong keys have no majority\" in \
             deploy/docs/RUNBOOKS.md"
        }
        Action::SetVoters(_) => {
            "the vote has not been handed over. To reconnect the members, run: deploy/cluster.sh up \
             (after a theft, rotate-certs first). Then run this command again"
        }
        _ => "once the cause is fixed, run this command again",
    }
}
