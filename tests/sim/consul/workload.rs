//! What the clients do in a random run. They ignore failures, which the checker allows for.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use uuid::Uuid;

use super::checker::{Lock, TTL};
use super::client::{Client, Stall};
use super::{Cluster, SECOND};

pub struct Actor {
    client: Client,
    lock: Lock,
    nodes: usize,
    rng: StdRng,
}

impl Actor {
    pub fn new(cluster: &Cluster, lock: Lock, rng: &mut StdRng) -> Self {
        let nodes = cluster.world.plan.nodes;
        Self { client: cluster.client(0), lock, nodes, rng: StdRng::from_rng(rng) }
    }

    /// Competes for the lock with one session after another.
    pub async fn contend(mut self, delay: Duration) {
        loop {
            self.next_turn().await;
            if let Ok(id) = self.client.create(self.lock, delay).await {
                self.use_session(id).await;
            }
        }
    }

    async fn use_session(&mut self, id: Uuid) {
        let mut is_holder = false;
        loop {
            self.next_turn().await;
            match (is_holder, self.rng.random_range(0..20)) {
                (_, 0..5) => {
                    if self.client.renew(id).await == Ok(false) {
                        return;
                    }
                }
                (true, 5..12) | (false, 5) => {
                    let _ = self.client.release(id).await;
                    is_holder = false;
                }
                (true, 12..16) => {
                    let _ = self.client.destroy(id).await;
                    return;
                }
                // The holder crashes.
                (true, 16) => return,
                // This renewal races with the timers.
                (true, 17) => {
                    let renewed = self.client.history().session(id).renewed;
                    let at = renewed + TTL.mul_f64(self.rng.random_range(1.98..2.02));
                    tokio::time::sleep_until(self.client.start + at).await;
                    let _ = self.client.renew(id).await;
                }
                _ => is_holder = self.client.acquire(id).await == Ok(true),
            }
        }
    }

    /// Reads the key in every way. Now and then it overwrites it, or destroys its holder.
    pub async fn meddle(mut self) {
        loop {
            self.next_turn().await;
            let read = match self.rng.random_range(0..4) {
                0 => self.client.watch(self.lock, "6s").await,
                1 => self.client.read(self.lock, "recurse").await,
                _ => self.client.read(self.lock, "").await,
            };
            let Some(holder) = read.ok().flatten().and_then(|pair| pair.session) else { continue };
            let _ = match self.rng.random_range(0..30) {
                0 => self.client.destroy(holder).await,
                1..4 => self.client.overwrite(self.lock).await,
                _ => Ok(()),
            };
        }
    }

    /// Pauses, and then chooses the next request's node and whether it stalls there.
    async fn next_turn(&mut self) {
        sleep(Duration::from_millis(self.rng.random_range(1..1500))).await;
        self.client.slot = self.rng.random_range(0..self.nodes);
        self.client.stall = None;
        if self.rng.random_bool(0.15) {
            let lasting = SECOND.mul_f64(self.rng.random_range(0.0..6.0));
            self.client.stall = Some(Stall { after_steps: self.rng.random_range(1..10), lasting });
        }
    }
}
