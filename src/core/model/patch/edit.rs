//! In-place edits of valid, trimmed JSON text. Bytes outside the edit are preserved, including
//! whitespace.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use serde_json::Value;

use super::{Allowance, PatchError, Pointer};
use crate::model::json::{Cursor, decoded};

/// An object member or an array element.
struct Part<'a> {
    /// The unescaped member name. Empty for an array element.
    name: Cow<'a, str>,
    /// The offset of the name or, in an array, of the value.
    start: usize,
    value: Range<usize>,
}

pub(super) fn slice(text: &str, range: Range<usize>) -> &str {
    text.get(range).unwrap_or_default()
}

/// Iterates over the object or array that starts at offset `at`.
fn parts(text: &str, at: usize) -> impl Iterator<Item = Part<'_>> {
    let mut parts = Parts::new(text, at);
    std::iter::from_fn(move || {
        let mut part = parts.next_start()?;
        part.value.end = parts.skip_value();
        Some(part)
    })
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
        let name = decoded(if *end == b'}' { cursor.name() } else { "" });
        // This skips the whitespace, which is not part of the value.
        cursor.peek();
        Some(Part { name, start, value: cursor.at..cursor.at })
    }

    /// Moves past that value, and returns its end.
    fn skip_value(&mut self) -> usize {
        self.cursor.skip(&[]);
        self.cursor.at
    }
}

/// Follows a path from the value that starts at offset `at`. Only the end of the last level is
/// looked for, so the text is read once at any depth.
fn descend_from<'a>(text: &'a str, at: usize, path: &[String]) -> Option<Part<'a>> {
    let (mut at, mut found) = (at, None);
    for segment in path {
        let wanted = match text.as_bytes().get(at)? {
            b'{' => None,
            b'[' => Some(index(segment)?),
            _ => return None,
        };
        let mut parts = Parts::new(text, at);
        for position in 0.. {
            let part = parts.next_start()?;
            if wanted.map_or(part.name == *segment, |wanted| wanted == position) {
                at = part.value.start;
                found = Some((part, parts));
                break;
            }
            parts.skip_value();
        }
    }
    let (mut part, mut parts) = found?;
    part.value.end = parts.skip_value();
    Some(part)
}

/// Parses an array index. RFC 6901 forbids signs and leading zeros.
fn index(segment: &str) -> Option<usize> {
    segment.parse().ok().filter(|index: &usize| index.to_string() == segment)
}

fn descend<'a>(text: &'a str, path: &[String]) -> Option<Part<'a>> {
    if path.is_empty() {
        return Some(Part { name: Cow::default(), start: 0, value: 0..text.len() });
    }
    descend_from(text, 0, path)
}

fn existing<'a>(text: &'a str, at: &Pointer) -> Result<Part<'a>, String> {
    descend(text, at.segments()).ok_or_else(|| format!("there is nothing at `{at}`"))
}

/// Returns the byte range of the value that `at` points to.
pub(super) fn find(text: &str, at: &Pointer) -> Result<Range<usize>, String> {
    Ok(existing(text, at)?.value)
}

/// Sets an object member, or inserts an array element.
pub(super) fn add(text: &mut String, to: &Pointer, value: &str) -> Result<(), String> {
    let Some((segment, path)) = to.segments().split_last() else {
        value.clone_into(text);
        return Ok(());
    };
    let parent =
        descend(text, path).ok_or_else(|| format!("the parent of `{to}` does not exist"))?.value;
    let end = slice(text, 0..parent.end - 1).trim_end().len();
    let comma = if end == parent.start + 1 { "" } else { "," };
    let appends = || segment == "-" || index(segment) == Some(parts(text, parent.start).count());
    let child = descend_from(text, parent.start, std::slice::from_ref(segment));
    let (range, new) = match (text.as_bytes().get(parent.start), child) {
        (Some(b'{'), Some(member)) => (member.value, value.to_owned()),
        (Some(b'{'), None) => (end..end, format!("{comma}{}:{value}", Value::from(&**segment))),
        (Some(b'['), Some(next)) => (next.start..next.start, format!("{value},")),
        (Some(b'['), None) if appends() => (end..end, format!("{comma}{value}")),
        (Some(b'['), None) => return Err(format!("`{to}` is not a valid index for this array")),
        _ => return Err(format!("the parent of `{to}` is not an object or an array")),
    };
    text.replace_range(range, &new);
    Ok(())
}

/// Removes a member or element together with one adjacent comma.
pub(super) fn remove(text: &mut String, at: &Pointer) -> Result<(), String> {
    if at.segments().is_empty() {
        return Err("a patch cannot remove the whole value; use DELETE instead".to_owned());
    }
    let part = existing(text, at)?;
    let mut range = part.start..part.value.end;
    if let Some(after) = slice(text, range.end..text.len()).trim_start().strip_prefix(',') {
        range.end = text.len() - after.trim_start().len();
    } else if let Some(before) = slice(text, 0..range.start).trim_end().strip_suffix(',') {
        range.start = before.trim_end().len();
    }
    text.replace_range(range, "");
    Ok(())
}

/// Applies a merge patch (RFC 7396, section 2) in a single pass over `text`.
pub(super) fn merge(
    text: &str,
    patch: &str,
    allowance: &mut Allowance,
) -> Result<String, PatchError> {
    allowance.charge_work(0, text.len().saturating_add(patch.len()))?;
    if !patch.starts_with('{') {
        return Ok(patch.to_owned());
    }
    let text = if text.starts_with('{') { text } else { "{}" };
    let mut changes: HashMap<_, _> =
        parts(patch, 0).map(|part| (part.name, slice(patch, part.value))).collect();
    let mut out = String::with_capacity(text.len());
    out.push('{');
    // The separator is held back until another member follows, to avoid a trailing comma.
    let mut separator = None;
    let mut end = 1;
    let mut is_empty = true;
    for part in parts(text, 0) {
        separator.get_or_insert(slice(text, end..part.start));
        end = part.value.end;
        let old = slice(text, part.value.clone());
        let value = match changes.remove(&part.name) {
            Some("null") => continue,
            Some(change) => Cow::Owned(merge(old, change, allowance)?),
            None => Cow::Borrowed(old),
        };
        out.extend(separator.take());
        out.extend([slice(text, part.start..part.value.start), &value]);
        is_empty = false;
    }
    if is_empty {
        out.extend(separator);
    }
    // The remaining changes are new members. Append them in patch order.
    for Part { name, .. } in parts(patch, 0) {
        if let Some(value) = changes.remove(&name).filter(|value| *value != "null") {
            let comma = if std::mem::take(&mut is_empty) { "" } else { "," };
            let name = Value::from(name).to_string();
            out.extend([comma, &name, ":", &merge("null", value, allowance)?]);
        }
    }
    Ok(out + slice(text, end..text.len()))
}
