//! Decides whether a replaced write is lost, and reports it.

use bytes::Bytes;

use super::WriteBatch;
use crate::format::{Cause, LostWrite, Stored};
use crate::types::{Base, Causal};
use kvs_core::model::causality::Causality;
use kvs_core::model::internal::{SITES, UNDONE};
use kvs_core::model::log::EntryId;
use kvs_core::model::{Header, Key, Record, SiteNumber};

impl WriteBatch<'_> {
    /// Reports the current record of `key` as lost. The caller must then replace or remove it.
    pub(crate) fn report_lost(
        &mut self,
        key: &Key,
        lost: &Stored,
        winner: Option<&Header>,
        causal: Causal,
    ) {
        if key.is_internal() {
            return self.save_undone_settings(key, lost, winner);
        }
        // Two members have acknowledged the same entry.
        if lost.is_dead()
            && winner.is_some_and(|it| !it.is_live(self.now))
            && EntryId::parse(key).is_some()
        {
            return;
        }
        let value = match self.value(key, lost) {
            Ok(value) => value,
            // A damaged value must not block merging.
            Err(error) if error.is_damage() => {
                tracing::error!(%error, "reporting a superseded write without its value");
                Bytes::new()
            }
            Err(error) => return self.overlay.fail(error),
        };
        let report = LostWrite {
            key: key.clone(),
            at: self.now,
            causal,
            in_txn: lost.flags.in_txn,
            winner: winner.cloned(),
            lost: Record { header: lost.header.clone(), body: value },
        };
        let may_read = self.shared.sites.scope().is_none_or(|scope| scope.reads(key));
        let base = match winner.filter(|_| causal != Causal::LetGo && may_read) {
            Some(winner) => self.find_base(key, lost, winner).unwrap_or_else(|error| {
                tracing::error!(%error, "reporting a superseded write without its base");
                Base::Unknown
            }),
            None => Base::Unknown,
        };
        let number = self.add_report(report, base);
        self.pending.reported.push(causal);
        self.announce(key, &lost.header, Cause::Superseded { report: number });
        self.mark_superseded(key, lost);
    }

    /// Keeps a report that this site has made under an earlier number, whose folder it no longer
    /// shares. If no hub has seen it, it is made again. Does nothing for other keys.
    pub(crate) fn adopt_report(&mut self, place: &Key, record: &Stored, is_seen: bool) {
        if let Some(site) = self.shared.settings.site
            && SiteNumber::of_report(place).is_some_and(|it| it != SiteNumber::within(site))
            && let Ok(value) = self.value(place, record)
            && let Some((report, base)) = LostWrite::decode(&value)
        {
            let may_read = self.shared.sites.scope().is_some_and(|scope| scope.reads(&report.key));
            let base = if may_read { base } else { Base::Unknown };
            if is_seen {
                self.add_local_report(report, base);
            } else {
                self.add_report(report, base);
            }
        }
    }

    /// Keeps a site's settings that have lost to a concurrent change, so that every member can show
    /// any that it could not merge. Does nothing for other keys. A removal cannot lose.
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
            let value = self.value(key, lost).ok();
            self.pending.deferred.push((undone, value));
        }
    }

    /// Whether this node has to report it if the write is lost.
    pub(crate) fn must_report_if_lost(&self, write: &Header) -> bool {
        self.is_local(write) && write.expires_at.is_none_or(|at| at > self.now)
    }

    /// Returns how `lost` relates to `winner`, or `None` if replacing it needs no report.
    /// `is_unseen` says that the sender is known not to have seen `lost`.
    pub(crate) fn conflict(
        &self,
        lost: &Header,
        winner: &Header,
        is_unseen: bool,
    ) -> Option<Causal> {
        if is_same_write(lost, winner) || !self.must_report_if_lost(lost) {
            return None;
        }
        match winner.causality(lost) {
            Causality::Descends => None,
            Causality::Unrelated if self.may_forget(winner, lost) && !is_unseen => {
                Some(Causal::Unknown)
            }
            Causality::Unrelated | Causality::Forked => Some(Causal::Concurrent),
        }
    }

    /// Whether `winner` may have forgotten that `lost` is related to it. Ancestors are forgotten when
    /// there are too many, and when a key is written again after its tombstone was dropped.
    pub(super) fn may_forget(&self, winner: &Header, lost: &Header) -> bool {
        let apart = winner.version.timestamp.since(lost.version.timestamp);
        winner.ancestry.is_full() || apart >= self.shared.settings.tombstones_kept
    }

    /// Whether this node made the write, under its current id or an earlier one.
    pub(crate) fn is_local(&self, write: &Header) -> bool {
        // A site is also the origin of the strong writes that the voters have made for it.
        let is_by_voters = self.shared.is_site() && SiteNumber::of_actor(write.dot.actor).is_none();
        !is_by_voters && self.shared.has_had_id(write.origin)
    }
}

/// A request that was sent to two nodes counts as one write.
pub(crate) fn is_same_write(a: &Header, b: &Header) -> bool {
    a.version.uuid == b.version.uuid && a.content == b.content
}
