//! Node ids, cluster members and peer status.
//!
//! Gossip and replication populate these types. Node names are validated here, whether they come
//! from the configuration, a certificate or a peer.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

use super::{Invalid, Timestamp};

const BAD_NAME: Invalid = Invalid(
    "a node's name must be 1 to 63 letters, digits, `-` or `.`, and must not start with `-` or `.`",
);
const BAD_SOFTWARE: Invalid =
    Invalid("a node's software version must have at most 32 visible ASCII characters");

/// The maximum length of a node name in bytes, the same as for a DNS label.
pub const NAME_BYTES_MAX: usize = 63;
/// The maximum length of a software version in bytes. Every gossip datagram includes one.
pub const SOFTWARE_BYTES_MAX: usize = 32;
/// The most voters that a quorum can have.
pub const VOTERS_MAX: usize = 5;

/// A node's persistent id, generated at random when its data directory is created.
///
/// Its format is frozen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(#[serde(with = "uuid::serde::compact")] Uuid);

impl NodeId {
    /// Creates an id from an integer.
    pub fn from_u128(bits: u128) -> Self {
        Self(Uuid::from_u128(bits))
    }

    /// The inverse of [`NodeId::as_bytes`].
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(Uuid::from_bytes(bytes))
    }

    /// The UUID in RFC 9562 byte order.
    pub fn as_bytes(&self) -> &[u8; 16] {
        self.0.as_bytes()
    }

    /// The id as a UUID.
    pub fn uuid(&self) -> Uuid {
        self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A member's state according to gossip. The variant order is part of the wire format, and the
/// names are part of the API.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// The member is responding.
    Alive,
    /// The member has missed a probe and can still refute the suspicion.
    Suspect,
    /// The member was declared down or has not been seen since this node started.
    Down,
    /// The member announced a clean shutdown.
    Stopped,
}

impl MemberState {
    /// Whether the member is alive or suspect.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// A node's advertised identity. Decoding does not validate it, so call [`Member::check`] on
/// untrusted input.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The persistent id of the node.
    pub id: NodeId,
    /// The configured name, which the node's certificate must carry. See [`Member::check_name`].
    pub name: String,
    /// When the node's data directory was created.
    pub joined_at: Timestamp,
    /// When the process started. Used to detect restarts.
    pub started_at: Timestamp,
    /// The advertised address for gossip (UDP).
    pub gossip: SocketAddr,
    /// The advertised address for peers (QUIC over UDP).
    pub peer: SocketAddr,
    /// The advertised address of the HTTP API.
    pub http: SocketAddr,
    /// The software version, for display only. Empty if unknown.
    pub software: String,
}

/// The information about a member that is persisted across restarts.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMember {
    /// The member as it was last seen.
    pub member: Member,
    /// Its last known state.
    pub state: MemberState,
    /// The wall-clock time when this node noticed that state. For display only.
    pub since: Timestamp,
    /// How long this node has run without the member, in monotonic time. Zero while it is up.
    pub away: Duration,
}

impl Member {
    /// Validates the name and the software version.
    ///
    /// # Errors
    /// Fails if either is invalid.
    pub fn check(&self) -> Result<(), Invalid> {
        Self::check_name(&self.name)?;
        let visible = self.software.chars().all(|c| c.is_ascii_graphic());
        if visible && self.software.len() <= SOFTWARE_BYTES_MAX {
            Ok(())
        } else {
            Err(BAD_SOFTWARE)
        }
    }

    /// Fills in `ip` for the addresses of a member that listens on all interfaces and advertises
    /// none.
    #[must_use]
    pub fn seen_at(mut self, ip: IpAddr) -> Self {
        for address in [&mut self.gossip, &mut self.peer, &mut self.http] {
            if address.ip().is_unspecified() {
                address.set_ip(ip);
            }
        }
        self
    }

    /// Whether the two members have a gossip or peer address in common and so cannot both run.
    pub fn shares_address(&self, other: &Self) -> bool {
        // All members that advertise no IP address look alike, wherever they run.
        let is_same = |ours: SocketAddr, theirs| {
            ours == theirs && (!ours.ip().is_unspecified() || self.name == other.name)
        };
        is_same(self.gossip, other.gossip) || is_same(self.peer, other.peer)
    }

    /// Validates a node name.
    ///
    /// # Errors
    /// Fails unless the name consists of 1 to [`NAME_BYTES_MAX`] ASCII letters, digits, `-` or `.`
    /// and starts with a letter or digit.
    pub fn check_name(name: &str) -> Result<(), Invalid> {
        let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.');
        let fits = (1..=NAME_BYTES_MAX).contains(&name.len());
        if plain && fits && !name.starts_with(['-', '.']) { Ok(()) } else { Err(BAD_NAME) }
    }

    /// Checks the names of the voters.
    ///
    /// # Errors
    /// Says what is wrong with the list.
    pub fn check_voters(names: &[String]) -> Result<(), String> {
        if !(1..=VOTERS_MAX).contains(&names.len()) {
            return Err(format!("name 1 to {VOTERS_MAX} voters, usually 3"));
        }
        for name in names {
            Self::check_name(name).map_err(|why| why.to_string())?;
            if names.iter().filter(|other| *other == name).count() > 1 {
                return Err(format!("{name} is named twice"));
            }
        }
        Ok(())
    }
}

/// The members that have shown this node a certificate, and are still heard on that connection.
/// Only these may stand in another's way, because anyone with the secret file can gossip.
pub type Connected = BTreeMap<NodeId, Member>;

/// A member that gossip has found, and that is worth dialing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The member. Its `peer` is the address to dial, which may not be the one it advertises.
    pub member: Member,
    /// The gossip address at which it was found.
    pub at: SocketAddr,
    /// How long it took to answer, or `None` if it has sent no answer that this node can read.
    pub round_trip: Option<Duration>,
}

/// A summary of a node's store, sent to its peers.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSummary {
    /// The fingerprint of all records, including deleted and expired ones.
    pub fingerprint: [u8; 32],
    /// The number of records, including deleted and expired ones.
    pub records: u64,
    /// Set during the initial sync, while the node's data is still incomplete.
    pub syncing: bool,
    /// Set while the initial sync is waiting for a member that may have data.
    pub misses_member: bool,
    /// The sender's clock at the time of the summary.
    pub now: Timestamp,
}

/// A peer's latest summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedSummary {
    /// What the peer reported.
    pub summary: StoreSummary,
    /// The wall-clock time at which it was last known to be current, for display. A peer reports
    /// every change, so its summary stays current for as long as it is heard.
    pub at: Timestamp,
}

/// Whether data reaches a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    /// There is no connection, and no attempt to connect has failed since there was one.
    #[default]
    Untried,
    /// The member has been heard recently on its connection.
    Reached,
    /// There is no connection, and the latest attempt to connect failed.
    Unreached,
}

/// The replication status of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// The latest summary.
    pub summary: Option<ReceivedSummary>,
    /// Whether data reaches the peer.
    pub reach: Reach,
    /// The latest connection or session error. Cleared when a session succeeds.
    pub error: Option<String>,
    /// Whether sessions fail for a lasting reason, such as a low disk or a wrong clock. An `error`
    /// alone may be left over from a dial or a broken connection.
    pub cannot_sync: bool,
    /// When the latest session ended, regardless of which side started it.
    pub last_sync_at: Option<Timestamp>,
    /// When that session began. This node has since seen all that the peer had then.
    pub synced_from: Option<Instant>,
    /// Whether a session has completed since the peer was last disconnected.
    pub is_synced: bool,
    /// How far the peer's clock is ahead of ours, accurate to half a round trip. `None` while the
    /// peer is unreachable.
    pub clock_skew_ms: Option<i64>,
    /// When the oldest unacknowledged write was pushed to the peer.
    pub unconfirmed_since: Option<Instant>,
}

/// The status of a seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Seed")]
pub struct SeedAnswer {
    /// The address as configured.
    pub seed: String,
    /// The resolved addresses, excluding this node's. Empty until the name resolves.
    #[serde(skip)]
    pub addresses: Vec<SocketAddr>,
    /// Why the seed has not responded recently.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub error: Option<String>,
    /// Whether the seed sends datagrams that this node cannot decrypt.
    #[serde(skip)]
    pub is_locked: bool,
}

/// Certificates are due for renewal 30 days before they expire.
pub const RENEW_BEFORE: Duration = Duration::from_secs(30 * 86_400);
/// A CA is due for replacement a year before it expires, because that is how long a site may be away.
pub const REPLACE_CA_BEFORE: Duration = Duration::from_secs(365 * 86_400);
/// What to do about a CA that is due.
pub const REPLACE_CA_ADVICE: &str = "no certificate outlasts it, so replace it with \
    `deploy/cluster.sh rotate-certs` or as in certs/README.md, early enough for every site to connect";

/// The status of one of this node's certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Certificate")]
pub struct CertificateLife {
    /// `http` for `http.tls.cert`, or `peer` for `peer.cert`.
    pub door: String,
    /// The end of the validity period.
    #[schemars(extend("format" = "date-time"))]
    pub expires_at: String,
    /// The subjects of the CAs in `peer.ca`. A peer's certificate must be signed by one of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorities: Vec<String>,
    /// When the CA that signed the peer certificate expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String", extend("format" = "date-time"))]
    pub authority_expires_at: Option<String>,
    /// Why the files could not be reloaded. The previous certificate stays in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub error: Option<String>,
}

/// The result of syncing with one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Session")]
pub struct SyncResult {
    /// The id of the peer.
    #[serde(serialize_with = "id_to_text", deserialize_with = "id_from_text")]
    #[schemars(with = "Uuid")]
    pub id: NodeId,
    /// The number of round trips.
    pub rounds: u64,
    /// The total size of the frames sent.
    pub bytes_sent: u64,
    /// The total size of the frames received.
    pub bytes_received: u64,
    /// Records sent to the peer.
    pub records_sent: u64,
    /// Records received from the peer.
    pub records_received: u64,
    /// How long the session took, in milliseconds.
    pub duration_ms: u64,
    /// Why the session ended early.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub error: Option<String>,
}

impl SyncResult {
    /// Creates a result that contains only an error.
    pub fn failed(id: NodeId, error: &str) -> Self {
        Self {
            id,
            rounds: 0,
            bytes_sent: 0,
            bytes_received: 0,
            records_sent: 0,
            records_received: 0,
            duration_ms: 0,
            error: Some(error.to_owned()),
        }
    }
}

fn id_to_text<S: Serializer>(id: &NodeId, to: S) -> Result<S::Ok, S::Error> {
    id.0.serialize(to)
}

fn id_from_text<'de, D: Deserializer<'de>>(from: D) -> Result<NodeId, D::Error> {
    Uuid::deserialize(from).map(NodeId)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, software: &str) -> Member {
        let address = SocketAddr::from(([10, 0, 0, 1], 1));
        Member {
            id: NodeId::from_u128(1),
            name: name.to_owned(),
            joined_at: Timestamp::ZERO,
            started_at: Timestamp::ZERO,
            gossip: address,
            peer: address,
            http: address,
            software: software.to_owned(),
        }
    }

    #[test]
    fn node_names_follow_the_rules_for_host_names() {
        for name in ["n", "n1.example", "N-1-", "1", &"n".repeat(63)] {
            assert_eq!(member(name, "0.6.0").check(), Ok(()), "{name}");
        }
        for name in ["", "-n", ".n", "a b", "a_b", "n\n", "ü", &"n".repeat(64)] {
            assert_eq!(member(name, "0.6.0").check(), Err(BAD_NAME), "{name:?}");
        }
    }

    #[test]
    fn software_versions_are_visible_and_short() {
        for software in ["", "0.6.0", "0.6.0-rc.1+x", &"1".repeat(32)] {
            assert_eq!(member("n", software).check(), Ok(()), "{software}");
        }
        for software in ["0 1", "1\n", "ü", &"1".repeat(33)] {
            assert_eq!(member("n", software).check(), Err(BAD_SOFTWARE), "{software:?}");
        }
    }
}
