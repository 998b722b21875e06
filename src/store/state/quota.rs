//! Bounds what a site makes this member store.
//!
//! | what | limit | at the limit |
//! |---|---|---|
//! | live values | the quota | replicated writes that add to them wait, and forwarded ones fail |
//! | live and dead records | twice the quota | the same, until the dead ones are dropped, which begins at four fifths |
//! | history | the quota | a key that is written keeps fewer revisions |
//!
//! Each record names the site that it is charged to, so removing the record refunds the exact
//! amount.

use serde::{Deserialize, Serialize};

use super::sites::SitesState;
use crate::engine::StorageError;
use crate::format::{Charge, Overlay, Stored, history};
use kvs_core::model::log::EntryId;
use kvs_core::model::{Content, Header, Key, SiteNumber};
use kvs_core::proto::wire::record_bytes;

/// What one site's records take on this member, in bytes.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Its live values.
    pub live: u64,
    /// Its tombstones and expired values.
    pub dead: u64,
    /// The earlier revisions of both.
    pub history: u64,
}

/// Why a site's write does not fit.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum OverQuota {
    /// Its live values fill the quota.
    #[error(
        "the site has reached its quota; raise that with --quota (see `kvs site set --help`), or \
         delete some of its values on a member"
    )]
    Live,
    /// Its dead records take the room.
    #[error(
        "the site's deleted and expired keys fill its quota until storage.tombstones_kept has \
         passed; wait, or raise the quota with --quota (see `kvs site set --help`)"
    )]
    Dead,
}

impl Usage {
    pub(crate) fn meta_name(site: SiteNumber) -> String {
        format!("usage/{site}")
    }

    /// Adds or subtracts a record with its history.
    pub(crate) fn change(&mut self, key: &Key, stored: &Stored, change: fn(u64, u64) -> u64) {
        let bytes = if stored.is_dead() { &mut self.dead } else { &mut self.live };
        *bytes = change(*bytes, charge_for(key, &stored.header));
        self.history = change(self.history, stored.flags.charge.map_or(0, |it| it.history_bytes));
    }

    /// Whether four fifths of the room for new writes are taken.
    pub fn is_near(self, quota: u64) -> bool {
        self.check(quota - quota / 5).is_err()
    }

    /// Whether dead records should be dropped early, before they make the site's writes wait.
    pub(crate) fn is_crowded(self, quota: u64) -> bool {
        self.dead > 0 && self.live.saturating_add(self.dead) / 2 > quota - quota / 5
    }

    fn check(self, quota: u64) -> Result<(), OverQuota> {
        if self.live > quota {
            Err(OverQuota::Live)
        } else if self.live.saturating_add(self.dead) > quota.saturating_mul(2) {
            Err(OverQuota::Dead)
        } else {
            Ok(())
        }
    }

    /// Checks the net effect of writes of a `site`, each given by its key, the current record and the
    /// size of the new value. `None` deletes a value. Writes that add nothing always fit, even if the
    /// quota has been lowered.
    pub(crate) fn check_writes<'a>(
        self,
        site: SiteNumber,
        quota: u64,
        writes: impl IntoIterator<Item = (&'a Key, Option<&'a Stored>, Option<u64>)>,
    ) -> Result<(), OverQuota> {
        let mut after = self;
        for (key, old, size) in writes {
            let charge = record_bytes(key.as_bytes().len(), size.unwrap_or_default()) as u64;
            if let Some(old) = old.filter(|old| old.payer() == Some(site)) {
                after.change(key, old, u64::saturating_sub);
                after.dead += if size.is_none() { charge } else { 0 };
            }
            after.live = after.live.saturating_add(size.map_or(0, |_| charge));
        }
        let total = |usage: Self| usage.live.saturating_add(usage.dead);
        let adds_nothing = after.live <= self.live && total(after) <= total(self);
        if adds_nothing { Ok(()) } else { after.check(quota) }
    }
}

pub(crate) fn charge_for(key: &Key, header: &Header) -> u64 {
    record_bytes(key.as_bytes().len(), header.content.size()) as u64
}

/// Updates the counts for the `new` record of `key`, and cuts its history to what fits.
pub(crate) fn charge(
    sites: &SitesState,
    overlay: &mut Overlay<'_>,
    key: &Key,
    old: Option<&Stored>,
    new: Option<&mut Stored>,
) -> Result<(), StorageError> {
    if let Some(old) = old {
        change_usage(overlay, key, old, u64::saturating_sub)?;
    }
    let Some(new) = new.filter(|_| sites.scope.is_none()) else { return Ok(()) };
    // A site can make members write for it: they expire its strong keys, and free its locks.
    // An entry's tombstone is free, because a consumer sets the pace of those.
    let is_delete = new.header.content == Content::Tombstone && EntryId::parse(key).is_none();
    let keeps_payer = key.is_strong() || is_delete;
    let previous = old.and_then(Stored::payer).filter(|_| keeps_payer);
    let Some(payer) = SiteNumber::of_node(new.header.origin).or(previous) else {
        return Ok(());
    };
    let history_bytes = fit_history(sites, overlay, key, new, payer)?;
    new.flags.charge = Some(Charge { payer, history_bytes });
    change_usage(overlay, key, new, u64::saturating_add)
}

/// Drops the oldest revisions of `key` that exceed the quota. Returns the size of the rest.
fn fit_history(
    sites: &SitesState,
    overlay: &mut Overlay<'_>,
    key: &Key,
    current: &mut Stored,
    payer: SiteNumber,
) -> Result<u64, StorageError> {
    let room = sites.quota(payer).saturating_sub(usage(overlay, payer)?.history);
    let mut bytes = 0;
    let too_old = history::find_version(overlay, key, current, |version| {
        if version.revisions.next == current.revisions.next {
            return false;
        }
        let with_it = bytes + charge_for(key, &version.header);
        if with_it <= room {
            bytes = with_it;
        }
        with_it > room
    })?;
    if let Some(revision) = too_old {
        history::drop_revisions(overlay, key, &mut current.revisions, revision.revisions.next);
    }
    Ok(bytes)
}

pub(crate) fn usage(overlay: &mut Overlay<'_>, site: SiteNumber) -> Result<Usage, StorageError> {
    Ok(overlay.meta(&Usage::meta_name(site))?.unwrap_or_default())
}

fn change_usage(
    overlay: &mut Overlay<'_>,
    key: &Key,
    stored: &Stored,
    change: fn(u64, u64) -> u64,
) -> Result<(), StorageError> {
    if let Some(site) = stored.payer() {
        let mut usage = usage(overlay, site)?;
        usage.change(key, stored, change);
        overlay.put_meta(&Usage::meta_name(site), &usage);
    }
    Ok(())
}
