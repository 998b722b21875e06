//! Takes the name of a site's client from its write to the audit log of the site's hub.

use std::sync::Arc;

use super::WriteBatch;
use crate::format::{Draft, NewValue, Stored};
use crate::state::Author;
use kvs_core::model::{Key, SiteNumber, Version};
use kvs_core::proto::site::SiteClaim;

impl WriteBatch<'_> {
    /// On a site, keeps the name that is stored for `key` in step with the `new` record. `None` means
    /// that the record is removed.
    pub(super) fn update_subject(&mut self, key: &Key, old: Option<&Stored>, new: Option<&Draft>) {
        let Some(site) = self.shared.settings.site.map(SiteNumber::within) else { return };
        if new.is_some_and(|new| matches!(new.value, NewValue::Restamped)) {
            return;
        }
        let is_own = |origin| SiteNumber::of_node(origin) == Some(site);
        let sub = self.author.as_ref().and_then(|author| author.sub.as_ref());
        if let Some((new, sub)) = new.filter(|new| is_own(new.header.origin)).zip(sub) {
            self.overlay.put_subject(key, new.header.version.uuid, &sub.clone().into());
        } else if old.is_some_and(|old| is_own(old.header.origin)) {
            self.overlay.delete_subject(key);
        }
    }

    /// Like [`Self::audit`], for a write whose site claims that it is by `sub`.
    pub(crate) fn audit_claim(
        &mut self,
        kind: &'static str,
        key: &Key,
        version: Version,
        sub: Option<SiteClaim>,
    ) {
        let site = self.author.take();
        let claimed = |site: &Author| Arc::new(Author { claimed_sub: sub, ..site.clone() });
        self.author = site.as_deref().filter(|_| self.shared.audit.is_some()).map(claimed);
        self.audit(kind, key, version);
        self.author = site;
    }
}
