//! Shows that the checker is not blind, by planting faults in the histories of real runs.

use kvs_core::model::{Content, Header, Key};
use tokio::time::Instant;
use uuid::Uuid;

use super::checker::{Checker, is_entry};
use super::history::{Delivery, Event, Mishap};
use super::{Run, SEEDS, play};
use crate::sites::SECOND;

type Plant = fn(&mut Vec<Event>);

/// Each fault, and what the checker has to say about it.
const FAULTS: [(Plant, &str); 14] = [
    (withhold_the_last_entry, "an entry was never delivered"),
    (
        |it| deliveries(it).for_each(|it| it.is_late = false),
        "an entry is out of order, and not marked as late",
    ),
    (|it| deliveries(it).for_each(|it| it.is_late = true), "an entry is late without a cause"),
    (go_back_within_a_page, "a page is out of order"),
    (|it| deliveries(it).skip(5).for_each(|it| it.hash[0] ^= 1), "an id has two values"),
    (|it| append_twice(it), "a retry has appended again"),
    (
        |it| deliveries(it).for_each(|it| it.missing.retain(|gap| gap.count.is_none())),
        "a gap was passed in silence",
    ),
    (
        |it| deliveries(it).for_each(|it| it.missing.retain(|gap| gap.count.is_some())),
        "a gap was passed in silence",
    ),
    (|it| inflate_gaps(it), "a gap counts entries that were never made"),
    (
        |it| delete_more_than_was_acknowledged(it),
        "an entry was deleted that nobody has acknowledged",
    ),
    (|it| claim_a_second_more(it), "complete was said too early"),
    (|it| it.retain(|it| !matches!(it, Event::Accepting { .. })), "complete was said too early"),
    (withhold_and_report_after_an_ordinary_rollback, "an entry was never delivered"),
    (report_a_consumed_entry, "an acknowledged entry is reported as a lost write"),
];

fn deliveries(events: &mut [Event]) -> impl Iterator<Item = &mut Delivery> {
    events.iter_mut().filter_map(|event| match event {
        Event::Given(delivery) => Some(delivery),
        _ => None,
    })
}

fn last_id(events: &mut [Event]) -> Key {
    deliveries(events).last().expect("something was consumed").id.clone()
}

fn withhold_the_last_entry(events: &mut Vec<Event>) {
    let id = last_id(events);
    events.retain(|event| !matches!(event, Event::Given(delivery) if delivery.id == id));
}

fn go_back_within_a_page(events: &mut Vec<Event>) {
    let writer = |it: &Delivery| it.id.as_str().split('@').next().map(str::to_owned);
    let is_run = |pair: &[Event]| matches!(pair, [Event::Given(a), Event::Given(b)] if writer(a) == writer(b));
    if let Some(at) = events.windows(2).position(is_run) {
        events.insert(at + 2, events[at].clone());
    }
}

fn append_twice(events: &mut [Event]) {
    for event in events {
        if let Event::Stored { records, .. } = event
            && let Some((id, header)) = records.first().cloned()
            && is_entry(&id)
            && header.content != Content::Tombstone
        {
            records.push((Key::parse(&format!("{id}0")).expect("a key"), header));
        }
    }
}

fn inflate_gaps(events: &mut [Event]) {
    for gap in deliveries(events).flat_map(|it| &mut it.missing) {
        gap.count = gap.count.map(|count| count + 1);
    }
}

fn delete_more_than_was_acknowledged(events: &mut [Event]) {
    for event in events {
        if let Event::Acking(ids) = event {
            ids.pop();
        }
    }
}

fn claim_a_second_more(events: &mut [Event]) {
    for event in events {
        if let Event::Complete(claim) = event {
            claim.until += SECOND;
        }
    }
}

/// Returns the node that has made an entry, when it did, and the entry's uuid.
fn origin(events: &[Event], id: &Key) -> (usize, Instant, Uuid) {
    let first = events.iter().find_map(|event| {
        let Event::Stored { slot, at, records, .. } = event else { return None };
        let (_, header) = records.iter().find(|(key, _)| key == id)?;
        Some((*slot, *at, header.version.uuid))
    });
    first.expect("some node has stored it")
}

fn report_a_consumed_entry(events: &mut Vec<Event>) {
    let id = last_id(events);
    let (.., uuid) = origin(events, &id);
    events.push(Event::Reported(id, uuid));
}

/// No member gets the last entry, which its site turns into a report after a rollback that cannot
/// explain that.
fn withhold_and_report_after_an_ordinary_rollback(events: &mut Vec<Event>) {
    let id = last_id(events);
    let (slot, at, uuid) = origin(events, &id);
    withhold_the_last_entry(events);
    events.retain(|event| !matches!(event, Event::Complete(_)));
    for event in events.iter_mut() {
        if let Event::Stored { slot: holder, records, .. } = event {
            let is_original = |header: &Header| *holder == slot && header.version.uuid == uuid;
            records.retain(|(key, header)| *key != id || is_original(header));
        }
    }
    let mishap = Mishap::RolledBack { to: usize::MAX, forgets_a_start: false };
    events.insert(0, Event::Changed { slot, mishap, at, records: Vec::new() });
    events.push(Event::Reported(id, uuid));
}

#[test]
#[ignore = "slow"]
fn the_checker_catches_each_planted_fault() {
    let mut unseen = Vec::from_iter(FAULTS.into_iter().enumerate());
    // Not every run has a gap or a lost disk in which a fault could show.
    for seed in 0..SEEDS {
        let Run { members, has_wrong_clocks, events, .. } = play(seed);
        unseen.retain(|(_, (plant, expected))| {
            let mut events = events.clone();
            plant(&mut events);
            let verdict = Checker::new(members, has_wrong_clocks).check(&events);
            !verdict.is_err_and(|breach| breach.what == *expected)
        });
        if unseen.is_empty() {
            return;
        }
    }
    panic!("the checker has missed {unseen:?}");
}
