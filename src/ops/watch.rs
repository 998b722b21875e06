//! Following the changes under a prefix.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Ops;
use super::access::Caller;
use super::error::Error;
use super::memory::SHOWN_BYTES_MAX;
use super::waiting::WaitingPlace;
use crate::model::{Content, Header, Key, Prefix};
use crate::store::feed::{Cause, FeedEntry, FeedPosition, Missed, WatchedChange, Watcher};
use crate::store::{CURRENT_BYTES_MAX, Causal, Entry, StorageError, Superseded};

const HEARTBEAT: Duration = Duration::from_secs(15);

pub(crate) enum Event<'a> {
    /// A new value. Its bytes are missing if they are large or no longer stored.
    Put(&'a Key, Box<Entry>),
    /// A new value, for a watch without values.
    BarePut(&'a Key, &'a Header),
    Delete(&'a Key, &'a Header),
    Expire(&'a Key, &'a Header),
    Superseded(Box<Superseded>),
    /// The watcher missed changes and must read the keys again.
    Reset,
    /// Nothing has happened, but the position may have moved.
    Heartbeat,
}

pub(crate) struct Watch {
    ops: Arc<Ops>,
    caller: Caller,
    watcher: Watcher,
    with_values: bool,
    /// The position that the watch began at.
    pub(crate) start: FeedPosition,
    _place: WaitingPlace,
}

impl Ops {
    /// Starts a watch after `since`, or now.
    pub(crate) fn watch(
        self: &Arc<Self>,
        caller: Caller,
        prefix: Prefix,
        since: Option<FeedPosition>,
        with_values: bool,
    ) -> Result<Watch, Error> {
        caller.check_read_prefix(&prefix)?;
        self.check_serving()?;
        let place = self.reserve_watch(&caller)?;
        let start = since.unwrap_or_else(|| self.store().feed().position());
        let watcher = self.store().feed().watch(prefix, Some(start));
        Ok(Watch { ops: Arc::clone(self), caller, watcher, with_values, start, _place: place })
    }
}

impl Watch {
    /// Returns the next event, or `None` if the node is stopping or the caller has lost rights.
    ///
    /// A change is rendered once for all watchers, so they must all pass the same `render`.
    pub(crate) async fn next(
        &mut self,
        render: fn(FeedPosition, Event<'_>) -> Bytes,
    ) -> Option<Bytes> {
        let next = tokio::select! {
            biased;
            () = self.ops.stop.cancelled() => return None,
            _ = self.ops.access.invalidated(&self.caller) => return None,
            () = self.ops.scope_narrowed(&self.caller) => return None,
            next = self.watcher.next() => next,
            () = tokio::time::sleep(HEARTBEAT) => {
                return Some(render(self.watcher.position(), Event::Heartbeat));
            }
        };
        match next {
            Ok(change) => {
                let WatchedChange { entry, at, whole, bare } = &*change;
                let text = if self.with_values { whole } else { bare };
                let text = text.get_or_init(|| async { render(*at, self.event(entry).await) });
                Some(text.await.clone())
            }
            Err(Missed { entries }) => {
                self.ops.metrics().watch_resets.inc();
                tracing::debug!(entries, "a watcher missed changes; sending a reset");
                Some(render(self.watcher.position(), Event::Reset))
            }
        }
    }

    /// Describes a change. If its value cannot be read, the event is still sent without it.
    async fn event<'a>(&self, entry: &'a FeedEntry) -> Event<'a> {
        let FeedEntry { key, header, cause, .. } = entry;
        match (cause, &header.content) {
            (Cause::Superseded { report }, _) => {
                Event::Superseded(Box::new(self.lost_write(*report, key, header).await))
            }
            (Cause::Expiry, _) => Event::Expire(key, header),
            (Cause::LetGo, _) | (_, Content::Tombstone) => Event::Delete(key, header),
            _ if !self.with_values => Event::BarePut(key, header),
            _ => {
                let body = match &entry.body {
                    Some(body) => Some(body.clone()),
                    None => self.value(key, header).await,
                };
                Event::Put(key, Box::new(Entry { header: header.clone(), body }))
            }
        }
    }

    /// Loads the value of this exact version, if it is small and still stored.
    async fn value(&self, key: &Key, header: &Header) -> Option<Bytes> {
        if header.content.size() > CURRENT_BYTES_MAX {
            return None;
        }
        let found = self.ops.store().revision(key, header.version.uuid).await;
        found.inspect_err(log_unreadable).ok()?.filter(|revision| revision.header == *header)?.body
    }

    /// Loads the report of a lost write, omitting large values.
    async fn lost_write(&self, report: u64, key: &Key, header: &Header) -> Superseded {
        let mut item = self.report(report).await.unwrap_or_else(|| Superseded {
            // The report was dismissed, or evicted to make room for newer ones.
            key: key.clone(),
            at: self.ops.clock().now(),
            causal: Causal::Unknown,
            txn: None,
            lost: Entry { header: header.clone(), body: None },
            winner: None,
        });
        for entry in std::iter::once(&mut item.lost).chain(&mut item.winner) {
            if !self.with_values || entry.header.content.size() > CURRENT_BYTES_MAX {
                entry.body = None;
            }
        }
        item
    }

    async fn report(&self, number: u64) -> Option<Superseded> {
        let store = self.ops.store();
        let before = FeedPosition { position: number.saturating_sub(1), ..store.feed().position() };
        let page = store.reports().page(&Prefix::all(), Some(before), 1, SHOWN_BYTES_MAX).await;
        let page = page.inspect_err(log_unreadable).ok()?;
        if page.next.position == number { page.items.into_iter().next() } else { None }
    }
}

fn log_unreadable(error: &StorageError) {
    tracing::warn!(%error, "cannot read a value; sending the watch event without it");
}
