//! Derives the superseded-write reports that each commit must contain from the disk's history, and
//! checks that the node produces exactly those.

use kvs_core::model::causality::Causality;
use kvs_core::model::{Content, Header, Key, Record};
use kvs_exemptions::{Exemption, judge};
use kvs_store::{Causal, Report, ReportPage};

use super::{Audit, described};
use crate::clock::is_plausible;
use crate::disk::Commit;

/// An expected report.
#[derive(Clone, Debug)]
pub(super) struct Loss {
    pub commit: usize,
    key: Key,
    lost: Header,
    winner: Option<Header>,
    /// The relations that the report may state.
    causal: &'static [Causal],
    /// Whether the report depends on state that the auditor cannot see.
    is_optional: bool,
}

impl Audit {
    /// Records the report expected when `lost` is removed or replaced by a peer's `winner`.
    pub(super) fn note_loss(
        &mut self,
        commit: &Commit,
        key: &Key,
        lost: &Header,
        winner: Option<&Header>,
    ) {
        let is_own = self.replays[commit.slot].ids.contains(&lost.origin);
        let is_time_known = is_plausible(commit.now) || lost.expires_at.is_none();
        let has_expired = is_time_known && lost.expires_at.is_some_and(|end| end <= commit.now);
        let is_optional = !is_time_known;
        let is_live = !has_expired && lost.content != Content::Tombstone;
        let is_older = |other: &Header| other.version < lost.version && !is_same_write(lost, other);
        let causal = match winner {
            Some(winner) if is_own && !has_expired => self.causal(commit, key, lost, winner),
            None if is_own && is_live => Some(&[Causal::Unknown][..]),
            _ if is_live && winner.is_none_or(is_older) => Some(&[Causal::LetGo][..]),
            _ => None,
        };
        let Some(causal) = causal else { return };
        let (key, lost, winner) = (key.clone(), lost.clone(), winner.cloned());
        let loss = Loss { commit: commit.number, key, lost, winner, causal, is_optional };
        self.replays[commit.slot].losses.push(loss);
    }

    /// Allows a report for an expired local value whose lifetime a clock has cut short.
    pub(super) fn note_early_end(&mut self, commit: &Commit, key: &Key, old: &Header) {
        let has_expired = |end| end <= commit.now || !is_plausible(commit.now);
        if !old.expires_at.is_some_and(has_expired)
            || !self.replays[commit.slot].ids.contains(&old.origin)
        {
            return;
        }
        let made = self.first_lifetime_setter(old);
        let behind = made.header.version.timestamp.since(made.now);
        let is_early = old.expires_at.unwrap_or_default()
            < made.header.expires_at.unwrap_or_default()
            || !is_plausible(commit.now)
            || commit.now.since(made.now) > commit.at - made.at + self.rules.clock_drift_max;
        if behind > self.rules.clock_drift_max || !is_plausible(made.now) || is_early {
            self.replays[commit.slot].losses.push(Loss {
                commit: commit.number,
                key: key.clone(),
                lost: old.clone(),
                winner: None,
                causal: &[Causal::Unknown],
                is_optional: true,
            });
        }
    }

    /// Returns the relations to report, if any. The node relies on the winner's ancestry, so
    /// this also checks the ancestry against the actual chain of writes.
    fn causal(
        &self,
        commit: &Commit,
        key: &Key,
        lost: &Header,
        winner: &Header,
    ) -> Option<&'static [Causal]> {
        if is_same_write(lost, winner) {
            return None;
        }
        let line = || std::iter::successors(Some(winner), |write| self.replaced(write));
        let knew = line().any(|write| write.dot == lost.dot);
        // A process has seen its own earlier writes, even those that had lost by then.
        let is_successor =
            |write: &Header| write.dot.actor == lost.dot.actor && write.dot > lost.dot;
        let wrong = match winner.causality(lost) {
            Causality::Descends if knew || line().any(is_successor) => return None,
            Causality::Descends => "is lost in silence to",
            _ if knew && !winner.ancestry.is_full() => "counts as concurrent with its successor",
            Causality::Forked => return Some(&[Causal::Concurrent]),
            Causality::Unrelated => return Some(&[Causal::Concurrent, Causal::Unknown]),
        };
        let slot = commit.slot;
        let (lost, winner) = (described(lost), described(winner));
        self.violated(Some(key), &format!("on node {slot}, {lost} {wrong} {winner}"))
    }

    /// Checks that a commit contains one report per loss, skipping the disk's first `earlier`
    /// losses.
    pub(super) fn check_report_count(&mut self, commit: &Commit, earlier: usize) {
        let Commit { slot, reports, records, .. } = commit;
        let mut losses = self.replays[*slot].losses.split_off(earlier);
        let due = losses.iter().filter(|loss| !loss.is_optional).count();
        if !(due..=losses.len()).contains(reports) {
            let what = format!("a commit of node {slot} holds {reports} reports, not {due}");
            self.violated(records.first().map(|(key, _)| key), &what);
        }
        // Nothing is lost with a value that has had its lifetime, or that is still on the disk.
        let is_lost = |Loss { key, lost, .. }: &&Loss| {
            let is_over = lost.expires_at.is_some() && self.has_had_its_lifetime(commit, lost);
            !is_over && self.current(*slot, key) != Some(lost)
        };
        let mut spare = reports - due;
        for Loss { lost, is_optional, .. } in losses.iter().filter(is_lost) {
            let has_report = !is_optional || spare > 0 || self.is_reported(*slot, lost).is_none();
            spare = spare.saturating_sub(usize::from(*is_optional));
            let exemptions = [(Exemption::ExpiredByWrongClock, true)];
            judge("a lost write has no report", has_report, exemptions).expect("it is optional");
        }
        losses.retain(|loss| !loss.is_optional || *reports > due);
        self.replays[*slot].losses.append(&mut losses);
    }

    /// Checks that the node has an intact report of every loss. It can have more than its commits
    /// have made, because its peers return the reports that its disk has lost. A copy of
    /// its disk reports the same writes, and such a report among the `others` may take the same place.
    pub fn reports(&self, slot: usize, own: ReportPage, others: &[Report]) {
        let ReportPage { mut items, truncated, .. } = own;
        for loss in self.replays[slot].losses.iter().filter(|loss| !loss.is_optional) {
            if let Some(at) = items.iter().position(|item| is_report_of(item, loss)) {
                items.swap_remove(at);
            } else if !others.iter().any(|it| {
                it.key == loss.key && it.lost.header == loss.lost && it.lost.body.is_some()
            }) {
                self.violated(Some(&loss.key), &format!("node {slot} does not report {loss:?}"));
            }
        }
        if truncated {
            self.violated(None, &format!("node {slot} has dropped reports"));
        }
    }

    /// Whether the node has reported a write, if that is certain.
    pub(super) fn is_reported(&self, slot: usize, header: &Header) -> Option<bool> {
        match self.replays[slot].losses.iter().rfind(|loss| loss.lost == *header) {
            Some(loss) if loss.is_optional => None,
            loss => Some(loss.is_some()),
        }
    }

    /// Counts the writes that the current disks report as having lost a merge.
    pub fn lost_merges(&self) -> u64 {
        let losses = self.replays.iter().flat_map(|replay| &replay.losses);
        losses.filter(|loss| loss.winner.is_some()).count() as u64
    }
}

/// The same request sent to two nodes counts as one write.
fn is_same_write(a: &Header, b: &Header) -> bool {
    a.version.uuid == b.version.uuid && a.content == b.content
}

fn is_report_of(item: &Report, loss: &Loss) -> bool {
    let body = item.lost.body.clone().unwrap_or_default();
    let lost = Record { header: item.lost.header.clone(), body };
    lost.is_intact()
        && lost.header == loss.lost
        && item.key == loss.key
        && item.winner.as_ref().map(|winner| &winner.header) == loss.winner.as_ref()
        && loss.causal.contains(&item.causal)
}
