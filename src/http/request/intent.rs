//! Parses the members shared by `POST /cas` and `POST /txn`: expectation, value, TTL and uuid.
//!
//! The body must already have been validated as JSON. Parsed values share its memory.

use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::json::{self, JsonMember};
use super::query::Param;
use super::{headers, retry};
use crate::api::schema::{AnySchema, Base64Schema, LifetimeTextSchema, TrueSchema, schema_of};
use crate::http::answer::error::Error;
use crate::model::duration::DurationError;
use crate::model::json::Text;
use crate::model::{ContentType, Expected, Timestamp, duration};
use crate::store::{Change, Lifetime};

const KEEP: &str = "keep";

pub(crate) const TTL: Param<Lifetime> = Param {
    name: "ttl",
    doc: "Time to live, such as `10s`, or `keep` to leave the expiry unchanged.",
    schema: schema_of::<LifetimeTextSchema>,
    read: lifetime,
};

fn lifetime(text: &str) -> Result<Lifetime, Error> {
    if text == KEEP {
        return Ok(Lifetime::Keep);
    }
    duration::parse(text).map(Lifetime::For).map_err(bad_duration)
}

/// Builds the error for an invalid `ttl`.
pub(crate) fn bad_duration(error: DurationError) -> Error {
    Error::BadDuration(
        error,
        "or `keep` to keep the current expiry; a value without `ttl` does not expire",
    )
}

/// Parses a `ttl` member, which is a string or a whole number of seconds.
fn lifetime_member(raw: &RawValue) -> Result<Lifetime, Error> {
    match serde_json::from_str::<String>(raw.get()) {
        Ok(text) => lifetime(&text),
        // Of the other JSON types, only an integer parses as a duration.
        Err(_) => duration::parse(raw.get()).map(Lifetime::For).map_err(bad_duration),
    }
}

pub(crate) fn uuid(raw: &RawValue) -> Result<Uuid, Error> {
    let text = json::text(raw, "uuid")?;
    retry::parse(&text).ok_or(Error::bad("`uuid` must be a UUID with hyphens"))
}

/// Returns a member's raw JSON without copying it.
fn text_of(raw: &RawValue, body: &Bytes) -> Bytes {
    body.slice_ref(raw.get().as_bytes())
}

/// The raw JSON members that describe a value.
pub(crate) struct ValueMembers<'a> {
    pub(crate) data: Option<&'a RawValue>,
    pub(crate) text: Option<&'a RawValue>,
    pub(crate) data_base64: Option<&'a RawValue>,
    pub(crate) content_type: Option<&'a RawValue>,
    pub(crate) ttl: Option<&'a RawValue>,
}

impl ValueMembers<'_> {
    pub(crate) fn has_content(&self) -> bool {
        self.data.is_some() || self.text.is_some() || self.data_base64.is_some()
    }

    /// Returns the name of the first member present, for requests that must not include a value.
    pub(crate) fn first_given(&self) -> Option<&'static str> {
        let members = [
            ("data", self.data),
            ("text", self.text),
            ("data_base64", self.data_base64),
            ("content_type", self.content_type),
            ("ttl", self.ttl),
        ];
        members.into_iter().find_map(|(name, member)| member.map(|_| name))
    }

    /// Converts the members to a put.
    ///
    /// # Errors
    /// `value_too_large` if the value exceeds `bytes_max`, and `bad_request` or `bad_duration` if
    /// members are invalid or conflict.
    pub(crate) fn put(self, body: &Bytes, bytes_max: usize) -> Result<Change, Error> {
        if self.content_type.is_some() && self.text.or(self.data_base64).is_none() {
            return Err(Error::bad("`content_type` can only be used with `text` or `data_base64`"));
        }
        let lifetime = self.ttl.map(lifetime_member).transpose()?.unwrap_or_default();
        let (content_type, bytes) = self.content(body, bytes_max)?;
        Ok(Change::put(content_type, bytes, lifetime))
    }

    /// Returns the content type and bytes of the value. JSON `data` shares memory with `body`.
    pub(super) fn content(
        &self,
        body: &Bytes,
        bytes_max: usize,
    ) -> Result<(ContentType, Bytes), Error> {
        let too_large = || Error::ValueTooLarge(bytes_max);
        let (default, bytes) = match (self.data, self.text, self.data_base64) {
            (Some(data), None, None) => (ContentType::json(), text_of(data, body)),
            (None, Some(text), None) => (ContentType::text(), json::text(text, "text")?.into()),
            (None, None, Some(base64)) => {
                let bytes = json::bytes(base64, "data_base64", bytes_max)?.ok_or_else(too_large)?;
                (ContentType::octet_stream(), bytes)
            }
            _ => return Err(Error::bad("specify exactly one of `data`, `text` and `data_base64`")),
        };
        if bytes.len() > bytes_max {
            return Err(too_large());
        }
        let content_type = match self.content_type {
            Some(raw) => headers::parse_content_type(&json::text(raw, "content_type")?)?,
            None => default,
        };
        Ok((content_type, bytes))
    }
}

/// The expected state of a key. Use exactly one form.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("oneOf" = [
    { "required": ["uuid"], "maxProperties": 1 },
    { "required": ["timestamp"], "maxProperties": 1 },
    { "required": ["uuid", "timestamp"], "maxProperties": 2 },
    { "required": ["data"], "maxProperties": 1 },
    { "required": ["text"], "maxProperties": 1 },
    { "required": ["data_base64"], "maxProperties": 1 },
    { "required": ["absent"], "maxProperties": 1 },
    { "required": ["exists"], "maxProperties": 1 }
]))]
pub(crate) struct ExpectedBody<'a> {
    /// The current value has this uuid. If `timestamp` is also given, both must match.
    #[serde(borrow)]
    uuid: JsonMember<'a, Uuid>,
    /// The current value has this timestamp, as read from this node.
    timestamp: JsonMember<'a, Timestamp>,
    /// The current value is equal to this JSON.
    data: JsonMember<'a, AnySchema>,
    /// The current value is exactly this text.
    text: JsonMember<'a, String>,
    /// The current value has exactly these bytes.
    data_base64: JsonMember<'a, Base64Schema>,
    /// The key does not exist.
    absent: JsonMember<'a, TrueSchema>,
    /// The key exists.
    exists: JsonMember<'a, TrueSchema>,
}

const EXPECTED_FORM: &str = "`expected` must be a JSON object describing the key's current \
                             state, such as `{\"data\": 1}`, `{\"uuid\": \"...\"}` or \
                             `{\"absent\": true}`";

pub(crate) fn expected_is_missing() -> Error {
    Error::bad(
        "`expected` is missing; describe the key's current state, such as `{\"uuid\": \"...\"}` \
         or `{\"absent\": true}`",
    )
}

pub(crate) fn expected(raw: &RawValue, body: &Bytes) -> Result<Expected, Error> {
    let object = json::object(raw, "expected").map_err(|_| Error::bad(EXPECTED_FORM))?;
    let members: ExpectedBody<'_> = object.members()?;
    let version = (members.uuid.text(), members.timestamp.text());
    let content = (members.data.text(), members.text.text(), members.data_base64.text());
    let presence = (members.absent.text(), members.exists.text());
    Ok(match (version, content, presence) {
        ((Some(id), None), (None, None, None), (None, None)) => Expected::Uuid(uuid(id)?),
        ((None, Some(at)), (None, None, None), (None, None)) => Expected::Timestamp(timestamp(at)?),
        ((Some(id), Some(at)), (None, None, None), (None, None)) => {
            Expected::Version { uuid: uuid(id)?, timestamp: timestamp(at)? }
        }
        ((None, None), (Some(data), None, None), (None, None)) => {
            Expected::Json(Text::of_checked(text_of(data, body)))
        }
        ((None, None), (None, Some(text), None), (None, None)) => {
            Expected::Bytes(json::text(text, "expected.text")?.into())
        }
        ((None, None), (None, None, Some(base64)), (None, None)) => {
            // The body size limit already bounds the decoded size.
            let bytes = json::bytes(base64, "expected.data_base64", body.len())?;
            Expected::Bytes(bytes.unwrap_or_default())
        }
        ((None, None), (None, None, None), (Some(absent), None)) => {
            json::only_true(absent, "expected.absent")?;
            Expected::Absent
        }
        ((None, None), (None, None, None), (None, Some(exists))) => {
            json::only_true(exists, "expected.exists")?;
            Expected::Exists
        }
        _ => {
            return Err(Error::bad(
                "`expected` must have exactly one of `uuid`, `timestamp`, both of these, `data`, \
                 `text`, `data_base64`, `absent` and `exists`",
            ));
        }
    })
}

pub(crate) fn timestamp(raw: &RawValue) -> Result<Timestamp, Error> {
    let bad = || Error::bad("`timestamp` must be a whole number of microseconds below 2^53");
    raw.get().parse().ok().and_then(|micros| Timestamp::new(micros).ok()).ok_or_else(bad)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::api::schema::LifetimeSchema;
    use crate::model::Content;

    const U: &str = "00000000-0000-0000-0000-00000000000a";
    const BYTES_MAX: usize = 8;

    fn json_text(text: &'static str) -> Expected {
        Expected::Json(Text::new(Bytes::from_static(text.as_bytes())).unwrap())
    }

    fn expected(text: &str) -> Result<Expected, Error> {
        let body = Bytes::copy_from_slice(text.as_bytes());
        super::expected(serde_json::from_slice(&body).unwrap(), &body)
    }

    fn change(members: &str) -> Result<Change, Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct OnlyValue<'a> {
            #[serde(borrow = "'a", default)]
            data: JsonMember<'a, AnySchema>,
            #[serde(borrow = "'a", default)]
            data_base64: JsonMember<'a, Base64Schema>,
            #[serde(borrow = "'a", default)]
            content_type: JsonMember<'a, String>,
            #[serde(borrow = "'a", default)]
            ttl: JsonMember<'a, LifetimeSchema>,
        }
        let body = Bytes::from(format!("{{{members}}}"));
        let given: OnlyValue<'_> = json::body(&body)?;
        let value = ValueMembers {
            data: given.data.text(),
            text: None,
            data_base64: given.data_base64.text(),
            content_type: given.content_type.text(),
            ttl: given.ttl.text(),
        };
        value.put(&body, BYTES_MAX)
    }

    #[test]
    fn the_forms_of_an_expectation() {
        let uuid = Uuid::from_u128(10);
        let timestamp = Timestamp::saturating(5);
        let forms = [
            (format!(r#"{{"uuid":"{U}"}}"#), Expected::Uuid(uuid)),
            (r#"{"timestamp":5}"#.to_owned(), Expected::Timestamp(timestamp)),
            (format!(r#"{{"timestamp":5,"uuid":"{U}"}}"#), Expected::Version { uuid, timestamp }),
            (r#"{"data":null}"#.to_owned(), json_text("null")),
            (r#"{"data":"x"}"#.to_owned(), json_text("\"x\"")),
            (r#"{"data_base64":"aGk="}"#.to_owned(), Expected::Bytes("hi".into())),
            (r#"{"data_base64":""}"#.to_owned(), Expected::Bytes(Bytes::new())),
            (r#"{"absent":true}"#.to_owned(), Expected::Absent),
            (r#"{"exists":true}"#.to_owned(), Expected::Exists),
        ];
        for (text, form) in forms {
            assert_eq!(expected(&text).unwrap(), form, "{text}");
        }
    }

    #[test]
    fn other_expectations_are_refused() {
        for bad in [
            "{}",
            "null",
            "[]",
            r#"{"absent":false}"#,
            r#"{"absent":null}"#,
            r#"{"exists":1}"#,
            r#"{"absent":true,"exists":true}"#,
            r#"{"data":1,"timestamp":5}"#,
            r#"{"data":null,"absent":true}"#,
            r#"{"uuid":"x"}"#,
            r#"{"uuid":"0000000000000000000000000000000a"}"#,
            r#"{"uuid":null}"#,
            r#"{"timestamp":5.0}"#,
            r#"{"timestamp":-1}"#,
            r#"{"timestamp":"5"}"#,
            r#"{"timestamp":9007199254740992}"#,
            r#"{"data_base64":"aGk"}"#,
        ] {
            assert!(matches!(expected(bad), Err(Error::BadRequest(_))), "{bad}");
        }
        let unknown = expected(r#"{"absent":true,"x":1}"#);
        assert!(matches!(unknown, Err(Error::UnknownField { name, .. }) if name == "x"));
    }

    fn typed(change: Change) -> (String, Bytes) {
        match change {
            Change::Put { content: Content::Value { content_type, .. }, body, .. } => {
                (content_type.as_str().to_owned(), body)
            }
            change => panic!("{change:?}"),
        }
    }

    #[test]
    fn data_is_stored_as_its_exact_text() {
        for text in ["null", "1.00", r#"{"a": 1}"#, r#""\u0041""#, "1E400"] {
            let put = typed(change(&format!(r#""data": {text} "#)).unwrap());
            assert_eq!(put, ("application/json".to_owned(), Bytes::from(text)));
        }
    }

    #[test]
    fn base64_comes_with_a_content_type() {
        let put = typed(change(r#""data_base64":"aGk=""#).unwrap());
        assert_eq!(put, ("application/octet-stream".to_owned(), Bytes::from("hi")));
        let put = typed(change(r#""content_type":"text/plain","data_base64":"aGk=""#).unwrap());
        assert_eq!(put.0, "text/plain");
        for bad in [
            r#""content_type":"text/plain","data":1"#,
            r#""content_type":"text/plain""#,
            r#""content_type":"nonsense","data_base64":"aGk=""#,
            r#""content_type":null,"data_base64":"aGk=""#,
            r#""data":null,"data_base64":"""#,
            r#""ttl":5"#,
            "",
        ] {
            assert!(matches!(change(bad), Err(Error::BadRequest(_))), "{bad}");
        }
    }

    #[test]
    fn a_value_lives_as_long_as_its_ttl_says() {
        let lifetime_of = |ttl: &str| match change(&format!(r#""data":1,"ttl":{ttl}"#)) {
            Ok(Change::Put { lifetime, .. }) => Ok(lifetime),
            Ok(change) => panic!("{change:?}"),
            Err(error) => Err(error),
        };
        let seconds = |n| Lifetime::For(Duration::from_secs(n));
        for (ttl, lifetime) in [
            ("5", seconds(5)),
            (r#""5""#, seconds(5)),
            (r#""5s""#, seconds(5)),
            (r#""\u0035m""#, seconds(300)),
            (r#""1ms""#, Lifetime::For(Duration::from_millis(1))),
            (r#""36500d""#, Lifetime::For(duration::DURATION_MAX)),
            ("3153600000", Lifetime::For(duration::DURATION_MAX)),
            (r#""keep""#, Lifetime::Keep),
        ] {
            assert_eq!(lifetime_of(ttl).unwrap(), lifetime, "{ttl}");
        }
        for bad in [
            "0",
            "-1",
            "5.0",
            "5e0",
            "3153600001",
            "true",
            "null",
            "[5]",
            "{}",
            r#""""#,
            r#""0s""#,
            r#""05s""#,
            r#""Keep""#,
            r#""5 s""#,
            r#"" 5s""#,
            r#""36501d""#,
            r#""forever""#,
        ] {
            assert!(matches!(lifetime_of(bad), Err(Error::BadDuration(..))), "{bad}");
        }
        let Ok(Change::Put { lifetime, .. }) = change(r#""data":1"#) else { panic!() };
        assert_eq!(lifetime, Lifetime::Unbounded);
        assert_eq!(lifetime_of_query("250ms").unwrap(), Lifetime::For(Duration::from_millis(250)));
        assert!(matches!(lifetime_of_query(""), Err(Error::BadDuration(..))));
    }

    fn lifetime_of_query(text: &str) -> Result<Lifetime, Error> {
        lifetime(text)
    }

    #[test]
    fn the_limit_is_on_the_value_not_on_its_text() {
        assert!(change(r#""data":12345678"#).is_ok());
        assert!(matches!(change(r#""data":123456789"#), Err(Error::ValueTooLarge(8))));
        assert!(change(r#""data_base64":"MTIzNDU2Nzg=""#).is_ok());
        let large = change(r#""data_base64":"MTIzNDU2Nzg5""#);
        assert!(matches!(large, Err(Error::ValueTooLarge(8))));
    }
}
