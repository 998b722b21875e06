//! Lost-write reports as replicated records, one for each report in a node's log.
//!
//! | key | value |
//! |---|---|
//! | `.kvs/lost/SITE/NUMBER.UUID` | a [`LostWrite`], followed by its [`Base`] if that is known |
//! | `.kvs/reports/HASH.UUID.NUMBER` | a [`MemberReport`] |
//!
//! `NUMBER` is the report's place in that log, and `HASH` stands for the key of the lost write. A
//! site's records count against its quota. Deleting either the record or the report removes the other.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::stored::matches_content;
use crate::types::{Base, Causal, Entry, Superseded};
use kvs_core::model::internal::MEMBER_REPORTS;
use kvs_core::model::{Header, Key, NodeId, Record, SiteNumber, Timestamp};
use kvs_core::proto::wire;

/// A report with its lost value.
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
    /// The lost write. Its value is empty if it was damaged or dropped.
    pub lost: Record,
}

impl LostWrite {
    /// Decodes a site's report. A stolen site can make up any of it, including the key and the origins.
    pub fn decode(value: &Bytes) -> Option<Superseded> {
        let without_base = |_| wire::decode(value).map(|report| (report, Base::Unknown));
        let (report, base): (Self, _) = wire::decode(value).or_else(without_base).ok()?;
        Some(report.with_base(base))
    }

    pub(crate) fn encode(&self, base: &Base) -> Vec<u8> {
        if *base == Base::Unknown { wire::encode(self) } else { wire::encode(&(self, base)) }
    }

    fn with_base(self, base: Base) -> Superseded {
        let Self { key, at, causal, in_txn, winner, lost } = self;
        let txn = in_txn.then_some(lost.header.version.uuid);
        let lost = Entry { body: lost.is_intact().then_some(lost.body), header: lost.header };
        let winner = winner.map(|header| Entry { header, body: None });
        Superseded { key, at, causal, txn, lost, winner, base: if_intact(base) }
    }
}

/// A wrong base would make a merge wrong, whereas an unknown one only prevents it.
pub(crate) fn if_intact(base: Base) -> Base {
    let is_intact =
        |it: &Entry| it.body.as_ref().is_some_and(|body| matches_content(&it.header.content, body));
    if base.entry().is_none_or(is_intact) { base } else { Base::Unknown }
}

/// A member's report. It has the member's name, because it may outlast the membership.
///
/// Its format is frozen.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub node: NodeId,
    pub name: String,
    pub report: LostWrite,
    pub base: Base,
}

/// The node that has made a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reporter {
    /// A site, which may have made it up.
    Site(SiteNumber),
    /// A member, with its name.
    Member(NodeId, String),
}

impl Reporter {
    /// Its number, if it is a site.
    pub fn site(&self) -> Option<SiteNumber> {
        if let Self::Site(site) = self { Some(*site) } else { None }
    }
}

/// Decodes the record at `place`, if it is a valid report.
pub(crate) fn decode_record(place: &Key, value: &Bytes) -> Option<(Superseded, Reporter)> {
    if let Some(site) = SiteNumber::of_report(place) {
        return Some((LostWrite::decode(value)?, Reporter::Site(site)));
    }
    let MemberReport { node, name, report, base } = wire::decode(value).ok()?;
    Some((report.with_base(base), Reporter::Member(node, name)))
}

/// What the keys of the members' reports of one lost write begin with.
pub(crate) fn member_stem(key: &Key, uuid: Uuid) -> String {
    format!("{MEMBER_REPORTS}/{:016x}.{uuid}.", hash_of(key))
}

/// Tells apart the writes of a transaction, which share their uuid.
fn hash_of(key: &Key) -> u64 {
    u64::from_le_bytes(
        blake3::hash(key.as_bytes()).as_bytes().first_chunk().copied().unwrap_or_default(),
    )
}

/// Returns the key of the record for the report `number` of a member, or else of the `site`.
pub(crate) fn place_of(site: Option<NodeId>, number: u64, key: &Key, uuid: Uuid) -> Option<Key> {
    // The numbers begin again after a reinstall, so the uuid is needed too.
    let place = match site {
        Some(site) => format!("{}/{number:012}.{uuid}", SiteNumber::within(site).lost_prefix()),
        None => format!("{}{number:012}", member_stem(key, uuid)),
    };
    Key::parse(&place).ok()
}

/// Whether `key` is the place of a member's report.
pub fn is_member_report(key: &Key) -> bool {
    key.as_str().strip_prefix(MEMBER_REPORTS).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns the number of a report in its node's log, and the uuid of the lost write.
pub(crate) fn parse_key(key: &Key) -> Option<(u64, Uuid)> {
    let name = key.as_str().rsplit_once('/')?.1;
    let (number, uuid) = if is_member_report(key) {
        let (rest, number) = name.rsplit_once('.')?;
        (number, rest.split_once('.')?.1)
    } else {
        SiteNumber::of_report(key)?;
        name.split_once('.')?
    };
    Some((number.parse().ok()?, uuid.parse().ok()?))
}
