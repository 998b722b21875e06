//! The format of membership datagrams: a version byte followed by bincode.
//!
//! Decoding validates all input, never panics, and has bounded allocations.

use std::net::SocketAddr;

use bincode::config::{Configuration, Limit, LittleEndian, Varint, standard};
use bytes::{Buf, BufMut};
use foca::State;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::MEMBERS_MAX;
use crate::model::{Invalid, Member, MemberState, NodeId, Timestamp};

/// The maximum plaintext size. Sealing adds 45 bytes for a total of 1,232, which is the minimum
/// IPv6 MTU (RFC 8200, section 5) minus the IPv6 and UDP headers.
pub const DATAGRAM_BYTES_MAX: usize = 1187;

/// The first byte of a datagram: a SWIM message, a [discovery ping](super::discovery) or its
/// answer.
const FORMAT: u8 = 2;
const DISCOVERY_PING: u8 = 3;
const ANSWER: u8 = 4;
/// A discovery ping is padded to the size of the largest answer.
const DISCOVERY_PING_BYTES: usize = 200;
const UNDECODABLE: MembershipError = MembershipError::Malformed("truncated or undecodable");

/// A node's self-reported stage. Changing it increments the generation. The variant order is part
/// of the wire format.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Stage {
    Serving,
    /// The node is in its initial sync, so its data may be incomplete.
    Syncing,
    /// The node is shutting down gracefully.
    Leaving,
    /// The node is not expected back. An operator can say that for a dead one.
    Retired,
}

/// One run of a node. For a given id, the identity with the higher `generation` is newer.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberIdentity {
    pub(super) member: Member,
    pub(super) generation: u64,
    pub(super) stage: Stage,
}

/// The header of every datagram. The incarnation counts the suspicions that the sender has refuted.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DatagramHeader {
    pub(super) src: MemberIdentity,
    pub(super) src_incarnation: u16,
    pub(super) dst: MemberIdentity,
    pub(super) message: Message,
}

/// A SWIM message. Each `u8` is a probe number, and each identity is the third party of an indirect
/// probe. The variant order is part of the wire format.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    Ping(u8),
    Ack(u8),
    PingReq(MemberIdentity, u8),
    IndirectPing(MemberIdentity, u8),
    IndirectAck(MemberIdentity, u8),
    ForwardedAck(MemberIdentity, u8),
    Announce,
    Feed,
    Gossip,
    /// The sender considers the receiver down. `known` is the highest generation it has seen for
    /// the receiver, which lets a node recover after its clock was set back.
    TurnUndead {
        known: u64,
    },
}

/// Ties an answer to a discovery ping.
pub(super) type Nonce = [u8; 8];

/// Tells the sender of a discovery ping who is here.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiscoveryAnswer {
    pub(super) nonce: Nonce,
    pub(super) member: Member,
}

pub(super) enum Datagram {
    Swim(Box<DatagramHeader>, Vec<Update>),
    DiscoveryPing(Nonce),
    Answer(DiscoveryAnswer),
}

/// Decodes and checks a datagram of any kind.
pub(super) fn decode_any(bytes: &[u8]) -> Result<Datagram, MembershipError> {
    match bytes {
        [DISCOVERY_PING, rest @ ..] if bytes.len() == DISCOVERY_PING_BYTES => {
            Ok(Datagram::DiscoveryPing(*rest.first_chunk().ok_or(UNDECODABLE)?))
        }
        [DISCOVERY_PING, ..] => Err(UNDECODABLE),
        [ANSWER, rest @ ..] => {
            let answer: DiscoveryAnswer = decode_next(&mut { rest })?;
            check_member(&answer.member)?;
            Ok(Datagram::Answer(answer))
        }
        _ => decode(bytes).map(|(header, updates)| Datagram::Swim(Box::new(header), updates)),
    }
}

pub(super) fn encode_discovery_ping(nonce: Nonce) -> Vec<u8> {
    let mut bytes = [&[DISCOVERY_PING][..], &nonce].concat();
    bytes.resize(DISCOVERY_PING_BYTES, 0);
    bytes
}

pub(super) fn encode_answer(answer: &DiscoveryAnswer) -> Result<Vec<u8>, MembershipError> {
    let mut bytes = Vec::new().limit(DISCOVERY_PING_BYTES);
    encode_into(&(ANSWER, answer), &mut bytes)?;
    Ok(bytes.into_inner())
}

pub(super) fn check_member(member: &Member) -> Result<(), MembershipError> {
    if member.id == NodeId::from_u128(0) {
        return Err(MembershipError::Malformed("a member has no id"));
    }
    member.check()?;
    if member.gossip.port() == 0 {
        return Err(MembershipError::Malformed("a member has an unusable gossip address"));
    }
    Ok(())
}

/// A member's identity, incarnation and state, as spread by gossip.
pub(super) type Update = foca::Member<MemberIdentity>;

impl MemberIdentity {
    /// Returns a placeholder for whichever node listens at `address`.
    pub(super) fn anyone_at(address: SocketAddr) -> Self {
        let member = Member {
            id: NodeId::from_u128(0),
            name: String::new(),
            joined_at: Timestamp::ZERO,
            started_at: Timestamp::ZERO,
            gossip: address,
            peer: address,
            http: address,
            software: String::new(),
        };
        Self { member, generation: 0, stage: Stage::Serving }
    }

    pub(super) fn is_anyone(&self) -> bool {
        self.member.id == NodeId::from_u128(0)
    }

    pub(super) fn check(&self) -> Result<(), MembershipError> {
        check_member(&self.member)
    }
}

impl DatagramHeader {
    fn check(&self) -> Result<(), MembershipError> {
        self.src.check()?;
        match &self.message {
            Message::Announce if self.dst.is_anyone() => return Ok(()),
            Message::PingReq(other, _)
            | Message::IndirectPing(other, _)
            | Message::IndirectAck(other, _)
            | Message::ForwardedAck(other, _) => other.check()?,
            _ => {}
        }
        self.dst.check()
    }
}

/// The limit rejects oversized length prefixes before anything is allocated.
const CONFIG: Configuration<LittleEndian, Varint, Limit<DATAGRAM_BYTES_MAX>> =
    standard().with_limit::<DATAGRAM_BYTES_MAX>();

/// Appends a header; leaves `buffer` unchanged when it does not fit.
pub(super) fn encode_header(
    header: &DatagramHeader,
    buffer: &mut impl BufMut,
) -> Result<(), MembershipError> {
    encode_into(&(FORMAT, header), buffer)
}

/// Appends an update; leaves `buffer` unchanged when it does not fit.
pub(super) fn encode_update(
    update: &Update,
    buffer: &mut impl BufMut,
) -> Result<(), MembershipError> {
    encode_into(&(update.id(), update.incarnation(), from_foca(update.state())), buffer)
}

/// Decodes and checks a header, and advances `bytes` past it.
pub(super) fn decode_header(bytes: &mut &[u8]) -> Result<DatagramHeader, MembershipError> {
    match bytes.first() {
        Some(&FORMAT) => bytes.advance(1),
        Some(&other) => return Err(MembershipError::Format(other)),
        None => return Err(UNDECODABLE),
    }
    let header: DatagramHeader = decode_next(bytes)?;
    header.check()?;
    Ok(header)
}

fn decode_update(bytes: &mut &[u8]) -> Result<Update, MembershipError> {
    let (identity, incarnation, state): (MemberIdentity, _, _) = decode_next(bytes)?;
    identity.check()?;
    let state = match state {
        MemberState::Alive => State::Alive,
        MemberState::Suspect => State::Suspect,
        MemberState::Down | MemberState::Stopped => State::Down,
    };
    Ok(Update::new(identity, incarnation, state))
}

/// Decodes a header, optionally followed by a big-endian `u16` count and that many updates.
pub(super) fn decode(mut bytes: &[u8]) -> Result<(DatagramHeader, Vec<Update>), MembershipError> {
    let header = decode_header(&mut bytes)?;
    let mut updates = Vec::new();
    if !bytes.is_empty() {
        let count = bytes.try_get_u16().map_err(|_| UNDECODABLE)?;
        for _ in 0..count {
            updates.push(decode_update(&mut bytes)?);
        }
    }
    if bytes.is_empty() {
        Ok((header, updates))
    } else {
        Err(MembershipError::Malformed("trailing bytes"))
    }
}

/// Encodes a datagram, dropping any trailing updates that don't fit.
pub(super) fn encode(header: &DatagramHeader, all: &[Update]) -> Result<Vec<u8>, MembershipError> {
    let mut bytes = Vec::new().limit(DATAGRAM_BYTES_MAX - size_of::<u16>());
    encode_header(header, &mut bytes)?;
    let mut updates = Vec::new().limit(bytes.remaining_mut());
    let count = all.iter().take_while(|update| encode_update(update, &mut updates).is_ok()).count();
    let count = u16::try_from(count).map_err(|_| MembershipError::Oversized)?;
    Ok([&bytes.into_inner()[..], &count.to_be_bytes(), &updates.into_inner()].concat())
}

fn encode_into(value: &impl Serialize, buffer: &mut impl BufMut) -> Result<(), MembershipError> {
    let bytes =
        bincode::serde::encode_to_vec(value, CONFIG).map_err(|_| MembershipError::Oversized)?;
    if bytes.len() > buffer.remaining_mut() {
        return Err(MembershipError::Oversized);
    }
    buffer.put_slice(&bytes);
    Ok(())
}

fn decode_next<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, MembershipError> {
    let (value, used) =
        bincode::serde::decode_from_slice(bytes, CONFIG).map_err(|_| UNDECODABLE)?;
    *bytes = bytes.get(used..).ok_or(UNDECODABLE)?;
    Ok(value)
}

/// The reason an input was rejected. The state is unchanged unless a variant says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The datagram exceeds [`DATAGRAM_BYTES_MAX`].
    #[error("the datagram is too large")]
    Oversized,
    /// The datagram violates the protocol in the way described.
    #[error("malformed datagram: {0}")]
    Malformed(&'static str),
    /// The datagram was sent by an incompatible release.
    #[error(
        "unsupported datagram format {0} (expected {FORMAT}); run the same release on every node"
    )]
    Format(u8),
    /// A member has an invalid name or software version.
    #[error(transparent)]
    Member(#[from] Invalid),
    /// The datagram would take the member table past [`MEMBERS_MAX`].
    #[error("the limit of {MEMBERS_MAX} members has been reached")]
    TooManyMembers,
    /// Another process is using this node's id, as reported by the given address. Both will flap
    /// until one is stopped.
    #[error(
        "another process is using this node's id (reported by {0}), so the data directory must \
         have been copied; change node.name on one of them"
    )]
    SameId(SocketAddr),
    /// The datagram is for another node. Its updates may have been applied.
    #[error("the datagram is addressed to another node")]
    Misdirected,
    /// foca hit an internal error and may have applied part of the input. It recovers on the next
    /// probe.
    #[error("internal error while probing members; continuing with the next probe")]
    Internal,
}

impl MembershipError {
    /// Returns the metric label for a datagram dropped with this error.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Oversized => "oversized",
            Self::Malformed(_) | Self::Format(_) | Self::Member(_) => "malformed",
            Self::TooManyMembers | Self::SameId(_) | Self::Misdirected | Self::Internal => {
                "refused"
            }
        }
    }
}

impl From<foca::Error> for MembershipError {
    fn from(error: foca::Error) -> Self {
        use foca::Error as E;
        match error {
            E::DataTooBig => Self::Oversized,
            E::Decode(_) | E::MalformedPacket | E::CustomBroadcast(_) => UNDECODABLE,
            E::DataFromOurselves | E::IndirectForOurselves => Self::Misdirected,
            _ => Self::Internal,
        }
    }
}

impl foca::Identity for MemberIdentity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { generation: self.generation.saturating_add(1), ..self.clone() })
    }

    fn addr(&self) -> NodeId {
        self.member.id
    }

    /// The higher generation wins. The other fields break ties consistently on all nodes.
    fn win_addr_conflict(&self, other: &Self) -> bool {
        let rank = |identity: &Self| {
            let m = &identity.member;
            (identity.generation, identity.stage, m.gossip, m.peer, m.http, m.joined_at)
        };
        (rank(self), &self.member.name, &self.member.software)
            > (rank(other), &other.member.name, &other.member.software)
    }
}

/// Adapts this format to foca.
pub(super) struct Codec;

impl foca::Codec<MemberIdentity> for Codec {
    type Error = MembershipError;

    fn encode_header(
        &mut self,
        header: &foca::Header<MemberIdentity>,
        mut buffer: impl BufMut,
    ) -> Result<(), MembershipError> {
        let header = DatagramHeader {
            src: header.src.clone(),
            src_incarnation: header.src_incarnation,
            dst: header.dst.clone(),
            message: to_wire(&header.message)?,
        };
        encode_header(&header, &mut buffer)
    }

    fn decode_header(
        &mut self,
        mut buffer: impl Buf,
    ) -> Result<foca::Header<MemberIdentity>, MembershipError> {
        let header = read(&mut buffer, decode_header)?;
        Ok(foca::Header {
            src: header.src,
            src_incarnation: header.src_incarnation,
            dst: header.dst,
            message: from_wire(header.message),
        })
    }

    fn encode_member(
        &mut self,
        member: &Update,
        mut buffer: impl BufMut,
    ) -> Result<(), MembershipError> {
        encode_update(member, &mut buffer)
    }

    fn decode_member(&mut self, mut buffer: impl Buf) -> Result<Update, MembershipError> {
        read(&mut buffer, decode_update)
    }
}

/// Decodes from the front of `buffer`, which foca guarantees to be contiguous.
fn read<T>(
    buffer: &mut impl Buf,
    decode: impl Fn(&mut &[u8]) -> Result<T, MembershipError>,
) -> Result<T, MembershipError> {
    let mut rest = buffer.chunk();
    let before = rest.len();
    let value = decode(&mut rest)?;
    let used = before - rest.len();
    buffer.advance(used);
    Ok(value)
}

pub(super) fn from_foca(state: State) -> MemberState {
    match state {
        State::Alive => MemberState::Alive,
        State::Suspect => MemberState::Suspect,
        State::Down => MemberState::Down,
    }
}

fn to_wire(message: &foca::Message<MemberIdentity>) -> Result<Message, MembershipError> {
    use foca::Message as M;
    Ok(match message.clone() {
        M::Ping(probe) => Message::Ping(probe),
        M::Ack(probe) => Message::Ack(probe),
        M::PingReq { target, probe_number: probe } => Message::PingReq(target, probe),
        M::IndirectPing { origin, probe_number: probe } => Message::IndirectPing(origin, probe),
        M::IndirectAck { target, probe_number: probe } => Message::IndirectAck(target, probe),
        M::ForwardedAck { origin, probe_number: probe } => Message::ForwardedAck(origin, probe),
        M::Announce => Message::Announce,
        M::Feed => Message::Feed,
        M::Gossip => Message::Gossip,
        // `Membership::filter_turn_undead` fills in `known`.
        M::TurnUndead => Message::TurnUndead { known: 0 },
        // Custom broadcasts are never used.
        M::Broadcast => return Err(MembershipError::Oversized),
    })
}

fn from_wire(message: Message) -> foca::Message<MemberIdentity> {
    use foca::Message as M;
    match message {
        Message::Ping(probe) => M::Ping(probe),
        Message::Ack(probe) => M::Ack(probe),
        Message::PingReq(target, probe) => M::PingReq { target, probe_number: probe },
        Message::IndirectPing(origin, probe) => M::IndirectPing { origin, probe_number: probe },
        Message::IndirectAck(target, probe) => M::IndirectAck { target, probe_number: probe },
        Message::ForwardedAck(origin, probe) => M::ForwardedAck { origin, probe_number: probe },
        Message::Announce => M::Announce,
        Message::Feed => M::Feed,
        Message::Gossip => M::Gossip,
        Message::TurnUndead { .. } => M::TurnUndead,
    }
}
