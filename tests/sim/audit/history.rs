//! Checks the revision history that a node returns.

use kvs_core::model::{Content, Key, Record};
use kvs_exemptions::{Exemption, judge};
use kvs_runtime::clock::Source as _;
use kvs_store::{Outcome, Revision};
use tokio::time::Instant;

use super::{Audit, described};
use crate::clock::is_plausible;

impl Audit {
    /// Checks a key's revisions against its `current` record and the disk's history.
    pub fn recalled(
        &mut self,
        slot: usize,
        key: &Key,
        current: Option<&Record>,
        revisions: &[Revision],
    ) {
        self.follow_commits();
        let first = revisions.first().map(|revision| &revision.header);
        if first != current.map(|record| &record.header) {
            let what = format!("the history of node {slot} begins with {first:?}");
            self.violated(Some(key), &what);
        }
        let most = self.rules.history_depth as usize + 1;
        if revisions.len() > most {
            let what = format!("node {slot} stores {} revisions, not {most}", revisions.len());
            self.violated(Some(key), &what);
        }
        for revision in revisions {
            let header = &revision.header;
            self.attribute(key, header);
            let is_whole = |body| Record { header: header.clone(), body }.is_intact();
            if !revision.body.clone().is_some_and(is_whole) {
                let what =
                    format!("a revision of node {slot} has lost its bytes: {}", described(header));
                self.violated(Some(key), &what);
            }
        }
        self.tally.revisions += revisions.len().saturating_sub(1) as u64;
        let newer = std::iter::once(None).chain(revisions.iter().map(Some));
        let mut pairs = revisions.iter().zip(newer);
        let checked = pairs
            .try_for_each(|(revision, newer)| self.check_outcome(slot, revision, newer))
            .and_then(|()| self.check_complete(slot, key, revisions, most));
        let exemptions = [(Exemption::Damage, self.replays[slot].was_damaged)];
        if judge("a history is wrong", checked.is_ok(), exemptions).is_err() {
            self.violated(Some(key), &checked.expect_err("it was judged so"));
        }
    }

    fn check_outcome(
        &self,
        slot: usize,
        revision: &Revision,
        newer: Option<&Revision>,
    ) -> Result<(), String> {
        let header = &revision.header;
        let was_touched = newer.is_some_and(|newer| newer.touched > 0);
        let newer = newer.map(|newer| &newer.header);
        let now = self.clocks[slot].now();
        let ended_by = |at| header.expires_at.is_some_and(|end| end <= at);
        let is_lost = self.is_reported(slot, header);
        let outcome = match newer {
            Some(_) if is_lost == Some(true) => Outcome::Superseded,
            Some(_) if is_lost.is_none() => revision.outcome,
            // The outcome depends on when the newer value was first written, which a touch hides.
            Some(_) if was_touched && header.expires_at.is_some() => revision.outcome,
            Some(newer) if ended_by(newer.version.timestamp) => Outcome::Expired,
            Some(_) => Outcome::Replaced,
            None if header.expires_at.is_some() && !is_plausible(now) => revision.outcome,
            None if ended_by(now) => Outcome::Expired,
            None => Outcome::Current,
        };
        let by = newer.map(|newer| newer.version.uuid);
        if outcome != revision.outcome || by != revision.by {
            let by = newer.map(described);
            return Err(format!("node {slot} shows {revision:?}, but {by:?} followed it"));
        }
        Ok(())
    }

    /// Checks that the revisions match the disk's records since the key was last absent.
    fn check_complete(
        &self,
        slot: usize,
        key: &Key,
        revisions: &[Revision],
        most: usize,
    ) -> Result<(), String> {
        let held = self.steps(slot, key).iter().rev().map_while(|step| step.holds);
        let mut held: Vec<_> = held.map(|id| (&self.writes[&id], id)).collect();
        // Restamping does not create a revision.
        held.dedup_by(|(_, older), (_, newer)| {
            let made = &self.writes[newer];
            let is_same = made.is_restamp && made.replaced == Some(*older);
            if is_same {
                *newer = *older;
            }
            is_same
        });
        let mut held = held.into_iter().map(|(made, _)| &made.header);
        // Neither does a touch.
        let is_next = |Revision { header, touched, .. }: &Revision| {
            held.next() == Some(header)
                && (0..*touched).all(|_| held.next().is_some_and(|it| it.content == header.content))
        };
        // A dead record that is held for an absent node loses its history when it is old enough.
        let is_cut = |it: &Revision| {
            let died_at = it.header.expires_at.unwrap_or(it.header.version.timestamp);
            let is_mortal =
                it.header.expires_at.is_some() || it.header.content == Content::Tombstone;
            is_mortal
                && died_at.plus(self.rules.tombstones_kept)
                    <= self.clocks[slot].furthest(Instant::now())
        };
        let may_be_short = revisions.len() == most || revisions.last().is_some_and(is_cut);
        if !revisions.iter().all(is_next) || (!may_be_short && held.next().is_some()) {
            let shown = revisions.iter().map(|it| (described(&it.header), it.touched));
            let shown: Vec<_> = shown.collect();
            return Err(format!("node {slot} has a wrong history: {shown:#?}"));
        }
        Ok(())
    }
}
