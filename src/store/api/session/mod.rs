//! The store's part in a sync session, which is the same on both sides.
//!
//! 1. [`SyncSessions::open`] checks the clocks and copies the context for the peer.
//! 2. [`SyncSessions::exchange`] receives the peer's copy, and [`Exchange::apply`] merges the
//!    differences.
//! 3. [`Exchange::merge_deferred`] merges those that had to wait for the rest of their transactions.
//! 4. [`Exchange::finish`] unites the contexts. This is only safe after a complete session, because
//!    a write that is in the context but never arrived would look deleted.
//!
//! A record can also arrive in another way after its key has been compared, although the peer has
//! deleted it. [`UnionLimits`] keep the dot of such a delete out of the context.

mod deferred;
mod replica;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::futures::Notified;
use tokio::sync::watch;

use self::deferred::Deferred;
use super::Store;
use super::write::prefetch::Prefetch;
use crate::batch::WriteBatch;
use crate::format::meta;
use crate::shared::Shared;
use crate::state::UnionLimits;
use crate::types::{MergeResult, WriteError};
use crate::write::merge::{MergeSource, Txns, merge, merge_unit};
use kvs_core::model::{Dot, Header, Key, NodeId, Record, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::membership::MEMBERS_MAX;
use kvs_core::proto::quorum::{Register, VoterConfig};
use kvs_core::proto::wire::HeaderOnly;

/// The state that each side sends before comparing records.
#[derive(Clone, Debug)]
pub struct ContextSnapshot {
    /// A copy of its context.
    pub context: Arc<CausalContext>,
    /// See [`Clocks::high_water`](crate::Clocks::high_water).
    pub high_water: Timestamp,
    /// The actor at the time of the copy.
    actor: Option<u64>,
    /// How often storage had been reopened just before the copy.
    reopenings: u64,
    limits: Arc<UnionLimits>,
}

/// Why a session was aborted. Records that were already merged are kept.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The node is stopping, or storage failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The context that was sent to the peer is no longer valid.
    #[error("this node has switched to a new actor; the session will be retried")]
    NewActor,
    /// Storage was reopened, so the context that was sent may no longer be valid.
    #[error("storage was reopened; the session will be retried")]
    Reopened,
}

/// One side of an open session.
#[derive(Debug)]
pub struct Exchange {
    store: Store,
    peer: NodeId,
    own: ContextSnapshot,
    theirs: Arc<CausalContext>,
    their_high_water: Timestamp,
    /// How many live values the session has removed.
    discarded: u64,
    /// `None` if every record is merged at once.
    deferred: Option<Deferred>,
}

/// Replication's view of the store: sessions, pushes, and who has seen which writes.
#[derive(Clone, Copy, Debug)]
pub struct SyncSessions<'a> {
    pub(super) store: &'a Store,
}

impl SyncSessions<'_> {
    /// Opens a session with a peer whose clock reads `peer_clock`, or returns `None` if the clocks
    /// disagree. On success, the high-water mark covers every record, so all of them can be sent.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn open(self, peer_clock: Timestamp) -> Result<Option<ContextSnapshot>, WriteError> {
        let reading = (peer_clock, self.store.shared.clock.instant());
        while self.store.shared.clocks.confirms(reading, self.store.shared.clock.now()) {
            // Read this first, so that a reopening before the context is copied ends the session too.
            let reopenings = self.store.shared.reopenings.load(Ordering::SeqCst);
            // Whatever was merged before this has been committed by the time that the job is done.
            let limits = self.store.shared.sync.begin_session();
            let is_open = self.store.run(None, move |batch| Ok(batch.confirm_clock(reading)?));
            if is_open.await? {
                return Ok(Some(self.context_snapshot(reopenings, limits)));
            }
        }
        Ok(None)
    }

    fn context_snapshot(self, reopenings: u64, limits: Arc<UnionLimits>) -> ContextSnapshot {
        let causal_state = self.store.shared.causal_state.lock();
        ContextSnapshot {
            context: causal_state.context.clone(),
            high_water: causal_state.stamps.totals.high_water,
            actor: causal_state.stamps.last.map(|dot| dot.actor),
            reopenings,
            limits,
        }
    }

    /// Starts the exchange with a peer that has received `own` and sent `theirs`.
    ///
    /// # Errors
    /// See [`ExchangeError`].
    pub async fn exchange(
        self,
        peer: NodeId,
        own: &ContextSnapshot,
        theirs: Arc<CausalContext>,
        their_high_water: Timestamp,
    ) -> Result<Exchange, ExchangeError> {
        if let Some(actor) = own.actor
            && !self.check_actor(actor, theirs.of([actor])).await?
        {
            return Err(ExchangeError::NewActor);
        }
        let written = self.local_writes_in(&own.context);
        let seen = self.local_writes_in(&theirs);
        let mut seen_by_peer = self.store.shared.sync.seen_by_peer.lock();
        if seen_by_peer.len() > MEMBERS_MAX {
            seen_by_peer.pop_first();
        }
        // The peer's disk may have been rolled back, so trust only its context and the pushes it
        // confirmed after we copied ours.
        let known = seen_by_peer.entry(peer).or_default();
        known.remove(&written);
        known.unite(&seen);
        drop(seen_by_peer);
        self.store.shared.sync.progress.notify_waiters();
        Ok(Exchange {
            store: self.store.clone(),
            peer,
            own: own.clone(),
            theirs,
            their_high_water,
            discarded: 0,
            deferred: None,
        })
    }

    /// Returns whether this process can keep `actor`. If a peer has `seen` more writes than this
    /// process made, the machine was resumed from a snapshot.
    async fn check_actor(self, actor: u64, seen: CausalContext) -> Result<bool, WriteError> {
        let job = self.store.run(None, move |batch| {
            let stamps = &mut batch.pending.stamps;
            let Some(last) = stamps.last.filter(|last| last.actor == actor) else {
                return Ok(false);
            };
            if seen.runs().all(|Run(_, end)| end <= last) {
                stamps.sure = Some(last);
                return Ok(true);
            }
            let sure = stamps.sure.filter(|sure| sure.actor == actor);
            let unsure = Run(sure.map_or(Dot::new(actor, 1), Dot::next), last);
            batch.restamp_unsure(unsure.into())?;
            Ok(false)
        });
        job.await
    }

    /// Records that `peer` has seen these writes.
    pub fn note_seen(self, peer: NodeId, seen: &CausalContext) {
        let seen = &self.local_writes_in(seen);
        if let Some(known) = self.store.shared.sync.seen_by_peer.lock().get_mut(&peer) {
            known.unite(seen);
        }
        self.store.shared.sync.progress.notify_waiters();
    }

    /// Asks for the writes so far to be pushed at once, because somebody is waiting for their copies.
    pub fn flush_pushes(self) {
        self.store.shared.sync.flushes.send_replace(());
    }

    /// Changes with each call of [`Self::flush_pushes`].
    pub fn push_flushes(self) -> watch::Receiver<()> {
        self.store.shared.sync.flushes.subscribe()
    }

    /// Whether `peer` is known to have stored all these writes of this node, or their successors.
    pub fn is_confirmed_by(self, peer: NodeId, writes: &[Run]) -> bool {
        let seen_by_peer = self.store.shared.sync.seen_by_peer.lock();
        writes.iter().all(|run| seen_by_peer.get(&peer).is_some_and(|seen| seen.covers(*run)))
    }

    /// Counts the local writes that `peer` has not seen. Returns `None` before the first session
    /// with it.
    pub fn unseen(self, peer: NodeId) -> Option<u64> {
        let written = self.local_writes_in(&self.context());
        Some(written.without(self.store.shared.sync.seen_by_peer.lock().get(&peer)?).count())
    }

    /// Counts the local writes that none of `peers` has seen. Returns `None` if that cannot be
    /// known until a session has taken place.
    pub fn unreplicated(self, peers: impl IntoIterator<Item = NodeId>) -> Option<u64> {
        let mut written = self.local_writes_in(&self.context());
        let seen_by_peer = self.store.shared.sync.seen_by_peer.lock();
        let seen: Vec<_> = peers.into_iter().map(|peer| seen_by_peer.get(&peer)).collect();
        seen.iter().flatten().for_each(|seen| written.remove(seen));
        let is_known = seen.is_empty() || seen.iter().any(Option::is_some);
        Some(written.count()).filter(|count| is_known || *count == 0)
    }

    /// Merges a push: first complete records, then touches, which carry no values. These writes and
    /// the ones they `replaced` are added to the context. The writes of transactions are only stored
    /// if all can be.
    ///
    /// # Errors
    /// Fails on shutdown, low disk space or a storage error. Some records may have been merged.
    pub async fn apply_pushed(
        self,
        records: Vec<(Key, Record)>,
        touches: Vec<(Key, Header)>,
        replaced: Vec<Dot>,
    ) -> Result<MergeResult, WriteError> {
        let headers = touches.into_iter().map(|(key, header)| (key, Some(header))).collect();
        let source = MergeSource::Push { replaced };
        let merge = move |batch: &mut WriteBatch<'_>, records, headers| {
            merge_unit(batch, records, headers, &source)
        };
        self.store.merge(records, headers, merge).await?.require_all()
    }

    /// Like [`Self::apply_pushed`] for only a part of what a peer has offered. The writes of
    /// transactions are handed back in [`MergeResult::deferred`].
    ///
    /// # Errors
    /// Fails in the same cases.
    pub async fn apply_offered(
        self,
        records: Vec<(Key, Record)>,
        headers: Vec<(Key, Header)>,
    ) -> Result<MergeResult, WriteError> {
        let headers = headers.into_iter().map(|(key, header)| (key, Some(header))).collect();
        let merge = |batch: &mut WriteBatch<'_>, records, headers| {
            merge(batch, records, headers, &MergeSource::Push { replaced: Vec::new() }, Txns::Defer)
        };
        self.store.merge(records, headers, merge).await?.require_all()
    }

    /// The writes this node has seen. Records that it still stores may not be listed yet.
    pub fn context(self) -> Arc<CausalContext> {
        self.store.shared.causal_state.lock().context.clone()
    }

    /// All writes that this process has made.
    pub fn writes_so_far(self) -> Option<Run> {
        self.store.shared.causal_state.lock().stamps.last.map(Run::up_to)
    }

    /// The writes from this data directory that earlier processes have made. A site only lists those
    /// that it has yet to send.
    pub fn writes_before_start(self) -> CausalContext {
        let mut written = self.local_writes_in(&self.context());
        written.remove(&self.writes_so_far().into_iter().collect());
        written
    }

    /// Whether the node has ever served its cluster from this data directory.
    pub fn is_bootstrapped(self) -> bool {
        self.store.shared.sync.is_bootstrapped.load(Ordering::Relaxed)
    }

    /// Records on disk that the node has started serving.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn mark_bootstrapped(self) -> Result<(), WriteError> {
        if !self.is_bootstrapped() {
            self.store.put_meta(meta::BOOTSTRAPPED, meta::encode(&())).await?;
            self.store.shared.sync.is_bootstrapped.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Whether the cluster is known to have data that this node may lack. Only meaningful before
    /// [`Self::is_bootstrapped`].
    pub fn must_sync(self) -> bool {
        self.store.shared.sync.must_sync.load(Ordering::Relaxed)
    }

    /// Sets [`Self::must_sync`] at once, and then on disk.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub fn require_sync(self) -> impl Future<Output = Result<(), WriteError>> + use<> {
        self.store.shared.sync.must_sync.store(true, Ordering::Relaxed);
        let store = self.store.clone();
        async move { store.put_meta(meta::MUST_SYNC, meta::encode(&())).await }
    }

    /// This node's writes in `context`.
    fn local_writes_in(self, context: &CausalContext) -> CausalContext {
        let actors = &self.store.shared.causal_state.lock().actors;
        // Every push is confirmed with a few runs, and must not cost more with each start.
        if context.len() < actors.len() {
            return context.runs().filter(|run| actors.contains(&run.0.actor)).collect();
        }
        context.of(actors.iter().copied())
    }
}

impl ContextSnapshot {
    fn check(&self, shared: &Shared) -> Result<(), ExchangeError> {
        let is_current = shared.reopenings.load(Ordering::SeqCst) == self.reopenings;
        if is_current { Ok(()) } else { Err(ExchangeError::Reopened) }
    }
}

impl Exchange {
    /// The context that the peer sent.
    pub fn theirs(&self) -> Arc<CausalContext> {
        self.theirs.clone()
    }

    /// Checks that the context that was sent is still valid. Call this after reading from the store
    /// and before sending what was read.
    ///
    /// # Errors
    /// Fails if storage has been reopened.
    pub fn check(&self) -> Result<(), ExchangeError> {
        self.own.check(&self.store.shared)
    }

    /// Whether this session has removed live values.
    pub fn has_discarded(&self) -> bool {
        self.discarded > 0
    }

    /// The writes that this node has seen since it sent its context.
    pub fn seen_since(&self) -> CausalContext {
        self.store.sessions().context().without(&self.own.context)
    }

    /// Merges the peer's records for some keys. They are durable when this returns, unless they are
    /// [deferred](Self::defer_txns).
    ///
    /// # Errors
    /// See [`ExchangeError`]. After an error, do not call [`Self::finish`].
    pub async fn apply(
        &mut self,
        records: Vec<(Key, Record)>,
        mut headers: Vec<HeaderOnly>,
    ) -> Result<MergeResult, ExchangeError> {
        let Some(deferred) = &self.deferred else {
            return self.merge(records, headers, Txns::Store).await.map(|(applied, _)| applied);
        };
        headers.retain(|(key, header)| !deferred.has(key, header.as_ref()));
        let (mut applied, _) = self.merge(records, headers, Txns::Defer).await?;
        if self.deferred.as_mut().is_some_and(|it| it.extend(&applied.deferred)) {
            applied.extend(self.merge_piece().await?);
        }
        Ok(applied)
    }

    /// Also returns whether one commit was enough.
    async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
        txns: Txns,
    ) -> Result<(MergeResult, bool), ExchangeError> {
        let mut applied = self.merge_once(records, headers, txns).await?;
        let mut is_one_commit = true;
        loop {
            let (records, headers) = std::mem::take(&mut applied.postponed);
            if records.is_empty() && headers.is_empty() {
                return Ok((applied, is_one_commit));
            }
            is_one_commit = false;
            applied.extend(self.merge_once(records, headers, txns).await?);
        }
    }

    async fn merge_once(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
        txns: Txns,
    ) -> Result<MergeResult, ExchangeError> {
        let source = MergeSource::Session { seen: self.theirs(), limits: self.own.limits.clone() };
        let merge = move |batch: &mut WriteBatch<'_>, records, headers| {
            merge(batch, records, headers, &source, txns)
        };
        let applied = self.store.merge(records, headers, merge).await?;
        self.discarded += applied.discarded;
        self.check()?;
        Ok(applied.require_all()?)
    }

    /// Completes the session. Call this only after all keys have been compared and all of the
    /// peer's records merged. Returns whether another session is worthwhile, because this one has
    /// added only some of the peer's dots.
    ///
    /// # Errors
    /// See [`ExchangeError`]. The session is then incomplete.
    pub async fn finish(&mut self) -> Result<bool, ExchangeError> {
        // A record that is still deferred would count as seen, and so as deleted.
        self.merge_deferred().await?;
        let own = self.own.clone();
        let high_water = self.their_high_water;
        let mut news = self.theirs.without(&own.context);
        news.remove(&after_gaps(&self.theirs, &self.store.shared.votes.view().config));
        let unite = self.store.run(None, move |batch| {
            // Only the writer reopens storage, so a check outside it could come too early.
            if let Err(error) = own.check(batch.shared) {
                return Ok(Err(error));
            }
            let news = news.without(&batch.context);
            let taken = news.without(&own.limits.excluded_dots());
            batch.pending.seen.unite(&taken);
            batch.totals().raise_high_water(high_water);
            Ok(Ok(!taken.is_empty() && taken != news))
        });
        let is_partial = unite.await??;
        self.store.sessions().note_seen(self.peer, &self.own.context);
        Ok(is_partial)
    }
}

/// Returns the strong writes in `context` that follow a gap in their register. The peer may have
/// closed the gap and dropped a tombstone since, and then nothing would remove an older value here.
fn after_gaps(context: &CausalContext, config: &VoterConfig) -> CausalContext {
    let mut later = context.runs().filter(|Run(first, _)| first.counter.get() > 1).peekable();
    if !config.is_founded() || later.peek().is_none() {
        return CausalContext::default();
    }
    let actors: BTreeSet<_> = Register::for_keys().map(|it| config.actor(it)).collect();
    later.filter(|Run(first, _)| actors.contains(&first.actor)).collect()
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if self.discarded > 0 {
            tracing::info!(peer = %self.peer, count = self.discarded, "removed values that the peer had deleted");
        }
    }
}

impl Store {
    /// The handle for replication.
    pub fn sessions(&self) -> SyncSessions<'_> {
        SyncSessions { store: self }
    }

    /// Completes when, after this call, a peer confirms writes or the context changes.
    pub fn next_progress(&self) -> Notified<'_> {
        self.shared.sync.progress.notified()
    }

    /// Runs `merge` in the writer.
    async fn merge(
        &self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
        merge: impl FnOnce(
            &mut WriteBatch<'_>,
            Vec<(Key, Record)>,
            Vec<HeaderOnly>,
        ) -> Result<MergeResult, WriteError>
        + Send
        + 'static,
    ) -> Result<MergeResult, WriteError> {
        let reads = || {
            let keys = records.iter().map(|(key, _)| key);
            Prefetch::of_merge(keys.chain(headers.iter().map(|(key, _)| key)))
        };
        self.prefetch(reads).await;
        self.run(Some("merge"), move |batch| merge(batch, records, headers)).await
    }
}
