//! Tracks since when each member is in its state, and who has been away long enough to forget.
//!
//! An absence is measured in monotonic time while this node runs, and adds up across restarts. The
//! wall clock only dates it for people, so a clock that jumps cannot empty the list.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::member::{Absence, KnownMember};
use crate::model::{Member, MemberState, NodeId, Timestamp};

/// The list of members over time.
pub(super) struct Roster {
    rows: BTreeMap<NodeId, RosterRow>,
    /// The monotonic time of the latest update.
    updated: Duration,
}

struct RosterRow {
    member: Member,
    state: MemberState,
    since: Timestamp,
    /// Zero while the member is up.
    away: Duration,
}

impl Roster {
    /// Continues the absences of earlier runs.
    pub(super) fn new(known: &[KnownMember]) -> Self {
        let row = |known: &KnownMember| {
            let Absence { state, since, lasted } = known.absence?;
            let member = known.member.clone();
            Some((member.id, RosterRow { member, state, since, away: lasted }))
        };
        Self { rows: known.iter().filter_map(row).collect(), updated: Duration::ZERO }
    }

    /// Takes the present `members`. `now` is the monotonic time since the start.
    pub(super) fn update(
        &mut self,
        members: Vec<(Member, MemberState)>,
        now: Duration,
        wall: Timestamp,
    ) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.updated, now));
        let row = |(member, state): (Member, MemberState)| {
            let mut row = RosterRow { member, state, since: wall, away: Duration::ZERO };
            let before = self.rows.get(&row.member.id);
            match before.filter(|before| before.member.started_at == row.member.started_at) {
                Some(before) if !before.state.is_up() && !state.is_up() => {
                    (row.since, row.away) = (before.since, before.away.saturating_add(passed));
                    // the machine remembers an orderly stop for a day, and not across a restart
                    if state == MemberState::Down {
                        row.state = before.state;
                    }
                }
                Some(before) if before.state == state => row.since = before.since,
                _ => {}
            }
            (row.member.id, row)
        };
        self.rows = members.into_iter().map(row).collect();
    }

    /// Removes and returns the members that have been away for longer than `most`.
    pub(super) fn forget(&mut self, most: Duration) -> Vec<Member> {
        let overdue = self.rows.values().filter(|row| row.away > most);
        let overdue = overdue.map(|row| row.member.clone()).collect();
        self.rows.retain(|_, row| row.away <= most);
        overdue
    }

    pub(super) fn members(&self) -> Vec<(Member, MemberState)> {
        self.rows.values().map(|row| (row.member.clone(), row.state)).collect()
    }

    pub(super) fn since(&self) -> BTreeMap<NodeId, Timestamp> {
        self.rows.iter().map(|(id, row)| (*id, row.since)).collect()
    }

    /// What the next run needs for [`Self::new`].
    pub(super) fn known(&self) -> Vec<KnownMember> {
        let known = |row: &RosterRow| {
            let absence = Absence { state: row.state, since: row.since, lasted: row.away };
            let absence = (!row.state.is_up()).then_some(absence);
            KnownMember { member: row.member.clone(), absence }
        };
        self.rows.values().map(known).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use MemberState::{Alive, Down, Stopped};

    /// Shows one member in `state`. Returns its state and date, or `None` once it is forgotten,
    /// which takes 100 s.
    fn step(
        roster: &mut Roster,
        state: MemberState,
        seconds: u64,
        wall: u64,
    ) -> Option<(MemberState, u64)> {
        let member = crate::gossip::tests::member(2, ([10, 0, 0, 2], 1).into());
        let (id, now) = (member.id, Duration::from_secs(seconds));
        roster.update(vec![(member, state)], now, Timestamp::saturating(wall));
        let forgotten = roster.forget(Duration::from_secs(100));
        assert_eq!(forgotten.len() + roster.known().len(), 1);
        roster.members().pop().map(|(_, state)| (state, roster.since()[&id].micros()))
    }

    #[test]
    fn only_an_unbroken_absence_counts_whatever_the_wall_clock_shows() {
        let roster = &mut Roster::new(&[]);
        assert_eq!(step(roster, Alive, 0, 1), Some((Alive, 1)));
        assert_eq!(step(roster, Alive, 500, 2), Some((Alive, 1)));
        assert_eq!(step(roster, Down, 1000, 3), Some((Down, 3)));
        assert_eq!(step(roster, Down, 1099, u64::MAX), Some((Down, 3)));
        assert_eq!(step(roster, Alive, 1100, 4), Some((Alive, 4)));
        assert_eq!(step(roster, Down, 1101, 5), Some((Down, 5)));
        assert_eq!(step(roster, Down, 1200, 6), Some((Down, 5)));
        assert_eq!(step(roster, Down, 1202, 0), None);
    }

    #[test]
    fn an_absence_continues_after_a_restart() {
        let roster = &mut Roster::new(&[]);
        step(roster, Stopped, 0, 1);
        step(roster, Stopped, 60, 2);
        let roster = &mut Roster::new(&roster.known());
        assert_eq!(step(roster, Down, 39, u64::MAX), Some((Stopped, 1)));
        assert_eq!(step(roster, Down, 41, 3), None);
    }
}
