//! A key's bytes and their content type.

use std::borrow::Cow;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::Envelope;
use crate::error::{Error, Result};
use kvs_core::model::ContentType;

/// A value. A string converts to one as text, and a `Vec<u8>` as plain bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// Its bytes.
    pub bytes: Bytes,
    /// Its media type.
    pub content_type: String,
}

impl Value {
    fn new(bytes: impl Into<Bytes>, content_type: &ContentType) -> Self {
        Self { bytes: bytes.into(), content_type: content_type.as_str().to_owned() }
    }

    /// Encodes `data` as JSON.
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
        let bytes = match (envelope.data, envelope.text, envelope.data_base64) {
            (Some(json), ..) => json.get().as_bytes().to_vec(),
            (_, Some(text), _) => text.into_owned().into(),
            (.., bytes) => bytes?.0.into_owned(),
        };
        Some(Self {
            bytes: bytes.into(),
            content_type: envelope.content_type.map(Cow::into_owned)?,
        })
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
