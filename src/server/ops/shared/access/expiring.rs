//! Remembers which long-lived tokens are in use during their last week.
//!
//! Tokens are issued offline, so there is no list of them. Only the nodes that receive a token know
//! that it is still in use.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::token::Claims;
use kvs_core::model::Timestamp;

const WEEK_SECONDS: u64 = 7 * 86_400;
/// A token counts as in use for a little over a day, so that a daily job keeps it listed.
const IN_USE_SECONDS: u64 = 25 * 3600;
/// The number of tokens listed. Those that end first are kept.
const LISTED_MAX: usize = 100;

/// The tokens by expiry and id, with the time of their last use in seconds.
#[derive(Default)]
pub(super) struct ExpiringTokens(Mutex<BTreeMap<(u64, String), (Claims, u64)>>);

impl ExpiringTokens {
    /// Notes a valid token's use.
    pub(super) fn record_use(&self, claims: &Claims, now: Timestamp) {
        let now = now.seconds();
        let is_long_lived = claims.exp.saturating_sub(claims.iat) > WEEK_SECONDS;
        if !is_long_lived || claims.exp.saturating_sub(now) > WEEK_SECONDS {
            return;
        }
        let mut tokens = self.0.lock();
        let entry = tokens.entry((claims.exp, claims.jti.clone()));
        entry.or_insert_with(|| (claims.clone(), now)).1 = now;
        if tokens.len() > LISTED_MAX {
            tokens.retain(|_, (_, used_at)| is_recent(*used_at, now));
        }
        if tokens.len() > LISTED_MAX {
            tokens.pop_last();
        }
    }

    /// Drops the tokens that a new one seems to replace. Any that is still in use comes back.
    pub(super) fn drop_replaced(&self, new: &Claims) {
        self.0.lock().retain(|_, (old, _)| {
            !(old.sub == new.sub && old.scope == new.scope && old.exp < new.exp)
        });
    }

    /// Returns the tokens in use, in the order in which they end.
    pub(super) fn list(&self, now: Timestamp) -> Vec<Claims> {
        let tokens = self.0.lock();
        let in_use = tokens.values().filter(|(_, used_at)| is_recent(*used_at, now.seconds()));
        in_use.map(|(claims, _)| claims.clone()).collect()
    }
}

fn is_recent(used_at: u64, now: u64) -> bool {
    now.saturating_sub(used_at) < IN_USE_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    fn token(jti: &str, from: u64, until: u64) -> Claims {
        let (sub, scope) = ("patroni".to_owned(), "admin".to_owned());
        Claims { sub, iat: from * DAY, exp: until * DAY, jti: jti.to_owned(), scope }
    }

    fn day(day: u64) -> Timestamp {
        Timestamp::saturating(day * DAY * 1_000_000)
    }

    #[test]
    fn a_token_is_listed_in_its_last_week_until_its_client_has_moved_on() {
        let tokens = ExpiringTokens::default();
        let (month, week, renewed) = (token("a", 0, 30), token("b", 22, 29), token("c", 25, 55));
        tokens.record_use(&month, day(22));
        assert_eq!(tokens.list(day(22)), []);
        tokens.record_use(&month, day(23));
        tokens.record_use(&week, day(23));
        assert_eq!(tokens.list(day(24)), std::slice::from_ref(&month));
        assert_eq!(tokens.list(day(25)), [], "it is no longer in use");
        tokens.record_use(&month, day(25));
        tokens.drop_replaced(&renewed);
        assert_eq!(tokens.list(day(25)), []);
        tokens.record_use(&month, day(25));
        assert_eq!(tokens.list(day(25)), [month], "another client still has it");
        for at in 0..2 * LISTED_MAX {
            tokens.record_use(&token(&at.to_string(), 0, 31), day(25));
        }
        let listed = tokens.list(day(25));
        assert_eq!((listed.len(), listed[0].jti.as_str()), (LISTED_MAX, "a"));
    }
}
