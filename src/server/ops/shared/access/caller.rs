//! The sender of a request, and its rights to prefixes and to the node. `key_checks` has the rights
//! to a single key.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::bounds::Bounds;
use super::reserved::{check_not_internal, check_unreserved};
use super::scope::{TokenScope, covered_parts, covers_all, escaped, overlap};
use super::token::{Claims, Token};
use crate::ops::shared::error::{Error, Extra};
use kvs_client::api::code::Code;
use kvs_core::model::{Prefix, TextPrefix};
use kvs_store::audit::Author;
use kvs_store::feed::Scope;

/// The connection that a request arrived on.
pub(crate) trait ClientConnection: Send + Sync {
    /// Completes when the client has closed its side.
    fn closed(&self) -> BoxFuture<'_, ()>;

    /// Whether the client has closed its side by now. Any thread may ask.
    fn is_closed(&self) -> bool;
}

/// The authenticated sender of a request. Only the
/// [`Authenticator`](crate::ops::Authenticator) can create one, and
/// every operation needs one.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a right of its own")]
pub(crate) struct Caller {
    /// Set when the node acts by its own authority.
    pub(in crate::ops) is_node: bool,
    /// Set when authentication is disabled, and on the Unix socket.
    pub(super) may_do_anything: bool,
    /// `auth.allow_anonymous_read`. Unlike the permissions from `--anonymous-scopes`, this also
    /// applies to a client that has a token, and it does not satisfy [`Self::check_token`].
    pub(super) anyone_may_read: bool,
    /// The same for `auth.allow_anonymous_write`.
    pub(super) anyone_may_write: bool,
    /// The `cas_enabled` of the node that the client has sent its request to.
    pub(super) cas_enabled: bool,
    pub(super) token: Option<Arc<Token>>,
    /// The key for per-address limits, unless the client is exempt.
    pub(crate) address: Option<IpAddr>,
    /// Who the audit log attributes the writes to, if it is enabled.
    pub(in crate::ops) author: Option<Arc<Author>>,
    /// `None` for in-process requests.
    pub(in crate::ops) connection: Option<Arc<dyn ClientConnection>>,
    /// Set if the request was sent to a site, whose scope then narrows all other rights.
    pub(in crate::ops) bounds: Option<Arc<Bounds>>,
}

impl Caller {
    /// The node itself, which may do anything, even under the reserved prefix.
    pub(in crate::ops) fn node() -> Self {
        Self {
            is_node: true,
            may_do_anything: true,
            anyone_may_read: false,
            anyone_may_write: false,
            cas_enabled: true,
            token: None,
            address: None,
            author: None,
            connection: None,
            bounds: None,
        }
    }

    /// The node, acting because of this caller. The limits and the audit log still name the caller.
    pub(in crate::ops) fn as_node(&self) -> Self {
        Self { is_node: true, may_do_anything: true, ..self.admitted() }
    }

    /// The caller of a request that has passed [`Self::check_cas_enabled`]. The node may add
    /// conditions of its own to carry it out.
    pub(in crate::ops) fn admitted(&self) -> Self {
        Self { cas_enabled: true, ..self.clone() }
    }

    pub(in crate::ops) fn check_cas_enabled(&self, is_conditional: bool) -> Result<(), Error> {
        if is_conditional && !self.cas_enabled {
            return Err(Error::feature_disabled("cas_enabled = true"));
        }
        Ok(())
    }

    /// Fails unless the caller has the `admin` scope.
    pub(in crate::ops) fn check_admin(&self) -> Result<(), Error> {
        self.require(self.is_admin() && self.site().is_none(), || "admin".to_owned())
    }

    /// The token that the client has sent.
    pub(super) fn own_token(&self) -> Option<&Token> {
        self.token.as_deref().filter(|token| !token.is_anonymous())
    }

    /// The client's token, if this node has verified it. A site checks those of its own clients.
    pub(super) fn verified_token(&self) -> Option<&Token> {
        self.own_token().filter(|_| self.site().is_none())
    }

    pub(in crate::ops) fn claims(&self) -> Option<&Claims> {
        self.own_token().map(|token| &token.claims)
    }

    /// The token's `sub`. With the anonymous scopes it is empty, and on the Unix socket there is none.
    pub(in crate::ops) fn subject(&self) -> Option<&String> {
        self.token.as_ref().map(|token| &token.claims.sub)
    }

    pub(in crate::ops) fn token_id(&self) -> Option<&str> {
        // A site could name any token, and use up that token's share of the limits.
        if self.site().is_some() {
            return None;
        }
        self.claims().map(|claims| claims.jti.as_str())
    }

    pub(in crate::ops) fn is_admin(&self) -> bool {
        self.has_scope(|_| false)
    }

    pub(in crate::ops) fn may_read_metrics(&self) -> bool {
        self.has_scope(|scope| *scope == TokenScope::Metrics)
    }

    /// Cuts `prefix` down to what the caller may read, so that nothing else has to be scanned.
    pub(in crate::ops) fn readable_parts(&self, prefix: &TextPrefix) -> Vec<Scope> {
        self.allowed_parts(prefix, false)
    }

    /// Cuts `prefix` down to what the caller may write.
    pub(in crate::ops) fn writable_parts(&self, prefix: &TextPrefix) -> Vec<Scope> {
        self.allowed_parts(prefix, true)
    }

    fn allowed_parts(&self, prefix: &TextPrefix, is_write: bool) -> Vec<Scope> {
        let anyone_may = if is_write { self.anyone_may_write } else { self.anyone_may_read };
        let all = Prefix::all();
        let mut owned = if anyone_may || self.is_admin() {
            vec![&all]
        } else {
            let granted = self.scopes().iter().filter_map(|scope| match (scope, is_write) {
                (TokenScope::Read(own), false) | (TokenScope::Write(own), true) => Some(own),
                _ => None,
            });
            granted.collect()
        };
        if let Some(bounds) = &self.bounds {
            let narrow = |own| bounds.prefixes(is_write).filter_map(move |it| overlap(own, it));
            owned = owned.into_iter().flat_map(narrow).collect();
        }
        covered_parts(owned, prefix)
    }

    /// Whether the caller is an admin or has a scope that `allows` accepts.
    fn has_scope(&self, allows: impl Fn(&TokenScope) -> bool) -> bool {
        self.may_do_anything
            || self.scopes().iter().any(|scope| *scope == TokenScope::Admin || allows(scope))
    }

    pub(super) fn scopes(&self) -> &[TokenScope] {
        self.token.as_ref().map_or(&[], |token| &token.scopes)
    }

    /// Accepts any valid token, and a caller without one that has been given some scopes.
    pub(crate) fn check_token(&self) -> Result<(), Error> {
        if self.may_do_anything || self.token.is_some() {
            Ok(())
        } else {
            Err(Error::MISSING_TOKEN)
        }
    }

    /// Like [`Self::check_token`], but also admits a client that needs no token to write.
    pub(in crate::ops) fn check_could_write(&self) -> Result<(), Error> {
        if self.anyone_may_write { Ok(()) } else { self.check_token() }
    }

    pub(in crate::ops) fn check_metrics(&self) -> Result<(), Error> {
        self.require(self.may_read_metrics(), || "metrics".to_owned())
    }

    pub(crate) fn check_read_prefix(&self, prefix: &Prefix) -> Result<(), Error> {
        check_not_internal(prefix.as_str())?;
        let allowed = self.anyone_may_read
            || self.has_scope(|it| matches!(it, TokenScope::Read(own) if covers_all(own, prefix)));
        self.require(allowed, || scope_name("read", prefix.as_str()))?;
        self.check_list_in_scope(&prefix.into())
    }

    pub(in crate::ops) fn check_write_prefix(&self, prefix: &Prefix) -> Result<(), Error> {
        check_unreserved(prefix.as_str())?;
        let allowed = self.anyone_may_write
            || self.has_scope(|it| matches!(it, TokenScope::Write(own) if covers_all(own, prefix)));
        self.require(allowed, || scope_name("write", prefix.as_str()))?;
        self.check_delete_in_scope(prefix)
    }

    /// Requires the right to swap at least one strong key.
    pub(in crate::ops) fn check_some_strong_swap(&self) -> Result<(), Error> {
        let allows = |scope: &TokenScope| match scope {
            TokenScope::Write(own) | TokenScope::Cas(own) => {
                own.is_strong() || own.as_str().is_empty()
            }
            _ => false,
        };
        self.require(self.anyone_may_write || self.has_scope(allows), || "cas:strong".to_owned())?;
        self.check_some_strong_in_scope()
    }

    fn require(&self, allowed: bool, scope: impl FnOnce() -> String) -> Result<(), Error> {
        if allowed { Ok(()) } else { Err(self.missing_scope_error(scope())) }
    }

    /// The error for a request that needs `scope`.
    pub(super) fn missing_scope_error(&self, scope: String) -> Error {
        if let Err(missing) = self.check_token() {
            return missing;
        }
        let detail = match self.own_token() {
            Some(_) => format!("the token lacks the scope `{scope}`"),
            None => format!(
                "requests without a token lack the scope `{scope}`; to grant it, add it to \
                 --anonymous-scopes (for a service, KVS_ANONYMOUS_SCOPES in /etc/kvs/environment), \
                 and restart the node. Every user of this machine then has it, so do not grant a \
                 scope that covers private files. To manage the node, use kvs.sock in its data \
                 directory instead"
            ),
        };
        Error::new(Code::Forbidden, detail).with(Extra::MissingScope(scope))
    }
}

/// Formats a scope such as `read:app`.
fn scope_name(kind: &str, place: &str) -> String {
    format!("{kind}:{}", escaped(place))
}

#[cfg(test)]
impl Caller {
    /// A client with these scopes.
    pub(in crate::ops) fn with_scope(scope: &str) -> Self {
        let token = Token::anonymous(scope).map(Arc::new);
        Self { is_node: false, may_do_anything: false, token, ..Self::node() }
    }
}
