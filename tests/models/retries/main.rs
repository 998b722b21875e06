//! Plays every order of one local write, its retry, other clients' swaps and merges on two nodes.
//!
//! The model shares no code with kvs. Each [`Rule`] can be dropped, to show that it is needed. Change
//! a rule here first.
//!
//! The first attempt goes to the first node, and its response is lost. Either attempt can be
//! delayed for any length of time, and either node's clock can be ahead. Once the call has ended,
//! the caller may write the key again, so an attempt that is stored later could undo that write.

use std::collections::{BTreeSet, HashSet};

/// The uuid of the client's request. The others are numbered from 1.
const SENT: u8 = 0;
/// How many swaps other clients make.
const SWAPS_MAX: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A node refuses a write whose uuid is in the key's record or history.
    Refuse,
    /// A node that does not know a marked retry stores it under a fresh uuid.
    FreshUuid,
    /// A client repeats a write only on the node that it was sent to.
    SameNode,
    /// If that retry's condition fails, the client reports that the outcome is unknown.
    KeepDoubt,
    /// A node drops an attempt whose client has hung up.
    HungUp,
}

/// What is between the client and the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Network {
    /// A node notices at once that the client has hung up.
    Prompt,
    /// An attempt can arrive before the end of its connection does.
    Slow,
    /// Like `Slow`, but the retry can go to either node. This rules out conditional writes.
    Proxy,
}

/// How the client's call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum End {
    Succeeded,
    Lost,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Version {
    timestamp: u8,
    uuid: u8,
    is_live: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    record: Option<Version>,
    /// The uuids of the record and its history.
    stored: BTreeSet<u8>,
    remembers_request: bool,
    /// The uuids that accepted swaps have expected.
    swapped: BTreeSet<u8>,
}

/// What stays the same during a search.
#[derive(Clone, Copy, Debug)]
struct Setting {
    dropped: Option<Rule>,
    /// Whether the client's write requires the key to be absent.
    is_conditional: bool,
    /// The node whose clock is ahead, if any.
    ahead: Option<usize>,
    network: Network,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    FirstAttempt,
    Retry(usize),
    /// The client hangs up, although its retry is still on its way.
    GiveUp,
    /// Another client swaps the node's live value, for another one or for none.
    Swap(usize, bool),
    MergeInto(usize),
    /// The first node forgets the request, which takes longer than an attempt can be delayed.
    Forget,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    nodes: [Node; 2],
    has_first_arrived: bool,
    has_retry_arrived: bool,
    end: Option<End>,
    /// How many times the client's write has been stored.
    effects: u8,
    swaps: u8,
    writes: u8,
}

impl Setting {
    fn keeps(self, rule: Rule) -> bool {
        self.dropped != Some(rule)
    }
}

impl World {
    fn steps(&self, setting: Setting) -> Vec<Step> {
        let mut steps = vec![Step::MergeInto(0), Step::MergeInto(1)];
        steps.push(if self.has_first_arrived { Step::Forget } else { Step::FirstAttempt });
        if !self.has_retry_arrived {
            steps.push(Step::Retry(0));
            if setting.network == Network::Proxy || !setting.keeps(Rule::SameNode) {
                steps.push(Step::Retry(1));
            }
        }
        if self.end.is_none() {
            steps.push(Step::GiveUp);
        }
        if self.swaps < SWAPS_MAX {
            steps.extend((0..2).flat_map(|at| [Step::Swap(at, true), Step::Swap(at, false)]));
        }
        steps
    }

    fn take(&mut self, step: Step, setting: Setting) -> Result<(), &'static str> {
        let (end, effects) = (self.end, self.effects);
        match step {
            Step::FirstAttempt => {
                self.has_first_arrived = true;
                self.attempt(0, Some(SENT), setting)?;
            }
            Step::Retry(at) => {
                self.has_retry_arrived = true;
                let uuid = (!setting.keeps(Rule::FreshUuid)).then_some(SENT);
                let has_passed = self.attempt(at, uuid, setting)?;
                let failed = if setting.keeps(Rule::KeepDoubt) { End::Unknown } else { End::Lost };
                self.end.get_or_insert(if has_passed { End::Succeeded } else { failed });
            }
            Step::GiveUp => self.end = Some(End::Unknown),
            Step::Swap(at, is_live) => {
                let Some(old) = self.nodes[at].record.filter(|it| it.is_live) else {
                    return Ok(());
                };
                if !self.nodes[at].swapped.insert(old.uuid) {
                    return Err("a node accepted two swaps of one version");
                }
                self.swaps += 1;
                self.write(at, None, is_live, setting);
            }
            Step::MergeInto(at) => {
                let theirs = self.nodes[1 - at].record;
                let node = &mut self.nodes[at];
                if theirs > node.record {
                    node.record = theirs;
                    node.stored.extend(theirs.map(|version| version.uuid));
                }
            }
            Step::Forget => self.nodes[0].remembers_request = false,
        }
        if setting.is_conditional && self.effects > 1 {
            return Err("a conditional write took effect twice");
        }
        if self.end == Some(End::Lost) && self.effects > 0 {
            return Err("a swap took effect although its client says that it lost");
        }
        match (end.filter(|_| self.effects > effects), setting.network) {
            (Some(_), Network::Prompt) => Err("a write took effect after its call had ended"),
            (Some(End::Succeeded), Network::Slow) => {
                Err("a write took effect after its call had succeeded")
            }
            _ => Ok(()),
        }
    }

    /// Runs the client's write, and returns whether its condition held.
    fn attempt(
        &mut self,
        at: usize,
        uuid: Option<u8>,
        setting: Setting,
    ) -> Result<bool, &'static str> {
        if self.end.is_some() && setting.network == Network::Prompt && setting.keeps(Rule::HungUp) {
            return Ok(false);
        }
        let node = &mut self.nodes[at];
        if node.remembers_request {
            return Ok(true);
        }
        if setting.is_conditional && node.record.is_some_and(|it| it.is_live) {
            return Ok(false);
        }
        if node.stored.contains(&SENT) {
            let is_refused = setting.keeps(Rule::Refuse);
            return is_refused.then_some(true).ok_or("a retry overwrote what had followed it");
        }
        node.remembers_request = true;
        self.effects += 1;
        self.write(at, uuid, true, setting);
        Ok(true)
    }

    fn write(&mut self, at: usize, uuid: Option<u8>, is_live: bool, setting: Setting) {
        self.writes += 1;
        let node = &mut self.nodes[at];
        let clock = self.writes + if setting.ahead == Some(at) { 100 } else { 0 };
        let timestamp = node.record.map_or(clock, |old| clock.max(old.timestamp + 1));
        let uuid = uuid.unwrap_or(self.writes);
        node.record = Some(Version { timestamp, uuid, is_live });
        node.stored.insert(uuid);
    }
}

/// Visits every state, and returns their number or the first fault.
fn search(setting: Setting) -> Result<usize, String> {
    let mut seen = HashSet::new();
    let mut open = vec![(World::default(), Vec::new())];
    while let Some((world, path)) = open.pop() {
        for step in world.steps(setting) {
            let (mut next, path) = (world.clone(), [path.as_slice(), &[step]].concat());
            next.take(step, setting).map_err(|why| format!("{why}: {setting:?}, {path:?}"))?;
            if seen.insert(next.clone()) {
                open.push((next, path));
            }
        }
    }
    Ok(seen.len())
}

fn search_all(dropped: Option<Rule>) -> impl Iterator<Item = Result<usize, String>> {
    let cases = [
        (Network::Prompt, false),
        (Network::Prompt, true),
        (Network::Slow, false),
        (Network::Slow, true),
        (Network::Proxy, false),
    ];
    let settings = move |ahead| {
        cases.map(|(network, is_conditional)| Setting { dropped, is_conditional, ahead, network })
    };
    [None, Some(0), Some(1)].into_iter().flat_map(settings).map(search)
}

#[test]
fn no_order_breaks_a_promise() {
    let states = search_all(None).sum::<Result<usize, _>>().unwrap();
    assert!(states > 1000, "only {states} states");
}

#[test]
fn every_rule_is_needed() {
    for (rule, fault) in [
        (Rule::Refuse, "a retry overwrote"),
        (Rule::FreshUuid, "a node accepted two swaps"),
        (Rule::SameNode, "a conditional write took effect twice"),
        (Rule::SameNode, "a write took effect after its call had succeeded"),
        (Rule::KeepDoubt, "a swap took effect although"),
        (Rule::HungUp, "a write took effect after its call had ended"),
    ] {
        let mut found = search_all(Some(rule)).filter_map(Result::err);
        assert!(found.any(|it| it.starts_with(fault)), "without {rule:?}, no order shows: {fault}");
    }
}
