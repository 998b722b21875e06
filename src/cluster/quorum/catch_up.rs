//! Brings a voter up to date with a [large](kvs_core::proto::quorum::Proposal::is_large) state.
//!
//! A small state travels with the request that needs it. Sending a large state that way could
//! outlast the request, and would hold up the requests for all other registers. So the voter that
//! is behind fetches what it lacks in the background, on a stream with a lower priority.
//!
//! The fetched state is *staged* in memory, and is not a vote. A proposal carries only changes, and
//! names the ballot of the state that they apply to. The staged state serves only as that base, so
//! it stays useful whatever the voter has promised in the meantime.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::channel::{ASK_AGAIN_MAX, ChannelError};
use super::{FETCH_WAIT, Peer, QuorumLink, QuorumShared};
use crate::peer::{CATCH_UPS_MAX, Link, Stream, StreamKind};
use kvs_core::proto::quorum::{
    Ballot, ConfigId, DiffRequest, Proposal, Register, RequestKind, VoterRequest,
};
use kvs_core::proto::wire;
use kvs_store::{QuorumView, StorageFault};

/// How many registers a voter may always fetch from one peer at a time.
const CATCH_UPS_MIN: usize = 4;
/// Each state that has arrived within this time allows two more. While the states are of similar
/// size, the link thus has about a second of work waiting, however fast it is.
const ARRIVALS_COUNT_FOR: Duration = Duration::from_millis(500);
/// The memory for the states that one peer is being sent.
pub(super) const SENDING_BYTES_MAX: u32 = 8 << 20;
/// The memory for the changes that arrive during a fetch. Beyond that, another fetch brings them.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// The registers that this node has to fetch from one peer.
#[derive(Default)]
pub(super) struct WantedRegisters {
    /// A register stays here until its state has arrived, with the ballot that the peer has last
    /// named for it. The latest to be needed is last.
    registers: Mutex<Vec<(Register, Ballot)>>,
    running: Mutex<BTreeSet<Register>>,
    /// When the latest states arrived.
    arrivals: Mutex<VecDeque<Instant>>,
    changed: Notify,
}

impl WantedRegisters {
    fn add(&self, register: Register, ballot: Ballot) {
        let mut registers = self.registers.lock();
        registers.retain(|(it, _)| *it != register);
        registers.push((register, ballot));
        self.changed.notify_one();
    }

    fn remove(&self, register: Register) {
        self.registers.lock().retain(|(it, _)| *it != register);
    }

    fn ballot(&self, register: Register) -> Option<Ballot> {
        self.registers.lock().iter().find(|(it, _)| *it == register).map(|(_, ballot)| *ballot)
    }

    fn on_arrival(&self, now: Instant) {
        let mut arrivals = self.arrivals.lock();
        arrivals.truncate(CATCH_UPS_MAX);
        arrivals.push_front(now);
        self.changed.notify_one();
    }

    /// Returns the register to fetch next, if the link has room for it. A request that is held up
    /// keeps asking for its register, so the latest one goes first.
    fn claim_next(&self, now: Instant) -> Option<Register> {
        let arrived = self.arrivals.lock().partition_point(|at| now - *at < ARRIVALS_COUNT_FOR);
        let mut running = self.running.lock();
        if running.len() >= CATCH_UPS_MAX.min(CATCH_UPS_MIN + 2 * arrived) {
            return None;
        }
        self.registers.lock().iter().map(|(register, _)| *register).rfind(|it| running.insert(*it))
    }
}

/// What the running catch-ups have of each register. An entry lives as long as they do.
#[derive(Default)]
pub(super) struct Staging(Mutex<BTreeMap<(ConfigId, Register), Weak<Staged>>>);

#[derive(Default)]
struct Staged(Mutex<StagedState>);

#[derive(Default)]
struct StagedState {
    whole: Option<Proposal>,
    /// The changes whose base has yet to arrive. Without them, a fetch of a busy register would
    /// always be a round trip behind.
    waiting: BTreeMap<Ballot, Proposal>,
}

impl Staged {
    /// Takes a whole state or changes, and applies all the changes that now have their base.
    fn add(&self, proposal: Proposal) {
        let StagedState { whole, waiting } = &mut *self.0.lock();
        if proposal.base.is_none() {
            *whole = Some(proposal);
        } else if waiting.values().map(Proposal::size).sum::<usize>() < WAITING_BYTES_MAX {
            waiting.insert(proposal.ballot, proposal);
        }
        if let Some(whole) = whole {
            waiting.retain(|ballot, changes| {
                whole.advance(changes);
                *ballot > whole.ballot
            });
        }
    }

    fn whole(&self) -> Option<Proposal> {
        self.0.lock().whole.clone()
    }
}

impl Staging {
    fn open(&self, config: ConfigId, register: Register) -> Arc<Staged> {
        let mut all = self.0.lock();
        all.retain(|_, staged| staged.strong_count() > 0);
        let staged = all.get(&(config, register)).and_then(Weak::upgrade).unwrap_or_default();
        all.insert((config, register), Arc::downgrade(&staged));
        staged
    }

    fn get(&self, config: ConfigId, register: Register) -> Option<Arc<Staged>> {
        self.0.lock().get(&(config, register))?.upgrade()
    }

    /// Returns the whole state with this ballot, if that is the one which is staged.
    pub(super) fn state(
        &self,
        config: ConfigId,
        register: Register,
        ballot: Ballot,
    ) -> Option<Box<Proposal>> {
        self.get(config, register)?.whole().filter(|it| it.ballot == ballot).map(Box::new)
    }
}

impl QuorumShared {
    /// Starts to fetch a register from a peer that has accepted `ballot`.
    pub(super) fn catch_up_with(&self, peer: &Peer, register: Register, ballot: Ballot) {
        // The accept with that ballot may have arrived in the meantime.
        if self.accepted_ballot(register) < Some(ballot) {
            peer.wanted.add(register, ballot);
        }
    }

    /// Whether this node is waiting for a state of `register`.
    pub(super) fn is_catching_up(&self, register: Register) -> bool {
        self.missed_ballot(register).is_some()
    }

    /// Returns the newest ballot of the states of `register` that this node is waiting for.
    pub(super) fn missed_ballot(&self, register: Register) -> Option<Ballot> {
        self.peers.lock().iter().filter_map(|peer| peer.wanted.ballot(register)).max()
    }

    pub(super) fn accepted_ballot(&self, register: Register) -> Option<Ballot> {
        let votes = self.store.votes();
        votes.vote(&votes.view().config, register).0.accepted
    }

    /// Turns each accept whose base is only staged into the accept of a whole state.
    pub(super) fn expand_staged_accepts(&self, requests: &mut [VoterRequest]) {
        // What this node will have accepted when it gets to each request.
        let mut accepted = BTreeMap::new();
        for VoterRequest { config, kind } in requests {
            let RequestKind::Accept(register, changes) = kind else { continue };
            let Some(staged) = self.staging.get(*config, *register) else { continue };
            staged.add(Proposal::clone(changes));
            let own = accepted.entry(*register).or_insert_with(|| self.accepted_ballot(*register));
            if changes.base != *own {
                let Some(whole) = self.staging.state(*config, *register, changes.ballot) else {
                    continue;
                };
                *changes = whole;
            }
            *own = Some(changes.ballot);
        }
    }

    /// Fetches the registers that are wanted from a peer.
    pub(super) async fn run_catch_ups(&self, link: &dyn Link, peer: &Peer) -> ! {
        let work = async |register| {
            let view = self.store.votes().view();
            if let Err(error) = Box::pin(self.catch_up(link, peer, &view, register)).await {
                tracing::debug!(peer = %peer.channel.name, %error, "cannot catch up");
                // The next request that needs the register asks for it again.
                peer.wanted.remove(register);
                sleep(ASK_AGAIN_MAX).await;
            }
            peer.wanted.running.lock().remove(&register);
        };
        let mut running = FuturesUnordered::new();
        loop {
            while let Some(register) = peer.wanted.claim_next(self.clock.instant()) {
                running.push(work(register));
            }
            tokio::select! {
                biased;
                Some(()) = running.next() => {}
                () = peer.wanted.changed.notified() => {}
            }
        }
    }

    /// Keeps the peer's state staged until this node's vote is at least as new.
    async fn catch_up(
        &self,
        link: &dyn Link,
        peer: &Peer,
        view: &QuorumView,
        register: Register,
    ) -> Result<(), ChannelError> {
        let (config, staged) = (view.config_id, self.staging.open(view.config_id, register));
        let is_wanted = || peer.wanted.ballot(register).is_some();
        while self.store.votes().view() == *view {
            if is_wanted() {
                tokio::select! {
                    biased;
                    fetched = self.fetch_state(link, config, register, &staged) => {
                        staged.add(fetched?);
                        peer.wanted.on_arrival(self.clock.instant());
                    }
                    // Another peer has been faster.
                    () = self.poll_until(|| !is_wanted()) => break,
                }
                self.peers.lock().iter().for_each(|peer| peer.wanted.remove(register));
            }
            let Some(state) = staged.whole() else { break };
            let ballot = Some(state.ballot);
            // To this node's vote, the state is an accept that comes late.
            let kind = RequestKind::Accept(register, Box::new(state));
            self.ask(self.id, VoterRequest { config, kind }).await;
            let can_store =
                matches!(self.store.disk().fault(), None | Some(StorageFault::Low { .. }));
            if self.accepted_ballot(register) >= ballot || !can_store || !view.votes(self.id) {
                break;
            }
            // A later promise forbids that, so it takes a new attempt that builds on the state.
            let round = async { tokio::join!(self.noop_round(register), sleep(ASK_AGAIN_MAX)) };
            tokio::select! {
                biased;
                _ = round => {}
                () = self.poll_until(|| is_wanted() || self.accepted_ballot(register) >= ballot) => {}
            }
        }
        Ok(())
    }

    async fn fetch_state(
        &self,
        link: &dyn Link,
        config: ConfigId,
        register: Register,
        staged: &Staged,
    ) -> Result<Proposal, ChannelError> {
        let known = match staged.whole() {
            None => self.store.votes().accepted(register).await?,
            staged => staged,
        };
        let rows = known.map_or_default(|state| state.rows);
        let (request, rows) =
            self.store.blocking(move |_| (DiffRequest::new(config, register, &rows), rows)).await;
        let mut stream = link.open(StreamKind::CatchUp).await?;
        stream.send_within(&wire::encode(&request), FETCH_WAIT).await?;
        let frame = stream.receive_within(FETCH_WAIT).await?.ok_or_else(ChannelError::closed)?;
        self.store.blocking(move |_| Ok(request.complete(rows, wire::decode(&frame)?))).await
    }
}

impl QuorumLink {
    /// Answers a peer that is catching up, or closes the stream if this node has no such state.
    ///
    /// # Errors
    /// See [`ChannelError`].
    pub async fn serve_catch_up(&self, stream: &mut Stream) -> Result<(), ChannelError> {
        let Self { shared, peer } = self;
        let frame = stream.receive_within(FETCH_WAIT).await?.ok_or_else(ChannelError::closed)?;
        let request: DiffRequest = wire::decode(&frame)?;
        let votes = shared.store.votes();
        let bytes = votes.vote(&votes.view().config, request.register).0.head.size();
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(SENDING_BYTES_MAX);
        let _permit = peer.sending.acquire_many(bytes).await;
        let before = votes.view().config_id;
        let Some(state) = votes.accepted(request.register).await? else { return Ok(()) };
        // Two foundings can give the same ballot to different states.
        if [before, votes.view().config_id] == [request.config; 2] {
            let diff = shared.store.blocking(move |_| wire::encode(&request.answer(state))).await;
            stream.send_within(&diff, FETCH_WAIT).await?;
        }
        Ok(())
    }
}
