//! Compare-and-swap conditions.
//!
//! Every conditional write reduces to a [`Condition`]. The writer loads the key's current record
//! and calls [`Condition::holds`] with no other write in between. A condition that inspects the
//! value may be evaluated earlier, but the result is only valid while that record is current.
//! Deleted and expired records count as absent.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::patch::{Allowance, Patch, PatchError};
use super::{Header, Timestamp, json};

/// The state a client expects the key to be in.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Expected {
    /// The version with this uuid.
    Uuid(Uuid),
    /// The version with this timestamp. Never matches if the timestamp is ambiguous on this node
    /// (see [`Current::replaced_same_timestamp`]).
    Timestamp(Timestamp),
    /// The version with this uuid and this timestamp.
    Version {
        /// The uuid of the write.
        uuid: Uuid,
        /// The timestamp of the write.
        timestamp: Timestamp,
    },
    /// An equivalent JSON value, as defined by [`json::Text::equals`].
    Json(json::Text),
    /// A value with exactly these bytes.
    Bytes(Bytes),
    /// No live value.
    Absent,
    /// A live value, with any content.
    Exists,
}

/// The entity tags in a conditional header field. For `If-Match`, weak tags are excluded.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tags {
    /// `*`
    Any,
    /// The listed uuids. Other tags are dropped because they can never match.
    These(Vec<Uuid>),
}

/// One condition on the current record.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Condition {
    /// The `expected` field of a compare-and-swap request.
    Expect(Expected),
    /// `If-Match` (RFC 9110, section 13.1.1): the key exists and one of the tags matches.
    Match(Tags),
    /// `If-None-Match` (RFC 9110, section 13.1.2): none of the tags matches a live value.
    NoneMatch(Tags),
    /// No `test` operation in the patch fails. Only waiting patches need this condition, since the
    /// others run their tests as they are applied.
    Tests(Arc<Patch>, Allowance),
}

/// The live record that a condition is evaluated against.
#[derive(Clone, Copy, Debug)]
pub struct Current<'a> {
    /// The header of the record.
    pub header: &'a Header,
    /// Whether this record replaced one with the same timestamp on this node. A client that read
    /// the replaced record must not be able to match this one by timestamp.
    pub replaced_same_timestamp: bool,
    /// The value. Only required if [`Condition::needs_body`] returns true.
    pub body: Option<&'a [u8]>,
}

impl Condition {
    /// Whether [`Condition::holds`] needs the bytes of the value.
    pub fn needs_body(&self) -> bool {
        matches!(self, Self::Expect(Expected::Json(_)) | Self::Tests(..))
    }

    /// Whether `uuid` is one of the versions that the condition expects.
    pub fn expects(&self, uuid: Uuid) -> bool {
        match self {
            Self::Expect(Expected::Uuid(expected) | Expected::Version { uuid: expected, .. }) => {
                *expected == uuid
            }
            Self::Match(Tags::These(uuids)) => uuids.contains(&uuid),
            Self::Expect(_) | Self::Match(Tags::Any) | Self::NoneMatch(_) | Self::Tests(..) => {
                false
            }
        }
    }

    /// Whether the key has moved past the expected timestamp, so the condition can never be met.
    /// `header` belongs to the current record, which may be deleted or expired.
    pub fn is_past(&self, header: &Header) -> bool {
        match self {
            Self::Expect(Expected::Timestamp(at) | Expected::Version { timestamp: at, .. }) => {
                *at < header.version.timestamp
            }
            Self::Expect(_) | Self::Match(_) | Self::NoneMatch(_) | Self::Tests(..) => false,
        }
    }

    /// Evaluates the condition. Pass `None` if the key has no live value.
    pub fn holds(&self, current: Option<Current<'_>>) -> bool {
        let named = |tags: &Tags| match tags {
            Tags::Any => current.is_some(),
            Tags::These(uuids) => current.is_some_and(|c| uuids.contains(&c.header.version.uuid)),
        };
        match self {
            Self::Expect(expected) => expected.holds(current),
            Self::Match(tags) => named(tags),
            Self::NoneMatch(tags) => !named(tags),
            Self::Tests(patch, allowance) => {
                let value = current.and_then(|current| current.body);
                !matches!(patch.apply(value, &mut allowance.clone()), Err(PatchError::Test(_)))
            }
        }
    }
}

impl Expected {
    /// For a `value` that does not match, says why if that is only a matter of form.
    pub fn wrong_form(&self, value: &[u8]) -> Option<&'static str> {
        match self {
            Self::Json(json) if is_quoted(json.as_str().as_bytes(), value.trim_ascii()) => {
                Some("it has no quotes, unlike a JSON string in `data`; expect it as `text`")
            }
            Self::Json(_) if json::check(value).is_err() && json::check_document(value).is_ok() => {
                Some(
                    "a duplicate member makes it ambiguous as JSON; expect its `uuid` or its bytes",
                )
            }
            Self::Bytes(bytes) if is_quoted(value, bytes) => {
                Some("it is a JSON string, so the quotes are part of it; expect it with them")
            }
            Self::Bytes(bytes) if bytes.trim_ascii() == value.trim_ascii() => {
                Some("spaces or line breaks at its start or end differ; expect the exact bytes")
            }
            _ => None,
        }
    }

    fn holds(&self, current: Option<Current<'_>>) -> bool {
        let Some(current) = current else { return matches!(self, Self::Absent) };
        let version = &current.header.version;
        match self {
            Self::Uuid(uuid) => version.uuid == *uuid,
            Self::Timestamp(timestamp) => {
                version.timestamp == *timestamp && !current.replaced_same_timestamp
            }
            Self::Version { uuid, timestamp } => {
                version.uuid == *uuid && version.timestamp == *timestamp
            }
            Self::Json(expected) => current.body.is_some_and(|body| expected.equals(body)),
            Self::Bytes(bytes) => current.header.content.describes(bytes),
            Self::Absent => false,
            Self::Exists => true,
        }
    }
}

/// Whether `json` is `text` as a JSON string.
fn is_quoted(json: &[u8], text: &[u8]) -> bool {
    // An escape has at most six bytes, so a longer string is not worth parsing.
    json.trim_ascii().len() <= 6 * text.len() + 2
        && serde_json::from_slice::<String>(json).is_ok_and(|string| string.as_bytes() == text)
}

#[cfg(test)]
mod tests {
    use super::super::{Ancestry, Content, ContentType, Dot, NodeId, Version};
    use super::*;

    const UUID: Uuid = Uuid::from_u128(1);
    const OTHER: Uuid = Uuid::from_u128(2);

    fn at(micros: u64) -> Timestamp {
        Timestamp::saturating(micros)
    }

    fn header(body: &[u8]) -> Header {
        Header {
            version: Version { timestamp: at(10), origin_joined_at: at(1), uuid: UUID },
            dot: Dot::new(9, 1),
            origin: NodeId::from_u128(9),
            parent: None,
            ancestry: Ancestry::default(),
            expires_at: None,
            content: Content::value(ContentType::json(), body),
        }
    }

    fn json(text: &'static str) -> Condition {
        let text = json::Text::new(Bytes::from_static(text.as_bytes()));
        Condition::Expect(Expected::Json(text.unwrap()))
    }

    /// Evaluates the condition for an absent key, a live value and a value that displaced a twin.
    fn table(condition: &Condition, body: &[u8]) -> (bool, bool, bool) {
        let header = header(body);
        let current = |replaced_same_timestamp| {
            let body = condition.needs_body().then_some(body);
            condition.holds(Some(Current { header: &header, replaced_same_timestamp, body }))
        };
        (condition.holds(None), current(false), current(true))
    }

    #[test]
    fn the_decision_table() {
        use Condition::{Expect, Match, NoneMatch};
        let these = |uuids: &[Uuid]| Tags::These(uuids.to_vec());
        let version = |uuid, timestamp| Expect(Expected::Version { uuid, timestamp });
        let bytes = |b: &'static [u8]| Expect(Expected::Bytes(Bytes::from_static(b)));
        #[rustfmt::skip]
        let rows = [
            //                                            absent  live   after a twin
            (Expect(Expected::Uuid(UUID)),               (false,  true,  true)),
            (Expect(Expected::Uuid(OTHER)),              (false,  false, false)),
            (Expect(Expected::Timestamp(at(10))),        (false,  true,  false)),
            (Expect(Expected::Timestamp(at(9))),         (false,  false, false)),
            (version(UUID, at(10)),                      (false,  true,  true)),
            (version(OTHER, at(10)),                     (false,  false, false)),
            (version(UUID, at(11)),                      (false,  false, false)),
            (json("{\"n\":1.0}"),                        (false,  true,  true)),
            (json("{\"n\":2}"),                          (false,  false, false)),
            (bytes(b"{\"n\": 1}"),                       (false,  true,  true)),
            (bytes(b"{\"n\":1}"),                        (false,  false, false)),
            (Expect(Expected::Absent),                   (true,   false, false)),
            (Expect(Expected::Exists),                   (false,  true,  true)),
            (Match(Tags::Any),                           (false,  true,  true)),
            (Match(these(&[OTHER, UUID])),               (false,  true,  true)),
            (Match(these(&[OTHER])),                     (false,  false, false)),
            (Match(these(&[])),                          (false,  false, false)),
            (NoneMatch(Tags::Any),                       (true,   false, false)),
            (NoneMatch(these(&[])),                      (true,   true,  true)),
            (NoneMatch(these(&[OTHER, UUID])),           (true,   false, false)),
            (NoneMatch(these(&[OTHER])),                 (true,   true,  true)),
        ];
        for (condition, expected) in rows {
            assert_eq!(table(&condition, b"{\"n\": 1}"), expected, "{condition:?}");
        }
    }

    #[test]
    fn a_value_that_is_not_json_equals_no_json() {
        let null = json("null");
        assert_eq!(table(&null, b""), (false, false, false));
        assert_eq!(table(&null, b" null "), (false, true, true));
    }
}
