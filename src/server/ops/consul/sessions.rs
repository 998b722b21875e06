//! Consul sessions, made of single swaps.
//!
//! A Consul session is stored as a strong key. When the session ends, the key is marked as ended.
//! It is deleted after the session's lock delay.
//!
//! The ids of one owner's sessions share a prefix, so they can be counted and listed as a range.
//! For this purpose a whole site counts as one owner, because a site can make up any `sub`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::KEYS_AT_ONCE;
use super::blocking::{Indexed, QueryItem, ReadOptions, blocking_query};
use super::swap::SwapOutcome::{self, Again, Done};
use super::swap::{put_json, read_strong, reserved_key, swap_as_node, until_swapped};
use crate::ops::shared::range::{RangeReader, by_key, short_hash};
use crate::ops::{Caller, Consistency, Error, Ops, Reserved};
use kvs_client::api::code::Code;
use kvs_core::model::{Condition, Expected, Key, NodeId, Prefix, SiteNumber, TextPrefix};
use kvs_store::feed::Scope;
use kvs_store::{Change, Entry, Lifetime};

/// The most sessions that the clients of one site can have.
const SITE_SESSIONS_MAX: usize = 100;
/// A longer lock delay is accepted, but has no more effect.
const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

/// The value of a session's key.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConsulSession {
    pub(crate) name: String,
    /// The node that the client has named, or else the one that created it.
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
///
/// Its format is frozen.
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
    pub(super) version: Uuid,
}

impl ConsulSessionInfo {
    pub(super) fn of(key: &Key, entry: &Entry) -> Option<Self> {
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
        progress.owner.as_ref() == caller.subject() && progress.site == site(caller)
    }

    /// For a site, only its own sessions exist.
    fn exists_for(&self, caller: &Caller) -> bool {
        self.is_live() && site(caller).is_none_or(|id| self.session.progress.site == Some(id))
    }

    pub(super) fn is_live(&self) -> bool {
        !self.session.progress.has_ended
    }

    /// How long this version may stay. Clients count on twice the time to live.
    pub(super) fn expires_after(&self) -> Option<Duration> {
        if self.is_live() {
            self.session.ttl.map(|ttl| ttl.saturating_mul(2))
        } else {
            Some(self.lock_delay())
        }
    }

    pub(super) fn lock_delay(&self) -> Duration {
        self.session.lock_delay.min(LOCK_DELAY_MAX)
    }

    fn renewal(&self) -> Change {
        let mut session = self.session.clone();
        session.progress.created = Some(self.create_index);
        put_json(&session, Lifetime::Unbounded)
    }

    /// Returns the change to the next stage: ended, or deleted.
    pub(super) fn next_stage(&self) -> Change {
        if !self.is_live() || self.session.lock_delay.is_zero() {
            return Change::Delete;
        }
        let mut session = self.session.clone();
        session.progress.has_ended = true;
        put_json(&session, Lifetime::Unbounded)
    }
}

impl QueryItem for ConsulSessionInfo {
    fn modify_index(&self) -> u64 {
        self.create_index
    }

    fn depends_on(&self) -> Option<Key> {
        None
    }
}

pub(super) fn session_key(id: Uuid) -> Key {
    reserved_key(&format!("sessions/{id}"))
}

pub(super) fn sessions_prefix() -> Prefix {
    Prefix::parse(reserved_key("sessions").as_str()).unwrap_or_else(|_| unreachable!("it is a key"))
}

fn site(caller: &Caller) -> Option<Uuid> {
    caller.site().map(|site| site.id.uuid())
}

/// Returns the first group of digits in the ids of the caller's sessions.
fn owner_tag(caller: &Caller) -> u32 {
    match site(caller) {
        Some(id) => tag_of(id.as_bytes()),
        None => tag_of(caller.subject().map_or(&[], String::as_bytes)),
    }
}

fn tag_of(owner: &[u8]) -> u32 {
    let [a, b, c, d, ..] = short_hash(&[owner]).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

fn own_sessions_prefix(caller: &Caller) -> TextPrefix {
    format!("{}/{:08x}", sessions_prefix(), owner_tag(caller)).as_str().into()
}

/// The Consul sessions of the whole cluster.
#[derive(Clone, Copy)]
pub(crate) struct ConsulSessions<'a> {
    ops: &'a Arc<Ops>,
}

impl<'a> ConsulSessions<'a> {
    pub(super) fn new(ops: &'a Arc<Ops>) -> Self {
        Self { ops }
    }

    /// Fails unless the caller could use a session. Call this before reading a request's body.
    pub(crate) fn admit(self, caller: &Caller) -> Result<(), Error> {
        caller.check_some_strong_swap()?;
        caller.check_cas_enabled(true)?;
        self.ops.check_serving_by(Some(Consistency::Quorum))
    }

    /// Returns the node that a session is listed under, unless the caller may not use that `name`.
    /// Behind a balancer, a client learns one member's name and then reaches another.
    pub(crate) fn node_for(self, caller: &Caller, name: &str) -> Option<String> {
        let own = caller.site().map_or(&self.ops.member().name, |site| &site.name);
        if name.is_empty() || name == own {
            return Some(own.clone());
        }
        let is_member = self.ops.node.members.borrow().iter().any(|(it, _)| it.name == name);
        (is_member && caller.site().is_none()).then(|| name.to_owned())
    }

    pub(crate) async fn create(
        self,
        caller: &Caller,
        mut session: ConsulSession,
    ) -> Result<Uuid, Error> {
        self.admit(caller)?;
        let most = self.ops.config().limits.sessions_per_owner_max;
        let (who, most) = match caller.site() {
            Some(_) => ("site", most.min(SITE_SESSIONS_MAX)),
            None => ("token's `sub`", most),
        };
        if self.ops.store().count(Scope::Starting(own_sessions_prefix(caller))).await? >= most {
            let detail = format!(
                "this {who} already has {most} sessions (limits.sessions_per_owner_max), \
                 counting those in their lock delay; destroy some, and give new ones a `TTL`"
            );
            return Err(Error::new(Code::RateLimited, detail));
        }
        session.progress.owner = caller.subject().cloned();
        session.progress.site = site(caller);
        let random = uuid::Builder::from_random_bytes(self.ops.clock().random()).into_uuid();
        let (_, second, third, rest) = random.as_fields();
        let id = Uuid::from_fields(owner_tag(caller), second, third, rest);
        self.ops.check_quota(caller, &[(&session_key(id), 0)]).await?;
        let change = put_json(&session, Lifetime::Unbounded);
        swap_as_node(self.ops, caller, session_key(id), change, None).await?;
        Ok(id)
    }

    /// Restarts a session's timers on all nodes. Returns `None` if it is not live.
    pub(crate) async fn renew(
        self,
        caller: &Caller,
        id: Uuid,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        self.change(caller, id, ConsulSessionInfo::renewal).await
    }

    pub(crate) async fn destroy(self, caller: &Caller, id: Uuid) -> Result<(), Error> {
        self.change(caller, id, ConsulSessionInfo::next_stage).await.map(drop)
    }

    async fn change(
        self,
        caller: &Caller,
        id: Uuid,
        change: fn(&ConsulSessionInfo) -> Change,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        self.admit(caller)?;
        until_swapped(self.ops, || async move {
            let Some(info) = self.read_live(caller, id).await? else { return Ok(Done(None)) };
            if !info.belongs_to(caller) && !caller.is_admin() {
                let detail = "the session was created by a token with a different `sub`; use that \
                              token, or one with the scope `admin`";
                return Err(Error::new(Code::Forbidden, detail));
            }
            let Done(()) = self.swap(caller, &info, change(&info)).await? else { return Ok(Again) };
            Ok(Done(Some(info)))
        })
        .await
    }

    /// Lists the live sessions: the one with this `id`, those of this `node`, or all. Without the
    /// right to read their keys, a caller sees only its own, and one whose id it already knows.
    pub(crate) async fn list(
        self,
        caller: &Caller,
        id: Option<Uuid>,
        node: Option<&str>,
        options: ReadOptions,
    ) -> Result<Indexed<ConsulSessionInfo>, Error> {
        let may_read_all = match caller.site() {
            Some(_) => caller.is_admin(),
            None => caller.check_read_prefix(&sessions_prefix()).is_ok(),
        };
        if !may_read_all {
            caller.check_some_strong_swap()?;
        }
        let prefix = match id {
            Some(id) => session_key(id).as_str().into(),
            None if may_read_all && caller.site().is_none() => (&sessions_prefix()).into(),
            None => own_sessions_prefix(caller),
        };
        let is_listed = &|info: &ConsulSessionInfo| {
            // Two owners may have the same mark.
            let is_own = info.belongs_to(caller);
            info.exists_for(caller)
                && node.is_none_or(|node| info.session.node == node)
                && (is_own || may_read_all || id.is_some())
        };
        let scope = Scope::Starting(prefix);
        let reader = &RangeReader {
            ops: self.ops,
            caller,
            parts: vec![scope.clone()],
            consistency: options.consistency(true),
            with_values: true,
            is_urgent: true,
        };
        let read = || async move {
            let found: Reserved<Vec<_>> = reader.read_range(&by_key()).await?.map(|found| {
                let entries = found.entries.values();
                let all = entries.filter_map(|(key, entry)| ConsulSessionInfo::of(key, entry));
                all.filter(is_listed).collect()
            });
            // A renewal changes nothing that the client can see.
            let ids: Vec<_> = found.value.iter().map(|info| &info.id.as_bytes()[..]).collect();
            Ok(Indexed { index: options.list_index(short_hash(&ids)), found })
        };
        let only_of = if may_read_all { None } else { Some(caller.subject()) };
        let view = || format!("sessions {:?}", (&reader.parts, node, site(caller), only_of));
        blocking_query(self.ops, caller, scope, view, reader.consistency, options, read).await
    }

    pub(super) async fn read(
        self,
        id: Uuid,
        consistency: Consistency,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        let key = session_key(id);
        let entry = match consistency {
            Consistency::Local => self.ops.store().get(&key).await?,
            Consistency::Quorum => read_strong(self.ops, &key).await?,
        };
        Ok(entry.and_then(|entry| ConsulSessionInfo::of(&key, &entry)))
    }

    /// Returns the sessions with these `ids` that are live.
    pub(super) async fn live_among(
        self,
        ids: BTreeSet<Uuid>,
        consistency: Consistency,
    ) -> Result<BTreeMap<Uuid, ConsulSessionInfo>, Error> {
        let mut found = Vec::new();
        if consistency == Consistency::Local {
            let reads = stream::iter(ids).map(|id| self.read(id, consistency));
            let mut reads = reads.buffer_unordered(KEYS_AT_ONCE);
            while let Some(info) = reads.try_next().await? {
                found.extend(info);
            }
        } else if !ids.is_empty() {
            let pages = self.ops.node.quorum.read_each(ids.into_iter().map(session_key).collect());
            let mut pages = self.ops.with_short_timeout(pages).await?;
            while let Some(page) = self.ops.with_short_timeout(pages.try_next()).await? {
                found.extend(
                    page.values.iter().filter_map(|(key, it)| ConsulSessionInfo::of(key, it)),
                );
            }
        }
        Ok(found.into_iter().filter(ConsulSessionInfo::is_live).map(|it| (it.id, it)).collect())
    }

    /// Whether the session `id` may still write `key`. It may unless a site made it, and the key is
    /// outside that site's present scope. `info` is `None` once the session is gone.
    pub(super) fn may_write(self, id: Uuid, info: Option<&ConsulSessionInfo>, key: &Key) -> bool {
        let Some(hub) = &self.ops.node.hub else { return true };
        let site = if let Some(info) = info {
            let site = info.session.progress.site.map(|id| NodeId::from_u128(id.as_u128()));
            site.and_then(|id| hub.record(SiteNumber::within(id)))
        } else {
            hub.records()
                .into_iter()
                .flatten()
                .find(|site| tag_of(site.id.as_bytes()) == id.as_fields().0)
        };
        site.is_none_or(|site| site.scope.writes(key))
    }

    pub(super) async fn read_live(
        self,
        caller: &Caller,
        id: Uuid,
    ) -> Result<Option<ConsulSessionInfo>, Error> {
        Ok(self.read(id, Consistency::Quorum).await?.filter(|info| info.exists_for(caller)))
    }

    pub(super) async fn swap(
        self,
        caller: &Caller,
        info: &ConsulSessionInfo,
        change: Change,
    ) -> Result<SwapOutcome<()>, Error> {
        let condition = Condition::Expect(Expected::Uuid(info.version));
        swap_as_node(self.ops, caller, session_key(info.id), change, Some(condition)).await
    }
}
