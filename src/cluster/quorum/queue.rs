//! Runs one round at a time for each register. Requests that arrive meanwhile form the next round,
//! so a busy key costs one round for many writes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::QuorumShared;
use super::round::{ForwardedBatch, OwnRequest, Round};
use kvs_core::model::NodeId;
use kvs_core::proto::quorum::{Ballot, Register};

/// A batch takes no more requests once it has reached one of these.
const BATCH_REQUESTS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// If one other voter has forwarded the only batch of this many rounds in a row, it should take
/// over the register.
const FORWARDED_ROUNDS_MAX: u8 = 4;

pub(super) enum RoundInput {
    Own(Box<OwnRequest>),
    Forwarded(ForwardedBatch),
}

/// Does the work of a [`Quorum`](super::Quorum).
pub struct QuorumRunner {
    pub(super) shared: Arc<QuorumShared>,
    pub(super) queued: mpsc::Receiver<(Register, RoundInput)>,
}

impl QuorumRunner {
    /// Runs until `stop`. Dropping the future aborts all rounds.
    pub async fn run(self, stop: CancellationToken) {
        let Self { shared, queued } = self;
        let queues =
            RegisterQueues { shared: shared.clone(), all: BTreeMap::new(), rounds: JoinSet::new() };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = queues.serve(queued) => {}
            never = shared.run_voter() => never,
            never = shared.run_timers() => never,
        }
    }
}

#[derive(Default)]
struct RegisterQueue {
    is_busy: bool,
    own: VecDeque<OwnRequest>,
    /// A voter only waits for its latest batch.
    forwarded: BTreeMap<NodeId, ForwardedBatch>,
    kept: Option<Ballot>,
    /// The voter that forwarded the only batch of the last rounds, and the number of those rounds.
    sole_forwarder: Option<(NodeId, u8)>,
}

struct RegisterQueues {
    shared: Arc<QuorumShared>,
    all: BTreeMap<Register, RegisterQueue>,
    rounds: JoinSet<(Register, Option<Ballot>)>,
}

impl RegisterQueues {
    async fn serve(mut self, mut queued: mpsc::Receiver<(Register, RoundInput)>) {
        loop {
            let register = tokio::select! {
                biased;
                Some(finished) = self.rounds.join_next() => match finished {
                    Ok((register, kept)) => {
                        let queue = self.all.entry(register).or_default();
                        debug_assert!(queue.is_busy, "a register has one round at a time");
                        queue.is_busy = false;
                        queue.kept = kept;
                        register
                    }
                    // Its register would stay busy for ever.
                    Err(error) => return tracing::error!(%error, "a round of strong requests failed"),
                },
                Some((register, work)) = queued.recv() => {
                    let queue = self.all.entry(register).or_default();
                    match work {
                        RoundInput::Own(own) => queue.own.push_back(*own),
                        RoundInput::Forwarded(pending) => drop(queue.forwarded.insert(pending.batch.voter, pending)),
                    }
                    register
                }
            };
            self.start(register);
        }
    }

    fn start(&mut self, register: Register) {
        let queue = self.all.entry(register).or_default();
        if queue.is_busy {
            // The register only remembers this voter's last batch. If a second one overtook the first,
            // the first would count as applied.
            return;
        }
        let mut own = Vec::new();
        let mut bytes = 0;
        while own.len() < BATCH_REQUESTS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(next) = queue.own.pop_front()
        {
            if self.shared.clock.instant() >= next.start_by {
                let _ = next.respond.send(Err(self.shared.no_quorum_error()));
            } else if !next.respond.is_closed() {
                bytes += next.request.task.size();
                own.push(next);
            }
        }
        if queue.own.is_empty() {
            // This frees its buffer. There are thousands of queues, and none is ever removed.
            queue.own = VecDeque::new();
        }
        let forwarded: Vec<_> = std::mem::take(&mut queue.forwarded).into_values().collect();
        queue.sole_forwarder = match (own.as_slice(), forwarded.as_slice(), queue.sole_forwarder) {
            ([], [], _) => return,
            ([], [pending], Some((id, rounds))) if id == pending.batch.voter => {
                Some((id, rounds + 1))
            }
            ([], [pending], _) => Some((pending.batch.voter, 1)),
            _ => None,
        };
        if queue.sole_forwarder.take_if(|(_, rounds)| *rounds > FORWARDED_ROUNDS_MAX).is_some() {
            // Dropping the batch declines it, so its voter proposes it and becomes the
            // distinguished proposer.
            debug_assert!(own.is_empty(), "only a forwarded batch may be dropped");
            return;
        }
        queue.is_busy = true;
        let round = Round::run(self.shared.clone(), register, own, forwarded, queue.kept.take());
        self.rounds.spawn(round.map(move |kept| (register, kept)));
    }
}
