//! The join string, and the messages between a site and its hub.
//!
//! The site opens every stream. On the first stream, it sends its [`Release`] and a [`Hello`], and
//! the hub sends [`HubMessage`], which the site answers with a [`SiteMessage`] or a
//! [`DataDirectory`]. On the other streams, the site sends [`SiteRequest`]s, and the hub answers each
//! in order.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::context::Run;
use super::element::ShortId;
use super::list::{list, map};
use super::release::Protocols;
use super::system::TokenId;
use super::wire;
use crate::model::site::KeyRange;
use crate::model::{
    CaHash, Content, Dot, Header, HubAddress, Key, Member, NodeId, Prefix, Record, SiteNumber,
    SiteScope, Timestamp,
};

/// The largest frame that a site may send.
pub const FRAME_BYTES_MAX: usize = 64 << 10;
/// A frame is closed once it has this much, and larger values travel in chunks of this size. A cut
/// loses at most one frame of each stream.
pub const PART_BYTES: usize = 16 << 10;

/// The most faults that a hub keeps for one site.
pub const FAULTS_MAX: usize = 8;

/// A longer [`SiteClaim`] is cut.
const CLAIM_BYTES_MAX: usize = 128;

const JOIN_START: &str = "kvs1.";
const JOIN_CHECK_BYTES: usize = 4;

/// All that a site needs to start. `Debug` shows only the name.
///
/// Its format is frozen.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The site's name.
    pub name: String,
    /// The site's id.
    pub id: NodeId,
    /// The id of its cluster.
    pub cluster: Uuid,
    /// The seed of its Ed25519 key.
    #[serde(skip)]
    pub secret: [u8; 32],
    /// Where it dials.
    pub hubs: Vec<HubAddress>,
    /// The CAs that it trusts until a hub names others.
    pub authorities: Vec<CaHash>,
}

impl Join {
    /// The public part of the join string. The secret follows it, in unpadded base64url.
    pub fn prefix(&self) -> String {
        let mut bytes = wire::encode(self);
        bytes.extend(blake3::hash(&bytes).as_bytes().iter().take(JOIN_CHECK_BYTES));
        format!("{JOIN_START}{}.", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// The join string: one line without spaces.
    pub fn to_text(&self) -> String {
        self.prefix() + &URL_SAFE_NO_PAD.encode(self.secret)
    }

    /// Parses a join string, ignoring white space.
    ///
    /// # Errors
    /// Returns advice that never quotes the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text: String = text.split_whitespace().collect();
        let Some(rest) = text.strip_prefix(JOIN_START) else {
            return Err(format!(
                "not a join string, which starts with `{JOIN_START}`; get one with `kvs site add`"
            ));
        };
        Self::decode(rest).ok_or_else(|| {
            "the join string is incomplete or damaged; copy it again, or get a new one with `kvs \
             site rekey`"
                .to_owned()
        })
    }

    fn decode(text: &str) -> Option<Self> {
        let (public, secret) = text.split_once('.')?;
        let public = URL_SAFE_NO_PAD.decode(public).ok()?;
        let (public, check) = public.split_last_chunk::<JOIN_CHECK_BYTES>()?;
        let secret = URL_SAFE_NO_PAD.decode(secret).ok()?.try_into().ok()?;
        let join = Self { secret, ..wire::decode(public).ok()? };
        Member::check_name(&join.name).ok()?;
        SiteNumber::of_node(join.id)?;
        blake3::hash(public).as_bytes().starts_with(check).then_some(join)
    }

    /// The key of the site's own Merkle tree. No other node knows it, so none can unbalance it.
    pub fn merkle_key(&self) -> [u8; 32] {
        blake3::derive_key("kvs 2026 site digest key, format 1", &self.secret)
    }
}

impl fmt::Debug for Join {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Join({})", self.name)
    }
}

/// A site's first message. Its format never changes, so that both ends can name a mismatch.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// What the site speaks.
    pub protocols: Protocols,
    /// The site's software version.
    pub software: String,
}

/// A site's second message. It is sent before the protocol is chosen, so it never changes either.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The clock of the site's machine. A time that it has from a hub must not confirm that hub's.
    pub now: Timestamp,
    /// Drawn at each start. It tells two machines with one join string apart.
    pub process: u64,
    /// The [`Terms::changed_at`] that the site was last given for its join string, or zero.
    pub terms_changed_at: Timestamp,
    /// The last tag in a [`HubMessage::Revoked`].
    pub revocations: ShortId,
    /// The site's `sync.metered`.
    pub is_metered: bool,
    /// Set if the site has a hub that works. It then only wants one that reaches other members.
    pub has_hub: bool,
}

/// A site's answer to [`HubMessage::Identify`].
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataDirectory {
    /// When the site first opened the directory. To the microsecond, this tells two machines apart.
    pub created_at: Timestamp,
    /// Set if a repair has lost data, which may have included the terms and the true `created_at`.
    pub has_lost_data: bool,
    /// Whether a hub has served the directory under an earlier join string.
    pub has_been_served: bool,
}

/// What a site says about its writes, at the start and at the end of a session.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxState {
    /// How many no hub has acknowledged.
    pub unsent: u64,
    /// Whether some may have been lost with a disk, and no operator has accepted that yet.
    pub has_lost_data: bool,
    /// Whether this data directory will take no more.
    pub is_final: bool,
}

/// A member whose context covers `runs` has all of a site's writes from before `until`.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// A time before a complete session began, by the hub's clock.
    pub until: Timestamp,
    /// The site's dots that the hub had seen at the end of that session.
    #[serde(deserialize_with = "list")]
    pub runs: Vec<Run>,
}

/// What each connection tells a site.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// What it may read and write.
    pub scope: SiteScope,
    /// Where it dials.
    pub hubs: Vec<HubAddress>,
    /// The CAs that it trusts.
    pub authorities: Vec<CaHash>,
    /// The timestamp of the site's record on the hub.
    pub changed_at: Timestamp,
}

/// A hub's answer to a site that it accepts.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The newest protocol that both speak.
    pub protocol: u32,
    /// The hub's name.
    pub name: String,
    /// The hub's id.
    pub id: NodeId,
    /// The hub's clock.
    pub now: Timestamp,
    /// The site's current terms.
    pub terms: Terms,
    /// The site's dots that the hub has seen.
    #[serde(deserialize_with = "list")]
    pub seen: Vec<Run>,
    /// What the hub has of a value that the site was sending.
    pub progress: Progress,
}

/// How much of a large value has arrived.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The hash of the whole value.
    pub hash: [u8; 32],
    /// The number of bytes.
    pub offset: usize,
}

/// A part of a large value. The record follows its last chunk.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// What has to have arrived before it.
    pub after: Progress,
    /// The size of the whole value.
    pub size: usize,
    /// The next bytes.
    pub bytes: Bytes,
}

/// Why a hub refuses or ends a connection.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CloseReason {
    /// The site should try another hub. This stays the first variant, for other releases.
    #[error("{0}")]
    Refused(String),
    /// The clocks disagree, and the hub's may be the wrong one.
    #[error("{0}")]
    WrongClock(String),
    /// The site should connect again at once.
    #[error("the site's settings have changed")]
    Changed,
    /// A newer connection has the same key.
    #[error(
        "two machines have used this site's join string; give one of them a site of its own with \
         `kvs site add`, and the other a new join string with `kvs site rekey`"
    )]
    Replaced,
}

/// A message from the hub on the first stream.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubMessage {
    /// The last message. This stays the first variant, for other releases.
    Close(CloseReason),
    /// Begins the connection, unless the site is refused.
    Welcome(Welcome),
    /// New writes. The site answers with [`SiteMessage::Ack`].
    Records(#[serde(deserialize_with = "list")] Vec<Offer>),
    /// Something has changed that only a session can tell.
    SessionDue,
    /// Whether the hub has other members and reaches none.
    CutOff(bool),
    /// Revoked tokens. The last of a series has a tag for all of the hub's revocations.
    Revoked(#[serde(deserialize_with = "list")] Vec<(TokenId, Timestamp)>, ShortId),
    /// The new [`Terms::hubs`], after the members have changed.
    Hubs(#[serde(deserialize_with = "list")] Vec<HubAddress>),
    /// The hub is about to stop. The site should finish its forwarded requests, and find another.
    Stopping,
    /// See [`SiteRecord::loss_accepted_at`](crate::model::SiteRecord::loss_accepted_at).
    AcceptLoss,
    /// Precedes the welcome if the hub has a part of a value of up to 64 KiB.
    /// [`Welcome::progress`] is only for larger values.
    MediumProgress(Progress),
    /// Asks a site that has no terms yet for its [`DataDirectory`], before any other message.
    Identify,
    /// Follows the answer to [`Self::Identify`] if the directory replaces one that may have had unsent
    /// writes.
    DataLost,
}

/// A message from the site on the first stream, after its hello.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteMessage {
    /// Makes the transport send an acknowledgement.
    Heartbeat,
    /// Answers [`HubMessage::Records`].
    Ack,
}

/// A record on its way in either direction.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The record's key.
    pub key: Key,
    /// The record's metadata.
    pub header: Header,
    /// The value, or empty for a tombstone. `None` if it is large, or was only touched.
    pub body: Option<Bytes>,
}

impl Offer {
    /// Estimates the encoded size.
    pub fn size(&self) -> usize {
        let value_bytes = self.body.as_ref().map_or(0, Bytes::len);
        wire::record_bytes(self.key.as_bytes().len(), value_bytes as u64)
    }

    /// Zeroes the hash of a value that travels with it. On a compressed link, that saves a third of a
    /// small record. The receiver calls [`Self::restore_hash`], and checks [`hash_offers`].
    #[must_use]
    pub fn without_hash(mut self) -> Self {
        if let (Content::Value { hash, .. }, Some(_)) = (&mut self.header.content, &self.body) {
            *hash = [0; 32];
        }
        self
    }

    /// Undoes [`Self::without_hash`].
    pub fn restore_hash(&mut self) {
        if let (Content::Value { hash, .. }, Some(body)) = (&mut self.header.content, &self.body)
            && *hash == [0; 32]
        {
            *hash = blake3::hash(body).into();
        }
    }

    /// Whether the value, if there is one, matches the header.
    pub fn is_intact(&self) -> bool {
        is_intact(&self.header, self.body.clone())
    }
}

fn is_intact(header: &Header, body: Option<Bytes>) -> bool {
    body.is_none_or(|body| Record { header: header.clone(), body }.is_intact())
}

/// A record that the site holds.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldRecord {
    /// The record's key.
    pub key: Key,
    /// The beginning of the record's hash.
    pub id: ShortId,
    /// The record's dot.
    pub dot: Dot,
}

impl HeldRecord {
    /// Describes a record.
    pub fn of(key: Key, header: &Header) -> Self {
        let id = header.hash().first_chunk().copied().unwrap_or_default();
        Self { key, id, dot: header.dot }
    }
}

/// What the site holds in a range.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Inventory {
    /// A hash of the records. The hub says whether its own differs.
    Fingerprint([u8; 16]),
    /// Every record. The hub sends a [`Difference`] for each key that differs.
    Records(#[serde(deserialize_with = "list")] Vec<HeldRecord>),
}

/// The hub's decision about one key.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The key.
    pub key: Key,
    /// The site's record that goes, even if the hub has an older one or none.
    pub goes: Option<(Dot, Removal)>,
    /// The hub's record. The value is left out if it is large.
    pub held: Option<(Header, Option<Bytes>)>,
}

/// Why a site's record goes.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// The members have seen it.
    Seen,
    /// The members have lost it or never had it, and no hub takes it from this site.
    NeverSeen,
}

/// How a site's session has ended.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionEnd {
    /// Nothing was left over.
    Complete,
    /// Writes are waiting for a wider scope. The hub cannot see those by itself.
    OutOfScope,
    /// Something else was left over.
    Incomplete,
}

/// Whether a hub wants the site to claim its whole past.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Floor {
    /// The site has few runs, or runs on two machines.
    Unwanted,
    /// Once the hub has caught up with the other members.
    Later,
    /// The next session should claim it.
    Now,
}

impl From<Offer> for Difference {
    fn from(Offer { key, header, body }: Offer) -> Self {
        Self { key, goes: None, held: Some((header, body)) }
    }
}

impl Difference {
    /// See [`Offer::is_intact`].
    pub fn is_intact(&self) -> bool {
        self.held.as_ref().is_none_or(|(header, body)| is_intact(header, body.clone()))
    }

    /// Estimates the encoded size.
    pub fn size(&self) -> usize {
        let body = self.held.as_ref().and_then(|(_, body)| body.as_ref());
        wire::record_bytes(self.key.as_bytes().len(), body.map_or(0, Bytes::len) as u64)
    }
}

/// A part of the answer to [`SiteRequest::Compare`].
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    /// The keys that differ.
    #[serde(deserialize_with = "list")]
    pub differences: Vec<Difference>,
    /// For each range that this part completes, whether it needs a closer look.
    #[serde(deserialize_with = "list")]
    pub differs: Vec<bool>,
    /// How far the next range has been compared, if it was begun.
    pub reached: Option<Bytes>,
}

/// What a hub has done with a site's record.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PushResult {
    /// The hub holds it.
    Held,
    /// The hub has seen it, but holds something else.
    Outdated,
    /// The hub needs its value.
    Lacking,
    /// The hub cannot take it now, for this reason.
    Postponed(String),
    /// Its dot would add a run, and the hub has too many of the site's.
    AtCap,
    /// It is not the site's, or is outside its scope.
    Refused,
}

/// A message from a site on any stream but the first.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteRequest {
    /// Sends the site's own records.
    Push(#[serde(deserialize_with = "list")] Vec<Offer>),
    /// Gets no response. The next [`Self::Push`] on the stream has the record.
    Chunk(Chunk),
    /// Compares ranges, which must be inside the site's share.
    Compare(#[serde(deserialize_with = "list")] Vec<(KeyRange, Inventory)>),
    /// Compares one key, and asks for its value even if that is large.
    Fetch(Key, Option<HeldRecord>, Progress),
    /// Asks whether the hub has seen these writes.
    HasSeen(#[serde(deserialize_with = "list")] Vec<Run>),
    /// Asks the hub to count these dots of the site's as seen.
    Claim(#[serde(deserialize_with = "list")] Vec<Run>),
    /// Ends a session.
    Finish {
        /// The site's clock.
        now: Timestamp,
        /// How the session went.
        ending: SessionEnd,
    },
    /// Asks how far the members' timestamps reach, because the site's lie in the future.
    High,
    /// Says all that is wrong with the site, and gets no response.
    Health(#[serde(deserialize_with = "list")] Vec<SiteFault>),
    /// Sends a unit that fits in a frame.
    Unit {
        /// The site's own records, in the order of their dots, and [`Offer::without_hash`].
        #[serde(deserialize_with = "list")]
        offers: Vec<Offer>,
        /// Their [`hash_offers`].
        hash: [u8; 32],
        /// Their dots, and those of the writes that they have overwritten.
        #[serde(deserialize_with = "list")]
        covered: Vec<Run>,
        /// Whether it lacks no part of any of its transactions, so that the hub may push it to others.
        is_whole: bool,
        /// Whether it is only valid if the hub has stored the previous unit of this stream.
        follows: bool,
    },
    /// Begins a larger unit, which the hub keeps in memory until it is committed.
    Begin {
        /// Where the hub keeps it.
        slot: Slot,
        /// As in [`Self::Unit`].
        #[serde(deserialize_with = "list")]
        covered: Vec<Run>,
        /// The sum of its records' [sizes](Offer::size), and of the lengths of their [`Subjects`].
        bytes: usize,
        /// As in [`Self::Unit`].
        is_whole: bool,
        /// With a smaller quota, the site would rather send it in pieces.
        quota_bytes_min: u64,
    },
    /// Sends the next records of the unit that this stream has begun, and gets no response. Until the
    /// commit, a [`Self::Chunk`] belongs to the first of them.
    Stage(#[serde(deserialize_with = "list")] Vec<Offer>),
    /// Ends that unit, whose records have this [`hash_offers`].
    Commit([u8; 32]),
    /// Asks where the hub's changes have got to.
    Position,
    /// Asks what has changed in the share since then.
    Changes {
        /// The answer to an earlier request.
        since: Position,
        /// Whether to send larger values too, because fetching them has brought newer ones.
        with_values: bool,
    },
    /// Gets no response.
    Outbox(OutboxState),
    /// Says who has written the records of the next [`Self::Push`], [`Self::Unit`] or [`Self::Stage`],
    /// and gets no response.
    Subjects(#[serde(deserialize_with = "map")] Subjects),
}

/// The `sub` of the token that each write was made with, if there was one.
pub type Subjects = BTreeMap<Dot, SiteClaim>;

/// What a site says about its client's token, for the hub's audit log. The hub cannot verify it, so
/// its length is limited however it is made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct SiteClaim(Box<str>);

impl SiteClaim {
    /// Any text of up to 128 bytes. It ends with `…` if it was cut.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<String> for SiteClaim {
    fn from(mut text: String) -> Self {
        if text.len() > CLAIM_BYTES_MAX {
            text.truncate(text.floor_char_boundary(CLAIM_BYTES_MAX - '…'.len_utf8()));
            text.push('…');
        }
        Self(text.into())
    }
}

/// Each kind of unit has its own place on the hub, so that they can travel side by side.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Slot {
    /// A part of the ordered queue.
    Ordered,
    /// A transaction with up to 64 KiB of values.
    Medium,
    /// A larger transaction.
    Large,
}

/// A place in the changes of one hub.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Positions of different epochs cannot be compared.
    pub epoch: u64,
    /// The number of the last change.
    pub position: u64,
}

/// Identifies the records of a unit, in order.
pub fn hash_offers(offers: &[Offer]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for Offer { key, header, .. } in offers {
        hasher.update(&header.hash()).update(blake3::hash(key.as_bytes()).as_bytes());
    }
    hasher.finalize().into()
}

/// Something that is wrong with a site, and that its hub cannot see. The hub chooses the words.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SiteFault {
    /// Its storage fails or hangs.
    DiskFailing,
    /// Its disk is full, or below its reserve.
    DiskFull,
    /// A repair or a new disk has lost records, which may have been unsent.
    DataLost,
    /// The follower that wrote this report on this prefix is no longer running.
    FollowerStopped(Prefix, Key),
    /// This report on this prefix has an error.
    FollowerFailed(Prefix, Key),
}

impl SiteFault {
    /// Whether it keeps the site from storing anything.
    pub fn is_of_disk(&self) -> bool {
        matches!(self, Self::DiskFailing | Self::DiskFull)
    }

    /// The follower's report that it is about, if any.
    pub fn report(&self) -> Option<&Key> {
        match self {
            Self::FollowerStopped(_, key) | Self::FollowerFailed(_, key) => Some(key),
            Self::DiskFailing | Self::DiskFull | Self::DataLost => None,
        }
    }
}

/// A hub's response to a [`SiteRequest`].
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubResponse {
    /// Answers [`SiteRequest::Push`] with one entry for each record, once they are durable.
    Pushed(#[serde(deserialize_with = "list")] Vec<PushResult>),
    /// Answers [`SiteRequest::Compare`], and repeats until all ranges are complete.
    Compared(Compared),
    /// Precedes [`Self::Fetched`].
    Chunk(Chunk),
    /// Answers [`SiteRequest::Fetch`]. `None` if the key does not differ.
    Fetched(Option<Box<Difference>>),
    /// Answers [`SiteRequest::HasSeen`] with the runs that the hub has seen in full, and
    /// [`SiteRequest::Claim`] with all of its runs of the site.
    Seen(#[serde(deserialize_with = "list")] Vec<Run>),
    /// Answers [`SiteRequest::Finish`] with the hub's clock.
    Finished(Timestamp, Floor),
    /// Answers [`SiteRequest::High`] with a time that no member's record from a site exceeds. Only a
    /// hub that is caught up can tell.
    High(Option<Timestamp>),
    /// Answers [`SiteRequest::Unit`] and [`SiteRequest::Commit`] once the unit is durable. The runs
    /// include the dots of the records that are [outdated](PushResult::Outdated).
    Stored(#[serde(deserialize_with = "list")] Vec<Run>),
    /// Answers the same requests if the hub has stored nothing, and [`SiteRequest::Begin`] if it has
    /// no memory for the unit.
    NotStored(PushResult),
    /// Answers [`SiteRequest::Begin`] with the last record that the hub has of the unit, and with what
    /// it has of the next one's value.
    Begun(Option<Dot>, Progress),
    /// Answers [`SiteRequest::Begin`] if the site's quota is too small.
    AboveQuota,
    /// Answers [`SiteRequest::Position`], and ends the answer to [`SiteRequest::Changes`]. `None`
    /// means that the hub cannot tell what has changed.
    Position(Option<Position>),
    /// A part of the answer to [`SiteRequest::Changes`], which is from one snapshot.
    Changed(#[serde(deserialize_with = "list")] Vec<Offer>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_string_survives_line_breaks_but_no_other_change() {
        let join = Join {
            name: "shop-7".to_owned(),
            id: SiteNumber::new_id([7; 16]),
            cluster: Uuid::from_u128(1),
            secret: [9; 32],
            hubs: vec!["a.example.com".parse().unwrap()],
            authorities: vec![[3; 32]],
        };
        let text = join.to_text();
        for at in 0..text.len() {
            let (start, rest) = text.split_at(at);
            assert_eq!(Join::parse(&format!("{start}\r\n{rest}")).as_ref(), Ok(&join));
            assert!(Join::parse(start).is_err());
            if at < join.prefix().len() && !rest.starts_with('x') {
                assert!(Join::parse(&format!("{start}x{}", &rest[1..])).is_err());
            }
        }
    }
}
