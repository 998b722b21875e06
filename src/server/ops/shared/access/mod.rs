//! Authentication, authorization and rate limiting.
//!
//! [`AccessControl`] turns a token into a [`Caller`], and each operation checks the caller's rights.
//! Unauthorized requests must learn nothing about values, and tokens must never appear in logs,
//! errors or metrics.

mod bounds;
mod caller;
mod expiring;
mod in_flight;
mod key_checks;
mod keys;
mod rates;
mod reserved;
mod right;
mod scope;
mod site;
mod token;

use std::collections::HashMap;
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::watch;

pub(in crate::ops) use bounds::{Bounds, ForwardedRequest};
pub(crate) use caller::{Caller, ClientConnection};
use expiring::ExpiringTokens;
pub(in crate::ops) use in_flight::WritesInFlight;
pub(in crate::ops) use key_checks::names_version;
pub use keys::{PublicKeys, SigningKey};
use rates::ClientRates;
pub(in crate::ops) use reserved::RESERVED;
pub use reserved::is_reserved;
pub(crate) use right::Right;
pub use scope::TokenScope;
pub(crate) use site::Rights;
use token::Token;
pub use token::{Claims, TokenError, read as read_token, sign as sign_token};

use crate::ops::shared::error::Error;
use kvs_client::api::code::Code;
use kvs_client::api::{Anonymous, ExpiringToken, Tokens};
use kvs_core::model::Timestamp;
use kvs_core::proto::system::SystemSet;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;

/// Size of the cache that avoids checking a signature on every request. Only valid tokens are
/// cached, so a flood of invalid ones cannot evict them.
const VERIFIED_MAX: usize = 4096;
/// A request that waits checks its token's expiry this often, in case the wall clock jumps.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(60);

const CLOSED: Error = Error::fixed(
    Code::Unauthenticated,
    "this node gives nothing to requests without a token. Use its socket as root or as the node's \
     user (by default, `--url unix:DATA_DIR/kvs.sock`), or start it with an option such as \
     `--anonymous-scopes 'read:prices write:shops/7'`. For a service, set KVS_ANONYMOUS_SCOPES in \
     /etc/kvs/environment, and run `systemctl restart kvs`. Do not grant `read` on or above a \
     prefix that has private files",
);

pub(in crate::ops) struct AccessControl {
    /// `None` if authentication is disabled.
    keys: Option<watch::Receiver<Arc<PublicKeys>>>,
    /// Contains the revocation list.
    system: watch::Receiver<Arc<SystemSet>>,
    config: Arc<Config>,
    clock: Clock,
    is_site: bool,
    /// Stands in for the token of a request that has none, if it is given any scopes.
    anonymous: Option<Arc<Token>>,
    /// Verified tokens by their text. The hasher has a random key, so a client cannot arrange for
    /// a guess to be compared with one of them.
    verified: RwLock<HashMap<String, Arc<Token>>>,
    expiring: ExpiringTokens,
    rates: ClientRates,
}

impl AccessControl {
    pub(in crate::ops) fn new(
        keys: Option<watch::Receiver<Arc<PublicKeys>>>,
        system: watch::Receiver<Arc<SystemSet>>,
        config: &Arc<Config>,
        clock: &Clock,
        is_site: bool,
    ) -> Self {
        Self {
            keys,
            system,
            config: Arc::clone(config),
            clock: clock.clone(),
            is_site,
            anonymous: config
                .auth
                .anonymous_scopes
                .as_deref()
                .and_then(Token::anonymous)
                .map(Arc::new),
            verified: RwLock::default(),
            expiring: ExpiringTokens::default(),
            rates: ClientRates::new(&config.limits, clock),
        }
    }

    /// Verifies `token` and counts the request against the rate limits.
    ///
    /// # Errors
    /// `unauthenticated` or `rate_limited`.
    pub(in crate::ops) fn authenticate(
        &self,
        token: Option<&str>,
        is_admin: bool,
        client: Option<IpAddr>,
    ) -> Result<Caller, Error> {
        let address = self.limited_address(client);
        let token = match (&self.keys, token) {
            (Some(keys), Some(text)) => Some(self.verify(text, keys, address)?),
            _ => None,
        };
        self.rates.count(token.as_deref(), address)?;
        let auth = &self.config.auth;
        let is_open = self.keys.is_none() && auth.anonymous_scopes.is_none();
        let caller = Caller {
            is_node: false,
            may_do_anything: is_admin || is_open,
            anyone_may_read: auth.allow_anonymous_read,
            anyone_may_write: auth.allow_anonymous_write,
            cas_enabled: self.config.cas_enabled,
            token: token.or_else(|| self.anonymous.clone().filter(|_| !is_admin)),
            address,
            author: None,
            connection: None,
            bounds: None,
        };
        // Without this, some lists would be empty instead of failing.
        if !caller.anyone_may_read && !caller.anyone_may_write {
            caller
                .check_token()
                .map_err(|error| if self.keys.is_some() { error } else { CLOSED })?;
        }
        Ok(caller)
    }

    /// Counts a request that needs no token against the rate limits of its address.
    pub(in crate::ops) fn admit_anonymous(&self, client: Option<IpAddr>) -> Result<(), Error> {
        self.rates.count(None, self.limited_address(client))
    }

    /// Returns the claims of a correctly signed token, even if it is expired or revoked.
    pub(in crate::ops) fn claims(&self, token: &str) -> Option<Claims> {
        let keys = Arc::clone(&self.keys.as_ref()?.borrow());
        token::verify(token, &keys).ok().map(|token| token.claims)
    }

    /// Describes the tokens that this node accepts, unless it requires none.
    pub(in crate::ops) fn tokens(&self) -> Option<Tokens> {
        let keys = self.keys.as_ref()?.borrow().thumbprints();
        let mut expiring = self.expiring.list(self.clock.now());
        expiring.retain(|claims| !self.system.borrow().is_revoked(&claims.jti));
        let describe = |claims: Claims| ExpiringToken {
            expires_at: claims.expires_at().rfc3339(),
            sub: claims.sub,
            jti: claims.jti,
        };
        Some(Tokens { keys, expiring: expiring.into_iter().map(describe).collect() })
    }

    /// Tells a caller that has the anonymous permissions what they are.
    pub(in crate::ops) fn describe_anonymous(&self, caller: &Caller) -> Option<Anonymous> {
        let token = caller.token.as_ref().filter(|token| token.is_anonymous())?;
        let read = if caller.anyone_may_read { " read:" } else { "" };
        let write = if caller.anyone_may_write { " write:" } else { "" };
        let scope = format!("{}{read}{write}", token.claims.scope);
        Some(Anonymous { scope, accepts_tokens: self.keys.is_some() })
    }

    /// Fails if the caller's token has become invalid since it was verified.
    pub(in crate::ops) fn recheck(&self, caller: &Caller) -> Result<(), TokenError> {
        let (Some(token), Some(keys)) = (caller.verified_token(), &self.keys) else {
            return Ok(());
        };
        if token.is_revoked(&self.system.borrow()) {
            Err(TokenError::Revoked)
        } else if !keys.borrow().contains(&token.key) {
            Err(TokenError::UnknownKey)
        } else if token.claims.expires_at() <= self.clock.now() {
            Err(TokenError::Expired)
        } else {
            Ok(())
        }
    }

    /// Waits until the caller's token becomes invalid, and returns the reason.
    pub(in crate::ops) async fn await_invalidation(&self, caller: &Caller) -> TokenError {
        let (Some(token), Some(keys)) = (caller.verified_token(), &self.keys) else {
            return pending().await;
        };
        let mut keys = keys.clone();
        let mut system = self.system.clone();
        tokio::select! {
            biased;
            // These fail only during shutdown.
            Ok(_) = system.wait_for(|system| token.is_revoked(system)) => TokenError::Revoked,
            Ok(_) = keys.wait_for(|keys| !keys.contains(&token.key)) => TokenError::UnknownKey,
            () = self.await_expiry(token) => TokenError::Expired,
        }
    }

    async fn await_expiry(&self, token: &Token) {
        loop {
            let now = self.clock.now();
            let left = token.claims.expires_at().since(now);
            if left.is_zero() {
                return;
            }
            // A watch can be a client's only request for weeks.
            self.expiring.record_use(&token.claims, now);
            tokio::time::sleep(left.min(EXPIRY_POLL_INTERVAL)).await;
        }
    }

    fn limited_address(&self, client: Option<IpAddr>) -> Option<IpAddr> {
        self.config.http.trusted_proxies.limited_network(client?)
    }

    fn verify(
        &self,
        text: &str,
        keys: &watch::Receiver<Arc<PublicKeys>>,
        address: Option<IpAddr>,
    ) -> Result<Arc<Token>, Error> {
        let now = self.clock.now();
        let cached = self.verified.read().get(text).cloned();
        let token = match cached {
            Some(token) if keys.borrow().contains(&token.key) => {
                self.check_times(&token, now).map_err(Error::invalid_token)?;
                token
            }
            _ => {
                let keys = Arc::clone(&keys.borrow());
                let token = self.verify_signature(text, &keys, address)?;
                self.cache_token(text, &token);
                self.expiring.drop_replaced(&token.claims);
                token
            }
        };
        if token.is_revoked(&self.system.borrow()) {
            return Err(Error::invalid_token(TokenError::Revoked));
        }
        self.expiring.record_use(&token.claims, now);
        Ok(token)
    }

    fn verify_signature(
        &self,
        text: &str,
        keys: &PublicKeys,
        address: Option<IpAddr>,
    ) -> Result<Arc<Token>, Error> {
        self.rates.check_new_token(address)?;
        let rejected = |why: TokenError| {
            self.rates.record_wrong_token(address);
            Error::invalid_token(why)
        };
        let token = token::verify(text, keys).map_err(rejected)?;
        self.check_times(&token, self.clock.now()).map_err(rejected)?;
        Ok(Arc::new(token))
    }

    fn check_times(&self, token: &Token, mut now: Timestamp) -> Result<(), TokenError> {
        let Config { auth, sync, .. } = &*self.config;
        if self.is_site {
            // It may have started offline without a clock. The token shows that its date has come.
            now = now.max(Timestamp::saturating(token.claims.iat.saturating_mul(1_000_000)));
        }
        token.check_times(now, auth.token_lifetime_max, sync.clock_drift_max)
    }

    fn cache_token(&self, text: &str, token: &Arc<Token>) {
        let mut verified = self.verified.write();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(text.to_owned(), Arc::clone(token));
    }
}
