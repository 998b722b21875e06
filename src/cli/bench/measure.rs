//! Runs benchmark workloads and reports their throughput and latency.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde_json::json;

use super::Bench;
use super::drive::{Caller, Measured, drive};
use super::line::{Line, Target};
use super::work::{Actor, Work};
use crate::cli::error::{CliError, Result};
use crate::cli::output::Output;
use crate::clock::Clock;

/// Requests in this initial period warm up caches and connections and are not counted.
const WARM_UP: Duration = Duration::from_secs(1);

impl Measured {
    pub(super) fn print(&self, clients: u32, out: &mut Output<'_>) -> Result {
        let rate = self.rate();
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
            let rate = self.per_second(*count);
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
        let (actor, line) = (work.actor(at, clock), target.connect().await?);
        lines.push(Worker { work: Arc::clone(work), actor, line });
    }
    drive(&mut lines, WARM_UP, args.rate, clock).await?;
    drive(&mut lines, args.span, args.rate, clock).await
}

struct Worker {
    work: Arc<Work>,
    actor: Actor,
    line: Line,
}

impl Caller for Worker {
    type Error = CliError;

    async fn call(&mut self) -> Result<u16> {
        self.work.act(&mut self.actor, &mut self.line).await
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
        let uuid = writer.field("uuid").unwrap_or_default();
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
            Ok::<_, CliError>((clock.instant(), here.field("uuid")))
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
