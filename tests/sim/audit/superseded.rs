//! Derives the superseded-write reports that each commit must contain from the disk's history, and
//! checks that the node produces exactly those.

use kvs::model::ancestry::Knew;
use kvs::model::{Header, Key, Record};
use kvs::store::{Causal, Superseded, SupersededPage};

use super::{Audit, described, id};
use crate::disk::Commit;

/// An expected report.
#[derive(Clone, Debug)]
pub(super) struct Loss {
    pub commit: usize,
    key: Key,
    lost: Header,
    winner: Option<Header>,
    causal: Causal,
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
        let has_expired = lost.expires_at.is_some_and(|end| end <= commit.now);
        let causal = match winner {
            Some(winner) if is_own && !has_expired => self.causal(commit, key, lost, winner),
            None if lost.is_live(commit.now) => {
                Some(if is_own { Causal::Unknown } else { Causal::LetGo })
            }
            _ => None,
        };
        let Some(causal) = causal else { return };
        let (key, lost, winner) = (key.clone(), lost.clone(), winner.cloned());
        let loss = Loss { commit: commit.number, key, lost, winner, causal };
        self.replays[commit.slot].losses.push(loss);
    }

    /// Returns the causal relation to report, if any. The node relies on the winner's ancestry, so
    /// this also checks the ancestry against the actual chain of writes.
    fn causal(&self, commit: &Commit, key: &Key, lost: &Header, winner: &Header) -> Option<Causal> {
        // The same request sent to two nodes counts as one write.
        if lost.version.uuid == winner.version.uuid && lost.content == winner.content {
            return None;
        }
        let mut line = std::iter::successors(Some(winner), |write| self.replaced(write));
        let knew = line.any(|write| write == lost);
        // After a rollback, a node can issue timestamps below ones it has forgotten, so the winner
        // appears to have seen them. Only the process that made the writes can tell otherwise.
        let (slot, made, at) = (commit.slot, &self.writes[&id(lost)], lost.version.timestamp);
        let can_tell = (made.disk, made.opened) == ((slot, self.disk(slot)), commit.opened)
            && !winner.ancestry.entries().contains(&(lost.origin, at));
        // After its clock went back, a node cannot tell which of two writes came first.
        let retracted = self.replays[slot].retracted.iter().map(|(_, at)| *at).max();
        let known = winner.ancestry.entries().iter().find(|(origin, _)| *origin == lost.origin);
        if known.is_some_and(|(_, known)| at < *known && Some(*known) <= retracted) {
            return Some(Causal::Concurrent);
        }
        let wrong = match winner.ancestry.knew(lost.origin, at) {
            Knew::Yes if !knew && can_tell => return Some(Causal::Concurrent),
            Knew::Yes if !knew && self.disk(slot) == 0 => "is lost in silence to",
            Knew::No if knew && !self.is_forked(key) => "counts as concurrent with its successor",
            Knew::Yes => return None,
            Knew::No => return Some(Causal::Concurrent),
            Knew::Unknown => return Some(Causal::Unknown),
        };
        let (lost, winner) = (described(lost), described(winner));
        self.violated(Some(key), &format!("on node {slot}, {lost} {wrong} {winner}"))
    }

    /// Checks that a commit contains one report per loss, skipping the disk's first `earlier`
    /// losses.
    pub(super) fn check_report_count(&self, commit: &Commit, earlier: usize) {
        let Commit { slot, reports, records, .. } = commit;
        let due = self.replays[*slot].losses.len() - earlier;
        if *reports != due {
            let what = format!("a commit of node {slot} holds {reports} reports, not {due}");
            self.violated(records.first().map(|(key, _)| key), &what);
        }
    }

    /// Checks that the node reports every loss exactly once, intact and in order.
    pub fn reports(&self, slot: usize, page: &SupersededPage) {
        let losses = &self.replays[slot].losses;
        for (item, loss) in page.items.iter().zip(losses) {
            if !is_report_of(item, loss) {
                let what = format!("node {slot} reports {item:?} instead of {loss:?}");
                self.violated(Some(&loss.key), &what);
            }
        }
        let (shown, due) = (page.items.len(), losses.len());
        if page.truncated || shown != due {
            self.violated(None, &format!("node {slot} shows {shown} reports, not {due}"));
        }
    }

    pub(super) fn is_reported(&self, slot: usize, header: &Header) -> bool {
        self.replays[slot].losses.iter().any(|loss| loss.lost == *header)
    }

    /// Counts the writes that the current disks report as having lost a merge.
    pub fn lost_merges(&self) -> u64 {
        let losses = self.replays.iter().flat_map(|replay| &replay.losses);
        losses.filter(|loss| loss.winner.is_some()).count() as u64
    }
}

fn is_report_of(item: &Superseded, loss: &Loss) -> bool {
    let body = item.lost.body.clone().unwrap_or_default();
    let lost = Record { header: item.lost.header.clone(), body };
    lost.is_whole()
        && lost.header == loss.lost
        && item.key == loss.key
        && item.winner.as_ref().map(|winner| &winner.header) == loss.winner.as_ref()
        && item.causal == loss.causal
}
