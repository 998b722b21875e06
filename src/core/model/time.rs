//! Points in time, as options and requests give them.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::{Timestamp, duration, shown};

/// Parses a date and time, or a duration before `now`. One without an offset is in `zone`, and a
/// date by itself stands for its midnight.
///
/// # Errors
/// Says which forms there are. Without a `zone`, the offset is required.
pub fn parse(text: &str, now: Timestamp, zone: Option<&TimeZone>) -> Result<Timestamp, String> {
    let text = text.trim();
    // A number by itself could be a date, or seconds since 1970.
    let span = Some(text.trim_end_matches(" ago")).filter(|it| it.ends_with(char::is_alphabetic));
    let ago = || Some(now.minus(duration::parse(span?).ok()?));
    let local = || {
        let time = zone?.to_timestamp(text.parse::<DateTime>().ok()?).ok()?;
        Timestamp::new(u64::try_from(time.as_microsecond()).ok()?).ok()
    };
    let found = (text == "now").then_some(now).or_else(|| Timestamp::from_rfc3339(text));
    found.or_else(ago).or_else(local).ok_or_else(|| {
        let example = if zone.is_some() { "2027-01-05 18:30" } else { "2027-01-05T18:30:00Z" };
        format!(
            "`{}` is not a time; write a date and time such as `{example}`, or a duration ago such \
             as `2h`",
            shown(text)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_date_or_a_duration_ago() {
        let now = Timestamp::from_rfc3339("2027-01-06T12:00:00Z").unwrap();
        let zone = TimeZone::fixed(jiff::tz::offset(2));
        for (text, utc) in [
            ("now", "2027-01-06T12:00:00Z"),
            ("1h30m", "2027-01-06T10:30:00Z"),
            ("2d ago", "2027-01-04T12:00:00Z"),
            ("2027-01-05", "2027-01-04T22:00:00Z"),
            ("2027-01-05 18:30", "2027-01-05T16:30:00Z"),
            ("2027-01-05T18:30:00-01:00", "2027-01-05T19:30:00Z"),
        ] {
            assert_eq!(parse(text, now, Some(&zone)).ok(), Timestamp::from_rfc3339(utc), "{text}");
        }
        for bad in ["", "90", "1799236800", "Monday", "05.01.2027", "1969-12-01"] {
            assert!(parse(bad, now, Some(&zone)).is_err(), "{bad}");
        }
        assert!(parse("2027-01-05 18:30", now, None).is_err());
    }
}
