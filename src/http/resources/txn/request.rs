//! Parses the body of a transaction. Errors include their location, such as `success[3].put`.

use std::collections::BTreeMap;

use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::api::schema::{AnySchema, Base64Schema, LifetimeSchema};
use crate::config::LimitsConfig;
use crate::http::answer::error::Error;
use crate::http::request::intent::{self, ExpectedBody, ValueMembers};
use crate::http::request::json::{self, JsonMember, ObjectText};
use crate::http::request::patch;
use crate::model::{Condition, Key};
use crate::store::{Change, Lifetime, Operation, PatchChange, Txn};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
pub(crate) struct TxnBody<'a> {
    /// The conditions that decide whether `success` or `failure` runs.
    compare: JsonMember<'a, Vec<CompareBody<'static>>>,
    /// Runs in order if all compares pass. Each key may be written only once.
    success: JsonMember<'a, Vec<OperationBody<'static>>>,
    /// Runs in order if any compare fails. Each key may be written only once.
    failure: JsonMember<'a, Vec<OperationBody<'static>>>,
    /// An alternative to the `Idempotency-Key` header.
    uuid: JsonMember<'a, Uuid>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend("required" = ["key", "expected"]))]
struct CompareBody<'a> {
    key: JsonMember<'a, Key>,
    expected: JsonMember<'a, ExpectedBody<'static>>,
}

/// Exactly one operation.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
struct OperationBody<'a> {
    put: JsonMember<'a, PutBody<'static>>,
    patch: JsonMember<'a, PatchBody<'static>>,
    delete: JsonMember<'a, KeyBody<'static>>,
    get: JsonMember<'a, KeyBody<'static>>,
}

/// Exactly one of `data`, `text` and `data_base64`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend(
    "required" = ["key"],
    "dependentSchemas" = {
        "content_type": { "anyOf": [{ "required": ["text"] }, { "required": ["data_base64"] }] }
    },
    "oneOf" = [{ "required": ["data"] }, { "required": ["text"] }, { "required": ["data_base64"] }]
))]
struct PutBody<'a> {
    key: JsonMember<'a, Key>,
    /// The value as JSON; its exact text is stored.
    data: JsonMember<'a, AnySchema>,
    /// The value as text.
    text: JsonMember<'a, String>,
    /// The value as bytes.
    data_base64: JsonMember<'a, Base64Schema>,
    /// The content type of `text` (by default `text/plain; charset=utf-8`) or `data_base64` (by
    /// default `application/octet-stream`).
    content_type: JsonMember<'a, String>,
    /// The time to live. By default the value never expires.
    ttl: JsonMember<'a, LifetimeSchema>,
}

/// Exactly one of `merge` and `patch`. The expiry is unchanged.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend(
    "required" = ["key"],
    "oneOf" = [{ "required": ["merge"] }, { "required": ["patch"] }]
))]
struct PatchBody<'a> {
    key: JsonMember<'a, Key>,
    /// A merge patch (RFC 7396).
    merge: JsonMember<'a, AnySchema>,
    /// A JSON patch (RFC 6902), extended with `increment` as in `PATCH /kv/{key}`.
    patch: JsonMember<'a, Vec<AnySchema>>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend("required" = ["key"]))]
struct KeyBody<'a> {
    key: JsonMember<'a, Key>,
}

/// Parses a transaction. The caller must set `content_bytes_max`.
pub(crate) fn parse(body: &Bytes, limits: &LimitsConfig) -> Result<Txn, Error> {
    let members: TxnBody<'_> = json::body(body)?;
    let compare = entries(members.compare.text(), "compare", limits);
    let success = entries(members.success.text(), "success", limits);
    let failure = entries(members.failure.text(), "failure", limits);
    Ok(Txn {
        compare: compares(&compare?, body)?,
        success: operations("success", &success?, body, limits)?,
        failure: operations("failure", &failure?, body, limits)?,
        uuid: members.uuid.text().map(intent::uuid).transpose()?,
        content_bytes_max: 0,
    })
}

/// Returns a list's entries, treating a missing list as empty.
fn entries<'a>(
    raw: Option<&'a RawValue>,
    name: &'static str,
    limits: &LimitsConfig,
) -> Result<Vec<&'a RawValue>, Error> {
    let Some(raw) = raw else { return Ok(Vec::new()) };
    let too_many = Error::TooManyOperations { list: name, max: limits.txn_operations_max };
    json::list(raw, name, limits.txn_operations_max)?.ok_or(too_many)
}

fn compares(raw: &[&RawValue], body: &Bytes) -> Result<Vec<(Key, Condition)>, Error> {
    let one = |(at, raw): (usize, &&RawValue)| {
        let place = format!("compare[{at}]");
        let object = json::object(raw, &place)?;
        compare(object, body).map_err(|error| error.at(place))
    };
    raw.iter().enumerate().map(one).collect()
}

fn compare(object: ObjectText<'_>, body: &Bytes) -> Result<(Key, Condition), Error> {
    let members: CompareBody<'_> = object.members()?;
    let key = key(&members.key)?;
    let expected = members.expected.text().ok_or_else(intent::expected_is_missing)?;
    let expected = intent::expected(expected, body).map_err(|error| error.at("expected"))?;
    Ok((key, Condition::Expect(expected)))
}

fn operations(
    list: &'static str,
    raw: &[&RawValue],
    body: &Bytes,
    limits: &LimitsConfig,
) -> Result<Vec<Operation>, Error> {
    let mut written = BTreeMap::new();
    let one = |(at, raw): (usize, &&RawValue)| {
        let place = format!("{list}[{at}]");
        let object = json::object(raw, &place)?;
        let operation =
            operation(object, body, limits).map_err(|error| error.at(place.as_str()))?;
        if let Operation::Write(key, _) = &operation
            && let Some(before) = written.insert(key.clone(), at)
        {
            let twice = format!("`{list}[{before}]` writes the same key; write each key once");
            return Err(Error::bad(twice).at(place));
        }
        Ok(operation)
    };
    raw.iter().enumerate().map(one).collect()
}

fn operation(
    object: ObjectText<'_>,
    body: &Bytes,
    limits: &LimitsConfig,
) -> Result<Operation, Error> {
    let members: OperationBody<'_> = object.members()?;
    let one_of = || Error::bad("specify exactly one of `put`, `patch`, `delete` and `get`");
    let given = [
        ("put", members.put.text()),
        ("patch", members.patch.text()),
        ("delete", members.delete.text()),
        ("get", members.get.text()),
    ];
    let mut given = given.into_iter().filter_map(|(name, raw)| raw.map(|raw| (name, raw)));
    let (Some((name, raw)), None) = (given.next(), given.next()) else { return Err(one_of()) };
    let object = json::object(raw, name)?;
    let operation = match name {
        "put" => put(object, body, limits.value_bytes_max),
        "patch" => patch(object, body, limits),
        "delete" => only_key(object).map(|key| Operation::Write(key, Change::Delete)),
        _ => only_key(object).map(Operation::Get),
    };
    operation.map_err(|error| error.at(name))
}

fn patch(object: ObjectText<'_>, body: &Bytes, limits: &LimitsConfig) -> Result<Operation, Error> {
    let members: PatchBody<'_> = object.members()?;
    let patch = match (members.merge.text(), members.patch.text()) {
        (Some(raw), None) => patch::merge(raw, body),
        (None, Some(raw)) => patch::operations(raw, body, "patch", limits.txn_operations_max),
        _ => Err(Error::bad("specify exactly one of `merge` and `patch`")),
    };
    let change = PatchChange::new(patch?, Lifetime::Keep, limits.value_bytes_max);
    Ok(Operation::Write(key(&members.key)?, Change::Patch(Box::new(change))))
}

fn put(object: ObjectText<'_>, body: &Bytes, bytes_max: usize) -> Result<Operation, Error> {
    let members: PutBody<'_> = object.members()?;
    let value = ValueMembers {
        data: members.data.text(),
        text: members.text.text(),
        data_base64: members.data_base64.text(),
        content_type: members.content_type.text(),
        ttl: members.ttl.text(),
    };
    Ok(Operation::Write(key(&members.key)?, value.put(body, bytes_max)?))
}

fn only_key(object: ObjectText<'_>) -> Result<Key, Error> {
    let members: KeyBody<'_> = object.members()?;
    key(&members.key)
}

fn key(member: &JsonMember<'_, Key>) -> Result<Key, Error> {
    let raw = member.text().ok_or(Error::bad("`key` is missing"))?;
    Ok(Key::parse(&json::text(raw, "key")?)?)
}
