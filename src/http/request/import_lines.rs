//! Parses the body of `POST /admin/import`, which has one exported envelope per line.

use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::intent::{ValueMembers, timestamp, uuid};
use super::json::{self, JsonMember};
use crate::api::schema::{AnySchema, Base64Schema, MomentSchema};
use crate::http::answer::error::Error;
use crate::model::{Content, Key, Timestamp, Version};
use crate::store::ImportedRecord;

/// A live value with its version, on one line.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("required" = ["key", "uuid", "timestamp", "origin", "origin_joined_at"]))]
pub(crate) struct ImportLine<'a> {
    #[serde(borrow)]
    key: JsonMember<'a, Key>,
    uuid: JsonMember<'a, Uuid>,
    timestamp: JsonMember<'a, Timestamp>,
    /// The node that accepted the write.
    origin: JsonMember<'a, Uuid>,
    origin_joined_at: JsonMember<'a, MomentSchema>,
    /// The version that the write replaced on its origin.
    parent: JsonMember<'a, Option<Uuid>>,
    expires_at: JsonMember<'a, Option<MomentSchema>>,
    /// Defaults to `application/json` for `data`, `text/plain` for `text`, and
    /// `application/octet-stream` otherwise.
    content_type: JsonMember<'a, String>,
    /// The size of the value in bytes. Verified if present.
    size: JsonMember<'a, u64>,
    /// The value as JSON.
    data: JsonMember<'a, AnySchema>,
    /// The value as text.
    text: JsonMember<'a, String>,
    /// The value as bytes.
    data_base64: JsonMember<'a, Base64Schema>,
}

/// Parses every non-blank line.
///
/// # Errors
/// `too_many_operations` if there are more than `lines_max`, or the first error with its line
/// number.
pub(crate) fn parse(
    body: &Bytes,
    lines_max: usize,
    value_bytes_max: usize,
) -> Result<Vec<ImportedRecord>, Error> {
    let mut records = Vec::new();
    for (number, line) in (1_usize..).zip(body.split(|byte| *byte == b'\n')) {
        if line.trim_ascii().is_empty() {
            continue;
        }
        if records.len() == lines_max {
            return Err(Error::TooManyOperations { list: "lines", max: lines_max });
        }
        let read = record(&body.slice_ref(line), value_bytes_max);
        records.push(read.map_err(|error| error.at(format!("line {number}")))?);
    }
    Ok(records)
}

fn record(line: &Bytes, value_bytes_max: usize) -> Result<ImportedRecord, Error> {
    let members: ImportLine<'_> = json::body(line)?;
    let key = json::text(needed(members.key.text(), "key")?, "key")?;
    let key = Key::parse(&key)?;
    let joined_at = needed(members.origin_joined_at.text(), "origin_joined_at")?;
    let version = Version {
        timestamp: timestamp(needed(members.timestamp.text(), "timestamp")?)?,
        origin_joined_at: moment(joined_at, "origin_joined_at")?,
        uuid: uuid(needed(members.uuid.text(), "uuid")?)?,
    };
    // Validated but unused, because the new write gets its own origin and parent.
    uuid_of(needed(members.origin.text(), "origin")?, "origin")?;
    given(members.parent.text()).map(|raw| uuid_of(raw, "parent")).transpose()?;
    let expires_at = given(members.expires_at.text());
    let expires_at = expires_at.map(|raw| moment(raw, "expires_at")).transpose()?;
    let value = ValueMembers {
        data: members.data.text(),
        text: members.text.text(),
        data_base64: members.data_base64.text(),
        content_type: members.content_type.text(),
        ttl: None,
    };
    let (content_type, body) = value.content(line, value_bytes_max)?;
    if members.size.text().is_some_and(|size| size.get() != body.len().to_string()) {
        return Err(Error::bad("`size` does not match the value; export with `exact=true`"));
    }
    let content = Content::value(content_type, &body);
    Ok(ImportedRecord { key, version, content, expires_at, body })
}

fn needed<'a>(raw: Option<&'a RawValue>, name: &str) -> Result<&'a RawValue, Error> {
    raw.ok_or_else(|| {
        Error::bad(format!(
            "`{name}` is missing; lines without a version must be imported as ordinary writes \
             (`kvs import` without --keep-versions)"
        ))
    })
}

/// Treats `null` as absent.
fn given(raw: Option<&RawValue>) -> Option<&RawValue> {
    raw.filter(|raw| raw.get() != "null")
}

fn moment(raw: &RawValue, name: &str) -> Result<Timestamp, Error> {
    let bad = || Error::bad(format!("`{name}` must look like \"2026-11-25T23:00:00.000000Z\""));
    Timestamp::from_rfc3339(&json::text(raw, name)?).ok_or_else(bad)
}

fn uuid_of(raw: &RawValue, name: &str) -> Result<Uuid, Error> {
    let bad = || Error::bad(format!("`{name}` must be a UUID with hyphens"));
    Uuid::try_parse(&json::text(raw, name)?).map_err(|_| bad())
}
