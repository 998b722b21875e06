//! The store's part in a session, the same on both sides.
//!
//! 1. [`Store::open_session`] checks the clocks and copies the context for the peer.
//! 2. [`Store::exchange`] takes the peer's copy, and [`Exchange::apply`] merges what differs.
//! 3. [`Exchange::finish`] unites the contexts, and only after a whole session: a write that is in
//!    the context and never arrived would look deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};

use super::write::effects::Effect;
use super::write::group::Group;
use super::write::job::{Batch, Job, Via};
use super::{Applied, Shared, Store, WriteError, layout, meta};
use crate::model::{Dot, Key, NodeId, Record, Timestamp};
use crate::proto::context::{Context, Run};
use crate::proto::membership::MEMBERS_MAX;
use crate::proto::wire::Outline;

/// A recent peer may take away a tenth of the live values, within these bounds. The upper one
/// limits the keys that a session keeps in memory.
const LET_GO_MIN: u64 = 1000;
const LET_GO_MAX: u64 = 250_000;
/// How many spared values one job takes.
const LET_GO_STEP: usize = 256;
/// Stands for the time of the last session with a peer that was stopped, so the stop never ages.
const STOPPED: Timestamp = Timestamp::MAX;

/// Which of this node's writes each peer is known to have seen.
pub(super) type Witnesses = BTreeMap<NodeId, Context>;

/// What one side tells the other before they compare records.
#[derive(Clone, Debug)]
pub struct Opening {
    /// A copy of its context.
    pub context: Arc<Context>,
    /// See [`Store::high`].
    pub high: Timestamp,
    /// The actor at the time of the copy.
    actor: Option<u64>,
}

/// Why a session cannot continue. What it has merged stays.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The node is stopping, or storage failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The copy of the context is no longer true.
    #[error("this node has just drawn a new actor; another session follows")]
    NewActor,
    /// The peer would take away more than this many live values. None has gone.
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
    /// How many live values the peer may take away; `None` for any number.
    let_go_max: Option<u64>,
    /// The values that go at the end, unless they become too many.
    spared: BTreeSet<Key>,
    let_go: u64,
}

impl Store {
    /// Opens a session with a peer whose clock shows `peer_clock`; `None` if the clocks disagree.
    /// Afterwards *high* covers every record, so all of them may be sent.
    ///
    /// # Errors
    /// When the node is stopping or storage failed.
    pub async fn open_session(&self, peer_clock: Timestamp) -> Result<Option<Opening>, WriteError> {
        let reading = (peer_clock, self.shared.clock.instant());
        while self.shared.confirms(reading, self.shared.now()) {
            let is_open = self.chore(move |group| {
                if !group.shared.confirms(reading, group.now) {
                    return Ok(false);
                }
                (group.stamps().peer_clock, group.is_confirmed) = (Some(reading), true);
                if !group.restamp_future()? {
                    return Ok(false);
                }
                let (latest, clock) = (group.stamps().totals.latest, group.now.min(peer_clock));
                group.stamps().totals.raise(latest.max(clock));
                group.follows.learnt.stores_totals |= latest > group.shared.knowledge().stored.high;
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
        let (now, kept) = (self.shared.now(), self.shared.rules.tombstones_kept);
        // A peer that synced within this time would have sent tombstones for what it deleted. And
        // once a peer was stopped, any other may have been filled from it.
        let guards =
            |(id, at): (NodeId, Timestamp)| at == STOPPED || (id == peer && now.since(at) < kept);
        let is_guarded = self.shared.sessions()?.into_iter().any(guards);
        let let_go_max =
            is_guarded.then(|| (self.shared.tree().counts.keys / 10).clamp(LET_GO_MIN, LET_GO_MAX));
        let (written, seen) = (self.written(&own.context), self.written(&theirs));
        let mut witnesses = self.witnesses();
        if witnesses.len() > MEMBERS_MAX {
            witnesses.pop_first();
        }
        // its disk may have been set back; pushes that it confirmed since the copy still count
        let known = witnesses.entry(peer).or_default();
        known.remove(&written);
        known.unite(&seen);
        let (store, own, spared) = (self.clone(), own.context.clone(), BTreeSet::new());
        Ok(Exchange { store, peer, own, theirs, their_high, let_go_max, spared, let_go: 0 })
    }

    /// Whether `actor` remains this process's actor. A peer that has `seen` more of its writes than
    /// it made shows that this machine was resumed from a snapshot.
    async fn check_actor(&self, actor: u64, seen: Context) -> Result<bool, WriteError> {
        self.chore(move |group| {
            let stamps = group.stamps();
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

    /// Lets the next whole session with each peer take away any number of live values.
    ///
    /// # Errors
    /// When the node is stopping or storage failed.
    pub async fn allow_letting_go(&self) -> Result<(), WriteError> {
        self.put_meta(layout::SESSIONS, layout::encode_meta(&LastSessions::new())).await
    }

    /// Notes that `peer` has seen these writes.
    pub fn note_seen(&self, peer: NodeId, seen: &Context) {
        let seen = &self.written(seen);
        if let Some(witnessed) = self.witnesses().get_mut(&peer) {
            witnessed.unite(seen);
        }
    }

    /// How many of this node's writes `peer` has not seen; `None` before a session with it.
    #[must_use]
    pub fn unseen(&self, peer: NodeId) -> Option<u64> {
        let written = self.written(&self.context());
        Some(written.without(self.witnesses().get(&peer)?).count())
    }

    /// How many of this node's writes none of `peers` has seen; `None` if that depends on peers
    /// and there was no session with any of them yet.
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
        self.shared.witnesses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// See [`layout::SESSIONS`].
type LastSessions = BTreeMap<NodeId, Timestamp>;

impl Shared {
    fn sessions(&self) -> Result<LastSessions, WriteError> {
        Ok(meta(self.engine.as_ref(), layout::SESSIONS)
            .map_err(WriteError::Failed)?
            .unwrap_or_default())
    }
}

/// Stores the time of the last session only roughly, so that idle sessions cost no sync.
fn note_session(group: &mut Group<'_>, peer: NodeId, at: Timestamp) -> Result<(), WriteError> {
    let kept = group.shared.rules.tombstones_kept;
    let mut sessions: LastSessions = group.meta(layout::SESSIONS)?.unwrap_or_default();
    // a session that began before the operator lifted the guard must not bring it back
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
    group.apply(Effect::PutMeta { name: layout::SESSIONS, value: layout::encode_meta(&sessions) })
}

impl Exchange {
    /// The copy of its context that the peer sent.
    #[must_use]
    pub fn theirs(&self) -> Arc<Context> {
        self.theirs.clone()
    }

    /// Merges what the peer holds for some keys. It is on disk when this returns.
    ///
    /// # Errors
    /// See [`ExchangeError`]. The session is not whole then.
    pub async fn apply(
        &mut self,
        records: Vec<(Key, Record)>,
        outlines: Vec<Outline>,
    ) -> Result<Applied, ExchangeError> {
        let applied = self.merge(records, outlines).await?;
        match self.let_go_max {
            Some(most) if self.spared.len() as u64 > most => {
                let peer = self.peer;
                self.store.chore(move |group| note_session(group, peer, STOPPED)).await?;
                return Err(ExchangeError::Guarded(most));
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
        let batch = Batch { records, outlines, via };
        let applied = self.store.submit(|reply| Job::Apply { batch, reply }).await?;
        self.let_go += applied.let_go;
        self.spared.extend(applied.spared.iter().cloned());
        Ok(applied)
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

    /// Ends a whole session: all keys were compared, and all that the peer gave is merged.
    ///
    /// # Errors
    /// When the node is stopping or storage failed.
    pub async fn finish(mut self) -> Result<(), ExchangeError> {
        self.let_spared_go().await?;
        let (peer, high, news) = (self.peer, self.their_high, self.theirs.without(&self.own));
        let unite = self.store.chore(move |group| {
            group.follows.learnt.seen.unite(&news.without(&group.context));
            group.stamps().totals.raise(high);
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
            tracing::info!(%peer, count, "let go of values that the peer had deleted");
        }
    }
}
