//! A site's lost-write reports, as records below `.kvs/lost/NUMBER/`.
//!
//! The site writes one record for each report in its log. These records are replicated, count
//! against the quota and are deleted like its other records. Deleting either the record or the
//! report removes the other.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::types::{Causal, Entry, Superseded};
use kvs_core::model::{Header, Key, Record, SiteNumber, Timestamp};
use kvs_core::proto::wire;

/// The value of such a record.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostWrite {
    /// See [`Superseded::key`].
    pub key: Key,
    /// See [`Superseded::at`].
    pub at: Timestamp,
    /// See [`Superseded::causal`].
    pub causal: Causal,
    /// Whether the lost write was part of a transaction.
    pub in_txn: bool,
    /// The winning write, if any.
    pub winner: Option<Header>,
    /// The lost write. Its value is empty if it was damaged.
    pub lost: Record,
}

impl LostWrite {
    /// Decodes a report. A stolen site can make up any of it, including the key and the origins.
    pub fn decode(value: &Bytes) -> Option<Superseded> {
        let Self { key, at, causal, in_txn, winner, lost } = wire::decode(value).ok()?;
        let txn = in_txn.then_some(lost.header.version.uuid);
        let lost = Entry { body: lost.is_intact().then_some(lost.body), header: lost.header };
        let winner = winner.map(|header| Entry { header, body: None });
        Some(Superseded { key, at, causal, txn, lost, winner })
    }
}

/// Returns the number of a report in its site's log, and the uuid of the lost write.
pub(crate) fn parse_key(key: &Key) -> Option<(u64, Uuid)> {
    SiteNumber::of_report(key)?;
    let (number, uuid) = key.as_str().rsplit_once('/')?.1.split_once('.')?;
    Some((number.parse().ok()?, uuid.parse().ok()?))
}
