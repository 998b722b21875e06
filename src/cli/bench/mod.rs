//! The `bench` command, which measures a node's throughput and latency.
//!
//! It uses a minimal HTTP client so that the node is the bottleneck. All keys are written under a
//! unique prefix, which is deleted afterwards. The benchmarks in `tests/bench` use the same client.

mod drive;
mod line;
mod measure;
mod work;

use std::sync::Arc;
use std::time::Duration;

use clap::builder::RangedI64ValueParser;
use clap::{Args, value_parser};
use reqwest::Method;

use super::client::{Client, Connection, LONG_TIMEOUT};
use super::error::{CliError, Result};
use super::note;
use super::output::Output;
use super::words::parse_duration;
use crate::clock::Clock;
pub use drive::{Caller, Measured, drive};
pub use line::{Line, Target};
use work::{Kind, Work};

const AFTER_HELP: &str = "\
Examples:
  kvs bench put                               write as fast as possible with 64 clients
  kvs bench get --rate 20000                  read at a fixed 20,000 requests per second
  kvs bench cas --also http://10.0.0.2:8080   spread swaps across two nodes
  kvs bench lag --also http://10.0.0.2:8080   measure replication lag between two nodes

Run the benchmark on a separate machine so that it does not compete with the node for CPU.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Bench {
    /// Workload to run
    #[arg(value_enum, default_value = "mixed")]
    work: Kind,
    /// Additional node to spread connections across (repeatable)
    #[arg(long, value_name = "URL")]
    also: Vec<String>,
    /// Number of concurrent clients, with one connection each
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = number(100_000))]
    connections: u32,
    /// How long to run
    #[arg(long = "for", value_name = "DURATION", default_value = "10s")]
    #[arg(value_parser = parse_duration)]
    span: Duration,
    /// Send a fixed total number of requests per second, counting any wait for a free connection as
    /// latency. By default, each client sends a request as soon as its previous one completes
    #[arg(long, value_name = "N", value_parser = number(10_000_000))]
    rate: Option<u32>,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = number(100_000_000))]
    keys: u32,
    /// Value size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = number(1 << 24))]
    size: u32,
    /// Skew of the key distribution: 0 is uniform, 0.99 matches YCSB
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.0)]
    zipf: f64,
    /// Do not delete the benchmark's keys afterwards
    #[arg(long)]
    keep: bool,
}

fn number(most: i64) -> RangedI64ValueParser<u32> {
    value_parser!(u32).range(1..=most)
}

pub(super) async fn bench(args: &Bench, connection: &Connection, out: &mut Output<'_>) -> Result {
    if !(0.0..=10.0).contains(&args.zipf) {
        return Err(CliError::usage("--zipf must be between 0 and 10"));
    }
    if args.work == Kind::Lag && args.also.is_empty() {
        return Err(CliError::usage("`lag` needs two nodes; add the second with --also URL"));
    }
    if matches!(args.work, Kind::Watch | Kind::Lag) && args.rate.is_some() {
        return Err(CliError::usage("--rate cannot be used with `watch` or `lag`"));
    }
    let clock = Clock::system();
    let first = Client::open(connection)?;
    let other = |url: &String| Client::open(&Connection { url: url.clone(), ..connection.clone() });
    let others: Vec<_> = args.also.iter().map(other).collect::<Result<_, _>>()?;
    let clients = || std::iter::once(&first).chain(&others);
    let targets = clients().map(|client| Target::of(client.url(), connection));
    let targets: Vec<_> = targets.collect::<Result<_, _>>()?;

    let prefix = format!("bench/{}", clock.uuid().simple());
    let work = Arc::new(Work::new(args, prefix.clone()));
    work.fill(&first, &clock).await?;
    if !others.is_empty() {
        // sync first, or the other nodes would return 404 for keys they have not received yet
        let request = first.request(Method::POST, "/cluster/sync");
        let _ = first.send_within(request, LONG_TIMEOUT).await;
    }
    let measured = match args.work {
        Kind::Watch => measure::watch(args, &targets, &prefix, &clock).await,
        Kind::Lag => measure::lag(args, &targets, &prefix, &clock).await,
        _ => measure::throughput(args, &targets, &work, &clock).await,
    };
    if args.keep {
        note(&format!("kept the benchmark keys; delete them with `kvs del --prefix {prefix}`"));
    } else {
        // some writes may not have replicated yet, so delete on every node
        for client in clients() {
            let request = client.request(Method::DELETE, &format!("/scan/{prefix}"));
            client.send_within(request, LONG_TIMEOUT).await?;
        }
    }
    measured?.print(if args.work == Kind::Lag { 2 } else { args.connections }, out)
}
