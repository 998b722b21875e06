//! The proposer. An *attempt* prepares at a majority, applies the batch's writes to the newest
//! state, and has a majority accept the result. A batch makes attempts until one succeeds.
//!
//! An attempt that fails may still have reached a voter, and another proposer may then build on it.
//! So it leaves a mark in the state and stays *open* here. If a later prepare finds the mark, the
//! writes have happened and are not applied again.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::{QuorumError, Shared};
use crate::model::Receipt;
use crate::proto::quorum::{
    Ballot, Mark, Proposal, Register, Reply, Roster, RosterId, State, Topic,
};
use crate::store::{Decision, Standing, Store, StrongWrite, VoterTime, WriteError};

/// Larger states are worked on outside the runtime's threads.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// The bounds on the estimate of an attempt's time.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(1);
const ATTEMPTS_PER_TIMEOUT_MIN: u32 = 20;
/// A batch gets at least this share of the timeout.
const BATCHES_PER_TIMEOUT_MAX: u32 = 5;
/// After each refusal, a batch skips this many more rounds, so that it cannot lose for ever.
const ROUNDS_PER_REFUSAL: u64 = 4;
/// The pause before trying again while the clocks disagree.
const CLOCKS_PAUSE: Duration = Duration::from_millis(250);

pub(super) type Responder<T> = oneshot::Sender<Result<T, QuorumError>>;

pub(super) struct Request {
    pub(super) task: Task,
    pub(super) deadline: Instant,
}

pub(super) enum Task {
    Read(Responder<Arc<State>>),
    /// Like a read, but always makes an attempt.
    Settle(Responder<Arc<State>>),
    Write(Arc<StrongWrite>, Responder<Receipt>),
    /// Proposes a successor to the roster with this id, unless one has been chosen already.
    Elect(RosterId, Roster, Responder<Arc<State>>),
}

impl Task {
    pub(super) fn fail(self, error: QuorumError) {
        match self {
            Self::Read(to) | Self::Settle(to) | Self::Elect(.., to) => drop(to.send(Err(error))),
            Self::Write(_, to) => drop(to.send(Err(error))),
        }
    }

    pub(super) fn is_abandoned(&self) -> bool {
        match self {
            Self::Read(to) | Self::Settle(to) | Self::Elect(.., to) => to.is_closed(),
            Self::Write(_, to) => to.is_closed(),
        }
    }
}

/// A state that a majority has accepted from this process. Their promise still stands, so the next
/// batch can skip its prepare.
pub(super) struct Chosen {
    roster: RosterId,
    ballot: Ballot,
    state: Arc<State>,
    at: Instant,
}

impl Chosen {
    /// Building on an older state would often be refused. It would also turn a missing majority
    /// into an unknown outcome.
    pub(super) fn is_recent(&self, shared: &Shared) -> bool {
        shared.clock.instant() <= self.at + shared.attempt_time()
    }
}

pub(super) struct Finished {
    pub(super) register: Register,
    pub(super) chosen: Option<Chosen>,
    /// The requests that had no effect and got no response.
    pub(super) undecided: Vec<Request>,
}

pub(super) struct Batch {
    shared: Arc<Shared>,
    register: Register,
    requests: Vec<Request>,
    /// The writes among the requests.
    writes: Arc<[Arc<StrongWrite>]>,
    chosen: Option<Chosen>,
    /// The attempts that have changed something, oldest first.
    open: Vec<(Ballot, Decision)>,
    /// Whether a roster has been proposed.
    has_elected: bool,
    /// Why this node could not make its last attempt, if the voters were not the reason.
    obstacle: Option<String>,
}

/// Why an attempt ended without a result.
enum Setback {
    /// Another proposer has a higher ballot.
    Refused,
    /// Trying again at once would not help.
    Obstacle(String),
    /// The batch can no longer tell whether its writes have happened.
    Forgotten,
}

/// The state that answers a batch, and what the batch did to it. A plain read does nothing.
struct Outcome {
    state: Arc<State>,
    decision: Option<Decision>,
}

impl Batch {
    pub(super) fn new(
        shared: Arc<Shared>,
        register: Register,
        requests: Vec<Request>,
        chosen: Option<Chosen>,
    ) -> Self {
        let writes = requests.iter().filter_map(|request| match &request.task {
            Task::Write(write, _) => Some(Arc::clone(write)),
            Task::Read(_) | Task::Settle(_) | Task::Elect(..) => None,
        });
        let writes: Arc<[_]> = writes.collect();
        // A lifetime has to begin at clock readings from after the request, which a prepare gives.
        let may_continue = !writes.iter().any(|write| write.sets_lifetime());
        let chosen = chosen.filter(|chosen| may_continue && chosen.is_recent(&shared));
        Self {
            shared,
            register,
            requests,
            writes,
            chosen,
            open: Vec::new(),
            has_elected: false,
            obstacle: None,
        }
    }

    pub(super) async fn run(mut self) -> Finished {
        let shared = Arc::clone(&self.shared);
        // After an outage, the oldest request of every batch would leave no time for an attempt.
        let soonest = shared.clock.instant() + shared.timeout / BATCHES_PER_TIMEOUT_MAX;
        let deadlines = self.requests.iter().map(|request| request.deadline);
        let deadline = deadlines.min().map_or(soonest, |first| first.max(soonest));
        let mut standing = shared.store.standing();
        let generation = standing.roster.generation;
        let mut outcome = None;
        // Marks mean nothing in another generation.
        while standing.roster.generation == generation {
            tokio::select! {
                biased;
                reached = self.reach_consensus(&standing) => {
                    outcome = reached;
                    break;
                }
                () = shared.roster_replaced(&standing) => {}
                () = sleep_until(deadline) => break,
            }
            standing = shared.store.standing();
        }
        let undecided = match outcome {
            Some(outcome) => self.finish(outcome).await,
            None => self.give_up(),
        };
        Finished { register: self.register, chosen: self.chosen, undecided }
    }

    /// Makes attempts until one succeeds, or returns `None` if none can.
    async fn reach_consensus(&mut self, standing: &Standing) -> Option<Outcome> {
        if !standing.roster.is_founded() && self.register != Register::ROSTER {
            return std::future::pending().await;
        }
        if self.requests.iter().all(|request| matches!(request.task, Task::Read(_)))
            && let Some(state) = self.read(standing).await
        {
            return Some(Outcome { state: Arc::new(state), decision: None });
        }
        let mut refusals = 0;
        loop {
            let setback = match self.attempt(standing, refusals).await {
                Ok(outcome) => return Some(outcome),
                Err(setback) => setback,
            };
            match setback {
                Setback::Refused => {
                    refusals += 1;
                    self.obstacle = None;
                    self.shared.count_attempt("refused");
                    // The pause must not grow with the refusals, or a node could starve.
                    let [random] = self.shared.clock.random();
                    let attempts = 1.0 + 3.0 * f64::from(random) / 255.0;
                    sleep(self.shared.attempt_time().mul_f64(attempts)).await;
                }
                Setback::Obstacle(why) => {
                    self.obstacle = Some(why);
                    sleep(CLOCKS_PAUSE).await;
                }
                Setback::Forgotten => return None,
            }
        }
    }

    /// Reads without a promise. That is enough if a majority has accepted the same ballot, since its
    /// state has then been chosen.
    async fn read(&self, standing: &Standing) -> Option<State> {
        let replies = self.shared.ask_voters(standing, Topic::Read(self.register)).await.ok()?;
        let mut proposals = replies.into_iter().map(accepted);
        let first = proposals.next()??;
        let is_agreed = proposals.all(|other| other.is_some_and(|it| it.ballot == first.ballot));
        // Voters may all have fetched a ballot of an earlier epoch that was never chosen.
        if !is_agreed || first.ballot.epoch != standing.roster.epoch {
            return None;
        }
        let state = self.decode(first).await.ok()?;
        let has_expired = state.expired(self.shared.clock.now()).next().is_some();
        (!has_expired).then_some(state)
    }

    async fn attempt(&mut self, standing: &Standing, refusals: u64) -> Result<Outcome, Setback> {
        let chosen = self.chosen.take().filter(|chosen| chosen.roster == standing.roster_id);
        let (ballot, base) = match chosen {
            Some(Chosen { ballot, state, .. }) => {
                (Ballot { step: ballot.step + 1, ..ballot }, Arc::unwrap_or_clone(state))
            }
            None => match self.prepare(standing, refusals).await {
                // The first ballot is only a guess, and the refusal has corrected it.
                Err(Setback::Refused) if refusals == 0 && self.open.is_empty() => {
                    self.prepare(standing, refusals).await?
                }
                prepared => prepared?,
            },
        };
        let open: Vec<_> = self.open.iter().map(|(ballot, _)| *ballot).collect();
        let mut unchanging = Decision::default();
        let (state, index) = match base.find_mark(&open) {
            Mark::Found(index) => (base, Some(index)),
            Mark::Forgotten => return Err(Setback::Forgotten),
            Mark::Absent if self.register == Register::ROSTER => (self.elect(standing, base), None),
            Mark::Absent => {
                let (mut state, decision) = self.decide(standing, base).await?;
                if decision.made.is_empty() {
                    // Even a rejection needs the accept. A write in doubt could surface after it.
                    unchanging = decision;
                    (state, None)
                } else {
                    state.mark(ballot);
                    self.open.push((ballot, decision));
                    (state, Some(open.len()))
                }
            }
        };
        let began = self.shared.clock.instant();
        let accept = Topic::Accept(self.register, state.propose(ballot));
        self.shared.ask_voters(standing, accept).await.map_err(|_| Setback::Refused)?;
        self.shared.count_attempt("chosen");
        let at = self.shared.clock.instant();
        self.shared.note_round_trip(at - began);
        let state = Arc::new(state);
        self.chosen = Some(Chosen { roster: standing.roster_id, ballot, state: state.clone(), at });
        let decision = index.map_or(unchanging, |index| self.open.swap_remove(index).1);
        Ok(Outcome { state, decision: Some(decision) })
    }

    /// Gets a majority's promise, and returns its ballot and their newest state.
    async fn prepare(
        &self,
        standing: &Standing,
        refusals: u64,
    ) -> Result<(Ballot, State), Setback> {
        let Shared { round, process, .. } = &*self.shared;
        let skipped = 1 + ROUNDS_PER_REFUSAL * refusals;
        let round = round.fetch_add(skipped, Relaxed).wrapping_add(skipped);
        let ballot = Ballot { epoch: standing.roster.epoch, round, process: *process, step: 0 };
        let promised =
            self.shared.ask_voters(standing, Topic::Prepare(self.register, ballot)).await;
        let replies = promised.map_err(|_| Setback::Refused)?;
        match replies.into_iter().filter_map(accepted).max_by_key(|proposal| proposal.ballot) {
            Some(newest) => Ok((ballot, self.decode(newest).await?)),
            None => Ok((ballot, State::default())),
        }
    }

    async fn decode(&self, proposal: Proposal) -> Result<State, Setback> {
        let decoded = if proposal.state.len() > INLINE_BYTES_MAX {
            self.shared.store.blocking(move |_| State::decode(&proposal)).await
        } else {
            State::decode(&proposal)
        };
        decoded.map_err(|error| Setback::Obstacle(format!("a voter is faulty ({error})")))
    }

    async fn decide(
        &self,
        standing: &Standing,
        mut state: State,
    ) -> Result<(State, Decision), Setback> {
        if state.last.is_none() && !self.shared.may_start_registers(standing) {
            return Err(Setback::Obstacle("the voters have not finished the recovery".to_owned()));
        }
        let time = self.shared.voter_time(&standing.roster).map_err(Setback::Obstacle)?;
        let is_heavy =
            state.bytes() > INLINE_BYTES_MAX || self.writes.iter().any(|it| it.is_patch());
        let register = self.register;
        let writes = Arc::clone(&self.writes);
        let decide = move |store: &Store| {
            let decision = store.decide_strong(register, &mut state, &writes, time);
            decision.map(|decision| (state, decision))
        };
        let store = &self.shared.store;
        let decided = if is_heavy { store.blocking(decide).await } else { decide(store) };
        decided.map_err(|error| Setback::Obstacle(error.to_string()))
    }

    /// Puts a requested roster into the state, unless it already has a successor to the current one.
    fn elect(&mut self, standing: &Standing, mut state: State) -> State {
        let is_decided =
            state.next_roster.as_ref().is_some_and(|next| next.epoch > standing.roster.epoch);
        let wish = self.requests.iter().find_map(|request| match &request.task {
            Task::Elect(current, next, _) if *current == standing.roster_id => Some(next),
            _ => None,
        });
        if let Some(next) = wish.filter(|_| !is_decided) {
            state.next_roster = Some(next.clone());
            self.has_elected = true;
        }
        state
    }

    /// Publishes the outcome and responds. Returns the writes that the attempt had no room for.
    async fn finish(&mut self, Outcome { state, decision }: Outcome) -> Vec<Request> {
        let mut results = Vec::new().into_iter();
        if let Some(Decision { results: decided, made }) = decision {
            results = decided.into_iter();
            let store = &self.shared.store;
            let published = match &state.next_roster {
                Some(next) => store.learn_roster(next.clone()).await,
                None => store.publish(self.register, Arc::clone(&state), made).await,
            };
            // The state has been chosen all the same, and the voters will publish it.
            if let Err(error @ (WriteError::Failed(_) | WriteError::OutcomeUnknown(_))) = published
            {
                tracing::warn!(%error, "cannot store what the voters have decided");
            }
        }
        if let Some(chosen) = &mut self.chosen {
            chosen.at = self.shared.clock.instant();
        }
        let mut undecided = Vec::new();
        for Request { task, deadline } in self.requests.drain(..) {
            match task {
                Task::Read(to) | Task::Settle(to) | Task::Elect(.., to) => {
                    drop(to.send(Ok(Arc::clone(&state))));
                }
                Task::Write(write, to) => match results.next() {
                    Some(result) => drop(to.send(result.map_err(QuorumError::Rejected))),
                    None => undecided.push(Request { task: Task::Write(write, to), deadline }),
                },
            }
        }
        undecided
    }

    /// Fails the requests that are in doubt or out of time, and returns the others.
    fn give_up(&mut self) -> Vec<Request> {
        let now = self.shared.clock.instant();
        let mut undecided = Vec::new();
        let mut writes = 0;
        for request in self.requests.drain(..) {
            let is_in_doubt = match request.task {
                Task::Write(..) => {
                    writes += 1;
                    let has_passed =
                        |it: &Decision| matches!(it.results.get(writes - 1), Some(Ok(_)));
                    self.open.iter().any(|(_, decision)| has_passed(decision))
                }
                Task::Elect(..) => self.has_elected,
                Task::Read(_) | Task::Settle(_) => false,
            };
            if is_in_doubt {
                request.task.fail(QuorumError::OutcomeUnknown);
            } else if let Some(why) = self.obstacle.clone().filter(|_| request.deadline <= now) {
                request.task.fail(QuorumError::NoQuorum(why));
            } else {
                undecided.push(request);
            }
        }
        undecided
    }
}

fn accepted(reply: Reply) -> Option<Proposal> {
    match reply {
        Reply::Granted(proposal) => proposal,
        _ => None,
    }
}

impl Shared {
    fn count_attempt(&self, outcome: &'static str) {
        self.metrics.quorum_attempts.get_or_create(&[("outcome", outcome)]).inc();
    }

    fn attempt_time(&self) -> Duration {
        Duration::from_micros(self.attempt_micros.load(Relaxed)).max(ATTEMPT_TIME_MIN)
    }

    /// Updates the moving average of an attempt's time, which is two round trips.
    fn note_round_trip(&self, took: Duration) {
        let attempt = (2 * took).min(self.timeout / ATTEMPTS_PER_TIMEOUT_MIN);
        let average = (7 * self.attempt_time() + attempt) / 8;
        self.attempt_micros.store(u64::try_from(average.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the time by the voters whose clocks agree with this node's, if they are a majority.
    /// One wrong clock can then neither date a write far ahead nor cut a lifetime short.
    fn voter_time(&self, roster: &Roster) -> Result<VoterTime, String> {
        if let Some(error) = self.store.clock_error() {
            return Err(error);
        }
        let now = self.clock.now();
        let clocks = roster.voters.iter().filter_map(|voter| self.clock_of(voter));
        let mut clocks: Vec<_> =
            clocks.filter(|it| it.distance(now) <= self.clock_drift_max).collect();
        clocks.sort_unstable();
        match (clocks.first(), clocks.last()) {
            (Some(&earliest), Some(&latest)) if clocks.len() >= roster.needed() => {
                Ok(VoterTime { earliest, latest })
            }
            _ => Err("no majority of the voters has a clock within sync.clock_drift_max of this \
                      node's; check NTP"
                .to_owned()),
        }
    }
}
