//! JSON Merge Patch (RFC 7396) and JSON Patch (RFC 6902), extended with an `increment` operation.
//!
//! Patches edit the text directly, so untouched parts are preserved byte for byte, including
//! numbers of any size. Existing crates can't offer that because they parse into a tree and convert
//! numbers to floats.

mod edit;
mod pointer;
#[cfg(test)]
mod tests;

use num_bigint::BigInt;
use serde::{Deserialize, Serialize};

use super::json::{self, Text};
use edit::{add, find, merge, remove, slice};
pub use pointer::Pointer;

/// The maximum number of digits that [`PatchOperation::Increment`] accepts or produces.
const DIGITS_MAX: usize = 1000;

/// Resource limits for patches. Without them, a short patch could double a value repeatedly or scan
/// it thousands of times.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowance {
    /// The maximum size of the value after any operation.
    pub value_bytes_max: usize,
    /// The remaining number of bytes that may be scanned. A few hundred MiB take about a second.
    pub work_bytes: usize,
}

/// A change to a JSON value.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Patch {
    /// A merge patch. An object is merged member by member, and `null` removes a member. Anything
    /// else replaces the whole value.
    Merge(Text),
    /// JSON Patch operations, applied in order.
    Operations(Vec<PatchOperation>),
}

/// A JSON Patch operation.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PatchOperation {
    /// Sets an object member or inserts an array element.
    Add(Pointer, Text),
    /// Removes an existing value.
    Remove(Pointer),
    /// Replaces an existing value.
    Replace(Pointer, Text),
    /// Moves a value from the first location to the second.
    Move(Pointer, Pointer),
    /// Copies a value from the first location to the second.
    Copy(Pointer, Pointer),
    /// Aborts the patch unless the target equals this value.
    Test(Pointer, Text),
    /// Adds to an integer. A missing target counts as zero.
    Increment(Pointer, Text),
}

/// Why a patch failed. The number is the index of the operation, or zero for a merge patch.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PatchError {
    /// The stored value is not JSON.
    #[error("the value is not JSON")]
    NotJson,
    /// A `test` operation failed.
    #[error("the test failed")]
    Test(usize),
    /// An operation cannot be applied to this value.
    #[error("{1}")]
    Misfit(usize, String),
    /// The result would exceed [`Allowance::value_bytes_max`].
    #[error("the value would become too large")]
    TooLarge,
    /// The patch would exceed [`Allowance::work_bytes`].
    #[error("the patch has too many operations for a value this large; split it")]
    TooMuchWork(usize),
}

impl Allowance {
    /// Charges operation `at` for one pass over a value of `bytes` bytes.
    fn charge(&mut self, at: usize, bytes: usize) -> Result<(), PatchError> {
        if bytes > self.value_bytes_max {
            return Err(PatchError::TooLarge);
        }
        self.charge_work(at, bytes)
    }

    fn charge_work(&mut self, at: usize, bytes: usize) -> Result<(), PatchError> {
        let left = self.work_bytes.checked_sub(bytes);
        self.work_bytes = left.ok_or(PatchError::TooMuchWork(at))?;
        Ok(())
    }
}

impl Patch {
    /// Whether the patch contains a `test`, which makes the write conditional.
    pub fn has_test(&self) -> bool {
        match self {
            Self::Merge(_) => false,
            Self::Operations(all) => all.iter().any(|one| matches!(one, PatchOperation::Test(..))),
        }
    }

    /// Returns the patched value, with the final newline that it had, and deducts the cost from
    /// `allowance`. A missing value is treated as `{}`.
    ///
    /// # Errors
    /// See [`PatchError`]. A patch is never partially applied.
    pub fn apply(
        &self,
        value: Option<&[u8]>,
        allowance: &mut Allowance,
    ) -> Result<String, PatchError> {
        let old = std::str::from_utf8(value.unwrap_or(b"{}")).map_err(|_| PatchError::NotJson)?;
        // Skip the size check here: the value may have been stored under a higher limit.
        allowance.charge_work(0, old.len())?;
        json::check(old.as_bytes()).map_err(|error| {
            let why = format!("the stored value {}", json::verdict(&error));
            if error.is_data() { PatchError::Misfit(0, why) } else { PatchError::NotJson }
        })?;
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
        text.extend(["\r\n", "\n"].into_iter().find(|newline| old.ends_with(newline)));
        allowance.charge(last, text.len())?;
        json::check(text.as_bytes()).map_err(|_| {
            PatchError::Misfit(last, "the patched value would be nested too deeply".to_owned())
        })?;
        Ok(text)
    }
}

impl PatchOperation {
    /// Returns `false` if a `test` fails. `absent` means the key had no value before this patch.
    fn apply(&self, text: &mut String, absent: bool) -> Result<bool, String> {
        match self {
            Self::Add(to, value) => add(text, to, value.as_str())?,
            Self::Remove(at) => drop(remove(text, at)?),
            Self::Replace(at, value) => text.replace_range(find(text, at)?, value.as_str()),
            Self::Move(from, to) => {
                if to.is_below(from) {
                    return Err(format!("`{from}` cannot be moved into itself"));
                }
                if from == to {
                    find(text, from)?;
                } else {
                    let value = remove(text, from)?;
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
    let is_new_counter = absent && at.is_root() && text == "{}";
    if is_new_counter {
        return add(text, at, by);
    }
    let Ok(range) = find(text, at) else { return add(text, at, by) };
    let place = if at.is_root() { "the value".to_owned() } else { format!("`{at}`") };
    let old = integer(slice(text, range.clone()), &place)?;
    let sum = (old + added).to_string();
    if sum.len() > DIGITS_MAX {
        return Err(format!("{place} would have more than {DIGITS_MAX} digits"));
    }
    text.replace_range(range, &sum);
    Ok(())
}

/// Parses a plain integer. `name` is used in the error message.
fn integer(text: &str, name: &str) -> Result<BigInt, String> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let is_plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let parsed = if is_plain && digits.len() <= DIGITS_MAX { text.parse().ok() } else { None };
    parsed.ok_or_else(|| {
        format!("{name} is not an integer (up to {DIGITS_MAX} digits, no fraction or exponent)")
    })
}
