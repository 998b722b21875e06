//! Changes of a JSON value: merge patches (RFC 7396), and JSON patches (RFC 6902) with one more
//! operation, `increment`.
//!
//! A patch edits the text of the value. What it does not touch stays byte for byte, numbers of any
//! size included; no crate does that, since all read the text into a tree, and numbers into floats.
//! Must not know where values come from.

mod edit;
mod pointer;
#[cfg(test)]
mod tests;

use num_bigint::BigInt;
use serde::Serialize;

use super::json::{self, Text};
use edit::{add, find, merge, remove, slice};
pub use pointer::Pointer;

/// The longest integer, in digits, that [`PatchOperation::Increment`] reads or writes.
const DIGITS_MAX: usize = 1000;

/// What patches may cost. A few lines can double a value again and again, and others walk through
/// it thousands of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// How long the value may become, in bytes, at any step.
    pub value_bytes_max: usize,
    /// How many bytes of text all steps may walk through together: some hundred MiB take a second.
    pub work_bytes: usize,
}

/// A change of a JSON value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Patch {
    /// A merge patch: an object whose members take the place of those of the value, `null` removes
    /// one. Anything else takes the place of the whole value.
    Merge(Text),
    /// The operations of a JSON patch, done in order.
    Operations(Vec<PatchOperation>),
}

/// An operation of a JSON patch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum PatchOperation {
    /// Adds a member or an item, or replaces a member.
    Add(Pointer, Text),
    /// Removes what is there.
    Remove(Pointer),
    /// Replaces what is there.
    Replace(Pointer, Text),
    /// Removes what is at the first place, and adds it at the second.
    Move(Pointer, Pointer),
    /// Adds what is at the first place at the second.
    Copy(Pointer, Pointer),
    /// Goes on only if an equal value is there.
    Test(Pointer, Text),
    /// Adds to an integer; one that is not there counts as zero.
    Increment(Pointer, Text),
}

/// Why a patch was not applied. The number is that of the operation, or zero for a merge patch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The value is no JSON.
    #[error("the value is no JSON")]
    NotJson,
    /// The value that a `test` names is not there.
    #[error("the test does not hold")]
    Test(usize),
    /// It does not fit the value.
    #[error("{1}")]
    Misfit(usize, String),
    /// The value would become longer than [`Allowance::value_bytes_max`].
    #[error("the value would become too large")]
    TooLarge,
    /// It would take more than [`Allowance::work_bytes`].
    #[error("the patch has too many steps for so large a value; split it")]
    TooMuchWork(usize),
}

impl Allowance {
    /// Takes one step through `bytes` of text from what is left.
    fn charge(&mut self, at: usize, bytes: usize) -> Result<(), PatchError> {
        if bytes > self.value_bytes_max {
            return Err(PatchError::TooLarge);
        }
        let left = self.work_bytes.checked_sub(bytes);
        self.work_bytes = left.ok_or(PatchError::TooMuchWork(at))?;
        Ok(())
    }
}

impl Patch {
    /// Whether it has a `test`, which is a condition.
    #[must_use]
    pub fn has_test(&self) -> bool {
        match self {
            Self::Merge(_) => false,
            Self::Operations(all) => all.iter().any(|one| matches!(one, PatchOperation::Test(..))),
        }
    }

    /// The patched text of `value`; where there is none, that of an empty object. Takes what it
    /// costs from `allowance`.
    ///
    /// # Errors
    /// Why it cannot be applied; nothing of it is then.
    pub fn apply(
        &self,
        value: Option<&[u8]>,
        allowance: &mut Allowance,
    ) -> Result<String, PatchError> {
        let old = std::str::from_utf8(value.unwrap_or(b"{}")).map_err(|_| PatchError::NotJson)?;
        // what is there already may be longer than the limit is now
        let work_bytes = allowance.work_bytes.checked_sub(old.len());
        allowance.work_bytes = work_bytes.ok_or(PatchError::TooMuchWork(0))?;
        json::check(old.as_bytes()).map_err(|_| PatchError::NotJson)?;
        let mut text = old.trim().to_owned();
        let last = match self {
            Self::Merge(patch) => {
                text = merge(&text, patch.as_str(), allowance)?;
                0
            }
            Self::Operations(operations) => {
                let absent = value.is_none();
                for (at, operation) in operations.iter().enumerate() {
                    match operation.apply(&mut text, absent) {
                        Ok(true) => {}
                        Ok(false) => return Err(PatchError::Test(at)),
                        Err(misfit) => return Err(PatchError::Misfit(at, misfit)),
                    }
                    allowance.charge(at, text.len())?;
                }
                operations.len().saturating_sub(1)
            }
        };
        allowance.charge(last, text.len())?;
        json::check(text.as_bytes()).map_err(|problem| {
            let problem = format!("the patched value would be no valid JSON: {problem}");
            PatchError::Misfit(last, problem)
        })?;
        Ok(text)
    }
}

impl PatchOperation {
    /// Applies it to `text`; `false` for a `test` that does not hold. `absent`: the value is there
    /// for the sake of this patch alone.
    fn apply(&self, text: &mut String, absent: bool) -> Result<bool, String> {
        match self {
            Self::Add(to, value) => add(text, to, value.as_str())?,
            Self::Remove(at) => remove(text, at)?,
            Self::Replace(at, value) => text.replace_range(find(text, at)?, value.as_str()),
            Self::Move(from, to) => {
                if to.is_below(from) {
                    return Err(format!("`{from}` cannot move into itself"));
                }
                let value = slice(text, find(text, from)?).to_owned();
                if from != to {
                    remove(text, from)?;
                    add(text, to, &value)?;
                }
            }
            Self::Copy(from, to) => {
                let value = slice(text, find(text, from)?).to_owned();
                add(text, to, &value)?;
            }
            Self::Test(at, value) => {
                let there = find(text, at).map(|range| slice(text, range));
                return Ok(there.is_ok_and(|there| value.equals(there.as_bytes())));
            }
            Self::Increment(at, by) => increment(text, at, by.as_str(), absent)?,
        }
        Ok(true)
    }
}

fn increment(text: &mut String, at: &Pointer, by: &str, absent: bool) -> Result<(), String> {
    let added = integer(by, "`by`")?;
    let is_new_counter = absent && at.segments().is_empty() && text == "{}";
    let existing = find(text, at).ok().filter(|_| !is_new_counter);
    let Some(range) = existing else { return add(text, at, by) };
    let place = if at.segments().is_empty() { "the value".to_owned() } else { format!("`{at}`") };
    let old = integer(slice(text, range.clone()), &place)?;
    let sum = (old + added).to_string();
    if sum.len() > DIGITS_MAX {
        return Err(format!("{place} would have more than {DIGITS_MAX} digits"));
    }
    text.replace_range(range, &sum);
    Ok(())
}

/// An integer without fraction and exponent.
fn integer(text: &str, name: &str) -> Result<BigInt, String> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let is_plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let parsed = if is_plain && digits.len() <= DIGITS_MAX { text.parse().ok() } else { None };
    parsed.ok_or_else(|| {
        format!("{name} is not an integer (up to {DIGITS_MAX} digits, no fraction or exponent)")
    })
}
