//! Runs the membership protocol over a UDP socket.
//!
//! Only datagrams sealed with the gossip key reach the protocol. All others are counted and
//! dropped. Network errors never stop the task.

mod seeds;
mod socket;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::seeds::Seeds;
pub use self::socket::{Datagrams, GossipSocket, Received};
use self::tracker::MemberTracker;
use kvs_core::model::member::{Connected, Found, KnownMember, SeedAnswer};
use kvs_core::model::{Member, MemberState, NodeId, Timestamp};
use kvs_core::proto::membership::{Membership, MembershipError};
use kvs_core::proto::probe;
use kvs_core::proto::seal::{Keyring, LOCKED_OUT, SEALED_BYTES_MAX, Seal, SealError};
use kvs_runtime::clock::Clock;
use kvs_runtime::config;
use kvs_runtime::telemetry::Metrics;

/// The minimum interval between warnings about dropped datagrams.
const DROPS_LOGGED_EVERY: Duration = Duration::from_secs(60);
/// How many times an absence is saved during `gossip.forget_after`. That is every ten minutes by
/// default, and at most once a second. A crash loses at most one step.
const ABSENCE_STEPS: u32 = 1000;

/// The inputs and outputs of gossip.
pub struct Gossip {
    /// The socket bound to this node's gossip address.
    pub socket: Box<dyn Datagrams>,
    /// The identity to announce.
    pub me: Member,
    /// The current keys for sealing and opening datagrams.
    pub keys: watch::Receiver<Arc<Keyring>>,
    /// The `[gossip]` settings.
    pub settings: config::GossipConfig,
    /// The members that replication is connected to.
    pub connected: watch::Receiver<Connected>,
    /// The members that an operator has retired, which may include this node.
    pub retired: mpsc::Receiver<NodeId>,
    /// Receives the members to dial.
    pub found: mpsc::Sender<Found>,
    /// Starts with the members saved by the previous run, and publishes the list to save for the
    /// next.
    pub known: watch::Sender<Vec<KnownMember>>,
    /// Provides the time, and randomness for nonces and probe targets.
    pub clock: Clock,
    /// Counts datagrams and members.
    pub metrics: Arc<Metrics>,
    /// Publishes all members, including this node, sorted by id.
    pub members: watch::Sender<Vec<(Member, MemberState)>>,
    /// Publishes when each member entered its current state. Updated before `members`.
    pub since: watch::Sender<BTreeMap<NodeId, Timestamp>>,
    /// Whether this node is still in its initial sync. This is announced to the other members.
    pub syncing: watch::Receiver<bool>,
    /// Publishes the members that are still in their initial sync. Updated before `members`.
    pub syncing_members: watch::Sender<BTreeSet<NodeId>>,
    /// Publishes the status of each seed.
    pub seeds: watch::Sender<Vec<SeedAnswer>>,
}

impl Gossip {
    /// Runs until `stop`, then announces this node's departure. Logs an error and returns early if
    /// `me` is invalid.
    pub async fn run(self, stop: CancellationToken) {
        let generation = self.clock.now().micros();
        let period = self.settings.probe_period;
        let tracker = MemberTracker::new(&self.known.borrow());
        let known: Vec<_> = self.known.borrow().iter().map(|known| known.member.clone()).collect();
        let me = self.me.clone();
        let rng = self.clock.rng();
        let machine = match Membership::new(me, generation, period, &known, rng) {
            Ok(machine) => machine,
            Err(error) => {
                tracing::error!(
                    "cannot start gossip because this node's identity is invalid: {error}"
                );
                return;
            }
        };
        let driver = Driver {
            machine,
            start: self.clock.instant(),
            tracker,
            save_at: Duration::ZERO,
            seeds: Seeds::new(
                self.settings.seeds.clone(),
                self.me.gossip,
                period,
                self.clock.clone(),
            ),
            drops_logged_at: None,
            dropped: 0,
            io: self,
        };
        driver.run(stop).await;
    }
}

struct Driver {
    io: Gossip,
    machine: Membership,
    start: Instant,
    tracker: MemberTracker,
    /// When to save the members even if none has changed.
    save_at: Duration,
    seeds: Seeds,
    /// When dropped datagrams were last logged.
    drops_logged_at: Option<Instant>,
    /// Datagrams dropped since then.
    dropped: u64,
}

impl Driver {
    async fn run(mut self, stop: CancellationToken) {
        loop {
            let syncing = *self.io.syncing.borrow_and_update();
            self.machine.set_syncing(self.now(), syncing);
            self.flush();
            self.publish();
            let due = self.start + self.machine.next_wakeup().unwrap_or_default();
            let eager = syncing || !self.machine.is_connected();
            tokio::select! { biased;
                // This comes first, because a node stops right after it has retired.
                Some(id) = self.io.retired.recv() => {
                    self.machine.retire(self.now(), id, self.io.clock.now().micros());
                }
                () = stop.cancelled() => break,
                // Poll these before the socket so that a flood cannot stop a node from connecting.
                seeds = self.seeds.next_pings(eager, |id| self.machine.is_connected_to(id)) => {
                    let now = self.now();
                    for seed in seeds {
                        self.machine.discover(now, seed);
                    }
                }
                Ok(()) = self.io.connected.changed() => {
                    let now = self.now();
                    self.machine.set_connected(now, &self.io.connected.borrow_and_update());
                }
                received = self.io.socket.receive() => {
                    match received {
                        Ok(received) => self.handle(&received),
                        Err(error) => pause_after(&error).await,
                    }
                    // Clear a backlog before running timers. They would suspect members whose
                    // replies are still queued, and the resulting gossip would sustain the backlog.
                    // The delay is limited so that a flood cannot starve them.
                    if self.io.clock.instant() < due + self.io.settings.probe_period {
                        continue;
                    }
                }
                // A closed channel just means that the value is final.
                Ok(()) = self.io.syncing.changed() => {}
                () = sleep_until(due) => {}
            }
            if let Err(error) = self.machine.handle_timeout(self.now()) {
                tracing::warn!("{error}");
            }
        }
        self.machine.leave(self.now());
        self.flush();
        self.publish();
    }

    fn now(&self) -> Duration {
        self.io.clock.instant().saturating_duration_since(self.start)
    }

    fn handle(&mut self, received: &Received) {
        let Received { bytes: sealed, from, at } = received;
        self.count_datagram("received", sealed.len());
        if *sealed == probe::REQUEST {
            // If this fails, the site asks again.
            let _ = self.io.socket.send(*from, *at, &probe::WRONG_PORT);
            let why = "a site is dialing the gossip port; give it the port of peer.listen";
            return self.drop_datagram("refused", *from, &why);
        }
        if sealed.len() > SEALED_BYTES_MAX {
            let error = MembershipError::Oversized;
            return self.drop_datagram(error.reason(), *from, &"it is too large");
        }
        let keys = Arc::clone(&self.io.keys.borrow());
        let (plain, seal) = match keys.open(sealed) {
            Ok(opened) => opened,
            Err(error) => {
                if error == SealError::UnknownKey {
                    // If this fails, the sender's next datagram triggers another reply.
                    let _ = self.io.socket.send(*from, *at, &LOCKED_OUT);
                }
                if error == SealError::LockedOut {
                    self.machine.handle_locked_out(*from);
                }
                return self.drop_datagram("unsealed", *from, &error);
            }
        };
        if let Some(at) = at {
            self.machine.on_local_address(self.now(), at.to_canonical());
        }
        match self.machine.handle_datagram(self.now(), &plain) {
            // A reply is sealed only once, so that it is no larger than what it answers. During a
            // rotation, the sender may have no other key than the one that it has used.
            Ok(Some(reply)) => self.send(std::iter::once(seal), *from, *at, &reply),
            Ok(None) => {}
            Err(error) => self.drop_datagram(error.reason(), *from, &error),
        }
    }

    fn flush(&mut self) {
        while let Some(found) = self.machine.poll_found() {
            let is_own = found.member.id == self.io.me.id;
            if found.round_trip.is_some() {
                self.seeds.on_answer_from(found.at, &found.member, is_own);
            }
            if !is_own {
                // If the queue is full, the next discovery ping finds the member again.
                let _ = self.io.found.try_send(found);
            }
        }
        let keys = Arc::clone(&self.io.keys.borrow());
        let tries_all_keys = !self.machine.is_connected();
        while let Some((to, bytes)) = self.machine.poll_output() {
            self.send(keys.seals(tries_all_keys), to, None, &bytes);
        }
    }

    fn send<'a>(
        &mut self,
        seals: impl Iterator<Item = &'a Seal>,
        to: SocketAddr,
        from: Option<IpAddr>,
        plain: &[u8],
    ) {
        for seal in seals {
            let sealed = seal.seal(self.io.clock.random(), plain);
            match self.io.socket.send(to, from, &sealed) {
                Ok(()) => self.count_datagram("sent", sealed.len()),
                // The protocol tolerates lost datagrams.
                Err(error) => tracing::debug!("cannot send gossip to {to}: {error}"),
            }
        }
    }

    fn count_datagram(&self, direction: &'static str, bytes: usize) {
        let labels = [("direction", direction)];
        self.io.metrics.gossip_datagrams.get_or_create(&labels).inc();
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        self.io.metrics.gossip_bytes.get_or_create(&labels).inc_by(bytes);
    }

    fn publish(&mut self) {
        send_if_changed(&self.io.seeds, self.seeds.statuses());
        send_if_changed(&self.io.syncing_members, self.machine.syncing());
        let now = self.now();
        let mut members = self.machine.members();
        // News of a retirement must not add a member to the list, not even for a moment.
        members.retain(|(Member { id, .. }, _)| {
            let is_old_news = !self.tracker.contains(*id) && self.machine.is_retired(*id);
            if is_old_news {
                self.machine.forget(*id);
            }
            !is_old_news || *id == self.io.me.id
        });
        self.tracker.update(members, now, self.io.clock.now());
        let is_retired = |id| self.machine.is_retired(id);
        for Member { name, id, .. } in
            self.tracker.remove_departed(self.io.me.id, self.io.settings.forget_after, is_retired)
        {
            tracing::info!(
                "removed member {name} ({id}): retired, replaced, or absent for longer than gossip.forget_after"
            );
            self.machine.forget(id);
        }
        let members = self.tracker.members();
        if now < self.save_at && *self.io.members.borrow() == members {
            return;
        }
        self.save_at =
            now + (self.io.settings.forget_after / ABSENCE_STEPS).max(Duration::from_secs(1));
        send_if_changed(&self.io.known, self.tracker.known());
        send_if_changed(&self.io.since, self.tracker.since());
        send_if_changed(&self.io.members, members.clone());
        for (name, state) in [
            ("alive", MemberState::Alive),
            ("suspect", MemberState::Suspect),
            ("down", MemberState::Down),
            ("stopped", MemberState::Stopped),
        ] {
            let count = members.iter().filter(|(_, found)| *found == state).count();
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            self.io.metrics.members.get_or_create(&[("state", name)]).set(count);
        }
    }

    fn drop_datagram(
        &mut self,
        reason: &'static str,
        from: SocketAddr,
        error: &dyn std::fmt::Display,
    ) {
        self.io.metrics.gossip_dropped.get_or_create(&[("reason", reason)]).inc();
        self.seeds.on_dropped_datagram(from, &error.to_string());
        self.dropped += 1;
        let now = self.io.clock.instant();
        if self.drops_logged_at.is_some_and(|last| now < last + DROPS_LOGGED_EVERY) {
            return;
        }
        let hint = match reason {
            "refused" => "",
            _ => {
                "; check that all nodes use the same gossip.key_file and release, and that \
                 nothing else sends to the gossip port"
            }
        };
        tracing::warn!(
            "dropped {} gossip datagrams since the last warning, most recently from {from}: \
             {error}{hint}",
            self.dropped
        );
        self.drops_logged_at = Some(now);
        self.dropped = 0;
    }
}

/// Publishes `now` if it differs from the current value.
fn send_if_changed<T: PartialEq>(watch: &watch::Sender<T>, now: T) {
    if *watch.borrow() != now {
        watch.send_replace(now);
    }
}

/// Logs a receive error and pauses to avoid a busy loop. Ignores the ICMP errors caused by stopped
/// peers.
async fn pause_after(error: &io::Error) {
    if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset) {
        return;
    }
    tracing::warn!("cannot receive gossip: {error}; trying again");
    sleep(Duration::from_millis(100)).await;
}

#[cfg(test)]
mod tests;
