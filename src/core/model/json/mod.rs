//! Strict JSON validation, exact comparison and the three-way merge.
//!
//! `serde_json` checks the syntax. A second pass rejects duplicate members and excessive nesting.
//! Numbers are compared as exact decimals, because rounding could let a compare-and-swap succeed on
//! the wrong value.
//!
//! Everything works directly on the text. A tree would need many times the memory, and
//! `serde_json::Value` mistakes certain objects for numbers. Comparison takes linear time unless
//! two objects list their members in different orders and have to be sorted.

mod merge;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

pub use merge::{Conflict, merge_three_way};

/// Arrays and objects of at least this size are indexed so they can be skipped without a scan.
const LONG_BYTES_MIN: usize = 256;

/// The maximum nesting depth of arrays and objects.
pub const DEPTH_MAX: usize = 128;

/// Checks that `bytes` is a single JSON value with no duplicate members and at most [`DEPTH_MAX`]
/// levels of nesting.
///
/// # Errors
/// Returns the first violation. Syntax errors include their position.
pub fn check(bytes: &[u8]) -> Result<(), serde_json::Error> {
    checked(bytes).map(drop)
}

/// Returns the value in `bytes`, without the whitespace around it, if it passes [`check`].
///
/// # Errors
/// See [`check`].
pub fn checked(bytes: &[u8]) -> Result<&RawValue, serde_json::Error> {
    parse(bytes, Names::Unique)
}

/// Like [`check`], but for a document that kvs only passes on. Its names may repeat, which RFC 8259
/// allows, and which people use for comments.
///
/// # Errors
/// See [`check`].
pub fn check_document(bytes: &[u8]) -> Result<(), serde_json::Error> {
    parse(bytes, Names::Any).map(drop)
}

/// Completes a sentence about a text that has failed [`check`], such as "the patch ...".
pub fn verdict(error: &serde_json::Error) -> String {
    if error.is_data() {
        return format!("is valid JSON, but kvs cannot use it here: {error}");
    }
    // These two messages do not say what the parser has found instead.
    let is_vague =
        ["expected value", "key must be"].iter().any(|it| error.to_string().starts_with(it));
    let hint = " (JSON has no comments, trailing commas, NaN, unquoted words or no-break spaces)";
    format!("is not valid JSON: {error}{}", if is_vague { hint } else { "" })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Names {
    Unique,
    Any,
}

fn parse(bytes: &[u8], rule: Names) -> Result<&RawValue, serde_json::Error> {
    if u32::try_from(bytes.len()).is_err() {
        return Err(serde_json::Error::custom("longer than 4 GiB"));
    }
    let raw: &RawValue = serde_json::from_slice(bytes)?;
    check_structure(raw.get(), DEPTH_MAX, rule).map(|()| raw)
}

/// Whether valid JSON stays within [`DEPTH_MAX`] when embedded `levels` deep in another document.
pub fn fits_into(text: &str, levels: usize) -> bool {
    check_structure(text, DEPTH_MAX.saturating_sub(levels), Names::Unique).is_ok()
}

/// Iterates over the member names in valid JSON. Yields nothing unless it is an object.
pub fn member_names(text: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let mut cursor = Cursor::new(text);
    let is_object = cursor.take(b'{');
    std::iter::from_fn(move || {
        if !is_object || !cursor.more(b'}') {
            return None;
        }
        let name = decoded(cursor.name());
        cursor.skip(&[]);
        Some(name)
    })
}

/// JSON that has passed [`check`]. `==` compares bytes; use [`Text::equals`] to compare values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Bytes")]
pub struct Text(Bytes);

impl TryFrom<Bytes> for Text {
    type Error = serde_json::Error;
    fn try_from(bytes: Bytes) -> Result<Self, Self::Error> {
        Self::new(bytes)
    }
}

impl Text {
    /// Validates `bytes`.
    ///
    /// # Errors
    /// See [`check`].
    pub fn new(bytes: Bytes) -> Result<Self, serde_json::Error> {
        check(&bytes)?;
        Ok(Self(bytes))
    }

    /// Wraps a value taken from a document that has already passed [`check`]. Comparisons are
    /// meaningless for any other input.
    pub fn of_checked(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// The text without surrounding whitespace.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default().trim()
    }

    /// Whether `bytes` is valid JSON for the same value, ignoring member order and string escaping.
    /// Numbers are compared exactly: `1`, `1.0` and `1e0` are equal, but two integers that round to
    /// the same float are not.
    pub fn equals(&self, bytes: &[u8]) -> bool {
        // Fast path: the bytes are usually identical.
        self.0 == bytes
            || (check(bytes).is_ok()
                && match (std::str::from_utf8(&self.0), std::str::from_utf8(bytes)) {
                    (Ok(a), Ok(b)) => {
                        let long = (&*long_containers(a), &*long_containers(b));
                        equal(&mut Cursor::new(a), &mut Cursor::new(b), long)
                    }
                    _ => false,
                })
    }
}

#[cfg(test)]
thread_local! {
    /// How many tokens this thread has skipped, which tests take for the work done.
    pub(super) static SKIPPED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
    /// The same for the bytes of strings that it has decoded or compared.
    static READ: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// A cursor over syntactically valid JSON. On invalid input the results are meaningless, but every
/// method still terminates and stays in bounds.
#[derive(Clone)]
pub(super) struct Cursor<'a> {
    text: &'a str,
    pub(super) at: usize,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, at: 0 }
    }

    /// Skips whitespace and returns the next byte, or zero at the end.
    pub(super) fn peek(&mut self) -> u8 {
        let rest = self.text.as_bytes().get(self.at..).unwrap_or_default();
        let space = rest.iter().position(|b| !matches!(b, b' ' | b'\t' | b'\r' | b'\n'));
        self.at += space.unwrap_or(rest.len());
        self.text.as_bytes().get(self.at).copied().unwrap_or_default()
    }

    /// Consumes `byte` if it comes next.
    fn take(&mut self, byte: u8) -> bool {
        let there = self.peek() == byte;
        self.at += usize::from(there);
        there
    }

    /// Consumes a string, number or literal and returns its text.
    fn scalar(&mut self) -> &'a str {
        let quoted = self.peek() == b'"';
        let from = self.at;
        let rest = self.text.as_bytes().get(from..).unwrap_or_default();
        let length = if quoted {
            let mut escaped = false;
            let end = rest.iter().skip(1).position(|b| {
                let ends = *b == b'"' && !escaped;
                escaped = *b == b'\\' && !escaped;
                ends
            });
            end.map(|end| end + 2)
        } else {
            rest.iter().position(|b| b" \t\r\n,:]}".contains(b))
        };
        self.at += length.unwrap_or(rest.len()).max(1).min(rest.len());
        self.text.get(from..self.at).unwrap_or_default()
    }

    /// Consumes a member name and its colon. The returned name includes the quotes.
    pub(super) fn name(&mut self) -> &'a str {
        let name = self.scalar();
        self.take(b':');
        name
    }

    /// Consumes a comma or the closing `end`, and returns whether another item follows.
    pub(super) fn more(&mut self, end: u8) -> bool {
        self.take(b',');
        !self.take(end) && self.peek() != 0
    }

    /// Skips a value, using the sorted index `long` to jump over large containers.
    pub(super) fn skip(&mut self, long: &[Range<u32>]) {
        let mut depth = 0_usize;
        loop {
            #[cfg(test)]
            SKIPPED.set(SKIPPED.get() + 1);
            let next = self.peek();
            if matches!(next, b'[' | b'{')
                && let Ok(at) = long.binary_search_by_key(&offset(self.at), |known| known.start)
                && let Some(known) = long.get(at)
            {
                self.at = known.end as usize;
                if depth == 0 {
                    return;
                }
                continue;
            }
            match next {
                0 => return,
                b'[' | b'{' => {
                    depth += 1;
                    self.at += 1;
                }
                b']' | b'}' => {
                    depth = depth.saturating_sub(1);
                    self.at += 1;
                }
                b',' | b':' => {
                    self.at += 1;
                    continue;
                }
                _ => drop(self.scalar()),
            }
            if depth == 0 {
                return;
            }
        }
    }

    /// Like [`Self::name`], but returns the byte range.
    fn name_position(&mut self) -> Range<u32> {
        let from = self.at;
        let length = self.name().len();
        offset(from)..offset(from + length)
    }

    fn slice(&self, position: &Range<u32>) -> &'a str {
        self.text.get(position.start as usize..position.end as usize).unwrap_or_default()
    }

    /// Repeated names stay in their order, because it decides which value a reader gets.
    fn sort(&self, names: &mut [Range<u32>]) {
        names.sort_unstable_by(|a, b| {
            compare_names(self.slice(a), self.slice(b)).then(a.start.cmp(&b.start))
        });
    }

    /// Rejects duplicate member names.
    fn check_names(
        &self,
        names: &mut [Range<u32>],
        has_escapes: bool,
    ) -> Result<(), serde_json::Error> {
        // Without escapes, most pairs of names can be told apart by their lengths.
        let compare = |a: &Range<u32>, b: &Range<u32>| {
            if has_escapes {
                return compare_names(self.slice(a), self.slice(b));
            }
            a.len().cmp(&b.len()).then_with(|| self.slice(a).cmp(self.slice(b)))
        };
        names.sort_unstable_by(compare);
        match names.iter().zip(names.iter().skip(1)).find(|(a, b)| compare(a, b).is_eq()) {
            Some((twice, _)) => {
                let name = super::shown(&decoded(self.slice(twice)));
                Err(serde_json::Error::custom(format_args!(
                    "the duplicate member `{name}` makes it ambiguous"
                )))
            }
            None => Ok(()),
        }
    }

    /// Consumes the rest of an object and returns its member names in sorted order.
    fn members(&mut self, ends: &[Range<u32>]) -> Vec<Range<u32>> {
        let mut names = Vec::new();
        while self.more(b'}') {
            names.push(self.name_position());
            self.skip(ends);
        }
        self.sort(&mut names);
        names
    }
}

/// The members of an object, from which each can be taken once. A hash map would need ten times the
/// memory of the text.
pub(super) struct Members<'a> {
    cursor: Cursor<'a>,
    long: &'a [Range<u32>],
    sorted: Vec<Range<u32>>,
    is_taken: Vec<bool>,
}

impl<'a> Members<'a> {
    /// Lists the object at offset `at`. `long` has the [`long_containers`] of `text`.
    pub(super) fn of(text: &'a str, long: &'a [Range<u32>], at: usize) -> Self {
        let mut cursor = Cursor { text, at: at + 1 };
        let sorted = cursor.members(long);
        Self { cursor, long, is_taken: vec![false; sorted.len()], sorted }
    }

    fn repeats_a_name(&self) -> bool {
        let name = |position| self.cursor.slice(position);
        self.sorted.array_windows().any(|[a, b]| compare_names(name(a), name(b)).is_eq())
    }

    /// Finds the value of the member with this quoted `name`, unless it has been taken before.
    pub(super) fn take(&mut self, name: &str) -> Option<Range<usize>> {
        let Self { cursor, long, sorted, is_taken } = self;
        let found = sorted.binary_search_by(|it| compare_names(cursor.slice(it), name)).ok()?;
        if std::mem::replace(is_taken.get_mut(found)?, true) {
            return None;
        }
        cursor.at = sorted.get(found)?.end as usize;
        cursor.take(b':');
        cursor.peek();
        let from = cursor.at;
        cursor.skip(long);
        Some(from..cursor.at)
    }
}

/// Offsets are stored in 32 bits to save memory. [`check`] rejects larger documents.
fn offset(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX)
}

/// Indexes the large arrays and objects by start offset. Without the index, a container would be
/// rescanned once per enclosing level.
pub(super) fn long_containers(text: &str) -> Vec<Range<u32>> {
    let mut cursor = Cursor::new(text);
    let mut open = Vec::new();
    let mut found = Vec::new();
    loop {
        match cursor.peek() {
            0 => break,
            b'[' | b'{' => {
                open.push(cursor.at);
                cursor.at += 1;
            }
            b']' | b'}' => {
                cursor.at += 1;
                let from = open.pop().unwrap_or_default();
                if cursor.at - from >= LONG_BYTES_MIN {
                    found.push(offset(from)..offset(cursor.at));
                }
            }
            b',' | b':' => cursor.at += 1,
            _ => drop(cursor.scalar()),
        }
    }
    found.sort_unstable_by_key(|container| container.start);
    found
}

/// Checks the depth, member names and escapes of a text whose syntax is valid. Each list with values
/// runs this for every document, so it looks at most bytes only once.
fn check_structure(text: &str, depth_max: usize, rule: Names) -> Result<(), serde_json::Error> {
    let cursor = Cursor::new(text);
    // The member names of all open objects, and where those of each open container begin.
    let (mut names, mut open) = (Vec::new(), Vec::new());
    let (mut string, mut has_escapes) = (0..0, false);
    let mut bytes = text.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'"' => {
                let mut is_escaped = false;
                let end = loop {
                    match bytes.find(|(_, byte)| matches!(byte, b'"' | b'\\')) {
                        Some((_, b'\\')) => is_escaped = bytes.next().is_some(),
                        found => break found.map_or(text.len(), |(last, _)| last + 1),
                    }
                };
                string = offset(at)..offset(end);
                if is_escaped {
                    // This rejects unpaired surrogates such as `\ud800`.
                    serde_json::from_str::<String>(cursor.slice(&string))?;
                    has_escapes = true;
                }
            }
            b':' if rule == Names::Unique => names.push(string.clone()),
            b'[' | b'{' if open.len() < depth_max => open.push(names.len()),
            b'[' | b'{' => {
                return Err(serde_json::Error::custom(format!(
                    "nested more than {DEPTH_MAX} deep"
                )));
            }
            b']' | b'}' => {
                let first = open.pop().unwrap_or_default();
                cursor.check_names(names.get_mut(first..).unwrap_or_default(), has_escapes)?;
                names.truncate(first);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Strips the quotes and resolves escapes.
pub(super) fn decoded(quoted: &str) -> Cow<'_, str> {
    #[cfg(test)]
    READ.set(READ.get() + quoted.len());
    if quoted.contains('\\') {
        return Cow::Owned(serde_json::from_str(quoted).unwrap_or_default());
    }
    Cow::Borrowed(unquoted(quoted))
}

fn unquoted(quoted: &str) -> &str {
    quoted.strip_prefix('"').and_then(|inner| inner.strip_suffix('"')).unwrap_or(quoted)
}

/// Escapes a member name for a JSON pointer (RFC 6901).
pub(super) fn pointer_segment(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

/// Like [`decoded`], but only reads as far as the caller does.
pub(super) fn characters(quoted: &str) -> impl Iterator<Item = char> {
    let mut rest = unquoted(quoted).chars();
    let code_unit = |rest: &mut std::str::Chars<'_>| {
        let (digits, after) = rest.as_str().split_at_checked(4)?;
        *rest = after.chars();
        u16::from_str_radix(digits, 16).ok()
    };
    std::iter::from_fn(move || {
        #[cfg(test)]
        READ.set(READ.get() + 1);
        let next = rest.next()?;
        if next != '\\' {
            return Some(next);
        }
        Some(match rest.next()? {
            'b' => '\u{8}',
            'f' => '\u{c}',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'u' => {
                let first = code_unit(&mut rest)?;
                // The second escape of a surrogate pair is only read if it is needed.
                let second = std::iter::from_fn(|| rest.nth(1).and_then(|_| code_unit(&mut rest)));
                char::decode_utf16(std::iter::once(first).chain(second)).next()?.ok()?
            }
            itself => itself,
        })
    })
}

/// Orders two quoted names by their characters, and stops at the first difference. A sort may
/// compare one very long name with all the others, so decoding it would take quadratic time.
fn compare_names(a: &str, b: &str) -> Ordering {
    let (bytes_a, bytes_b) = (unquoted(a).as_bytes(), unquoted(b).as_bytes());
    let same = bytes_a.iter().zip(bytes_b).take_while(|(a, b)| a == b && **a != b'\\').count();
    #[cfg(test)]
    READ.set(READ.get() + same);
    match (bytes_a.get(same), bytes_b.get(same)) {
        (Some(b'\\'), _) | (_, Some(b'\\')) => characters(a).cmp(characters(b)),
        // UTF-8 sorts like the characters that it encodes.
        (next_a, next_b) => next_a.cmp(&next_b),
    }
}

/// The [`long_containers`] of both sides of a comparison.
type Long<'a> = (&'a [Range<u32>], &'a [Range<u32>]);

/// Compares and consumes two values. If they differ, the cursor positions are unspecified.
fn equal(a: &mut Cursor<'_>, b: &mut Cursor<'_>, long: Long<'_>) -> bool {
    let kind_a = a.peek();
    let kind_b = b.peek();
    let number = |kind: u8| kind == b'-' || kind.is_ascii_digit();
    match (kind_a, kind_b) {
        (b'[', b'[') => {
            a.at += 1;
            b.at += 1;
            loop {
                match (a.more(b']'), b.more(b']')) {
                    (true, true) if equal(a, b, long) => {}
                    (false, false) => return true,
                    _ => return false,
                }
            }
        }
        (b'{', b'{') => {
            a.at += 1;
            b.at += 1;
            equal_objects(a, b, long)
        }
        (b'"', b'"') => decoded(a.scalar()) == decoded(b.scalar()),
        _ if number(kind_a) && number(kind_b) => {
            let a = a.scalar();
            let b = b.scalar();
            a == b || normalize(a) == normalize(b)
        }
        _ => kind_a == kind_b && a.scalar() == b.scalar(),
    }
}

/// Compares two objects in lockstep while their member names match, then sorts the rest.
fn equal_objects(a: &mut Cursor<'_>, b: &mut Cursor<'_>, long: Long<'_>) -> bool {
    loop {
        match (a.more(b'}'), b.more(b'}')) {
            (true, true) => {}
            (more_a, more_b) => return more_a == more_b,
        }
        let from_a = a.at;
        let from_b = b.at;
        if decoded(a.name()) != decoded(b.name()) {
            a.at = from_a;
            b.at = from_b;
            break;
        }
        if !equal(a, b, long) {
            return false;
        }
    }
    let members_a = a.members(long.0);
    let members_b = b.members(long.1);
    let mut pairs = members_a.iter().zip(&members_b);
    members_a.len() == members_b.len()
        && pairs.all(|(at_a, at_b)| {
            let at = |name: &Range<u32>| name.start as usize;
            let mut a = Cursor { at: at(at_a), ..*a };
            let mut b = Cursor { at: at(at_b), ..*b };
            decoded(a.name()) == decoded(b.name()) && equal(&mut a, &mut b, long)
        })
}

/// Rewrites a JSON number as digits without leading or trailing zeros and an exponent, so that
/// equal numbers have equal text: `-1.50` becomes `-15e-1`.
fn normalize(number: &str) -> String {
    let (sign, number) = number.split_at(usize::from(number.starts_with('-')));
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = format!("{whole}{fraction}");
    let digits = all.trim_matches('0');
    if digits.is_empty() {
        return "0".to_owned();
    }
    // JSON allows exponents of any length. Clamping them keeps the arithmetic from overflowing.
    let limit = 1_i128 << 96;
    let overflow = if exponent.starts_with('-') { -limit } else { limit };
    let exponent = exponent.parse().unwrap_or(overflow).clamp(-limit, limit);
    let zeros = all.len() - all.trim_end_matches('0').len();
    format!("{sign}{digits}e{}", exponent + zeros as i128 - fraction.len() as i128)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn text(text: &str) -> Text {
        Text::new(Bytes::copy_from_slice(text.as_bytes())).expect(text)
    }

    fn equal_texts(a: &str, b: &str) -> bool {
        let there = text(a).equals(b.as_bytes());
        assert_eq!(there, text(b).equals(a.as_bytes()), "{a} {b}");
        there
    }

    #[test]
    fn numbers_are_compared_exactly() {
        for (a, b) in [
            ("1", "1.0"),
            ("1e2", "100"),
            ("-0", "0"),
            ("0.10", "1E-1"),
            ("12e-1", "1.2"),
            ("1E400", "10e399"),
        ] {
            assert!(equal_texts(a, b), "{a} {b}");
        }
        for (a, b) in [
            ("9007199254740993", "9007199254740992"),
            ("18446744073709551617", "18446744073709551616"),
            ("0.1", "0.10000000000000001"),
            ("1", "-1"),
            ("1", "\"1\""),
            ("1E400", "1E401"),
        ] {
            assert!(!equal_texts(a, b), "{a} {b}");
        }
    }

    #[test]
    fn objects_are_compared_without_order_and_arrays_with_it() {
        for (a, b) in [
            (r#"{"a":1,"b":[2]}"#, r#"{"b":[2.0],"a":1}"#),
            (
                r#"{"x":0,"a":1,"b":{"c":[],"d":{}}}"#,
                r#" { "x" : 0 , "b":{"d":{ },"c":[ ]},"a":1}"#,
            ),
            (r#"[{"a":1,"b":2},3]"#, r#"[{"b":2,"a":1},3]"#),
            (r#"{"\u0061":"\u00fc"}"#, r#"{"a":"ü"}"#),
            (r#""\"\\/""#, r#""\u0022\u005c\/""#),
            ("[true,false,null]", "[ true , false,null ]"),
        ] {
            assert!(equal_texts(a, b), "{a} {b}");
        }
        for (a, b) in [
            (r#"{"a":1}"#, r#"{"a":1,"b":null}"#),
            (r#"{"a":1,"b":2}"#, r#"{"b":1,"a":2}"#),
            (r#"{"a":1,"b":2}"#, r#"{"b":2,"c":1}"#),
            (r#"[{"a":1,"b":2},3]"#, r#"[{"b":2,"a":1},4]"#),
            ("[1,2]", "[2,1]"),
            ("[1]", "[1,1]"),
            ("[]", "{}"),
            ("[[]]", "[]"),
            ("null", "false"),
            (r#""a,b""#, r#""a""#),
            (r#""null""#, "null"),
        ] {
            assert!(!equal_texts(a, b), "{a} {b}");
        }
    }

    #[test]
    fn no_object_is_mistaken_for_a_number() {
        let object = r#"{"$serde_json::private::Number":"1"}"#;
        assert!(equal_texts(object, object));
        assert!(!equal_texts(object, "1") && !equal_texts(object, "\"1\""));
        let raw = r#"{"$serde_json::private::RawValue":"1"}"#;
        // serde_json refuses this one, so kvs treats it as text.
        assert!(check(raw.as_bytes()).is_err());
    }

    #[test]
    fn long_containers_in_another_order_are_compared_in_little_time() {
        let long = format!("[{}1]", "1,".repeat(100_000));
        let other = format!("[{}2]", "1,".repeat(100_000));
        let first =
            |inner: &str| format!("{}{inner}{}", r#"{"a":[0],"b":"#.repeat(120), "}".repeat(120));
        let last = |inner: &str| {
            format!("{}{inner}{}", r#"{"b":"#.repeat(120), r#","a":[0]}"#.repeat(120))
        };
        assert!(equal_texts(&first(&long), &last(&long)));
        assert!(!equal_texts(&first(&long), &last(&other)));
        // Without the index, these 120 levels would take 7,000 scans.
        let text = last(&long);
        let positions = long_containers(&text);
        assert_eq!(positions.len(), 121);
        let mut cursor = Cursor::new(&text);
        cursor.skip(&positions);
        assert_eq!(cursor.at, text.len());
    }

    #[test]
    fn a_long_name_is_not_read_again_for_each_other_name() {
        const MEMBERS: usize = 100;
        let other = text(r#"{"other":0}"#);
        for (escape, long) in
            ["", r"\n"].into_iter().flat_map(|it| [it; MEMBERS].into_iter().zip(0..))
        {
            // In one of these places, the long name is the sort's first pivot.
            let member = |at: usize| {
                let tail = if at == long { "x".repeat(10_000) } else { String::new() };
                format!(r#""{escape}{:03}{tail}":0"#, at * 37 % MEMBERS)
            };
            let object = format!("{{{}}}", (0..MEMBERS).map(member).collect::<Vec<_>>().join(","));
            READ.set(0);
            assert!(!other.equals(object.as_bytes()));
            assert!(READ.get() < 4 * object.len(), "{} bytes for place {long}", READ.get());
        }
    }

    #[test]
    fn unacceptable_json_equals_nothing() {
        for bad in [&b""[..], b"{", b"1 1", b"\xff", br#"{"a":1,"a":1}"#] {
            assert!(!text("1").equals(bad) && !text(r#"{"a":1}"#).equals(bad));
        }
    }

    #[test]
    fn duplicates_depth_and_rubbish_are_rejected() {
        assert!(check(br#"{"a":{"b":1},"c":{"b":2}}"#).is_ok());
        for number in ["18446744073709551617", "1E400", "-0.0e-0"] {
            assert!(check(number.as_bytes()).is_ok());
        }
        for twice in [r#"{"x":[{"b":1,"b":2}]}"#, r#"{"b":1,"a":{},"\u0062":2}"#] {
            let duplicate = check(twice.as_bytes()).expect_err("a duplicate");
            assert!(duplicate.to_string().contains("duplicate member `b`"), "{duplicate}");
        }
        let nested = |n: usize| format!("{}1{}", "[".repeat(n), "]".repeat(n));
        assert!(check(nested(128).as_bytes()).is_ok());
        for n in [129, 1_000_000] {
            let deep = check(nested(n).as_bytes()).expect_err("too deep").to_string();
            assert!(deep.contains("128 deep"), "{deep}");
        }
        for bad in ["", "{", "1 2", "nan", "{\"a\":1,}", "\"\\ud800\"", "{\"\\ud800\":1}", "01"] {
            assert!(check(bad.as_bytes()).is_err(), "{bad}");
        }
        assert!(check(b"\"\xff\"").is_err());
    }

    /// The reference representation of a JSON value.
    #[derive(Clone, Debug, PartialEq)]
    enum Tree {
        Word(&'static str),
        Number(i16),
        String(String),
        Array(Vec<Tree>),
        Object(BTreeMap<String, Tree>),
    }

    fn trees() -> impl Strategy<Value = Tree> {
        let leaf = prop_oneof![
            prop_oneof![Just("true"), Just("false"), Just("null")].prop_map(Tree::Word),
            any::<i16>().prop_map(Tree::Number),
            "[a\"\\\\\n,:{}\\[\\]ü]{0,3}".prop_map(Tree::String),
        ];
        leaf.prop_recursive(4, 24, 4, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Tree::Array),
                proptest::collection::btree_map("[ab\"\\\\]{0,2}", inner, 0..4)
                    .prop_map(Tree::Object),
            ]
        })
    }

    /// Serializes a tree. `other` varies the member order, number format and whitespace.
    fn write(tree: &Tree, other: bool) -> String {
        let space = if other { " \n" } else { "" };
        let string = |text: &String| serde_json::to_string(text).unwrap();
        let join = |items: Vec<String>| items.join(&format!("{space},{space}"));
        match tree {
            Tree::Word(word) => (*word).to_owned(),
            Tree::Number(number) if other => format!("{number}.0"),
            Tree::Number(number) => number.to_string(),
            Tree::String(text) => string(text),
            Tree::Array(items) => {
                let items = items.iter().map(|item| write(item, other)).collect();
                format!("[{space}{}{space}]", join(items))
            }
            Tree::Object(members) => {
                let member = |(name, value): (&String, &Tree)| {
                    format!("{}{space}:{space}{}", string(name), write(value, other))
                };
                let mut members: Vec<_> = members.iter().map(member).collect();
                if other {
                    members.reverse();
                }
                format!("{{{space}{}{space}}}", join(members))
            }
        }
    }

    /// A quoted name, with every kind of escape.
    const NAME: &str =
        r#""([abü\u{ffff}😀/]|\\["\\/bfnrt]|\\u(0061|000A|00fc|ffff)|\\ud83d\\uDE0[01]){0,3}""#;

    proptest! {
        #[test]
        fn names_are_ordered_like_their_decoded_text(a in NAME, b in NAME) {
            prop_assert_eq!(characters(&a).collect::<String>(), decoded(&a));
            prop_assert_eq!(compare_names(&a, &b), decoded(&a).cmp(&decoded(&b)));
        }

        #[test]
        fn texts_are_equal_exactly_when_their_trees_are(a in trees(), b in trees()) {
            prop_assert!(equal_texts(&write(&a, false), &write(&a, true)));
            prop_assert_eq!(equal_texts(&write(&a, false), &write(&b, true)), a == b);
        }
    }
}
