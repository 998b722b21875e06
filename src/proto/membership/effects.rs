//! The effects of a call into foca, collected until the call returns: datagrams, timers, and
//! members that came or went. Must not act on them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use foca::{Notification, Runtime, Timer};

use super::MEMBERS_MAX;
use super::wire::MemberIdentity;
use crate::model::{Member, NodeId};

/// Beyond this many timers, those that others have made useless are dropped. Healthy members take a
/// few each.
const TIMERS_MAX: usize = 16 * MEMBERS_MAX;

/// The effects of calls into foca, and what is known from them.
#[derive(Default)]
pub(super) struct Effects {
    /// The time of the current call, from which foca's timers run.
    pub(super) now: Duration,
    /// Datagrams that foca wants sent, in order.
    pub(super) sends: VecDeque<(MemberIdentity, Vec<u8>)>,
    /// Ordered by deadline, then by kind as foca requires, then by sequence number.
    timers: BTreeSet<(Duration, Timer<MemberIdentity>, u64)>,
    last_timer: u64,
    /// The other members, as last seen, until they are forgotten; at most [`MEMBERS_MAX`].
    pub(super) known: BTreeMap<NodeId, Member>,
    /// Forgotten members that foca still holds as down, so that old news cannot revive them.
    pub(super) forgotten: BTreeSet<NodeId>,
    /// Whether foca probes others. It stops when it has nobody to probe, or renews itself.
    pub(super) connected: bool,
}

impl Effects {
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.timers.first().map(|(due, ..)| *due)
    }

    /// Removes and returns the next timer if it is due by `now`.
    pub(super) fn pop_due(&mut self, now: Duration) -> Option<Timer<MemberIdentity>> {
        self.next_due().filter(|due| *due <= now)?;
        self.timers.pop_first().map(|(_, timer, _)| timer)
    }

    /// Remembers a member in its latest form, unless [`MEMBERS_MAX`] others are known.
    pub(super) fn meet(&mut self, member: &Member) {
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
            | Notification::Rename(_, who) => self.meet(&who.member),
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
            // a member that is declared down again and again under ever new identities leaves one
            // timer each time; only the latest still finds something to remove
            self.timers.retain(|(_, timer, _)| !matches!(timer, Timer::RemoveDown(old) if old.member.id == who.member.id));
        }
        self.last_timer += 1;
        self.timers.insert((self.now.saturating_add(after), event, self.last_timer));
    }
}
