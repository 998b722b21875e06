//! Reports of lost writes. Each is a replicated record, apart from those in [`let_go`](super::let_go).
//!
//! | key | value |
//! |---|---|
//! | `.kvs/lost/SITE/NUMBER.UUID` | a [`LostWrite`], followed by its [`Base`] if that is known |
//! | `.kvs/reports/HASH.UUID.NUMBER` | a [`MemberReport`] |
//!
//! The key is the report's *place*. `NUMBER` counts the reports of one node, and `HASH` stands for the
//! key of the lost write. A site's reports count against its quota.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::stored::matches_content;
use crate::types::{Base, Causal, Entry, Report, Reporter};
use kvs_core::model::internal::MEMBER_REPORTS;
use kvs_core::model::{Header, Key, NodeId, Record, SiteNumber, Timestamp};
use kvs_core::proto::wire;

/// What `kvs verify` says about a damaged report.
pub(super) const ADVICE: &str = "records are not affected, but `kvs superseded` may be incomplete";

/// What a node counts about its reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportCounts {
    /// The number of its latest report.
    pub last: u64,
    /// Whether it has ever deleted a report's record to make room.
    pub has_evicted: bool,
    /// The size of its `let_go` reports.
    pub let_go_bytes: u64,
    /// The number of the latest `let_go` report that it has dropped to make room, or zero.
    pub let_go_dropped: u64,
}

/// The part of a report that members and sites store alike.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostWrite {
    /// See [`Report::key`].
    pub key: Key,
    /// See [`Report::at`].
    pub at: Timestamp,
    /// See [`Report::causal`].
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
    pub(crate) fn decode(value: &[u8]) -> Option<(Self, Base)> {
        let without_base = |_| wire::decode(value).map(|report| (report, Base::Unknown));
        wire::decode(value).or_else(without_base).ok()
    }

    /// Encodes a site's report.
    pub(crate) fn encode(&self, base: &Base) -> Vec<u8> {
        if *base == Base::Unknown { wire::encode(self) } else { wire::encode(&(self, base)) }
    }

    fn into_report(self, base: Base, by: Reporter) -> Report {
        let Self { key, at, causal, in_txn, winner, lost } = self;
        let txn = in_txn.then_some(lost.header.version.uuid);
        let lost = Entry { body: lost.is_intact().then_some(lost.body), header: lost.header };
        let winner = winner.map(|header| Entry { header, body: None });
        Report { by, key, at, causal, txn, lost, winner, base: if_intact(base) }
    }
}

/// A wrong base would make a merge wrong, whereas an unknown one only prevents it.
fn if_intact(base: Base) -> Base {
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

impl MemberReport {
    pub(crate) fn decode(value: &[u8]) -> Option<Report> {
        let Self { node, name, report, base } = wire::decode(value).ok()?;
        Some(report.into_report(base, Reporter::Member(node, name)))
    }

    /// Returns the report in `value` without its lost value and its base.
    pub(crate) fn trim(value: &[u8]) -> Option<Bytes> {
        let mut whole: Self = wire::decode(value).ok()?;
        (whole.report.lost.body, whole.base) = (Bytes::new(), Base::Unknown);
        Some(wire::encode(&whole).into())
    }
}

/// Decodes the record at `place`, if it is a valid report. The winner comes without its value.
pub fn decode_report(place: &Key, value: &[u8]) -> Option<Report> {
    let Some(site) = SiteNumber::of_report(place) else { return MemberReport::decode(value) };
    LostWrite::decode(value).map(|(lost, base)| lost.into_report(base, Reporter::Site(site)))
}

/// What the places of the members' reports of one lost write begin with.
pub(crate) fn member_stem(key: &Key, uuid: Uuid) -> String {
    // The writes of a transaction share their uuid.
    let hash = blake3::hash(key.as_bytes()).as_bytes().first_chunk().copied().unwrap_or_default();
    format!("{MEMBER_REPORTS}/{:016x}.{uuid}.", u64::from_le_bytes(hash))
}

/// Returns the place of the report `number` of a member, or else of the `site`.
pub(crate) fn place_of(site: Option<NodeId>, number: u64, key: &Key, uuid: Uuid) -> Key {
    // The numbers begin again after a reinstall, so the uuid is needed too.
    let place = match site {
        Some(site) => format!("{}/{number:012}.{uuid}", SiteNumber::within(site).lost_prefix()),
        None => format!("{}{number:012}", member_stem(key, uuid)),
    };
    Key::parse(&place).unwrap_or_else(|_| unreachable!("it is valid"))
}

/// Whether `key` is the place of a member's report.
pub fn is_member_report(key: &Key) -> bool {
    key.as_str().strip_prefix(MEMBER_REPORTS).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns the number of the report at `place`, and the uuid of the lost write.
pub fn parse_place(place: &Key) -> Option<(u64, Uuid)> {
    let name = place.as_str().rsplit_once('/')?.1;
    let (number, uuid) = if is_member_report(place) {
        let (rest, number) = name.rsplit_once('.')?;
        (number, rest.split_once('.')?.1)
    } else {
        SiteNumber::of_report(place)?;
        name.split_once('.')?
    };
    Some((number.parse().ok()?, uuid.parse().ok()?))
}
