//! The benchmark workloads.

use std::collections::BTreeSet;

use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;
use rand_distr::{Distribution, Zipf};
use reqwest::Method;

use super::Bench;
use super::line::Line;
use crate::cli::client::Client;
use crate::cli::error::Result;
use crate::cli::output::Counter;
use crate::clock::Clock;

/// Maximum number of keys and bytes per transaction when preloading data.
const FILL_KEYS: u32 = 1000;
const FILL_BYTES_MAX: u32 = 4 << 20;
/// Keys per page in the `scan` workload.
const PAGE: u32 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Read a value
    Get,
    /// Write a value
    Put,
    /// 90% reads and 10% writes
    Mixed,
    /// Each client swaps its own key
    Cas,
    /// All clients swap the same key, so most attempts fail
    Hot,
    /// All clients increment the same counter
    Patch,
    /// Write two keys in one transaction
    Txn,
    /// Read pages of 100 keys
    Scan,
    /// Measure how long a change takes to reach all watchers
    Watch,
    /// Measure replication lag from the first node to the second
    Lag,
}

impl Kind {
    fn reads(self) -> bool {
        matches!(self, Self::Get | Self::Mixed | Self::Scan)
    }
}

/// Generates the requests for one run.
pub struct Work {
    kind: Kind,
    keys: u32,
    value: String,
    /// `None` for a uniform key distribution.
    zipf: Option<Zipf<f64>>,
    prefix: String,
}

/// Per-client state, including the version for its next swap and its scan cursor.
pub struct Actor {
    rng: StdRng,
    own: String,
    uuid: Option<String>,
    next: Option<String>,
}

impl Work {
    pub fn new(args: &Bench, prefix: String) -> Self {
        let zipf = (args.zipf > 0.0).then(|| Zipf::new(f64::from(args.keys), args.zipf));
        let value = "v".repeat(args.size as usize);
        let zipf = zipf.and_then(Result::ok);
        Self { kind: args.work, keys: args.keys, value, zipf, prefix }
    }

    /// Preloads the keys for workloads that read.
    pub async fn fill(&self, client: &Client, clock: &Clock) -> Result {
        if !self.kind.reads() {
            return Ok(());
        }
        let (counter, began) = (Counter::new("prepared"), clock.instant());
        let size = u32::try_from(self.value.len()).unwrap_or(u32::MAX);
        let step = (FILL_BYTES_MAX / size).clamp(1, FILL_KEYS);
        for first in (0..self.keys).step_by(step as usize) {
            let last = first.saturating_add(step).min(self.keys);
            let puts: Vec<_> = (first..last).map(|at| self.operation(&self.key(at))).collect();
            let txn = format!(r#"{{"success":[{}]}}"#, puts.join(","));
            client.send(client.request(Method::POST, "/txn").body(txn)).await?;
            counter.set(last.into());
        }
        tracing::debug!(keys = self.keys, took = ?clock.instant() - began, "prepared");
        Ok(())
    }

    pub fn actor(&self, at: usize, clock: &Clock) -> Actor {
        let own = if self.kind == Kind::Hot { "one".to_owned() } else { format!("own-{at}") };
        Actor { rng: clock.rng(), own: format!("{}/{own}", self.prefix), uuid: None, next: None }
    }

    fn key(&self, at: u32) -> String {
        format!("{}/{at:08}", self.prefix)
    }

    /// Returns a transaction `put` operation for `key`.
    fn operation(&self, key: &str) -> String {
        format!(r#"{{"put":{{"key":"{key}","data":"{}"}}}}"#, self.value)
    }

    fn any_key(&self, rng: &mut StdRng) -> String {
        let at = match &self.zipf {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the sample is between 1 and the number of keys"
            )]
            Some(zipf) => zipf.sample(rng) as u32 - 1,
            None => rng.random_range(0..self.keys),
        };
        self.key(at)
    }

    /// Sends one request and returns the response status.
    pub async fn act(&self, who: &mut Actor, line: &mut Line) -> Result<u16> {
        match self.kind {
            Kind::Mixed if who.rng.random_range(0..10) == 0 => self.put(who, line).await,
            Kind::Put => self.put(who, line).await,
            Kind::Get | Kind::Mixed => {
                let path = format!("/kv/{}", self.any_key(&mut who.rng));
                line.ask("GET", &path, "", b"").await
            }
            Kind::Scan => {
                let after = who.next.as_ref().map(|next| format!("&after={next}"));
                let after = after.unwrap_or_default();
                let path = format!("/scan/{}?limit={PAGE}{after}", self.prefix);
                let status = line.ask("GET", &path, "", b"").await?;
                who.next = line.field("next");
                Ok(status)
            }
            Kind::Patch => {
                let (path, typed) = (
                    format!("/kv/{}/count", self.prefix),
                    "content-type: application/json-patch+json\r\n",
                );
                line.ask("PATCH", &path, typed, br#"[{"op":"increment","path":""}]"#).await
            }
            Kind::Txn => {
                // a transaction cannot write the same key twice
                let keys = BTreeSet::from([(); 2].map(|()| self.any_key(&mut who.rng)));
                let puts: Vec<_> = keys.iter().map(|key| self.operation(key)).collect();
                let body = format!(r#"{{"success":[{}]}}"#, puts.join(","));
                line.ask("POST", "/txn", "", body.as_bytes()).await
            }
            Kind::Cas | Kind::Hot => self.swap(who, line).await,
            Kind::Watch | Kind::Lag => unreachable!("these workloads have their own loops"),
        }
    }

    async fn put(&self, who: &mut Actor, line: &mut Line) -> Result<u16> {
        let path = format!("/kv/{}", self.any_key(&mut who.rng));
        line.ask("PUT", &path, "", self.value.as_bytes()).await
    }

    async fn swap(&self, who: &mut Actor, line: &mut Line) -> Result<u16> {
        let expected = match &who.uuid {
            Some(uuid) => format!(r#"{{"uuid":"{uuid}"}}"#),
            None => r#"{"absent":true}"#.to_owned(),
        };
        let body = format!(r#"{{"expected":{expected},"data":"{}"}}"#, self.value);
        let status = line.ask("POST", &format!("/cas/{}", who.own), "", body.as_bytes()).await?;
        // the response includes the current version even if the swap failed
        who.uuid = line.field("uuid");
        Ok(status)
    }
}
