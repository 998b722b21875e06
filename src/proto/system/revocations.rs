//! Revoked tokens and their revocation times.
//!
//! An entry must outlive its token, or the token would become valid again. When the list is full,
//! new revocations are therefore rejected instead of evicting old ones.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::Timestamp;
use crate::proto::list::{LIST_ITEMS_MAX, map};

const TOKEN_ID_BYTES_MAX: usize = 128;

/// A token's `jti` claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenId(String);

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

impl From<TokenId> for String {
    fn from(id: TokenId) -> Self {
        id.0
    }
}

impl Borrow<str> for TokenId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// Revocation times by token id. Copies can be merged in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations(#[serde(deserialize_with = "map")] BTreeMap<TokenId, Timestamp>);

impl Revocations {
    /// Returns whether the token is revoked.
    #[must_use]
    pub fn holds(&self, id: &str) -> bool {
        !self.0.is_empty() && self.0.contains_key(id)
    }

    /// Iterates over the ids and revocation times, sorted by id.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        self.0.iter().map(|(id, at)| (id.borrow(), *at))
    }

    /// Revokes a token and returns the entry's time. Revoking it again extends the entry's
    /// lifetime.
    ///
    /// # Errors
    /// Fails if `most` other tokens are already revoked.
    pub fn add(&mut self, id: TokenId, now: Timestamp, most: usize) -> Result<Timestamp, String> {
        if self.0.len() >= most && !self.0.contains_key(&id) {
            return Err(format!(
                "the limit of {} revoked tokens (auth.revocations_max) has been reached; to \
                 invalidate many tokens at once, delete their public key from auth.keys_dir on \
                 every node",
                self.0.len()
            ));
        }
        let at = self.0.entry(id).or_default();
        *at = now.max(*at);
        Ok(*at)
    }

    /// Merges another copy, keeping the later time for each id.
    ///
    /// The result may exceed the limit of [`Self::add`], because both sides of a partition can add
    /// entries. Above `LIST_ITEMS_MAX`, which takes several partitions to reach, the oldest are
    /// dropped.
    pub fn unite(&mut self, others: &Self) {
        for (id, theirs) in &others.0 {
            let at = self.0.entry(id.clone()).or_default();
            *at = (*at).max(*theirs);
        }
        let excess = self.0.len().saturating_sub(LIST_ITEMS_MAX);
        if excess > 0 {
            let mut by_age: Vec<_> = self.0.iter().map(|(id, at)| (*at, id.clone())).collect();
            by_age.sort();
            for (_, id) in by_age.iter().take(excess) {
                self.0.remove(id);
            }
        }
    }

    /// Returns the entries that are missing or outdated in `known`.
    #[must_use]
    pub fn without(&self, known: &Self) -> Self {
        let is_news = |(id, at): &(&TokenId, &Timestamp)| known.0.get(*id) < Some(*at);
        let news = self.0.iter().filter(is_news);
        Self(news.map(|(id, at)| (id.clone(), *at)).collect())
    }

    /// Drops entries whose tokens must have expired. This allows for `drift` twice, because the
    /// issuer's clock may have been fast and the revoker's slow.
    pub fn forget(&mut self, now: Timestamp, lifetime_max: Duration, drift: Duration) {
        let kept = kept_for(lifetime_max, drift);
        self.0.retain(|_, at| now.since(*at) <= kept);
    }
}

/// Returns how long a revocation is kept.
#[must_use]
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
            set.add(id(name), at(*seconds), 100).unwrap();
        }
        set
    }

    #[test]
    fn copies_unite_in_any_order_and_tell_only_what_is_new() {
        let (one, other) = (set(&[("a", 1), ("b", 9)]), set(&[("b", 5), ("c", 3)]));
        let (mut left, mut right) = (one.clone(), other.clone());
        left.unite(&other);
        right.unite(&one);
        assert_eq!(left, right);
        assert_eq!(left, set(&[("a", 1), ("b", 9), ("c", 3)]));
        assert_eq!(left.without(&other), one);
        assert_eq!(left.without(&one), set(&[("c", 3)]));
        assert_eq!(left.without(&left), Revocations::default());
    }

    #[test]
    fn a_revocation_outlives_every_token_that_it_can_mean() {
        let (life, drift) = (Duration::from_secs(100), Duration::from_secs(10));
        // The token was issued on a fast clock and revoked on a slow one.
        let mut revoked = set(&[("a", 1000)]);
        let expires = 1000 + 10 + 10 + 100;
        revoked.forget(at(expires), life, drift);
        assert!(revoked.holds("a"));
        revoked.forget(at(expires + 1), life, drift);
        assert!(!revoked.holds("a"));
    }

    #[test]
    fn a_full_set_takes_no_other_token_and_drops_none() {
        let mut full = set(&[("a", 1), ("b", 2)]);
        assert!(full.add(id("c"), at(3), 2).unwrap_err().starts_with("the limit of 2 revoked"));
        assert_eq!(full.add(id("a"), at(3), 2), Ok(at(3)));
        assert_eq!(full, set(&[("a", 3), ("b", 2)]));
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
