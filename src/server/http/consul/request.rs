//! Parses requests as leniently as Consul's Go server does.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

use super::ConsulError;
use crate::http::extract::{authenticate_with, bearer_token, unescape};
use crate::ops::consul::ReadOptions;
use crate::ops::{Caller, Error, Ops};
use kvs_core::model::shown;
use kvs_core::model::text::without_mark;

pub(super) const DATACENTER: &str = "dc1";
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);

/// The authenticated sender of a request, and the request's URL without `/v1`.
pub(super) struct ConsulRequest {
    pub(super) caller: Caller,
    uri: Uri,
}

impl FromRequestParts<Arc<Ops>> for ConsulRequest {
    type Rejection = ConsulError;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, ConsulError> {
        let client = Self { caller: authenticate_with(ops, parts, token)?, uri: parts.uri.clone() };
        match client.text("dc")?.as_deref() {
            None | Some("" | DATACENTER) => Ok(client),
            Some(_) => Err(ConsulError::with_500("No path to datacenter; kvs has only `dc1`")),
        }
    }
}

/// Finds the token in any of the three places that Consul's clients use.
pub(in crate::http) fn token(parts: &Parts) -> Result<Option<&str>, Error> {
    let Parts { headers, uri, .. } = parts;
    // A token has no characters that need escaping.
    let in_header = headers.get("x-consul-token").map(|value| value.to_str().unwrap_or("?"));
    let given =
        [parameter(uri, "token"), in_header].into_iter().flatten().find(|it| !it.is_empty());
    given.map_or_else(|| bearer_token(parts), |token| Ok(Some(token)))
}

/// Returns the first value of a query parameter, still escaped.
pub(in crate::http) fn parameter<'a>(uri: &'a Uri, name: &str) -> Option<&'a str> {
    let mut pairs = uri.query()?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(given, _)| *given == name).map(|(_, value)| value)
}

impl ConsulRequest {
    /// Returns the decoded path after the first `segments`.
    pub(super) fn path_after(&self, segments: usize) -> Result<Cow<'_, str>, Error> {
        let rest = self.uri.path().splitn(segments + 2, '/').nth(segments + 1);
        Ok(unescape(rest.unwrap_or_default(), false)?)
    }

    /// Whether a parameter is present, with any value.
    pub(super) fn has(&self, name: &str) -> bool {
        parameter(&self.uri, name).is_some()
    }

    pub(super) fn text(&self, name: &str) -> Result<Option<Cow<'_, str>>, Error> {
        let decoded = parameter(&self.uri, name).map(|raw| unescape(raw, true)).transpose();
        decoded.map_err(|_| Error::bad(format!("Invalid {name}: correct its percent escapes")))
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, Error> {
        let invalid = |_| Error::bad(format!("Invalid {name}: use a whole number below 2^64"));
        self.text(name)?.map(|text| text.parse().map_err(invalid)).transpose()
    }

    /// Fails if more than one of these parameters is present.
    pub(super) fn check_exclusive(&self, names: &[&str]) -> Result<(), Error> {
        let given: Vec<_> = names.iter().copied().filter(|name| self.has(name)).collect();
        if given.len() > 1 {
            return Err(Error::bad(format!("Conflicting flags: use one of {}", given.join(", "))));
        }
        Ok(())
    }

    pub(super) fn read_options(&self) -> Result<ReadOptions, Error> {
        self.check_exclusive(&["stale", "consistent"])?;
        let invalid = || Error::bad("Invalid wait time: use a duration such as `30s` or `5m`");
        let wait = self.text("wait")?.filter(|text| !text.is_empty());
        let wait = wait.map(|text| go_duration(&text).ok_or_else(invalid)).transpose()?;
        let has_index = self.text("index")?.is_some_and(|text| !text.is_empty());
        Ok(ReadOptions {
            is_stale: self.has("stale"),
            index: if has_index { self.number("index")?.unwrap_or_default() } else { 0 },
            wait: wait.filter(|wait| !wait.is_zero()).unwrap_or(WAIT_DEFAULT).min(WAIT_MAX),
        })
    }
}

/// Parses a duration in Go's syntax, such as `1m30s` or `1.5s`. It must not be negative.
///
/// jiff rejects more than nine decimals, which clients send when they format a float.
pub(super) fn go_duration(text: &str) -> Option<Duration> {
    let is_digit = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanos = 0.0;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_digit(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_digit).unwrap_or(tail.len()));
        let unit_nanos = match unit {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return None,
        };
        nanos += number.parse::<f64>().ok()? * unit_nanos;
        if tail.is_empty() {
            return Duration::try_from_secs_f64(nanos / 1e9).ok();
        }
        rest = tail;
    }
}

/// A member of a JSON object, which may be absent.
#[derive(Clone, Copy)]
pub(super) struct JsonField<'a> {
    name: &'static str,
    pub(super) raw: Option<&'a RawValue>,
}

impl<'a> JsonField<'a> {
    pub(super) fn parse<T: Deserialize<'a>>(self) -> Result<Option<T>, Error> {
        let parsed = self.raw.map(|raw| serde_json::from_str(raw.get())).transpose();
        parsed.map_err(|error| undecodable(&error).at(self.name))
    }

    pub(super) fn or_default<T: Deserialize<'a> + Default>(self) -> Result<T, Error> {
        Ok(self.parse()?.unwrap_or_default())
    }
}

pub(super) fn undecodable(error: &serde_json::Error) -> Error {
    // serde quotes invalid input, which can be as long as the body.
    Error::bad(format!("Request decode failed: {}", shown(&error.to_string())))
}

/// Picks the named members of a JSON object, in any case. `null` counts as absent.
pub(super) fn pick_fields<'a, const N: usize>(
    object: &'a [u8],
    names: [&'static str; N],
) -> Result<[JsonField<'a>; N], Error> {
    struct Picker<'a, const N: usize>([JsonField<'a>; N]);

    impl<'a, const N: usize> Visitor<'a> for Picker<'a, N> {
        type Value = [JsonField<'a>; N];

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_unit<E>(self) -> Result<Self::Value, E> {
            Ok(self.0)
        }

        fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self::Value, A::Error> {
            while let Some(name) = map.next_key::<String>()? {
                match self.0.iter_mut().find(|field| field.name.eq_ignore_ascii_case(&name)) {
                    Some(field) => field.raw = map.next_value()?,
                    None => drop(map.next_value::<IgnoredAny>()?),
                }
            }
            Ok(self.0)
        }
    }

    let picker = Picker(names.map(|name| JsonField { name, raw: None }));
    let mut parser = serde_json::Deserializer::from_slice(without_mark(object));
    let found = parser.deserialize_any(picker).and_then(|found| parser.end().map(|()| found));
    found.map_err(|error| undecodable(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_follow_go() {
        let millis = |text| go_duration(text).map(|span| span.as_millis());
        let valid = [("0", 0), ("15000ms", 15_000), ("1m30s", 90_000), ("1h", 3_600_000)];
        for (text, expected) in valid.into_iter().chain([("1.9463951587677002s", 1946)]) {
            assert_eq!(millis(text), Some(expected), "{text}");
        }
        for text in ["", "1", "s", "1d", "-1s", "1s1", "1..s", "1e3s", &format!("{:9<400}h", "")] {
            assert_eq!(millis(text), None, "{text}");
        }
    }
}
