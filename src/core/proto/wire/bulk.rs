//! Messages that move many records or large values in small frames, so that what has arrived is
//! kept when a connection is lost. Either side of a sync session may send them.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Request, Response, WireError, WireRecord};
use crate::model::{Header, Key};
use crate::proto::context::Run;
use crate::proto::list::list;

/// A record, and the index of the list in its message that it was taken from.
pub type PartRecord = (u32, WireRecord);

/// A message between the requests and responses of a session, or within an offer.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bulk {
    /// Some of the records of the next request or response. See [`split`].
    Part(#[serde(deserialize_with = "list")] Vec<PartRecord>),
    /// Asks for the values of records that arrived without them. Each is answered, in order, by a
    /// [`Bulk::Value`] and its chunks.
    Fetch(#[serde(deserialize_with = "list")] Vec<WantedValue>),
    /// Announces the sender's current record for a key.
    Value {
        /// `None` if there is no record any more.
        header: Option<Header>,
        /// Where in the value the chunks begin.
        offset: u64,
    },
    /// The next bytes of a value.
    Chunk(Bytes),
    /// Like [`Bulk::Fetch`], but the answer begins with a [`Bulk::Busy`].
    TryFetch(#[serde(deserialize_with = "list")] Vec<WantedValue>),
    /// The keys whose values are left out of the answer, because they are on their way to another
    /// peer. The list may be empty.
    Busy(#[serde(deserialize_with = "list")] Vec<Key>),
    /// Asks what has changed since the session began, or since the last such request. It has the
    /// writes that its sender has seen since the session began.
    WantChanges {
        /// Those writes.
        #[serde(deserialize_with = "list")]
        seen: Vec<Run>,
        /// Whether to send larger values too, because fetching them has brought newer ones.
        with_values: bool,
    },
    /// A part of the answer, which is from one snapshot. Large values are left out.
    Changed(#[serde(deserialize_with = "list")] Vec<(Key, Header, Option<Bytes>)>),
    /// Ends the answer. `false` means that the sender cannot tell what has changed.
    ChangesEnd(bool),
}

/// A value that the sender of a [`Bulk::Fetch`] needs.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedValue {
    /// The record's key.
    pub key: Key,
    /// The hash of the value, from the header that has arrived.
    pub hash: [u8; 32],
    /// How many bytes of that value have already arrived.
    pub offset: u64,
}

/// A request or a response.
pub trait SessionMessage: Serialize + DeserializeOwned + Sized {
    /// Wraps a bulk message.
    fn from_bulk(bulk: Bulk) -> Self;
    /// Unwraps a bulk message.
    ///
    /// # Errors
    /// Gives the message back if it is of another kind.
    fn into_bulk(self) -> Result<Bulk, Self>;
    /// Returns the message's lists of complete records.
    fn records(&mut self) -> Vec<&mut Vec<WireRecord>>;
}

impl SessionMessage for Request {
    fn from_bulk(bulk: Bulk) -> Self {
        Self::Bulk(bulk)
    }

    fn into_bulk(self) -> Result<Bulk, Self> {
        if let Self::Bulk(bulk) = self { Ok(bulk) } else { Err(self) }
    }

    fn records(&mut self) -> Vec<&mut Vec<WireRecord>> {
        if let Self::Records(records) = self { vec![records] } else { Vec::new() }
    }
}

impl SessionMessage for Response {
    fn from_bulk(bulk: Bulk) -> Self {
        Self::Bulk(bulk)
    }

    fn into_bulk(self) -> Result<Bulk, Self> {
        if let Self::Bulk(bulk) = self { Ok(bulk) } else { Err(self) }
    }

    fn records(&mut self) -> Vec<&mut Vec<WireRecord>> {
        match self {
            Self::Records(all) => all.iter_mut().map(|batch| &mut batch.records).collect(),
            Self::Decoded { batch, .. } => vec![&mut batch.records],
            _ => Vec::new(),
        }
    }
}

/// Takes the records out of `message`, in parts of about `part_bytes`, to be sent before it. Takes
/// nothing if they would fit in one part.
pub fn split(message: &mut impl SessionMessage, part_bytes: usize) -> Vec<Bulk> {
    let lists = message.records();
    let total: usize = lists.iter().flat_map(|list| list.iter()).map(WireRecord::size).sum();
    if total <= part_bytes {
        return Vec::new();
    }
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;
    for (index, list) in (0..).zip(lists) {
        for record in list.drain(..) {
            if bytes >= part_bytes {
                parts.push(Bulk::Part(std::mem::take(&mut part)));
                bytes = 0;
            }
            bytes += record.size();
            part.push((index, record));
        }
    }
    parts.push(Bulk::Part(part));
    parts
}

/// Puts back the `records` that [`split`] took out of `message`.
///
/// # Errors
/// Fails if the message has no list for one of them.
pub fn join(message: &mut impl SessionMessage, records: Vec<PartRecord>) -> Result<(), WireError> {
    let mut lists = message.records();
    for (index, record) in records {
        let list = usize::try_from(index).ok().and_then(|index| lists.get_mut(index));
        list.ok_or_else(|| WireError("a part does not fit its message".to_owned()))?.push(record);
    }
    Ok(())
}
