//! How a site follows its hub.
//!
//! A site's context has only its *unsent* writes: a dot enters with the write, and leaves once a hub
//! has it. The site lets nothing go by itself, since a tombstone is its only way to tell of a
//! delete. A record goes when a newer one arrives, or when the hub names it.

use std::sync::Arc;

use super::on_hub::LEEWAY;
use crate::families::feed::Cause;
use crate::families::meta::Grant;
use crate::families::stored::Stored;
use crate::families::{Group, meta};
use crate::{Causal, SiteSide, StorageError, WriteError, lock};
use kvs_core::model::site::ALL_KEYS;
use kvs_core::model::{Content, Dot, Header, Key, Share, SiteScope, Timestamp};
use kvs_core::proto::context::{Context, Run, SITE_RUNS_MAX};
use kvs_core::proto::site::{Difference, Terms};

/// The most records that one job drops.
const DROPPED_MAX: usize = 256;
/// Reports copy values, so a job leaves the rest to the next one once its group is this large.
const GROUP_BYTES_MAX: usize = 8 << 20;

/// What is left to do after a site has applied its hub's decisions.
#[derive(Debug, Default)]
pub struct Followed {
    /// The keys whose values have to be fetched.
    pub lacking: Vec<Key>,
    /// The keys where the site's own record is newer than the hub's.
    pub newer: Vec<Key>,
    /// Whether another node's record has stayed because the hub is behind.
    pub has_stayed: bool,
    /// Whether something was left out because the disk is low.
    pub is_full: bool,
}

impl SiteSide<'_> {
    /// The scope of this site, which is empty until a hub has given one. `None` on a member.
    #[must_use]
    pub fn scope(self) -> Option<Arc<SiteScope>> {
        self.store.shared.sites.scope.as_ref().map(|scope| lock(scope).clone())
    }

    /// The part of the scope that clients may use. It lacks a new prefix until all of its keys have
    /// arrived, or a client would take a part of them for the whole.
    #[must_use]
    pub fn served_scope(self) -> Arc<SiteScope> {
        self.store.shared.sites.served.borrow().clone()
    }

    /// Waits until clients may no longer use all of `scope`.
    pub async fn narrowed(self, scope: &SiteScope) {
        let mut served = self.store.shared.sites.served.subscribe();
        // This cannot fail, since the store has the sender.
        let _ = served.wait_for(|served| !served.includes(scope)).await;
    }

    /// Serves the whole scope. Call this once a session has brought all of its keys.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn serve_whole_scope(self) -> Result<(), WriteError> {
        if self.scope() == Some(self.served_scope()) {
            return Ok(());
        }
        let job = self.store.run(None, |group| {
            let mut grant: Grant = group.meta(meta::GRANT)?.unwrap_or_default();
            grant.served = grant.terms.scope.clone();
            group.put_meta(meta::GRANT, &grant);
            Ok(grant.served)
        });
        self.store.shared.sites.served.send_replace(job.await?.into());
        Ok(())
    }

    /// Whether this is a site, and no hub has acknowledged this write of its own.
    #[must_use]
    pub fn is_unsent(self, dot: Dot) -> bool {
        self.store.shared.is_site() && self.store.shared.knowledge().context.contains(dot)
    }

    /// Counts the writes that [`Self::is_unsent`] is true of.
    #[must_use]
    pub fn unsent(self) -> u64 {
        if self.store.shared.is_site() { self.store.sessions().context().count() } else { 0 }
    }

    /// Whether this data directory has written under `actor`.
    #[must_use]
    pub fn has_written_as(self, actor: u64) -> bool {
        self.store.shared.knowledge().actors.contains(&actor)
    }

    /// The terms that a hub last gave for the join string with this hash.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn terms(self, join: [u8; 32]) -> Result<Option<Terms>, StorageError> {
        let grant: Option<Grant> = meta::get(self.store.shared.engine.as_ref(), meta::GRANT)?;
        Ok(grant.filter(|grant| grant.join == join).map(|grant| grant.terms))
    }

    /// Stores the terms that a hub has given.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accept_terms(self, join: [u8; 32], terms: Terms) -> Result<(), WriteError> {
        let scope = Arc::new(terms.scope.clone());
        let store = self.store.run(None, move |group| {
            let old: Grant = group.meta(meta::GRANT)?.unwrap_or_default();
            let served = terms.scope.within(&old.served);
            let mut new = Grant { join, terms, served, unclaimed: old.unclaimed.clone() };
            if new.terms.scope != old.terms.scope {
                let unsent = group.context.runs().chain(group.pending.seen.runs());
                new.unclaimed = unsent.map(|Run(first, _)| first.actor).collect();
                group.pending.stamps.last = None;
            }
            if new != old {
                group.put_meta(meta::GRANT, &new);
            }
            Ok(new.served)
        });
        self.store.shared.sites.served.send_replace(store.await?.into());
        if let Some(shown) = &self.store.shared.sites.scope {
            *lock(shown) = scope;
        }
        Ok(())
    }

    /// Forgets the hub's clock. Later writes are then known never to have been sent.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn lose_hub(self) -> Result<(), WriteError> {
        let job = self.store.run(None, |group| {
            group.pending.stamps.peer_clock = None;
            group.is_confirmed = false;
            Ok(())
        });
        job.await
    }

    /// Goes back to the members' `high` if the site is too far beyond it for a hub to take its
    /// writes, and restamps those. No member can have them.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn lower_high(self, mut high: Timestamp) -> Result<(), WriteError> {
        let job = self.store.run(None, move |group| {
            let own = group.totals().high;
            let me = group.shared.identity.node;
            if own <= high.plus(LEEWAY) || !group.may_share() {
                return Ok(());
            }
            // The hub may have pushed later records since it answered.
            group.find_keys(1, |header, _| {
                if header.origin != me {
                    high = high.max(header.version.timestamp);
                }
                false
            })?;
            if own > high.plus(LEEWAY) {
                group.totals().high = high;
                group.pending.stores_totals = true;
                // If some are left, the next connection finishes the job.
                if group.restamp_misdated()? {
                    let latest = group.totals().latest;
                    group.totals().raise(latest);
                }
            }
            Ok(())
        });
        job.await
    }

    /// Returns the writes that a whole session accounts for if it begins now, and those of them that
    /// its hub may then count as seen.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn begin_claim(self) -> Result<(Context, Vec<Run>), WriteError> {
        // As a job, this returns only once the digest shows all of these writes.
        let job = self.store.run(None, |group| {
            let Grant { unclaimed, .. } = group.meta(meta::GRANT)?.unwrap_or_default();
            let last = group.pending.stamps.last.map(|dot| Run(dot, dot.counter.get()));
            let from_start = |Run(first, last)| Run(Dot::new(first.actor, 1), last);
            let written: Context = group.context.runs().chain(last).map(from_start).collect();
            let claim = written.runs().filter(|Run(first, _)| !unclaimed.contains(&first.actor));
            let claim = claim.take(SITE_RUNS_MAX).collect();
            Ok((written, claim))
        });
        job.await
    }

    /// Records that a hub has these writes, or what has replaced them.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn mark_sent(self, writes: Context) -> Result<(), WriteError> {
        let job = self.store.run(None, move |group| {
            // A snapshot that has this acknowledgement will not give these dots out again.
            if let Some(Dot { actor, .. }) = group.pending.stamps.last
                && let counter @ 1.. = writes.last(actor)
            {
                let sure = group.pending.stamps.sure.filter(|sure| sure.actor == actor);
                group.pending.stamps.sure = sure.max(Some(Dot::new(actor, counter)));
            }
            let sent_before = writes.without(&group.context);
            group.pending.forgotten.unite(&writes.without(&sent_before));
            Ok(())
        });
        job.await
    }

    /// Drops the records that the site may no longer read.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn drop_unshared(self, share: &Arc<Share>) -> Result<(), WriteError> {
        let gaps: Vec<_> = share.ranges.gaps(&ALL_KEYS).collect();
        for mut gap in gaps {
            loop {
                let range = gap.clone();
                let goes =
                    |key, it: &Header| Some(Difference { key, goes: Some(it.dot), held: None });
                let found = self
                    .store
                    .blocking(move |store| store.shared_ranges().find(&range, DROPPED_MAX, goes))
                    .await?;
                let Some(last) = found.last() else { break };
                gap.start = [last.key.as_bytes(), &[0]].concat().into();
                self.follow_hub(share, found).await?;
            }
        }
        Ok(())
    }

    /// Applies a hub's decisions, whose values must match their headers.
    ///
    /// # Errors
    /// Fails if the clock has changed since the hub confirmed it, on shutdown or on a storage error.
    pub async fn follow_hub(
        self,
        share: &Arc<Share>,
        differences: Vec<Difference>,
    ) -> Result<Followed, WriteError> {
        let mut rest = differences.into_iter();
        let mut followed = Followed::default();
        while rest.len() > 0 {
            let share = share.clone();
            let step = self.store.run(Some("merge"), move |group| {
                if !group.may_share() {
                    return Err(StorageError::Unconfirmed.into());
                }
                while group.batch.bytes < GROUP_BYTES_MAX
                    && let Some(difference) = rest.next()
                {
                    group.follow(&share, difference, &mut followed)?;
                }
                Ok((rest, followed))
            });
            (rest, followed) = step.await?;
        }
        Ok(followed)
    }
}

impl Group<'_> {
    fn follow(
        &mut self,
        share: &Share,
        Difference { key, goes, held }: Difference,
        followed: &mut Followed,
    ) -> Result<(), StorageError> {
        let current = self.current(&key)?;
        let ours = current.as_ref().map(|current| &current.header);
        let theirs = held.as_ref().map(|(header, _)| header);
        if ours == theirs {
            return Ok(());
        }
        let is_unsent = ours.is_some_and(|ours| self.has_seen(ours.dot));
        let may_give = ours.is_some_and(|ours| share.may_give(&key, ours));
        let is_refused = is_unsent && !may_give;
        // The key may have been written again since the hub decided.
        let is_named = goes.is_some() && goes == ours.map(|ours| ours.dot);
        if !(is_named || is_refused || theirs.is_some_and(|theirs| theirs.beats(ours))) {
            if may_give {
                followed.newer.push(key);
            } else {
                followed.has_stayed = true;
            }
            return Ok(());
        }
        let has_value = theirs.is_some_and(|theirs| theirs.content != Content::Tombstone);
        if has_value && self.shared.require_space().is_err() {
            followed.is_full = true;
            return Ok(());
        }
        let causal =
            match (ours, theirs) {
                (Some(ours), Some(theirs)) => self.conflict(ours, theirs, is_unsent),
                // A write that has reached a hub is not lost by leaving the scope.
                (Some(ours), None)
                    if is_refused || (share.holds(&key) && ours.is_live(self.now)) =>
                {
                    if self.is_at_stake(ours) { Some(Causal::Unknown) } else { None }
                }
                _ => None,
            };
        let causal = causal.map(|causal| if is_refused { Causal::Refused } else { causal });
        if let Some((header, body)) = held {
            let Some(value) = self.value_for(&key, current.as_deref(), &header, body)? else {
                followed.lacking.push(key);
                return Ok(());
            };
            self.replace(&key, current.as_deref(), (header, value), causal, Cause::Peer);
        } else if let Some(current) = &current {
            if let Some(causal) = causal {
                self.report(&key, current, None, causal);
            }
            if current.is_live(self.now) {
                self.announce(&key, &current.header, Cause::LetGo);
            }
            self.remove(&key, current);
        }
        if !has_value && share.holds(&key) {
            self.dismiss_shared(&key)?;
        }
        Ok(())
    }

    /// Whether this is a site that has to keep a dead record until its hub has dropped it. That is
    /// so unless the history shows that no write in the record's line has ever left the site.
    pub fn keeps_dead(&mut self, key: &Key, dead: &Stored) -> Result<bool, StorageError> {
        if !self.shared.is_site() {
            return Ok(false);
        }
        let high = self.totals().high;
        let is_private = |it: &Stored| it.may_be_restamped(high);
        let first =
            self.find_version(key, dead, |it| !is_private(it) || it.header.parent.is_none())?;
        Ok(!first.is_some_and(|first| is_private(&first)))
    }
}
