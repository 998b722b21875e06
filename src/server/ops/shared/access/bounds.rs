//! The site scope that a request is confined to.

use std::sync::Arc;

use super::right::Right;
use crate::ops::shared::budget::Permit;
use crate::ops::shared::error::Error;
use kvs_core::model::{Key, Prefix, SiteNumber, SiteRecord, SiteScope};

pub(in crate::ops) enum Bounds {
    /// This node is the site.
    Own {
        number: SiteNumber,
        scope: Arc<SiteScope>,
        /// Why the site is still syncing, in which case it may not know its scope yet.
        syncing: Option<Error>,
    },
    /// This node is the hub, and lets the site reach only strong keys.
    Forwarded(ForwardedRequest),
}

/// A site's request in progress.
pub(in crate::ops) struct ForwardedRequest {
    pub(in crate::ops) site: Arc<SiteRecord>,
    pub(in crate::ops) _memory: Permit,
}

impl Bounds {
    pub(super) fn scope(&self) -> &SiteScope {
        match self {
            Self::Own { scope, .. } => scope,
            Self::Forwarded(forwarded) => &forwarded.site.scope,
        }
    }

    pub(super) fn prefixes(&self, is_write: bool) -> impl Iterator<Item = &Prefix> {
        let scope = self.scope();
        scope.write().iter().chain(if is_write { &[] } else { scope.read() })
    }

    pub(super) fn right(&self, key: &Key) -> Right {
        match self {
            Self::Forwarded(_) if !key.is_strong() => Right::NONE,
            Self::Own { number, syncing: None, .. }
                if SiteNumber::of_status(key).is_some_and(|(site, _)| site == *number) =>
            {
                Right::ALL
            }
            _ if self.scope().writes(key) => Right::ALL,
            _ if self.scope().reads(key) => Right::READ,
            _ => Right::NONE,
        }
    }
}
