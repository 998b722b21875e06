//! Pins the formats of this crate.

use std::time::Duration;

use bytes::Bytes;
use kvs_schema::Schema;
use uuid::Uuid;

use super::{START, foreign};
use crate::backup::Backup;
use crate::format::Grant;
use crate::format::Log;
use crate::format::RecordSum;
use crate::format::Remembered;
use crate::format::StoredEpoch;
use crate::format::StoredLeaf;
use crate::format::Totals;
use crate::format::db8::StoredReport;
use crate::format::{Body, Charge, LocalFlags, Stored};
use crate::identity::Identity;
use crate::types::RequestId;
use crate::{
    Answer, Causal, Change, Lifetime, LostWrite, NodeMode, Operation, OperationResult, Selection,
    StrongBatch, StrongRefusal, Task, Txn, Usage, Verdict, Write,
};
use kvs_core::model::{Condition, ContentType, Dot, Expected, Key, SiteNumber, Timestamp};

#[test]
fn the_schema_of_rows_is_pinned() {
    Schema::default()
        .bincode::<crate::Base>()
        .bincode::<Causal>()
        .bincode::<Grant>()
        .bincode::<Identity>()
        .bincode::<Log>()
        .bincode::<LostWrite>()
        .bincode::<crate::format::MemberReport>()
        .bincode::<NodeMode>()
        .bincode::<RecordSum>()
        .bincode::<Remembered>()
        .bincode::<crate::format::ReportCounts>()
        .bincode::<StoredReport>()
        .bincode::<Totals>()
        .bincode::<Usage>()
        .named::<StoredEpoch>("epoch of the feed")
        .named::<StoredLeaf<Bytes>>("leaf of the Merkle tree")
        .json_with::<Backup>("2026-12-31T00:00:00Z")
        .value("name of a subject", crate::format::subjects::name(&Key::parse("a").unwrap()))
        .value(
            "names of a restore",
            [kvs_core::model::internal::RESTORED, crate::format::meta::RESTORED_AT],
        )
        .value(
            "key of a closed site",
            crate::backup::closed_key(SiteNumber::new(1).unwrap()).as_str(),
        )
        .check("rows");
}

#[test]
fn the_schema_of_requests_is_pinned() {
    let (key, uuid) = (Key::parse("a").unwrap(), Some(Uuid::from_u128(1)));
    let change = Change::put(ContentType::json(), "1".into(), Lifetime::Keep);
    let absent = Condition::Expect(Expected::Absent);
    let txn = Txn {
        compare: vec![(key.clone(), absent.clone())],
        success: vec![Operation::Write(key.clone(), change.clone())],
        failure: vec![Operation::Get(key.clone())],
        uuid,
        content_bytes_max: 0,
    };
    let write = Write { key, change, conditions: vec![absent], uuid };
    Schema::default()
        .bincode::<Answer>()
        .bincode::<Change>()
        .bincode::<Lifetime>()
        .bincode::<Operation>()
        .bincode::<OperationResult>()
        .bincode::<Selection>()
        .bincode::<StrongBatch>()
        .bincode::<StrongRefusal>()
        .bincode::<crate::write::append::Tail>()
        .bincode::<Task>()
        .bincode::<Verdict>()
        .value("fingerprint of a write", RequestId::of_write(&write).unwrap().fingerprint)
        .value("fingerprint of a transaction", RequestId::of_txn(&txn).unwrap().fingerprint)
        .check("requests");
}

#[test]
fn the_schema_of_records_is_pinned() {
    let mut plain = Stored::new(foreign(START, 9, Some(b"{}")).header, Body::Apart([6; 8]));
    plain.header.dot = Dot::new(u64::MAX, 1);
    let setters: [fn(&mut LocalFlags); 11] = [
        |it| it.replaced_same_timestamp = true,
        |it| it.named = true,
        |it| it.in_txn = true,
        |it| it.superseded = true,
        |it| it.expired = true,
        |it| it.unconfirmed = true,
        |it| it.ends_early = true,
        |it| it.lifetime_set_at = Some(Timestamp::saturating(START - 1)),
        |it| it.written_after = Some(Duration::from_secs(2)),
        |it| it.ends_after = Some(Duration::from_secs(3)),
        |it| it.charge = SiteNumber::new(4).map(|payer| Charge { payer, history_bytes: 5 }),
    ];
    let mut schema = Schema::default();
    let mut stored = plain;
    for (number, set) in setters.iter().enumerate() {
        set(&mut stored.flags);
        schema.value(&format!("with flag {number:02}"), blake3::hash(&stored.encode()).to_hex());
    }
    schema.check("records");
}
