//! The JSON request bodies.
//!
//! serde would read `null` as an absent field, and an array as a struct. The API accepts neither,
//! hence [`present`] and [`object`]. Rules that involve several fields are checked by the server.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Not;

use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use uuid::Uuid;

use super::schema::{AnySchema, Base64Schema, LifetimeSchema, TrueSchema};
use super::{Base64, present};
use kvs_core::model::status::NodeMode;
use kvs_core::model::{Key, Timestamp};

/// Exactly one of `data`, `text`, `data_base64` and `delete`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, bound(deserialize = "'de: 'a"))]
#[schemars(extend(
    "dependentSchemas" = {
        "content_type": { "anyOf": [{ "required": ["text"] }, { "required": ["data_base64"] }] }
    },
    "oneOf" = [
        { "required": ["data"] },
        { "required": ["text"] },
        { "required": ["data_base64"] },
        { "required": ["delete"], "not": { "required": ["ttl"] } }
    ]
))]
pub struct SwapBody<'a> {
    #[serde(deserialize_with = "object")]
    pub expected: ExpectedBody<'a>,
    /// The new value as JSON; its exact text is stored.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub data: Option<&'a RawValue>,
    /// The new value as text.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The new value as bytes.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Base64Schema")]
    pub data_base64: Option<Base64<'a>>,
    /// Deletes the key.
    #[serde(default, deserialize_with = "only_true", skip_serializing_if = "Not::not")]
    #[schemars(with = "TrueSchema")]
    pub delete: bool,
    /// The content type of `text` (by default `text/plain; charset=utf-8`) or `data_base64` (by
    /// default `application/octet-stream`).
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The time to live. By default the value never expires.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "LifetimeSchema")]
    pub ttl: Option<Box<RawValue>>,
    /// An alternative to the `Idempotency-Key` header.
    #[serde(default, deserialize_with = "hyphenated", skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
}

/// The expected state of a key. Use exactly one form.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound(deserialize = "'de: 'a"))]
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
pub struct ExpectedBody<'a> {
    /// The current value has this uuid. If `timestamp` is also given, both must match.
    #[serde(deserialize_with = "hyphenated", skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
    /// The current value has this timestamp, as read from this node.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<Timestamp>,
    /// The current value is equal to this JSON.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub data: Option<&'a RawValue>,
    /// The current value is exactly this text.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The current value has exactly these bytes.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Base64Schema")]
    pub data_base64: Option<Base64<'a>>,
    /// The key does not exist.
    #[serde(deserialize_with = "only_true", skip_serializing_if = "Not::not")]
    #[schemars(with = "TrueSchema")]
    pub absent: bool,
    /// The key exists.
    #[serde(deserialize_with = "only_true", skip_serializing_if = "Not::not")]
    #[schemars(with = "TrueSchema")]
    pub exists: bool,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound(deserialize = "'de: 'a"))]
pub struct TxnBody<'a> {
    /// The conditions that decide whether `success` or `failure` runs.
    #[serde(deserialize_with = "objects", skip_serializing_if = "Vec::is_empty")]
    pub compare: Vec<CompareBody<'a>>,
    /// Runs in order if all compares pass. Each key may be written only once.
    #[serde(deserialize_with = "objects", skip_serializing_if = "Vec::is_empty")]
    pub success: Vec<OperationBody<'a>>,
    /// Runs in order if any compare fails. Each key may be written only once.
    #[serde(deserialize_with = "objects", skip_serializing_if = "Vec::is_empty")]
    pub failure: Vec<OperationBody<'a>>,
    /// An alternative to the `Idempotency-Key` header.
    #[serde(deserialize_with = "hyphenated", skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, bound(deserialize = "'de: 'a"))]
pub struct CompareBody<'a> {
    #[schemars(with = "Key")]
    pub key: String,
    #[serde(deserialize_with = "object")]
    pub expected: ExpectedBody<'a>,
}

/// Exactly one operation.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound(deserialize = "'de: 'a"))]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
pub struct OperationBody<'a> {
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub put: Option<PutBody<'a>>,
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub patch: Option<PatchBody<'a>>,
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub delete: Option<KeyBody>,
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub get: Option<KeyBody>,
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub append: Option<AppendBody<'a>>,
}

/// Exactly one of `data`, `text` and `data_base64`, which are as in a `put`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, bound(deserialize = "'de: 'a"))]
#[schemars(extend(
    "dependentSchemas" = {
        "content_type": { "anyOf": [{ "required": ["text"] }, { "required": ["data_base64"] }] }
    },
    "oneOf" = [{ "required": ["data"] }, { "required": ["text"] }, { "required": ["data_base64"] }]
))]
pub struct AppendBody<'a> {
    /// The node chooses a key directly under this.
    #[schemars(with = "Key")]
    pub prefix: String,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub data: Option<&'a RawValue>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Base64Schema")]
    pub data_base64: Option<Base64<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
}

/// Exactly one of `data`, `text` and `data_base64`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, bound(deserialize = "'de: 'a"))]
#[schemars(extend(
    "dependentSchemas" = {
        "content_type": { "anyOf": [{ "required": ["text"] }, { "required": ["data_base64"] }] }
    },
    "oneOf" = [{ "required": ["data"] }, { "required": ["text"] }, { "required": ["data_base64"] }]
))]
pub struct PutBody<'a> {
    #[schemars(with = "Key")]
    pub key: String,
    /// The value as JSON; its exact text is stored.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub data: Option<&'a RawValue>,
    /// The value as text.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The value as bytes.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Base64Schema")]
    pub data_base64: Option<Base64<'a>>,
    /// The content type of `text` (by default `text/plain; charset=utf-8`) or `data_base64` (by
    /// default `application/octet-stream`).
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The time to live. By default the value never expires.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "LifetimeSchema")]
    pub ttl: Option<Box<RawValue>>,
}

/// Exactly one of `merge` and `patch`. The expiry is unchanged.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, bound(deserialize = "'de: 'a"))]
#[schemars(extend("oneOf" = [{ "required": ["merge"] }, { "required": ["patch"] }]))]
pub struct PatchBody<'a> {
    #[schemars(with = "Key")]
    pub key: String,
    /// A merge patch (RFC 7396).
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub merge: Option<&'a RawValue>,
    /// A JSON patch (RFC 6902), extended with `increment` as in `PATCH /kv/{key}`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<PatchOperation>")]
    pub patch: Option<&'a RawValue>,
}

/// One operation of a JSON patch (RFC 6902).
#[derive(Debug, Serialize, JsonSchema)]
pub struct PatchOperation {
    #[schemars(extend("enum" = ["add", "remove", "replace", "move", "copy", "test", "increment"]))]
    pub op: String,
    /// A JSON pointer (RFC 6901).
    pub path: String,
    /// The source of a `move` or `copy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The value of an `add`, `replace` or `test`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub value: Option<Box<RawValue>>,
    /// What an `increment` adds. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<i64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyBody {
    #[schemars(with = "Key")]
    pub key: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ModeBody {
    #[serde(deserialize_with = "mode")]
    pub mode: NodeMode,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaveBody {
    /// This node's name, as a safeguard against stopping the wrong node. With `force`, it may also
    /// name a member that is not running, which is then taken off the list.
    pub name: String,
    /// Leave even if some writes are not replicated. They remain in the data directory.
    #[serde(default)]
    pub force: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QuorumBody {
    /// The names of the 1 to 5 new voters.
    pub voters: Vec<String>,
    /// Begin a quorum in a cluster that has none.
    #[serde(default)]
    pub init: bool,
    /// Begin again, because a majority of the voters is lost for good. Writes that no connected node
    /// knows of are lost.
    #[serde(default)]
    pub recover: bool,
    /// Begin even if this node sees no other member, and recover even if the old voters answer.
    #[serde(default)]
    pub force: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupOptions {
    /// A new directory under `backup.dir`. Defaults to a name based on the current time.
    #[serde(default, deserialize_with = "present")]
    pub path: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeBody {
    /// The token's id (1 to 128 bytes), as printed by `kvs token show`.
    pub jti: String,
}

impl ExpectedBody<'_> {
    /// Expects the version with this uuid, or else that the key does not exist.
    pub fn version(uuid: Option<Uuid>) -> Self {
        Self { uuid, absent: uuid.is_none(), ..Self::default() }
    }
}

impl CompareBody<'_> {
    /// See [`ExpectedBody::version`].
    pub fn version(key: &Key, uuid: Option<Uuid>) -> Self {
        Self { key: key.to_string(), expected: ExpectedBody::version(uuid) }
    }
}

impl<'a> PutBody<'a> {
    /// Stores exactly these bytes.
    pub fn bytes(
        key: &str,
        value: &'a [u8],
        content_type: &str,
        ttl: Option<impl Serialize>,
    ) -> Self {
        Self {
            key: key.to_owned(),
            data_base64: Some(Base64(value.into())),
            content_type: Some(content_type.to_owned()),
            ttl: ttl.and_then(|ttl| to_raw_value(&ttl).ok()),
            ..Self::default()
        }
    }
}

impl<'a> From<PutBody<'a>> for OperationBody<'a> {
    fn from(put: PutBody<'a>) -> Self {
        Self { put: Some(put), ..Self::default() }
    }
}

impl OperationBody<'_> {
    pub fn delete(key: &str) -> Self {
        Self { delete: Some(key.into()), ..Self::default() }
    }
}

impl From<&str> for KeyBody {
    fn from(key: &str) -> Self {
        Self { key: key.to_owned() }
    }
}

/// A struct that can only be deserialized from a JSON object.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(fields))
            }
        }

        from.deserialize_map(Fields(PhantomData)).map(Self)
    }
}

fn object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Object::deserialize(from)?.0)
}

pub(super) fn present_object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    object(from).map(Some)
}

pub(super) fn objects<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    let list = Vec::<Object<T>>::deserialize(from)?;
    Ok(list.into_iter().map(|entry| entry.0).collect())
}

fn only_true<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    if bool::deserialize(from)? { Ok(true) } else { Err(D::Error::custom("use true or omit it")) }
}

/// Needed because serde would also accept `{"normal":null}` for an enum.
fn mode<'de, D: Deserializer<'de>>(from: D) -> Result<NodeMode, D::Error> {
    match String::deserialize(from)?.as_str() {
        "normal" => Ok(NodeMode::Normal),
        "read_only" => Ok(NodeMode::ReadOnly),
        _ => Err(D::Error::custom(r#"use "normal" or "read_only""#)),
    }
}

fn hyphenated<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Uuid>, D::Error> {
    match parse_uuid(&String::deserialize(from)?) {
        Some(uuid) => Ok(Some(uuid)),
        None => Err(D::Error::custom("use a UUID with hyphens")),
    }
}

/// Parses a hyphenated uuid, ignoring case.
#[must_use]
pub fn parse_uuid(text: &str) -> Option<Uuid> {
    // Only the hyphenated form is 36 bytes long.
    if text.len() == 36 { Uuid::try_parse(text).ok() } else { None }
}
