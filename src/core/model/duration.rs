//! Durations, as options, settings and requests give them: `90` (seconds), `250ms` or `1h30m`.

use std::time::Duration;

/// The shortest duration that [`parse`] accepts.
pub const DURATION_MIN: Duration = Duration::from_millis(1);
/// The longest duration that [`parse`] accepts: 36,500 days, about a century.
pub const DURATION_MAX: Duration = Duration::from_secs(36_500 * 24 * 60 * 60);

/// An invalid duration. Contains the first 64 characters of the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a duration; write a whole number and ms, s, m, h or d (no unit: seconds), from \
     1ms to 36500d, as in `250ms`, `10s` or `1h30m`"
)]
pub struct DurationError(pub String);

/// Parses a duration between [`DURATION_MIN`] and [`DURATION_MAX`].
///
/// # Errors
/// Fails if `text` is malformed or out of range.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let millis = if text.starts_with('0') { None } else { sum_millis(text) };
    let duration = millis.map(Duration::from_millis).filter(|it| *it <= DURATION_MAX);
    duration.ok_or_else(|| DurationError(super::shown(text)))
}

fn sum_millis(text: &str) -> Option<u64> {
    let (mut rest, mut total) = (text, 0_u64);
    loop {
        let (number, tail) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        let (unit, tail) = tail.split_at(tail.bytes().take_while(u8::is_ascii_alphabetic).count());
        let millis: u64 = match unit {
            "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            // Only a number by itself is seconds, because `1h30` is ambiguous.
            "" if number == text => 1_000,
            _ => return None,
        };
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(millis)?)?;
        if tail.is_empty() {
            return Some(total);
        }
        rest = tail;
    }
}

/// Formats a duration in the largest unit that divides it evenly, ignoring fractions of a
/// millisecond. The inverse of [`parse`].
pub fn format(duration: Duration) -> String {
    let millis = duration.as_millis();
    for (unit, size) in [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)] {
        if millis >= size && millis.is_multiple_of(size) {
            return format!("{}{unit}", millis / size);
        }
    }
    format!("{millis}ms")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_follow_the_grammar() {
        for (text, millis) in
            [("1ms", 1), ("5", 5_000), ("5s", 5_000), ("2m", 120_000), ("1h", 3_600_000)]
        {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(parse("36500d"), Ok(DURATION_MAX));
        for bad in
            ["", "0", "01s", "1.5s", "-1", "+1", "1 s", "1w", "s", "36501d", "99999999999999999999"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn durations_can_combine_units() {
        for text in ["1h30m", "1h30m0s", "1h05m1500s"] {
            assert_eq!(parse(text), Ok(Duration::from_secs(5400)), "{text}");
        }
        assert_eq!(parse("1s500ms"), Ok(Duration::from_millis(1500)));
        for bad in ["1h30", "1h 30m", "1hm", "1h-5m", "0h0m", "1hé", "36500d1s"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_formatted_duration_parses_back() {
        for text in ["1ms", "1500ms", "90s", "2m", "36h", "1d"] {
            assert_eq!(parse(text).map(format), Ok(text.to_owned()));
        }
    }
}
