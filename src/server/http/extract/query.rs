//! Query strings, and the parameters that several routes share.
//!
//! Unknown and repeated parameters are rejected. `name=` counts as absent, so that a loop can start
//! with an empty cursor. The doc comments on parameters appear in the API description.
//!
//! `serde_urlencoded` accepts `%zz`, and replaces invalid UTF-8, which would turn a mistyped cursor
//! into another key. Checking for those and for the rules above takes as much code as it would save.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use schemars::JsonSchema;
use serde::de::value::MapDeserializer;
use serde::de::{self, DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use super::path::unescape;
use super::unknown::unknown_field;
use crate::envelope::ContentForm;
use crate::ops::{Consistency, Error, ITEMS_MAX, Ops};
use kvs_client::api::code::Code;
use kvs_client::api::schema::{
    ConsistencySchema, LifetimeTextSchema, LimitSchema, TouchSchema, WaitSchema,
};
use kvs_core::model::{KeyError, Timestamp, duration, time};
use kvs_store::Lifetime;

/// The query string as a struct, which must have `#[serde(default)]`.
pub(in crate::http) struct Params<T>(pub(in crate::http) T);

impl<T: DeserializeOwned + Default, S: Sync> FromRequestParts<S> for Params<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        match parts.uri.query() {
            Some(query) => Ok(Self(T::deserialize(Query(query))?)),
            None => Ok(Self(T::default())),
        }
    }
}

#[derive(Default, Deserialize)]
#[expect(clippy::empty_structs_with_brackets, reason = "serde would not treat it as a struct")]
pub(in crate::http) struct NoParams {}

/// If `true`, returns a value as `data_base64` unless `data` or `text` can be sent back unchanged.
/// Also applies to error responses.
#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
pub(in crate::http) struct Exact(bool);

impl Exact {
    pub(in crate::http) fn form(self) -> ContentForm {
        if self.0 { ContentForm::Exact } else { ContentForm::Readable }
    }
}

/// For keys under `strong/`: `quorum` asks a majority of the voters, and `local` reads this node's
/// copy, which may lag. The default is `quorum`, except for a listing with `If-None-Match` or
/// `wait`.
#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "ConsistencySchema")]
pub(in crate::http) struct AskedConsistency(pub(in crate::http) Option<Consistency>);

impl TryFrom<String> for AskedConsistency {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "local" => Ok(Self(Some(Consistency::Local))),
            "quorum" => Ok(Self(Some(Consistency::Quorum))),
            _ => Err("`consistency` must be `local` or `quorum`"),
        }
    }
}

/// Maximum number of items to return.
#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "LimitSchema")]
pub(in crate::http) struct Limit(pub(in crate::http) Option<usize>);

impl TryFrom<String> for Limit {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.parse() {
            Ok(limit @ 1..=ITEMS_MAX) if !text.starts_with('+') => Ok(Self(Some(limit))),
            _ => Err(format!("`limit` must be a whole number from 1 to {ITEMS_MAX}")),
        }
    }
}

/// Blocks for up to this long, such as `30s` (max 5 minutes). A write waits until its conditions
/// are met. A read waits until the key exists or no longer matches `If-None-Match`. It is also
/// the limit on waiting for the writes in `Kvs-Seen` (5 s by default).
#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "WaitSchema")]
pub(in crate::http) struct WaitParam(pub(in crate::http) Option<Duration>);

impl TryFrom<String> for WaitParam {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        duration::parse(&text).map(|wait| Self(Some(wait))).map_err(|error| {
            format!("invalid wait `{}`; use a duration from 1ms to 5m, such as `30s`", error.0)
        })
    }
}

/// Reads what was there at this time: one in RFC 3339, such as `2027-01-05T18:30:00Z`, or a duration
/// ago, such as `2h`. The answer is exact, or else `past_unknown`. Strong keys are left out.
#[derive(Default, Deserialize, JsonSchema)]
#[schemars(with = "String")]
#[serde(from = "String")]
pub(in crate::http) struct At(Option<String>);

impl From<String> for At {
    fn from(text: String) -> Self {
        Self(Some(text))
    }
}

impl At {
    pub(in crate::http) fn time(&self, ops: &Ops) -> Result<Option<Timestamp>, Error> {
        let parse = |text| time::parse(text, ops.clock().now(), None);
        self.0.as_deref().map(parse).transpose().map_err(|why| Error::bad(why).at("at"))
    }
}

/// Time to live, such as `10s`, or `keep` to leave the expiry unchanged.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "LifetimeTextSchema")]
pub(in crate::http) struct Ttl(pub(in crate::http) Lifetime);

impl TryFrom<String> for Ttl {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let or = "`keep` to keep the current expiry; a value without `ttl` does not expire";
        parse_lifetime(&text, ("keep", Lifetime::Keep), or).map(Self)
    }
}

/// The new time to live, such as `10s`. By default the expiry is unchanged.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "LifetimeTextSchema")]
pub(in crate::http) struct PatchTtl(pub(in crate::http) Option<Lifetime>);

impl TryFrom<String> for PatchTtl {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let or = "omit `ttl` to keep the current expiry";
        parse_lifetime(&text, ("keep", Lifetime::Keep), or).map(Some).map(Self)
    }
}

/// Required. The new time to live, such as `10s`, or `none` to never expire.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "TouchSchema")]
pub(in crate::http) struct TouchTtl(pub(in crate::http) Option<Lifetime>);

impl TryFrom<String> for TouchTtl {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let or = "`none` for a value that does not expire";
        parse_lifetime(&text, ("none", Lifetime::Unbounded), or).map(Some).map(Self)
    }
}

/// Parses a duration, or a word with a special meaning. `or` ends the error message.
fn parse_lifetime(
    text: &str,
    (word, meaning): (&str, Lifetime),
    or: &str,
) -> Result<Lifetime, String> {
    if text == word {
        return Ok(meaning);
    }
    duration::parse(text).map(Lifetime::For).map_err(|error| format!("{error}, or {or}"))
}

/// Returns a valid `wait` from a raw query. The route's own parser reports any mistakes.
pub(in crate::http) fn find_wait(query: &str) -> Option<Duration> {
    let text = query.split('&').find_map(|pair| pair.strip_prefix("wait="))?;
    duration::parse(&decode(text).ok()?).ok()
}

/// Returns the code for an invalid value of the parameter `name`.
fn error_code_for(name: &str) -> Code {
    match name {
        "ttl" | "wait" => Code::BadDuration,
        "after" | "since" => Code::BadCursor,
        _ => Code::BadRequest,
    }
}

impl de::Error for Error {
    fn custom<T: fmt::Display>(detail: T) -> Self {
        Self::bad(detail.to_string())
    }
}

/// A raw query string.
struct Query<'a>(&'a str);

impl<'de> Deserializer<'de> for Query<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut given: Vec<Parameter<'_>> = Vec::new();
        for pair in self.0.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name)?;
            let value = decode(value)?;
            let Some(name) = known.iter().find(|known| **known == name) else {
                return Err(unknown_field(&name, known));
            };
            // An empty `at`, such as from an unset variable, must not pass the present for the past.
            if value.is_empty() && pair.ends_with('=') && *name != "at" {
                continue;
            }
            if given.iter().any(|other| other.name == *name) {
                return Err(Error::bad(format!("the query has `{name}` twice")));
            }
            given.push(Parameter { name, value });
        }
        // An invalid value stops the visitor, so the error is about the last parameter that it took.
        let mut last = "";
        let pairs = given.into_iter().map(|it| (it.name, it)).inspect(|(name, _)| last = name);
        let parsed = visitor.visit_map(MapDeserializer::new(pairs));
        parsed.map_err(|error| Error { code: error_code_for(last), ..error })
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::internal("a query must be parsed into a struct"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

struct Parameter<'a> {
    name: &'static str,
    value: Cow<'a, str>,
}

impl IntoDeserializer<'_, Error> for Parameter<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Parameter<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(&self.value)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value.parse() {
            Ok(flag) => visitor.visit_bool(flag),
            Err(_) => Err(Error::bad(format!("`{}` must be true or false", self.name))),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

fn decode(raw: &str) -> Result<Cow<'_, str>, Error> {
    unescape(raw, true).map_err(|error| match error {
        KeyError::BadEscape => {
            Error::bad("the query has a bad percent escape; write a literal `%` as `%25`")
        }
        _ => Error::bad("the query is not UTF-8; correct its percent escapes"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Example {
        a: Option<String>,
        b: Option<String>,
        flag: bool,
        limit: Limit,
        wait: WaitParam,
    }

    #[test]
    fn parameters_are_decoded_and_an_empty_one_is_absent() {
        let query = Example::deserialize(Query("a=1+2%2B&&b=x=y&flag=true&limit=")).unwrap();
        assert_eq!((query.a.as_deref(), query.b.as_deref()), (Some("1 2+"), Some("x=y")));
        assert!(query.flag && query.limit.0.is_none() && query.wait.0.is_none());
    }

    #[test]
    fn unknown_repeated_and_broken_parameters_are_rejected() {
        let code = |query| Example::deserialize(Query(query)).err().map(|error| error.code);
        assert_eq!(code(""), None);
        assert_eq!([code("c=1"), code("c=")], [Some(Code::UnknownField); 2]);
        assert_eq!(code("a=1&wait=1w&b=2"), Some(Code::BadDuration));
        assert_eq!(code("wait=1s&limit=x"), Some(Code::BadRequest));
        let broken = ["a=1&a=2", "a=1&%61=2", "a=%", "%f=1", "a=%ff", "flag", "flag=1"];
        let limits = ["limit", "limit=0", "limit=1001", "limit=x", "limit=%2B1"];
        for bad in broken.into_iter().chain(limits) {
            assert_eq!(code(bad), Some(Code::BadRequest), "{bad}");
        }
    }
}
