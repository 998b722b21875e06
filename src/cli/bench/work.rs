//! What the clients of a benchmark send.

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

/// How many keys a transaction of the preparation writes, and how many bytes at most.
const FILL_KEYS: u32 = 1000;
const FILL_BYTES_MAX: u32 = 4 << 20;
/// How many keys a page of a scan holds.
const PAGE: u32 = 100;

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Read a value
    Get,
    /// Write a value
    Put,
    /// Read nine times, write once
    Mixed,
    /// Swap a key by its version, each client its own key
    Cas,
    /// Swap one key by its version, all clients the same: most lose
    Hot,
    /// Add to one number, all clients the same
    Patch,
    /// Write two keys in one transaction
    Txn,
    /// Read 100 keys in a page
    Scan,
    /// Watch a prefix: how long a change takes to reach all clients
    Watch,
    /// Write at the first node and wait at the second: how soon it shows there
    Lag,
}

impl Kind {
    fn reads(self) -> bool {
        matches!(self, Self::Get | Self::Mixed | Self::Scan)
    }
}

/// The requests of one run.
pub struct Work {
    kind: Kind,
    keys: u32,
    value: String,
    /// Chooses keys, where some are preferred.
    zipf: Option<Zipf<f64>>,
    prefix: String,
}

/// One client: its choices, the version that it swaps next, and the page that it reads next.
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

    /// Writes the keys that the clients will read.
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

    /// The operation of a transaction that writes this key.
    fn operation(&self, key: &str) -> String {
        format!(r#"{{"put":{{"key":"{key}","data":"{}"}}}}"#, self.value)
    }

    fn any_key(&self, rng: &mut StdRng) -> String {
        let at = match &self.zipf {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "it lies between 1 and the number of keys"
            )]
            Some(zipf) => zipf.sample(rng) as u32 - 1,
            None => rng.random_range(0..self.keys),
        };
        self.key(at)
    }

    /// Sends one request and gives its status.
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
                who.next = member(line.body(), "next");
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
                // a key is written once at most
                let keys = BTreeSet::from([(); 2].map(|()| self.any_key(&mut who.rng)));
                let puts: Vec<_> = keys.iter().map(|key| self.operation(key)).collect();
                let body = format!(r#"{{"success":[{}]}}"#, puts.join(","));
                line.ask("POST", "/txn", "", body.as_bytes()).await
            }
            Kind::Cas | Kind::Hot => self.swap(who, line).await,
            Kind::Watch | Kind::Lag => unreachable!("these have a course of their own"),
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
        // the answer names the version that stands now, whether it was written or found
        who.uuid = member(line.body(), "uuid");
        Ok(status)
    }
}

/// The first member of an answer that has this name and is a text without escapes. Far cheaper than
/// a parser, and the answers are known.
pub fn member(answer: &[u8], name: &str) -> Option<String> {
    let begin = format!("\"{name}\":\"").into_bytes();
    let at = answer.windows(begin.len()).position(|part| part == begin)? + begin.len();
    let rest = answer.get(at..)?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    std::str::from_utf8(rest.get(..end)?).ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_by_its_name() {
        let answer = br#"{"key":"a","uuid":"0f8f","next":"YQ"}"#;
        assert_eq!(member(answer, "uuid").as_deref(), Some("0f8f"));
        assert_eq!(member(answer, "next").as_deref(), Some("YQ"));
        assert_eq!(member(answer, "current"), None);
    }
}
