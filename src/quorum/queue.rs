//! Runs one batch at a time for each register. Requests that arrive meanwhile form the next one, so
//! a busy key costs one round for many writes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::batch::{Batch, Chosen, Finished, Request};
use super::channel::Backlog;
use crate::proto::quorum::Register;

const BATCH_REQUESTS_MAX: usize = 256;
/// How often to free the chosen states that are too old to build on.
const FORGET_EVERY: Duration = Duration::from_secs(1);

/// Does the work of a [`Quorum`](super::Quorum).
pub struct QuorumRunner {
    pub(super) shared: Arc<Shared>,
    pub(super) queued: mpsc::Receiver<(Register, Request)>,
    pub(super) own_questions: Backlog,
}

impl QuorumRunner {
    /// Runs until `stop`. Dropping the future aborts all batches.
    pub async fn run(self, stop: CancellationToken) {
        let Self { shared, queued, own_questions } = self;
        let queues = Queues {
            shared: shared.clone(),
            waiting: BTreeMap::new(),
            chosen: BTreeMap::new(),
            batches: JoinSet::new(),
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = shared.keep_answering_self(own_questions) => {}
            () = queues.serve(queued) => {}
            never = shared.keep_vote() => match never {},
        }
    }
}

struct Queues {
    shared: Arc<Shared>,
    /// The registers that have a batch running, with the requests that wait for it to end.
    waiting: BTreeMap<Register, VecDeque<Request>>,
    /// What the last batches of the other registers have chosen.
    chosen: BTreeMap<Register, Chosen>,
    batches: JoinSet<Finished>,
}

impl Queues {
    async fn serve(mut self, mut queued: mpsc::Receiver<(Register, Request)>) {
        let mut forget = Box::pin(sleep(FORGET_EVERY));
        loop {
            tokio::select! {
                biased;
                () = &mut forget, if !self.chosen.is_empty() => {
                    self.chosen.retain(|_, chosen| chosen.is_recent(&self.shared));
                    forget.set(sleep(FORGET_EVERY));
                }
                Some(finished) = self.batches.join_next() => match finished {
                    Ok(finished) => self.resume(finished),
                    // Its register would stay busy for ever.
                    Err(error) => return tracing::error!(%error, "a batch of strong requests failed"),
                },
                Some((register, request)) = queued.recv() => match self.waiting.get_mut(&register) {
                    Some(waiting) => waiting.push_back(request),
                    None => self.start(register, VecDeque::from([request])),
                },
            }
        }
    }

    fn resume(&mut self, Finished { register, chosen, undecided }: Finished) {
        self.chosen.extend(chosen.map(|chosen| (register, chosen)));
        let mut requests = VecDeque::from(undecided);
        requests.extend(self.waiting.remove(&register).into_iter().flatten());
        self.start(register, requests);
    }

    fn start(&mut self, register: Register, mut waiting: VecDeque<Request>) {
        let now = self.shared.clock.instant();
        let mut requests = Vec::new();
        while requests.len() < BATCH_REQUESTS_MAX
            && let Some(request) = waiting.pop_front()
        {
            if request.deadline <= now {
                request.task.fail(self.shared.no_quorum());
            } else if !request.task.is_abandoned() {
                requests.push(request);
            }
        }
        if requests.is_empty() {
            return;
        }
        self.waiting.insert(register, waiting);
        let chosen = self.chosen.remove(&register);
        self.batches.spawn(Batch::new(self.shared.clone(), register, requests, chosen).run());
    }
}
