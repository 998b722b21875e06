//! The store's part in a sync session, which is the same on both sides.
//!
//! 1. [`Store::open_session`] checks the clocks and copies the context for the peer.
//! 2. [`Store::exchange`] receives the peer's copy, and [`Exchange::apply`] merges the differences.
//! 3. [`Exchange::finish`] unites the contexts. This is only safe after a complete session, because
//!    a write that is in the context but never arrived would look deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use super::families::Group;
use super::families::meta::{self, LastSessions};
use super::write::merge::Via;
use super::{Applied, Store, WriteError, lock};
use crate::model::{Dot, Key, NodeId, Record, Timestamp};
use crate::proto::context::{Context, Run};
use crate::proto::membership::MEMBERS_MAX;
use crate::proto::wire::Outline;

/// A session with a recently synced peer may remove a tenth of the live values, within these
/// bounds. The upper bound limits the number of keys a session keeps in memory.
const LET_GO_MIN: u64 = 1000;
const LET_GO_MAX: u64 = 250_000;
/// The number of postponed removals per job.
const LET_GO_STEP: usize = 256;
/// Stored as the last session time of a peer that tripped the guard, so that the guard never
/// expires.
const STOPPED: Timestamp = Timestamp::MAX;

/// Which of this node's writes each peer is known to have seen.
pub(super) type Witnesses = BTreeMap<NodeId, Context>;

/// The state that each side sends before comparing records.
#[derive(Clone, Debug)]
pub struct Opening {
    /// A copy of its context.
    pub context: Arc<Context>,
    /// See [`Store::high`].
    pub high: Timestamp,
    /// The actor at the time of the copy.
    actor: Option<u64>,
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
    /// The session would remove more than this many live values, so none were removed.
    #[error(
        "the peer lacks more than {0} live values that it once had, so this node keeps them; if \
         the peer lost data, restart it with an empty data directory; if they were deleted, run \
         `kvs sync --let-go` on this node"
    )]
    Guarded(u64),
}

/// One side of an open session.
#[derive(Debug)]
pub struct Exchange {
    store: Store,
    peer: NodeId,
    own: Arc<Context>,
    theirs: Arc<Context>,
    their_high: Timestamp,
    /// The limit on live values that this session may remove, if any.
    let_go_max: Option<u64>,
    /// Keys to remove at the end of the session, unless they exceed the limit.
    spared: BTreeSet<Key>,
    let_go: u64,
}

impl Store {
    /// Opens a session with a peer whose clock reads `peer_clock`, or returns `None` if the clocks
    /// disagree. On success, *high* covers every record, so all of them can be sent.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn open_session(&self, peer_clock: Timestamp) -> Result<Option<Opening>, WriteError> {
        let reading = (peer_clock, self.shared.clock.instant());
        while self.shared.confirms(reading, self.shared.now()) {
            let is_open = self.run(None, move |group| {
                if !group.shared.confirms(reading, group.now) {
                    return Ok(false);
                }
                (group.pending.stamps.peer_clock, group.is_confirmed) = (Some(reading), true);
                if !group.restamp_future()? {
                    return Ok(false);
                }
                let (latest, clock) = (group.totals().latest, group.now.min(peer_clock));
                group.totals().raise(latest.max(clock));
                group.pending.stores_totals |= latest > group.shared.knowledge().stored.high;
                Ok(true)
            });
            if is_open.await? {
                let knowledge = self.shared.knowledge();
                let (context, stamps) = (knowledge.context.clone(), knowledge.stamps);
                let actor = stamps.last.map(|dot| dot.actor);
                return Ok(Some(Opening { context, high: stamps.totals.high, actor }));
            }
        }
        Ok(None)
    }

    /// Starts the exchange with a peer that has received `own` and sent `theirs`.
    ///
    /// # Errors
    /// See [`ExchangeError`].
    pub async fn exchange(
        &self,
        peer: NodeId,
        own: &Opening,
        theirs: Arc<Context>,
        their_high: Timestamp,
    ) -> Result<Exchange, ExchangeError> {
        if let Some(actor) = own.actor
            && !self.check_actor(actor, theirs.of([actor])).await?
        {
            return Err(ExchangeError::NewActor);
        }
        let (now, kept) = (self.shared.now(), self.shared.settings.tombstones_kept);
        // A peer that synced this recently would have sent tombstones for its deletes. Once one
        // peer trips the guard, it applies to all, since others may have copied that peer's data.
        let guards =
            |(id, at): (NodeId, Timestamp)| at == STOPPED || (id == peer && now.since(at) < kept);
        let sessions = meta::get::<LastSessions>(self.shared.engine.as_ref(), meta::SESSIONS);
        let is_guarded = sessions.map_err(WriteError::Failed)?.into_iter().flatten().any(guards);
        let let_go_max =
            is_guarded.then(|| (self.shared.tree().counts.keys / 10).clamp(LET_GO_MIN, LET_GO_MAX));
        let (written, seen) = (self.written(&own.context), self.written(&theirs));
        let mut witnesses = self.witnesses();
        if witnesses.len() > MEMBERS_MAX {
            witnesses.pop_first();
        }
        // The peer's disk may have been rolled back, so trust only its context and the pushes it
        // confirmed after we copied ours.
        let known = witnesses.entry(peer).or_default();
        known.remove(&written);
        known.unite(&seen);
        let (store, own, spared) = (self.clone(), own.context.clone(), BTreeSet::new());
        Ok(Exchange { store, peer, own, theirs, their_high, let_go_max, spared, let_go: 0 })
    }

    /// Returns whether this process can keep `actor`. If a peer has `seen` more writes than this
    /// process made, the machine was resumed from a snapshot.
    async fn check_actor(&self, actor: u64, seen: Context) -> Result<bool, WriteError> {
        self.run(None, move |group| {
            let stamps = &mut group.pending.stamps;
            let Some(last) = stamps.last.filter(|last| last.actor == actor) else {
                return Ok(false);
            };
            if seen.runs().all(|Run(_, end)| end <= last.counter.get()) {
                stamps.sure = Some(last);
                return Ok(true);
            }
            let sure = stamps.sure.filter(|sure| sure.actor == actor);
            let unsure = Run(sure.map_or(Dot::new(actor, 1), Dot::next), last.counter.get());
            group.restamp_unsure(Context::from_iter([unsure]))?;
            Ok(false)
        })
        .await
    }

    /// Allows the next complete session with each peer to remove any number of live values.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn allow_letting_go(&self) -> Result<(), WriteError> {
        self.put_meta(meta::SESSIONS, meta::encode(&LastSessions::new())).await
    }

    /// Records that `peer` has seen these writes.
    pub fn note_seen(&self, peer: NodeId, seen: &Context) {
        let seen = &self.written(seen);
        if let Some(witnessed) = self.witnesses().get_mut(&peer) {
            witnessed.unite(seen);
        }
    }

    /// Counts the local writes that `peer` has not seen. Returns `None` before the first session
    /// with it.
    #[must_use]
    pub fn unseen(&self, peer: NodeId) -> Option<u64> {
        let written = self.written(&self.context());
        Some(written.without(self.witnesses().get(&peer)?).count())
    }

    /// Counts the local writes that none of `peers` has seen. Returns `None` if that cannot be
    /// known until a session has taken place.
    pub fn unreplicated(&self, peers: impl IntoIterator<Item = NodeId>) -> Option<u64> {
        let mut written = self.written(&self.context());
        let witnesses = self.witnesses();
        let seen: Vec<_> = peers.into_iter().map(|peer| witnesses.get(&peer)).collect();
        seen.iter().flatten().for_each(|seen| written.remove(seen));
        let is_known = seen.is_empty() || seen.iter().any(Option::is_some);
        Some(written.count()).filter(|count| is_known || *count == 0)
    }

    /// This node's writes in `context`.
    fn written(&self, context: &Context) -> Context {
        context.of(self.shared.knowledge().actors.iter().copied())
    }

    fn witnesses(&self) -> MutexGuard<'_, Witnesses> {
        lock(&self.shared.witnesses)
    }
}

/// Stores the session time at a coarse resolution, so that most idle sessions need no disk sync.
fn note_session(group: &mut Group<'_>, peer: NodeId, at: Timestamp) -> Result<(), WriteError> {
    let kept = group.shared.settings.tombstones_kept;
    let mut sessions: LastSessions = group.meta(meta::SESSIONS)?.unwrap_or_default();
    // A session that started before the operator lifted the guard must not reinstate it.
    let is_guarded = sessions.iter().any(|(id, last)| *id == peer || *last == STOPPED);
    if at == STOPPED && !is_guarded {
        return Ok(());
    }
    if sessions.get(&peer).is_some_and(|last| at.distance(*last) < kept / 24) {
        return Ok(());
    }
    sessions.retain(|_, last| group.now.since(*last) < kept);
    if sessions.len() > MEMBERS_MAX {
        sessions.pop_first();
    }
    sessions.insert(peer, at);
    group.put_meta(meta::SESSIONS, &sessions);
    Ok(())
}

impl Exchange {
    /// The context that the peer sent.
    #[must_use]
    pub fn theirs(&self) -> Arc<Context> {
        self.theirs.clone()
    }

    /// Merges the peer's records for some keys. They are durable when this returns.
    ///
    /// # Errors
    /// See [`ExchangeError`]. After an error, do not call [`Self::finish`].
    pub async fn apply(
        &mut self,
        records: Vec<(Key, Record)>,
        outlines: Vec<Outline>,
    ) -> Result<Applied, ExchangeError> {
        let applied = self.merge(records, outlines).await?;
        match self.let_go_max {
            Some(limit) if self.spared.len() as u64 > limit => {
                let peer = self.peer;
                self.store.run(None, move |group| note_session(group, peer, STOPPED)).await?;
                return Err(ExchangeError::Guarded(limit));
            }
            Some(_) => {}
            None => self.let_spared_go().await?,
        }
        Ok(applied)
    }

    async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        outlines: Vec<Outline>,
    ) -> Result<Applied, WriteError> {
        let via = Via::Session { seen: self.theirs(), spares: self.let_go_max.is_some() };
        let merge = move |group: &mut Group<'_>| group.merge(records, outlines, &via);
        let applied = self.store.run(Some("merge"), merge).await?;
        self.let_go += applied.let_go;
        self.spared.extend(applied.spared.iter().cloned());
        applied.require_all()
    }

    async fn let_spared_go(&mut self) -> Result<(), WriteError> {
        self.let_go_max = None;
        while !self.spared.is_empty() {
            let keys = std::iter::from_fn(|| self.spared.pop_first()).take(LET_GO_STEP);
            let absent = keys.map(|key| (key, None)).collect();
            self.merge(Vec::new(), absent).await?;
        }
        Ok(())
    }

    /// Completes the session. Call this only after all keys have been compared and all of the
    /// peer's records merged.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn finish(mut self) -> Result<(), ExchangeError> {
        self.let_spared_go().await?;
        let (peer, high, news) = (self.peer, self.their_high, self.theirs.without(&self.own));
        let unite = self.store.run(None, move |group| {
            group.pending.seen.unite(&news.without(&group.context));
            group.totals().raise(high);
            note_session(group, peer, group.now)
        });
        unite.await?;
        self.store.note_seen(peer, &self.own);
        Ok(())
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if self.let_go > 0 {
            let (peer, count) = (self.peer, self.let_go);
            tracing::info!(%peer, count, "removed values that the peer had deleted");
        }
    }
}
