//! How a site scope (the prefixes that a site may read or write) narrows the rights of the site's
//! clients, both on the site and on its hub.

use std::net::Ipv6Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::bounds::{Bounds, ForwardedRequest};
use super::scope::{covered_parts, covers_all, overlap};
use super::token::Token;
use super::{AccessControl, Caller, Claims};
use crate::ops::shared::error::Error;
use kvs_client::api::code::Code;
use kvs_core::model::{Prefix, SiteRecord, SiteScope, TextPrefix, quoted};

/// A session is rewritten with each renewal, and its owner's name is part of it.
const NAME_BYTES_MAX: usize = 1024;

/// What a site says about its client. The hub cannot verify this, but it only narrows the scope.
///
/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(crate) struct Rights {
    anything: bool,
    read: bool,
    write: bool,
    claims: Option<Claims>,
    /// The site's setting, which it always sends.
    cas_enabled: Option<bool>,
}

impl Caller {
    pub(in crate::ops) fn forwarded(&self) -> Option<&ForwardedRequest> {
        match self.bounds.as_deref()? {
            Bounds::Forwarded(forwarded) => Some(forwarded),
            Bounds::Own { .. } => None,
        }
    }

    /// On a site, the scope that the request was admitted under.
    pub(in crate::ops) fn own_scope(&self) -> Option<&SiteScope> {
        match self.bounds.as_deref()? {
            Bounds::Own { scope, .. } => Some(scope),
            Bounds::Forwarded(_) => None,
        }
    }

    /// The site that has forwarded the request to this node.
    pub(crate) fn site(&self) -> Option<&SiteRecord> {
        self.forwarded().map(|forwarded| &*forwarded.site)
    }

    pub(crate) fn rights(&self) -> Rights {
        Rights {
            anything: self.may_do_anything,
            read: self.anyone_may_read,
            write: self.anyone_may_write,
            claims: self.token.as_ref().map(|token| token.claims.clone()),
            cas_enabled: Some(self.cas_enabled),
        }
    }

    /// Drops the scope of this site, whose reports also cover keys that have left the scope.
    pub(crate) fn for_reports(&self) -> Self {
        if self.site().is_some() { self.clone() } else { Self { bounds: None, ..self.clone() } }
    }

    /// A prefix delete must be wholly inside the scope.
    pub(super) fn check_delete_in_scope(&self, prefix: &Prefix) -> Result<(), Error> {
        self.check_bounds("delete everything under", prefix.as_str(), |bounds| {
            bounds.prefixes(true).any(|own| covers_all(own, prefix))
                && (prefix.is_strong() || self.site().is_none())
        })
    }

    /// A list of a wider prefix shows what is inside the scope. One that is wholly outside fails,
    /// because an empty list would tell the client that there are no such keys.
    pub(crate) fn check_list_in_scope(&self, prefix: &TextPrefix) -> Result<(), Error> {
        let path = prefix.as_str().trim_end_matches('/');
        self.check_bounds("read anything under", path, |bounds| {
            let inside = covered_parts(bounds.prefixes(false).collect(), prefix);
            (path.is_empty() || !inside.is_empty()) && (prefix.is_strong() || self.site().is_none())
        })
    }

    pub(super) fn check_some_strong_in_scope(&self) -> Result<(), Error> {
        self.check_bounds("write anything under", "strong", |bounds| {
            bounds.prefixes(true).any(|own| overlap(own, &Prefix::strong()).is_some())
        })
    }

    fn check_bounds(
        &self,
        verb: &str,
        path: &str,
        allows: impl FnOnce(&Bounds) -> bool,
    ) -> Result<(), Error> {
        let is_allowed = self.is_node || self.bounds.as_deref().is_none_or(allows);
        if is_allowed { Ok(()) } else { Err(self.out_of_scope(verb, path)) }
    }

    pub(super) fn out_of_scope(&self, verb: &str, path: &str) -> Error {
        if let Some(Bounds::Own { syncing: Some(why), .. }) = self.bounds.as_deref() {
            return Error::new(why.code, why.detail.clone());
        }
        let detail = format!(
            "this site may not {verb} `{}`; `kvs status` shows its scope, and `kvs site set` on \
             a member changes it",
            quoted(path)
        );
        Error::new(Code::OutOfScope, detail)
    }
}

impl AccessControl {
    /// Creates the caller of a forwarded request, and counts it against its site's rate limits.
    pub(in crate::ops) fn admit_site(
        &self,
        forwarded: ForwardedRequest,
        rights: Rights,
    ) -> Result<Caller, Error> {
        if rights.claims.as_ref().is_some_and(|it| it.sub.len() + it.jti.len() > NAME_BYTES_MAX) {
            return Err(Error::bad("the token's `sub` is too long for a site; use a shorter one"));
        }
        // Many sites can be behind one address, and one site can use many. So each gets the share of
        // an address, under one that is made from its id.
        let address = Some(Ipv6Addr::from_bits(forwarded.site.id.uuid().as_u128()).into());
        self.rates.count(None, address)?;
        Ok(Caller {
            is_node: false,
            may_do_anything: rights.anything,
            anyone_may_read: rights.read,
            anyone_may_write: rights.write,
            cas_enabled: rights.cas_enabled.unwrap_or_default(),
            token: rights.claims.map(|claims| Arc::new(Token::new(claims, String::new(), 0))),
            address,
            author: None,
            connection: None,
            bounds: Some(Arc::new(Bounds::Forwarded(forwarded))),
        })
    }
}
