//! A client that writes to one node. The auditor learns of its writes from the disk.

use std::time::Duration;

use kvs_core::model::{ContentType, Key, Prefix, Tags};
use kvs_core::proto::site::PART_BYTES;
use kvs_store::{Change, Lifetime, Operation, Store, Txn, Write};
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::plan::{Load, pick};

/// All keys are below these. No scope has the last one, unless it has everything.
pub const PREFIXES: [&str; 4] = ["config", "shared", "shop", "shop-secret"];

pub struct Client {
    pub store: Store,
    pub syncing: watch::Receiver<bool>,
    pub load: Load,
    pub rng: StdRng,
}

impl Client {
    pub async fn run(mut self) {
        let mut key = self.draw_key();
        loop {
            // A quick second write to a key races with the messages about the first.
            let is_repeat = self.rng.random_bool(0.3);
            let pause_ms_max = if is_repeat { 100 } else { self.load.pause_ms_max };
            sleep(Duration::from_millis(self.rng.random_range(0..pause_ms_max))).await;
            if !is_repeat {
                key = self.draw_key();
            }
            if self.rng.random_bool(self.load.txns) {
                self.write_many().await;
            } else if self.rng.random_bool(self.load.txns / 10.0) {
                self.delete_prefix().await;
            } else if self.may_write(&key) {
                let (key, change) = (key.clone(), self.draw_change());
                let _ = self
                    .store
                    .write(Write { key, change, conditions: Vec::new(), uuid: None })
                    .await;
            }
        }
    }

    /// Makes the checks of the HTTP layer.
    fn may_write(&self, key: &Key) -> bool {
        !*self.syncing.borrow() && self.store.site().scope().is_none_or(|scope| scope.writes(key))
    }

    async fn delete_prefix(&mut self) {
        let name = *pick(&mut self.rng, &PREFIXES);
        if self.may_write(&Key::parse(name).expect("a key")) {
            let prefix = Prefix::parse(name).expect("a prefix");
            let _ = self.store.delete_range(prefix, Tags::Any, 1_000).await;
        }
    }

    async fn write_many(&mut self) {
        let mut keys: Vec<_> = (0..2 + self.load.keys / 4).map(|_| self.draw_key()).collect();
        keys.sort();
        keys.dedup();
        keys.retain(|key| self.may_write(key));
        let write = |key| {
            let is_delete = self.rng.random_bool(0.2);
            Operation::Write(key, if is_delete { Change::Delete } else { self.draw_put() })
        };
        let success = keys.into_iter().map(write).collect();
        let (compare, failure) = (Vec::new(), Vec::new());
        let _ = self
            .store
            .txn(Txn { compare, success, failure, uuid: None, content_bytes_max: 0 })
            .await;
    }

    fn draw_key(&mut self) -> Key {
        let prefix = *pick(&mut self.rng, &PREFIXES);
        // A prefix also covers the key of its own name.
        let key = match self.rng.random_range(0..self.load.keys) {
            1 => prefix.to_owned(),
            number => format!("{prefix}/{number}"),
        };
        Key::parse(&key).expect("a key")
    }

    fn draw_change(&mut self) -> Change {
        if self.rng.random_bool(self.load.touching) {
            Change::Touch(self.draw_lifetime())
        } else if self.rng.random_bool(0.3) {
            Change::Delete
        } else {
            self.draw_put()
        }
    }

    fn draw_put(&mut self) -> Change {
        let bytes_max = if self.rng.random_bool(self.load.large) { 5 * PART_BYTES } else { 200 };
        let mut body = vec![0; self.rng.random_range(0..bytes_max)];
        self.rng.fill_bytes(&mut body);
        Change::put(ContentType::octet_stream(), body.into(), self.draw_lifetime())
    }

    fn draw_lifetime(&mut self) -> Lifetime {
        if !self.rng.random_bool(self.load.ending) {
            return Lifetime::Unbounded;
        }
        match *pick(&mut self.rng, &[0, 200, 5_000, 30_000]) {
            0 => Lifetime::Keep,
            ms_max => Lifetime::For(Duration::from_millis(self.rng.random_range(1..ms_max))),
        }
    }
}
