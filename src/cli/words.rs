//! Formats counts, times and names for messages, and parses durations and times.

use std::time::Duration;

use jiff::tz::TimeZone;
use serde::Serialize;
use serde_json::json;

use kvs_core::model::{Timestamp, duration, quoted, time};
use kvs_runtime::clock::Clock;

/// How many names fit in a message.
const NAMES_MAX: usize = 20;

/// Formats a count with a noun, e.g. `1 record` or `2 records`.
pub(crate) fn count(n: u64, noun: &str) -> String {
    format!("{n} {noun}{}", if n == 1 { "" } else { "s" })
}

/// Lists the first few of some keys or fields, e.g. `a, b and 7 more`.
pub(crate) fn name_some(names: &[impl ToString]) -> String {
    let some: Vec<_> = names.iter().take(NAMES_MAX).map(|it| quoted(&it.to_string())).collect();
    match names.len() - some.len() {
        0 => some.join(", "),
        more => format!("{} and {more} more", some.join(", ")),
    }
}

/// Formats the prefixes that a site may read or write, e.g. `prices/ shops/7/`.
pub(crate) fn format_prefixes(list: &[String]) -> String {
    match list {
        [] => "-".to_owned(),
        _ if list.iter().any(String::is_empty) => "every key".to_owned(),
        _ => list.iter().map(|prefix| format!("{prefix}/")).collect::<Vec<_>>().join(" "),
    }
}

/// Returns the name that the API has for a variant of a plain enum, e.g. `read_only`.
pub(crate) fn api_name(variant: impl Serialize) -> String {
    json!(variant).as_str().unwrap_or_default().to_owned()
}

/// Formats a duration, e.g. `7 ms` or `1.25 s`.
pub(crate) fn format_duration(span: Duration) -> String {
    if span < Duration::from_secs(1) {
        format!("{} ms", span.as_millis())
    } else {
        format!("{}.{:02} s", span.as_secs(), span.subsec_millis() / 10)
    }
}

/// Formats seconds since the Unix epoch as an RFC 3339 time.
pub(crate) fn format_unix_time(seconds: u64) -> String {
    Timestamp::saturating(seconds.saturating_mul(1_000_000)).rfc3339()
}

/// Rewrites an RFC 3339 time as e.g. `22 s ago` or `in 5 min`. Returns `None` for other text.
pub(crate) fn relative_time(text: &str, now: Timestamp) -> Option<String> {
    let then = text.parse::<jiff::Timestamp>().ok()?.as_microsecond();
    let then = u64::try_from(then).ok()?;
    let amount = match then.abs_diff(now.micros()) / 1_000_000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    };
    Some(if then > now.micros() { format!("in {amount}") } else { format!("{amount} ago") })
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    duration::parse(text).map_err(|error| error.to_string())
}

pub(crate) fn parse_time(text: &str) -> Result<Timestamp, String> {
    // If the zone is unknown, a time needs an offset. A guess could be hours off.
    time_in(text, Clock::system().now(), TimeZone::try_system().ok().as_ref())
}

/// Like [`time::parse`], but a time of day by itself is today's.
fn time_in(text: &str, now: Timestamp, zone: Option<&TimeZone>) -> Result<Timestamp, String> {
    let today = || {
        let now_here = zone?.to_datetime(now.rfc3339().parse().ok()?);
        let (hour, rest) = text.trim().split_once(':')?;
        time::parse(&format!("{} {hour:0>2}:{rest}", now_here.date()), now, zone).ok()
    };
    time::parse(text, now, zone).or_else(|error| today().ok_or(error))
}

/// The longest wait the API accepts.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(300);

pub(crate) fn parse_wait(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(wait) if wait <= WAIT_MAX => Ok(wait),
        Ok(_) => Err("a request can wait at most 5m; repeat the command to wait longer".to_owned()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_day_is_on_the_local_date() {
        let now = Timestamp::from_rfc3339("2027-01-06T23:00:00Z").unwrap();
        let zone = TimeZone::fixed(jiff::tz::offset(11));
        let parse = |text| time_in(text, now, Some(&zone)).ok();
        assert_eq!(parse("9:30"), Timestamp::from_rfc3339("2027-01-06T22:30:00Z"));
        assert_eq!(parse("09:30:15"), Timestamp::from_rfc3339("2027-01-06T22:30:15Z"));
        assert_eq!([parse("9"), parse("25:00"), parse("9:30pm")], [None; 3]);
    }

    #[test]
    fn counts_and_durations_read_as_words() {
        assert_eq!([0, 1, 2].map(|n| count(n, "record")), ["0 records", "1 record", "2 records"]);
        assert_eq!(format_duration(Duration::from_millis(7)), "7 ms");
        assert_eq!(format_duration(Duration::from_millis(1257)), "1.25 s");
    }
}
