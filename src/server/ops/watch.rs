//! Following the changes under a prefix.
//!
//! A mirror first lists the current values. The list is not a snapshot, so it then replays the
//! changes since the list began, and only then is ready. Otherwise values would go back in time.
//!
//! After each later change, the mirror notes where the feed ends, and sends `ready` again when it
//! reaches that position. The feed grows by whole commits, so `ready` never falls inside a
//! transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::shared::access::Caller;
use super::shared::error::Error;
use super::shared::memory::{self, CONTENT_FACTOR, Reserved};
use super::shared::waiting::WaitSlot;
use super::{Lists, Ops, ResponseContent, Scan, ScanStream};
use kvs_client::api::WATCH_HEARTBEAT;
use kvs_core::model::record::RecordHash;
use kvs_core::model::{Content, Header, Key, Prefix};
use kvs_store::feed::{Cause, FeedEntry, FeedPosition, Missed, WatchedChange, Watcher};
use kvs_store::{Base, CURRENT_BYTES_MAX, Causal, Entry, Report, Reporter, StorageError};

/// A position that belongs to no node, and therefore causes a `reset`. A mirror's list has it, so
/// that a client that is cut off halfway starts over.
pub(crate) const NOWHERE: FeedPosition = FeedPosition { epoch: 0, position: 0 };
/// The limit of [`Watch::sent_early`]. Beyond it, a mirror that is catching up may see old values again.
const SENT_EARLY_MAX: usize = 4096;
/// Events that are at hand are sent together, until they have this size.
const CHUNK_BYTES: usize = 16 << 10;
/// Or until loading their values has taken this long, so that a slow disk does not silence a watch.
const CHUNK_TIME: Duration = Duration::from_millis(10);

pub(crate) enum Event<'a> {
    /// A new value. Except in a mirror, its bytes are missing if they are large or no longer stored.
    Put(&'a Key, Box<Entry>),
    /// A new value, for a watch without values.
    BarePut(&'a Key, &'a Header),
    Delete(&'a Key, &'a Header),
    Expire(&'a Key, &'a Header),
    Superseded(Box<Report>),
    /// The watcher must forget what it knows, and read the keys again unless it is a mirror.
    Reset,
    /// A mirror has the values as they were at the end of some commit.
    Ready,
    /// Nothing has happened, but the position may have moved.
    Heartbeat,
}

pub(crate) struct WatchOptions {
    pub(crate) prefix: Prefix,
    /// By default, the watch starts now.
    pub(crate) since: Option<FeedPosition>,
    pub(crate) with_values: bool,
    pub(crate) is_mirror: bool,
    /// Appends an event. A change is rendered once for all watchers, so all must use the same one.
    pub(crate) render: fn(FeedPosition, Event<'_>, &mut Vec<u8>),
}

/// What a watch sends next. A mirror goes through these in order, and repeats the last two.
enum WatchStage {
    Reset,
    /// The key that has the prefix's name.
    OwnKey,
    List(Box<ScanStream>),
    /// The changes up to this position.
    Replay(FeedPosition),
    Changes,
}

pub(crate) struct Watch {
    ops: Arc<Ops>,
    caller: Caller,
    options: WatchOptions,
    watcher: Watcher,
    stage: WatchStage,
    /// The records that a mirror has been sent ahead of the feed. Their keys' changes are skipped
    /// until then.
    sent_early: BTreeMap<Key, RecordHash>,
    /// Text that was too large to be added to the previous chunk.
    postponed: Option<Bytes>,
    /// The position to resume from until the first event.
    pub(crate) start: FeedPosition,
    _place: WaitSlot,
}

impl Ops {
    pub(crate) fn watch(
        self: &Arc<Self>,
        caller: Caller,
        options: WatchOptions,
    ) -> Result<Watch, Error> {
        caller.check_read_prefix(&options.prefix)?;
        self.check_serving()?;
        let place = self.reserve_watch(&caller)?;
        let now = self.store().feed().position();
        let (stage, start) = match options.since {
            None if options.is_mirror => (WatchStage::Reset, NOWHERE),
            Some(since) if options.is_mirror => (WatchStage::Replay(now), since),
            since => (WatchStage::Changes, since.unwrap_or(now)),
        };
        let watcher =
            self.store().feed().watch(options.prefix.clone(), options.since.or(Some(now)));
        Ok(Watch {
            ops: Arc::clone(self),
            caller,
            options,
            watcher,
            stage,
            sent_early: BTreeMap::new(),
            postponed: None,
            start,
            _place: place,
        })
    }
}

impl Watch {
    /// Returns the next events, or `None` if the node is stopping, the caller has lost rights or a
    /// mirror's values cannot be read.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        let ops = Arc::clone(&self.ops);
        let caller = self.caller.clone();
        loop {
            let chunk = tokio::select! {
                biased;
                () = ops.stop.cancelled() => return None,
                _ = ops.access.await_invalidation(&caller) => return None,
                () = ops.await_scope_narrowed(&caller) => return None,
                chunk = self.next_chunk() => chunk,
            };
            ops.recheck(&caller).ok()?;
            match chunk {
                Ok(text) if text.is_empty() => {}
                Ok(text) => return Some(text),
                Err(error) => {
                    tracing::warn!(?error, "cannot read the values for a mirror; ending its watch");
                    return None;
                }
            }
        }
    }

    /// Joins the events of the changes that are at hand. Sending each by itself would cost many times
    /// more than rendering it.
    async fn next_chunk(&mut self) -> Result<Bytes, Error> {
        if let Some(text) = self.postponed.take() {
            return Ok(text);
        }
        let mut chunk = Vec::new();
        let mut began = None;
        loop {
            let text = self.step().await?;
            // A copy would not count against the memory for responses.
            if text.len() >= CHUNK_BYTES {
                self.postponed = Some(text);
                break;
            }
            let follows_feed = matches!(self.stage, WatchStage::Replay(_) | WatchStage::Changes);
            let has_next = follows_feed && self.watcher.has_next();
            if !has_next && chunk.is_empty() {
                return Ok(text);
            }
            chunk.extend_from_slice(&text);
            let now = self.ops.clock().instant();
            let is_late = now - *began.get_or_insert(now) >= CHUNK_TIME;
            if !has_next || is_late || chunk.len() >= CHUNK_BYTES {
                break;
            }
        }
        // Otherwise other requests would wait until every watcher has sent a whole transaction.
        tokio::task::yield_now().await;
        Ok(chunk.into())
    }

    /// Returns the next events, if this step has any. What only mirrors do is boxed, to keep
    /// thousands of idle watches small.
    async fn step(&mut self) -> Result<Bytes, Error> {
        let next = match &mut self.stage {
            WatchStage::Reset => {
                self.sent_early.clear();
                self.stage = WatchStage::OwnKey;
                return Ok(self.render(NOWHERE, Event::Reset));
            }
            WatchStage::OwnKey => return Box::pin(self.begin_list()).await,
            WatchStage::List(scan) => {
                let Some(page) = Box::pin(scan.next()).await? else {
                    self.extend_replay().await;
                    return Ok(Bytes::new());
                };
                return Box::pin(self.render_puts(NOWHERE, page.map(|page| page.items))).await;
            }
            WatchStage::Replay(end) => {
                timeout(WATCH_HEARTBEAT, self.watcher.next_until(*end)).await
            }
            WatchStage::Changes => {
                timeout(WATCH_HEARTBEAT, async { self.watcher.next().await.map(Some) }).await
            }
        };
        let event = match next {
            Ok(Ok(Some(change))) => {
                if self.options.is_mirror && matches!(self.stage, WatchStage::Changes) {
                    let end = self.ops.store().feed().position();
                    self.stage = WatchStage::Replay(end);
                    if end.position < change.at.position {
                        self.extend_replay().await;
                    }
                }
                return self.render_change(&change).await;
            }
            Ok(Ok(None)) => {
                self.stage = WatchStage::Changes;
                Event::Ready
            }
            Ok(Err(Missed { entries })) => {
                self.ops.metrics().watch_resets.inc();
                tracing::debug!(entries, "a watcher missed changes; sending a reset");
                if self.options.is_mirror {
                    self.stage = WatchStage::Reset;
                    return Ok(Bytes::new());
                }
                Event::Reset
            }
            Err(_) => Event::Heartbeat,
        };
        let position = self.watcher.position();
        Ok(self.render(position, event))
    }

    /// Puts off `ready` until the end of every commit that a read may have seen.
    async fn extend_replay(&mut self) {
        self.stage =
            WatchStage::Replay(Box::pin(self.ops.store().feed().position_after_barrier()).await);
    }

    /// Starts a mirror's list, and returns the value of the key that has the prefix's name.
    async fn begin_list(&mut self) -> Result<Bytes, Error> {
        // A node that is being filled again, as after a repair, would list too little.
        self.ops.check_serving()?;
        let WatchOptions { ref prefix, with_values, .. } = self.options;
        let scan = Scan { prefix: prefix.clone(), after: None, limit: None, with_values, at: None };
        let scan = Lists::new(&self.ops, &self.caller).unchecked_stream(scan);
        self.stage = WatchStage::List(Box::new(scan));
        let load = if with_values { ResponseContent::Envelope } else { ResponseContent::Header };
        if let Ok(key) = Key::parse(prefix.as_str())
            && self.caller.may_read(&key)
            && let Some(found) = self.ops.load(&self.caller, &key, load).await?
        {
            return self.render_puts(NOWHERE, found.map(|entry| vec![(key, entry)])).await;
        }
        Ok(Bytes::new())
    }

    fn render(&self, position: FeedPosition, event: Event<'_>) -> Bytes {
        let mut text = Vec::new();
        (self.options.render)(position, event, &mut text);
        // It may wait for slow watchers, in memory that is counted by its size.
        text.shrink_to_fit();
        text.into()
    }

    async fn render_puts(
        &self,
        position: FeedPosition,
        values: Reserved<Vec<(Key, Entry)>>,
    ) -> Result<Bytes, Error> {
        let WatchOptions { with_values, render, .. } = self.options;
        let text = values.render(move |values, to| {
            for (key, entry) in values {
                let event = if with_values {
                    Event::Put(key, Box::new(entry.clone()))
                } else {
                    Event::BarePut(key, &entry.header)
                };
                render(position, event, to);
            }
            Ok(())
        });
        text.await
    }

    async fn render_change(&mut self, change: &WatchedChange) -> Result<Bytes, Error> {
        let WatchedChange { entry, at, whole, bare } = change;
        if let Some(sent) = self.sent_early.get(&entry.key)
            && !matches!(entry.cause, Cause::Superseded { .. })
        {
            if *sent == entry.header.hash() {
                self.sent_early.remove(&entry.key);
            }
            return Ok(self.render(*at, Event::Heartbeat));
        }
        if !self.options.with_values {
            let text = bare.get_or_init(|| async { self.render(*at, self.event(entry).await) });
            return Ok(text.await.clone());
        }
        let text = whole.get_or_init(|| async {
            match self.event(entry).await {
                Event::Put(_, value) if value.body.is_none() => None,
                event => Some(self.render(*at, event)),
            }
        });
        match text.await {
            Some(text) => Ok(text.clone()),
            None if self.options.is_mirror => Box::pin(self.render_stored(*at, entry)).await,
            None => {
                let omitted = Entry { header: entry.header.clone(), body: None };
                Ok(self.render(*at, Event::Put(&entry.key, Box::new(omitted))))
            }
        }
    }

    /// Gives a mirror a value that other watches omit.
    async fn render_stored(
        &mut self,
        at: FeedPosition,
        change: &FeedEntry,
    ) -> Result<Bytes, Error> {
        let FeedEntry { key, header, .. } = change;
        let bytes = CONTENT_FACTOR * memory::value_bytes(header);
        let permit = self.ops.memory.responses.permit(self.caller.address, bytes).await?;
        let found = if let Some(body) = self.load_value(key, header).await? {
            Reserved::entry(Entry { header: header.clone(), body: Some(body) }, permit)
        } else {
            drop(permit);
            // This version is gone. Waiting for the next would leave the key out at `ready`, and on
            // a busy key the next may be gone too.
            let current = self.ops.load(&self.caller, key, ResponseContent::Envelope).await?;
            self.extend_replay().await;
            let Some(current) = current else {
                return Ok(self.render(at, Event::Heartbeat));
            };
            if current.value.header != *header && self.sent_early.len() < SENT_EARLY_MAX {
                self.sent_early.insert(key.clone(), current.value.header.hash());
            }
            current
        };
        self.render_puts(at, found.map(|entry| vec![(key.clone(), entry)])).await
    }

    /// Describes a change. If its value cannot be read, the event is still sent without it.
    async fn event<'a>(&self, entry: &'a FeedEntry) -> Event<'a> {
        let FeedEntry { key, header, cause, .. } = entry;
        match (cause, &header.content) {
            (Cause::Superseded { report }, _) => {
                Event::Superseded(Box::new(self.load_report(*report, key, header).await))
            }
            (Cause::Expiry, _) => Event::Expire(key, header),
            (Cause::ObservedRemove, _) | (_, Content::Tombstone) => Event::Delete(key, header),
            _ if !self.options.with_values => Event::BarePut(key, header),
            _ => {
                let mut body = entry.body.clone();
                if body.is_none() && header.content.size() <= CURRENT_BYTES_MAX {
                    body = self
                        .load_value(key, header)
                        .await
                        .inspect_err(log_unreadable)
                        .unwrap_or(None);
                }
                Event::Put(key, Box::new(Entry { header: header.clone(), body }))
            }
        }
    }

    /// Loads the value of this exact version, if it is still stored.
    async fn load_value(&self, key: &Key, header: &Header) -> Result<Option<Bytes>, StorageError> {
        // It is usually the current one, which needs neither the history nor another thread.
        let current = self.ops.store().peek(key).await?.filter(|it| it.header == *header);
        if let Some(body) = current.and_then(|it| it.body) {
            return Ok(Some(body));
        }
        let found = self.ops.store().revision(key, header.version.uuid).await?;
        Ok(found.filter(|revision| revision.header == *header).and_then(|revision| revision.body))
    }

    /// Loads the report of a lost write, omitting large values.
    async fn load_report(&self, number: u64, key: &Key, header: &Header) -> Report {
        let found = self.ops.store().reports().get(number, key, header.version.uuid).await;
        let mut item =
            found.inspect_err(log_unreadable).unwrap_or(None).unwrap_or_else(|| Report {
                // The report was dismissed, or evicted to make room for newer ones.
                by: Reporter::Own,
                key: key.clone(),
                at: self.ops.clock().now(),
                causal: Causal::Unknown,
                txn: None,
                lost: Entry { header: header.clone(), body: None },
                winner: None,
                base: Base::Unknown,
            });
        // An event has room for two values. `/superseded` has the third.
        item.base = Base::Unknown;
        for entry in std::iter::once(&mut item.lost).chain(&mut item.winner) {
            if !self.options.with_values || entry.header.content.size() > CURRENT_BYTES_MAX {
                entry.body = None;
            }
        }
        item
    }
}

fn log_unreadable(error: &StorageError) {
    tracing::warn!(%error, "cannot read a value; sending the watch event without it");
}
