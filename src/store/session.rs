//! The store's part in a sync session, which is the same on both sides.
//!
//! 1. [`Store::open_session`] checks the clocks and copies the context for the peer.
//! 2. [`Store::exchange`] receives the peer's copy, and [`Exchange::apply`] merges the differences.
//! 3. [`Exchange::finish`] unites the contexts. This is only safe after a complete session, because
//!    a write that is in the context but never arrived would look deleted.
//!
//! # The guard
//! A value can only be deleted by a write to its key. So a peer cannot have deleted more of this
//! node's values than it has seen writes that this node has not. If a session would remove many
//! more than that, the peer has lost records in a way that it did not notice. The values then stay,
//! everything else is still exchanged, and the session is not whole.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use super::families::Group;
use super::families::meta::{self, Suspects};
use super::write::merge::Via;
use super::{Applied, REPAIR_ADVICE, Shared, Store, WriteError, lock};
use crate::model::{Dot, Key, NodeId, Record, Timestamp};
use crate::proto::context::{Context, Run};
use crate::proto::membership::MEMBERS_MAX;
use crate::proto::wire::Outline;

/// The guard tolerates removals without a reason up to a tenth of the live values, within these
/// bounds. The upper bound also limits the number of keys that a session keeps in memory.
const TOLERATED_MIN: u64 = 16;
const SPARED_MAX: u64 = 250_000;
/// The number of postponed removals per job.
const LET_GO_STEP: usize = 256;
/// How long [`Store::allow_letting_go`] lifts the guard for new sessions.
const ALLOWED_FOR: Duration = Duration::from_secs(30);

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
    /// The store's counters from just before the copy.
    reopenings: u64,
    removed: u64,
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
    /// The session would remove this many live values, so they were kept.
    #[error(
        "the peer lacks {0} live values that it once had, so this node keeps them; if the peer lost \
         data, stop it and run `kvs repair` there; if they were deleted, run `kvs sync --let-go` \
         on this node"
    )]
    Guarded(u64),
    /// Everything sound was exchanged, but this node cannot read all of its records.
    #[error("this node is damaged, so only part of the data was exchanged; {REPAIR_ADVICE}")]
    Damaged,
}

/// One side of an open session.
#[derive(Debug)]
pub struct Exchange {
    store: Store,
    peer: NodeId,
    own: Opening,
    opened_at: Instant,
    theirs: Arc<Context>,
    their_high: Timestamp,
    /// Whether the last session with this peer tripped the guard. Its unseen writes have piled up
    /// since, so they no longer explain anything.
    is_suspect: bool,
    /// How many writes the peer has seen that this node has neither seen nor received.
    unseen: u64,
    /// How many more removals than that the guard tolerates.
    tolerated: u64,
    /// Keys to remove unless the guard trips.
    spared: BTreeSet<Key>,
    /// How many spared keys the guard has let through, and how many it has held back.
    passed: u64,
    held_back: u64,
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
        while self.shared.confirms(reading, self.shared.clock.now()) {
            let reopenings = self.shared.reopenings.load(Ordering::SeqCst);
            let removed = self.shared.removed.load(Ordering::SeqCst);
            let is_open = self.run(None, move |group| {
                if !group.shared.confirms(reading, group.clock) {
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
                return Ok(Some(self.opening(reopenings, removed)));
            }
        }
        Ok(None)
    }

    fn opening(&self, reopenings: u64, removed: u64) -> Opening {
        let knowledge = self.shared.knowledge();
        let (stamps, is_damaged) = (knowledge.stamps, self.damage().is_some());
        // A damaged node cannot vouch for its context.
        let context = if is_damaged { Arc::default() } else { knowledge.context.clone() };
        let actor = stamps.last.map(|dot| dot.actor);
        Opening { context, high: stamps.totals.high, actor, reopenings, removed }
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
        let suspects = meta::get::<Suspects>(self.shared.engine.as_ref(), meta::SUSPECTS);
        let is_suspect = suspects.map_err(WriteError::Failed)?.is_some_and(|it| it.contains(&peer));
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
        drop(witnesses);
        Ok(Exchange {
            store: self.clone(),
            peer,
            own: own.clone(),
            opened_at: self.shared.clock.instant(),
            unseen: theirs.without(&self.context()).count(),
            theirs,
            their_high,
            is_suspect,
            tolerated: (self.shared.tree().counts.keys / 10).clamp(TOLERATED_MIN, SPARED_MAX),
            spared: BTreeSet::new(),
            passed: 0,
            held_back: 0,
            let_go: 0,
        })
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

    /// Lifts the guard for running sessions and those that open in the next 30 seconds.
    pub fn allow_letting_go(&self) {
        *lock(&self.shared.lets_go_until) = Some(self.shared.clock.instant() + ALLOWED_FOR);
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

/// Records whether the last session with `peer` tripped the guard.
fn set_suspect(group: &mut Group<'_>, peer: NodeId, is_suspect: bool) -> Result<(), WriteError> {
    let mut suspects: Suspects = group.meta(meta::SUSPECTS)?.unwrap_or_default();
    if suspects.len() > MEMBERS_MAX {
        suspects.pop_first();
    }
    let has_changed = if is_suspect { suspects.insert(peer) } else { suspects.remove(&peer) };
    if has_changed {
        group.put_meta(meta::SUSPECTS, &suspects);
    }
    Ok(())
}

impl Opening {
    fn check(&self, shared: &Shared) -> Result<(), ExchangeError> {
        let is_current = shared.reopenings.load(Ordering::SeqCst) == self.reopenings;
        if is_current { Ok(()) } else { Err(ExchangeError::Reopened) }
    }
}

impl Exchange {
    /// The context that the peer sent.
    #[must_use]
    pub fn theirs(&self) -> Arc<Context> {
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

    /// How many records this node has removed since it copied its context. The peer needs this for
    /// [`Self::finish`].
    #[must_use]
    pub fn removed(&self) -> u64 {
        self.store.shared.removed.load(Ordering::SeqCst) - self.own.removed
    }

    /// Whether this session has removed live values.
    #[must_use]
    pub fn has_let_go(&self) -> bool {
        self.let_go > 0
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
        let applied = self.merge(records, outlines, !self.is_guard_lifted()).await?;
        self.unseen = self.unseen.saturating_sub(applied.announced);
        self.spared.extend(applied.spared.iter().cloned());
        if self.spared.len() as u64 > SPARED_MAX {
            self.judge_spared().await?;
        }
        Ok(applied)
    }

    async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        outlines: Vec<Outline>,
        spares: bool,
    ) -> Result<Applied, ExchangeError> {
        let via = Via::Session { seen: self.theirs(), high: self.their_high, spares };
        let merge = move |group: &mut Group<'_>| group.merge(records, outlines, &via);
        let applied = self.store.run(Some("merge"), merge).await?;
        self.let_go += applied.let_go;
        self.check()?;
        Ok(applied.require_all()?)
    }

    fn is_guard_lifted(&self) -> bool {
        *lock(&self.store.shared.lets_go_until) >= Some(self.opened_at)
    }

    /// Removes the spared values, unless that trips the guard.
    async fn judge_spared(&mut self) -> Result<(), ExchangeError> {
        let mut spared = std::mem::take(&mut self.spared);
        let count = spared.len() as u64;
        let explained = if self.is_suspect { 0 } else { self.unseen };
        let is_too_many = self.passed + count > explained.saturating_add(self.tolerated);
        if self.held_back > 0 || (count > 0 && is_too_many && !self.is_guard_lifted()) {
            self.held_back += count;
            return Ok(());
        }
        self.passed += count;
        while !spared.is_empty() {
            let keys = std::iter::from_fn(|| spared.pop_first()).take(LET_GO_STEP);
            let absent = keys.map(|key| (key, None)).collect();
            // A group that is full leaves some keys for the next one.
            spared.extend(self.merge(Vec::new(), absent, false).await?.spared);
        }
        Ok(())
    }

    /// Completes the session. Call this only after all keys have been compared and all of the
    /// peer's records merged. `removed` is the peer's [`Self::removed`] at that point.
    ///
    /// # Errors
    /// See [`ExchangeError`]. The session is then not whole.
    pub async fn finish(&mut self, removed: u64) -> Result<(), ExchangeError> {
        // The writes behind those removals may be too recent for the context that the peer sent.
        self.unseen = self.unseen.saturating_add(removed);
        self.judge_spared().await?;
        let peer = self.peer;
        if self.held_back > 0 {
            self.store.run(None, move |group| set_suspect(group, peer, true)).await?;
            return Err(ExchangeError::Guarded(self.held_back));
        }
        let (own, high, was_suspect) = (self.own.clone(), self.their_high, self.is_suspect);
        let news = self.theirs.without(&own.context);
        let unite = self.store.run(None, move |group| {
            if let Err(error) = own.check(group.shared) {
                return Ok(Err(error));
            }
            if group.shared.sound.damage().is_some() {
                return Ok(Err(ExchangeError::Damaged));
            }
            if was_suspect {
                set_suspect(group, peer, false)?;
            }
            group.pending.seen.unite(&news.without(&group.context));
            // The context now includes writes that the peer removed, without the reasons.
            group.count_removals(u32::try_from(removed).unwrap_or(u32::MAX));
            group.totals().raise(high);
            Ok(Ok(()))
        });
        unite.await??;
        self.store.note_seen(peer, &self.own.context);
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
