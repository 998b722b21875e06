//! Decides when a node in its initial sync may start serving.
//!
//! Normally, one complete sync session with a serving member ends the wait. This module handles the
//! case where no member is serving yet.
//!
//! Once all members have the same records, the oldest member starts serving and the others sync
//! from it. A seed that does not answer may have data, so the node waits for every seed to answer.
//! If each seed is known to be an empty member, the node starts immediately. Otherwise it waits
//! `sync.bootstrap_wait` for further members to show up.
//!
//! Once a node knows that the cluster has data, any member may be the one that has all of it. The
//! node then waits for as long as any member is away or unreachable, unless `sync.serve_alone` is
//! set.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::timing::{LONG_PAUSE, PAUSE};
use kvs_core::model::NodeId;
use kvs_core::model::member::{Reach, SeedAnswer};

const CHECK_PORTS: &str = "check that the other members are running, and that no firewall blocks the gossip \
                           and peer ports (UDP 7946 and 7947 by default)";
const REMEDY: &str = "fix the problem, or set sync.serve_alone = true to serve without their data";

/// The state of another running member.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the member")]
pub(super) struct Candidate {
    pub(super) id: NodeId,
    pub(super) name: String,
    /// Its peer address.
    pub(super) address: SocketAddr,
    /// Its gossip address, which is matched against the seeds.
    pub(super) gossip: SocketAddr,
    /// Whether it joined before this node.
    pub(super) is_older: bool,
    /// Whether it is also in its initial sync.
    pub(super) syncing: bool,
    pub(super) reach: Reach,
    /// Whether a session has completed and both nodes have the same records.
    pub(super) equal: bool,
    /// Whether it is waiting for a member that may have data, and that this node may not reach.
    pub(super) misses_member: bool,
    /// Why the latest attempt failed.
    pub(super) error: Option<String>,
}

impl Candidate {
    /// Whether the node has to wait for this member.
    fn blocks_startup(&self, must_sync: bool, serve_alone: bool) -> bool {
        match (self.syncing, self.reach) {
            (_, Reach::Reached) if serve_alone && self.error.is_some() => false,
            // An untried member will be dialed soon, and a session with a serving member will end
            // the wait.
            (_, Reach::Untried) | (false, Reach::Reached) => true,
            (true, Reach::Unreached) => must_sync && !serve_alone,
            (false, Reach::Unreached) => !serve_alone,
            (true, Reach::Reached) if self.misses_member => !(self.equal && serve_alone),
            (true, Reach::Reached) => !self.equal || self.is_older,
        }
    }

    fn describe(&self) -> String {
        let Self { name, address, .. } = self;
        match (self.reach, &self.error) {
            (Reach::Unreached, Some(error)) => {
                format!("{name} at {address} is not responding: {error}")
            }
            (_, Some(error)) => format!("sessions with {name} at {address} are failing: {error}"),
            (Reach::Reached, None) if self.misses_member => {
                format!("{name} at {address} is waiting for a member that may have data")
            }
            (Reach::Reached, None) if self.syncing && self.equal => {
                format!(
                    "{name} at {address} is also waiting and is older, so it will be the first to \
                     serve"
                )
            }
            (Reach::Reached, None) => format!("a session with {name} at {address} is in progress"),
            (_, None) => format!("{name} at {address} has not answered yet"),
        }
    }
}

pub(super) struct Bootstrap {
    /// The start, or when a seed was last found to be missing.
    began: Instant,
    wait: Duration,
    serve_alone: bool,
    asked_at: Instant,
    logged_at: Instant,
}

/// The next actions for a waiting node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NextActions {
    /// Whether to start serving.
    pub(super) serve: bool,
    /// The members to sync with.
    pub(super) ask: Vec<NodeId>,
    /// The reason for waiting, or empty if only the timeout remains.
    pub(super) waits_for: String,
    /// Whether to log the reason now.
    pub(super) should_log: bool,
}

impl Bootstrap {
    pub(super) fn new(began: Instant, wait: Duration, serve_alone: bool) -> Self {
        Self { began, wait, serve_alone, asked_at: began, logged_at: began }
    }

    /// Decides what to do next. `candidates` are the running members that this node may sync with.
    /// `absent` names the other members, if the cluster is known to have data.
    pub(super) fn evaluate(
        &mut self,
        now: Instant,
        candidates: &[Candidate],
        seeds: &[SeedAnswer],
        absent: Option<&BTreeSet<String>>,
    ) -> NextActions {
        let missing = seeds.iter().filter(|seed| seed.error.is_some() || candidates.is_empty());
        let missing: Vec<_> = missing.filter(|_| !self.serve_alone).map(describe_seed).collect();
        if !missing.is_empty() {
            self.began = now;
        }
        let waited = now.saturating_duration_since(self.began) >= self.wait
            || (absent.is_none() && is_new_cluster(candidates, seeds));
        let obstacles: Vec<_> = candidates
            .iter()
            .filter(|member| member.blocks_startup(absent.is_some(), self.serve_alone))
            .collect();
        let mut words: Vec<_> = obstacles.iter().map(|member| member.describe()).collect();
        if let Some(absent) = absent
            && !self.serve_alone
        {
            words.extend(absent.iter().map(|name| format!("{name} may have data and is away")));
            if absent.is_empty() && candidates.is_empty() {
                let alone = "this node may lack data and knows no other member that could send it; \
                             if it has a backup, restore that";
                words.push(alone.to_owned());
            }
        }
        if waited && words.is_empty() {
            return NextActions { serve: true, ..NextActions::default() };
        }
        words.extend(missing);
        let mut ask = Vec::new();
        if now - self.asked_at >= PAUSE {
            self.asked_at = now;
            let reached = obstacles.iter().filter(|member| member.reach == Reach::Reached);
            ask = reached.map(|member| member.id).collect();
        }
        let is_filling =
            |it: &&Candidate| it.reach == Reach::Reached && !it.syncing && it.error.is_none();
        if !words.is_empty() && !obstacles.iter().any(is_filling) {
            let is_first_day = absent.is_none() && candidates.iter().all(|it| it.syncing);
            if is_first_day || obstacles.iter().any(|it| it.reach == Reach::Unreached) {
                words.push(CHECK_PORTS.to_owned());
            }
            // Serving alone would only hide the problem, and could split a new cluster.
            words.extend((!is_first_day).then(|| REMEDY.to_owned()));
        }
        NextActions { ask, ..self.waits_for(now, words.join("; ")) }
    }

    fn waits_for(&mut self, now: Instant, what: String) -> NextActions {
        let is_due = now.saturating_duration_since(self.logged_at) >= LONG_PAUSE;
        let should_log = is_due && !what.is_empty();
        if should_log {
            self.logged_at = now;
        }
        NextActions { waits_for: what, should_log, ..NextActions::default() }
    }
}

/// Returns whether all seeds are up, still syncing, and have the same records. This is false for a
/// node that is its own only seed, because it may have lost its disk and others may still contact
/// it.
fn is_new_cluster(candidates: &[Candidate], seeds: &[SeedAnswer]) -> bool {
    let is_up = |address: &SocketAddr| candidates.iter().any(|member| member.gossip == *address);
    !seeds.is_empty()
        && seeds.iter().all(|seed| !seed.addresses.is_empty() && seed.addresses.iter().all(is_up))
        && candidates.iter().all(|member| member.syncing && member.equal)
}

fn describe_seed(SeedAnswer { seed, error, is_locked, .. }: &SeedAnswer) -> String {
    match error {
        _ if *is_locked => {
            format!(
                "the seed {seed} uses another gossip key; copy gossip.key_file from a running node"
            )
        }
        Some(error) => format!("the seed {seed} may have data ({error})"),
        None => format!("the seed {seed} answers, but is not connected or has this node's name"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_runtime::clock::Clock;

    const WAIT: Duration = Duration::from_secs(10);

    fn member(syncing: bool, reach: Reach, equal: bool) -> Candidate {
        let error = (reach == Reach::Unreached).then(|| "no answer within 5 s".to_owned());
        let address = SocketAddr::from(([10, 0, 0, 1], 7947));
        let id = NodeId::from_u128(1);
        let name = "n1".to_owned();
        let is_older = false;
        let gossip = address;
        let misses_member = false;
        Candidate {
            id,
            name,
            address,
            gossip,
            is_older,
            syncing,
            reach,
            equal,
            misses_member,
            error,
        }
    }

    fn after(waited: Duration, serve_alone: bool, members: &[Candidate]) -> NextActions {
        let began = Clock::system().instant();
        Bootstrap::new(began, WAIT, serve_alone).evaluate(began + waited, members, &[], None)
    }

    #[test]
    fn the_oldest_empty_node_serves_at_once_only_when_every_seed_is_empty_too() {
        let at_once = |other: &Candidate, seeds: &[&[SocketAddr]], is_empty: bool| {
            let seed = |addresses: &&[SocketAddr]| SeedAnswer {
                seed: String::new(),
                addresses: addresses.to_vec(),
                error: None,
                is_locked: false,
            };
            let seeds: Vec<_> = seeds.iter().map(seed).collect();
            let now = Clock::system().instant();
            let others = std::slice::from_ref(other);
            let absent = (!is_empty).then(BTreeSet::new);
            Bootstrap::new(now, WAIT, false).evaluate(now, others, &seeds, absent.as_ref()).serve
        };
        let empty = member(true, Reach::Reached, true);
        let up = empty.gossip;
        let silent = SocketAddr::from(([10, 0, 0, 9], 1));
        assert!(at_once(&empty, &[&[up]], true));
        assert!(!at_once(&empty, &[&[up]], false), "both have partial data");
        assert!(!at_once(&empty, &[&[up], &[silent]], true));
        assert!(!at_once(&empty, &[&[up, silent]], true), "one name for two nodes");
        assert!(!at_once(&empty, &[&[up], &[]], true), "a name that does not resolve");
        assert!(!at_once(&empty, &[], true));
        assert!(!at_once(&member(true, Reach::Unreached, false), &[&[up]], true));
        assert!(!at_once(&Candidate { is_older: true, ..empty }, &[&[up]], true));
    }

    #[test]
    fn a_node_that_knows_of_data_serves_only_once_every_member_is_equal() {
        let evaluate = |serve_alone, members: &[Candidate], absent: &[&str]| {
            let began = Clock::system().instant();
            let absent = absent.iter().map(|name| (*name).to_owned()).collect();
            Bootstrap::new(began, WAIT, serve_alone).evaluate(
                began + WAIT,
                members,
                &[],
                Some(&absent),
            )
        };
        let equal = [member(true, Reach::Reached, true)];
        assert!(evaluate(false, &equal, &[]).serve);
        assert!(
            evaluate(false, &equal, &["n2"]).waits_for.contains("n2 may have data and is away")
        );
        assert!(evaluate(true, &equal, &["n2"]).serve);
        assert!(evaluate(false, &[], &[]).waits_for.contains("knows no other member"));
        assert!(!evaluate(false, &[member(true, Reach::Unreached, true)], &[]).serve);
        let waiting = [Candidate { misses_member: true, ..member(true, Reach::Reached, true) }];
        assert!(evaluate(false, &waiting, &[]).waits_for.contains("waiting for a member"));
        assert!(evaluate(true, &waiting, &[]).serve);
    }

    #[test]
    fn serve_alone_ends_the_wait_for_a_member_that_rejects_every_session() {
        let error = Some("the clocks disagree".to_owned());
        let refusing = [Candidate { error, ..member(false, Reach::Reached, false) }];
        assert!(after(WAIT, false, &refusing).waits_for.contains("the clocks disagree"));
        assert!(after(WAIT, true, &refusing).serve);
    }

    #[test]
    fn no_wait_makes_up_for_a_seed() {
        let began = Clock::system().instant();
        let error = Some("its name cannot be resolved".to_owned());
        let mut seeds =
            [SeedAnswer { seed: "a".to_owned(), addresses: Vec::new(), error, is_locked: false }];
        assert!(Bootstrap::new(began, WAIT, true).evaluate(began + WAIT, &[], &seeds, None).serve);
        let mut rule = Bootstrap::new(began, WAIT, false);
        let empty = [member(true, Reach::Reached, true)];
        let reason = rule.evaluate(began + 9 * WAIT, &empty, &seeds, None).waits_for;
        assert!(reason.contains("resolved") && reason.ends_with(CHECK_PORTS), "{reason}");
        seeds[0].error = None;
        assert!(
            !rule.evaluate(began + 9 * WAIT, &empty, &seeds, None).serve,
            "it may be another member"
        );
        assert!(rule.evaluate(began + 10 * WAIT, &empty, &seeds, None).serve);
    }

    #[test]
    fn a_node_that_is_its_only_seed_serves_when_the_wait_ends() {
        assert!(!after(WAIT / 2, false, &[]).serve);
        assert!(after(WAIT, false, &[]).serve);
    }

    #[test]
    fn a_new_node_waits_for_an_unreachable_member_that_may_have_data() {
        let silent = member(false, Reach::Unreached, false);
        let advice = after(WAIT * 100, false, std::slice::from_ref(&silent));
        assert!(!advice.serve && advice.should_log && advice.ask.is_empty());
        let words = "n1 at 10.0.0.1:7947 is not responding: no answer within 5 s";
        assert_eq!(advice.waits_for, format!("{words}; {CHECK_PORTS}; {REMEDY}"));
        assert!(
            after(WAIT, true, std::slice::from_ref(&silent)).serve,
            "sync.serve_alone ends the wait"
        );
        assert!(!after(WAIT / 2, true, &[silent]).serve, "only after the timeout");
        for reach in [Reach::Untried, Reach::Reached] {
            assert!(!after(WAIT, true, &[member(false, reach, false)]).serve, "{reach:?}");
        }
    }

    #[test]
    fn syncing_nodes_serve_once_their_data_matches() {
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
