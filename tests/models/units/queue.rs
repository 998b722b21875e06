//! How a site's writes get to its hub: in the ordered queue, or in the lane for large units.

use std::collections::VecDeque;

use crate::Rule;
use crate::world::{Content, Dot, Set, World, each, has, select};

#[derive(Clone, Copy)]
pub struct Unit {
    site: usize,
    pub hub: usize,
    records: Set,
    /// The dots of its records, and of the writes that those have overwritten.
    covers: Set,
    /// Whether it is known to have all of its transactions, whatever the hub has.
    is_whole: bool,
}

#[derive(Clone, Default)]
pub struct Link {
    pub hub: Option<usize>,
    /// The keys that the site may not write at present.
    pub forbidden: Set,
    /// How many values the site may have on a hub.
    pub quota: Option<usize>,
    /// The dots that the hub is known to have seen.
    pub seen: Set,
    stream: VecDeque<Unit>,
    /// The dots that have entered the stream since it last started from the front.
    sent: Set,
    is_refused: bool,
    is_widened: bool,
}

impl World {
    pub fn connect(&mut self, site: usize, hub: Option<usize>) {
        let link = &mut self.links[site];
        self.staged.extend(link.stream.front().filter(|_| !link.is_refused));
        (link.hub, link.is_refused) = (hub, false);
        link.seen = hub.map_or(Set::MAX, |hub| self.nodes[hub].context);
        self.rewind(site);
        self.sessions.retain(|it| it.to != site);
        self.pushes.retain(|it| it.to != site);
    }

    /// Starts again from the front of the queue.
    pub fn rewind(&mut self, site: usize) {
        let may_widen = self.obeys(Rule::Widen);
        let link = &mut self.links[site];
        link.is_widened = std::mem::take(&mut link.is_refused) && may_widen;
        link.stream.clear();
        link.sent = 0;
    }

    /// The writes that are unsent, or that this hub has not seen, and have not entered the stream.
    fn due(&mut self, site: usize) -> Set {
        let link = &self.links[site];
        let unseen =
            if self.obeys(Rule::Resend) { self.ledger.by_node[site] & !link.seen } else { 0 };
        let due = (self.nodes[site].context | unseen) & !link.sent;
        let forbidden = select(due, |dot| has(link.forbidden, self.writes[dot].key));
        self.ledger.forbidden |= forbidden;
        self.ledger.beaten |= select(due, |dot| self.successor(site, dot).is_none());
        due & !forbidden
    }

    /// The record that stands for the write `dot`, unless another node's write has replaced it.
    fn successor(&self, site: usize, dot: Dot) -> Option<Dot> {
        self.current(site, dot).filter(|it| self.writes[*it].origin == site && *it >= dot)
    }

    fn gaps(&self, site: usize, dots: Set) -> Set {
        select(dots, |dot| self.current(site, dot) != Some(dot))
    }

    /// The transaction of `last` with the gaps that it stands for, if it may leave the queue.
    fn large_unit(&self, site: usize, due: Set, last: Dot) -> Option<Set> {
        let (txn, gaps) = (self.writes[last].txn & due, self.gaps(site, due));
        let replaced =
            select(gaps & !txn, |dot| self.successor(site, dot).is_some_and(|it| has(txn, it)));
        let inherits =
            each(replaced).any(|dot| self.is_flagged(dot) || !self.is(dot, Content::Large));
        let stays = each(txn & !gaps).all(|dot| !self.is(dot, Content::Large))
            || inherits && self.obeys(Rule::Inherit)
            || txn & gaps != 0 && self.obeys(Rule::Join);
        (!stays).then_some(txn & !gaps | replaced)
    }

    fn read_unit(&self, site: usize, dots: Set) -> Option<Unit> {
        let hub = self.links[site].hub.filter(|_| dots != 0)?;
        let (outbox, records) = (self.nodes[site].context, dots & !self.gaps(site, dots));
        let is_whole = dots == records & outbox || !self.obeys(Rule::Relay);
        Some(Unit { site, hub, records, covers: records | dots & outbox, is_whole })
    }

    /// Sends the next unit of the ordered queue, without waiting for the earlier ones.
    pub fn send_ordered(&mut self, site: usize) {
        let due = self.due(site);
        let large = each(due).filter_map(|dot| self.large_unit(site, due, dot));
        let mut large = large.fold(0, |all, it| all | it);
        if !self.obeys(Rule::Covers) {
            large &= !self.gaps(site, due);
        }
        let (queue, link) = (due & !large, &self.links[site]);
        let first = each(queue).next().map_or(0, |dot| self.writes[dot].txn & queue);
        let is_rest = self.gaps(site, first) != 0 && self.obeys(Rule::Rest) || link.is_widened;
        let dots = if is_rest { queue } else { first };
        if let Some(unit) = self.read_unit(site, dots) {
            let link = &mut self.links[site];
            link.stream.push_back(unit);
            link.sent |= dots;
            link.is_widened = false;
        }
    }

    /// Sends the transaction that has written `key`, if it may leave the queue.
    pub fn send_large(&mut self, site: usize, key: usize) {
        let due = self.due(site);
        let last = self.nodes[site].held[key].filter(|it| has(due, *it));
        let dots = last.and_then(|last| self.large_unit(site, due, last));
        self.staged.extend(self.read_unit(site, dots.unwrap_or_default()));
    }

    pub fn take_ordered(&mut self, site: usize, is_acknowledged: bool) {
        if let Some(unit) = self.links[site].stream.pop_front()
            && !(self.links[site].is_refused && self.obeys(Rule::Queue))
        {
            self.links[site].is_refused |= !self.take(unit, is_acknowledged);
        }
    }

    pub fn values_of(&self, site: usize, held: &[Option<Dot>]) -> usize {
        let counts = |it: Dot| self.writes[it].origin == site && !self.is(it, Content::Tombstone);
        held.iter().filter(|it| it.is_some_and(counts)).count()
    }

    /// A hub takes all of a unit in one commit, unless its net effect exceeds the quota.
    pub fn take(&mut self, unit: Unit, is_acknowledged: bool) -> bool {
        let Unit { site, hub, records, covers, is_whole } = unit;
        let mut held = self.nodes[hub].held;
        let before = self.values_of(site, &held);
        for dot in each(records & !self.nodes[hub].context) {
            held[self.writes[dot].key] = self.current(hub, dot).max(Some(dot));
        }
        if self.links[site].quota.is_some_and(|it| self.values_of(site, &held) > it.max(before)) {
            return false;
        }
        self.merge_unit(hub, records, is_whole);
        self.nodes[hub].context |= covers;
        self.ledger.accepted[hub] |= records;
        if is_acknowledged && self.links[site].hub == Some(hub) {
            self.nodes[site].context &= !covers;
            self.links[site].seen |= covers;
        }
        true
    }
}
