//! A simulated client that sends random requests to one node for as long as it is up.

mod draw;
pub use draw::{LARGE_BYTES, READ_BYTES_MAX};

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvs_core::model::{ContentType, Header, Key, NodeId, Record, Timestamp};
use kvs_runtime::blocking;
use kvs_store::{Change, Lifetime, Operation, Store, Txn, WriteError};
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::audit::asked::{Answer, Asked, Held, Request, Wish};
use crate::audit::{Audit, Ticket};
use crate::network::Network;
use crate::plan::Load;

/// Locks the auditor. Ignores poisoning: after a violation the run fails anyway.
pub fn lock(audit: &Mutex<Audit>) -> MutexGuard<'_, Audit> {
    audit.lock().unwrap_or_else(PoisonError::into_inner)
}

pub struct Client {
    pub store: Store,
    pub audit: Arc<Mutex<Audit>>,
    pub network: Network,
    pub rng: StdRng,
    pub slot: usize,
    /// The number of nodes.
    pub nodes: usize,
    pub load: Load,
    /// Stops the client after its current request.
    pub no_more: CancellationToken,
    /// Set during the initial sync. The client waits, since the HTTP layer would reject it.
    pub syncing: watch::Receiver<bool>,
}

/// An in-flight request. Its outcome is unknown if the node is killed.
struct Pending<'a> {
    audit: &'a Mutex<Audit>,
    ticket: Ticket,
    answered: bool,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if !self.answered {
            lock(self.audit).outcome_unknown(&self.ticket);
        }
    }
}

/// Reads a key's stored record and visible value together. Returns `None` on a disk error.
pub fn look(store: &Store, key: &Key) -> Option<(Option<Record>, Option<Header>)> {
    blocking::allow(|| Some((store.record_now(key).ok()?, store.head_now(key).ok()?)))
}

/// Stands in for the size of a value.
pub const DELETE: Option<usize> = None;

/// Makes a script's transaction. Its values have the given sizes, and cannot be compressed.
pub async fn transact(store: &Store, rng: &mut StdRng, writes: &[(&str, Option<usize>)]) {
    let write = |(key, size): &(&str, Option<usize>)| {
        let change = size.map_or(Change::Delete, |size| {
            let mut body = vec![0; size];
            rng.fill_bytes(&mut body);
            Change::put(ContentType::octet_stream(), body.into(), Lifetime::Unbounded)
        });
        Operation::Write(Key::parse(key).expect("a key"), change)
    };
    let (compare, success, failure) = (Vec::new(), writes.iter().map(write).collect(), Vec::new());
    let txn = Txn { compare, success, failure, uuid: None, content_bytes_max: 0 };
    store.txn(txn).await.expect("the disk is good");
}

impl Client {
    pub async fn run(mut self) {
        while !self.no_more.is_cancelled() {
            let pause = self.rng.random_range(0..self.load.pause_ms_max);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if *self.syncing.borrow() || self.no_more.is_cancelled() {
                continue;
            }
            if self.rng.random_bool(self.load.retried) {
                self.retry().await;
            } else if self.rng.random_bool(0.3) {
                let key = self.draw_key();
                self.read(&key);
            } else {
                self.ask_something().await;
            }
        }
    }

    fn read(&self, key: &Key) {
        // There is nothing to check if the disk is unreadable.
        let Some((record, live)) = look(&self.store, key) else { return };
        lock(&self.audit).looked(self.slot, key, record.as_ref(), live.as_ref());
    }

    async fn ask_something(&mut self) {
        let is_txn = self.rng.random_bool(self.load.txns);
        let request = if is_txn { self.draw_txn().await } else { self.draw_write().await };
        let was_accepted = self.ask(request.clone()).await;
        // Simulate a lost response.
        if was_accepted && request.uuid().is_some() && self.rng.random_bool(0.1) {
            self.ask(request).await;
        }
    }

    /// Retries any client's earlier request, or reuses its id for a different one.
    async fn retry(&mut self) {
        if self.rng.random_bool(0.5) {
            let unheard = lock(&self.audit).unheard(self.slot);
            if let Some(request) = unheard {
                self.ask(request).await;
                return;
            }
        }
        let elsewhere = self.rng.random_bool(0.2);
        let slot = if elsewhere { self.rng.random_range(0..self.nodes) } else { self.slot };
        let count = lock(&self.audit).asked_before_count(slot, self.slot);
        if count == 0 {
            return;
        }
        let lately = self.rng.random_bool(0.5);
        let latest = self.rng.random_range(0..if lately { count.min(5) } else { count });
        let Some((request, may_alter)) = lock(&self.audit).asked_before(slot, latest) else {
            return;
        };
        let (was_sent, was_marked) = lock(&self.audit).was_sent(self.slot, &request);
        // The auditor does not follow the response to a marked retry any further.
        if was_marked {
            return;
        }
        // It cannot tell which request has made a touch, unless the touch has its uuid.
        let has_touch = request.wishes().iter().any(Wish::is_touch);
        if !was_sent && !has_touch && self.rng.random_bool(0.75) {
            self.send(request, true).await;
            return;
        }
        let alters = may_alter && slot == self.slot && self.rng.random_bool(0.25);
        let request = if alters { self.alter(request) } else { request };
        self.ask(request).await;
    }

    /// Snapshots the keys that the request uses.
    fn held(&self, request: &Request) -> Held {
        let held = |key: Key| {
            let record = blocking::allow(|| self.store.record_now(&key)).ok()?;
            Some((key, record.map(|record| record.header)))
        };
        request.keys().into_iter().filter_map(held).collect()
    }

    fn asked(&self) -> Asked {
        let identity = self.store.identity();
        let (origin, joined_at): (NodeId, Timestamp) = (identity.node, identity.joined_at);
        Asked { slot: self.slot, origin, joined_at }
    }

    async fn ask(&mut self, request: Request) -> bool {
        self.send(request, false).await
    }

    /// Sends a request to the node and reports it to the auditor; returns whether the node accepted
    /// it.
    async fn send(&mut self, request: Request, is_marked: bool) -> bool {
        let wait = self.draw_wait(&request);
        let before = self.held(&request);
        let begins = if is_marked { Audit::begins_marked } else { Audit::begins };
        let ticket = begins(&mut lock(&self.audit), self.asked(), &request, before);
        let store = if is_marked { self.store.clone().for_retry() } else { self.store.clone() };
        let mut pending = Pending { audit: &self.audit, ticket, answered: false };
        let outcome: Result<Answer, WriteError> = match request.clone() {
            Request::Write(write) => {
                store.write_within(write, wait).await.map(Box::new).map(Answer::Write)
            }
            Request::Txn(txn) => store.txn_within(txn, wait).await.map(Answer::Txn),
        };
        pending.answered = true;
        let was_accepted = outcome.is_ok();
        let said = outcome.as_ref().map_or_else(ToString::to_string, Answer::brief);
        self.network.note(&format!("{} {said};", self.slot));
        let after = self.held(&request);
        lock(&self.audit).answered(&pending.ticket, outcome, &after);
        was_accepted
    }
}
