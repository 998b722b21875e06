//! Authentication, authorization and rate limiting.
//!
//! Each operation declares the [`Right`] it requires, and [`AccessControl::admit`] checks it before
//! the handler runs. If the keys are in the body, the handler checks them against the [`Grant`].
//! Unauthorized requests must learn nothing about values, and tokens must never appear in logs,
//! errors or metrics.

pub(crate) mod address;
pub(crate) mod grant;
pub(crate) mod keys;
mod rates;
pub(crate) mod scope;
pub(crate) mod token;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use axum::http::HeaderValue;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use tokio::sync::watch;

use address::ClientAddress;
use grant::TokenEnds;
pub(crate) use grant::{Grant, Right};
pub use keys::{PublicKeys, SigningKey};
use rates::ClientRates;
use token::Token;
pub(crate) use token::{Claims, TokenError};

use crate::clock::Clock;
use crate::config::{AuthConfig, Config, TrustedProxies};
use crate::http::answer::error::Error;
use crate::http::request::path;
use crate::proto::system::SystemSet;

/// Size of the cache that avoids checking a signature on every request. Only valid tokens are
/// cached, so a flood of invalid ones cannot evict them.
const VERIFIED_MAX: usize = 4096;
const TOKEN_BYTES_MAX: usize = 8 << 10;

/// Decides whether a request may proceed.
pub(crate) struct AccessControl {
    /// `None` if authentication is disabled.
    ends: Option<Arc<TokenEnds>>,
    settings: AuthConfig,
    clock_drift_max: Duration,
    clock: Clock,
    /// Verified tokens, keyed by their hash.
    verified: RwLock<HashMap<[u8; 32], Arc<Token>>>,
    pub(crate) rates: ClientRates,
    proxies: TrustedProxies,
}

impl AccessControl {
    pub(crate) fn new(
        keys: Option<watch::Receiver<Arc<PublicKeys>>>,
        system: watch::Receiver<Arc<SystemSet>>,
        config: &Config,
        clock: &Clock,
    ) -> Self {
        let ends = |keys| Arc::new(TokenEnds { clock: clock.clone(), keys, system });
        Self {
            ends: keys.map(ends),
            settings: config.auth.clone(),
            clock_drift_max: config.sync.clock_drift_max,
            clock: clock.clone(),
            verified: RwLock::default(),
            rates: ClientRates::new(&config.limits, clock),
            proxies: config.http.trusted_proxies.clone(),
        }
    }

    /// Authenticates the request, applies rate limits and checks `right`. `base` is the part of the
    /// path before the key or prefix.
    ///
    /// # Errors
    /// `unauthenticated`, `forbidden` or `rate_limited`.
    pub(crate) fn admit(&self, right: Right, base: &str, parts: &Parts) -> Result<Grant, Error> {
        let address = ClientAddress::of(&parts.extensions);
        let address = address.and_then(|address| address.limited(&self.proxies));
        let mut grant = match &self.ends {
            None => Grant::everything(),
            Some(_) if right == Right::Open => Grant::default(),
            Some(ends) => {
                let keys = Arc::clone(&ends.keys.borrow());
                let token =
                    bearer(parts)?.map(|text| self.verify(text, &keys, address)).transpose()?;
                if token.as_ref().is_some_and(|token| token.is_revoked(&ends.system.borrow())) {
                    return Err(Error::BadToken(TokenError::Revoked.to_string()));
                }
                Grant::new(token, &self.settings, Arc::clone(ends))
            }
        };
        if !path::is_health(parts.uri.path()) {
            grant.rate_client = self.rates.count(grant.token.as_deref(), address)?;
        }
        grant.address = address;
        grant.check(right, base, parts)?;
        Ok(grant)
    }

    /// Whether requests from `client` need no token and have no rate limit.
    pub(crate) fn is_unrestricted(&self, client: IpAddr) -> bool {
        let is_exempt = ClientAddress(client.to_canonical()).limited(&self.proxies).is_none();
        self.ends.is_none() && (is_exempt || self.rates.is_unlimited())
    }

    /// Returns the claims of a correctly signed token, even if it is expired or revoked.
    pub(crate) fn claims(&self, authorization: &HeaderValue) -> Option<Claims> {
        let keys = Arc::clone(&self.ends.as_ref()?.keys.borrow());
        token::verify(token_in(authorization)?, &keys).ok().map(|token| token.claims)
    }

    fn verify(
        &self,
        text: &str,
        keys: &PublicKeys,
        address: Option<IpAddr>,
    ) -> Result<Arc<Token>, Error> {
        let refuse = |why: TokenError| Error::BadToken(why.to_string());
        let name = *blake3::hash(text.as_bytes()).as_bytes();
        let (now, lifetime_max) = (self.clock.now(), self.settings.token_lifetime_max);
        let check = |token: &Token| token.check_times(now, lifetime_max, self.clock_drift_max);
        let known =
            self.verified.read().unwrap_or_else(PoisonError::into_inner).get(&name).cloned();
        if let Some(token) = known.filter(|token| keys.holds(&token.key)) {
            check(&token).map_err(refuse)?;
            return Ok(token);
        }
        self.rates.check_new_token(address)?;
        let token = token::verify(text, keys)
            .and_then(|token| check(&token).map(|()| Arc::new(token)))
            .inspect_err(|_| self.rates.note_wrong_token(address))
            .map_err(refuse)?;
        let mut verified = self.verified.write().unwrap_or_else(PoisonError::into_inner);
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(name, Arc::clone(&token));
        Ok(token)
    }
}

/// Extracts the bearer token, if any (RFC 6750, section 2.1).
fn bearer(parts: &Parts) -> Result<Option<&str>, Error> {
    let mut given = parts.headers.get_all(AUTHORIZATION).iter();
    let (Some(value), other) = (given.next(), given.next()) else { return Ok(None) };
    match token_in(value) {
        Some(token) if other.is_none() => Ok(Some(token)),
        _ => Err(Error::BadToken(
            "`Authorization` must be `Bearer` followed by one token".to_owned(),
        )),
    }
}

fn token_in(value: &HeaderValue) -> Option<&str> {
    let (kind, token) = value.to_str().ok()?.split_once(' ')?;
    let is_token = kind.eq_ignore_ascii_case("bearer") && token.len() <= TOKEN_BYTES_MAX;
    is_token.then(|| token.trim())
}

#[cfg(test)]
mod tests;
