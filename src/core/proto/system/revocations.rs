//! Revoked tokens and their revocation times.
//!
//! An entry must outlive its token, or the token would become valid again. No node knows how long
//! that is, because a site may accept longer-lived tokens than its members do. So an entry stays until
//! its list is full, and even then makes room only if it is *old*: dated before `old_before`.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::Timestamp;
use crate::proto::list::map;

const TOKEN_ID_BYTES_MAX: usize = 128;

/// A token's `jti` claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct TokenId(String);

impl TokenId {
    /// Returns the id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for TokenId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let fits = (1..=TOKEN_ID_BYTES_MAX).contains(&text.len());
        if fits && !text.contains(char::is_control) {
            Ok(Self(text))
        } else {
            Err(format!(
                "a token id (jti) must be 1 to {TOKEN_ID_BYTES_MAX} bytes of printable text"
            ))
        }
    }
}

impl Borrow<str> for TokenId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// Revocation times by token id.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations(#[serde(deserialize_with = "map")] BTreeMap<TokenId, Timestamp>);

impl Revocations {
    pub(super) fn time_of(&self, id: &str) -> Option<Timestamp> {
        self.0.get(id).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&TokenId, Timestamp)> {
        self.0.iter().map(|(id, at)| (id, *at))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Revokes a token and returns the entry's time. Revoking it again renews the entry.
    ///
    /// # Errors
    /// Fails if `most` other tokens are already revoked, and none of those entries is old.
    pub(super) fn add(
        &mut self,
        id: &TokenId,
        now: Timestamp,
        most: usize,
        old_before: Timestamp,
    ) -> Result<Timestamp, String> {
        self.insert([(id, now)], most, old_before);
        self.time_of(id.as_str()).ok_or_else(|| {
            format!(
                "the limit of {most} revoked tokens has been reached on this node; to invalidate \
                 many tokens at once, delete their public key from auth.keys_dir on every node"
            )
        })
    }

    /// Adds `entries`, keeping the later time of a known id. If that makes more than `most`, the old
    /// entries go first, and then the last of the new ones. Returns how many of those did not fit.
    pub(super) fn insert<'a>(
        &mut self,
        entries: impl IntoIterator<Item = (&'a TokenId, Timestamp)>,
        most: usize,
        old_before: Timestamp,
    ) -> usize {
        let mut added = Vec::new();
        for (id, at) in entries {
            if let Some(known) = self.0.get_mut(id) {
                *known = at.max(*known);
            } else {
                self.0.insert(id.clone(), at);
                added.push(id);
            }
        }
        self.evict(self.len().saturating_sub(most), old_before);
        let kept = self.len();
        while self.len() > most
            && let Some(id) = added.pop()
        {
            self.0.remove(id);
        }
        kept - self.len()
    }

    /// Removes up to `count` old entries, oldest first. Returns how many it has removed.
    pub(super) fn evict(&mut self, count: usize, old_before: Timestamp) -> usize {
        if count == 0 {
            return 0;
        }
        let old = self.iter().filter(|(_, at)| *at < old_before);
        let mut old: Vec<_> = old.map(|(id, at)| (at, id.clone())).collect();
        old.sort_unstable();
        old.truncate(count);
        for (_, id) in &old {
            self.0.remove(id);
        }
        old.len()
    }

    /// Moves every date after `limit` back to `to`.
    pub(super) fn redate(&mut self, limit: Timestamp, to: Timestamp) {
        self.0.values_mut().filter(|at| **at > limit).for_each(|at| *at = to);
    }

    /// Returns the entries that are missing or older in `earlier`.
    pub(super) fn since(&self, earlier: &Self) -> Self {
        let news = self.iter().filter(|(id, at)| earlier.time_of(id.as_str()) < Some(*at));
        Self(news.map(|(id, at)| (id.clone(), at)).collect())
    }
}

/// Returns the age at which a revocation is old, because this node no longer accepts its token anyway.
/// This allows for `drift` twice, because the issuer's clock may have been fast and the revoker's slow.
pub fn kept_for(lifetime_max: Duration, drift: Duration) -> Duration {
    lifetime_max.saturating_add(drift.saturating_mul(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> TokenId {
        text.to_owned().try_into().unwrap()
    }

    fn at(seconds: u64) -> Timestamp {
        Timestamp::saturating(seconds * 1_000_000)
    }

    fn set(entries: &[(&str, u64)]) -> Revocations {
        let mut set = Revocations::default();
        for (name, seconds) in entries {
            set.add(&id(name), at(*seconds), 100, Timestamp::ZERO).unwrap();
        }
        set
    }

    #[test]
    fn only_new_and_extended_revocations_are_news() {
        let earlier = set(&[("a", 1), ("b", 5)]);
        let now = set(&[("a", 1), ("b", 9), ("c", 3)]);
        assert_eq!(now.since(&earlier), set(&[("b", 9), ("c", 3)]));
        assert_eq!(now.since(&now), Revocations::default());
    }

    #[test]
    fn a_revocation_outlives_every_token_that_it_can_mean() {
        let life = Duration::from_secs(100);
        let drift = Duration::from_secs(10);
        // The token was issued on a fast clock and revoked on a slow one.
        let mut revoked = set(&[("a", 1000)]);
        let expires = 1000 + 10 + 10 + 100;
        let evicted = [expires, expires + 1]
            .map(|now| revoked.evict(1, at(now).minus(kept_for(life, drift))));
        assert_eq!(evicted, [0, 1]);
    }

    #[test]
    fn a_full_list_evicts_only_old_entries_and_only_as_many_as_it_must() {
        let mut full = set(&[("a", 2), ("b", 1)]);
        let refused = full.add(&id("c"), at(9), 2, at(1)).unwrap_err();
        assert!(refused.starts_with("the limit of 2 revoked"));
        assert_eq!(full.add(&id("a"), at(3), 2, at(1)), Ok(at(3)));
        assert_eq!(full, set(&[("a", 3), ("b", 1)]));

        assert_eq!(full.add(&id("c"), at(9), 2, at(5)), Ok(at(9)));
        assert_eq!(full, set(&[("a", 3), ("c", 9)]));
        // A peer that still has the evicted entry does not bring it back.
        assert_eq!(full.insert([(&id("b"), at(1))], 2, at(5)), 0);
        assert_eq!(full, set(&[("a", 3), ("c", 9)]));
        assert_eq!(full.insert([(&id("e"), at(8)), (&id("d"), at(9))], 2, at(5)), 1);
        assert_eq!(full, set(&[("c", 9), ("e", 8)]));
    }

    #[test]
    fn invalid_token_ids_do_not_decode() {
        for bad in [String::new(), "a\n".to_owned(), "a".repeat(129)] {
            let bytes = crate::proto::wire::encode(&(vec![(bad.clone(), 1_u64)],));
            assert!(crate::proto::wire::decode::<Revocations>(&bytes).is_err(), "{bad:?}");
            assert!(TokenId::try_from(bad).is_err());
        }
        let good = set(&[("a", 1)]);
        let bytes = crate::proto::wire::encode(&good);
        assert_eq!(crate::proto::wire::decode::<Revocations>(&bytes), Ok(good));
    }
}
