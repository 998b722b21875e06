//! Finds out whom to dial, at the cost of one small datagram per attempt.
//!
//! A node sends a *discovery ping* to the gossip address of seeds and of members that it is not
//! connected to. The receiver answers to the source address, so neither node has to know its own
//! address. That is safe: the answer is no larger than the ping, a repeated ping gets no answer,
//! and an answer counts only if it echoes a fresh nonce.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::wire::Nonce;
use crate::model::{MemberState, NodeId};

/// How long an answer may take.
const ANSWER_WAIT: Duration = Duration::from_secs(30);
/// How many answered pings are remembered.
const ANSWERED_MAX: usize = 1024;
/// The number of prompt pings to a new member, and to one whose connection was lost.
const EAGER_PINGS: u8 = 2;
/// The limit on prompt pings per probe period.
const EAGER_MAX: usize = 16;
/// The pause between pings to a missing member is its absence divided by this, up to
/// [`MISSING_PAUSE_MAX`]. So it stays under a second for the first two minutes.
const ABSENCE_PER_PAUSE: u32 = 120;
const MISSING_PAUSE_MAX: Duration = Duration::from_secs(20);

/// The search for one member.
struct MemberSearch {
    /// When the member was first listed or last connected.
    since: Duration,
    pinged_at: Option<Duration>,
    /// How many prompt pings are left.
    eager: u8,
    /// The number of pings since the last answer.
    unanswered: u32,
    is_connected: bool,
    is_up: bool,
}

impl MemberSearch {
    fn is_due(&self, now: Duration) -> bool {
        let absence = now.saturating_sub(self.since);
        let pause = (absence / ABSENCE_PER_PAUSE).min(MISSING_PAUSE_MAX);
        self.pinged_at.is_none_or(|at| at + pause <= now)
    }
}

/// A member as [`Discovery::members_to_ping`] needs it, and whether it is connected.
pub(super) type PingCandidate = (NodeId, MemberState, bool);

pub(super) struct Discovery {
    searches: BTreeMap<NodeId, MemberSearch>,
    /// Where and when each unanswered ping was sent.
    open: BTreeMap<Nonce, (SocketAddr, Duration)>,
    answered: VecDeque<Nonce>,
    /// How many more prompt pings this probe period allows.
    eager_left: usize,
    period: Duration,
    rng: StdRng,
}

impl Discovery {
    pub(super) fn new(period: Duration, rng: StdRng) -> Self {
        Self {
            searches: BTreeMap::new(),
            open: BTreeMap::new(),
            answered: VecDeque::new(),
            eager_left: EAGER_MAX,
            period,
            rng,
        }
    }

    /// The number of members that [`Self::members_to_ping`] was last given.
    pub(super) fn members(&self) -> usize {
        self.searches.len()
    }

    pub(super) fn begin_period(&mut self, now: Duration) {
        self.eager_left = EAGER_MAX;
        self.open.retain(|_, (_, at)| now < *at + ANSWER_WAIT);
    }

    /// Returns the members to ping now, each with its number of unanswered pings. Those are the
    /// ones that deserve a prompt ping, and up to `routine` others.
    pub(super) fn members_to_ping(
        &mut self,
        now: Duration,
        members: &[PingCandidate],
        routine: usize,
    ) -> Vec<(NodeId, u32)> {
        self.update_searches(now, members);
        let unconnected = self.searches.iter_mut().filter(|(_, it)| !it.is_connected);
        let mut waiting: Vec<_> = unconnected.collect();
        waiting.sort_by_key(|(_, search)| search.pinged_at);
        let mut routine = routine;
        let mut chosen = Vec::new();
        for (id, search) in waiting {
            let has_paused = search.pinged_at.is_none_or(|at| at + self.period / 2 <= now);
            if search.eager > 0 && self.eager_left > 0 && has_paused {
                search.eager -= 1;
                self.eager_left -= 1;
            } else if routine > 0 && search.is_due(now) {
                routine -= 1;
            } else {
                continue;
            }
            chosen.push((*id, search.unanswered));
            search.pinged_at = Some(now);
            search.unanswered = search.unanswered.saturating_add(1);
        }
        chosen
    }

    /// Keeps one search per member.
    fn update_searches(&mut self, now: Duration, members: &[PingCandidate]) {
        let mut before = std::mem::take(&mut self.searches);
        for &(id, state, is_connected) in members {
            let mut search = before.remove(&id).unwrap_or(MemberSearch {
                since: now,
                pinged_at: None,
                eager: EAGER_PINGS,
                unanswered: 0,
                is_connected,
                is_up: false,
            });
            if search.is_connected {
                search.since = now;
                search.unanswered = 0;
                search.eager = if state == MemberState::Stopped { 0 } else { EAGER_PINGS };
            } else if !search.is_up && state.is_up() {
                // Gossip has found it again, so the outage may be over for this node too.
                search.since = now;
                search.eager = EAGER_PINGS;
            }
            search.is_connected = is_connected;
            search.is_up = state.is_up();
            self.searches.insert(id, search);
        }
    }

    /// Returns the nonce for a ping to `address`.
    pub(super) fn begin_ping(&mut self, now: Duration, address: SocketAddr) -> Nonce {
        let nonce = self.rng.random();
        self.open.insert(nonce, (address, now));
        nonce
    }

    /// Returns where and when the ping that `id` has answered was sent, or `None` if the answer is
    /// stale or replayed.
    pub(super) fn finish_ping(
        &mut self,
        nonce: Nonce,
        id: NodeId,
    ) -> Option<(SocketAddr, Duration)> {
        let ping = self.open.remove(&nonce)?;
        if let Some(search) = self.searches.get_mut(&id) {
            search.unanswered = 0;
        }
        Some(ping)
    }

    /// Returns whether an unconnected member has not answered its latest ping.
    pub(super) fn is_any_member_silent(&self) -> bool {
        self.searches.values().any(|it| !it.is_connected && it.unanswered > 0)
    }

    /// Returns whether a ping to `address` is still unanswered.
    pub(super) fn is_ping_pending(&self, address: SocketAddr) -> bool {
        self.open.values().any(|(at, _)| *at == address)
    }

    /// Returns whether to answer a ping, which is only done once.
    pub(super) fn should_answer(&mut self, nonce: Nonce) -> bool {
        if self.answered.contains(&nonce) {
            return false;
        }
        if self.answered.len() == ANSWERED_MAX {
            self.answered.pop_front();
        }
        self.answered.push_back(nonce);
        true
    }
}
