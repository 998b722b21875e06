//! Plans the commands of `deploy/cluster.sh`.
//!
//! The script inspects the hosts and carries out steps, but decides nothing. [`planner::plan`]
//! turns the inventory, the credentials ([`keys`]) and the hosts' [`facts`] into [`step`]s, and
//! touches neither a file nor the network. Before that, [`checks`] uses the [`ledger`] to refuse
//! any command that would reinstall a retired credential. [`script`] writes the steps down for the
//! shell, and `host.sh` runs on the hosts. `src/design/deployment.md` has the rules, under "Deployments".

mod checks;
mod facts;
mod keys;
mod ledger;
mod planner;
mod report;
mod script;
mod step;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use self::facts::{Facts, NodeFacts};
pub(crate) use self::keys::Keys;
use super::inventory::Inventory;
use crate::error::{CliError, Result};
use crate::offline::files;
use crate::serve::parse_key_value;
use kvs_runtime::clock::Clock;

/// Rises whenever the functions of the script change, because a plan calls them.
const SCRIPT_VERSION: u32 = 2;
/// A host's [`ledger::Record`], in `/etc/kvs`.
const RECORD: &str = "deployment.json";
const IF_KEYS_ARE_LOST: &str =
    "if no copy is left, see \"The keys are lost\" in deploy/docs/RUNBOOKS.md";

/// The contents of files, by their paths inside a directory.
pub(crate) type Files = BTreeMap<String, String>;
/// Files to write or, without contents, to delete, in this order.
pub(crate) type Changes = Vec<(String, Option<String>)>;

#[derive(Debug, Args)]
pub(crate) struct Plan {
    /// The version of the script, which determines the functions that a plan may call
    #[arg(long, default_value_t = 1)]
    script_version: u32,
    /// The hosts and settings
    #[arg(long)]
    inventory: PathBuf,
    /// The directory with the results of the latest inspection of the hosts
    #[arg(long)]
    facts: PathBuf,
    /// An empty directory for the steps and their files
    #[arg(long)]
    out: PathBuf,
    /// How many seconds a host waits for its node
    #[arg(long)]
    patience: u32,
    /// The binary for an architecture
    #[arg(long = "program", value_name = "ARCHITECTURE=FILE", value_parser = parse_key_value)]
    programs: Vec<(String, String)>,
    /// Only print the steps
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    order: Order,
}

/// What the operator has asked for.
#[derive(Clone, Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are the script's flags")]
struct Order {
    /// As in `deploy/cluster.sh --help`
    #[arg(long)]
    force: bool,
    /// The node's host is gone for good
    #[arg(long)]
    dead: bool,
    /// Somebody else may have a node's private key
    #[arg(long)]
    stolen: bool,
    /// Keep only the inventory's names in the certificates
    #[arg(long)]
    drop_old_names: bool,
    /// A host whose credentials may be replaced although they differ
    #[arg(long, value_name = "NODE")]
    overwrite: Vec<String>,
    /// How the operator calls this binary
    #[arg(long, default_value = "kvs")]
    kvs: String,
    /// The script's command
    command: Command,
    /// Its node or directory
    argument: Option<String>,
}

/// The script's commands, which its help describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Command {
    #[value(alias = "upgrade")]
    Up,
    Status,
    Remove,
    RenewCerts,
    RotateCerts,
    RotateGossipKey,
    RotateTokenKey,
    Backup,
    Restore,
    Logs,
    Uninstall,
    /// The end of `up` and `restore`, once the nodes can say whether they have a quorum.
    #[value(hide = true)]
    Conclude,
    /// The rest of `rotate-certs` after a theft, once the sites have had their chance.
    #[value(hide = true)]
    SwitchCa,
    /// The end of a rotation, which lists what a thief may have left behind.
    #[value(hide = true)]
    ListAccess,
}

impl Order {
    /// `--force` says so too. Refusing it would let the next line of an operator's script give the
    /// stolen host new keys.
    fn declares_theft(&self) -> bool {
        matches!(self.command, Command::Remove | Command::RotateCerts)
            && (self.stolen || self.force)
    }

    fn removes(&self, name: &str) -> bool {
        self.command == Command::Remove && self.argument.as_deref() == Some(name)
    }

    /// Whether it removes a node without contacting it.
    fn abandons_node(&self) -> bool {
        self.command == Command::Remove && (self.dead || self.declares_theft())
    }
}

impl Command {
    /// Whether it continues another command, which may have changed something already.
    fn is_continuation(self) -> bool {
        matches!(self, Self::Conclude | Self::SwitchCa | Self::ListAccess)
    }

    /// Whether it may turn a bare host into a member.
    fn installs(self) -> bool {
        matches!(self, Self::Up | Self::Restore)
    }

    fn name(self) -> String {
        self.to_possible_value().map_or_default(|value| value.get_name().to_owned())
    }
}

/// A binary to install.
#[derive(Clone, Debug)]
struct Program {
    file: PathBuf,
    checksum: String,
}

/// All that a plan depends on.
struct Situation {
    order: Order,
    inventory: Inventory,
    keys: Keys,
    /// By architecture. Only the commands that install one need them.
    programs: BTreeMap<String, Program>,
    /// By node, with the reason if gathering has failed. Empty for the first plan.
    facts: BTreeMap<String, Result<Facts, String>>,
}

impl Situation {
    /// Returns what the nodes that have answered say.
    fn node_facts(&self) -> impl Iterator<Item = &NodeFacts> {
        self.facts.values().flatten().flat_map(|facts| &facts.node)
    }

    /// Whether any node has a connection to this member.
    fn is_connected(&self, name: &str) -> bool {
        self.node_facts().flat_map(|node| &node.connected).any(|member| member == name)
    }
}

pub(crate) fn plan(args: &Plan) -> Result {
    if args.script_version != SCRIPT_VERSION {
        return Err(CliError::usage(
            "nothing was changed: use the deploy/cluster.sh of the same release as this kvs",
        ));
    }
    let inventory = Inventory::parse(&args.inventory, &files::read(&args.inventory)?)?;
    let read = |name: &String| {
        let answer = fs::read(args.facts.join(name)).ok()?;
        let error = files::read(&args.facts.join(format!("{name}!"))).unwrap_or_default();
        let why = error.lines().last().unwrap_or("it gave no complete answer").to_owned();
        Some((name.clone(), Facts::parse(&String::from_utf8_lossy(&answer)).ok_or(why)))
    };
    let facts: BTreeMap<_, _> = inventory.nodes.iter().filter_map(|it| read(&it.name)).collect();
    let mut programs = BTreeMap::new();
    if args.order.command.installs() && !facts.is_empty() {
        for (architecture, file) in &args.programs {
            let file = absolute(Path::new(file))?;
            let checksum = checksum(&fs::read(&file).map_err(CliError::file("read", &file))?);
            programs.insert(architecture.clone(), Program { file, checksum });
        }
    }
    let keys = Keys::read(&inventory.keys)?;
    let situation = Situation { order: args.order.clone(), inventory, keys, programs, facts };
    let steps = planner::plan(&situation, &Clock::system())?;
    script::write(&steps, &situation, args)
}

/// Writes the files that `changes` has contents for. Only certificates and public keys are
/// readable by others.
pub(crate) fn write_files(dir: &Path, changes: &[(String, Option<String>)]) -> Result {
    for (name, text) in changes {
        let path = dir.join(name);
        let Some(text) = text else { continue };
        path.parent().map_or(Ok(()), files::make_dir)?;
        files::write(&path, text, true)?;
        if text.starts_with("-----BEGIN ") && !text.contains("PRIVATE KEY") {
            let public = Permissions::from_mode(0o644);
            fs::set_permissions(&path, public).map_err(CliError::file("set the mode of", &path))?;
        }
    }
    Ok(())
}

/// Returns what `sha256sum` prints, since a bare host has no kvs.
fn checksum(bytes: &[u8]) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    let bytes = digest.as_ref().try_into().unwrap_or_default();
    blake3::Hash::from_bytes(bytes).to_string()
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(CliError::file("find", path))
}

fn refusal(message: impl Into<String>) -> CliError {
    CliError::Failed { code: "refused", message: message.into() }
}

/// Quotes a word for the shell, if it needs that.
fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "+,-./:=@_".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
