//! A linearizability checker for one strong key (Wing and Gong, 1993). It knows only what the
//! clients know.
//!
//! It searches for an order of the requests that respects real time and explains every response.
//! In that order each request writes at most once, however often it was sent, and timestamps rise.
//! An expired value stays away, and does not expire early. A write in doubt takes effect before the
//! next write that began after it ended, or never. A request that was refused never writes.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

/// The most calls in one key's history.
pub const CALLS_MAX: usize = Calls::BITS as usize;

/// A set of calls, by their positions in the history.
type Calls = u128;

/// One try of a request. A try that is known to have had no effect is left out of the history.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    /// The same for every try of a request with a uuid, and unique otherwise.
    pub request: u64,
    pub operation: Operation,
    /// How long the written value lives at least, if it expires.
    pub lifetime: Option<Duration>,
    pub began: Duration,
    /// `Duration::MAX` if the node may still be working on it.
    pub ended: Duration,
    pub response: Response,
}

/// What a client asks for. Each value is a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Get,
    Put(i64),
    /// Writes the number if the key has this timestamp, or for `None` if it is absent.
    Swap(Option<u64>, i64),
    Increment,
    /// Deletes the value, if it has this timestamp or any for `None`.
    Delete(Option<u64>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// It wrote a version with this timestamp and number. A delete has no number.
    Wrote(u64, Option<i64>),
    /// It changed nothing, and saw a value with this timestamp and number, or none.
    Saw(Option<(u64, i64)>),
    InDoubt,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Value {
    number: i64,
    /// Unknown until someone sees a write that was in doubt.
    timestamp: Option<u64>,
    expires_from: Option<Duration>,
}

/// A point in the search.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Point {
    placed: Calls,
    /// The calls whose requests have written.
    written: Calls,
    /// The latest known timestamp.
    latest: u64,
    value: Option<Value>,
}

impl Point {
    /// Gives this timestamp to a value that was written in doubt, if it can have it.
    fn learn(&mut self, timestamp: u64) {
        if let Some(value) = &mut self.value
            && value.timestamp.is_none()
            && timestamp > self.latest
        {
            value.timestamp = Some(timestamp);
            self.latest = timestamp;
        }
    }
}

/// How a call relates to the others.
struct Relations {
    /// The answered calls that ended before it began.
    earlier: Calls,
    /// If it is in doubt, the answered writes that began after it ended.
    too_late: Calls,
    /// All tries of its request.
    tries: Calls,
}

/// Returns whether some order explains the history of a key that was absent at first.
pub fn is_linearizable(history: &[Call]) -> bool {
    assert!(history.len() <= CALLS_MAX, "the history is too long");
    let mut results = BTreeMap::new();
    for call in history {
        if let Response::Wrote(timestamp, number) = call.response
            && *results.entry(call.request).or_insert((timestamp, number)) != (timestamp, number)
        {
            return false;
        }
    }
    if history.iter().any(|call| call.is_refused() && results.contains_key(&call.request)) {
        return false;
    }
    let history = &with_final_refusals(history)[..];
    let answered = select(history, Call::is_answered);
    let relations: Vec<_> = history.iter().map(|call| call.relations(history)).collect();
    let mut stack = vec![Point::default()];
    let mut visited = HashSet::new();
    while let Some(point) = stack.pop() {
        if answered & !point.placed == 0 {
            return true;
        }
        if !visited.insert(point) {
            continue;
        }
        let depth = stack.len();
        if let Some(from) = point.value.and_then(|value| value.expires_from)
            && select(history, |call| call.is_answered() && call.ended < from) & !point.placed == 0
        {
            stack.push(Point { value: None, ..point });
        }
        let waiting = (0..history.len()).filter(|at| point.placed >> at & 1 == 0);
        let deciding = waiting.clone().fold(0, |all, at| all | relations[at].too_late);
        for at in waiting.rev() {
            let (call, Relations { earlier, too_late, tries }) = (&history[at], &relations[at]);
            if earlier & !point.placed != 0 || too_late & point.placed != 0 {
                continue;
            }
            let placed = Point { placed: point.placed | 1 << at, ..point };
            let has_written = point.written & tries != 0;
            let next = match call.response {
                Response::Wrote(..) if has_written => Some(placed),
                _ if has_written => None,
                Response::Saw(seen) => call.observe(placed, seen),
                Response::Wrote(..) | Response::InDoubt => {
                    let written = Point { written: point.written | tries, ..placed };
                    call.write(written, results.get(&call.request).copied())
                }
            };
            // If it changes nothing and rules out no write in doubt, no other choice is better.
            if next == Some(placed) && deciding >> at & 1 == 0 {
                stack.truncate(depth);
                stack.push(placed);
                break;
            }
            stack.extend(next);
        }
    }
    false
}

/// No try of a refused request writes, and each may repeat what the first one saw.
fn with_final_refusals(history: &[Call]) -> Vec<Call> {
    let settle = |call: &Call| {
        let tries = history.iter().filter(|other| other.request == call.request);
        if !tries.clone().any(Call::is_refused) {
            return Some(*call);
        }
        let began = tries.map(|other| other.began).min()?;
        call.is_answered().then_some(Call { began, ..*call })
    };
    history.iter().filter_map(settle).collect()
}

fn select(history: &[Call], holds: impl Fn(&Call) -> bool) -> Calls {
    history.iter().enumerate().filter(|(_, call)| holds(call)).map(|(at, _)| 1 << at).sum()
}

impl Call {
    fn is_answered(&self) -> bool {
        self.response != Response::InDoubt
    }

    fn is_refused(&self) -> bool {
        self.operation != Operation::Get && matches!(self.response, Response::Saw(_))
    }

    fn relations(&self, history: &[Self]) -> Relations {
        let is_later_write = |other: &Self| {
            other.is_answered() && other.operation != Operation::Get && other.began > self.ended
        };
        Relations {
            earlier: select(history, |other| other.is_answered() && other.ended < self.began),
            too_late: if self.is_answered() { 0 } else { select(history, is_later_write) },
            tries: select(history, |other| other.request == self.request),
        }
    }

    /// Returns the number that this call writes over `value`, if it writes. A delete writes `None`.
    fn effect(&self, value: Option<Value>) -> Option<Option<i64>> {
        let timestamp = value.map(|value| value.timestamp);
        match self.operation {
            Operation::Get => None,
            Operation::Put(number) => Some(Some(number)),
            Operation::Swap(expected, number) => {
                (timestamp == expected.map(Some)).then_some(Some(number))
            }
            Operation::Increment => Some(Some(value.map_or(0, |value| value.number) + 1)),
            Operation::Delete(None) => value.map(|_| None),
            Operation::Delete(expected) => (timestamp == Some(expected)).then_some(None),
        }
    }

    /// Returns the point after this call has changed nothing and seen `seen`, if that is possible.
    fn observe(&self, mut point: Point, seen: Option<(u64, i64)>) -> Option<Point> {
        if let Some((timestamp, _)) = seen {
            point.learn(timestamp);
        }
        let shown = point.value.map(|value| (value.timestamp, value.number));
        let is_seen = shown == seen.map(|(timestamp, number)| (Some(timestamp), number));
        (is_seen && self.effect(point.value).is_none()).then_some(point)
    }

    /// Returns the point after this call has written, if that is possible. `result` is what any try
    /// of its request was told.
    fn write(&self, mut point: Point, result: Option<(u64, Option<i64>)>) -> Option<Point> {
        // A client can know the version of a write that only counts as in doubt because of a recovery.
        if let Operation::Swap(Some(expected), _) | Operation::Delete(Some(expected)) =
            self.operation
        {
            point.learn(expected);
        }
        let number = self.effect(point.value)?;
        if let Some((timestamp, told)) = result {
            if timestamp <= point.latest || told != number {
                return None;
            }
            point.latest = timestamp;
        }
        let timestamp = result.map(|(timestamp, _)| timestamp);
        let expires_from = self.lifetime.map(|lifetime| self.began + lifetime);
        point.value = number.map(|number| Value { number, timestamp, expires_from });
        Some(point)
    }
}
