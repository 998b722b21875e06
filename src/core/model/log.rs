//! The ordered log: the ids of its entries, and the cursor that tells an acknowledged entry from a
//! missing one. See "The log" in `src/design/replication.md`.
//!
//! An entry is an ordinary key, `FOLDER/NODE@RUN-NUMBER-RANDOM`. The part up to the `@` names its
//! *writer*. The first entry of a run also has the place of its predecessor, before the random part.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Key, KeyError, Timestamp};

/// The longest folder that leaves room for the rest of an id.
pub const FOLDER_BYTES_MAX: usize = 880;
const NUMBER_MAX: u64 = 9_999_999_999;
/// A run's id is its start in milliseconds, followed by random bits.
const RUN_RANDOM_BITS: u32 = 20;
/// How many runs a cursor remembers.
const RUNS_MAX: usize = 16;

/// A place among the entries of one writer.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    /// Each start of the writer's process begins a run.
    pub run: u64,
    /// Counts from 1.
    pub number: u64,
}

impl Place {
    /// The start of a run that sorts after the `previous` one. The clock also puts it after those that
    /// a disk has forgotten.
    pub fn first(previous: Option<Self>, now: Timestamp, random: u64) -> Self {
        let earliest = previous.map_or(0, |it| (it.run >> RUN_RANDOM_BITS) + 1);
        let millis = earliest.max(now.micros() / 1000);
        Self { run: millis << RUN_RANDOM_BITS | (random % (1 << RUN_RANDOM_BITS)), number: 1 }
    }

    /// The next place of the same run, unless that is full.
    pub fn next(self) -> Option<Self> {
        (self.number < NUMBER_MAX).then_some(Self { number: self.number + 1, ..self })
    }

    fn parse(run: &str, number: &str) -> Option<Self> {
        let place = Self { run: digits(run, 16, 16)?, number: digits(number, 10, 10)? };
        (place.number > 0).then_some(place)
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:010}", self.run, self.number)
    }
}

/// Accepts only one spelling of a number, so that ids sort by it.
fn digits(text: &str, count: usize, radix: u32) -> Option<u64> {
    let is_plain = text.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    if is_plain && text.len() == count { u64::from_str_radix(text, radix).ok() } else { None }
}

/// What an entry's key says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryId<'a> {
    /// `FOLDER/NODE@`, with which all ids of this writer begin.
    pub writer: &'a str,
    /// Its own place.
    pub place: Place,
    /// For the first entry of a run, the last one that its disk remembered.
    pub follows: Option<Place>,
}

impl<'a> EntryId<'a> {
    /// The name of the writer that is `node` in `folder`.
    pub fn writer_of(folder: &Key, node: &str) -> String {
        format!("{folder}/{node}@")
    }

    /// Returns `None` if `key` is not an entry.
    pub fn parse(key: &'a Key) -> Option<Self> {
        let (writer, rest) = key.as_str().split_at(key.as_str().rfind('@')? + 1);
        let mut parts = rest.split('-');
        digits(parts.next_back()?, 12, 16)?;
        let place = Place::parse(parts.next()?, parts.next()?)?;
        let follows = match parts.next() {
            Some(run) if place.number == 1 => Some(Place::parse(run, parts.next()?)?),
            Some(_) => return None,
            None => None,
        };
        let is_local = !key.is_strong() && !key.is_internal();
        (is_local && parts.next().is_none()).then_some(Self { writer, place, follows })
    }

    /// Makes the key, which ends with 48 of the `random` bits.
    ///
    /// # Errors
    /// Fails if the folder is longer than [`FOLDER_BYTES_MAX`].
    pub fn key(&self, random: u64) -> Result<Key, KeyError> {
        let Self { writer, place, follows } = self;
        let follows = follows.map_or_default(|it| format!("-{it}"));
        Key::parse(&format!("{writer}{place}{follows}-{:012x}", random >> 16))
    }
}

/// Consecutive entries that are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The first of them.
    pub first: Place,
    /// `None` if the end of their run is unknown.
    pub count: Option<u64>,
}

/// What a consumer is told along with an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notice {
    /// Whether a later entry has been acknowledged.
    pub is_late: bool,
    /// What is missing before it.
    pub gaps: Vec<Gap>,
}

/// How far a run has got. The greater of two is the more recent.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Progress {
    /// Each entry up to this number was given to the consumer, or reported missing.
    through: u64,
    /// Whether the end of the run is known, or was reported as unknown.
    is_closed: bool,
    /// When `through` last grew. The ids of runs come from clocks that may have been wrong.
    at: Timestamp,
}

/// How far the latest runs of one writer are acknowledged.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor(BTreeMap<u64, Progress>);

impl Cursor {
    /// Adds what another member's cursor knows.
    pub fn merge(&mut self, other: &Self) {
        for (run, theirs) in &other.0 {
            let ours = self.0.entry(*run).or_default();
            *ours = *theirs.max(ours);
        }
        self.forget_old_runs();
    }

    /// Moves past an entry, and returns what the consumer has to know about it.
    pub fn advance(&mut self, id: &EntryId<'_>, now: Timestamp) -> Notice {
        let is_behind =
            |(run, it): (&u64, &Progress)| id.place <= Place { run: *run, number: it.through };
        let is_late = self.0.last_key_value().is_some_and(is_behind);
        let mut gaps = Vec::new();
        // A disk that was rolled back names an earlier end than the true one.
        let end = id.follows.filter(|end| self.through(end.run) <= end.number);
        let is_new = !self.0.contains_key(&id.place.run);
        // An older run can also become open later, for example through another member's cursor.
        let is_over = |run: u64, it: &Progress| !it.is_closed && (is_new || run < id.place.run);
        for (run, progress) in self.0.iter_mut().filter(|(run, it)| is_over(**run, it)) {
            progress.is_closed = true;
            if end.is_none_or(|end| end.run != *run) {
                let first = Place { run: *run, number: progress.through + 1 };
                gaps.push(Gap { first, count: None });
            }
        }
        if let Some(end) = end {
            gaps.extend(self.gap_before(Place { number: end.number + 1, ..end }));
            self.reach(end, true, now);
        }
        gaps.extend(self.gap_before(id.place));
        self.reach(id.place, false, now);
        self.forget_old_runs();
        Notice { is_late, gaps }
    }

    /// Undoes the closing of a run, so that the next entry tells of its unknown end again.
    pub fn reopen(&mut self, run: u64) {
        self.0.entry(run).and_modify(|progress| progress.is_closed = false);
    }

    fn through(&self, run: u64) -> u64 {
        self.0.get(&run).map_or(0, |it| it.through)
    }

    fn gap_before(&self, place: Place) -> Option<Gap> {
        let first = Place { number: self.through(place.run) + 1, ..place };
        (first < place).then(|| Gap { first, count: Some(place.number - first.number) })
    }

    fn reach(&mut self, place: Place, is_closed: bool, at: Timestamp) {
        if place.number > self.through(place.run) {
            self.0.insert(place.run, Progress { through: place.number, is_closed, at });
        }
    }

    fn forget_old_runs(&mut self) {
        while self.0.len() > RUNS_MAX
            && let Some((_, oldest)) = self.0.iter().map(|(run, it)| (it.at, *run)).min()
        {
            self.0.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(run: u64, number: u64, follows: Option<(u64, u64)>) -> EntryId<'static> {
        let follows = follows.map(|(run, number)| Place { run, number });
        EntryId { writer: "sales/n@", place: Place { run, number }, follows }
    }

    /// Returns whether the last entry is late, and its gaps.
    fn notice(ids: &[EntryId<'_>]) -> (bool, Vec<(u64, u64, Option<u64>)>) {
        let mut cursor = Cursor::default();
        let notices: Vec<_> = ids.iter().map(|id| cursor.advance(id, Timestamp::ZERO)).collect();
        let Notice { is_late, gaps } = notices.last().unwrap();
        (*is_late, gaps.iter().map(|it| (it.first.run, it.first.number, it.count)).collect())
    }

    #[test]
    fn ids_sort_by_their_places_and_other_keys_are_no_entries() {
        let ids = [id(9, 1, None), id(9, 2, None), id(9, 10, None), id(16, 1, Some((9, 10)))];
        let keys: Vec<_> = ids.iter().map(|id| id.key(u64::MAX).unwrap()).collect();
        assert!(keys.is_sorted());
        assert_eq!(keys.iter().filter_map(EntryId::parse).collect::<Vec<_>>(), ids);
        let key = keys[0].as_str();
        for other in [
            "sales/a@example.com".to_owned(),
            format!("strong/{key}"),
            format!("{key}/x"),
            key.to_uppercase(),
            key.replace("01-", "00-"),
            keys[3].as_str().replace("0000000001-", "0000000002-"),
        ] {
            assert_eq!(EntryId::parse(&Key::parse(&other).unwrap()), None, "{other}");
        }
        let longest = format!("{}/{}@", "f".repeat(FOLDER_BYTES_MAX), "n".repeat(64));
        assert!(EntryId { writer: &longest, ..ids[3] }.key(0).is_ok());
    }

    #[test]
    fn a_run_sorts_after_the_previous_one_whatever_the_clock_shows() {
        let previous = Place::first(None, Timestamp::MAX, u64::MAX);
        assert!(Place::first(Some(previous), Timestamp::ZERO, 0) > previous);
    }

    #[test]
    fn every_gap_is_named() {
        let (a1, a2, a5) = (id(1, 1, None), id(1, 2, None), id(1, 5, None));
        assert_eq!(notice(&[a1, a2]), (false, vec![]));
        assert_eq!(notice(&[a1, a5]), (false, vec![(1, 2, Some(3))]));
        assert_eq!(notice(&[a1, a5, a2]), (true, vec![]));
        assert_eq!(notice(&[a1, a1]), (true, vec![]), "a resumed machine repeats a number");
        assert_eq!(notice(&[a1, id(2, 1, Some((1, 1)))]), (false, vec![]));
        assert_eq!(notice(&[a1, id(2, 1, Some((1, 4)))]), (false, vec![(1, 2, Some(3))]));
        assert_eq!(notice(&[a1, id(2, 1, None)]), (false, vec![(1, 2, None)]), "a new disk");
        let rolled_back = id(2, 1, Some((1, 1)));
        assert_eq!(notice(&[a1, a2, rolled_back]), (false, vec![(1, 3, None)]));
        assert_eq!(notice(&[a1, rolled_back, a5]), (true, vec![(1, 2, Some(3))]));
        assert_eq!(
            notice(&[id(2, 2, None), id(2, 1, Some((1, 5)))]),
            (true, vec![(1, 1, Some(5))])
        );
        let after_lost_run = notice(&[a1, id(3, 1, Some((2, 7)))]);
        assert_eq!(after_lost_run, (false, vec![(1, 2, None), (2, 1, Some(7))]));
        assert_eq!(notice(&[a1, id(2, 3, None)]), (false, vec![(1, 2, None), (2, 1, Some(2))]));
    }

    #[test]
    fn the_unknown_end_of_a_run_is_named_once_although_the_next_run_began_on_another_member() {
        let (mut ours, mut theirs) = (Cursor::default(), Cursor::default());
        ours.advance(&id(1, 1, None), Timestamp::ZERO);
        theirs.advance(&id(2, 1, None), Timestamp::ZERO);
        ours.merge(&theirs);
        let gaps = [2, 3].map(|number| ours.advance(&id(2, number, None), Timestamp::ZERO).gaps);
        assert_eq!(gaps, [vec![Gap { first: Place { run: 1, number: 2 }, count: None }], vec![]]);
    }

    #[test]
    fn an_old_cursor_of_another_member_brings_back_no_forgotten_run() {
        let (mut old, mut cursor) = (Cursor::default(), Cursor::default());
        old.advance(&id(1, 1, None), Timestamp::ZERO);
        for run in 1..100 {
            cursor.merge(&old);
            let first = id(run, 1, (run > 1).then_some((run - 1, 1)));
            assert_eq!(cursor.advance(&first, Timestamp::saturating(run)).gaps, []);
            assert!(cursor.0.len() <= RUNS_MAX);
        }
    }
}
