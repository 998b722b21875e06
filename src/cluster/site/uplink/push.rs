//! Sends the site's own records: new writes, the backlog and large values, each on its own stream.

use std::collections::VecDeque;
use std::convert::Infallible;

use super::connection::{Connection, Requests, Work};
use super::pacer::Setback;
use crate::peer::printable;
use crate::site::queue::KeyQueue;
use crate::site::{LinkError, PUSH_WAIT, chunks};
use kvs_core::model::{Content, Header, Key};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::site::{HubResponse, Offer, PART_BYTES, PushResult, SiteRequest};
use kvs_core::proto::wire::record_bytes;
use kvs_store::StorageError;
use kvs_store::feed::{Cause, FeedEntry, FeedReader};

/// How much of the backlog may be unacknowledged.
const WINDOW_BYTES: usize = 512 << 10;
/// The first frame of a backlog is this small, so that it gets through the briefest contact.
const FIRST_FRAME_BYTES: usize = 2 << 10;

/// Which of the two queues a stream works off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    Large,
}

impl Size {
    fn queue(self, work: &mut Work) -> &mut KeyQueue {
        if self == Self::Small { &mut work.to_push } else { &mut work.to_upload }
    }

    fn is_ready(self, work: &Work) -> bool {
        if self == Self::Small { work.to_push.is_ready() } else { work.to_upload.is_ready() }
    }
}

/// Pushes each new write. Those that the link cannot keep up with join the backlog.
pub(super) async fn run_push(
    connection: &Connection,
    mut feed: FeedReader,
) -> Result<Infallible, LinkError> {
    let mut pusher = Pusher::new(connection, None);
    loop {
        let has_room = connection.site.settings().push && pusher.in_flight_bytes < PART_BYTES;
        let first = tokio::select! {
            biased;
            response = pusher.requests.receive() => {
                pusher.acknowledged(response?).await?;
                continue;
            }
            first = feed.next(), if has_room => first,
        };
        let Ok(first) = first else {
            connection.change(|work| work.pacer.request_session());
            continue;
        };
        let mut offers = Vec::new();
        let mut bytes = 0;
        let mut first = Some(first);
        while let Some(entry) = first.take().or_else(|| feed.try_next()) {
            let Some(offer) = pushed(connection, &entry).await? else { continue };
            bytes += offer.size();
            offers.push(offer);
            if bytes >= PART_BYTES / 2 {
                break;
            }
        }
        pusher.send(offers).await?;
    }
}

/// Returns what to push for a change, if anything.
async fn pushed(connection: &Connection, entry: &FeedEntry) -> Result<Option<Offer>, StorageError> {
    let FeedEntry { key, header, body, is_touch, cause, .. } = entry;
    let Connection { site, share, .. } = connection;
    if *cause != Cause::Client {
        return Ok(None);
    }
    if site.clock().now().since(header.version.timestamp) > PUSH_WAIT || !share.may_write(key) {
        // The backlog skips the writes that are replaced meanwhile, and a session accounts for them.
        connection.change(|work| {
            work.to_push.push(key.clone());
            work.pacer.request_session();
        });
        return Ok(None);
    }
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
    size: Size,
) -> Result<Infallible, LinkError> {
    let mut pusher = Pusher::new(connection, Some(size));
    let mut progress = connection.welcome.progress;
    let mut frame_bytes = FIRST_FRAME_BYTES;
    loop {
        let has_room = pusher.in_flight_bytes < if pusher.was_postponed { 1 } else { WINDOW_BYTES };
        tokio::select! {
            biased;
            response = pusher.requests.receive() => {
                pusher.acknowledged(response?).await?;
                continue;
            }
            () = connection.until(|work| size.is_ready(work)), if has_room => {}
        }
        let mut offers = Vec::new();
        let mut bytes = 0;
        while bytes < frame_bytes
            && let Some(mut offer) = next_offer(connection, size).await?
        {
            bytes += offer.size();
            if size == Size::Large {
                let hash = chunks::hash_of(&offer.header);
                let value = offer.body.take();
                let has = std::mem::take(&mut progress);
                for chunk in chunks::cut(hash, value.unwrap_or_default(), has) {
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
async fn next_offer(connection: &Connection, size: Size) -> Result<Option<Offer>, StorageError> {
    let store = connection.site.store();
    while let Some(key) = connection.change(|work| size.queue(work).take()) {
        let value_bytes_max = if size == Size::Small { PART_BYTES } else { usize::MAX };
        if let Some(offer) = store.shared_ranges().offer(key.clone(), value_bytes_max).await?
            && connection.share.may_push(&key, &offer.header)
            && is_due(&connection.work(), &offer.header)
        {
            return Ok(Some(offer));
        }
        connection.change(|work| size.queue(work).finish(&key));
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
    size: Option<Size>,
    in_flight: VecDeque<(Vec<(Key, Header)>, usize)>,
    in_flight_bytes: usize,
    /// Whether the last answer postponed something. One frame is then enough to try again.
    was_postponed: bool,
}

impl<'a> Pusher<'a> {
    fn new(connection: &'a Connection, size: Option<Size>) -> Self {
        let requests = Requests::new(connection);
        Self {
            connection,
            requests,
            size,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            was_postponed: false,
        }
    }

    async fn send(&mut self, offers: Vec<Offer>) -> Result<(), LinkError> {
        let Some(first) = offers.first() else { return Ok(()) };
        let bytes = match self.size {
            Some(Size::Large) => record_bytes(0, first.header.content.size()),
            _ => offers.iter().map(Offer::size).sum(),
        };
        let records = offers.iter().map(|it| (it.key.clone(), it.header.clone())).collect();
        self.in_flight.push_back((records, bytes));
        self.in_flight_bytes += bytes;
        self.requests.send(&SiteRequest::Push(offers)).await
    }

    async fn acknowledged(&mut self, response: HubResponse) -> Result<(), LinkError> {
        let connection = self.connection;
        let size = self.size;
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
        connection.site.store().site().mark_sent(held).await?;
        connection.count_records("sent", sent.count());
        connection.change(|work| {
            work.pushed.unite(&sent);
            work.seen.unite(&sent);
            if size.is_some() && results.contains(&PushResult::Held) {
                work.pacer.progressed();
            }
            work.traffic.records_sent += sent.count();
            for ((key, header), result) in records.into_iter().zip(results) {
                if let Some(size) = size {
                    size.queue(work).finish(&key);
                }
                note(work, size, (key, &header), result);
            }
        });
        Ok(())
    }
}

/// Queues what follows from the hub's answer about one record.
fn note(work: &mut Work, size: Option<Size>, (key, header): (Key, &Header), result: PushResult) {
    let waiting = |why: &str| Setback::Waiting(why.to_owned());
    match result {
        PushResult::Held if header.content == Content::Tombstone => work.pacer.room_made(),
        // A session brings the winner. The backlog has one already.
        PushResult::Outdated if size.is_none() => work.pacer.request_session(),
        PushResult::Held | PushResult::Outdated => {}
        PushResult::Lacking if size != Some(Size::Large) => work.to_upload.extend([key]),
        PushResult::Lacking => work.pacer.set_back(waiting("a large value has to be sent again")),
        PushResult::Postponed(why) => {
            work.pacer.value_postponed(header.content.size(), printable(&why));
        }
        PushResult::AtCap => work.pacer.cap_reached(),
        PushResult::Refused => work.pacer.set_back(waiting("the hub refuses them")),
    }
}
