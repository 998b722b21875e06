//! A foca runtime that records datagrams, timers and member changes for the caller to act on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use foca::{Notification, Runtime, Timer};

use super::MEMBERS_MAX;
use super::wire::MemberIdentity;
use crate::model::{Member, NodeId};

/// Obsolete timers are pruned above this count. A healthy member needs only a few.
const TIMERS_MAX: usize = 16 * MEMBERS_MAX;

#[derive(Default)]
pub(super) struct Effects {
    /// The time of the current call. New timers are relative to it.
    pub(super) now: Duration,
    /// Datagrams that foca wants sent, in order.
    pub(super) sends: VecDeque<(MemberIdentity, Vec<u8>)>,
    /// Ordered by deadline, then by kind as foca requires, then by sequence number.
    timers: BTreeSet<(Duration, Timer<MemberIdentity>, u64)>,
    last_timer: u64,
    /// The other members as last seen, limited to [`MEMBERS_MAX`].
    pub(super) known: BTreeMap<NodeId, Member>,
    /// Forgotten members that foca still tracks as down, so that stale gossip cannot revive them.
    pub(super) forgotten: BTreeSet<NodeId>,
    /// Whether foca is probing. It stops when it has no members or renews its identity.
    pub(super) connected: bool,
}

impl Effects {
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.timers.first().map(|(due, ..)| *due)
    }

    /// The next deadline other than that for spreading updates.
    pub(super) fn next_urgent(&self) -> Option<Duration> {
        let mut timers = self.timers.iter();
        timers
            .find(|(_, timer, _)| !matches!(timer, Timer::PeriodicGossip(_)))
            .map(|(due, ..)| *due)
    }

    /// Removes and returns the next timer if it is due by `now`.
    pub(super) fn pop_due(&mut self, now: Duration) -> Option<Timer<MemberIdentity>> {
        self.next_due().filter(|due| *due <= now)?;
        self.timers.pop_first().map(|(_, timer, _)| timer)
    }

    /// Adds or updates a member. New members are ignored once [`MEMBERS_MAX`] is reached.
    pub(super) fn upsert_member(&mut self, member: &Member) {
        self.forgotten.remove(&member.id);
        if self.known.len() < MEMBERS_MAX || self.known.contains_key(&member.id) {
            self.known.insert(member.id, member.clone());
        }
    }
}

impl Runtime<MemberIdentity> for Effects {
    fn notify(&mut self, notification: Notification<'_, MemberIdentity>) {
        match notification {
            Notification::MemberUp(who)
            | Notification::MemberDown(who)
            | Notification::Rename(_, who) => self.upsert_member(&who.member),
            Notification::Active => self.connected = true,
            Notification::Idle | Notification::Defunct | Notification::Rejoin(_) => {
                self.connected = false;
            }
        }
    }

    fn send_to(&mut self, to: MemberIdentity, data: &[u8]) {
        self.sends.push_back((to, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<MemberIdentity>, after: Duration) {
        if let Timer::RemoveDown(who) = &event
            && self.timers.len() > TIMERS_MAX
        {
            // A member that keeps going down under new identities leaves a timer behind each time.
            // Only the latest one matters.
            self.timers.retain(|(_, timer, _)| match timer {
                Timer::RemoveDown(old) => old.member.id != who.member.id,
                _ => true,
            });
        }
        self.last_timer += 1;
        self.timers.insert((self.now.saturating_add(after), event, self.last_timer));
    }
}
