//! The promises, and their exact exceptions.

use kvs_exemptions::Exemption;

use crate::world::{Content, Dot, KEYS, MEMBERS, NODES, Set, World, each, has, one, reads};

pub type Verdict = Result<(), &'static str>;

/// What has happened, as sets of dots.
#[derive(Clone, Default)]
pub struct Ledger {
    pub by_key: [Set; KEYS],
    pub by_node: [Set; NODES],
    /// Each node's writes whose transaction has no large value.
    pub small: [Set; NODES],
    /// What each hub has taken from sites.
    pub accepted: [Set; MEMBERS],
    pub swept: Set,
    pub forbidden: Set,
    pub beaten: Set,
    revived: [Set; NODES],
}

impl World {
    /// A site is about to replace `old` by what its hub has.
    pub fn note_boundaries(&mut self, site: usize, old: Option<Dot>, new: Option<Dot>) {
        self.ledger.beaten |= old.map_or(0, one) & self.nodes[site].context;
        if let Some(new) = new
            && old.is_none_or(|old| has(self.ledger.revived[site], old))
            && self.since(new) & self.ledger.swept != 0
        {
            self.ledger.revived[site] |= one(new);
        }
    }

    /// The write `dot`, and the later writes of its key.
    fn since(&self, dot: Dot) -> Set {
        self.ledger.by_key[self.writes[dot].key] & !(one(dot) - 1)
    }

    fn exempt(&self, boundary: Exemption, dots: Set) -> Set {
        if self.denied == Some(boundary) { 0 } else { dots }
    }

    /// Whether `n` shows neither the write `dot` nor a later one, and has no excuse.
    fn lacks(&self, n: usize, dot: Dot) -> bool {
        let is_excused = match self.current(n, dot) {
            Some(held) if held >= dot => return false,
            Some(held) => has(self.exempt(Exemption::LateOlderValue, self.ledger.revived[n]), held),
            None => each(self.since(dot)).any(|it| self.is(it, Content::Tombstone)),
        };
        !is_excused
            && self.since(dot) & self.exempt(Exemption::BeatenWrite, self.ledger.beaten) == 0
    }
}

/// What must hold after every step.
pub fn judge_step(world: &World) -> Verdict {
    let ledger = &world.ledger;
    let allowed = !world.exempt(Exemption::ForbiddenWrite, ledger.forbidden);
    for (n, node) in world.nodes.iter().enumerate() {
        let shown = node.shown.into_iter().flatten().filter(|dot| has(allowed, *dot));
        let due = shown.fold(0, |dots, it| dots | world.writes[it].txn) & allowed;
        if each(due).any(|dot| reads(n, world.writes[dot].key) && world.lacks(n, dot)) {
            return Err("a node shows a part of a transaction");
        }
    }
    for hub in 0..MEMBERS {
        for small in &ledger.small[MEMBERS..] {
            let earlier = last(small & ledger.accepted[hub]).map_or(0, |dot| one(dot) - 1);
            if each(small & earlier & allowed).any(|dot| world.lacks(hub, dot)) {
                return Err("a hub has a site's write without an earlier one");
            }
        }
        for dots in ledger.by_key {
            if last(dots & world.nodes[hub].context).is_some_and(|dot| world.lacks(hub, dot)) {
                return Err("a write counts as seen without its record or a successor");
            }
        }
    }
    for dot in ledger.by_key.into_iter().filter_map(last) {
        let is_held = (0..NODES).any(|n| world.current(n, dot) == Some(dot));
        if !is_held && !world.is(dot, Content::Tombstone) {
            return Err("the greatest write is lost");
        }
    }
    Ok(())
}

/// What must hold once everything has healed.
pub fn judge_end(world: &World) -> Verdict {
    if world.nodes[MEMBERS..].iter().any(|site| site.context != 0) {
        return Err("a site's write is never delivered");
    }
    let live = |dot: Option<Dot>| dot.filter(|it| !world.is(*it, Content::Tombstone));
    for (key, dots) in world.ledger.by_key.into_iter().enumerate() {
        if (0..NODES).any(|n| reads(n, key) && live(world.nodes[n].held[key]) != live(last(dots))) {
            return Err("a node lacks the greatest write");
        }
    }
    Ok(())
}

fn last(dots: Set) -> Option<Dot> {
    dots.checked_ilog2().map(|it| it as Dot)
}
