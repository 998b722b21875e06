//! Sends the site's own records: new writes, the backlog and each lane of large values on a stream
//! of their own.

use std::collections::VecDeque;
use std::convert::Infallible;

use super::connection::{Connection, Requests, Work};
use super::pacer::SyncError;
use crate::lanes::Lane;
use crate::pacing::{LatestWrites, pushed_bytes};
use crate::peer::printable;
use crate::site::queue::KeyQueue;
use crate::site::{LinkError, PUSH_WAIT, chunks};
use kvs_core::model::{Content, Header, Key};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::site::{HubResponse, Offer, PART_BYTES, Progress, PushResult, SiteRequest};
use kvs_core::proto::wire::record_bytes;
use kvs_store::StorageError;
use kvs_store::feed::{Cause, FeedEntry, FeedReader};

/// How much of the backlog may be unacknowledged.
const WINDOW_BYTES: usize = 512 << 10;
/// The first frame of a backlog is this small, so that it gets through the briefest contact.
const FIRST_FRAME_BYTES: usize = 2 << 10;

/// The queue that a stream works off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Backlog {
    /// Records, of which large values send only their header.
    Records,
    /// The large values that the hub has turned out to lack.
    Values(Lane),
}

impl Backlog {
    fn queue(self, work: &mut Work) -> &mut KeyQueue {
        match self {
            Self::Records => &mut work.to_push,
            Self::Values(lane) => &mut work.to_upload[lane],
        }
    }

    fn is_ready(self, work: &Work) -> bool {
        match self {
            Self::Records => work.to_push.is_ready(),
            Self::Values(lane) => work.to_upload[lane].is_ready(),
        }
    }
}

/// Pushes each new write. Those that the link cannot keep up with join the backlog, but the latest
/// small ones among them are pushed too.
pub(super) async fn run_push(
    connection: &Connection,
    mut feed: FeedReader,
) -> Result<Infallible, LinkError> {
    let Connection { site, share, .. } = connection;
    let mut pusher = Pusher::new(connection, None);
    loop {
        let has_room = site.settings().push && pusher.in_flight_bytes < PART_BYTES;
        let first = tokio::select! {
            biased;
            response = pusher.requests.receive() => {
                pusher.on_ack(response?).await?;
                continue;
            }
            first = feed.next(), if has_room => first,
        };
        let Ok(first) = first else {
            connection.update_work(|work| work.pacer.request_session());
            continue;
        };
        let mut chosen = Vec::new();
        let mut bytes = 0;
        let mut latest = LatestWrites::default();
        let mut first = Some(first);
        while bytes < PART_BYTES / 2
            && let Some(entry) = first.take().or_else(|| feed.try_next())
        {
            if entry.cause != Cause::Client {
                continue;
            }
            let size = pushed_bytes(&entry, PART_BYTES as u64);
            let is_late = site.clock().now().since(entry.header.version.timestamp) > PUSH_WAIT;
            if !share.may_write(&entry.key) {
                add_to_backlog(connection, &entry.key);
            } else if is_late {
                add_to_backlog(connection, &entry.key);
                latest.push(entry, size);
            } else {
                bytes += size;
                chosen.push(entry);
            }
        }
        let mut offers = Vec::new();
        for entry in latest.into_iter().map(|(entry, _)| entry).chain(chosen) {
            offers.extend(offer_for(connection, &entry).await?);
        }
        pusher.send(offers).await?;
    }
}

/// The backlog skips the writes that are replaced meanwhile, and a session accounts for them.
fn add_to_backlog(connection: &Connection, key: &Key) {
    connection.update_work(|work| {
        work.to_push.push(key.clone());
        work.pacer.request_session();
    });
}

/// Returns what to push for a write, if anything.
async fn offer_for(
    connection: &Connection,
    entry: &FeedEntry,
) -> Result<Option<Offer>, StorageError> {
    let FeedEntry { key, header, body, is_touch, .. } = entry;
    let Connection { site, share, .. } = connection;
    let body = body.clone().filter(|body| !is_touch && body.len() <= PART_BYTES);
    if *is_touch || body.is_some() {
        return Ok(Some(Offer { key: key.clone(), header: header.clone(), body }));
    }
    let offer = site.store().shared_ranges().offer(key.clone(), PART_BYTES).await?;
    Ok(offer.filter(|offer| share.may_push(key, &offer.header)))
}

/// Sends the current records of the keys in a queue.
pub(super) async fn run_backlog(
    connection: &Connection,
    backlog: Backlog,
) -> Result<Infallible, LinkError> {
    let mut pusher = Pusher::new(connection, Some(backlog));
    let mut is_first = true;
    let mut frame_bytes = FIRST_FRAME_BYTES;
    loop {
        let has_room = pusher.in_flight_bytes < if pusher.was_postponed { 1 } else { WINDOW_BYTES };
        tokio::select! {
            biased;
            response = pusher.requests.receive() => {
                pusher.on_ack(response?).await?;
                continue;
            }
            () = connection.wait_until(|work| backlog.is_ready(work)), if has_room => {}
        }
        let mut offers = Vec::new();
        let mut bytes = 0;
        while bytes < frame_bytes
            && let Some(mut offer) = next_offer(connection, backlog).await?
        {
            bytes += offer.size();
            if let Backlog::Values(lane) = backlog {
                let hash = chunks::hash_of(&offer.header);
                let value = offer.body.take();
                // Only the first value can have been begun on an earlier connection.
                let has = if std::mem::take(&mut is_first) {
                    connection.uploaded[lane]
                } else {
                    Progress::default()
                };
                for chunk in chunks::remaining_chunks(hash, value.unwrap_or_default(), has) {
                    pusher.requests.send(&SiteRequest::Chunk(chunk)).await?;
                }
                bytes = frame_bytes;
            }
            offers.push(offer);
        }
        frame_bytes = PART_BYTES.min(2 * frame_bytes);
        pusher.send(offers).await?;
    }
}

/// Takes keys from a queue until one has a record that still has to be sent.
async fn next_offer(
    connection: &Connection,
    backlog: Backlog,
) -> Result<Option<Offer>, StorageError> {
    let store = connection.site.store();
    while let Some(key) = connection.update_work(|work| backlog.queue(work).take()) {
        let value_bytes_max = if backlog == Backlog::Records { PART_BYTES } else { usize::MAX };
        if let Some(offer) = store.shared_ranges().offer(key.clone(), value_bytes_max).await?
            && connection.share.may_push(&key, &offer.header)
            && is_due(&connection.work(), &offer.header)
        {
            let lane = connection.lane(offer.header.content.size());
            if backlog == Backlog::Records || backlog == Backlog::Values(lane) {
                return Ok(Some(offer));
            }
            // The value was replaced, and its chunks would now mix with those of the other lane.
            add_to_backlog(connection, &key);
            // The session may no longer be waiting for the backlog.
            connection.work().to_confirm = None;
        }
        connection.update_work(|work| backlog.queue(work).finish(&key));
    }
    Ok(None)
}

fn is_due(work: &Work, Header { dot, content, .. }: &Header) -> bool {
    let adds_run = !work.seen.touches(Run(*dot, *dot));
    !work.pushed.contains(*dot) && work.pacer.is_worth_sending(content.size(), adds_run)
}

struct Pusher<'a> {
    connection: &'a Connection,
    requests: Requests<'a>,
    /// `None` for the stream of new writes.
    backlog: Option<Backlog>,
    in_flight: VecDeque<(Vec<(Key, Header)>, usize)>,
    in_flight_bytes: usize,
    /// Whether the last answer postponed something. One frame is then enough to try again.
    was_postponed: bool,
}

impl<'a> Pusher<'a> {
    fn new(connection: &'a Connection, backlog: Option<Backlog>) -> Self {
        let requests = Requests::new(connection);
        Self {
            connection,
            requests,
            backlog,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            was_postponed: false,
        }
    }

    async fn send(&mut self, offers: Vec<Offer>) -> Result<(), LinkError> {
        let Some(first) = offers.first() else { return Ok(()) };
        let bytes = match self.backlog {
            Some(Backlog::Values(_)) => record_bytes(0, first.header.content.size()),
            _ => offers.iter().map(Offer::size).sum(),
        };
        let records = offers.iter().map(|it| (it.key.clone(), it.header.clone())).collect();
        self.in_flight.push_back((records, bytes));
        self.in_flight_bytes += bytes;
        self.requests.send(&SiteRequest::Push(offers)).await
    }

    async fn on_ack(&mut self, response: HubResponse) -> Result<(), LinkError> {
        let connection = self.connection;
        let backlog = self.backlog;
        let (records, bytes) = self.in_flight.pop_front().ok_or_else(LinkError::unexpected)?;
        self.in_flight_bytes -= bytes;
        let results = match response {
            HubResponse::Pushed(results) if results.len() == records.len() => results,
            _ => return Err(LinkError::unexpected()),
        };
        self.was_postponed = results.iter().any(|it| matches!(it, PushResult::Postponed(_)));
        let mut sent = CausalContext::default();
        let mut held = CausalContext::default();
        for ((_, header), result) in records.iter().zip(&results) {
            if matches!(result, PushResult::Held | PushResult::Outdated) {
                sent.insert(header.dot);
            }
            // A write that has lost stays unsent until a session brings the winner. If its key left
            // the scope before that, it would otherwise go without a report.
            if *result == PushResult::Held {
                held.insert(header.dot);
            }
        }
        connection.site.confirm(&held);
        connection.site.store().site().mark_sent(held).await?;
        connection.count_records("sent", sent.count());
        connection.update_work(|work| {
            work.pushed.unite(&sent);
            work.seen.unite(&sent);
            if backlog.is_some() && results.contains(&PushResult::Held) {
                work.pacer.on_progress();
            }
            work.traffic.records_sent += sent.count();
            for ((key, header), result) in records.into_iter().zip(results) {
                if let Some(backlog) = backlog {
                    backlog.queue(work).finish(&key);
                }
                let lane = connection.lane(header.content.size());
                on_push_result(work, backlog, (key, &header, lane), result);
            }
        });
        Ok(())
    }
}

/// Queues what follows from the hub's answer about one record.
fn on_push_result(
    work: &mut Work,
    backlog: Option<Backlog>,
    (key, header, lane): (Key, &Header, Lane),
    result: PushResult,
) {
    let waiting = |why: &str| SyncError::Waiting(why.to_owned());
    match result {
        PushResult::Held if header.content == Content::Tombstone => work.pacer.on_room_freed(),
        // A session brings the winner. The backlog has one already.
        PushResult::Outdated if backlog.is_none() => work.pacer.request_session(),
        PushResult::Held | PushResult::Outdated => {}
        PushResult::Lacking if backlog != Some(Backlog::Values(lane)) => {
            work.to_upload[lane].push(key);
        }
        PushResult::Lacking => work.pacer.on_error(waiting("a large value has to be sent again")),
        PushResult::Postponed(why) => {
            work.pacer.value_postponed(header.content.size(), printable(&why));
        }
        PushResult::AtCap => work.pacer.cap_reached(),
        PushResult::Refused => work.pacer.on_error(waiting("the hub refuses them")),
    }
}
