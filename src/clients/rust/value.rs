//! Values, their versions, and what calls return about them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};
use uuid::Uuid;

use crate::api::{Base64, Envelope, RevisionBody};
use crate::error::{Error, Result};
use crate::time::system_time;
use kvs_core::model::{ContentType, Key, Timestamp};

/// A part of a request's body.
pub(crate) type Fields = BTreeMap<&'static str, Json>;

/// A value and its content type. A string converts to a text value, and a `Vec<u8>` to plain bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// Its bytes.
    pub bytes: Bytes,
    /// Its media type.
    pub content_type: String,
}

impl Value {
    pub(crate) fn new(bytes: impl Into<Bytes>, content_type: &ContentType) -> Self {
        Self { bytes: bytes.into(), content_type: content_type.as_str().to_owned() }
    }

    /// Encodes `data` as JSON. As always with `serde_json`, NaN and infinity become `null`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if JSON cannot express it.
    pub fn json(data: &impl Serialize) -> Result<Self> {
        Ok(Self::new(serde_json::to_vec(data).map_err(Error::invalid)?, &ContentType::json()))
    }

    /// Decodes the value as JSON.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it is not a `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.bytes).map_err(Error::invalid)
    }

    /// Returns the value as text, if it is UTF-8.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        str::from_utf8(&self.bytes).ok()
    }

    /// Returns `None` if the envelope omits the value.
    pub(crate) fn of(envelope: Envelope<'_>) -> Option<Self> {
        Self::from_forms(envelope.content_type, envelope.data, envelope.text, envelope.data_base64)
    }

    fn from_forms(
        content_type: Option<Cow<'_, str>>,
        json: Option<Cow<'_, RawValue>>,
        text: Option<Cow<'_, str>>,
        bytes: Option<Base64<'_>>,
    ) -> Option<Self> {
        let bytes = match (json, text) {
            (Some(json), _) => json.get().as_bytes().to_vec(),
            (_, Some(text)) => text.into_owned().into(),
            _ => bytes?.0.into_owned(),
        };
        Some(Self { bytes: bytes.into(), content_type: content_type?.into_owned() })
    }

    /// Describes a write of this value for a swap or a transaction.
    pub(crate) fn fields(&self, ttl: Option<String>) -> Fields {
        let bytes = json!(Base64(self.bytes.as_ref().into()));
        let content = [("data_base64", bytes), ("content_type", json!(self.content_type))];
        content.into_iter().chain(ttl.map(|ttl| ("ttl", ttl.into()))).collect()
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::new(text, &ContentType::text())
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Self::new(bytes, &ContentType::octet_stream())
    }
}

/// Identifies one write of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Version {
    /// Differs for each write of the key.
    pub uuid: Uuid,
    /// In microseconds since 1970.
    pub timestamp: Timestamp,
}

impl Version {
    pub(crate) fn of(envelope: &Envelope<'_>) -> Self {
        Self { uuid: envelope.uuid, timestamp: envelope.timestamp }
    }
}

/// A value with its version and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The value.
    pub value: Value,
    /// Pass this to [`Client::cas`](crate::Client::cas).
    pub version: Version,
    /// `None` if the value never expires.
    pub expires_at: Option<SystemTime>,
}

impl Entry {
    pub(crate) fn of(envelope: Envelope<'_>) -> Option<Self> {
        Some(Self {
            expires_at: expiry_of(&envelope).map(system_time),
            version: Version::of(&envelope),
            value: Value::of(envelope)?,
        })
    }
}

/// One write in a key's history.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revision {
    /// `None` for a delete, and for a value that exceeds 64 KiB or is no longer stored.
    pub value: Option<Value>,
    /// The version that this write has made.
    pub version: Version,
    /// Whether the write was a delete.
    pub deleted: bool,
}

impl Revision {
    pub(crate) fn of(body: RevisionBody<'_>) -> Self {
        Self {
            value: Value::from_forms(body.content_type, body.data, body.text, body.data_base64),
            version: Version { uuid: body.uuid, timestamp: body.timestamp },
            deleted: body.deleted,
        }
    }
}

/// What a swap expects. A [`Version`], a [`Uuid`] and a [`Timestamp`] each convert to this.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expected {
    /// The key has this uuid and this timestamp.
    Version(Version),
    /// The key has this uuid.
    Uuid(Uuid),
    /// The key has this timestamp.
    Timestamp(Timestamp),
    /// The value has exactly these bytes.
    Bytes(Bytes),
    /// The value is equal to this JSON, however it is formatted.
    Json(Json),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

impl Expected {
    pub(crate) fn json(&self) -> Json {
        match self {
            Self::Version(version) => json!(version),
            Self::Uuid(uuid) => json!({ "uuid": uuid }),
            Self::Timestamp(timestamp) => json!({ "timestamp": timestamp }),
            Self::Bytes(bytes) => json!({ "data_base64": Base64(bytes.as_ref().into()) }),
            Self::Json(data) => json!({ "data": data }),
            Self::Exists => json!({ "exists": true }),
            Self::Absent => json!({ "absent": true }),
        }
    }
}

impl From<Version> for Expected {
    fn from(version: Version) -> Self {
        Self::Version(version)
    }
}

impl From<Uuid> for Expected {
    fn from(uuid: Uuid) -> Self {
        Self::Uuid(uuid)
    }
}

impl From<Timestamp> for Expected {
    fn from(timestamp: Timestamp) -> Self {
        Self::Timestamp(timestamp)
    }
}

/// The result of a swap or of a conditional delete.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Swap {
    /// The key was as expected. Contains the new version, or `None` if the write succeeded but its
    /// first response was lost.
    Won(Option<Version>),
    /// Nothing was written. Contains the key's current state, or `None` if the key does not exist.
    Lost(Option<Current>),
}

/// The state of a key, as a lost swap or a transaction has found it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Current {
    /// `None` if the node has omitted the value, for example because the token may not read it.
    pub value: Option<Value>,
    /// Pass this to [`Client::cas`](crate::Client::cas) to try again.
    pub version: Version,
}

impl Current {
    pub(crate) fn of(envelope: Envelope<'_>) -> Self {
        Self { version: Version::of(&envelope), value: Value::of(envelope) }
    }
}

pub(crate) fn expiry_of(envelope: &Envelope<'_>) -> Option<Timestamp> {
    envelope.expires_at.iter().flatten().find_map(|it| Timestamp::from_rfc3339(it))
}

pub(crate) fn parse_key(text: &str) -> Result<Key> {
    Key::parse(text).map_err(Error::invalid)
}
