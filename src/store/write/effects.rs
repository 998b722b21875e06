//! What a decision does: named changes, made by deciding and carried out by
//! [`Group::apply`](super::group::Group::apply).

use bytes::Bytes;

use crate::model::{Dot, Header, Key, Version};
use crate::store::disk::layout::{Extent, Stored, ValueName};
use crate::store::feed::{Announcement, Cause};
use crate::store::{Causal, NodeMode};

/// One change of what the store holds.
#[expect(clippy::large_enum_variant, reason = "a box would cost each write an allocation")]
pub(in crate::store) enum Effect {
    /// The entry of `key` becomes `stored`.
    PutRecord { key: Key, stored: Box<Stored> },
    /// The entry of `key` leaves.
    DropRecord { key: Key },
    /// A value is written apart from its record.
    PutValue { key: Key, name: ValueName, body: Bytes },
    /// A value that was written apart is freed.
    DropValue { key: Key, name: ValueName },
    /// An earlier record becomes, or stays, the revision of this number.
    PutRevision { key: Key, number: u64, raw: Bytes },
    /// The revision of this number goes.
    DropRevision { key: Key, number: u64 },
    /// A request is remembered at this key, under this number.
    PutRequest { number: u64, at: Vec<u8>, remembered: Vec<u8> },
    /// A request is forgotten.
    DropRequest { number: u64, at: Bytes },
    /// Which requests are remembered now.
    SetRequests(Extent),
    /// A superseded write is reported, with the value that it had.
    PutReport { number: u64, causal: Causal, report: Vec<u8>, value: Option<Bytes> },
    /// A report goes.
    DropReport { number: u64, has_value: bool },
    /// Which reports there are now.
    SetReports(Extent),
    /// A meta entry is written.
    PutMeta { name: &'static str, value: Vec<u8> },
    /// The mode of the node changes.
    SetMode(NodeMode),
    /// The feed gains a change.
    Announce(Announcement),
    /// The audit log gains the line of an accepted write of a client.
    Audit { kind: &'static str, key: Key, version: Version },
    /// A write of this node enters the context.
    Wrote(Dot),
}

/// All effects of one decision, in the order in which they are applied.
#[derive(Default)]
pub(in crate::store) struct Effects(Vec<Effect>);

impl Effects {
    pub fn push(&mut self, effect: Effect) {
        self.0.push(effect);
    }

    /// Adds a change to the feed.
    pub fn announce(&mut self, key: &Key, header: &Header, cause: Cause) {
        let (key, header) = (key.clone(), header.clone());
        let (body, is_touch, replaced) = (None, false, None);
        self.push(Effect::Announce(Announcement { key, header, cause, body, is_touch, replaced }));
    }
}

impl IntoIterator for Effects {
    type Item = Effect;
    type IntoIter = std::vec::IntoIter<Effect>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}
