//! Lists of strong keys.
//!
//! Reading every register from the quorum would make lists slow, so a list uses this node's replica
//! where it can, much as Raft's `ReadIndex` does:
//!
//! 1. The node asks a majority of the voters how many writes they have accepted in each register.
//! 2. If the replica has seen fewer writes in a register, the node reads it from the quorum.
//! 3. The node reads the other registers from the replica, in the order of their keys.
//!
//! This is safe because a replica has only chosen writes, and every majority includes a voter that
//! has accepted a given chosen write. It also relies on the replica having applied each delete that
//! it has seen; see "Replicas" in `src/design/quorum.md`.
//!
//! If the replica cannot be used in this way, the list asks which registers have keys under the
//! prefix, and reads all of those registers from the quorum. It always does that for the keys of
//! groups, because a replica can have one half of a transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, timeout, timeout_at};

use super::messages::{Rpc, RpcReply};
use super::route::{HANG_DIVISOR, Reason};
use super::{Peer, Quorum, QuorumError, QuorumShared, REGISTERS_AT_ONCE};
use kvs_core::model::{Key, TextPrefix};
use kvs_core::proto::quorum::{
    ConfigId, Register, RequestKind, VoterConfig, VoterReply, VoterRequest,
};
use kvs_store::{Entry, QuorumView, ReadyFor, ReplicaPage, ReplicaValue, Selection};

/// A replica that is behind in more registers is not worth using. Most of those would be read in
/// vain, because they have no key under the prefix.
const UNSEEN_MAX: usize = 256;
/// Reading up to this many keys from the quorum costs no more than checking the replica.
const FEW_KEYS: usize = 8;
/// The keys of all groups start with this.
const GROUPS: &str = "strong/@";

/// See [`Quorum::pages`].
pub type Pages<'a> = BoxStream<'a, Result<ListPage, QuorumError>>;

/// A part of a list.
#[derive(Debug, Default)]
pub struct ListPage {
    /// Its keys and values, in no order.
    pub values: Vec<(Key, Entry)>,
    /// A key up to which the list is now complete, so that a caller may stop early.
    pub complete_to: Option<Key>,
}

impl From<Vec<(Key, Entry)>> for ListPage {
    fn from(values: Vec<(Key, Entry)>) -> Self {
        Self { values, complete_to: None }
    }
}

/// What one voter has accepted and this node's replica had not seen, as of the last list. The next
/// list only has to ask what has changed since.
#[derive(Default)]
pub(super) struct Unseen {
    /// The configuration, and the number of reopenings of this node's storage.
    valid_for: (ConfigId, u64),
    position: u64,
    counts: BTreeMap<Register, u64>,
}

impl Quorum {
    /// Returns the values under a strong prefix, a few at a time and in no order. They reflect every
    /// write that was acknowledged before the call. Those of a group are a snapshot, on one page.
    /// The keys up to `after` may be left out.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn pages(
        &self,
        prefix: TextPrefix,
        after: Option<Key>,
    ) -> Result<Pages<'_>, QuorumError> {
        let after = after.filter(|key| key.as_str() >= prefix.as_str());
        self.0.count_outcome("list", self.0.list(prefix, after).await)
    }

    /// Like [`Self::read`] for each of the strong `keys`, which may be many. They are no snapshot.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn read_each(&self, keys: Vec<Key>) -> Result<Pages<'_>, QuorumError> {
        let shared = &*self.0;
        let mut replica = None;
        if keys.len() > FEW_KEYS {
            let view = shared.await_founding(shared.clock.instant() + shared.timeout).await?;
            let unseen = shared.check_replica(&view).await;
            replica = unseen.map(|unseen| Arc::new((view.config, unseen)));
        }
        let read = move |key: Key| {
            let replica = replica.clone();
            async move {
                let mut value = ReplicaValue::Doubtful;
                if let Some((config, unseen)) = replica.as_deref()
                    && let register = config.register(&key)
                    && !unseen.contains(&register)
                {
                    let now = shared.latest_clock(config);
                    value = shared.store.votes().replica_value(config, (&key, register), now).await;
                }
                let entry = match value {
                    ReplicaValue::Absent => None,
                    ReplicaValue::Live(entry) => Some(entry),
                    ReplicaValue::Doubtful => Box::pin(self.read(&key)).await?,
                };
                Ok(ListPage::from(Vec::from_iter(entry.map(|entry| (key, entry)))))
            }
        };
        Ok(stream::iter(keys).map(read).buffer_unordered(REGISTERS_AT_ONCE).boxed())
    }
}

fn is_among_groups(text: &str) -> bool {
    text.starts_with(GROUPS)
}

impl QuorumShared {
    async fn list(&self, prefix: TextPrefix, after: Option<Key>) -> Result<Pages<'_>, QuorumError> {
        let deadline = self.clock.instant() + self.timeout;
        let view = self.await_founding(deadline).await?;
        if !is_among_groups(prefix.as_str())
            && let Some(unseen) = self.check_replica(&view).await
        {
            let reads = self.read_starting(&prefix, unseen.iter().copied()).map_ok(|mut page| {
                // The groups are read later, and two reads of one could differ.
                page.values.retain(|(key, _)| !is_among_groups(key.as_str()));
                page
            });
            return Ok(reads
                .chain(self.read_replica(view.config, (prefix, after), unseen))
                .boxed());
        }
        self.read_registers(prefix, deadline).await
    }

    /// Returns the registers for which this node's replica will not do, or `None` if it is of no use.
    async fn check_replica(&self, view: &QuorumView) -> Option<BTreeSet<Register>> {
        self.store.check_readiness(ReadyFor::FullCopy, *self.syncing.borrow()).ok()?;
        let unseen = timeout(self.timeout / HANG_DIVISOR, self.find_stale_registers(view)).await;
        unseen.ok().flatten().filter(|unseen| unseen.len() <= UNSEEN_MAX)
    }

    /// Reads all of `prefix` from the quorum.
    async fn read_registers(
        &self,
        prefix: TextPrefix,
        deadline: Instant,
    ) -> Result<Pages<'_>, QuorumError> {
        let registers = self.find_registers(&prefix, deadline).await?;
        Ok(self.read_starting(&prefix, registers.into_iter()))
    }

    fn read_starting(
        &self,
        prefix: &TextPrefix,
        registers: impl Iterator<Item = Register>,
    ) -> Pages<'_> {
        self.read_all(registers.map(|it| (it, Selection::Starting(prefix.clone()))).collect())
    }

    fn read_all(&self, reads: Vec<(Register, Selection)>) -> Pages<'_> {
        let read = |(register, selection)| self.read(move |_| register, selection);
        stream::iter(reads)
            .map(read)
            .buffer_unordered(REGISTERS_AT_ONCE)
            .map_ok(ListPage::from)
            .boxed()
    }

    /// Goes through the replica in the order of its keys. When it gets to the groups, it reads all of
    /// those from the quorum.
    fn read_replica(
        &self,
        config: Arc<VoterConfig>,
        (prefix, after): (TextPrefix, Option<Key>),
        skipped: BTreeSet<Register>,
    ) -> Pages<'_> {
        let is_past_groups = |key: &Key| key.as_str() > GROUPS && !is_among_groups(key.as_str());
        let lacks_groups = prefix.may_cover_groups() && !after.as_ref().is_some_and(is_past_groups);
        let start = Some((after, lacks_groups));
        let pages = stream::unfold(start, move |place: Option<(Option<Key>, bool)>| {
            let (config, prefix, skipped) = (config.clone(), prefix.clone(), skipped.clone());
            async move {
                let ((after, lacks_groups), now) = (place?, self.latest_clock(&config));
                let range = (&prefix, after.as_ref());
                let is_skipped = |key: &Key, register| {
                    skipped.contains(&register) || is_among_groups(key.as_str())
                };
                let ReplicaPage { values, doubtful, next } =
                    self.store.votes().list_replica(&config, range, is_skipped, now).await;
                let select = |key| (config.register(&key), Selection::Key(key));
                let mut reads = self.read_all(doubtful.into_iter().map(select).collect());
                let is_before_groups = next.as_ref().is_some_and(|key| key.as_str() < GROUPS);
                if lacks_groups && !is_before_groups {
                    let deadline = self.clock.instant() + self.timeout;
                    let groups = stream::once(self.read_registers(GROUPS.into(), deadline));
                    reads = groups.try_flatten().chain(reads).boxed();
                }
                let page = ListPage { values, complete_to: next.clone() };
                let place = next.map(|key| (Some(key), lacks_groups && is_before_groups));
                Some((reads.chain(stream::iter([Ok(page)])), place))
            }
        });
        pages.flatten().boxed()
    }

    /// Returns the registers in which a majority shows more writes than this node's replica has seen,
    /// or `None` if no majority can be asked directly.
    async fn find_stale_registers(&self, view: &QuorumView) -> Option<BTreeSet<Register>> {
        let peers = self.voter_peers(&view.config);
        let voters = view.votes(self.id).then_some(None).into_iter().chain(peers.map(Some));
        let mut replies: FuturesUnordered<_> =
            voters.map(|it| self.ask_stale_registers(view, it)).collect();
        let (mut unseen, mut needed) = (BTreeSet::new(), view.config.needed());
        while (1..=replies.len()).contains(&needed) {
            if let Some(registers) = replies.next().await? {
                unseen.extend(registers);
                needed -= 1;
            }
        }
        (needed == 0).then_some(unseen)
    }

    /// Asks a peer, or else this node.
    async fn ask_stale_registers(
        &self,
        view: &QuorumView,
        peer: Option<Arc<Peer>>,
    ) -> Option<Vec<Register>> {
        let known = peer.as_ref().map_or(&self.unseen, |peer| &peer.unseen);
        let valid_for = (view.config_id, self.store.votes().reopenings());
        let since = {
            let mut known = known.lock();
            if known.valid_for != valid_for {
                *known = Unseen { valid_for, ..Unseen::default() };
            }
            known.position
        };
        let request = VoterRequest { config: view.config_id, kind: RequestKind::Counts { since } };
        let reply = match &peer {
            // A position only has a meaning for the process at the end of this connection.
            Some(peer) => peer.channel.ask(request).await,
            None => self.ask(self.id, request).await,
        };
        let VoterReply::Counts(position, counts) = reply else { return None };
        let mut known = known.lock();
        if known.valid_for != valid_for || known.position < since {
            return None;
        }
        // Another list may have brought a later reply, which serves just as well.
        if position > known.position {
            known.position = position;
            known.counts.extend(counts);
        }
        self.store.votes().retain_unseen(&view.config, &mut known.counts);
        Some(known.counts.keys().copied().collect())
    }

    /// Returns every register that may have a key under `prefix`.
    async fn find_registers(
        &self,
        prefix: &TextPrefix,
        deadline: Instant,
    ) -> Result<Vec<Register>, QuorumError> {
        loop {
            let view = self.await_founding(deadline).await?;
            if let Some(group) = prefix.group() {
                return Ok(vec![view.config.register_named(group)]);
            }
            // Even a voter that is unfit to propose can ask the others.
            let route = self.survey(&view).route(&[]);
            let is_direct = matches!(route.reason(), None | Some(Reason::Unfit(_)));
            let found = if view.votes(self.id) && is_direct {
                let asked = timeout_at(deadline, self.ask_for_registers(&view, prefix));
                asked.await.map_err(|_| self.no_quorum_error())?
            } else {
                let rpc = Rpc::Registers(prefix.clone());
                match self.relay(&view, &rpc, deadline).await? {
                    Some(RpcReply::Registers(registers)) => Some(registers),
                    _ => None,
                }
            };
            if let Some(registers) = found {
                return Ok(registers);
            }
        }
    }

    /// For each acknowledged write, one voter of any majority has either published it or knows that it
    /// has not. Returns `None` if this node's view has changed.
    pub(super) async fn ask_for_registers(
        &self,
        view: &QuorumView,
        prefix: &TextPrefix,
    ) -> Option<Vec<Register>> {
        let kind = RequestKind::Registers(prefix.clone());
        let own = self.ask(self.id, VoterRequest { config: view.config_id, kind: kind.clone() });
        let (own, others) = tokio::join!(own, self.ask_others(view, kind));
        let mut registers = BTreeSet::new();
        for reply in others?.into_iter().chain([own]) {
            let VoterReply::Registers(named) = reply else { return None };
            registers.extend(named);
        }
        Some(registers.into_iter().collect())
    }
}
