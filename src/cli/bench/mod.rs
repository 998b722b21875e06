//! `bench`: how many requests a node answers, and how fast.
//!
//! The client is light (HTTP/1.1 on connections that stay open), so that it measures the node. It
//! writes below a prefix of its own, and deletes that at the end. Must not judge the figures.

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
use crate::clock::Clock;
use crate::model::duration;
use work::{Kind, Work};

const AFTER_HELP: &str = "\
Examples:
  kvs bench put                        64 clients that write as fast as the answers come
  kvs bench get --rate 20000           20,000 reads a second, however soon the answers come
  kvs bench cas --also http://10.0.0.2:8080
                                       swaps at two nodes of a cluster
  kvs bench lag --also http://10.0.0.2:8080
                                       how soon the second node shows what the first one took

Run it on another machine than the node, or both share the processors.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct Bench {
    /// What the clients do
    #[arg(value_enum, default_value = "mixed")]
    work: Kind,
    /// Another node; the connections are spread over all. Repeatable
    #[arg(long, value_name = "URL")]
    also: Vec<String>,
    /// Clients, each with a connection of its own
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = number(100_000))]
    connections: u32,
    /// How long to measure
    #[arg(long = "for", value_name = "DURATION", default_value = "10s")]
    #[arg(value_parser = duration::parse)]
    span: Duration,
    /// Requests a second in all, sent by the clock: the time of each counts from when it was due.
    /// Without it, each client sends the next one when it has its answer
    #[arg(long, value_name = "N", value_parser = number(10_000_000))]
    rate: Option<u32>,
    /// How many keys there are to choose from
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = number(100_000_000))]
    keys: u32,
    /// Bytes of a value
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = number(1 << 24))]
    size: u32,
    /// How much some keys are preferred (Zipf's exponent): 0 not at all, 0.99 as in YCSB
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.0)]
    zipf: f64,
    /// Leave the keys that were written
    #[arg(long)]
    keep: bool,
}

fn number(most: i64) -> RangedI64ValueParser<u32> {
    value_parser!(u32).range(1..=most)
}

/// Measures, prints the figures, and deletes what was written.
pub async fn bench(args: &Bench, connection: &Connection, out: &mut Output<'_>) -> Result {
    if !(0.0..=10.0).contains(&args.zipf) {
        return Err(CliError::usage("--zipf takes an exponent from 0 to 10"));
    }
    if args.work == Kind::Lag && args.also.is_empty() {
        return Err(CliError::usage("`lag` needs two nodes: name the second one with --also URL"));
    }
    if matches!(args.work, Kind::Watch | Kind::Lag) && args.rate.is_some() {
        return Err(CliError::usage(
            "`watch` and `lag` write again when all have seen it: leave out --rate",
        ));
    }
    let clock = Clock::system();
    let first = Client::open(connection)?;
    let other = |url: &String| Client::open(&Connection { url: url.clone(), ..connection.clone() });
    let others: Vec<_> = args.also.iter().map(other).collect::<Result<_, _>>()?;
    let clients = || std::iter::once(&first).chain(&others);
    let targets = clients().map(|client| line::Target::of(client.url(), connection));
    let targets: Vec<_> = targets.collect::<Result<_, _>>()?;

    let prefix = format!("bench/{}", clock.uuid().simple());
    let work = Arc::new(Work::new(args, prefix.clone()));
    work.fill(&first, &clock).await?;
    if !others.is_empty() {
        // what the other nodes do not have yet they would answer with 404
        let request = first.request(Method::POST, "/cluster/sync");
        let _ = first.send_within(request, LONG_TIMEOUT).await;
    }
    let measured = match args.work {
        Kind::Watch => measure::watch(args, &targets, &prefix, &clock).await,
        Kind::Lag => measure::lag(args, &targets, &prefix, &clock).await,
        _ => measure::throughput(args, &targets, &work, &clock).await,
    };
    if args.keep {
        note(&format!(
            "the keys stay below {prefix}; delete them with `kvs del --prefix {prefix}`"
        ));
    } else {
        // each node knows all that was written there, and maybe not yet the rest
        for client in clients() {
            let request = client.request(Method::DELETE, &format!("/scan/{prefix}"));
            client.send_within(request, LONG_TIMEOUT).await?;
        }
    }
    measured?.print(if args.work == Kind::Lag { 2 } else { args.connections }, out)
}
