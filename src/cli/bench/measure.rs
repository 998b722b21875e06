//! Runs benchmark workloads and reports their throughput and latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Bench;
use super::line::{Line, Target};
use super::work::{Actor, Work, member};
use crate::cli::error::{CliError, Result};
use crate::cli::output::Output;
use crate::clock::Clock;

/// Requests in this initial period warm up caches and connections and are not counted.
const WARM_UP: Duration = Duration::from_secs(1);
/// Significant digits in the latency histogram.
const DIGITS: u8 = 3;

/// The latencies of successful requests in microseconds, plus error counts.
pub struct Measured {
    times: Histogram<u64>,
    /// Number of error responses by status.
    others: BTreeMap<u16, u64>,
    span: Duration,
}

impl Measured {
    #[expect(clippy::expect_used, reason = "the number of digits is a constant")]
    pub fn new(span: Duration) -> Self {
        let times = Histogram::new(DIGITS).expect("three digits");
        Self { times, others: BTreeMap::new(), span }
    }

    pub fn took(&mut self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        // the histogram resizes itself, so this cannot fail for any realistic latency
        let _ = self.times.record(micros.max(1));
    }

    fn note(&mut self, status: u16, time: Duration) {
        if status < 400 { self.took(time) } else { *self.others.entry(status).or_default() += 1 }
    }

    fn add(&mut self, other: &Self) {
        // cannot fail, because both histograms resize automatically
        let _ = self.times.add(&other.times);
        for (status, count) in &other.others {
            *self.others.entry(*status).or_default() += count;
        }
    }

    pub fn print(&self, clients: u32, out: &mut Output<'_>) -> Result {
        #[expect(clippy::cast_precision_loss, reason = "request counts are far below 2^52")]
        let a_second = |count: u64| count as f64 / self.span.as_secs_f64();
        let rate = a_second(self.times.len());
        let parts = [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99.9", 99.9)];
        let parts = parts.map(|(name, part)| (name, self.times.value_at_percentile(part)));
        let longest = if self.times.is_empty() { 0 } else { self.times.max() };
        if out.is_json() {
            let times: serde_json::Map<_, _> =
                parts.iter().map(|(name, micros)| ((*name).to_owned(), json!(micros))).collect();
            let figures = json!({
                "connections": clients,
                "seconds": self.span.as_secs_f64(),
                "answered_per_second": rate,
                "refused": self.others,
                "microseconds": times,
                "longest_microseconds": longest,
            });
            return out.line(&figures.to_string());
        }
        out.line(&format!("throughput {rate:.0} requests/s with {clients} clients"))?;
        for (status, count) in &self.others {
            let what = match status {
                412 => "lost to another client",
                429 | 503 => "rejected due to overload",
                _ => "rejected",
            };
            let rate = a_second(*count);
            out.line(&format!("{status}        {rate:.0} requests/s {what}"))?;
        }
        let parts: Vec<_> =
            parts.iter().map(|(name, micros)| format!("{name} {}", millis(*micros))).collect();
        out.line(&format!("latency    {}, max {}", parts.join(", "), millis(longest)))
    }
}

/// Formats a latency in milliseconds, to about three significant digits.
fn millis(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{}.{:02} ms", micros / 1000, micros % 1000 / 10),
        10_000..100_000 => format!("{}.{} ms", micros / 1000, micros % 1000 / 100),
        _ => format!("{} ms", micros / 1000),
    }
}

/// Runs the workload on all connections concurrently.
pub async fn throughput(
    args: &Bench,
    targets: &[Target],
    work: &Arc<Work>,
    clock: &Clock,
) -> Result<Measured> {
    let mut lines = Vec::new();
    for (at, target) in (0..args.connections as usize).zip(targets.iter().cycle()) {
        lines.push((work.actor(at, clock), target.connect().await?));
    }
    run(&mut lines, work, Schedule::new(WARM_UP, args.rate, clock), clock).await?;
    run(&mut lines, work, Schedule::new(args.span, args.rate, clock), clock).await
}

/// Sends requests until the schedule ends, and waits for all of their responses.
async fn run(
    lines: &mut Vec<(Actor, Line)>,
    work: &Arc<Work>,
    schedule: Schedule,
    clock: &Clock,
) -> Result<Measured> {
    let mut clients = JoinSet::new();
    for (mut actor, mut line) in lines.drain(..) {
        let (work, mut schedule, clock) = (Arc::clone(work), schedule.clone(), clock.clone());
        let mut measured = Measured::new(Duration::ZERO);
        clients.spawn(async move {
            while let Some(due) = schedule.next(&clock).await {
                let status = work.act(&mut actor, &mut line).await?;
                measured.note(status, clock.instant() - due);
            }
            Ok::<_, CliError>((measured, actor, line))
        });
    }
    let mut all = Measured::new(Duration::ZERO);
    while let Some(ended) = clients.join_next().await {
        let (measured, actor, line) =
            ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        all.add(&measured);
        lines.push((actor, line));
    }
    all.span = clock.instant().max(schedule.end) - schedule.begin;
    Ok(all)
}

/// Determines when each request should be sent.
#[derive(Clone)]
struct Schedule {
    begin: Instant,
    end: Instant,
    /// Whether this client has sent a request yet.
    started: bool,
    /// With `--rate`, the interval between requests and the number scheduled so far.
    paced: Option<(Duration, Arc<AtomicU64>)>,
}

impl Schedule {
    fn new(span: Duration, rate: Option<u32>, clock: &Clock) -> Self {
        let begin = clock.instant();
        let paced = rate.map(|rate| (Duration::from_secs(1) / rate, Arc::default()));
        Self { begin, end: begin + span, started: false, paced }
    }

    /// Waits until the next request is due and returns its scheduled time. Measuring latency from
    /// that time avoids coordinated omission.
    async fn next(&mut self, clock: &Clock) -> Option<Instant> {
        let due = match &self.paced {
            // every client sends at least one request, however late it gets to run
            None if !self.started => {
                self.started = true;
                return Some(clock.instant());
            }
            None => clock.instant(),
            Some((pause, taken)) => {
                let taken = taken.fetch_add(1, Ordering::Relaxed);
                let due =
                    self.begin + pause.mul_f64(u32::try_from(taken).unwrap_or(u32::MAX).into());
                if due < self.end {
                    tokio::time::sleep_until(due).await;
                }
                due
            }
        };
        (due < self.end).then_some(due)
    }
}

/// Repeatedly writes one key and measures how long each watcher takes to see the change.
pub async fn watch(
    args: &Bench,
    targets: &[Target],
    prefix: &str,
    clock: &Clock,
) -> Result<Measured> {
    let mut watchers = Vec::new();
    for target in targets.iter().cycle().take(args.connections as usize) {
        let mut line = target.connect().await?;
        line.begin(&format!("/watch/{prefix}")).await?;
        watchers.push(line);
    }
    let (mut writer, mut measured) = (first(targets)?.connect().await?, Measured::new(args.span));
    let end = clock.instant() + args.span;
    while measured.times.is_empty() || clock.instant() < end {
        let began = clock.instant();
        writer.ask("PUT", &format!("/kv/{prefix}/loud"), "", b"x").await?;
        let uuid = member(writer.body(), "uuid").unwrap_or_default();
        let seen = watchers.iter_mut().map(async |line| {
            line.until(uuid.as_bytes()).await?;
            Ok::<_, CliError>(clock.instant() - began)
        });
        try_join_all(seen).await?.into_iter().for_each(|time| measured.took(time));
    }
    Ok(measured)
}

/// Measures how long a write to the first node takes to become visible on the second.
pub async fn lag(
    args: &Bench,
    targets: &[Target],
    prefix: &str,
    clock: &Clock,
) -> Result<Measured> {
    let [here, there, ..] = targets else { return Ok(Measured::new(args.span)) };
    let (mut here, mut there) = (here.connect().await?, there.connect().await?);
    let (path, mut measured) = (format!("/kv/{prefix}/far"), Measured::new(args.span));
    let end = clock.instant() + args.span;
    let mut known = String::new();
    while measured.times.is_empty() || clock.instant() < end {
        let condition = if known.is_empty() {
            String::new()
        } else {
            format!("if-none-match: \"{known}\"\r\n")
        };
        let wait = format!("{path}?wait=1m&format=envelope");
        let began = async {
            here.ask("PUT", &path, "", b"x").await?;
            Ok::<_, CliError>((clock.instant(), member(here.body(), "uuid")))
        };
        let shown = async {
            there.ask("GET", &wait, &condition, b"").await?;
            Ok(clock.instant())
        };
        let ((written, uuid), shown) = tokio::try_join!(began, shown)?;
        measured.took(shown.saturating_duration_since(written));
        known = uuid.unwrap_or_default();
    }
    Ok(measured)
}

fn first(targets: &[Target]) -> Result<&Target> {
    targets.first().ok_or_else(|| CliError::usage("no node to benchmark"))
}
