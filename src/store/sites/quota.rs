//! Counts what each site's records take on this member, together with their history.
//!
//! Each record carries its own charge, so the count is exact when that record goes. It is still
//! rough: a site's revisions no longer count once another node has written the key.

use std::cell::Cell;

use serde::{Deserialize, Serialize};

use crate::families::stored::Stored;
use crate::families::{Group, meta};
use crate::{HubSide, StorageError};
use kvs_core::model::{Header, Key, SiteNumber};
use kvs_core::proto::wire::record_bytes;

/// The bytes of one site's live and dead records.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    live: u64,
    dead: u64,
}

impl Usage {
    pub fn meta_name(site: SiteNumber) -> String {
        format!("usage/{site}")
    }

    /// Adds or subtracts the charge of a record.
    pub fn change(&mut self, stored: &Stored, change: fn(u64, u64) -> u64) {
        let bytes = if stored.is_dead() { &mut self.dead } else { &mut self.live };
        *bytes = change(*bytes, stored.marks.charged_bytes);
    }

    /// A delete makes room at once, although the history stays for as long as the tombstone. So the
    /// dead records get a second quota.
    pub(super) fn has_room(self, bytes: u64, quota: u64) -> bool {
        let live = self.live.saturating_add(bytes);
        live <= quota && live.saturating_add(self.dead) <= quota.saturating_mul(2)
    }
}

/// The site that pays for a record, if any.
pub fn payer(stored: &Stored) -> Option<SiteNumber> {
    if stored.marks.charged_bytes == 0 {
        return None;
    }
    SiteNumber::of_actor(stored.header.dot.actor)
}

pub(super) fn charge_for(key: &Key, header: &Header) -> u64 {
    record_bytes(key.as_bytes().len(), header.content.size()) as u64
}

impl Group<'_> {
    pub(super) fn usage(&mut self, site: SiteNumber) -> Result<Usage, StorageError> {
        Ok(self.meta(&Usage::meta_name(site))?.unwrap_or_default())
    }

    /// Sets the charge of the `new` record of `key`, whose history must be up to date, and updates
    /// the counts.
    pub fn charge(
        &mut self,
        key: &Key,
        old: Option<&Stored>,
        new: Option<&mut Stored>,
    ) -> Result<(), StorageError> {
        if let Some(old) = old {
            self.change_usage(old, u64::saturating_sub)?;
        }
        let Some(new) = new else { return Ok(()) };
        let origin = new.header.origin;
        if self.shared.is_site() || SiteNumber::of_node(origin).is_none() {
            return Ok(());
        }
        let bytes = Cell::new(0_u64);
        self.find_version(key, new, |version| {
            if version.header.origin == origin {
                bytes.set(bytes.get().saturating_add(charge_for(key, &version.header)));
            }
            false
        })?;
        new.marks.charged_bytes = bytes.get();
        self.change_usage(new, u64::saturating_add)
    }

    fn change_usage(
        &mut self,
        stored: &Stored,
        change: fn(u64, u64) -> u64,
    ) -> Result<(), StorageError> {
        if let Some(site) = payer(stored) {
            let mut usage = self.usage(site)?;
            usage.change(stored, change);
            self.put_meta(&Usage::meta_name(site), &usage);
        }
        Ok(())
    }
}

impl HubSide<'_> {
    /// The bytes of a site's live values and their history.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn used_bytes(self, site: SiteNumber) -> Result<u64, StorageError> {
        let usage: Option<Usage> =
            meta::get(self.store.shared.engine.as_ref(), &Usage::meta_name(site))?;
        Ok(usage.unwrap_or_default().live)
    }
}
