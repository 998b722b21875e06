//! Authorization: compares the permissions of a request with what its operation requires.
//!
//! The [`Grant`] is stored as a request extension. A missing grant allows nothing, so bypassing
//! [`AccessControl::admit`](super::AccessControl::admit) by mistake fails closed.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;

use axum::http::Extensions;
use axum::http::request::Parts;
use tokio::sync::watch;

use super::keys::PublicKeys;
use super::scope::{TokenScope, covers, covers_all, escaped};
use super::token::{Claims, Token, TokenError};
use crate::clock::Clock;
use crate::config::AuthConfig;
use crate::http::answer::envelope::ContentForm;
use crate::http::answer::error::Error;
use crate::http::request::{etag, path};
use crate::model::{Condition, Expected, Key, Prefix, Tags, Timestamp};
use crate::proto::system::SystemSet;
use crate::store::{Change, Operation, Txn};

/// The permission an operation requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    /// No token required.
    Open,
    /// Any valid token.
    Token,
    /// Read the key in the path.
    ReadKey,
    /// Read everything under the prefix in the path.
    ReadPrefix,
    /// Write the key in the path. Conditional headers may specify the version to replace.
    WriteKey,
    /// Like `WriteKey`, with the version in the body. The handler must call [`Grant::check_swap`].
    SwapKey,
    /// Write everything under the prefix in the path.
    WritePrefix,
    /// Depends on the keys in the body. The handler must call [`Grant::check_txn`].
    Body,
    Metrics,
    Admin,
}

impl Right {
    /// Whether the operation may write values.
    pub(crate) fn writes(self) -> bool {
        matches!(self, Self::WriteKey | Self::SwapKey | Self::WritePrefix | Self::Body)
    }

    /// Describes the required scope, if any, for the API documentation.
    pub(crate) fn scope(self) -> Option<&'static str> {
        match self {
            Self::Open => None,
            Self::Token => Some("any valid token"),
            Self::ReadKey | Self::ReadPrefix => Some("`read`"),
            Self::WriteKey | Self::SwapKey => {
                Some("`write`, or `cas` if the request specifies the version to replace")
            }
            Self::WritePrefix => Some("`write`"),
            Self::Body => Some("the scopes required by its compares and operations"),
            Self::Metrics => Some("`metrics`"),
            Self::Admin => Some("`admin`"),
        }
    }
}

/// The permissions of one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grant {
    /// Set when authentication is disabled.
    everything: bool,
    anonymous_read: bool,
    anonymous_write: bool,
    pub(super) token: Option<Arc<Token>>,
    ends: Option<Arc<TokenEnds>>,
    /// The client id to charge for body bytes, if the request is rate limited.
    pub(crate) rate_client: Option<u64>,
    /// The key for per-address limits, unless the client is exempt.
    pub(crate) address: Option<IpAddr>,
}

/// The state that can invalidate a token: the time, the public keys and the revocation list.
#[derive(Debug)]
pub(super) struct TokenEnds {
    pub(super) clock: Clock,
    pub(super) keys: watch::Receiver<Arc<PublicKeys>>,
    /// Contains the revocation list.
    pub(super) system: watch::Receiver<Arc<SystemSet>>,
}

impl Grant {
    /// The grant used when authentication is disabled.
    pub(crate) fn everything() -> Self {
        Self { everything: true, ..Self::default() }
    }

    pub(super) fn new(token: Option<Arc<Token>>, auth: &AuthConfig, ends: Arc<TokenEnds>) -> Self {
        Self {
            anonymous_read: auth.allow_anonymous_read,
            anonymous_write: auth.allow_anonymous_write,
            token,
            ends: Some(ends),
            ..Self::default()
        }
    }

    /// Returns the request's grant, or one that allows nothing.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    pub(crate) fn claims(&self) -> Option<&Claims> {
        self.token.as_ref().map(|token| &token.claims)
    }

    pub(crate) fn token_id(&self) -> Option<&str> {
        self.claims().map(|claims| claims.jti.as_str())
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.has(|_| false)
    }

    pub(crate) fn reads_metrics(&self) -> bool {
        self.has(|scope| *scope == TokenScope::Metrics)
    }

    fn has(&self, allows: impl Fn(&TokenScope) -> bool) -> bool {
        let scopes = self.token.iter().flat_map(|token| &token.scopes);
        let allows = |scope: &TokenScope| *scope == TokenScope::Admin || allows(scope);
        self.everything || scopes.into_iter().any(allows)
    }

    pub(crate) fn reads(&self, key: &Key) -> bool {
        let allows =
            |scope: &TokenScope| matches!(scope, TokenScope::Read(prefix) if covers(prefix, key));
        self.anonymous_read || self.has(allows)
    }

    fn writes(&self, key: &Key) -> bool {
        let allows =
            |scope: &TokenScope| matches!(scope, TokenScope::Write(prefix) if covers(prefix, key));
        self.anonymous_write || self.has(allows)
    }

    fn swaps(&self, key: &Key) -> bool {
        let allows =
            |scope: &TokenScope| matches!(scope, TokenScope::Cas(prefix) if covers(prefix, key));
        self.writes(key) || self.has(allows)
    }

    /// Returns `form`, or `Hidden` if the request may not read `key`.
    pub(crate) fn shows(&self, key: &Key, form: ContentForm) -> ContentForm {
        if self.reads(key) { form } else { ContentForm::Hidden }
    }

    /// Checks `right` using only the path and headers. Malformed paths are left to the handler, so
    /// every client gets the same error for them.
    pub(super) fn check(&self, right: Right, base: &str, parts: &Parts) -> Result<(), Error> {
        if self.everything {
            return Ok(());
        }
        let at = parts.uri.path();
        match right {
            Right::Open => Ok(()),
            Right::Token | Right::Body => {
                let may_be = right == Right::Body && (self.anonymous_read || self.anonymous_write);
                self.require(self.token.is_some() || may_be, || "any scope".to_owned())
            }
            Right::Metrics => self.require(self.reads_metrics(), || "metrics".to_owned()),
            Right::Admin => self.require(self.is_admin(), || "admin".to_owned()),
            Right::ReadPrefix | Right::WritePrefix => {
                path::prefix(at, base).map_or(Ok(()), |prefix| self.check_prefix(right, &prefix))
            }
            Right::ReadKey | Right::WriteKey | Right::SwapKey => {
                let Ok(key) = path::key(at, base) else { return Ok(()) };
                let is_named = || {
                    let conditions = etag::conditions(&parts.headers).unwrap_or_default();
                    conditions.iter().any(names_version)
                };
                match right {
                    Right::ReadKey => self.check_read(&key),
                    Right::WriteKey if !is_named() => self.check_write(&key),
                    _ => self.require(self.swaps(&key), || named("cas", key.as_str())),
                }
            }
        }
    }

    fn check_prefix(&self, right: Right, below: &Prefix) -> Result<(), Error> {
        let is_read = right == Right::ReadPrefix;
        let allows = |scope: &TokenScope| match scope {
            TokenScope::Read(prefix) if is_read => covers_all(prefix, below),
            TokenScope::Write(prefix) if !is_read => covers_all(prefix, below),
            _ => false,
        };
        let anonymous = if is_read { self.anonymous_read } else { self.anonymous_write };
        let kind = if is_read { "read" } else { "write" };
        self.require(anonymous || self.has(allows), || named(kind, below.as_str()))
    }

    pub(crate) fn check_read(&self, key: &Key) -> Result<(), Error> {
        self.require(self.reads(key), || named("read", key.as_str()))
    }

    fn check_write(&self, key: &Key) -> Result<(), Error> {
        if !self.writes(key) && self.swaps(key) {
            return Err(Error::OnlySwaps(named("write", key.as_str())));
        }
        self.require(self.writes(key), || named("write", key.as_str()))
    }

    /// Authorizes a conditional write to `key`. The error names the missing scope.
    pub(crate) fn check_swap(&self, key: &Key, expected: &Condition) -> Result<(), Error> {
        if !names_version(expected) {
            self.check_write(key)?;
        }
        self.check_compare(key, expected)
    }

    /// Authorizes a comparison, since its outcome reveals something about the key.
    fn check_compare(&self, key: &Key, condition: &Condition) -> Result<(), Error> {
        if matches!(condition, Condition::Expect(Expected::Json(_) | Expected::Bytes(_))) {
            return self.check_read(key);
        }
        self.require(self.reads(key) || self.swaps(key), || named("read", key.as_str()))
    }

    /// Authorizes every part of a transaction. The error names the first missing scope.
    pub(crate) fn check_txn(&self, txn: &Txn) -> Result<(), Error> {
        for (key, condition) in &txn.compare {
            self.check_compare(key, condition)?;
        }
        let is_named = |key: &Key| {
            txn.compare.iter().any(|(of, condition)| of == key && names_version(condition))
        };
        for operation in txn.success.iter().chain(&txn.failure) {
            if reveals_value(operation) {
                self.check_read(operation.key())?;
            }
        }
        for key in txn.success.iter().filter_map(written) {
            if !(self.swaps(key) && is_named(key)) {
                self.check_write(key)?;
            }
        }
        // The failure branch runs against an unknown version, so `cas` is not enough.
        txn.failure.iter().filter_map(written).try_for_each(|key| self.check_write(key))
    }

    fn require(&self, allowed: bool, scope: impl FnOnce() -> String) -> Result<(), Error> {
        if allowed {
            return Ok(());
        }
        match &self.token {
            None => Err(Error::MissingToken),
            Some(_) => Err(Error::LacksScope(scope())),
        }
    }

    /// Waits until the token becomes invalid and returns the reason.
    pub(crate) async fn ended(&self) -> TokenError {
        let (Some(token), Some(ends)) = (&self.token, &self.ends) else {
            return pending().await;
        };
        let (mut keys, mut system) = (ends.keys.clone(), ends.system.clone());
        tokio::select! {
            biased;
            // These fail only during shutdown.
            Ok(_) = system.wait_for(|system| token.is_revoked(system)) => TokenError::Revoked,
            Ok(_) = keys.wait_for(|keys| !keys.holds(&token.key)) => TokenError::UnknownKey,
            () = expired(token, &ends.clock) => TokenError::Expired,
        }
    }
}

async fn expired(token: &Token, clock: &Clock) {
    let end = Timestamp::saturating(token.claims.exp.saturating_mul(1_000_000));
    loop {
        let left = end.since(clock.now());
        if left.is_zero() {
            return;
        }
        // Wake up periodically in case the wall clock jumps.
        tokio::time::sleep(left.min(EXPIRY_POLL_INTERVAL)).await;
    }
}

const EXPIRY_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);

fn reveals_value(operation: &Operation) -> bool {
    match operation {
        Operation::Get(_) => true,
        Operation::Write(_, Change::Patch(change)) => change.patch.reveals_value(),
        Operation::Write(..) => false,
    }
}

fn written(operation: &Operation) -> Option<&Key> {
    match operation {
        Operation::Write(key, _) => Some(key),
        Operation::Get(_) => None,
    }
}

/// Whether the condition requires a specific version or an absent key.
fn names_version(condition: &Condition) -> bool {
    match condition {
        Condition::Expect(expected) => matches!(
            expected,
            Expected::Uuid(_)
                | Expected::Timestamp(_)
                | Expected::Version { .. }
                | Expected::Absent
        ),
        Condition::Match(Tags::These(tags)) => !tags.is_empty(),
        Condition::NoneMatch(Tags::Any) => true,
        Condition::Match(Tags::Any) | Condition::NoneMatch(_) | Condition::Tests(..) => false,
    }
}

/// Formats a scope such as `read:app`.
fn named(kind: &str, place: &str) -> String {
    format!("{kind}:{}", escaped(place))
}
