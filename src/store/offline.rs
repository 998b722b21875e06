//! Reads the values in a backup or a stopped node's directory, continuing past any damage.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::engine::{Engine, Family};
use super::families::commits::Marker;
use super::families::records::blob_key;
use super::families::stored::{Body, Stored, matches_content};
use super::{Entry, StorageError, checked_key, missing_value};
use crate::model::key::KEY_BYTES_MAX;
use crate::model::{Key, Prefix, Timestamp};

/// Keys are UTF-8, so this byte sorts after anything that can follow in one.
const LAST_BYTE: u8 = 0xff;

/// Visits the values under `prefix` that are live at `now`, in key order. A record or range that
/// cannot be read is passed to `visit` as an error, and the scan continues after it.
pub fn visit_values(
    engine: &dyn Engine,
    prefix: &Prefix,
    now: Timestamp,
    mut visit: impl FnMut(Result<(Key, Entry), StorageError>) -> ControlFlow<()>,
) {
    if let Err(gap) = Marker::load(engine)
        && visit(Err(gap)).is_break()
    {
        return;
    }
    let end = prefix.end();
    let is_past_end = |key: &[u8]| end.as_deref().is_some_and(|end| key >= end);
    let is_readable = |key: &[u8]| {
        let mut stop = |_: &[u8], _: &[u8]| ControlFlow::Break(());
        is_past_end(key) || engine.scan(Family::Records, key, end.as_deref(), &mut stop).is_ok()
    };
    let mut next = Some(prefix.first());
    while let Some(from) = next.filter(|from| !is_past_end(from)) {
        let mut last = from.clone();
        let scanned = engine.scan(Family::Records, &from, end.as_deref(), &mut |key, raw| {
            key.clone_into(&mut last);
            match live_value(engine, key, raw, now).transpose() {
                Some(value) => visit(value),
                None => ControlFlow::Continue(()),
            }
        });
        let Err(error) = scanned else { return };
        let after = String::from_utf8_lossy(&last);
        let problem = format!("cannot read some keys after {after:?}: {error}");
        if visit(Err(StorageError::Engine(problem))).is_break() {
            return;
        }
        last.push(0);
        next = first_readable(&last, is_readable);
    }
}

fn live_value(
    engine: &dyn Engine,
    key: &[u8],
    raw: &[u8],
    now: Timestamp,
) -> Result<Option<(Key, Entry)>, StorageError> {
    let stored = Stored::decode_for(key, &Bytes::copy_from_slice(raw))?;
    let key = checked_key(key)?;
    if !stored.is_live(now) {
        return Ok(None);
    }
    let damaged = |problem: String| StorageError::damaged(key.as_str(), problem);
    let body = match stored.body {
        Body::Inline(body) => body,
        Body::Apart(name) => {
            let found = engine.get(Family::Values, &blob_key(&key, &name));
            found.map_err(|error| damaged(error.to_string()))?.ok_or_else(|| missing_value(&key))?
        }
    };
    if !matches_content(&stored.header.content, &body) {
        return Err(damaged("the value is corrupt".to_owned()));
    }
    Ok(Some((key, Entry { header: stored.header, body: Some(body) })))
}

/// Finds the first position after `damaged` where a scan can start. The engine cannot tell where a
/// damaged block ends, so this spells the position out byte by byte.
fn first_readable(damaged: &[u8], is_readable: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let works = |position: &[u8]| position > damaged && is_readable(position);
    // Appends the lowest byte after which something is readable.
    let extend = |stem: &[u8]| {
        let mut longer = (0..=LAST_BYTE).map(|byte| [stem, &[byte]].concat());
        longer.find(|longer| works(&[&longer[..], &[LAST_BYTE]].concat()))
    };
    // Start from the longest stem, so as not to jump over sound keys to other damage.
    let mut stems = (0..=damaged.len()).rev().filter_map(|length| damaged.get(..length));
    let mut position = stems.find_map(extend)?;
    while !works(&position) {
        if position.len() > KEY_BYTES_MAX {
            position.push(LAST_BYTE);
            break;
        }
        position = extend(&position)?;
    }
    Some(position)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::engine::Changes;
    use crate::store::tests::START;
    use crate::store::verify::tests::{filled, stored};

    #[test]
    fn reading_resumes_right_after_each_damaged_range() {
        let damaged = [&b"k/0100"[..]..=b"k/0237", b"k/0300"..=b"k/9"];
        let is_readable = |key: &[u8]| !damaged.iter().any(|range| range.contains(&key));
        assert_eq!(first_readable(b"k/0100", is_readable).unwrap(), b"k/0237\0");
        assert_eq!(first_readable(b"k/0300", is_readable).unwrap(), b"k/9\0");
        assert_eq!(first_readable(b"k", |_| false), None);
    }

    #[tokio::test]
    async fn damaged_records_are_reported_and_the_others_are_read() {
        let (engine, _) = filled().await;
        let wrong = Stored { body: Body::Inline("smalL".into()), ..stored(&engine, "often") };
        let lost = Stored { body: Body::Apart([0; 32]), ..stored(&engine, "large") };
        let mut changes = Changes::default();
        changes.put(Family::Records, b"a", b"?");
        changes.put(Family::Records, b"large", &lost.encode());
        changes.put(Family::Records, b"often", &wrong.encode());
        engine.commit(&changes).unwrap();
        let (mut read, mut damaged) = (Vec::new(), Vec::new());
        let now = Timestamp::saturating(START + 60_000_000);
        visit_values(engine.as_ref(), &Prefix::parse("").unwrap(), now, |value| {
            match value {
                Ok((key, _)) => read.push(key.to_string()),
                Err(StorageError::Damaged { key, .. }) => damaged.push(key),
                Err(other) => panic!("{other}"),
            }
            ControlFlow::Continue(())
        });
        assert_eq!(read, ["expires", "lost", "once"]);
        assert_eq!(damaged, ["a", "large", "often"]);
    }
}
