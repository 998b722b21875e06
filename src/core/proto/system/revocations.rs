//! Revoked tokens and their revocation times.
//!
//! An entry must outlive its token, or the token would become valid again. When the list is full,
//! new revocations are therefore rejected instead of evicting old ones.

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

    /// Revokes a token and returns the entry's time. Revoking it again extends the entry's
    /// lifetime.
    ///
    /// # Errors
    /// Fails if `most` other tokens are already revoked.
    pub fn add(&mut self, id: TokenId, now: Timestamp, most: usize) -> Result<Timestamp, String> {
        if self.0.len() >= most && !self.0.contains_key(&id) {
            return Err(format!(
                "the limit of {most} revoked tokens has been reached on this node; to invalidate \
                 many tokens at once, delete their public key from auth.keys_dir on every node"
            ));
        }
        let at = self.0.entry(id).or_default();
        *at = now.max(*at);
        Ok(*at)
    }

    /// Keeps the later time if `id` is known, and otherwise adds it unless the list has `most`
    /// entries.
    pub(super) fn insert(&mut self, id: &TokenId, at: Timestamp, most: usize) {
        if let Some(known) = self.0.get_mut(id) {
            *known = at.max(*known);
        } else if self.0.len() < most {
            self.0.insert(id.clone(), at);
        }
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

    pub(super) fn forget(&mut self, now: Timestamp, kept: Duration) {
        self.0.retain(|_, at| now.since(*at) <= kept);
    }
}

/// Returns how long a revocation must be kept for its token to have expired. This allows for `drift`
/// twice, because the issuer's clock may have been fast and the revoker's slow.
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
        revoked.forget(at(expires), kept_for(life, drift));
        assert!(!revoked.is_empty());
        revoked.forget(at(expires + 1), kept_for(life, drift));
        assert!(revoked.is_empty());
    }

    #[test]
    fn a_full_list_rejects_new_revocations_and_evicts_none() {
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
