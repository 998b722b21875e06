//! The `kvs` command line.
//!
//! Results go to standard output and everything else to standard error, so every command can be
//! used in a pipeline. Exit statuses are stable: 0 for success, 1 for a rejected request, 2 for a
//! usage or configuration error, 3 for an unreachable node, and 4 for a write that lacks its copies.
//! Client commands only use the HTTP API.
//!
//! The commands are in `data` (keys), `fleet` (rollouts), `cluster` (nodes) and `offline` (local
//! files), and `revert` spans the first two. They reach a node through `client` and print through `output`.

mod client;
mod cluster;
mod data;
mod error;
mod fleet;
mod hints;
mod manual;
mod offline;
mod output;
mod revert;
mod secrets;
mod serve;
mod words;

#[cfg(test)]
mod tests;

use std::any::TypeId;
use std::future::Future;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, PathBufValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::runtime::Builder;

use self::client::{Client, ClientOptions, CopiesOption};
use self::cluster::init::{self, ClusterCommand};
use self::cluster::{backup, deploy, manage, quorum, site, status, ui};
pub use self::data::lines;
use self::data::listing::{self, ConsistencyOption, PrefixArg};
use self::data::write::WaitOption;
use self::data::{
    append, cas, complete, consume, edit, export, history, import, job, lock, superseded, txn,
    values, wait, watch,
};
use self::error::{CliError, Result};
use self::fleet::{apply, follow, rollout};
use self::offline::{config, identity, repair, token, verify};
use self::output::{Format, Output};
use kvs_core::model::Key;
use kvs_runtime::clock::Clock;
use kvs_runtime::escape::escape_invisible;
use kvs_runtime::input;
use kvs_runtime::telemetry::log;

const AFTER_HELP: &str = "\
Examples:
  kvs serve --dev                            start a temporary node on http://127.0.0.1:8080
  kvs put app/name hello
  kvs get app/name
  kvs ui                                     see the cluster and its keys in a browser
  kvs cas app/name new --expect-value hello  write only if the value is still `hello`
  kvs put app/limits @limits.json            store a file
  kvs ls app                                 list one level under app/ (`scan` lists all levels)
  kvs watch app                              follow the keys under app/
  kvs lock strong/nightly -- ./nightly.sh    run a command on one host of the cluster at a time
  kvs history app/name                       list earlier values (undo with --restore UUID)
  kvs revert app --to 10m                    put app/ back as it was ten minutes ago
  kvs txn changes.json                       change several keys atomically
  kvs apply nginx/ config/nginx              send a directory to the sites (see `follow`, `rollout`)
  kvs export > all.ndjson; kvs import all.ndjson

Under strong/, a majority of the voters decides each request, so swaps and locks hold across the
cluster. For other keys, they are atomic on a single node, and work even while it is cut off.

With -o json, errors are printed to standard error as a JSON object with `code` and `detail`.
Exit status: 0 success, 1 request rejected, 2 usage or configuration error, 3 node unreachable,
4 written, but with fewer copies than --copies asks for.
Run `kvs COMMAND --help` for details on a command.";

/// A masterless key-value store. Every node keeps its own copy of the data, serves it locally and
/// merges changes with its peers
#[derive(Debug, Parser)]
#[command(name = "kvs", bin_name = "kvs", version = kvs_server::VERSION)]
#[command(after_help = AFTER_HELP, max_term_width = 100)]
#[command(subcommand_required = true, arg_required_else_help = true)]
#[command(disable_help_subcommand = true)]
struct Arguments {
    #[command(flatten)]
    connection: ClientOptions,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value_t,
        help_heading = "Output options"
    )]
    output: Format,
    /// Show all table columns, with exact times and full IDs, even if they do not fit the terminal
    #[arg(long, global = true, help_heading = "Output options")]
    wide: bool,
    #[command(subcommand)]
    command: Command,
}

/// The sections of `kvs --help`. Each begins at the named command and runs up to the next section,
/// so a command's place in [`Command`] decides where it is listed.
const SECTIONS: [(&str, &str); 10] = [
    ("serve", "Set up and run nodes"),
    ("get", "Read and write keys"),
    ("cas", "Coordinate clients"),
    ("append", "Collect logs from the sites"),
    ("history", "Undo changes and resolve conflicts"),
    ("site", "Configure a fleet"),
    ("status", "Operate a cluster"),
    ("cert", "Manage credentials"),
    ("backup", "Back up and recover"),
    ("help", "Get help"),
];

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node until SIGTERM or SIGINT
    Serve(serve::Serve),
    /// Validate a configuration, or print the default or effective one
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Generate the files needed to deploy a cluster, and check a deployment
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Print the value of a key, byte for byte
    ///
    /// With `-o json`, also print its version, expiry and content type.
    Get(values::Get),
    /// Store a value under a key
    #[command(visible_alias = "set")]
    Put(values::Put),
    /// Delete one or more keys
    #[command(visible_alias = "rm")]
    Del(values::Del),
    /// Update a JSON value atomically: set or remove fields, increment or append
    Patch(values::PatchArgs),
    /// Change a key's expiry without rewriting its value
    Touch(values::Touch),
    /// Edit a value in your text editor
    #[command(after_help = edit::AFTER_HELP)]
    Edit {
        /// Key, e.g. `app/name`. If it does not exist, the editor starts empty
        #[arg(value_parser = Key::parse)]
        key: Key,
    },
    /// List the direct children of a prefix, like a directory
    Ls {
        #[command(flatten)]
        under: PrefixArg,
        #[command(flatten)]
        consistency: ConsistencyOption,
    },
    /// List all keys under a prefix in sorted order
    #[command(visible_alias = "list")]
    Scan(listing::ScanArgs),
    /// Compare and swap: write a key only if it is in the expected state
    Cas(cas::Cas),
    /// Check, write and read several keys in one atomic transaction
    #[command(after_help = txn::AFTER_HELP)]
    Txn {
        /// JSON file containing the transaction, or `-` for standard input
        #[arg(value_name = "FILE|-")]
        from: PathBuf,
        #[command(flatten)]
        wait: WaitOption,
        #[command(flatten)]
        copies: CopiesOption,
    },
    /// Run a command while holding a lock
    Lock(lock::Lock),
    /// Print the values of a key and the keys under it, and then each change
    #[command(after_help = watch::AFTER_HELP)]
    Watch {
        #[command(flatten)]
        under: PrefixArg,
        /// Resume after this position, taken from earlier output or a `Kvs-Position` response
        /// header
        #[arg(long, value_name = "POSITION")]
        since: Option<String>,
        /// Leave out the current values, also after a `reset`, and values of over 64 KiB
        #[arg(long)]
        changes_only: bool,
    },
    /// Wait until a key exists, changes or is removed
    Wait(wait::WaitFor),
    /// Add an entry to a log, even on a site that is offline
    Append(append::Append),
    /// Print the entries of a log in order, and optionally acknowledge them
    Consume(consume::Consume),
    /// Check that the sites' writes up to some time have all arrived
    Complete(complete::Complete),
    /// List, print or restore earlier values of a key
    History(history::HistoryArgs),
    /// Put a prefix back as it was at an earlier time
    Revert(revert::Revert),
    /// List and resolve writes that lost a merge conflict
    Superseded(superseded::SupersededArgs),
    /// Manage sites: untrusted nodes that hold only their share of the keys
    #[command(subcommand, alias = "sites", after_help = site::AFTER_HELP)]
    Site(site::SiteCommand),
    /// Make a prefix equal to a directory, in one transaction
    Apply(apply::Apply),
    /// Keep a directory at the latest complete, working version of an applied prefix
    Follow(follow::Follow),
    /// Show which sites run the last apply, or wait until all do
    Rollout(rollout::RolloutArgs),
    /// Show the state of a node and its cluster
    Status {
        /// Exit with status 0 only if the node is in this state: live (running), readable (serving
        /// reads) or ready (serving reads and writes). Does not need a token
        #[arg(long, value_name = "STATE", value_parser = ["live", "readable", "ready"])]
        health: Option<String>,
    },
    /// List the cluster members known to a node
    Members,
    /// Open a node's page in the browser, and print its address
    ///
    /// The page shows the cluster, the keys and the lost writes, and asks for a token if the node
    /// needs one. Set BROWSER to choose the program.
    Ui,
    /// Show or change the voters that decide the keys under strong/
    Quorum(quorum::QuorumCommand),
    /// Sync with all alive peers now and show the results
    Sync,
    /// Show or set a node's mode: `normal` or `read_only`
    ///
    /// A read-only node rejects client writes, but still serves reads, receives changes from its
    /// peers and expires keys. The mode persists across restarts.
    Mode {
        /// New mode. Omit to show the current one
        #[arg(value_parser = ["normal".into(), PossibleValue::new("read_only").alias("read-only")])]
        mode: Option<String>,
    },
    /// Remove a node from its cluster and stop it, once its writes are replicated
    ///
    /// On a site, this retires the computer: the site stops accepting writes, delivers its unsent
    /// writes, and exits. A replacement then starts without a warning of lost writes.
    Leave {
        /// Name of the node at --url, as a safeguard against removing the wrong one. With --force,
        /// you may also name a dead member
        name: String,
        /// Leave even if no other member has all of this node's writes. Those writes remain in its
        /// data directory
        #[arg(long)]
        force: bool,
    },
    /// Create and inspect node certificates
    #[command(subcommand)]
    Cert(identity::Cert),
    /// Create, inspect and revoke access tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Create the cluster secret or rotate its gossip key
    #[command(subcommand)]
    GossipKey(identity::GossipKeyCommand),
    /// Create a verified backup of a running node, stored on that node's machine
    Backup {
        /// Directory to create under the node's `backup.dir`. Defaults to a timestamped name
        path: Option<String>,
        /// List existing backups instead of creating one
        #[arg(long, conflicts_with = "path")]
        list: bool,
    },
    /// Restore a node or a whole cluster from a backup
    Restore(backup::Restore),
    /// Export keys and values as one JSON object per line
    Export(export::Export),
    /// Import a directory tree or the output of `kvs export`
    Import(import::Import),
    /// Check a stopped node's records, indexes and Merkle tree for corruption
    #[command(after_help = verify::AFTER_HELP)]
    Verify {
        /// The node's data directory (`node.data_dir`)
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The cluster secret (`gossip.key_file`), needed to compute a cluster node's fingerprint
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
    },
    /// Rebuild a stopped node's damaged data directory from what can still be read
    #[command(after_help = repair::AFTER_HELP)]
    Repair {
        /// The node's data directory (`node.data_dir`)
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Show help for a command, or for the HTTP API with `kvs help api`
    Help {
        /// A command name, or `api` for the HTTP API reference
        #[arg(value_name = "COMMAND")]
        topic: Vec<String>,
    },
    /// Print a manual page
    #[command(after_help = "Example:\n  kvs man put | man -l -")]
    Man {
        /// Command to describe. Defaults to kvs itself
        #[arg(value_name = "COMMAND")]
        topic: Vec<String>,
    },
    /// Generate a shell completion script
    #[command(after_help = manual::COMPLETIONS_HELP)]
    Completions {
        /// Shell to generate completions for
        #[arg(value_enum)]
        shell: Shell,
    },
}

impl Command {
    /// Whether it prints credentials, or all the values under a prefix.
    fn prints_secrets(&self) -> bool {
        matches!(
            self,
            Self::Site(site::SiteCommand::Add { .. } | site::SiteCommand::Rekey { .. })
                | Self::Token(token::TokenCommand::New(_) | token::TokenCommand::Renew(_))
                | Self::Export(_)
                | Self::Consume(_)
        )
    }
}

/// Returns the definition of the command line.
fn command() -> clap::Command {
    with_typed_paths(Arguments::command()).mut_subcommands(|command| match command.get_name() {
        "serve" | "cert" | "gossip-key" | "restore" | "verify" | "repair" | "config"
        | "completions" | "man" | "help" => without_client_options(command),
        "token" | "cluster" => command.mut_subcommands(|inner| {
            if ["revoke", "wait"].contains(&inner.get_name()) {
                inner
            } else {
                without_client_options(inner)
            }
        }),
        _ => command,
    })
}

/// Makes every argument that is a path follow the same rules as a path in the settings.
fn with_typed_paths(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        if arg.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
            arg
        } else if arg.get_env().is_some() {
            // An empty variable is no mistake. It counts as unset.
            arg.value_parser(OsStringValueParser::new().try_map(input::path))
        } else {
            arg.value_parser(PathBufValueParser::new().try_map(input::path))
        }
    });
    command.mut_subcommands(with_typed_paths)
}

/// Like [`command`], but with headings in the list of commands, which clap cannot add by itself.
fn command_with_sections() -> clap::Command {
    let mut plain = command();
    let (header, literal) = (*plain.get_styles().get_header(), *plain.get_styles().get_literal());
    let heading = |title: &str| format!("\n{header}{title}:{header:#}\n");
    let mut help = plain.render_help().ansi().to_string().replacen(&heading("Commands"), "", 1);
    for (first, title) in SECTIONS {
        if let Some(at) = help.find(&format!("  {literal}{first}{literal:#}")) {
            help.insert_str(at, &heading(title));
        }
    }
    command().override_help(help)
}

/// Hides and rejects the client options. clap cannot exempt a command from global options, so this
/// shadows them.
fn without_client_options(command: clap::Command) -> clap::Command {
    let reject = |_: &str| Err::<String, _>("this command does not connect to a node");
    let options = [("url", "url"), ("ca", "ca"), ("token", "token"), ("token_file", "token-file")];
    command.args(options.map(|(id, long)| Arg::new(id).long(long).hide(true).value_parser(reject)))
}

/// Parses the process arguments, runs the command and returns its exit status.
pub fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().skip(1).collect();
    if let Some((done, format)) = job::run_internal_step(&words) {
        return exit_status(done, format).into();
    }
    // clap returns the help as an error, so a valid command never pays for rendering it.
    let parsed = command().try_get_matches().or_else(|_| command_with_sections().try_get_matches());
    match parsed.and_then(|matches| Arguments::from_arg_matches(&matches)) {
        Ok(arguments) => {
            // Keep our files private, but do not pass this umask on to the program that we start.
            if !matches!(arguments.command, Command::Lock(_) | Command::Follow(_) | Command::Ui) {
                umask(Mode::RWXG | Mode::RWXO);
            }
            run(arguments)
        }
        Err(error) => print_usage(&hints::with_hint(error)).into(),
    }
}

/// Prints a usage error, or the help text, which clap also returns as an error. Returns the exit
/// status.
fn print_usage(error: &clap::Error) -> u8 {
    let json = error.use_stderr() && hints::asks_for_json(std::env::args_os());
    let text = error.to_string();
    if json {
        let error = CliError::Usage(text.trim_start_matches("error: ").trim_end().to_owned());
        print_error(&error, Format::Json);
    } else if error.use_stderr() && secrets::hide(&text) != text {
        print_line(text.trim_end());
    } else {
        // The reader may have closed the pipe.
        let _ = error.print();
    }
    u8::try_from(error.exit_code()).unwrap_or(2)
}

/// Runs the command, reports a failure on standard error, and returns the exit status.
fn run(arguments: Arguments) -> ExitCode {
    if arguments.command.prints_secrets()
        && let Err(error) = output::make_stdout_private()
    {
        // The file belongs to another user, or its file system has no modes.
        notice(&format!("warning: other users may read the output; cannot set its mode: {error}"));
    }
    // Standard output must stay unlocked, because a node prints its ready line from another thread.
    let mut stdout = BufWriter::new(io::stdout());
    let format = arguments.output;
    let mut out = Output::new(&mut stdout, format);
    out.set_terminal(output::terminal_width(), arguments.wide);
    let done = dispatch(arguments, &mut out).and_then(|()| out.flush());
    // Print any partial output before the error.
    let _ = out.flush();
    exit_status(done, format).into()
}

/// Converts a result to an exit status, reporting any failure.
fn exit_status(done: Result, format: Format) -> u8 {
    match done {
        Ok(()) => 0,
        Err(error) => {
            if !error.is_silent() {
                print_error(&error, format);
            }
            error.exit_code()
        }
    }
}

/// Prints an error to standard error in the requested format.
fn print_error(error: &CliError, format: Format) {
    match (format, error) {
        (Format::Json, _) => print_line(&escape_invisible(&error.json())),
        (Format::Text, CliError::Config(_) | CliError::Faults(_)) => {
            error.to_string().lines().for_each(notice);
        }
        (Format::Text, _) => notice(&error.to_string()),
    }
}

/// Prints a message to standard error, prefixed with `kvs:`.
fn notice(text: &str) {
    print_line(&format!("kvs: {}", output::printable(text)));
}

/// Prints a line to standard error, ignoring write failures. A running node sends it through the
/// logger, so that a full pipe cannot block shutdown.
fn print_line(line: &str) {
    let line = &secrets::hide(line);
    if log::print(line) {
        log::flush();
    } else {
        let _ = writeln!(io::stderr(), "{line}");
    }
}

fn dispatch(arguments: Arguments, out: &mut Output<'_>) -> Result {
    let connection = arguments.connection;
    let open = || Client::open(&connection);
    match arguments.command {
        Command::Serve(command) => serve::serve(command, out),
        Command::Get(command) => block_on(values::get_all(&open()?, &command, out)),
        Command::Put(command) => block_on(values::put(&open()?, command, out)),
        Command::Del(command) => block_on(values::del(&open()?, &command, out)),
        Command::Patch(command) => block_on(values::patch(&open()?, command, out)),
        Command::Touch(command) => block_on(values::touch(&open()?, &command, out)),
        Command::Edit { key } => block_on(edit::edit(&open()?, &key, out)),
        Command::Cas(command) => block_on(cas::cas(&open()?, command, out)),
        Command::History(command) => block_on(history::history(&open()?, &command, out)),
        Command::Revert(command) => block_on(revert::revert(&open()?, &command, out)),
        Command::Superseded(command) => block_on(superseded::superseded(&open()?, command, out)),
        Command::Txn { from, wait, copies } => {
            block_on(txn::txn(&open()?, &from, wait, copies, out))
        }
        Command::Scan(command) => block_on(listing::scan(&open()?, &command, out)),
        Command::Ls { under, consistency } => {
            block_on(listing::ls(&open()?, &under.prefix, &consistency, out))
        }
        Command::Watch { under, since, changes_only } => {
            let client = open()?;
            let watch = watch::watch(&client, &under.prefix, since, changes_only, out);
            block_on_pipe(watch)
        }
        Command::Append(command) => block_on_pipe(append::append(&open()?, command, out)),
        Command::Consume(command) => block_on_pipe(consume::consume(&open()?, &command, out)),
        Command::Complete(command) => block_on(complete::complete(&open()?, &command, out)),
        Command::Wait(command) => block_on(wait::wait(&open()?, &command)),
        Command::Lock(command) => block_on(lock::lock(&open()?, &command, arguments.output)),
        Command::Apply(command) => block_on(apply::apply(&open()?, &command, out)),
        Command::Follow(command) => block_on(follow::follow(&connection, &command, out)),
        Command::Rollout(command) => block_on(rollout::rollout(&open()?, &command, out)),
        Command::Status { health: None } => {
            block_on(status::status(&open()?.wait_if_busy(false), out))
        }
        Command::Status { health: Some(state) } => block_on(status::health(&open()?, &state, out)),
        Command::Members => block_on(status::members(&open()?, out)),
        Command::Site(command) => block_on(site::site(&open()?, command, out)),
        Command::Ui => block_on(ui::ui(&Client::open(&connection.for_browser()?)?, out)),
        Command::Quorum(command) => block_on(quorum::quorum(&open()?, command, out)),
        Command::Sync => block_on(manage::sync(&open()?, out)),
        Command::Mode { mode } => block_on(manage::mode(&open()?, mode.as_deref(), out)),
        Command::Leave { name, force } => block_on(manage::leave(&open()?, &name, force, out)),
        Command::Import(command) => {
            block_on(import::import(&open()?, &command, &Clock::system(), out))
        }
        Command::Export(export::Export { under, at, from, votes }) => match from {
            Some(dir) => export::export_dir(&dir, &under.prefix, votes, Clock::system().now(), out),
            None => block_on(listing::export(&open()?, &under.prefix, at, out)),
        },
        Command::Cluster(command) => match command {
            ClusterCommand::Init { nodes, hosts, dir } => init::init(&nodes, &hosts, &dir, out),
            ClusterCommand::Plan(plan) => deploy::plan(&plan),
            ClusterCommand::Wait(wait) => block_on(cluster::wait::wait(&open()?, &wait)),
        },
        Command::Cert(command) => identity::cert(command, out),
        Command::Token(command) => token::token(&command, open, out),
        Command::GossipKey(command) => identity::gossip_key(&command, out),
        Command::Backup { path, list } => {
            block_on(backup::backup(&open()?, path.as_deref(), list, out))
        }
        Command::Restore(command) => backup::restore(&command, out),
        Command::Verify { data_dir, key_file } => {
            verify::verify(&data_dir, key_file.as_deref(), out)
        }
        Command::Repair { data_dir } => repair::repair(&data_dir, out),
        Command::Config(command) => config::config(&command, out),
        Command::Completions { shell } => manual::completions(shell, out),
        Command::Man { topic } => manual::man(&topic, out),
        Command::Help { topic } => manual::help(topic, out),
    }
}

/// Runs a client command on a single-threaded runtime.
fn block_on(work: impl Future<Output = Result>) -> Result {
    run_on(&mut Builder::new_current_thread(), work)
}

/// Like [`block_on`], but another thread serves the connections while `work` is blocked on a pipe.
fn block_on_pipe(work: impl Future<Output = Result>) -> Result {
    run_on(Builder::new_multi_thread().worker_threads(1), work)
}

fn run_on(runtime: &mut Builder, work: impl Future<Output = Result>) -> Result {
    let runtime =
        runtime.enable_all().build().map_err(|e| CliError::Usage(format!("cannot start: {e}")))?;
    runtime.block_on(work)
}
