//! Pins the formats of this crate. The formats of gossip are pinned in `membership`.

use kvs_schema::Schema;

use super::context::CausalContext;
use super::element::{ElementKey, Sum};
use super::quorum::{self, VoterConfig};
use super::system::SystemSet;
use super::{site, wire};
use crate::model::log::Cursor;
use crate::model::member::KnownMember;
use crate::model::patch::{Patch, PatchError, PatchOperation};
use crate::model::{
    Condition, Content, Dot, Expected, Key, MemberState, Receipt, Record, SiteRecord, Tags,
};

#[test]
fn the_schema_of_the_model_is_pinned() {
    Schema::default()
        .bincode::<Condition>()
        .bincode::<Content>()
        .bincode::<Cursor>()
        .bincode::<Expected>()
        .bincode::<KnownMember>()
        .bincode::<MemberState>()
        .bincode::<Patch>()
        .bincode::<PatchError>()
        .bincode::<PatchOperation>()
        .bincode::<Receipt>()
        .bincode::<Record>()
        .bincode::<Tags>()
        .json::<SiteRecord>()
        .check("model");
}

#[test]
fn the_schema_of_replication_is_pinned() {
    let mut sum = Sum::default();
    sum.add(&ElementKey::new(&[1; 32]).element(b"a", &[2; 32]));
    let mut context = CausalContext::default();
    context.insert(Dot::new(1 << 60, 7));
    Schema::default()
        .bincode::<wire::bulk::Bulk>()
        .bincode::<wire::CutRange>()
        .bincode::<wire::OfferMessage>()
        .bincode::<wire::Push>()
        .bincode::<wire::PushAnswer>()
        .bincode::<wire::Request>()
        .bincode::<wire::Response>()
        .bincode::<wire::WantedMode>()
        .bincode::<SystemSet>()
        .value("id of a range", sum.id_between(b"a", b"b"))
        .value("sums of a context", blake3::hash(&wire::encode(&context.sums())).to_hex())
        .check("replication");
}

#[test]
fn the_schema_of_sites_is_pinned() {
    Schema::default()
        .bincode::<site::CloseReason>()
        .bincode::<site::DataDirectory>()
        .bincode::<site::Floor>()
        .bincode::<site::Hello>()
        .bincode::<site::HubMessage>()
        .bincode::<site::HubResponse>()
        .bincode::<site::Inventory>()
        .bincode::<site::SiteFault>()
        .bincode::<site::Join>()
        .bincode::<site::PushResult>()
        .bincode::<site::Release>()
        .bincode::<site::Removal>()
        .bincode::<site::SessionEnd>()
        .bincode::<site::SiteMessage>()
        .bincode::<site::SiteRequest>()
        .bincode::<site::Slot>()
        .check("sites");
}

#[test]
fn the_schema_of_the_voters_is_pinned() {
    let config = VoterConfig { secret: [1; 32], seed: 2, ..VoterConfig::default() };
    let register = |key| config.register(&Key::parse(key).unwrap());
    Schema::default()
        .bincode::<quorum::DiffRequest>()
        .bincode::<quorum::RequestKind>()
        .bincode::<quorum::StateDiff>()
        .bincode::<quorum::Vote>()
        .bincode::<quorum::VoterReplies>()
        .bincode::<quorum::VoterReply>()
        .bincode::<quorum::VoterRequests>()
        .value("id of a configuration", config.id())
        .value("register of a key", wire::encode(&register("strong/a")))
        .value("register of a group", wire::encode(&register("strong/@a/b")))
        .value("actor of a register", config.actor(register("strong/a")))
        .check("voters");
}
