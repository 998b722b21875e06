//! How far the members agree, by what they have reported.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::http::state::State;
use crate::model::member::{HeldReport, PeerStatus, Reach};
use crate::model::{Member, MemberState, NodeId, Timestamp};
use crate::telemetry::{NodeFigures, PeerFigures};

/// How many `sync.interval` without a report of a member leave it unknown how it stands.
const REPORTS_MISSED_MAX: u32 = 3;

/// The cluster as this node sees it at one moment: what `/cluster` and `/metrics` both show.
pub(super) struct Sight {
    /// The members in the order of their names, including this node.
    pub(super) members: Vec<(Member, MemberState)>,
    pub(super) peers: BTreeMap<NodeId, PeerStatus>,
    /// How many writes of this node no other member has seen.
    pub(super) unreplicated: Option<u64>,
    pub(super) judge: Judge,
    /// The wall clock.
    pub(super) now: Timestamp,
}

impl Sight {
    pub(super) fn of(state: &State) -> Self {
        let members = all_members(&state.members.borrow(), &state.me);
        let fresh = state.config.sync.interval.saturating_mul(REPORTS_MISSED_MAX);
        let (me, own) = (state.me.id, state.store.fingerprint());
        let judge = Judge { me, own, now: state.clock.instant().into_std(), fresh };
        let (peers, now) = (state.peers.borrow().clone(), state.clock.now());
        let others = members.iter().map(|(member, _)| member.id).filter(|id| *id != me);
        let unreplicated = state.store.unreplicated(others);
        Self { members, peers, unreplicated, judge, now }
    }

    /// What `/metrics` shows of this moment, but for storage.
    pub(super) fn figures(&self) -> NodeFigures {
        let others = self.members.iter().filter(|(member, _)| member.id != self.judge.me);
        let peer = |(member, state): &(Member, MemberState)| {
            let status = self.peers.get(&member.id);
            let reached = status.is_some_and(|status| status.reach == Reach::Reached);
            let skew = status.and_then(|status| status.clock_skew_ms);
            PeerFigures {
                id: member.id.uuid().to_string(),
                name: member.name.clone(),
                is_up: *state == MemberState::Alive && reached,
                lag: status.and_then(|s| s.lag(self.judge.now)).map(|lag| lag.as_secs_f64()),
                synced_at: status.and_then(|status| status.last_sync_at).map(seconds),
                clock_skew: skew.map(signed_seconds),
            }
        };
        NodeFigures {
            unreplicated: self.unreplicated,
            has_converged: self.judge.converged(&self.members, &self.peers),
            peers: others.map(peer).collect(),
            ..NodeFigures::default()
        }
    }
}

fn signed_seconds(ms: i64) -> f64 {
    let span = Duration::from_millis(ms.unsigned_abs()).as_secs_f64();
    if ms < 0 { -span } else { span }
}

/// Since the Unix epoch.
pub(super) fn seconds(at: Timestamp) -> f64 {
    Duration::from_micros(at.micros()).as_secs_f64()
}

/// The members by name, with this node even if gossip does not know it yet.
fn all_members(known: &[(Member, MemberState)], me: &Member) -> Vec<(Member, MemberState)> {
    let mut members = known.to_vec();
    if !members.iter().any(|(member, _)| member.id == me.id) {
        members.push((me.clone(), MemberState::Alive));
    }
    members.sort_by(|(a, _), (b, _)| (&a.name, a.id).cmp(&(&b.name, b.id)));
    members
}

/// What the reports of the other members are held against.
pub(super) struct Judge {
    pub(super) me: NodeId,
    /// The fingerprint of this node.
    pub(super) own: [u8; 32],
    pub(super) now: Instant,
    /// How old a report may be to tell how a member stands now.
    pub(super) fresh: Duration,
}

impl Judge {
    /// Whether every other alive member's latest report shows the fingerprint of this node; `None`
    /// when none differs, but one is missing or too old to tell.
    pub(super) fn converged(
        &self,
        members: &[(Member, MemberState)],
        peers: &BTreeMap<NodeId, PeerStatus>,
    ) -> Option<bool> {
        let mut converged = Some(true);
        for id in self.others(members) {
            let held = peers.get(&id).and_then(|status| status.report);
            match held {
                Some(held) if held.report.fingerprint != self.own => return Some(false),
                Some(held) if self.is_fresh(&held) => {}
                _ => converged = None,
            }
        }
        converged
    }

    /// The other alive members.
    fn others(&self, members: &[(Member, MemberState)]) -> impl Iterator<Item = NodeId> {
        let alive = members.iter().filter(|(_, state)| *state == MemberState::Alive);
        alive.map(|(member, _)| member.id).filter(|id| *id != self.me)
    }

    fn is_fresh(&self, held: &HeldReport) -> bool {
        self.now.saturating_duration_since(held.received) <= self.fresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Clock;
    use crate::http::tests::rig::member;
    use crate::model::member::Report;

    #[test]
    fn this_node_is_always_a_member_and_names_ascend() {
        let known = [(member(10), MemberState::Down), (member(1), MemberState::Alive)];
        let ids: Vec<_> = all_members(&known, &member(2)).iter().map(|(m, _)| m.id).collect();
        assert_eq!(ids, [1, 10, 2].map(NodeId::from_u128));
        assert_eq!(all_members(&known, &member(1)).len(), 2);
    }

    #[test]
    fn converged_looks_at_every_other_alive_member_and_no_further() {
        let states = [MemberState::Alive, MemberState::Alive, MemberState::Suspect];
        let members: Vec<_> = (1..).map(member).zip(states).collect();
        let me = NodeId::from_u128(1);
        let fresh = Duration::from_secs(30);
        let received = Clock::system().instant().into_std();
        let shows = |fingerprint| {
            let report = Report { fingerprint, records: 0, syncing: false, now: Timestamp::ZERO };
            let report = Some(HeldReport { report, at: Timestamp::ZERO, received });
            let known = PeerStatus { report, ..PeerStatus::default() };
            BTreeMap::from([(NodeId::from_u128(2), known)])
        };
        let after = |age: Duration, members: &[_], peers: &BTreeMap<_, _>| {
            Judge { me, own: [1; 32], now: received + age, fresh }.converged(members, peers)
        };
        let check = |peers: &BTreeMap<_, _>| after(fresh, &members, peers);
        assert_eq!(check(&shows([1; 32])), Some(true), "the suspect one does not count");
        assert_eq!(check(&shows([2; 32])), Some(false));
        assert_eq!(check(&BTreeMap::new()), None, "a member that never reported may hold anything");
        assert_eq!(after(fresh, &members[..1], &BTreeMap::new()), Some(true));
        let late = fresh + Duration::from_millis(1);
        assert_eq!(after(late, &members, &shows([1; 32])), None, "what was equal is so no longer");
        assert_eq!(after(late, &members, &shows([2; 32])), Some(false), "it differed at least");
    }
}
