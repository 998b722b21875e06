//! Chooses where a strong request is decided, and how long to wait for another voter.
//!
//! Everything here is a pure function of a [`Survey`]. A poor choice makes a request slow or fail,
//! but cannot affect safety.

use std::time::Duration;

use super::messages::VoterHealth;
use kvs_core::model::NodeId;
use kvs_core::proto::quorum::Seat;
use kvs_store::{NotReady, StorageFault};

/// A link or a disk is slow if it takes this share of the timeout. A write has up to four steps, and
/// each of them may have to wait for another write's.
const SLOW_DIVISOR: u32 = 10;
/// A disk hangs once a commit has taken this share of the timeout.
pub(super) const HANG_DIVISOR: u32 = 5;
/// A voter whose disk hangs only steps aside for voters that commit this many times faster. Even on
/// equal disks, one commit can have to wait for another.
const FASTER_BY: u32 = 4;
/// Voters report their commit times in such steps, so that small changes need no message.
const COMMIT_TIME_STEP: Duration = Duration::from_millis(200);
/// The bounds on the estimate of an attempt's time.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(1);
pub(super) const ATTEMPTS_PER_TIMEOUT_MIN: u32 = 12;
/// A voter waits for another for this many of its own attempts' time, but a busy machine can stall
/// for a moment.
const FAILOVER_ATTEMPTS: u32 = 3;
const FAILOVER_MIN: Duration = Duration::from_millis(25);
/// It also allows for this many commits: an accept and the publishing, each of which may have to
/// wait for another.
const FAILOVER_COMMITS: u32 = 4;

/// Where a strong request is decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// On this node.
    Here,
    /// On this other voter.
    Through(NodeId, Reason),
    /// Not on this node, and no other voter is left to ask.
    None(Reason),
}

/// Why a node leaves its requests to another voter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Reason {
    #[error("this node is not a voter")]
    NotAVoter,
    #[error("this node reaches no majority that can vote")]
    NoMajority,
    #[error("this node's majority is slow, and another voter has better links")]
    SlowMajority,
    #[error("{0}")]
    Unfit(NotReady),
    #[error("this node is still fetching the strong keys")]
    Fetching,
}

impl Route {
    pub(super) fn reason(&self) -> Option<&Reason> {
        match self {
            Self::Here => None,
            Self::Through(_, reason) | Self::None(reason) => Some(reason),
        }
    }

    /// Whether this node puts its requests into batches of its own. A voter that is fetching does,
    /// because a batch can be offered to several voters, whereas a relayed write cannot.
    pub(super) fn makes_batches(&self) -> bool {
        matches!(self.reason(), None | Some(Reason::Fetching))
    }
}

/// What a node knows of itself and of the other voters at one moment.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    /// `quorum.timeout`.
    pub(super) timeout: Duration,
    /// How many voters there are, and how many make a majority.
    pub(super) voters: usize,
    pub(super) needed: usize,
    pub(super) role: Role,
    pub(super) fitness: Result<(), NotReady>,
    /// How long this node's present commit has taken so far, and how long one takes in all.
    pub(super) busy_for: Duration,
    pub(super) commit_time: Duration,
    /// How long an accept has recently taken.
    pub(super) accept_time: Duration,
    /// The other voters that are connected.
    pub(super) peers: Vec<PeerSurvey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    NotAVoter,
    /// A voter that does not have the registers yet.
    Fetching,
    Voting,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PeerSurvey {
    pub(super) id: NodeId,
    pub(super) seat: Seat,
    /// Whether a heartbeat has gone unanswered.
    pub(super) is_silent: bool,
    /// Whether it has asked to be sent no requests, for example because it is stopping.
    pub(super) is_unfit: bool,
    pub(super) health: VoterHealth,
    pub(super) round_trip: Duration,
    /// The round trip or, if that is longer, how long it has owed this node an answer.
    pub(super) delay: Duration,
}

impl PeerSurvey {
    /// How long its disk takes for a commit. An answer that is overdue tells sooner than its report.
    fn commit_time(&self) -> Duration {
        self.health.commit_time.max(self.delay.saturating_sub(self.round_trip))
    }
}

impl Survey {
    /// Chooses the route of a strong request, which the voters in `declined` have turned down.
    pub(super) fn route(&self, declined: &[NodeId]) -> Route {
        let reason = if self.role == Role::NotAVoter {
            Reason::NotAVoter
        } else if !self.has_voting_majority() && self.has_deciding_peer() {
            Reason::NoMajority
        } else if self.has_voting_majority() && self.has_better_connected_peer() {
            Reason::SlowMajority
        } else if let Some(unfit) =
            self.fitness.as_ref().err().filter(|it| self.should_delegate(it))
        {
            Reason::Unfit(unfit.clone())
        } else if self.role == Role::Fetching {
            Reason::Fetching
        } else {
            return Route::Here;
        };
        match self.nearest_voter(declined) {
            Some(voter) => Route::Through(voter, reason),
            None => Route::None(reason),
        }
    }

    /// Returns the voter that is likely to answer first.
    pub(super) fn nearest_voter(&self, but: &[NodeId]) -> Option<NodeId> {
        let rank =
            |it: &&PeerSurvey| (it.is_silent, it.is_unfit || !it.health.can_decide, it.delay);
        self.peers.iter().filter(|it| !but.contains(&it.id)).min_by_key(rank).map(|it| it.id)
    }

    fn should_delegate(&self, unfit: &NotReady) -> bool {
        // If no voter is better off, a slow disk may yet finish, a read needs no clock, and a delete
        // needs no room.
        let has_fit_peer = self.peers.iter().any(|it| !it.is_unfit);
        match unfit {
            NotReady::Hanging => {
                // If all disks are slow, stepping aside would only throw away this node's work.
                let is_faster = |it: &&PeerSurvey| FASTER_BY * it.commit_time() < self.busy_for;
                let is_outpaced = self.peers.iter().filter(is_faster).count() >= self.needed;
                has_fit_peer && (is_outpaced || self.busy_for > self.timeout)
            }
            NotReady::Clock(_) | NotReady::Storage(StorageFault::Low { .. }) => has_fit_peer,
            _ => true,
        }
    }

    fn answering_peers(&self) -> impl Iterator<Item = &PeerSurvey> {
        self.peers.iter().filter(|it| !it.is_silent)
    }

    /// Returns the answering voters whose link and disk are both fast.
    fn fast_peers(&self) -> impl Iterator<Item = &PeerSurvey> {
        let limit = self.timeout / SLOW_DIVISOR;
        self.answering_peers()
            .filter(move |it| it.health.can_vote && it.commit_time().max(it.delay) < limit)
    }

    /// Whether this node is a voter, and makes a majority with these peers.
    fn is_majority<'a>(&self, peers: impl Iterator<Item = &'a PeerSurvey>) -> bool {
        self.role != Role::NotAVoter && 1 + peers.count() >= self.needed
    }

    pub(super) fn reaches_majority(&self) -> bool {
        self.is_majority(self.answering_peers())
    }

    fn has_voting_majority(&self) -> bool {
        self.is_majority(self.answering_peers().filter(|it| it.health.can_vote))
    }

    pub(super) fn has_deciding_peer(&self) -> bool {
        self.answering_peers().any(|it| it.health.can_decide)
    }

    /// Whether a majority is in reach, directly or through one voter.
    pub(super) fn has_route(&self) -> bool {
        self.reaches_majority() || self.answering_peers().any(|it| it.health.reaches_majority)
    }

    /// Counts the voters that this one reaches only over a slow link, or not at all.
    fn bad_links(&self) -> usize {
        let good = self.answering_peers().filter(|it| it.round_trip < self.timeout / SLOW_DIVISOR);
        self.voters.saturating_sub(1 + good.count())
    }

    /// Whether this voter has no fast majority, and a fast peer has one. A slow disk is slow for
    /// every proposer, so only better links can make a detour faster.
    fn has_better_connected_peer(&self) -> bool {
        let is_better = |it: &PeerSurvey| {
            !it.is_unfit && it.health.bad_links.is_some_and(|theirs| theirs < self.bad_links())
        };
        !self.is_majority(self.fast_peers()) && self.fast_peers().any(is_better)
    }

    /// Returns what a voter with this `fitness` tells its peers.
    pub(super) fn health(&self, fitness: &Result<(), NotReady>) -> VoterHealth {
        let can_vote = self.role == Role::Voting
            && matches!(fitness, Ok(()) | Err(NotReady::Storage(StorageFault::Low { .. })));
        VoterHealth {
            can_vote,
            reaches_majority: self.reaches_majority(),
            can_decide: can_vote && fitness.is_ok() && self.has_voting_majority(),
            commit_time: round_commit_time(self.commit_time.min(self.timeout)),
            bad_links: self.is_majority(self.fast_peers()).then(|| self.bad_links()),
        }
    }

    /// Returns the `time` of each of the fastest peers that make a majority with this node.
    fn fastest(&self, time: fn(&PeerSurvey) -> Duration) -> impl Iterator<Item = Duration> {
        let mut times: Vec<_> = self.peers.iter().map(time).collect();
        times.sort_unstable();
        times.into_iter().take(self.needed.saturating_sub(1))
    }

    /// Estimates how long this node needs for a prepare and an accept.
    pub(super) fn attempt_time(&self) -> Duration {
        let accept = self.fastest(|it| it.round_trip).fold(self.accept_time, Duration::max);
        (2 * accept).min(self.timeout / ATTEMPTS_PER_TIMEOUT_MIN).max(ATTEMPT_TIME_MIN)
    }

    /// How long this node waits for another voter before it does without.
    pub(super) fn failover_timeout(&self) -> Duration {
        FAILOVER_MIN.max(FAILOVER_ATTEMPTS * self.attempt_time())
    }

    /// The same for a proposer. Taking over gains nothing if this node would have to wait for slow
    /// disks too. A disk that hangs is not worth waiting for.
    pub(super) fn proposer_timeout(&self) -> Duration {
        let limit = self.timeout / 2;
        if self.busy_for >= limit {
            return self.failover_timeout();
        }
        let commits = self.fastest(|it| it.health.commit_time).filter(|it| *it < limit);
        self.failover_timeout()
            .max(FAILOVER_COMMITS * commits.fold(self.commit_time, Duration::max))
    }

    /// Returns the voters that are worth forwarding a batch to.
    pub(super) fn responsive_voters(&self) -> Vec<Seat> {
        let wait = self.proposer_timeout();
        self.peers.iter().filter(|it| it.delay < wait).map(|it| it.seat).collect()
    }
}

/// Rounds up to a whole step. A good disk counts as zero.
fn round_commit_time(time: Duration) -> Duration {
    if time < COMMIT_TIME_STEP {
        return Duration::ZERO;
    }
    COMMIT_TIME_STEP.mul_f64(time.div_duration_f64(COMMIT_TIME_STEP).floor() + 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Voter a of three healthy ones. b is nearer than c.
    struct Case {
        a: Survey,
        b: PeerSurvey,
        c: PeerSurvey,
        declined: Vec<NodeId>,
    }

    impl Case {
        fn new() -> Self {
            let peer = |seat: u8| PeerSurvey {
                id: NodeId::from_u128(seat.into()),
                seat,
                is_silent: false,
                is_unfit: false,
                health: VoterHealth::ASSUMED,
                round_trip: ms(seat.into()),
                delay: ms(seat.into()),
            };
            let a = Survey {
                timeout: ms(5000),
                voters: 3,
                needed: 2,
                role: Role::Voting,
                fitness: Ok(()),
                busy_for: ms(0),
                commit_time: ms(1),
                accept_time: ms(2),
                peers: Vec::new(),
            };
            Self { a, b: peer(1), c: peer(2), declined: Vec::new() }
        }

        fn survey(&self) -> Survey {
            Survey { peers: vec![self.b, self.c], ..self.a.clone() }
        }

        fn hang(&mut self, millis: u64) {
            self.a.fitness = Err(NotReady::Hanging);
            (self.a.busy_for, self.a.commit_time) = (ms(millis), ms(millis));
        }

        fn slow_link_to_c(&mut self) {
            (self.c.round_trip, self.c.delay) = (ms(1200), ms(1200));
        }

        fn lose_sight_of_majority(&mut self) {
            (self.a.voters, self.a.needed, self.c.is_silent) = (5, 3, true);
        }
    }

    #[test]
    fn each_situation_has_its_route() {
        use Reason::{Fetching, NoMajority, NotAVoter, SlowMajority};
        use Route::{Here, Through};
        type Row = (&'static str, fn(&mut Case), Route);

        let (b, c) = (Case::new().b.id, Case::new().c.id);
        let (hanging, clock) = (Reason::Unfit(NotReady::Hanging), NotReady::Clock(String::new()));
        let table: &[Row] = &[
            ("all is well", |_| {}, Here),
            ("one voter is silent", |it| it.b.is_silent = true, Here),
            ("one link is slow", Case::slow_link_to_c, Here),
            ("a new voter", |it| it.a.role = Role::Fetching, Through(b, Fetching)),
            ("a member", |it| it.a.role = Role::NotAVoter, Through(b, NotAVoter)),
            (
                "a member whose nearest voter is stopping",
                |it| (it.a.role, it.b.is_unfit) = (Role::NotAVoter, true),
                Through(c, NotAVoter),
            ),
            (
                "a member whose nearest voter owes it an answer",
                |it| (it.a.role, it.b.delay) = (Role::NotAVoter, ms(30)),
                Through(c, NotAVoter),
            ),
            (
                "a member with one silent voter and one that cannot decide",
                |it| {
                    it.a.role = Role::NotAVoter;
                    (it.b.is_silent, it.c.health.can_decide) = (true, false);
                },
                Through(c, NotAVoter),
            ),
            (
                "a member whose request all voters have declined",
                |it| (it.a.role, it.declined) = (Role::NotAVoter, vec![it.b.id, it.c.id]),
                Route::None(NotAVoter),
            ),
            ("only b reaches a majority", Case::lose_sight_of_majority, Through(b, NoMajority)),
            (
                "nobody reaches a majority",
                |it| {
                    it.lose_sight_of_majority();
                    it.b.health.can_decide = false;
                },
                Here,
            ),
            (
                "of five voters, only b has a fast majority",
                |it| {
                    (it.a.voters, it.a.needed) = (5, 3);
                    it.slow_link_to_c();
                },
                Through(b, SlowMajority),
            ),
            (
                "c's disk is slow for b too",
                |it| {
                    (it.a.voters, it.a.needed) = (5, 3);
                    (it.c.health.commit_time, it.b.health.bad_links) = (ms(800), Some(2));
                },
                Here,
            ),
            ("a's disk hangs", |it| it.hang(1100), Through(b, hanging.clone())),
            (
                "b has reported a slow disk too",
                |it| {
                    it.hang(1100);
                    it.b.health.commit_time = ms(400);
                },
                Here,
            ),
            (
                "b has not reported its slow disk yet",
                |it| {
                    it.hang(1100);
                    it.b.delay = ms(400);
                },
                Here,
            ),
            (
                "a's disk hangs for longer than a request can wait",
                |it| {
                    it.hang(5100);
                    it.b.health.commit_time = ms(2000);
                },
                Through(b, hanging),
            ),
            (
                "a's clock is wrong",
                |it| it.a.fitness = Err(NotReady::Clock(String::new())),
                Through(b, Reason::Unfit(clock)),
            ),
            (
                "all clocks are wrong",
                |it| {
                    it.a.fitness = Err(NotReady::Clock(String::new()));
                    (it.b.is_unfit, it.c.is_unfit) = (true, true);
                },
                Here,
            ),
            (
                "all disks have failed",
                |it| {
                    it.a.fitness = Err(NotReady::Unreadable);
                    (it.b.is_unfit, it.c.is_unfit) = (true, true);
                },
                Through(b, Reason::Unfit(NotReady::Unreadable)),
            ),
        ];
        for (situation, arrange, route) in table {
            let mut case = Case::new();
            arrange(&mut case);
            assert_eq!(case.survey().route(&case.declined), *route, "{situation}");
        }
    }

    #[test]
    fn a_voter_reports_only_what_its_peers_would_not_assume() {
        let mut case = Case::new();
        assert_eq!(case.survey().health(&Ok(())), VoterHealth::ASSUMED);
        case.a.commit_time = ms(300);
        case.slow_link_to_c();
        let slow = VoterHealth { commit_time: ms(400), bad_links: Some(1), ..VoterHealth::ASSUMED };
        assert_eq!(case.survey().health(&Ok(())), slow);
    }

    #[test]
    fn a_voter_waits_longer_for_a_proposer_if_its_own_majority_is_slow() {
        let mut case = Case::new();
        (case.b.delay, case.b.health.commit_time) = (ms(500), ms(400));
        assert_eq!(case.survey().responsive_voters(), [case.c.seat]);
        case.c.health.commit_time = ms(400);
        assert_eq!(case.survey().responsive_voters(), [case.b.seat, case.c.seat]);
    }
}
