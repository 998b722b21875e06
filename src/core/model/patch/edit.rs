//! In-place edits of valid, trimmed JSON text. Bytes outside the edit are preserved, including
//! whitespace.

use std::borrow::Cow;
use std::ops::Range;

use serde_json::Value;

use super::{Allowance, PatchError, Pointer};
use crate::model::json::{Cursor, Members, characters, decoded, long_containers};

/// An object member or an array element.
struct Part<'a> {
    /// The member name as it is written, with its quotes. Empty for an array element.
    name: &'a str,
    /// The offset of the name or, in an array, of the value.
    start: usize,
    value: Range<usize>,
}

pub(super) fn slice(text: &str, range: Range<usize>) -> &str {
    text.get(range).unwrap_or_default()
}

/// A position within an object or an array.
struct Parts<'a> {
    cursor: Cursor<'a>,
    end: u8,
}

impl<'a> Parts<'a> {
    fn new(text: &'a str, at: usize) -> Self {
        let mut cursor = Cursor::new(text);
        cursor.at = at;
        let end = if cursor.peek() == b'{' { b'}' } else { b']' };
        cursor.at += 1;
        Self { cursor, end }
    }

    /// Moves to the value of the next part, whose range stays empty.
    fn next_start(&mut self) -> Option<Part<'a>> {
        let Self { cursor, end } = self;
        if !cursor.more(*end) {
            return None;
        }
        let start = cursor.at;
        let name = if *end == b'}' { cursor.name() } else { "" };
        // This skips the whitespace, which is not part of the value.
        cursor.peek();
        Some(Part { name, start, value: cursor.at..cursor.at })
    }

    /// Moves past that value, and returns its end.
    fn skip_value(&mut self) -> usize {
        self.cursor.skip(&[]);
        self.cursor.at
    }

    /// Moves to the value that `segment` names. If there is none, moves past the end and returns
    /// the number of parts.
    fn seek(&mut self, segment: &str) -> Result<Part<'a>, usize> {
        let wanted = index(segment);
        let mut count = 0;
        while let Some(part) = self.next_start() {
            let is_wanted = match self.end {
                b'}' => characters(part.name).eq(segment.chars()),
                _ => wanted == Some(count),
            };
            if is_wanted {
                return Ok(part);
            }
            self.skip_value();
            count += 1;
        }
        Err(count)
    }
}

/// Enters the value that starts at offset `at`, if it is an object or an array.
fn enter(text: &str, at: usize) -> Option<Parts<'_>> {
    matches!(text.as_bytes().get(at), Some(b'{' | b'[')).then(|| Parts::new(text, at))
}

/// Returns the offset of the value at `path`. It looks for no end, so the text is read once at any
/// depth.
fn descend(text: &str, path: &[Cow<'_, str>]) -> Option<usize> {
    path.iter().try_fold(0, |at, segment| Some(enter(text, at)?.seek(segment).ok()?.value.start))
}

/// Parses an array index. RFC 6901 forbids signs and leading zeros.
fn index(segment: &str) -> Option<usize> {
    segment.parse().ok().filter(|index: &usize| index.to_string() == segment)
}

fn existing<'a>(text: &'a str, at: &Pointer) -> Result<Part<'a>, String> {
    let segments = at.segments();
    let Some((segment, path)) = segments.split_last() else {
        return Ok(Part { name: "", start: 0, value: 0..text.len() });
    };
    let found = || {
        let mut parts = enter(text, descend(text, path)?)?;
        let mut part = parts.seek(segment).ok()?;
        part.value.end = parts.skip_value();
        Some(part)
    };
    found().ok_or_else(|| format!("there is nothing at `{at}`"))
}

/// Returns the byte range of the value that `at` points to.
pub(super) fn find(text: &str, at: &Pointer) -> Result<Range<usize>, String> {
    Ok(existing(text, at)?.value)
}

/// Sets an object member, or inserts an array element.
pub(super) fn add(text: &mut String, to: &Pointer, value: &str) -> Result<(), String> {
    let segments = to.segments();
    let Some((segment, path)) = segments.split_last() else {
        value.clone_into(text);
        return Ok(());
    };
    let parent =
        descend(text, path).ok_or_else(|| format!("the parent of `{to}` does not exist"))?;
    let mut parts = enter(text, parent)
        .ok_or_else(|| format!("the parent of `{to}` is not an object or an array"))?;
    let is_object = parts.end == b'}';
    let (range, new) = match parts.seek(segment) {
        Ok(member) if is_object => (member.value.start..parts.skip_value(), value.to_owned()),
        Ok(next) => (next.start..next.start, format!("{value},")),
        Err(count) => {
            let end = slice(text, 0..parts.cursor.at - 1).trim_end().len();
            let comma = if count == 0 { "" } else { "," };
            if is_object {
                (end..end, format!("{comma}{}:{value}", Value::from(&**segment)))
            } else if segment == "-" || index(segment) == Some(count) {
                (end..end, format!("{comma}{value}"))
            } else {
                return Err(format!("`{to}` is not a valid index for this array"));
            }
        }
    };
    text.replace_range(range, &new);
    Ok(())
}

/// Removes a member or element together with one adjacent comma, and returns its value.
pub(super) fn remove(text: &mut String, at: &Pointer) -> Result<String, String> {
    if at.is_root() {
        return Err("a patch cannot remove the whole value; use DELETE instead".to_owned());
    }
    let part = existing(text, at)?;
    let mut range = part.start..part.value.end;
    if let Some(after) = slice(text, range.end..text.len()).trim_start().strip_prefix(',') {
        range.end = text.len() - after.trim_start().len();
    } else if let Some(before) = slice(text, 0..range.start).trim_end().strip_suffix(',') {
        range.start = before.trim_end().len();
    }
    let value = slice(text, part.value).to_owned();
    text.replace_range(range, "");
    Ok(value)
}

/// A value within a document whose large containers are indexed. Without the index, a merge would
/// read a value again for each level above it.
#[derive(Clone)]
struct Indexed<'a> {
    text: &'a str,
    long: &'a [Range<u32>],
    range: Range<usize>,
}

impl<'a> Indexed<'a> {
    fn whole(text: &'a str, long: &'a [Range<u32>]) -> Self {
        Self { text, long, range: 0..text.len() }
    }

    fn at(&self, range: Range<usize>) -> Self {
        Self { range, ..*self }
    }

    fn as_str(&self) -> &'a str {
        slice(self.text, self.range.clone())
    }

    /// Iterates over an object or an array.
    fn parts(&self) -> impl Iterator<Item = Part<'a>> {
        let mut parts = Parts::new(self.text, self.range.start);
        std::iter::from_fn(move || {
            let mut part = parts.next_start()?;
            parts.cursor.skip(self.long);
            part.value.end = parts.cursor.at;
            Some(part)
        })
    }
}

/// Applies a merge patch (RFC 7396, section 2).
pub(super) fn merge(
    text: &str,
    patch: &str,
    allowance: &mut Allowance,
) -> Result<String, PatchError> {
    // The indexes must not be built for a patch that is too much work.
    allowance.clone().charge_work(0, text.len().saturating_add(patch.len()))?;
    let long = (long_containers(text), long_containers(patch));
    let (old, patch) = (Indexed::whole(text, &long.0), Indexed::whole(patch, &long.1));
    let mut out = String::with_capacity(text.len());
    merge_into(&mut out, old, &patch, allowance)?;
    Ok(out)
}

fn merge_into(
    out: &mut String,
    old: Indexed<'_>,
    patch: &Indexed<'_>,
    allowance: &mut Allowance,
) -> Result<(), PatchError> {
    allowance.charge_work(0, old.range.len().saturating_add(patch.range.len()))?;
    if !patch.as_str().starts_with('{') {
        out.push_str(patch.as_str());
        return Ok(());
    }
    let old = if old.as_str().starts_with('{') { old } else { Indexed::whole("{}", &[]) };
    let text = old.text;
    let mut changes = Members::of(patch.text, patch.long, patch.range.start);
    let mut take_change = |name| changes.take(name).map(|range| patch.at(range));
    out.push('{');
    // The separator is held back until another member follows, to avoid a trailing comma.
    let mut separator = None;
    let mut end = old.range.start + 1;
    let mut is_empty = true;
    for part in old.parts() {
        separator.get_or_insert(slice(text, end..part.start));
        end = part.value.end;
        let change = take_change(part.name);
        if change.as_ref().is_some_and(|change| change.as_str() == "null") {
            continue;
        }
        out.extend(separator.take());
        out.push_str(slice(text, part.start..part.value.start));
        match change {
            Some(change) => merge_into(out, old.at(part.value), &change, allowance)?,
            None => out.push_str(slice(text, part.value)),
        }
        is_empty = false;
    }
    if is_empty {
        out.extend(separator);
    }
    // The remaining changes are new members. Append them in patch order.
    for Part { name, .. } in patch.parts() {
        if let Some(change) = take_change(name).filter(|change| change.as_str() != "null") {
            let comma = if std::mem::take(&mut is_empty) { "" } else { "," };
            out.extend([comma, &Value::from(decoded(name)).to_string(), ":"]);
            merge_into(out, Indexed::whole("null", &[]), &change, allowance)?;
        }
    }
    out.push_str(slice(text, end..old.range.end));
    Ok(())
}
