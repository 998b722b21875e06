//! The promises of sessions and locks, checked against what the clients were told and when.
//!
//! A request takes effect at some point between its start and its response, and one that fails may
//! or may not take effect. Each rule gives the nodes the benefit of that doubt.

use std::collections::BTreeMap;
use std::time::Duration;

use kvs_core::model::Key;
use kvs_exemptions::{Exemption, judge};
use serde::Deserialize;
use uuid::Uuid;

use super::Counts;

/// The time to live of every session, and the shortest that is allowed.
pub const TTL: Duration = Duration::from_secs(10);
/// The flags that an acquire writes. All other writes clear them.
pub const ACQUIRED: u64 = 1;

/// There is one key for each `Behavior` of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    Release,
    Delete,
}

impl Lock {
    pub const ALL: [Self; 2] = [Self::Release, Self::Delete];

    pub fn behavior(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Delete => "delete",
        }
    }

    pub fn key(self) -> Key {
        Key::parse(&format!("strong/{}", self.behavior())).expect("a key")
    }
}

/// When a request was sent and answered. Like all times here, they count from the start of the run.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    pub sent: Duration,
    pub answered: Duration,
}

#[derive(Debug)]
pub struct Session {
    pub lock: Lock,
    pub delay: Duration,
    /// When its creation or its latest successful renewal was sent.
    pub renewed: Duration,
    /// When the latest request was sent that found it live.
    pub seen_live: Duration,
    /// When a response first said that it had ended.
    pub seen_ended: Option<Duration>,
    /// When the first request to destroy it was sent.
    pub destroyed: Option<Duration>,
    /// When each request to release its lock was sent.
    pub releases: Vec<Duration>,
}

impl Session {
    fn earliest_end(&self) -> Duration {
        (self.renewed + 2 * TTL).min(self.destroyed.unwrap_or(Duration::MAX))
    }

    fn check(&self) -> Result<(), &'static str> {
        let Some(ended) = self.seen_ended else { return Ok(()) };
        ensure(self.seen_live <= ended, "a session that had ended is live again")?;
        ensure(self.earliest_end() <= ended, "a session ended before twice its TTL")
    }

    fn may_have_released(&self, grant: &Sighting, later: &Sighting) -> bool {
        self.releases.iter().any(|at| (grant.span.answered..=later.span.answered).contains(at))
    }
}

/// A version of a key, as the API shows it.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct Pair {
    pub modify_index: u64,
    pub lock_index: u64,
    pub flags: u64,
    pub session: Option<Uuid>,
}

/// What a read or a successful write showed of a key.
#[derive(Debug)]
pub struct Sighting {
    pub lock: Lock,
    pub span: Span,
    /// `None` if the key was absent.
    pub pair: Option<Pair>,
    /// The session that acquired the lock with this request.
    pub granted: Option<Uuid>,
}

impl Sighting {
    fn holder(&self) -> Option<Uuid> {
        self.pair?.session
    }

    fn precedes(&self, other: &Self) -> bool {
        self.span.answered < other.span.sent
            || self.pair.zip(other.pair).is_some_and(|(a, b)| a.modify_index < b.modify_index)
    }
}

#[derive(Default)]
pub struct History {
    pub sessions: BTreeMap<Uuid, Session>,
    pub sightings: Vec<Sighting>,
    pub counts: Counts,
    /// The note of a lock delay has a lifetime, and lifetimes trust the clocks of a majority. No
    /// other promise depends on any clock.
    pub may_cut_delays: bool,
}

impl History {
    pub fn count(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    pub fn session(&mut self, id: Uuid) -> &mut Session {
        self.sessions.get_mut(&id).expect("a client has created it")
    }

    /// Returns how much has happened, or the first broken promise.
    pub fn check(&self) -> Result<Counts, (Lock, String)> {
        for (id, session) in &self.sessions {
            session.check().map_err(|what| (session.lock, format!("{what}: {id} {session:?}")))?;
        }
        let mut counts = self.counts.clone();
        for lock in Lock::ALL {
            let sightings: Vec<_> = self.sightings.iter().filter(|it| it.lock == lock).collect();
            for earlier in &sightings {
                for later in sightings.iter().filter(|later| earlier.precedes(later)) {
                    check_key(earlier, later).and(self.check_grant(earlier, later)).map_err(
                        |what| {
                            let holder = earlier.holder().map(|id| &self.sessions[&id]);
                            (lock, format!("{what}:\n{earlier:?}\n{later:?}\nheld by {holder:?}"))
                        },
                    )?;
                }
            }
            let grants = sightings.iter().filter(|it| it.granted.is_some());
            for kind in grants.clone().zip(grants.skip(1)).filter_map(|(a, b)| self.takeover(a, b))
            {
                *counts.entry(kind).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// A lock stays with its session until that ends, and then with nobody for its delay.
    fn check_grant(&self, grant: &Sighting, later: &Sighting) -> Result<(), &'static str> {
        let Some(id) = grant.granted else { return Ok(()) };
        let session = &self.sessions[&id];
        if later.pair == grant.pair {
            let has_ended = session.seen_ended.is_some_and(|at| at < later.span.sent);
            return ensure(!has_ended, "a session that has ended still holds its lock");
        }
        if later.holder() == Some(id) || session.may_have_released(grant, later) {
            return Ok(());
        }
        ensure(session.earliest_end() <= later.span.answered, "a live holder has lost its lock")?;
        if later.granted.is_none() {
            return Ok(());
        }
        let free_at = session.earliest_end() + session.delay;
        let exemptions = [(Exemption::ShortLockDelay, self.may_cut_delays)];
        judge("a lock was granted during its delay", free_at <= later.span.answered, exemptions)
            .map(drop)
    }

    fn takeover(&self, grant: &Sighting, next: &Sighting) -> Option<&'static str> {
        let session = &self.sessions[&grant.granted?];
        if grant.granted == next.granted {
            None
        } else if session.may_have_released(grant, next) {
            Some("takeovers after a release")
        } else if session.destroyed == Some(session.earliest_end()) {
            Some("takeovers after a destroy")
        } else {
            Some("takeovers after an expiry")
        }
    }
}

/// Indexes only grow, and a key follows the `Behavior` of its sessions.
fn check_key(earlier: &Sighting, later: &Sighting) -> Result<(), &'static str> {
    let Some(old) = earlier.pair else { return Ok(()) };
    let Some(new) = later.pair else {
        return ensure(later.lock == Lock::Delete, "a key was deleted instead of released");
    };
    ensure(old == new || old.modify_index < new.modify_index, "ModifyIndex has not grown")?;
    match later.lock {
        Lock::Delete => {
            let was_released = new.flags == ACQUIRED && new.session.is_none();
            ensure(!was_released, "a key was released instead of deleted")
        }
        Lock::Release => {
            let has_new_holder = new.session.is_some() && new.session != old.session;
            let least = old.lock_index + u64::from(has_new_holder);
            ensure(least <= new.lock_index, "LockIndex has missed a holder")
        }
    }
}

fn ensure(holds: bool, otherwise: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(otherwise) }
}
