//! Attributes every record to the request that wrote it.

use std::collections::BTreeSet;

use kvs_core::model::{Content, Header, Key};
use kvs_store::Lifetime;
use uuid::Uuid;

use super::asked::{Attempt, lifetime_of};
use super::{Audit, Known, described, id};
use crate::clock::is_plausible;

impl Audit {
    /// Checks that a client requested this record.
    pub(super) fn attribute(&mut self, key: &Key, header: &Header) {
        let Some(made) = self.writes.get(&id(header)).filter(|made| made.header == *header) else {
            self.violated(Some(key), &format!("{} was never on a disk", described(header)))
        };
        if let Some(first) = self.replaced(header).filter(|_| made.is_restamp).cloned() {
            self.attribute(key, &first);
        } else if !self.records.contains_key(&id(header)) {
            self.find_maker(key, header, &mut BTreeSet::new());
        }
    }

    /// Finds the attempt that wrote a new record. Deletes are indistinguishable, so this may
    /// reassign earlier guesses. `tried` lists the attempts already reassigned.
    fn find_maker(&mut self, key: &Key, header: &Header, tried: &mut BTreeSet<u64>) {
        let Some(number) = self.maker(key, header, tried) else {
            self.violated(Some(key), &format!("{} comes from no request", described(header)))
        };
        tried.insert(number);
        let mistaken = self.name(number, key, header);
        self.give(number, key, header);
        for (key, header) in mistaken {
            self.find_maker(&key, &header, tried);
        }
    }

    fn maker(&self, key: &Key, header: &Header, tried: &BTreeSet<u64>) -> Option<u64> {
        let disk = self.writes[&id(header)].disk;
        let fits = |number: &&u64, guessed: bool| {
            let attempt = self.attempts.get(number);
            let attempt = attempt.filter(|it| (it.asked.slot, it.disk) == disk);
            attempt.is_some_and(|attempt| attempt.can_have_made(key, header, guessed))
        };
        // If requests share an id, prefer the one that is known to have written this version.
        let wrote = |number: &&u64| {
            let attempt = self.attempts.get(number);
            attempt.is_some_and(|attempt| {
                attempt.pieces.values().any(|piece| piece.version == header.version)
                    || attempt.put_at.get(key) == Some(&header.version.timestamp)
            })
        };
        let named = self.by_uuid.get(&header.version.uuid).map(|numbers| numbers.iter().rev());
        let named = named.and_then(|mut numbers| {
            let known = numbers.clone().find(|n| wrote(n) && fits(n, false));
            known.or_else(|| numbers.find(|n| fits(n, false)))
        });
        let free = || self.open.iter().find(|number| fits(number, false));
        let guessed = || self.open.iter().find(|n| !tried.contains(n) && fits(n, true));
        named.or_else(free).or_else(guessed).copied()
    }

    /// Attributes a record to the attempt with its uuid. Returns any wrong guesses that this
    /// displaces.
    fn name(&mut self, number: u64, key: &Key, header: &Header) -> Vec<(Key, Header)> {
        let uuid = header.version.uuid;
        let is_value = header.content != Content::Tombstone;
        let Some(attempt) = self.attempts.get_mut(&number) else { return Vec::new() };
        let renamed = attempt.uuid != Some(uuid);
        let mistaken: Vec<_> = attempt
            .pieces
            .iter()
            .filter(|(at, _)| renamed || *at == key)
            .map(|(key, piece)| (key.clone(), piece.clone()))
            .collect();
        attempt.is_sure |= is_value;
        if renamed {
            let before = attempt.uuid.replace(uuid);
            self.unname(number, before);
            self.by_uuid.entry(uuid).or_default().push(number);
        }
        self.take_back(number, &mistaken);
        mistaken
    }

    fn unname(&mut self, number: u64, uuid: Option<Uuid>) {
        if let Some(numbers) = uuid.and_then(|uuid| self.by_uuid.get_mut(&uuid)) {
            numbers.retain(|of| *of != number);
        }
    }

    /// Detaches these records from attempt `number`.
    fn take_back(&mut self, number: u64, pieces: &[(Key, Header)]) {
        for (key, header) in pieces {
            if let Some(attempt) = self.attempts.get_mut(&number) {
                attempt.pieces.remove(key);
            }
            self.records.remove(&id(header));
        }
    }

    /// Reassigns a record to attempt `number`.
    pub(super) fn give(&mut self, number: u64, key: &Key, header: &Header) {
        if self.writes.get(&id(header)).is_none_or(|made| made.header != *header) {
            self.violated(Some(key), "a record differs from the one acknowledged");
        }
        let before = self.records.get(&id(header)).map(|known| known.owner);
        if let Some(other) = before.filter(|other| *other != number)
            && let Some(attempt) = self.attempts.get_mut(&other)
        {
            attempt.pieces.remove(key);
            if attempt.pieces.is_empty() && !attempt.is_sure {
                let uuid = attempt.uuid.take();
                self.unname(other, uuid);
            }
        }
        let Some(attempt) = self.attempts.get_mut(&number) else { return };
        attempt.pieces.insert(key.clone(), header.clone());
        self.records.insert(id(header), Known { owner: number, acked: attempt.branch.is_some() });
        if before.is_none() {
            self.check_made(number, key, header);
        }
    }

    /// Records that the attempt wrote exactly `made`, and reassigns any other records attributed to
    /// it.
    pub(super) fn settle(&mut self, number: u64, made: &[(Key, Header)]) {
        let Some(attempt) = self.attempts.get(&number) else { return };
        let pieces = attempt.pieces.clone().into_iter();
        let others: Vec<_> = pieces.filter(|piece| !made.contains(piece)).collect();
        self.take_back(number, &others);
        self.open.remove(&number);
        for (key, header) in made {
            self.give(number, key, header);
        }
        for (key, header) in others {
            self.attribute(&key, &header);
        }
    }

    /// Forgets an attempt that cannot write anything else.
    pub(super) fn close(&mut self, number: u64) {
        if let Some(attempt) = self.attempts.remove(&number) {
            self.unname(number, attempt.uuid);
        }
        self.open.remove(&number);
    }

    /// Checks a new record against its request and its predecessor.
    fn check_made(&self, number: u64, key: &Key, header: &Header) {
        let Some(attempt) = self.attempts.get(&number) else { return };
        let at = Some(key);
        let Some(wish) = attempt.wish_for(key, header) else {
            self.violated(at, &format!("{} is not the record requested", described(header)))
        };
        if wish.is_touch() && self.replaced(header).is_none_or(|it| it.content != header.content) {
            self.violated(at, &format!("{} is a touch of another value", described(header)));
        }
        // A reused request id does not identify the attempt.
        let is_sure = !self.retries.is_shared(header.version.uuid);
        if is_sure && !self.ends_as_asked(attempt, lifetime_of(wish.change), header) {
            self.violated(at, &format!("{} does not end at the requested time", described(header)));
        }
    }

    fn ends_as_asked(&self, attempt: &Attempt, lifetime: Lifetime, header: &Header) -> bool {
        let parent = self.replaced(header).filter(|parent| parent.expires_at.is_some());
        match (lifetime, header.expires_at) {
            (Lifetime::For(span), Some(end)) => {
                let (least, most) = self.clocks[attempt.asked.slot].range(attempt.began);
                let by_timestamp = end <= header.version.timestamp.plus(span);
                (least.plus(span)..=most.plus(span)).contains(&end)
                    || (by_timestamp && !(is_plausible(least) && is_plausible(most)))
            }
            (Lifetime::Keep, Some(end)) => parent.is_some_and(|it| it.expires_at == Some(end)),
            (Lifetime::Keep, None) => self.lived(attempt, parent) != Some(true),
            // The other cases have already been checked.
            _ => true,
        }
    }
}
