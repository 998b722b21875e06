//! The command line: parses arguments and hands them to the file that implements the command.
//!
//! Each command family has one file. The exit status is part of the contract: 0 done, 1 refused by
//! the server, 2 usage or configuration, 3 cannot reach the server. Results go to standard output,
//! everything else to standard error, so every command works in a pipe. Client commands reach a
//! node only through its HTTP API, never through its store.

mod audit;
mod backup;
mod bench;
mod cas;
mod check;
mod client;
mod cluster;
mod cluster_init;
mod edit;
mod envelope;
mod error;
mod files;
mod hints;
mod history;
mod identity;
mod import;
pub mod lines;
mod listing;
mod lock;
mod manual;
mod output;
mod retry;
mod serve;
mod superseded;
mod token;
mod trust;
mod txn;
mod values;
mod verify;
mod wait;
mod watch;
mod words;
mod write;

#[cfg(test)]
mod tests;

use std::future::Future;
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

use clap::builder::PossibleValue;
use clap::{Parser, Subcommand};
use clap_complete::Shell;
use rustix::fs::Mode;
use rustix::process::umask;

use self::client::{Client, Connection};
use self::error::{CliError, Result};
use self::listing::Under;
use self::output::{Format, Output};
use self::write::WaitOption;
use crate::clock::Clock;
use crate::model::Key;
use crate::telemetry::log;

const AFTER_HELP: &str = "\
Examples:
  kvs serve --dev                            one node, temporary data, http://127.0.0.1:8080
  kvs put app/name hello
  kvs get app/name
  kvs cas app/name new --expect-value hello  writes only if the value is still `hello`
  kvs put app/limits @limits.json            stores a file
  kvs ls app                                 lists the names below app/; `kvs scan app` all keys
  kvs watch app                              follows the changes below app/
  kvs lock jobs/nightly -- ./nightly.sh      runs a command on one machine at a time
  kvs history app/name                       lists earlier values; --restore UUID brings one back
  kvs txn changes.json                       changes several keys, all or nothing
  kvs export > all.ndjson; kvs import all.ndjson

One node decides a swap, a conditional write or a transaction, without asking the others. It holds
between clients of that node only: send all clients of a key to one node.

With -o json a failure is one JSON object on standard error, with `code` and `detail`.

Exit status: 0 done, 1 refused by the server, 2 usage or configuration, 3 cannot reach the server.
`kvs COMMAND --help` explains a command.";

/// A masterless key-value store: every node holds all data, serves it locally and merges with the
/// other nodes
#[derive(Debug, Parser)]
#[command(name = "kvs", bin_name = "kvs", version = env!("KVS_VERSION"))]
#[command(after_help = AFTER_HELP, max_term_width = 100)]
#[command(subcommand_required = true, arg_required_else_help = true)]
#[command(disable_help_subcommand = true)]
struct Arguments {
    #[command(flatten)]
    connection: Connection,
    /// Output format: text for people, json for programs
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value_t,
        help_heading = "Client options"
    )]
    output: Format,
    /// Show tables whole: all columns, whole ids and values, wider than the terminal
    #[arg(long, global = true, help_heading = "Client options")]
    wide: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node until SIGTERM or SIGINT
    Serve(serve::Serve),
    /// Print the value of a key, byte for byte
    ///
    /// With `-o json`, print its envelope: the value with its version, expiry and content type.
    Get {
        /// Key, e.g. `app/name`
        #[arg(value_parser = Key::parse)]
        key: Key,
        #[command(flatten)]
        wait: WaitOption,
    },
    /// Store a value under a key
    #[command(visible_alias = "set")]
    Put(values::Put),
    /// Delete a key
    #[command(visible_alias = "rm")]
    Del(values::Del),
    /// Edit a JSON value in one step: set or remove members, count, append
    Patch(values::Patch),
    /// Give a value a new lifetime, without sending it again
    Touch(values::Touch),
    /// Open a value in an editor, and write it back unless another client changed it meanwhile
    Edit(edit::Edit),
    /// Compare and swap: write a key only if it is as expected
    Cas(cas::Cas),
    /// List earlier values of a key, print one, or restore one
    History(history::History),
    /// List the writes of a node that lost a merge with another node's, and resolve them
    Superseded(superseded::Superseded),
    /// Compare, write and read several keys in one step, all or nothing
    Txn(txn::Txn),
    /// List the names directly below a prefix, as a directory shows them
    Ls(Under),
    /// List all keys below a prefix, in key order
    #[command(visible_alias = "list")]
    Scan(listing::Scan),
    /// Follow the changes below a prefix
    Watch(watch::Watch),
    /// Wait until a key has a value, another one, or none
    Wait(wait::WaitFor),
    /// Run a command while a lock is held
    Lock(lock::Lock),
    /// Show the state of a node and its cluster
    Status {
        /// Exit with status 0 only if the node is in this state: live (running), readable (serving reads) or ready (serving reads and writes). Does not need a token
        #[arg(long, value_name = "STATE", value_parser = ["live", "readable", "ready"])]
        health: Option<String>,
    },
    /// List the members of the cluster as a node sees them
    Members,
    /// Compare and exchange records with every alive peer now, and show each result
    Sync {
        /// Allow a sync that was blocked because it would delete many values from this node. Make sure the deletions were intentional first
        #[arg(long)]
        let_go: bool,
    },
    /// Measure how many requests a node answers, and how fast
    Bench(bench::Bench),
    /// Show whether a node takes writes of clients, or set it: normal or `read_only`
    ///
    /// A node keeps its mode over restarts. In `read_only` it answers reads, and receives what the
    /// other members write.
    Mode {
        /// New mode. Omit to show the current one
        #[arg(value_parser = ["normal".into(), PossibleValue::new("read_only").alias("read-only")])]
        mode: Option<String>,
    },
    /// Take a node out of its cluster and stop it, once another member has all of its writes
    Leave {
        /// Name of the node at --url, as a safeguard against removing the wrong one
        name: String,
        /// Leave even if no other member has all of this node's writes. They remain in its data directory
        #[arg(long)]
        force: bool,
    },
    /// Store a directory tree, or the records that `export` wrote
    Import(import::Import),
    /// Print all live records in key order, one JSON object per line
    Export(Under),
    /// Prepare the hosts of a cluster
    #[command(subcommand)]
    Cluster(cluster_init::ClusterCommand),
    /// Make and show the certificates that identify the nodes of a cluster
    #[command(subcommand)]
    Cert(identity::Cert),
    /// Make the keys and the tokens with which clients show who they are
    #[command(subcommand)]
    Token(token::Token),
    /// Make the secret that the nodes of a cluster share
    #[command(subcommand)]
    GossipKey(identity::GossipKey),
    /// Copy the data of a running node, verify the copy, and keep it on that node's machine
    Backup(backup::Backup),
    /// Make a node of a backup, after its disk or its whole cluster was lost
    Restore(backup::Restore),
    /// Verify the data of a node that does not run: every record, index and digest
    Verify(verify::Verify),
    /// Verify the log of who wrote what
    #[command(subcommand)]
    Audit(audit::Audit),
    /// Print the default configuration, check a file and what it names, or show what is in force
    #[command(subcommand)]
    Config(check::ConfigCommand),
    /// Print a script that lets a shell complete commands and options
    #[command(after_help = manual::COMPLETIONS_HELP)]
    Completions {
        /// Shell to generate completions for
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Print a manual page
    #[command(after_help = "Example:\n  kvs man put | man -l -")]
    Man {
        /// Command to describe. Defaults to kvs itself
        #[arg(value_name = "COMMAND")]
        topic: Vec<String>,
    },
    /// Explain a command, or the HTTP API: `kvs help api`
    Help {
        /// A command name, or `api` for the HTTP API reference
        #[arg(value_name = "COMMAND")]
        topic: Vec<String>,
    },
}

/// Parses the arguments of this process, runs the command and returns the exit status.
#[must_use]
pub fn main() -> ExitCode {
    match Arguments::try_parse() {
        Ok(arguments) => {
            // what kvs writes is for its owner alone; below a lock the files are the user's own
            if !matches!(arguments.command, Command::Lock(_)) {
                umask(Mode::RWXG | Mode::RWXO);
            }
            run(arguments)
        }
        Err(error) => usage(&hints::with_hint(error)),
    }
}

/// Reports arguments that do not parse; or prints the help that was asked for.
fn usage(error: &clap::Error) -> ExitCode {
    let json = error.use_stderr() && hints::asks_for_json(std::env::args_os());
    if json {
        let text = error.to_string();
        let error = CliError::Usage(text.trim_start_matches("error: ").trim_end().to_owned());
        let _ = writeln!(io::stderr(), "{}", error.json());
    } else {
        // a closed output is no failure
        let _ = error.print();
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Runs the command, reports a failure on standard error, and returns the exit status.
fn run(arguments: Arguments) -> ExitCode {
    // not locked, because a node prints its ready line from another thread
    let mut stdout = BufWriter::new(io::stdout());
    let format = arguments.output;
    let mut out = Output::new(&mut stdout, format);
    out.set_screen(output::terminal_width(), arguments.wide);
    let done = dispatch(arguments, &mut out).and_then(|()| out.flush());
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // output from before the failure still reaches the caller
            let _ = out.flush();
            if !error.is_silent() {
                report(&error, format);
            }
            ExitCode::from(error.exit_code())
        }
    }
}

/// Prints a failure on standard error: a line for people, or one of JSON. Several faults of a
/// configuration are a line each.
fn report(error: &CliError, format: Format) {
    match (format, error) {
        (Format::Json, _) => print_line(&error.json()),
        (Format::Text, CliError::Config(_) | CliError::Faults(_)) => {
            error.to_string().lines().for_each(note);
        }
        (Format::Text, _) => note(&error.to_string()),
    }
}

/// Prints one line on standard error.
fn note(text: &str) {
    print_line(&format!("kvs: {}", output::printable(text)));
}

/// Prints a line on standard error; ignores a closed one, where nobody could read the failure. A
/// running node leaves it to its log, so that a pipe that nobody reads cannot hold up its end.
fn print_line(line: &str) {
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
        Command::Get { key, wait } => block_on(values::get(&open()?, &key, wait, out)),
        Command::Put(command) => block_on(values::put(&open()?, command, out)),
        Command::Del(command) => block_on(values::del(&open()?, &command, out)),
        Command::Patch(command) => block_on(values::patch(&open()?, command, out)),
        Command::Touch(command) => block_on(values::touch(&open()?, &command, out)),
        Command::Edit(command) => block_on(edit::edit(&open()?, &command, out)),
        Command::Cas(command) => block_on(cas::cas(&open()?, command, out)),
        Command::History(command) => block_on(history::history(&open()?, &command, out)),
        Command::Superseded(command) => block_on(superseded::superseded(&open()?, command, out)),
        Command::Txn(command) => block_on(txn::txn(&open()?, &command, out)),
        Command::Scan(command) => block_on(listing::scan(&open()?, &command, out)),
        Command::Ls(under) => block_on(listing::ls(&open()?, &under.prefix, out)),
        Command::Watch(command) => block_on(watch::watch(&open()?, &command, out)),
        Command::Wait(command) => block_on(wait::wait(&open()?, &command)),
        Command::Lock(command) => block_on(lock::lock(&open()?, &command)),
        Command::Status { health: None } => block_on(cluster::status(&open()?, out)),
        Command::Status { health: Some(state) } => block_on(cluster::health(&open()?, &state, out)),
        Command::Members => block_on(cluster::members(&open()?, out)),
        Command::Bench(command) => block_on(bench::bench(&command, &connection, out)),
        Command::Sync { let_go } => block_on(cluster::sync(&open()?, let_go, out)),
        Command::Mode { mode } => block_on(cluster::mode(&open()?, mode.as_deref(), out)),
        Command::Leave { name, force } => block_on(cluster::leave(&open()?, &name, force, out)),
        Command::Import(command) => {
            block_on(import::import(&open()?, &command, &Clock::system(), out))
        }
        Command::Export(under) => block_on(listing::export(&open()?, &under.prefix, out)),
        Command::Cluster(command) => cluster_init::cluster(&command, out),
        Command::Cert(command) => identity::cert(command, out),
        Command::Token(command) => token::token(&command, open, out),
        Command::GossipKey(command) => identity::gossip_key(&command, out),
        Command::Backup(command) => block_on(backup::backup(&open()?, &command, out)),
        Command::Restore(command) => backup::restore(&command, out),
        Command::Verify(command) => verify::verify(&command, out),
        Command::Audit(command) => audit::audit(&command, out),
        Command::Config(command) => check::config(&command, out),
        Command::Completions { shell } => manual::completions(shell, out),
        Command::Man { topic } => manual::man(&topic, out),
        Command::Help { topic } => manual::help(topic, out),
    }
}

/// Runs a client command. It does one thing at a time, so one thread is enough.
fn block_on(work: impl Future<Output = Result>) -> Result {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| CliError::Usage(format!("cannot start: {e}")))?;
    runtime.block_on(work)
}
