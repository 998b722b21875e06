//! Tracks how long each member has been in its state, and when to forget it.
//!
//! Absences are measured in monotonic time and accumulate across restarts. The wall clock is only
//! used for display, so a clock jump cannot empty the list.

use std::collections::BTreeMap;
use std::time::Duration;

use kvs_core::model::member::KnownMember;
use kvs_core::model::{Member, MemberState, NodeId, Timestamp};

/// A member that is not expected back stays listed for this long, so that its last state is saved.
const LAST_LISTING: Duration = Duration::from_secs(1);

pub(super) struct MemberTracker {
    rows: BTreeMap<NodeId, KnownMember>,
    /// The monotonic time of the latest update.
    updated: Duration,
}

impl MemberTracker {
    /// Restores the absences saved by the previous run.
    pub(super) fn new(known: &[KnownMember]) -> Self {
        let away = known.iter().filter(|row| !row.state.is_up());
        let rows = away.map(|row| (row.member.id, row.clone())).collect();
        Self { rows, updated: Duration::ZERO }
    }

    /// Records the current `members`. `now` is the monotonic time since startup.
    pub(super) fn update(
        &mut self,
        members: Vec<(Member, MemberState)>,
        now: Duration,
        wall: Timestamp,
    ) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.updated, now));
        let row = |(member, state): (Member, MemberState)| {
            let mut row = KnownMember { member, state, since: wall, away: Duration::ZERO };
            let before = self.rows.get(&row.member.id);
            match before.filter(|before| before.member.started_at == row.member.started_at) {
                Some(before)
                    if !before.state.is_up()
                        && [before.state, MemberState::Down].contains(&state) =>
                {
                    row.since = before.since;
                    row.away = before.away.saturating_add(passed);
                    // The protocol forgets a clean shutdown after a day or a restart, so preserve
                    // it here.
                    row.state = before.state;
                }
                Some(before) if before.state == state => row.since = before.since,
                _ => {}
            }
            (row.member.id, row)
        };
        self.rows = members.into_iter().map(row).collect();
    }

    /// Removes and returns the members that have been away for longer than `most`, have retired, or
    /// have been replaced by a running member with their name.
    ///
    /// The last one besides `me` stays if it has merely fallen silent. Sites depend on knowing whether
    /// it is gone for good, and an operator can only retire a member that is listed.
    pub(super) fn remove_departed(
        &mut self,
        me: NodeId,
        most: Duration,
        is_retired: impl Fn(NodeId) -> bool,
    ) -> Vec<Member> {
        let is_replaced = |old: &Member| {
            self.rows.values().any(|row| row.member.name == old.name && row.state.is_up())
        };
        let is_given_up = |row: &KnownMember| is_retired(row.member.id) || is_replaced(&row.member);
        let is_overdue =
            |row: &&KnownMember| row.away > most || (row.away > LAST_LISTING && is_given_up(row));
        let others = || self.rows.values().filter(|row| row.member.id != me);
        let silent = others().filter(|row| row.state == MemberState::Down && !is_given_up(row));
        let is_alone = others().all(|row| is_overdue(&row) || row.state == MemberState::Stopped);
        let last = silent.min_by_key(|row| row.away).filter(|_| is_alone).map(|row| row.member.id);
        let overdue = others().filter(is_overdue).filter(|row| Some(row.member.id) != last);
        let overdue: Vec<_> = overdue.map(|row| row.member.clone()).collect();
        for member in &overdue {
            self.rows.remove(&member.id);
        }
        overdue
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.rows.contains_key(&id)
    }

    pub(super) fn members(&self) -> Vec<(Member, MemberState)> {
        self.rows.values().map(|row| (row.member.clone(), row.state)).collect()
    }

    pub(super) fn since(&self) -> BTreeMap<NodeId, Timestamp> {
        self.rows.iter().map(|(id, row)| (*id, row.since)).collect()
    }

    /// Returns the state to pass to [`Self::new`] after a restart.
    pub(super) fn known(&self) -> Vec<KnownMember> {
        let mut known: Vec<_> = self.rows.values().cloned().collect();
        // A passing suspicion is not worth a write to disk.
        for row in known.iter_mut().filter(|row| row.state.is_up()) {
            row.state = MemberState::Alive;
            row.since = Timestamp::ZERO;
        }
        known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use MemberState::{Alive, Down, Stopped};

    /// Updates one of two other members. Returns its state and date, or `None` once it is forgotten after
    /// 100 s.
    fn step(
        tracker: &mut MemberTracker,
        state: MemberState,
        seconds: u64,
        wall: u64,
    ) -> Option<(MemberState, u64)> {
        let member = crate::gossip::tests::member(2, ([10, 0, 0, 2], 1).into());
        let other = crate::gossip::tests::member(3, ([10, 0, 0, 3], 1).into());
        let id = member.id;
        let now = Duration::from_secs(seconds);
        tracker.update(vec![(member, state), (other, Alive)], now, Timestamp::saturating(wall));
        let forgotten =
            tracker.remove_departed(NodeId::from_u128(1), Duration::from_secs(100), |_| false);
        assert_eq!(forgotten.len() + tracker.known().len(), 2);
        tracker
            .members()
            .into_iter()
            .find(|(it, _)| it.id == id)
            .map(|(_, state)| (state, tracker.since()[&id].micros()))
    }

    #[test]
    fn only_an_unbroken_absence_counts_whatever_the_wall_clock_shows() {
        let tracker = &mut MemberTracker::new(&[]);
        assert_eq!(step(tracker, Alive, 0, 1), Some((Alive, 1)));
        assert_eq!(step(tracker, Alive, 500, 2), Some((Alive, 1)));
        assert_eq!(step(tracker, Down, 1000, 3), Some((Down, 3)));
        assert_eq!(step(tracker, Down, 1099, u64::MAX), Some((Down, 3)));
        assert_eq!(step(tracker, Alive, 1100, 4), Some((Alive, 4)));
        assert_eq!(step(tracker, Down, 1101, 5), Some((Down, 5)));
        assert_eq!(step(tracker, Down, 1200, 6), Some((Down, 5)));
        assert_eq!(step(tracker, Down, 1202, 0), None);
    }

    #[test]
    fn an_absence_continues_after_a_restart() {
        let tracker = &mut MemberTracker::new(&[]);
        step(tracker, Stopped, 0, 1);
        step(tracker, Stopped, 60, 2);
        let tracker = &mut MemberTracker::new(&tracker.known());
        assert_eq!(step(tracker, Down, 39, u64::MAX), Some((Stopped, 1)));
        assert_eq!(step(tracker, Down, 41, 3), None);
    }
}
