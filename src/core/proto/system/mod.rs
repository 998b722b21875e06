//! The system set, which contains cluster-wide metadata.
//!
//! Copies only grow until they are full, so they can be merged in any order. The set is
//! stored separately from the records and never appears in fingerprints, counts or scans.

pub mod gossip_keys;
pub mod revocations;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::list::{ITEMS_MAX, LIST_ITEMS_MAX, map};
use crate::model::{NodeId, Timestamp};
pub use gossip_keys::{GossipKey, GossipKeys, KeysInUse};
pub use revocations::{Revocations, TokenId};

/// How many revocations one member can make.
pub const MEMBER_REVOCATIONS_MAX: usize = 8192;
/// How many first-hand revocations are kept for all peers together.
const PEER_REVOCATIONS_MAX: usize = 2 * MEMBER_REVOCATIONS_MAX;
const RELAYED_MAX: usize = LIST_ITEMS_MAX;
/// No plausible clock is this slow, so a date that is further ahead is wrong.
const FAR_AHEAD: Duration = Duration::from_secs(10 * 365 * 86_400);

// A new node must be able to read the whole set in one message, whatever the peers have sent.
const _: () = assert!(
    RELAYED_MAX + MEMBER_REVOCATIONS_MAX + PEER_REVOCATIONS_MAX + 2 + gossip_keys::KEY_ITEMS_MAX
        <= ITEMS_MAX
);

/// Revocations by the name of the member that made them. `None` is the node that has this copy.
type FirstHand = BTreeMap<Option<String>, Revocations>;

/// Metadata that is replicated to every node.
///
/// A revocation is evicted only when it is old; see [`revocations`]. Besides, each member has its
/// own room for the revocations that it made, which no other member can fill.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemSet {
    /// Revocations that a peer passed on for another member.
    pub revocations: Revocations,
    /// Gossip keys and their rotation state.
    pub gossip_keys: GossipKeys,
    #[serde(deserialize_with = "map")]
    first_hand: FirstHand,
}

impl SystemSet {
    fn lists(&self) -> impl Iterator<Item = &Revocations> {
        self.first_hand.values().chain([&self.revocations])
    }

    fn lists_mut(&mut self) -> impl Iterator<Item = &mut Revocations> {
        self.first_hand.values_mut().chain([&mut self.revocations])
    }

    /// Returns whether the token is revoked.
    pub fn is_revoked(&self, id: &str) -> bool {
        self.lists().any(|list| list.time_of(id).is_some())
    }

    /// Returns each revoked token with the latest time that it was revoked.
    pub fn revoked(&self) -> BTreeMap<&TokenId, Timestamp> {
        let mut all = BTreeMap::new();
        for (id, at) in self.lists().flat_map(Revocations::iter) {
            let latest = all.entry(id).or_insert(at);
            *latest = at.max(*latest);
        }
        all
    }

    /// Revokes a token on this node, and returns the entry's time.
    ///
    /// # Errors
    /// Fails if this node has revoked `most` other tokens since `old_before`.
    pub fn revoke(
        &mut self,
        id: &TokenId,
        now: Timestamp,
        most: usize,
        old_before: Timestamp,
    ) -> Result<Timestamp, String> {
        self.first_hand.entry(None).or_default().add(id, now, most, old_before)
    }

    /// Adds the revocations that a hub has sent to this site. Returns how many did not fit.
    pub fn learn_revoked(
        &mut self,
        revoked: &[(TokenId, Timestamp)],
        old_before: Timestamp,
    ) -> usize {
        self.revocations.insert(revoked.iter().map(|(id, at)| (id, *at)), RELAYED_MAX, old_before)
    }

    /// Merges what the member called `peer` has sent. Dates are capped at `latest`. Returns how many
    /// revocations did not fit.
    pub fn learn(
        &mut self,
        theirs: &Self,
        peer: &str,
        old_before: Timestamp,
        latest: Timestamp,
        members: &BTreeSet<NodeId>,
    ) -> usize {
        self.gossip_keys.unite(&theirs.gossip_keys, latest, members);
        if let Some(made) = theirs.first_hand.get(&None) {
            self.learn_first_hand(made, peer, old_before, latest);
        }
        // If room runs out, it should be the longest list that does not fit.
        let mut lists: Vec<_> = theirs.lists().collect();
        lists.sort_by_key(|list| list.len());
        let all = lists.into_iter().flat_map(Revocations::iter);
        let relayed = all.map(|(id, at)| (id, at.min(latest))).filter(|(id, at)| {
            self.first_hand.values().all(|list| list.time_of(id.as_str()) < Some(*at))
        });
        let refused = self.revocations.insert(relayed, RELAYED_MAX, old_before);
        // These dates arrived while the clock was implausible.
        self.lists_mut().for_each(|list| list.redate(latest.plus(FAR_AHEAD), latest));
        refused
    }

    /// What does not fit here can still be kept among the relayed revocations.
    fn learn_first_hand(
        &mut self,
        made: &Revocations,
        peer: &str,
        old_before: Timestamp,
        latest: Timestamp,
    ) {
        let peer = Some(peer.to_owned());
        let mut list = self.first_hand.remove(&peer).unwrap_or_default();
        let made = || made.iter().map(|(id, at)| (id, at.min(latest)));
        let new =
            made().filter(|(id, at)| *at >= old_before && list.time_of(id.as_str()).is_none());
        let wanted = (list.len() + new.count()).min(MEMBER_REVOCATIONS_MAX);
        // The old entries of other peers, which may have left long ago, must not hold the room forever.
        let mut lacking = (self.used_by_peers() + wanted).saturating_sub(PEER_REVOCATIONS_MAX);
        self.first_hand.retain(|name, other| {
            if name.is_some() {
                lacking -= other.evict(lacking, old_before);
            }
            !other.is_empty()
        });
        let room = PEER_REVOCATIONS_MAX.saturating_sub(self.used_by_peers());
        list.insert(made(), room.min(MEMBER_REVOCATIONS_MAX), old_before);
        if !list.is_empty() {
            self.first_hand.insert(peer, list);
        }
    }

    fn used_by_peers(&self) -> usize {
        let peers = self.first_hand.iter().filter(|(name, _)| name.is_some());
        // A list's name counts as one item of a message.
        peers.map(|(_, list)| list.len() + 1).sum()
    }

    /// Returns the entries that have changed since `earlier`, a previous state of this copy.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut first_hand = FirstHand::new();
        for (name, list) in &self.first_hand {
            let news = list.since(earlier.first_hand.get(name).unwrap_or(&Revocations::default()));
            if !news.is_empty() {
                first_hand.insert(name.clone(), news);
            }
        }
        Self {
            revocations: self.revocations.since(&earlier.revocations),
            gossip_keys: self.gossip_keys.since(&earlier.gossip_keys),
            first_hand,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::wire;

    const NOW: Timestamp = Timestamp::saturating(1_800_000_000_000_000);
    const NONE_OLD: Timestamp = Timestamp::ZERO;

    fn id(text: &str) -> TokenId {
        text.to_owned().try_into().unwrap()
    }

    /// Sends all of `from` over the wire.
    fn tell(from: &SystemSet, name: &str, to: &mut SystemSet, latest: Timestamp) {
        let sent = wire::decode(&wire::encode(&from.since(&SystemSet::default()))).unwrap();
        to.learn(&sent, name, NONE_OLD, latest, &BTreeSet::new());
    }

    /// The largest lists that fit in a message, with the longest ids.
    fn flood(round: &str, at: Timestamp) -> SystemSet {
        let mut set = SystemSet::default();
        for n in 0..LIST_ITEMS_MAX {
            let id = |kind: &str| id(&format!("{:0>128}", format!("{round}{kind}{n}")));
            set.revocations.insert([(&id("relayed"), at)], usize::MAX, NONE_OLD);
            set.revoke(&id("own"), at, usize::MAX, NONE_OLD).unwrap();
        }
        set
    }

    #[test]
    fn a_flood_neither_displaces_nor_blocks_a_revocation() {
        for at in [Timestamp::MAX, NOW, NOW.minus(Duration::from_secs(3600))] {
            let [mut n1, mut n2, mut new] = <[SystemSet; 3]>::default();
            n1.revoke(&id("before"), NOW, 2, NONE_OLD).unwrap();
            tell(&n1, "n1", &mut n2, NOW);
            tell(&flood("a", at), "rogue", &mut n1, NOW);
            tell(&n1, "n1", &mut n2, NOW);
            n1.revoke(&id("after"), NOW, 2, NONE_OLD).unwrap();
            tell(&flood("b", at), "rogue", &mut n2, NOW);
            tell(&n1, "n1", &mut n2, NOW);
            tell(&n2, "n2", &mut new, NOW);
            for set in [&n1, &n2, &new] {
                assert!(set.is_revoked("before") && set.is_revoked("after"));
                assert!(set.revoked().values().all(|at| *at <= NOW));
            }
            let earlier = n1.clone();
            tell(&n2, "n2", &mut n1, NOW);
            assert!(n1 == earlier, "full copies have nothing more to exchange");
        }
    }

    #[test]
    fn old_floods_make_room_for_new_revocations() {
        let long_ago = NOW.minus(Duration::from_secs(3600));
        let mut set = SystemSet::default();
        for name in ["a", "b", "c"] {
            tell(&flood(name, long_ago), name, &mut set, NOW);
        }
        let [mut n1, mut n2] = <[SystemSet; 2]>::default();
        n1.revoke(&id("relayed"), NOW, 1, NONE_OLD).unwrap();
        tell(&n1, "n1", &mut n2, NOW);
        n2.revoke(&id("made"), NOW, 1, NONE_OLD).unwrap();
        let members = BTreeSet::new();
        assert_eq!(set.learn(&n2, "n2", long_ago, NOW, &members), 2, "nothing is old yet");
        assert_eq!(set.learn(&n2, "n2", NOW, NOW, &members), 0);
        // No further flood can displace them.
        set.learn(&flood("d", NOW), "a", NOW, NOW, &members);
        assert!(set.is_revoked("relayed") && set.first_hand.contains_key(&Some("n2".to_owned())));
    }

    #[test]
    fn a_date_that_could_not_be_capped_is_capped_later() {
        let [mut rogue, mut set] = <[SystemSet; 2]>::default();
        rogue.revoke(&id("a"), Timestamp::MAX, 1, NONE_OLD).unwrap();
        tell(&rogue, "rogue", &mut set, Timestamp::MAX);
        tell(&SystemSet::default(), "n1", &mut set, NOW);
        assert_eq!(set.revoked(), BTreeMap::from([(&id("a"), NOW)]));
    }

    #[test]
    fn a_truncated_set_is_refused() {
        let mut set = SystemSet::default();
        set.revoke(&id("a"), NOW, 1, NONE_OLD).unwrap();
        let bytes = wire::encode(&set);
        for length in 0..bytes.len() {
            assert!(wire::decode::<SystemSet>(&bytes[..length]).is_err(), "{length} bytes");
        }
    }
}
