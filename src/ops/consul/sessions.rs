//! Consul sessions, made of single swaps.
//!
//! A session is a strong key that is first live, then ended for its lock delay, and then deleted.
//! A locked key names its session, but no session lists its keys. Instead, whoever reads a key
//! whose session is not live frees it, and each node sweeps for those that nobody reads. So nothing
//! has to be repaired after a crash.
//!
//! The ids of one owner's sessions start alike, so they can be counted and listed as a range. A site
//! counts as one owner there, because it can make up any `sub`.
//!
//! Every node times every session on its own steady clock. An `expires_at` would let a node with a
//! fast clock end a lock early.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use super::blocking::{Held, Indexed, ReadOptions};
use super::item::{Item, unchanged};
use super::{KEYS_AT_ONCE, RESERVED, keys_at_once};
use crate::api::code::Code;
use crate::model::{Condition, ContentType, Expected, Key, Prefix, TextPrefix};
use crate::ops::access::Caller;
use crate::ops::error::Error;
use crate::ops::gather::{Gather, short_hash};
use crate::ops::memory::Reserved;
use crate::ops::{Consistency, ITEMS_MAX, Ops, WriteOptions};
use crate::store::feed::Scope;
use crate::store::{Change, Entry, Lifetime, StorageError, Write};

/// The most sessions that the clients of one site can have.
const SITE_SESSIONS_MAX: usize = 100;
/// A longer lock delay is accepted, but has no more effect.
const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);
/// The lifetime of the note that a key is in its lock delay.
const DELAY_NOTE_KEPT: Duration = Duration::from_secs(120);
/// How often the timers are checked while there are any.
const TICK: Duration = Duration::from_millis(100);
/// The pause before a timer fires again, in case its swap has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How often a node sweeps even though no session changes. That finds a key which arrived late.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// After a sweep's scan, a node rests for this many times as long as it took.
const SWEEP_REST_FACTOR: u32 = 20;

/// The value of a session's key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConsulSession {
    pub(crate) name: String,
    /// The name of the node that created it.
    pub(crate) node: String,
    /// `None` if it lasts until it is destroyed.
    pub(crate) ttl: Option<Duration>,
    /// The time to live as the client spelled it.
    pub(crate) ttl_text: String,
    pub(crate) lock_delay: Duration,
    /// Whether its keys are deleted when it ends, rather than released.
    pub(crate) deletes_keys: bool,
    /// The check `serfHealth` has no effect, but is shown if the client asked for it.
    pub(crate) has_serf_check: bool,
    pub(crate) progress: SessionProgress,
}

/// The part of a session that the node fills in.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SessionProgress {
    /// The `sub` of the token that created it.
    owner: Option<String>,
    /// The id of the site that it was created on.
    #[serde(skip_serializing_if = "Option::is_none")]
    site: Option<Uuid>,
    /// The timestamp of its first version, once it has been renewed.
    created: Option<u64>,
    has_ended: bool,
}

pub(crate) struct ConsulSessionInfo {
    pub(crate) id: Uuid,
    pub(crate) session: ConsulSession,
    pub(crate) create_index: u64,
    version: Uuid,
}

impl ConsulSessionInfo {
    fn of(key: &Key, entry: &Entry) -> Option<Self> {
        let session: ConsulSession = serde_json::from_slice(entry.body.as_ref()?).ok()?;
        Some(Self {
            id: key.as_str().rsplit('/').next()?.parse().ok()?,
            create_index: session
                .progress
                .created
                .unwrap_or(entry.header.version.timestamp.micros()),
            version: entry.header.version.uuid,
            session,
        })
    }

    fn belongs_to(&self, caller: &Caller) -> bool {
        let progress = &self.session.progress;
        progress.owner.as_ref() == owner(caller) && progress.site == site(caller)
    }

    /// For a site, only its own sessions exist.
    fn exists_for(&self, caller: &Caller) -> bool {
        self.is_live() && site(caller).is_none_or(|id| self.session.progress.site == Some(id))
    }

    fn is_live(&self) -> bool {
        !self.session.progress.has_ended
    }

    /// How long this version may stay. Clients count on twice the time to live.
    fn patience(&self) -> Option<Duration> {
        if self.is_live() {
            self.session.ttl.map(|ttl| ttl.saturating_mul(2))
        } else {
            Some(self.session.lock_delay.min(LOCK_DELAY_MAX))
        }
    }

    fn renewed(&self) -> Change {
        let mut session = self.session.clone();
        session.progress.created = Some(self.create_index);
        put_json(&session, Lifetime::Unbounded)
    }

    /// Returns the change to the next stage: ended, or deleted.
    fn advanced(&self) -> Change {
        if !self.is_live() || self.session.lock_delay.is_zero() {
            return Change::Delete;
        }
        let mut session = self.session.clone();
        session.progress.has_ended = true;
        put_json(&session, Lifetime::Unbounded)
    }
}

impl Held for ConsulSessionInfo {
    fn modify_index(&self) -> u64 {
        self.create_index
    }

    fn depends_on(&self) -> Option<Key> {
        None
    }
}

fn put_json(value: &impl Serialize, lifetime: Lifetime) -> Change {
    // Serializing strings and numbers cannot fail.
    Change::put(ContentType::json(), serde_json::to_vec(value).unwrap_or_default().into(), lifetime)
}

fn reserved_key(rest: &str) -> Key {
    Key::parse(&format!("{RESERVED}{rest}")).unwrap_or_else(|_| unreachable!("the name is plain"))
}

pub(super) fn session_key(id: Uuid) -> Key {
    reserved_key(&format!("sessions/{id}"))
}

/// Returns the key of the note that names the last session to lose `key`.
fn delay_key(key: &Key) -> Key {
    reserved_key(&format!("delays/{}", blake3::hash(key.as_bytes()).to_hex()))
}

fn sessions() -> Prefix {
    Prefix::parse(reserved_key("sessions").as_str()).unwrap_or_else(|_| unreachable!("it is a key"))
}

fn owner(caller: &Caller) -> Option<&String> {
    caller.claims().map(|claims| &claims.sub)
}

fn site(caller: &Caller) -> Option<Uuid> {
    caller.site().map(|site| site.id.uuid())
}

/// Returns the first group of digits in the ids of the caller's sessions.
fn owner_mark(caller: &Caller) -> u32 {
    let hash = match site(caller) {
        Some(id) => short_hash(&[id.as_bytes()]),
        None => short_hash(&[owner(caller).map_or(&[], String::as_bytes)]),
    };
    let [a, b, c, d, ..] = hash.to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

fn own_sessions(caller: &Caller) -> TextPrefix {
    format!("{}/{:08x}", sessions(), owner_mark(caller)).as_str().into()
}

impl Ops {
    /// Fails unless the caller could use a session. Call this before reading a request's body.
    pub(crate) fn admit_sessions(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_some_strong_swap()?;
        self.check_cas_enabled(true)?;
        self.check_serving()
    }

    pub(crate) async fn create_session(
        self: &Arc<Self>,
        caller: &Caller,
        mut session: ConsulSession,
    ) -> Result<Uuid, Error> {
        self.admit_sessions(caller)?;
        let most = self.config().limits.sessions_per_owner_max;
        let (who, most) = match caller.site() {
            Some(_) => ("site", most.min(SITE_SESSIONS_MAX)),
            None => ("token's `sub`", most),
        };
        if self.store().count(Scope::Starting(own_sessions(caller))).await? >= most {
            let detail = format!(
                "this {who} already has {most} sessions (limits.sessions_per_owner_max), \
                 counting those in their lock delay; destroy some, and give new ones a `TTL`"
            );
            return Err(Error::new(Code::RateLimited, detail));
        }
        session.progress.owner = owner(caller).cloned();
        session.progress.site = site(caller);
        let random = uuid::Builder::from_random_bytes(self.clock().random()).into_uuid();
        let (_, second, third, rest) = random.as_fields();
        let id = Uuid::from_fields(owner_mark(caller), second, third, rest);
        let change = put_json(&session, Lifetime::Unbounded);
        self.swap_as_node(caller, session_key(id), change, None).await?;
        Ok(id)
    }

    /// Restarts a session's timers on all nodes. Returns `None` if it is not live.
    pub(crate) async fn renew_session(
        self: &Arc<Self>,
        caller: &Caller,
        id: Uuid,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        self.change_session(caller, id, ConsulSessionInfo::renewed).await
    }

    pub(crate) async fn destroy_session(
        self: &Arc<Self>,
        caller: &Caller,
        id: Uuid,
    ) -> Result<(), Error> {
        self.change_session(caller, id, ConsulSessionInfo::advanced).await.map(drop)
    }

    async fn change_session(
        self: &Arc<Self>,
        caller: &Caller,
        id: Uuid,
        change: fn(&ConsulSessionInfo) -> Change,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        self.admit_sessions(caller)?;
        self.until_swapped(|| async move {
            let Some(info) = self.live_session(caller, id).await? else { return Ok(Some(None)) };
            if !info.belongs_to(caller) && !caller.is_admin() {
                let detail = "the session was created by a token with a different `sub`; use that \
                              token, or one with the scope `admin`";
                return Err(Error::new(Code::Forbidden, detail));
            }
            let is_swapped = self.swap_session(caller, &info, change(&info)).await?;
            Ok(is_swapped.then_some(Some(info)))
        })
        .await
    }

    /// Lists the live sessions: the one with this `id`, those of this `node`, or all. Without the
    /// right to read their keys, a caller sees only its own, and one whose id it already knows.
    pub(crate) async fn list_sessions(
        &self,
        caller: &Caller,
        id: Option<Uuid>,
        node: Option<&str>,
        options: ReadOptions,
    ) -> Result<Indexed<ConsulSessionInfo>, Error> {
        let may_read_all = match caller.site() {
            Some(_) => caller.is_admin(),
            None => caller.check_read_prefix(&sessions()).is_ok(),
        };
        if !may_read_all {
            caller.check_some_strong_swap()?;
        }
        let prefix = match id {
            Some(id) => session_key(id).as_str().into(),
            None if may_read_all && caller.site().is_none() => (&sessions()).into(),
            None => own_sessions(caller),
        };
        let is_listed = &|info: &ConsulSessionInfo| {
            // Two owners may have the same mark.
            let is_own = info.belongs_to(caller);
            info.exists_for(caller)
                && node.is_none_or(|node| info.session.node == node)
                && (is_own || may_read_all || id.is_some())
        };
        let gather = &Gather::all(prefix.clone(), options.consistency(true));
        let read = || async move {
            let found: Reserved<Vec<_>> = self.gather(caller, gather).await?.map(|found| {
                let entries = found.entries.values();
                let all = entries.filter_map(|(key, entry)| ConsulSessionInfo::of(key, entry));
                all.filter(is_listed).collect()
            });
            // A renewal changes nothing that the client can see.
            let ids: Vec<_> = found.value.iter().map(|info| &info.id.as_bytes()[..]).collect();
            Ok(Indexed { index: options.list_index(short_hash(&ids)), found })
        };
        self.hold(caller, Scope::Starting(prefix), gather.consistency, options, read).await
    }

    async fn read_strong(&self, key: &Key) -> Result<Option<Entry>, Error> {
        self.promptly(self.node.quorum.read(key)).await
    }

    async fn session(
        &self,
        id: Uuid,
        consistency: Consistency,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        let key = session_key(id);
        let entry = match consistency {
            Consistency::Local => self.store().get(&key).await?,
            Consistency::Quorum => self.read_strong(&key).await?,
        };
        Ok(entry.and_then(|entry| ConsulSessionInfo::of(&key, &entry)))
    }

    pub(super) async fn live_session(
        &self,
        caller: &Caller,
        id: Uuid,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        Ok(self.session(id, Consistency::Quorum).await?.filter(|info| info.exists_for(caller)))
    }

    /// Returns the keys among `items` whose holder is not live.
    pub(super) async fn orphans(
        &self,
        items: &[Item],
        consistency: Consistency,
    ) -> Result<Vec<Key>, Error> {
        let holders: BTreeSet<_> = items.iter().filter_map(|item| item.holder).collect();
        let reads = stream::iter(holders).map(|id| self.session(id, consistency));
        let mut reads = reads.buffer_unordered(KEYS_AT_ONCE);
        let mut live = BTreeSet::new();
        while let Some(found) = reads.next().await {
            live.extend(found?.filter(ConsulSessionInfo::is_live).map(|info| info.id));
        }
        let orphans = items.iter().filter(|it| it.holder.is_some_and(|id| !live.contains(&id)));
        Ok(orphans.map(|item| item.key.clone()).collect())
    }

    /// Frees these keys, unless their holders turn out to be live.
    pub(super) async fn free_all(
        self: &Arc<Self>,
        caller: &Caller,
        keys: Vec<Key>,
    ) -> Result<(), Error> {
        let free = |key| async move { self.freed(caller, &key).await.map(drop) };
        stream::iter(keys).map(Ok).try_for_each_concurrent(keys_at_once(caller), free).await
    }

    /// Reads a strong key from the majority, and frees it first if its holder is not live.
    pub(super) async fn freed(
        self: &Arc<Self>,
        caller: &Caller,
        key: &Key,
    ) -> Result<Option<Item>, Error> {
        self.until_swapped(|| async move {
            let Some(entry) = self.read_strong(key).await? else { return Ok(Some(None)) };
            let item = Item::of(key.clone(), entry);
            let Some(holder) = item.holder else { return Ok(Some(Some(item))) };
            match self.session(holder, Consistency::Quorum).await? {
                Some(info) if info.is_live() => return Ok(Some(Some(item))),
                // The note comes first, so that nobody sees the key free without its delay.
                Some(_) => self.note_delay(caller, &item, holder).await?,
                None => {}
            }
            let change = if item.is_ephemeral {
                Change::Delete
            } else {
                item.next(item.value.clone(), item.flags).released().to_change(Lifetime::Keep)
            };
            self.swap_as_node(caller, key.clone(), change, Some(unchanged(Some(&item)))).await?;
            // Whoever has changed the key, it has to be read again.
            Ok(None)
        })
        .await
    }

    /// Notes that `item` has lost its `holder`. A slow reader must not replace the note of a later
    /// holder, so the note is swapped, and only while the key is known to be unchanged.
    async fn note_delay(
        self: &Arc<Self>,
        caller: &Caller,
        item: &Item,
        holder: Uuid,
    ) -> Result<(), Error> {
        let key = &delay_key(&item.key);
        self.until_swapped(|| async move {
            let note = self.read_strong(key).await?.map(|entry| Item::of(key.clone(), entry));
            let current = self.read_strong(&item.key).await?;
            if current.is_none_or(|it| Item::of(item.key.clone(), it).stored != item.stored) {
                return Ok(Some(()));
            }
            let change = put_json(&holder, Lifetime::For(DELAY_NOTE_KEPT));
            let condition = Some(unchanged(note.as_ref()));
            Ok(self.swap_as_node(caller, key.clone(), change, condition).await?.then_some(()))
        })
        .await
    }

    /// Whether the session that last lost `key` is still in its lock delay.
    pub(super) async fn is_delayed(&self, key: &Key) -> Result<bool, Error> {
        let note = self.read_strong(&delay_key(key)).await?.and_then(|entry| entry.body);
        match note.and_then(|note| serde_json::from_slice(&note).ok()) {
            Some(id) => Ok(self.session(id, Consistency::Quorum).await?.is_some()),
            None => Ok(false),
        }
    }

    async fn swap_session(
        self: &Arc<Self>,
        caller: &Caller,
        info: &ConsulSessionInfo,
        change: Change,
    ) -> Result<bool, Error> {
        let condition = Condition::Expect(Expected::Uuid(info.version));
        self.swap_as_node(caller, session_key(info.id), change, Some(condition)).await
    }

    /// Writes by the node's authority, and returns whether the condition held.
    async fn swap_as_node(
        self: &Arc<Self>,
        caller: &Caller,
        key: Key,
        change: Change,
        condition: Option<Condition>,
    ) -> Result<bool, Error> {
        let write = Write { key, change, conditions: Vec::from_iter(condition), uuid: None };
        match self.write(&caller.as_node(), write, WriteOptions::default()).await {
            Ok(_) => Ok(true),
            Err(error) if error.code == Code::PreconditionFailed => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Ends the Consul sessions that are not renewed, and frees their keys. Runs until it is dropped.
    pub async fn tend_sessions(self: &Arc<Self>) -> Infallible {
        if self.is_site() {
            return std::future::pending().await;
        }
        tokio::select! {
            biased;
            never = self.time_sessions() => never,
            never = self.keep_sweeping() => never,
        }
    }

    async fn keep_sweeping(self: &Arc<Self>) -> Infallible {
        let mut changes = self.store().changes(Scope::Below(sessions()));
        loop {
            // Every node sweeps. If they begin at different times, the first leaves nothing to do.
            let [chance] = self.clock().random();
            tokio::time::sleep(RETRY_PAUSE + RETRY_PAUSE * u32::from(chance) / 256).await;
            match self.sweep().await {
                Ok(()) => drop(tokio::time::timeout(SWEEP_INTERVAL, changes.next()).await),
                Err(error) => tracing::debug!(%error, "cannot free the keys of ended sessions yet"),
            }
        }
    }

    /// Frees the keys in this node's copy whose holder has ended.
    async fn sweep(self: &Arc<Self>) -> Result<(), Error> {
        let began = self.clock().instant();
        let keep_held = |held: &mut Vec<Item>, key, entry| {
            let item = Item::of(key, Entry { body: None, ..entry });
            if item.holder.is_some() {
                held.push(item);
            }
            ControlFlow::Continue(())
        };
        let held = self.store().fold(Scope::Below(Prefix::strong()), Vec::new(), keep_held).await?;
        let mut orphans = self.orphans(&held, Consistency::Local).await?;
        drop(held);
        let rest_until = began + (self.clock().instant() - began) * SWEEP_REST_FACTOR;
        // A key that cannot be freed ends the sweep, so it must not always come before the others.
        let first = usize::from_le_bytes(self.clock().random()).checked_rem(orphans.len());
        orphans.rotate_left(first.unwrap_or_default());
        let freed = self.free_all(&Caller::node(), orphans).await;
        tokio::time::sleep_until(rest_until).await;
        freed
    }

    /// Ends the sessions that are not renewed, and deletes those that have ended.
    async fn time_sessions(self: &Arc<Self>) -> Infallible {
        let node = Caller::node();
        let mut timers = Timers::new();
        let mut endings = FuturesUnordered::new();
        let mut watcher = self.store().watch(sessions(), None);
        let mut is_complete = false;
        let mut tick = self.clock().instant();
        loop {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(tick), if !timers.is_empty() || !is_complete => {
                    let now = self.clock().instant();
                    is_complete = is_complete || self.start_all_timers(&mut timers).await.is_ok();
                    tick = now + if is_complete { TICK } else { RETRY_PAUSE };
                    let due = timers.iter_mut().filter(|(_, (_, due))| *due <= now);
                    for (key, (version, due)) in due.take(KEYS_AT_ONCE - endings.len()) {
                        *due = now + RETRY_PAUSE;
                        endings.push(self.advance_session(&node, key.clone(), *version));
                    }
                }
                Some(key) = endings.next() => is_complete &= self.start_timer(&mut timers, key).is_ok(),
                change = watcher.next() => {
                    let key = change.map(|change| change.entry.key.clone());
                    is_complete &= key.is_ok_and(|key| self.start_timer(&mut timers, key).is_ok());
                }
            }
        }
    }

    async fn start_all_timers(&self, timers: &mut Timers) -> Result<(), StorageError> {
        let mut after = None;
        loop {
            let page = self.store().scan(&sessions(), after.as_ref(), ITEMS_MAX, None).await?;
            page.items.into_iter().try_for_each(|(key, _)| self.start_timer(timers, key))?;
            let Some(next) = page.next else { return Ok(()) };
            after = Some(next);
        }
    }

    /// Starts the timer for the version that this node has now, unless that is already running.
    fn start_timer(&self, timers: &mut Timers, key: Key) -> Result<(), StorageError> {
        let info = self.local_session(&key)?;
        match info.and_then(|info| Some((info.version, info.patience()?))) {
            Some((version, _)) if timers.get(&key).is_some_and(|(own, _)| *own == version) => {}
            Some((version, patience)) => {
                timers.insert(key, (version, self.clock().instant() + patience));
            }
            None => drop(timers.remove(&key)),
        }
        Ok(())
    }

    async fn advance_session(self: &Arc<Self>, node: &Caller, key: Key, version: Uuid) -> Key {
        // All nodes try this, and the swap fails for those that are late or have missed a renewal.
        if let Ok(Some(info)) = self.local_session(&key)
            && info.version == version
            && let Err(error) = self.swap_session(node, &info, info.advanced()).await
        {
            tracing::debug!(%error, %key, "cannot end a Consul session yet");
        }
        key
    }

    fn local_session(&self, key: &Key) -> Result<Option<ConsulSessionInfo>, StorageError> {
        let record = self.store().record_now(key)?;
        let entry = record.map(|record| Entry { header: record.header, body: Some(record.body) });
        Ok(entry.and_then(|entry| ConsulSessionInfo::of(key, &entry)))
    }
}

/// The version that each session's timer runs for, and when it is due.
type Timers = BTreeMap<Key, (Uuid, Instant)>;
