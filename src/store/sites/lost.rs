//! A site's lost-write reports, as records below `.kvs/lost/NUMBER/`.
//!
//! The site writes one record for each report in its log. These records are replicated, count
//! against the quota and are deleted like its other records. Deleting either the record or the
//! report removes the other.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::families::WriteBatch;
use crate::families::stored::Stored;
use crate::{Causal, Entry, HubSide, StorageError, Superseded};
use kvs_core::model::site::{SITES, UNDONE, below};
use kvs_core::model::{Header, Key, Record, SiteNumber, Timestamp};
use kvs_core::proto::wire;

/// The value of such a record.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostWrite {
    /// See [`Superseded::key`].
    pub key: Key,
    /// See [`Superseded::at`].
    pub at: Timestamp,
    /// See [`Superseded::causal`].
    pub causal: Causal,
    /// Whether the lost write was part of a transaction.
    pub in_txn: bool,
    /// The winning write, if any.
    pub winner: Option<Header>,
    /// The lost write. Its value is empty if it was damaged.
    pub lost: Record,
}

impl LostWrite {
    /// Decodes a report. A stolen site can make up any of it, including the key and the origins.
    #[must_use]
    pub fn decode(value: &Bytes) -> Option<Superseded> {
        let Self { key, at, causal, in_txn, winner, lost } = wire::decode(value).ok()?;
        let txn = in_txn.then_some(lost.header.version.uuid);
        let lost = Entry { body: lost.is_intact().then_some(lost.body), header: lost.header };
        let winner = winner.map(|header| Entry { header, body: None });
        Some(Superseded { key, at, causal, txn, lost, winner })
    }

    /// Whether the record under `key` is about the lost write `uuid`.
    #[must_use]
    pub fn describes(key: &Key, uuid: Uuid) -> bool {
        parse_key(key).is_some_and(|(_, found)| found == uuid)
    }
}

/// Returns the number of a report in its site's log, and the uuid of the lost write.
fn parse_key(key: &Key) -> Option<(u64, Uuid)> {
    SiteNumber::of_report(key)?;
    let (number, uuid) = key.as_str().rsplit_once('/')?.1.split_once('.')?;
    Some((number.parse().ok()?, uuid.parse().ok()?))
}

impl WriteBatch<'_> {
    /// On a site, has the record for the report `number` written, or deleted if `lost` is `None`.
    pub(crate) fn share_report(&mut self, number: u64, uuid: Uuid, lost: Option<&LostWrite>) {
        let Some(site) = self.shared.settings.site else { return };
        // The numbers begin again after a reinstall, so the uuid is needed too.
        let key = format!("{}/{number:012}.{uuid}", SiteNumber::within(site).lost_prefix());
        let value = lost.map(|lost| wire::encode(lost).into());
        self.pending.shared_reports.extend(Key::parse(&key).map(|key| (key, value)));
    }

    /// Keeps a site's settings that have lost to a concurrent change, so that every member can show
    /// them. Does nothing for other keys. A removal needs no report, because it cannot lose.
    pub(crate) fn save_undone_settings(
        &mut self,
        key: &Key,
        lost: &Stored,
        winner: Option<&Header>,
    ) {
        if let Some((SITES, name)) = key.as_str().rsplit_once('/')
            && lost.is_live(self.now)
            && winner.is_some_and(|winner| winner.is_live(self.now))
            && let Ok(undone) = Key::parse(&format!("{UNDONE}/{name}"))
        {
            tracing::warn!("a change to site {name} has lost to one on another member");
            let value = self.value(key, lost).ok();
            self.pending.shared_reports.push((undone, value));
        }
    }

    /// Writes those records. This waits for the commit, because a report can arise in the middle of
    /// a transaction whose dots are already given out.
    pub(crate) fn finish_shared_reports(&mut self) {
        self.author = None;
        for (key, value) in std::mem::take(&mut self.pending.shared_reports) {
            self.put_internal(&key, value);
        }
    }

    /// Dismisses the report whose record was under `key`, if there is one.
    pub(super) fn dismiss_shared(&mut self, key: &Key) -> Result<(), StorageError> {
        if let Some((number, uuid)) = parse_key(key) {
            self.dismiss(number, uuid)?;
        }
        Ok(())
    }
}

impl HubSide<'_> {
    /// Counts the reports that a site has sent. May block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn lost_writes(self, site: SiteNumber) -> Result<u64, StorageError> {
        let range = below(site.lost_prefix().as_str());
        Ok(self.store.sums(&range.start, Some(&range.end))?.live.count)
    }
}
