//! Identifies the [`Caller`] of a request, or rejects the request.

use std::net::IpAddr;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::access::{Bounds, Caller, Claims, ClientConnection, Rights};
use super::error::{Error, Extra};
use crate::ops::Ops;
use kvs_core::model::{SiteNumber, SiteRecord};
use kvs_store::audit::{Author, RejectedAccess};

/// Longer paths are truncated in the audit log.
const AUDITED_PATH_CHARS_MAX: usize = 256;

/// Identifies the senders of requests, and records those that are denied access.
#[derive(Clone, Copy)]
pub(crate) struct Authenticator<'a> {
    ops: &'a Ops,
}

impl<'a> Authenticator<'a> {
    pub(crate) fn new(ops: &'a Ops) -> Self {
        Self { ops }
    }

    /// Identifies the sender of a request. `author` has its address, method and route. `is_admin`
    /// says that the operating system has vouched for it.
    ///
    /// # Errors
    /// `rate_limited`, or `unauthenticated` if the token is invalid, or missing on a node without
    /// anonymous access.
    pub(crate) fn authenticate(
        self,
        token: Option<&str>,
        is_admin: bool,
        author: Author,
        connection: Option<Arc<dyn ClientConnection>>,
    ) -> Result<Caller, Error> {
        let mut caller = self.ops.access.authenticate(token, is_admin, author.address)?;
        self.ops.check_issued_since_restore(&caller)?;
        caller.connection = connection;
        if self.ops.is_site() {
            // In this order, a site that has finished syncing is certain to have its scope.
            let syncing = self.ops.check_serving().err();
            let scope = self.ops.store().site().served_scope();
            let number = SiteNumber::within(self.ops.node.me.id);
            caller.bounds = Some(Arc::new(Bounds::Own { number, scope, syncing }));
        }
        Ok(self.with_author(caller, author))
    }

    /// Admits a site's request before its body is read. Cancelling `left` ends any waiting.
    pub(crate) fn admit_forwarded(
        self,
        site: Arc<SiteRecord>,
        rights: Rights,
        body_bytes: usize,
        left: CancellationToken,
    ) -> Result<Caller, Error> {
        let forwarded = self.ops.site_limits.begin(site, body_bytes)?;
        let mut caller = self.ops.access.admit_site(forwarded, rights)?;
        caller.connection = Some(Arc::new(left));
        Ok(caller)
    }

    /// Names the caller's writes in the audit log, if there is one, and charges them to its site. A
    /// site always names them, for the log of its hub.
    pub(crate) fn with_author(self, mut caller: Caller, mut author: Author) -> Caller {
        author.site_id = caller.site().map(|site| site.id);
        if self.is_audited() || self.ops.is_site() || author.site_id.is_some() {
            caller.author = Some(Arc::new(with_claims(author, caller.claims())));
        }
        caller
    }

    /// Admits a request that needs no token, or fails with `rate_limited`.
    pub(crate) fn admit_anonymous(self, address: Option<IpAddr>) -> Result<(), Error> {
        self.ops.access.admit_anonymous(address)
    }

    pub(crate) fn requires_tokens(self) -> bool {
        self.ops.node.keys.is_some()
    }

    pub(crate) fn is_audited(self) -> bool {
        self.ops.node.store.is_audited()
    }

    /// Writes a request to the audit log if `error` denies it access.
    pub(crate) fn audit_denial(self, error: &Error, token: Option<&str>, by: Author, path: &str) {
        if !error.code.is_denial() {
            return;
        }
        // The closure only runs while the address is within its rate, as it checks a signature.
        self.ops.node.store.note_rejection(by.address, || {
            let claims = token.and_then(|token| self.ops.access.claims(token));
            RejectedAccess {
                status: error.code.info().status,
                code: error.code.info().name,
                missing_scope: match &error.extra {
                    Extra::MissingScope(scope) => Some(scope.clone()),
                    _ => None,
                },
                author: with_claims(by, claims.as_ref()),
                path: path.chars().take(AUDITED_PATH_CHARS_MAX).collect(),
            }
        });
    }
}

fn with_claims(mut author: Author, claims: Option<&Claims>) -> Author {
    let (sub, jti) = claims.map(|claims| (claims.sub.clone(), claims.jti.clone())).unzip();
    if author.site.is_some() {
        // The site may be stolen, and a hub cannot verify the tokens of its clients.
        (author.claimed_sub, author.claimed_jti) = (sub.map(Into::into), jti.map(Into::into));
    } else {
        (author.sub, author.jti) = (sub, jti);
    }
    author
}
