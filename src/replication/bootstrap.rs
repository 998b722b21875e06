//! When a node that waits for its first data may serve.
//!
//! Usually a whole session with a member that serves ends the wait. This module decides the other
//! case, in which all members that are up wait, too. Once they hold the same records, the oldest
//! serves and the others follow it: at once if they are empty and every seed is among them, else
//! after `sync.bootstrap_wait`.
//!
//! A member that serves and does not answer may have all the data, so it holds the node up, unless
//! `sync.serve_alone` is set. Must not know gossip nor sessions.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::model::NodeId;
use crate::model::member::{Reach, SeedAnswer};

/// How often a node that waits asks for sessions with the members that hold it up.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// How often it says what it waits for.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// What to do where members hold a node up.
const WAY_OUT: &str = "correct what keeps this node from them, or let it serve without their data \
                       (sync.serve_alone = true)";

/// Another member that is up, as the rule sees it.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) id: NodeId,
    pub(super) name: String,
    /// Where its peers reach it.
    pub(super) address: SocketAddr,
    /// The address by which a seed names it.
    pub(super) gossip: SocketAddr,
    /// Whether it joined before this node.
    pub(super) is_older: bool,
    /// Whether it waits for its first data itself.
    pub(super) syncing: bool,
    pub(super) reach: Reach,
    /// Whether a session with it has ended and left both with the same records.
    pub(super) equal: bool,
    /// Why the latest attempt failed.
    pub(super) error: Option<String>,
}

impl Candidate {
    /// Whether the node has to wait for this member.
    fn holds_up(&self, serve_alone: bool) -> bool {
        match (self.syncing, self.reach) {
            (_, Reach::Reached) if serve_alone && self.error.is_some() => false,
            // whether the one answers will show soon, and a finished session with the other would
            // have ended the wait
            (_, Reach::Untried) | (false, Reach::Reached) => true,
            (true, Reach::Unreached) => false,
            (false, Reach::Unreached) => !serve_alone,
            (true, Reach::Reached) => !self.equal || self.is_older,
        }
    }

    fn in_words(&self) -> String {
        let Self { name, address, .. } = self;
        match (self.reach, &self.error) {
            (Reach::Unreached, Some(error)) => {
                format!("{name} at {address} does not answer: {error}")
            }
            (_, Some(error)) => format!("no session with {name} at {address} succeeds: {error}"),
            (Reach::Reached, None) if self.syncing && self.equal => {
                format!("{name} at {address} is older, waits, too, and will be the first to serve")
            }
            (Reach::Reached, None) => format!("a session with {name} at {address} goes on"),
            (_, None) => format!("{name} at {address} has not answered yet"),
        }
    }
}

/// The wait of one node.
pub(super) struct Bootstrap {
    began: Instant,
    wait: Duration,
    serve_alone: bool,
    asked_at: Instant,
    said_at: Instant,
}

/// What a node that waits should do.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Advice {
    /// Serve: the wait is over.
    pub(super) serve: bool,
    /// Hold sessions with these members.
    pub(super) ask: Vec<NodeId>,
    /// What it waits for, in words; empty while it only waits for the time to pass.
    pub(super) waits_for: String,
    /// Say so in the log.
    pub(super) say: bool,
}

impl Bootstrap {
    pub(super) fn new(began: Instant, wait: Duration, serve_alone: bool) -> Self {
        Self { began, wait, serve_alone, asked_at: began, said_at: began }
    }

    /// Decides for the present. `candidates` are all other members that are up, except those that
    /// this node refuses or whose address it took. `is_empty`: this node has no record.
    pub(super) fn look(
        &mut self,
        now: Instant,
        candidates: &[Candidate],
        seeds: &[SeedAnswer],
        is_empty: bool,
    ) -> Advice {
        let waited = now.saturating_duration_since(self.began) >= self.wait
            || (is_empty && is_new_cluster(candidates, seeds));
        let obstacles: Vec<_> =
            candidates.iter().filter(|member| member.holds_up(self.serve_alone)).collect();
        if waited && obstacles.is_empty() {
            let is_alone = candidates.is_empty() && !self.serve_alone;
            return match seeds.iter().find(|seed| seed.is_locked && is_alone) {
                Some(seed) => self.waits_for(now, locked_out(seed)),
                None => Advice { serve: true, ..Advice::default() },
            };
        }
        let is_due = |at: Instant, every| now.saturating_duration_since(at) >= every;
        let mut ask = Vec::new();
        if is_due(self.asked_at, ASK_EVERY) {
            self.asked_at = now;
            let reached = obstacles.iter().filter(|member| member.reach == Reach::Reached);
            ask = reached.map(|member| member.id).collect();
        }
        let mut words: Vec<_> = obstacles.iter().map(|member| member.in_words()).collect();
        if !words.is_empty() {
            words.push(WAY_OUT.to_owned());
        }
        Advice { ask, ..self.waits_for(now, words.join("; ")) }
    }

    /// Advises to wait for this, in words.
    fn waits_for(&mut self, now: Instant, what: String) -> Advice {
        let is_due = now.saturating_duration_since(self.said_at) >= SAY_EVERY;
        let say = is_due && !what.is_empty();
        if say {
            self.said_at = now;
        }
        Advice { waits_for: what, say, ..Advice::default() }
    }
}

/// Whether every seed is among `candidates`, and all of these wait with the same records. A node
/// that is its own only seed cannot tell: it may have lost its disk, and the others will call.
fn is_new_cluster(candidates: &[Candidate], seeds: &[SeedAnswer]) -> bool {
    let is_up = |address: &SocketAddr| candidates.iter().any(|member| member.gossip == *address);
    !seeds.is_empty()
        && seeds.iter().all(|seed| !seed.addresses.is_empty() && seed.addresses.iter().all(is_up))
        && candidates.iter().all(|member| member.syncing && member.equal)
}

/// What to do where a seed runs, and uses a gossip key that this node does not have.
fn locked_out(seed: &SeedAnswer) -> String {
    format!(
        "the seed {} uses another gossip key; copy the file gossip.key_file of a node that runs, \
         or let this node serve without their data (sync.serve_alone = true)",
        seed.seed
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Clock;

    const WAIT: Duration = Duration::from_secs(10);

    fn member(syncing: bool, reach: Reach, equal: bool) -> Candidate {
        let error = (reach == Reach::Unreached).then(|| "no answer within 5 s".to_owned());
        let address = SocketAddr::from(([10, 0, 0, 1], 7947));
        let id = NodeId::from_u128(1);
        let (name, is_older) = ("n1".to_owned(), false);
        Candidate { id, name, address, gossip: address, is_older, syncing, reach, equal, error }
    }

    /// What a node does that has waited for so long.
    fn after(waited: Duration, serve_alone: bool, members: &[Candidate]) -> Advice {
        let began = Clock::system().instant();
        Bootstrap::new(began, WAIT, serve_alone).look(began + waited, members, &[], true)
    }

    #[test]
    fn the_oldest_empty_node_serves_at_once_only_when_every_seed_is_empty_too() {
        let at_once = |other: &Candidate, seeds: &[&[SocketAddr]], is_empty| {
            let seed = |addresses: &&[SocketAddr]| SeedAnswer {
                seed: String::new(),
                addresses: addresses.to_vec(),
                error: None,
                is_locked: false,
            };
            let seeds: Vec<_> = seeds.iter().map(seed).collect();
            let (now, others) = (Clock::system().instant(), std::slice::from_ref(other));
            Bootstrap::new(now, WAIT, false).look(now, others, &seeds, is_empty).serve
        };
        let empty = member(true, Reach::Reached, true);
        let (up, silent) = (empty.gossip, SocketAddr::from(([10, 0, 0, 9], 1)));
        assert!(at_once(&empty, &[&[up]], true));
        assert!(!at_once(&empty, &[&[up]], false), "both hold a part of somebody's data");
        assert!(!at_once(&empty, &[&[up], &[silent]], true));
        assert!(!at_once(&empty, &[&[up, silent]], true), "one name for two nodes");
        assert!(!at_once(&empty, &[&[up], &[]], true), "a name that does not resolve");
        assert!(!at_once(&empty, &[], true));
        assert!(!at_once(&member(true, Reach::Unreached, false), &[&[up]], true));
        assert!(!at_once(&Candidate { is_older: true, ..empty }, &[&[up]], true));
    }

    #[test]
    fn serve_alone_ends_the_wait_for_a_member_that_refuses_every_session() {
        let error = Some("the clocks disagree".to_owned());
        let refusing = [Candidate { error, ..member(false, Reach::Reached, false) }];
        assert!(after(WAIT, false, &refusing).waits_for.contains("the clocks disagree"));
        assert!(after(WAIT, true, &refusing).serve);
    }

    #[test]
    fn a_node_alone_waits_for_the_time_to_pass_and_no_longer() {
        assert!(!after(WAIT / 2, false, &[]).serve);
        assert!(after(WAIT, false, &[]).serve);
    }

    #[test]
    fn a_member_that_may_hold_all_and_does_not_answer_holds_a_node_up() {
        let silent = member(false, Reach::Unreached, false);
        let advice = after(WAIT * 100, false, std::slice::from_ref(&silent));
        assert!(!advice.serve && advice.say && advice.ask.is_empty());
        let words = "n1 at 10.0.0.1:7947 does not answer: no answer within 5 s";
        assert_eq!(advice.waits_for, format!("{words}; {WAY_OUT}"));
        assert!(
            after(WAIT, true, std::slice::from_ref(&silent)).serve,
            "sync.serve_alone ends that"
        );
        assert!(!after(WAIT / 2, true, &[silent]).serve, "but not before the time is over");
        for reach in [Reach::Untried, Reach::Reached] {
            assert!(!after(WAIT, true, &[member(false, reach, false)]).serve, "{reach:?}");
        }
    }

    #[test]
    fn nodes_that_all_wait_serve_once_they_hold_the_same() {
        let unequal = member(true, Reach::Reached, false);
        let advice = after(WAIT, false, &[unequal]);
        assert!(!advice.serve && advice.ask.len() == 1, "{advice:?}");
        assert!(after(WAIT, false, &[member(true, Reach::Reached, true)]).serve);
        assert!(after(WAIT, false, &[member(true, Reach::Unreached, false)]).serve);
        assert!(!after(WAIT, false, &[member(true, Reach::Untried, false)]).serve);
        let older = Candidate { is_older: true, ..member(true, Reach::Reached, true) };
        let advice = after(WAIT, false, std::slice::from_ref(&older));
        assert!(!advice.serve && advice.waits_for.contains("the first to serve"), "{advice:?}");
        let silent = Candidate { reach: Reach::Unreached, ..older };
        assert!(after(WAIT, false, &[silent]).serve);
        let full = member(false, Reach::Unreached, false);
        assert!(!after(WAIT, false, &[member(true, Reach::Reached, true), full]).serve);
    }
}
