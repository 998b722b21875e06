//! Who may do what: whoever sends a request has a token, and the token names what it allows.
//!
//! - [`scope`]: what a token allows; [`token`]: signing and verifying one; [`keys`]: the keys whose
//!   tokens count; [`grant`]: what one request may do; [`address`]: where it comes from;
//!   [`rates`], [`meter`]: how much a client may ask in a second.
//!
//! Each operation names the [`Right`] that it asks for in the table of its resource.
//! [`AccessControl::admit`] is the only place that compares the two, before any handler runs. Where
//! keys stand in the body, the handler asks the [`Grant`]. Promises that a request without a right
//! learns nothing of values, and that no token reaches a log, an error or a metric.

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
use crate::http::answer::refused_token::RefusedToken;
use crate::http::request::path;
use crate::proto::system::SystemSet;

/// How many verified tokens are remembered, so that a client that sends many requests has its
/// signature checked once. Only good tokens get here, so a flood of bad ones pushes nothing out.
const VERIFIED_MAX: usize = 4096;
/// The longest token that is looked at.
const TOKEN_BYTES_MAX: usize = 8 << 10;

/// Decides which requests pass.
pub(crate) struct AccessControl {
    /// `None`: requests are not authenticated.
    ends: Option<Arc<TokenEnds>>,
    settings: AuthConfig,
    clock_drift_max: Duration,
    clock: Clock,
    /// By the hash of its text.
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

    /// What a request may do, if that covers what its operation asks for. `base` is the path before
    /// the key or prefix.
    ///
    /// # Errors
    /// `unauthenticated` for a missing or bad token, `forbidden` for one without the right,
    /// `rate_limited` for a client that asks too much.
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
                    return Err(RefusedToken::Bad(TokenError::Revoked.to_string()).into());
                }
                Grant::new(token, &self.settings, Arc::clone(ends))
            }
        };
        if !path::is_health(parts.uri.path()) {
            grant.rate_client = self.rates.count(grant.token.as_deref(), address)?;
        }
        grant.check(right, base, parts)?;
        Ok(grant)
    }

    /// What the token in the value of `Authorization` says, if it is genuine, whether or not it
    /// counts now.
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
        let refuse = |why: TokenError| Error::from(RefusedToken::Bad(why.to_string()));
        let name = *blake3::hash(text.as_bytes()).as_bytes();
        let (now, lifetime_max) = (self.clock.now(), self.settings.token_lifetime_max);
        let check =
            |token: &Token| token.claims.check_times(now, lifetime_max, self.clock_drift_max);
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

/// The token of a request, if it has one (RFC 6750, section 2.1).
fn bearer(parts: &Parts) -> Result<Option<&str>, Error> {
    let mut given = parts.headers.get_all(AUTHORIZATION).iter();
    let (Some(value), other) = (given.next(), given.next()) else { return Ok(None) };
    match token_in(value) {
        Some(token) if other.is_none() => Ok(Some(token)),
        _ => {
            Err(RefusedToken::Bad("`Authorization` is not `Bearer` and one token".to_owned())
                .into())
        }
    }
}

/// The token in the value of `Authorization`.
fn token_in(value: &HeaderValue) -> Option<&str> {
    let (kind, token) = value.to_str().ok()?.split_once(' ')?;
    let is_token = kind.eq_ignore_ascii_case("bearer") && token.len() <= TOKEN_BYTES_MAX;
    is_token.then(|| token.trim())
}

#[cfg(test)]
mod tests;
