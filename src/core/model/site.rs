//! Sites: nodes that are not trusted, and that hold only the keys in their *site scope*, the
//! prefixes that they may read or write.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::internal::{ROOT, SITE_REPORTS};
use super::{Header, Invalid, Key, NodeId, Prefix, Timestamp};

/// Set in the actors of sites, and in no others. The next 23 bits are the site's number.
pub const SITE_ACTOR: u64 = 1 << 63;
/// The rest of an actor is a serial number, followed by random bits.
const ACTOR_BITS: u32 = 40;
const RANDOM_BITS: u32 = 14;
const SERIAL_MAX: u64 = (1 << (ACTOR_BITS - RANDOM_BITS)) - 1;
const NUMBER_MAX: u32 = (1 << 23) - 1;
/// The most prefixes in a scope.
pub const PREFIXES_MAX: usize = 64;
/// The most hubs that a site is told of.
pub const HUBS_MAX: usize = 16;
const HUB_BYTES_MAX: usize = 300;
const PEER_PORT: u16 = 7947;
/// Has a site's statuses, inside its folder under [`SITE_REPORTS`]. Hubs of every release replicate that
/// folder with this site alone. The name sorts before those of the reports.
const FOLLOWERS: &str = ".followers";
/// No scope covers these.
const WITHHELD: [&str; 2] = [ROOT, "strong/.consul"];
/// Greater than every key, because UTF-8 has no such byte.
const END: &[u8] = &[0xFF];

/// The BLAKE3 hash of a CA's certificate in DER.
pub type CaHash = [u8; 32];

/// Identifies a site within its id and its actors. It is random, and never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SiteNumber(u32);

impl SiteNumber {
    /// Returns `None` if the number is out of range.
    pub fn new(number: u64) -> Option<Self> {
        u32::try_from(number).ok().filter(|number| *number <= NUMBER_MAX).map(Self)
    }

    /// The number itself.
    pub fn get(self) -> u64 {
        self.0.into()
    }

    /// Makes an id for a new site from random bytes. Unlike a member's, it is a version 8 UUID.
    pub fn new_id(random: [u8; 16]) -> NodeId {
        NodeId::from_bytes(uuid::Builder::from_custom_bytes(random).into_uuid().into_bytes())
    }

    /// The number in `id`, which has to be a site's.
    pub fn within(id: NodeId) -> Self {
        let [a, b, c, ..] = *id.as_bytes();
        Self(u32::from_be_bytes([0, a, b, c]) & NUMBER_MAX)
    }

    /// The site that has this id, or `None` for a member.
    pub fn of_node(id: NodeId) -> Option<Self> {
        (id.uuid().get_version_num() == 8).then(|| Self::within(id))
    }

    /// The site that writes under this actor, or `None` for a member or a register.
    pub fn of_actor(actor: u64) -> Option<Self> {
        Self::new(actor.checked_sub(SITE_ACTOR)? >> ACTOR_BITS)
    }

    /// The site whose [private folder](Self::lost_prefix) has `key`, and the key's name in it.
    fn of_private(key: &Key) -> Option<(Self, &str)> {
        let (number, name) =
            key.as_str().strip_prefix(SITE_REPORTS)?.strip_prefix('/')?.split_once('/')?;
        Some((number.parse().ok()?, name))
    }

    /// The site whose report is stored under `key`, if any.
    pub fn of_report(key: &Key) -> Option<Self> {
        Self::of_private(key).filter(|(_, name)| !covers(FOLLOWERS, name)).map(|(site, _)| site)
    }

    /// If a follower's status is stored under `key`, returns its site and the followed prefix.
    pub fn of_status(key: &Key) -> Option<(Self, &str)> {
        let (site, name) = Self::of_private(key)?;
        Some((site, name.strip_prefix(FOLLOWERS)?.strip_prefix('/')?))
    }

    /// The actor of this site that ends in these `bits`.
    pub fn actor(self, bits: u64) -> u64 {
        SITE_ACTOR | u64::from(self.0) << ACTOR_BITS | (bits % (1 << ACTOR_BITS))
    }

    /// Makes an actor that is greater than the `previous` one, if that was this site's. The clock, in
    /// `minutes` since 2026, also puts it above those that a rolled-back disk has forgotten.
    pub fn actor_after(self, previous: u64, minutes: u64, random: u64) -> u64 {
        let next = if Self::of_actor(previous) == Some(self) { serial(previous) + 1 } else { 0 };
        // A wild clock must not use up the serial numbers.
        let minutes = if minutes <= SERIAL_MAX / 2 { minutes } else { 0 };
        self.actor(next.clamp(minutes, SERIAL_MAX) << RANDOM_BITS | (random % (1 << RANDOM_BITS)))
    }

    /// Whether [`Self::actor_after`] has nothing greater to offer.
    pub fn is_last_actor(actor: u64) -> bool {
        serial(actor) == SERIAL_MAX
    }

    /// All actors that this site can have.
    pub fn actors(self) -> RangeInclusive<u64> {
        self.actor(0)..=self.actor(u64::MAX)
    }

    /// This site's private folder, with its reports of lost writes and its [`Self::status_folder`].
    pub fn lost_prefix(self) -> Prefix {
        Prefix::parse(&format!("{SITE_REPORTS}/{self}"))
            .unwrap_or_else(|_| unreachable!("it is valid"))
    }

    /// The keys of this site's reports of lost writes.
    pub fn reports(self) -> KeyRange {
        below(self.status_folder().as_str()).end..below(self.lost_prefix().as_str()).end
    }

    /// Where this site's followers store their statuses, each under the prefix that it follows.
    pub fn status_folder(self) -> Prefix {
        let folder = format!("{SITE_REPORTS}/{self}/{FOLLOWERS}");
        Prefix::parse(&folder).unwrap_or_else(|_| unreachable!("it is valid"))
    }
}

fn serial(actor: u64) -> u64 {
    actor >> RANDOM_BITS & SERIAL_MAX
}

impl fmt::Display for SiteNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for SiteNumber {
    type Err = Invalid;

    /// Accepts only what [`fmt::Display`] writes, so that a site has a single prefix.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.parse::<u32>() {
            Ok(number) if number <= NUMBER_MAX && number.to_string() == text => Ok(Self(number)),
            _ => Err(Invalid("not a site's number")),
        }
    }
}

/// A site's Ed25519 public key. As text, it is 64 hex digits.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SiteKey(pub [u8; 32]);

impl fmt::Display for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        blake3::Hash::from_bytes(self.0).fmt(f)
    }
}

impl FromStr for SiteKey {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bytes = blake3::Hash::from_hex(text)
            .map_err(|_| Invalid("a site's public key must be an Ed25519 key in 64 hex digits"))?;
        Ok(Self(bytes.into()))
    }
}

/// Where a site finds a member: `host:port` of its peer port, or the URL of its HTTP port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct HubAddress(String);

impl HubAddress {
    /// Whether the packets have to travel over a WebSocket.
    pub fn is_url(&self) -> bool {
        self.0.contains("://")
    }

    /// `host:port`, or a URL without a trailing `/`.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Checks `host[:port]`, and returns whether it has a port.
fn has_port(text: &str) -> Option<bool> {
    let (host, has_port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => {
            port.parse::<std::num::NonZeroU16>().ok()?;
            (host, true)
        }
        _ => (text, false),
    };
    let is_host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(is_plain),
    };
    is_host.then_some(has_port)
}

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._".contains(c)
}

impl FromStr for HubAddress {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        const BAD: Invalid = Invalid(
            "a hub must be a member's peer address, such as `a.example.com`, `10.0.0.1:7947` or \
             `[fd00::1]`, or the URL of its HTTP port, such as `https://a.example.com`",
        );
        let address = match text.split_once("://") {
            Some(("http" | "https", rest)) => {
                let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
                if has_port(host).is_none() || !path.chars().all(|c| c == '/' || is_plain(c)) {
                    return Err(BAD);
                }
                text.trim_end_matches('/').to_owned()
            }
            _ if has_port(text).ok_or(BAD)? => text.to_owned(),
            _ => format!("{text}:{PEER_PORT}"),
        };
        if address.len() <= HUB_BYTES_MAX { Ok(Self(address)) } else { Err(BAD) }
    }
}

impl TryFrom<String> for HubAddress {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<SocketAddr> for HubAddress {
    fn from(address: SocketAddr) -> Self {
        // The scope of a link-local address means nothing on another machine.
        Self(SocketAddr::new(address.ip(), address.port()).to_string())
    }
}

impl fmt::Display for HubAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The keys in `start..end`. The bounds need not be valid keys.
pub type KeyRange = std::ops::Range<Bytes>;

/// The range of all keys.
pub const ALL_KEYS: KeyRange = Bytes::new()..Bytes::from_static(END);

/// The range that contains only `key`.
pub fn only(key: &[u8]) -> KeyRange {
    Bytes::copy_from_slice(key)..[key, &[0]].concat().into()
}

/// The range of the keys below `prefix`, which has no trailing `/`.
pub fn below(prefix: &str) -> KeyRange {
    if prefix.is_empty() {
        ALL_KEYS
    } else {
        format!("{prefix}/").into()..format!("{prefix}0").into()
    }
}

/// As in a token, a prefix also covers the key of that name.
pub fn covers(prefix: &str, path: &str) -> bool {
    let rest = path.strip_prefix(prefix);
    prefix.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether two prefixes overlap outside `strong/`, where no write is ever unsent.
pub fn share_local_keys(a: &Prefix, b: &Prefix) -> bool {
    let overlap = covers(a.as_str(), b.as_str()) || covers(b.as_str(), a.as_str());
    overlap && !a.is_strong() && !b.is_strong()
}

fn is_withheld(key: &Key) -> bool {
    WITHHELD.iter().any(|prefix| covers(prefix, key.as_str()))
}

/// The prefixes that a site may read, and those that it may also write.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteScope {
    read: Vec<Prefix>,
    write: Vec<Prefix>,
}

impl SiteScope {
    /// Sorts both lists and drops duplicates.
    ///
    /// # Errors
    /// Fails if there are more than [`PREFIXES_MAX`] prefixes, or one is reserved.
    pub fn new(mut read: Vec<Prefix>, mut write: Vec<Prefix>) -> Result<Self, Invalid> {
        for list in [&mut read, &mut write] {
            list.sort();
            list.dedup();
        }
        let scope = Self { read, write };
        if scope.prefixes().count() > PREFIXES_MAX {
            return Err(Invalid("a scope can have at most 64 prefixes; use fewer, wider ones"));
        }
        if scope.prefixes().flat_map(Key::parse).any(|key| is_withheld(&key)) {
            return Err(Invalid("`.kvs` and `strong/.consul` are reserved; leave them out"));
        }
        Ok(scope)
    }

    /// The prefixes that it may read, besides those that it may write.
    pub fn read(&self) -> &[Prefix] {
        &self.read
    }

    /// The prefixes that it may write.
    pub fn write(&self) -> &[Prefix] {
        &self.write
    }

    /// The prefixes of both lists.
    pub fn prefixes(&self) -> impl Iterator<Item = &str> {
        self.read.iter().chain(&self.write).map(Prefix::as_str)
    }

    /// Whether this scope allows all that `other` does.
    pub fn includes(&self, other: &Self) -> bool {
        let is_writable =
            |it: &Prefix| self.write.iter().any(|own| covers(own.as_str(), it.as_str()));
        other.prefixes().all(|it| self.reads_all(it)) && other.write.iter().all(is_writable)
    }

    /// The part of this scope whose keys a site already has if it holds those of `held`.
    #[must_use]
    pub fn within(&self, held: &Self) -> Self {
        Self { read: held.readable_parts(&self.read), write: held.readable_parts(&self.write) }
    }

    fn reads_all(&self, prefix: &str) -> bool {
        self.prefixes().any(|own| covers(own, prefix))
    }

    fn readable_parts(&self, wanted: &[Prefix]) -> Vec<Prefix> {
        let mut parts = Vec::new();
        for prefix in wanted {
            if self.reads_all(prefix.as_str()) {
                parts.push(prefix.clone());
            } else {
                let own = self.read.iter().chain(&self.write);
                parts.extend(own.filter(|own| covers(prefix.as_str(), own.as_str())).cloned());
            }
        }
        parts.sort();
        parts.dedup();
        parts
    }

    /// Whether the site's clients may read `key`.
    pub fn reads(&self, key: &Key) -> bool {
        self.reads_all(key.as_str()) && !is_withheld(key)
    }

    /// Whether the site may have unsent writes under `prefix`.
    pub fn writes_under(&self, prefix: &Prefix) -> bool {
        self.write.iter().any(|own| share_local_keys(own, prefix))
    }

    /// Whether the site's clients may write `key`.
    pub fn writes(&self, key: &Key) -> bool {
        self.write.iter().any(|prefix| covers(prefix.as_str(), key.as_str())) && !is_withheld(key)
    }
}

/// What a site and its hub exchange: the site's scope, and its private folder.
#[derive(Clone, Debug)]
pub struct Share {
    /// The site's id.
    pub site: NodeId,
    /// The site's scope.
    pub scope: SiteScope,
    /// All keys that the site holds.
    pub ranges: rangemap::RangeSet<Bytes>,
}

impl Share {
    /// The share of the site that has this id and scope.
    pub fn new(site: NodeId, scope: SiteScope) -> Self {
        let covered = |prefix: &str| [only(prefix.as_bytes()), below(prefix)];
        let mut ranges: rangemap::RangeSet<_> = scope.prefixes().flat_map(covered).collect();
        for range in WITHHELD.into_iter().flat_map(covered) {
            ranges.remove(range);
        }
        ranges.insert(below(SiteNumber::within(site).lost_prefix().as_str()));
        Self { site, scope, ranges }
    }

    /// The site's number.
    pub fn number(&self) -> SiteNumber {
        SiteNumber::within(self.site)
    }

    /// The ranges in which the site writes.
    pub fn writable_ranges(&self) -> rangemap::RangeSet<Bytes> {
        Self::new(self.site, SiteScope { read: Vec::new(), write: self.scope.write.clone() }).ranges
    }

    fn is_private(&self, key: &Key) -> bool {
        SiteNumber::of_private(key).is_some_and(|(site, _)| site == self.number())
    }

    /// Whether the site holds `key`.
    pub fn holds(&self, key: &Key) -> bool {
        self.scope.reads(key) || self.is_private(key)
    }

    /// Whether `range` is not empty, and the site holds all of it.
    pub fn holds_all(&self, range: &KeyRange) -> bool {
        !range.is_empty() && self.ranges.get(&range.start).is_some_and(|own| range.end <= own.end)
    }

    /// Whether the site writes under this actor.
    pub fn owns(&self, actor: u64) -> bool {
        SiteNumber::of_actor(actor) == Some(self.number())
    }

    /// Whether a hub takes the site's records for `key`. Only a quorum writes strong keys.
    pub fn may_write(&self, key: &Key) -> bool {
        (self.scope.writes(key) && !key.is_strong()) || self.is_private(key)
    }

    /// Whether a hub takes this record from the site.
    pub fn may_push(&self, key: &Key, header: &Header) -> bool {
        header.origin == self.site && self.owns(header.dot.actor) && self.may_write(key)
    }
}

/// What the members store about a site.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRecord {
    /// Follows the rules for a member's name.
    pub name: String,
    /// The origin of the site's writes. It is in the join string, so it survives a reinstall.
    pub id: NodeId,
    /// The key that the site authenticates with.
    pub key: SiteKey,
    /// What it may read and write.
    pub scope: SiteScope,
    /// Where it dials. If this is empty, it dials what the members advertise.
    pub hubs: Vec<HubAddress>,
    /// The limit on its live values, in bytes.
    pub quota_bytes: u64,
    /// Set if the last change has told the site to turn the writes that its scope forbids into
    /// reports, and to stop saying that a repair has lost data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_accepted_at: Option<Timestamp>,
}

impl SiteRecord {
    /// The number in the site's id and actors.
    pub fn number(&self) -> SiteNumber {
        SiteNumber::within(self.id)
    }

    /// Describes the settings in which this record differs from the `current` one.
    pub fn changes_from(&self, current: &Self) -> Vec<String> {
        fn list(items: &[impl fmt::Display]) -> String {
            items.iter().map(|item| format!("`{item}`")).collect::<Vec<_>>().join(", ")
        }
        let Self { scope, hubs, quota_bytes, key, .. } = self;
        let changes = [
            (*key != current.key, "a new join string".to_owned()),
            (scope.read != current.scope.read, format!("read [{}]", list(&scope.read))),
            (scope.write != current.scope.write, format!("write [{}]", list(&scope.write))),
            (*hubs != current.hubs, format!("hubs [{}]", list(hubs))),
            (*quota_bytes != current.quota_bytes, format!("a quota of {quota_bytes} bytes")),
        ];
        changes.into_iter().filter(|(differs, _)| *differs).map(|(_, text)| text).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PATH: &str = r"(a|a-|a0|\.kvs|strong)(/(a|lost|\.consul)(/(1|01|2)(/a)?)?)?";

    proptest! {
        /// Sessions go by the ranges and pushes by the keys, so a difference would leak data.
        #[test]
        fn the_ranges_of_a_share_are_exactly_its_keys(
            prefixes in prop::collection::vec(prop_oneof![Just(String::new()), PATH], 0..4),
            keys in prop::collection::vec(PATH, 50),
        ) {
            let read = prefixes.iter().map(|it| Prefix::parse(it).unwrap()).collect();
            let site = SiteNumber::new_id((1_u128 << 104).to_be_bytes());
            let share = Share::new(site, SiteScope { read, write: Vec::new() });
            for key in keys.iter().map(|it| Key::parse(it).unwrap()) {
                prop_assert_eq!(share.holds(&key), share.holds_all(&only(key.as_bytes())));
                if key.is_internal() {
                    prop_assert_eq!(share.holds(&key), key.as_str() == ".kvs/lost/1/a");
                }
            }
        }
    }

    #[test]
    fn actors_rise_whatever_the_clock_shows() {
        let site = SiteNumber(7);
        let mut previous = site.actor_after(SiteNumber(8).actor(u64::MAX), 0, u64::MAX);
        for minutes in [0, 500, 500, 3, SERIAL_MAX, u64::MAX] {
            let next = site.actor_after(previous, minutes, 0);
            assert!(next > previous && !SiteNumber::is_last_actor(next), "{minutes}");
            previous = next;
        }
        assert!(site.actor_after(0, 600, 0) > previous, "after a rollback");
        assert!(site.actors().contains(&site.actor_after(site.actor(u64::MAX), 0, 0)));
    }

    #[test]
    fn a_hub_is_a_peer_address_or_a_url() {
        let parsed = |text: &str| text.parse::<HubAddress>().map(|it| it.0).ok();
        assert_eq!(parsed("a.example.com").unwrap(), "a.example.com:7947");
        assert_eq!(parsed("[::1]").unwrap(), "[::1]:7947");
        assert_eq!(parsed("https://a:8443/kvs/").unwrap(), "https://a:8443/kvs");
        for bad in ["", "a:0", "::1", "a b", "udp://a", "https://", "https://u@a", "https://a/?x"] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
    }
}
