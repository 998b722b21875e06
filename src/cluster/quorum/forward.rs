//! Has another node do something: a voter decide a request, or a register's keeper a batch.
//!
//! An errand can take as long as the quorum does, so errands have a stream of their own, where they
//! hold up neither the votes nor each other. Each end opens one when it first needs it, and sends
//! both its errands and its reports there.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::channel::{
    ASK_AGAIN_MAX, ASK_AGAIN_MIN, ChannelError, FRAME_BYTES, FRAME_MESSAGES_MAX, RETRY_DELAY,
};
use super::{FETCH_WAIT, Peer, QuorumError, QuorumShared};
use crate::peer::{Link, Stream, StreamKind, printable};
use kvs_core::model::{NodeId, TextPrefix};
use kvs_core::proto::quorum::{Question, Register, RosterId, Topic, Voter};
use kvs_core::proto::wire;
use kvs_store::{Answer, Standing, StrongBatch, StrongRequest, lock};

/// How many errands a node runs for one peer at a time.
const ERRANDS_MAX: usize = 8192;
/// A voter gives up on a request early by this share of the timeout, so that its report is in time.
const MARGIN_DIVISOR: u32 = 10;
/// A write can only be sent to one voter, which must have shown this recently that it is running.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Errand {
    /// From a node that does not vote. It is sent once, and the voter treats it as its own.
    Request(Register, Box<StrongRequest>),
    /// From a voter. It may be sent to several, and be proposed by the sender too.
    Batch(Register, Arc<StrongBatch>),
    /// See [`QuorumShared::find_registers`].
    Registers(TextPrefix),
    /// To check that a majority of these nodes answers.
    Reach(Vec<Voter>),
    /// To fetch the registers ahead of a change of voters.
    Fetch,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ErrandReport {
    /// The node has done nothing that could still take effect, unless the errand was a batch.
    Declined,
    /// For each request its answer, or `None` if it has to be made again.
    Answers(Vec<Option<Answer>>),
    Registers(Vec<Register>),
    Done,
    NoQuorum(String),
    OutcomeUnknown,
}

impl From<QuorumError> for ErrandReport {
    fn from(error: QuorumError) -> Self {
        match error {
            QuorumError::NoQuorum(why) => Self::NoQuorum(why),
            _ => Self::OutcomeUnknown,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum Letter {
    Errand {
        number: u64,
        roster: RosterId,
        /// The receiver's uptime after which nothing may be proposed for it. A duration would not
        /// include the time in transit, and wall clocks can be wrong.
        deadline: u64,
        errand: Errand,
    },
    Report(u64, ErrandReport),
}

/// An encoded [`Letter`], and the memory that it takes.
pub(super) type Sealed = (bytes::Bytes, OwnedSemaphorePermit);

#[derive(Serialize, Deserialize)]
pub(super) struct Letters {
    /// The sender's steady clock, in milliseconds since it started.
    uptime: u64,
    letters: Vec<bytes::Bytes>,
}

/// The errands that this node has sent on one connection.
pub(super) struct Errands {
    outbox: mpsc::UnboundedSender<Sealed>,
    awaited: Mutex<BTreeMap<u64, oneshot::Sender<ErrandReport>>>,
    count: AtomicU64,
}

impl Errands {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<Sealed>) {
        let (outbox, letters) = mpsc::unbounded_channel();
        (Self { outbox, awaited: Mutex::default(), count: 0.into() }, letters)
    }

    /// Ends all waits, because the connection has ended.
    pub(super) fn close(&self) {
        lock(&self.awaited).clear();
    }
}

/// Forgets an errand that nobody waits for any longer.
struct Awaited<'a>(&'a Errands, u64);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        lock(&self.0.awaited).remove(&self.1);
    }
}

impl Peer {
    /// Returns `false` if the letter will never leave.
    fn post(&self, letter: &Letter) -> bool {
        let letter = wire::encode(letter);
        let Some(room) = self.channel.reserve(size_of::<Sealed>() + letter.len()) else {
            return false;
        };
        self.errands.outbox.send((letter.into(), room)).is_ok()
    }
}

impl QuorumShared {
    /// Sends an errand once, and waits for the report. Returns `None` if the connection ends first.
    pub(super) async fn send(
        &self,
        to: &Peer,
        roster: RosterId,
        errand: Errand,
        deadline: Instant,
    ) -> Option<ErrandReport> {
        let slack = self.timeout / MARGIN_DIVISOR + (deadline - self.clock.instant()) / 100;
        if to.channel.uptime_by(deadline, slack).is_none() {
            // Any reply brings a reading of its steady clock.
            to.channel.ask(Question { roster, topic: Topic::Status }).await;
        }
        let Some(deadline) = to.channel.uptime_by(deadline, slack) else {
            return Some(ErrandReport::Declined);
        };
        let awaited = Awaited(&to.errands, to.errands.count.fetch_add(1, Relaxed));
        let (report, reported) = oneshot::channel();
        lock(&to.errands.awaited).insert(awaited.1, report);
        if !to.post(&Letter::Errand { number: awaited.1, roster, deadline, errand }) {
            return Some(ErrandReport::Declined);
        }
        to.channel.note_asked(self.clock.instant());
        reported.await.ok()
    }

    /// Returns the connected voter that is likely to answer first.
    pub(super) fn nearest_voter(&self, standing: &Standing, but: &[NodeId]) -> Option<Arc<Peer>> {
        let now = self.clock.instant();
        let voters = standing.roster.voters.iter().filter(|voter| !but.contains(&voter.id));
        voters
            .filter_map(|voter| self.peer(voter.id))
            .min_by_key(|peer| (peer.channel.is_unfit(), peer.channel.delay(now)))
    }

    /// Returns once another voter is likely to answer before `voter`. It checks after each `pause`.
    async fn await_nearer(
        &self,
        voter: &Peer,
        standing: &Standing,
        but: &[NodeId],
        pause: Duration,
    ) {
        loop {
            sleep(pause).await;
            let nearest = self.nearest_voter(standing, but);
            if nearest.is_some_and(|nearest| nearest.channel.id != voter.channel.id) {
                return;
            }
        }
    }

    /// Has the nearest voter that is willing run an errand. Returns `None` if nothing has happened, and
    /// the roster has changed or this node has recovered. An errand that `has_effect` is only ever
    /// accepted by one voter.
    pub(super) async fn relay(
        &self,
        standing: &Standing,
        errand: &Errand,
        has_effect: bool,
        deadline: Instant,
    ) -> Result<Option<ErrandReport>, QuorumError> {
        debug_assert!(
            !matches!(errand, Errand::Batch(..)),
            "a declined batch may still take effect"
        );
        let their_deadline = deadline - self.timeout / MARGIN_DIVISOR;
        let mut declined = Vec::new();
        let mut pause = ASK_AGAIN_MIN;
        let mut patience = self.patience(&standing.roster);
        while self.store.votes().standing().roster_id == standing.roster_id
            && !self.may_propose(standing)
        {
            if self.is_too_late(their_deadline) {
                return Err(self.no_quorum());
            }
            let Some(voter) = self.nearest_voter(standing, &declined) else {
                declined.clear();
                sleep(pause).await;
                pause = ASK_AGAIN_MAX.min(2 * pause);
                continue;
            };
            // A silent voter may only be slow. Each one gets longer than the last, or none might finish.
            let wait = patience;
            patience = self.timeout.min(2 * patience);

            if has_effect && !voter.channel.was_heard_within(HEARD_WITHIN, self.clock.instant()) {
                let status = Question { roster: standing.roster_id, topic: Topic::Status };
                tokio::select! {
                    biased;
                    _ = voter.channel.ask(status) => {}
                    () = self.await_nearer(&voter, standing, &declined, wait) => continue,
                    () = sleep_until(their_deadline) => continue,
                }
            }
            // A write stays with its voter. A second one would put it in another batch, and no mark
            // would show that the two are the same.
            let report = tokio::select! {
                biased;
                it = self.send(&voter, standing.roster_id, errand.clone(), their_deadline) => it,
                () = self.await_nearer(&voter, standing, &declined, wait), if !has_effect => continue,
                () = sleep_until(deadline) => None,
            };
            match report {
                Some(ErrandReport::NoQuorum(why)) => {
                    return Err(QuorumError::NoQuorum(printable(&why)));
                }
                Some(ErrandReport::OutcomeUnknown) | None if has_effect => {
                    // Until then it may still be proposed, after a write that the client makes next.
                    sleep_until(deadline).await;
                    return Err(QuorumError::OutcomeUnknown);
                }
                Some(ErrandReport::Declined | ErrandReport::OutcomeUnknown) | None => {
                    declined.push(voter.channel.id);
                }
                report => return Ok(report),
            }
        }
        Ok(None)
    }

    /// Sends this node's letters to a peer. Those on a stream that fails are lost.
    pub(super) async fn keep_posting(
        &self,
        link: &dyn Link,
        peer: &Peer,
        mut outbox: mpsc::UnboundedReceiver<Sealed>,
    ) -> Infallible {
        let mut open: Option<Stream> = None;
        while let Some((first, _room)) = outbox.recv().await {
            let mut bytes = first.len();
            let mut letters = vec![first];
            while bytes < FRAME_BYTES
                && letters.len() < FRAME_MESSAGES_MAX
                && let Ok((letter, _)) = outbox.try_recv()
            {
                bytes += letter.len();
                letters.push(letter);
            }
            let send = async {
                let mut stream = match open.take() {
                    Some(stream) => stream,
                    None => link.open(StreamKind::Forward).await?,
                };
                let frame = wire::encode(&Letters { uptime: self.uptime(), letters });
                stream.send(&frame).await.map(|()| stream)
            };
            match send.await {
                Ok(stream) => open = Some(stream),
                Err(error) => {
                    tracing::debug!(peer = %peer.channel.name, %error, "cannot forward");
                    sleep(RETRY_DELAY).await;
                }
            }
            peer.channel.note_round_trip(link);
        }
        std::future::pending().await
    }

    /// Runs a peer's errands, and passes on its reports.
    pub(super) async fn read_letters(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        stream: &mut Stream,
    ) -> Result<(), ChannelError> {
        let mut running = JoinSet::new();
        while let Some(frame) = stream.receive().await? {
            let Letters { uptime, letters } = wire::decode(&frame)?;
            peer.channel.note_heard(uptime, self.clock.instant());
            while running.try_join_next().is_some() {}
            for letter in letters {
                match wire::decode(&letter)? {
                    Letter::Report(number, report) => {
                        if let Some(awaited) = lock(&peer.errands.awaited).remove(&number) {
                            let _ = awaited.send(report);
                        }
                    }
                    Letter::Errand { number, .. } if running.len() >= ERRANDS_MAX => {
                        peer.post(&Letter::Report(number, ErrandReport::Declined));
                    }
                    Letter::Errand { number, roster, deadline, errand } => {
                        // The uptime is rounded down, which must not extend the deadline.
                        let left =
                            Duration::from_millis(deadline.saturating_sub(self.uptime() + 1));
                        let deadline =
                            self.clock.instant() + left.min(FETCH_WAIT.max(self.timeout));
                        let shared = Arc::clone(self);
                        let peer = Arc::clone(peer);
                        running.spawn(async move {
                            let report = shared.run_errand(roster, errand, deadline).await;
                            peer.post(&Letter::Report(number, report));
                        });
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) async fn run_errand(
        &self,
        roster: RosterId,
        errand: Errand,
        deadline: Instant,
    ) -> ErrandReport {
        let standing = self.store.votes().standing();
        let has_roster = standing.roster_id == roster;
        let may_propose = has_roster && self.may_propose(&standing);
        // Another voter may be better connected.
        let may_decide =
            may_propose && self.voters_in_reach(&standing.roster) >= standing.roster.needed();
        match errand {
            Errand::Request(register, request) if may_decide => {
                match self.decide_here(&standing, register, &request, deadline).await {
                    Ok(Some(answer)) => ErrandReport::Answers(vec![Some(answer)]),
                    Ok(None) => ErrandReport::Declined,
                    Err(error) => error.into(),
                }
            }
            Errand::Batch(register, batch) if may_propose => {
                let answers = self.host(register, batch, deadline).await;
                answers.map_or(ErrandReport::Declined, ErrandReport::Answers)
            }
            Errand::Registers(prefix) if may_decide => {
                match timeout_at(deadline, self.ask_for_registers(&standing, &prefix)).await {
                    Ok(Some(registers)) => ErrandReport::Registers(registers),
                    Ok(None) => ErrandReport::Declined,
                    Err(_) => self.no_quorum().into(),
                }
            }
            Errand::Reach(nodes) => {
                if self.reaches_majority(&nodes).await {
                    ErrandReport::Done
                } else {
                    ErrandReport::Declined
                }
            }
            Errand::Fetch if has_roster => {
                match timeout(FETCH_WAIT, self.fetch_ahead(&standing)).await {
                    Ok(Ok(())) => ErrandReport::Done,
                    _ => ErrandReport::Declined,
                }
            }
            _ => ErrandReport::Declined,
        }
    }
}
