//! Timestamps in microseconds since the Unix epoch.
//!
//! Every constructor keeps the value below 2^53, so that JSON numbers represent it exactly (RFC
//! 8259, section 6).

use std::fmt;
use std::time::Duration;

use jiff::fmt::temporal::DateTimePrinter;
use serde::{Deserialize, Serialize};

use super::Invalid;

/// Microseconds since the Unix epoch, from [`Timestamp::ZERO`] to [`Timestamp::MAX`].
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u64")]
pub struct Timestamp(u64);

impl Timestamp {
    /// The greatest timestamp: 2^53 - 1, in the year 2255.
    pub const MAX: Self = Self((1 << 53) - 1);
    /// The start of 2201. Any later clock reading is assumed to be wrong.
    pub const YEAR_2201: Self = Self(7_289_654_400_000_000);
    /// The Unix epoch.
    pub const ZERO: Self = Self(0);

    /// Creates a timestamp from microseconds since the epoch.
    ///
    /// # Errors
    /// Fails if `micros` is 2^53 or more.
    pub fn new(micros: u64) -> Result<Self, Invalid> {
        if micros > Self::MAX.0 {
            return Err(Invalid("a timestamp must be a whole number of microseconds below 2^53"));
        }
        Ok(Self(micros))
    }

    /// Returns the whole seconds since the epoch.
    pub const fn seconds(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Like [`Self::new`], but clamps to [`Self::MAX`].
    pub const fn saturating(micros: u64) -> Self {
        if micros < Self::MAX.0 { Self(micros) } else { Self::MAX }
    }

    /// Microseconds since the Unix epoch.
    pub fn micros(self) -> u64 {
        self.0
    }

    /// Adds one microsecond, saturating at [`Self::MAX`].
    #[must_use]
    pub fn next(self) -> Self {
        Self::saturating(self.0 + 1)
    }

    /// Adds `span`, saturating at [`Self::MAX`].
    #[must_use]
    pub fn plus(self, span: Duration) -> Self {
        let micros = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        Self::saturating(self.0.saturating_add(micros))
    }

    /// Subtracts `span`, saturating at the epoch.
    #[must_use]
    pub fn minus(self, span: Duration) -> Self {
        let micros = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(micros))
    }

    /// The time elapsed since `earlier`, saturating at zero.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// The absolute difference between two timestamps.
    pub fn distance(self, other: Self) -> Duration {
        Duration::from_micros(self.0.abs_diff(other.0))
    }

    /// Formats as RFC 3339 in UTC with six decimals, as used in the API's `at` and `*_at` fields.
    pub fn rfc3339(self) -> String {
        static PRINTER: DateTimePrinter = DateTimePrinter::new().precision(Some(6));
        let micros = i64::try_from(self.0).unwrap_or(i64::MAX);
        jiff::Timestamp::from_microsecond(micros)
            .map_or_else(|_| self.0.to_string(), |time| PRINTER.timestamp_to_string(&time))
    }

    /// Parses RFC 3339 with any offset, truncating to microseconds. Returns `None` if the input is
    /// malformed or out of range.
    pub fn from_rfc3339(text: &str) -> Option<Self> {
        let time: jiff::Timestamp = text.parse().ok()?;
        Self::new(u64::try_from(time.as_microsecond()).ok()?).ok()
    }
}

impl TryFrom<u64> for Timestamp {
    type Error = Invalid;
    fn try_from(micros: u64) -> Result<Self, Invalid> {
        Self::new(micros)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc3339_has_six_decimals_and_parses_back() {
        let t = Timestamp::saturating(1_700_000_000_000_000);
        assert_eq!(t.rfc3339(), "2023-11-14T22:13:20.000000Z");
        assert_eq!(t.next().rfc3339(), "2023-11-14T22:13:20.000001Z");
        for t in [Timestamp::ZERO, t.next(), Timestamp::MAX] {
            assert_eq!(Timestamp::from_rfc3339(&t.rfc3339()), Some(t), "{t}");
        }
        assert_eq!(Timestamp::from_rfc3339("1969-12-31T23:59:59Z"), None);
        assert_eq!(Timestamp::from_rfc3339("yesterday"), None);
    }

    #[test]
    fn no_constructor_exceeds_the_bound() {
        assert!(Timestamp::new(1 << 53).is_err());
        assert_eq!(Timestamp::MAX.next(), Timestamp::MAX);
        assert_eq!(Timestamp::MAX.plus(Duration::MAX), Timestamp::MAX);
        assert_eq!(Timestamp::ZERO.since(Timestamp::MAX), Duration::ZERO);
    }
}
