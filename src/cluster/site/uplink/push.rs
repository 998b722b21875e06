//! Sends those of the site's records that need no order: statuses, reports and large values. Each lane
//! of large values has a stream of its own.

use std::collections::VecDeque;

use super::connection::{Connection, Requests, Work};
use crate::lanes::{Lane, hash_and_size};
use crate::peer::printable;
use crate::site::queue::KeyQueue;
use crate::site::{LinkError, chunks};
use kvs_core::model::{Content, Header, Key};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::site::{
    HubResponse, Offer, PART_BYTES, Progress, PushResult, SiteClaim, SiteRequest, Subjects,
};
use kvs_core::proto::wire::record_bytes;
use kvs_store::StorageError;

/// How much of the backlog may be unacknowledged.
pub(super) const WINDOW_BYTES: usize = 512 << 10;
/// The first frame of a backlog is this small, so that it gets through the briefest contact.
pub(super) const FIRST_FRAME_BYTES: usize = 2 << 10;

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

/// Whether the writes of this key begin in the ordered queue. Statuses and reports overtake it.
pub(super) fn is_ordered(key: &Key) -> bool {
    !key.is_internal()
}

/// Sends the current records of the keys in a queue.
pub(super) async fn run_backlog(connection: &Connection, backlog: Backlog) -> Result<!, LinkError> {
    let mut pusher = Pusher::new(connection, backlog);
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
        let mut subjects = Subjects::new();
        let mut bytes = 0;
        while bytes < frame_bytes
            && let Some((mut offer, subject)) = next_offer(connection, backlog).await?
        {
            bytes += offer.size();
            if let Backlog::Values(lane) = backlog {
                let (hash, _) = hash_and_size(&offer.header);
                let value = offer.body.take();
                // Only the first value can have been begun on an earlier connection.
                let has = if std::mem::take(&mut is_first) {
                    connection.uploaded[lane]
                } else {
                    Progress::default()
                };
                for chunk in chunks::remaining(hash, &value.unwrap_or_default(), has) {
                    pusher.requests.send(&SiteRequest::Chunk(chunk)).await?;
                }
                bytes = frame_bytes;
            }
            subjects.extend(subject.map(|subject| (offer.header.dot, subject)));
            offers.push(offer);
        }
        frame_bytes = PART_BYTES.min(2 * frame_bytes);
        pusher.requests.send_subjects(subjects).await?;
        pusher.send(offers).await?;
    }
}

/// Takes keys from a queue until one has a record that still has to be sent.
async fn next_offer(
    connection: &Connection,
    backlog: Backlog,
) -> Result<Option<(Offer, Option<SiteClaim>)>, StorageError> {
    let store = connection.site.store();
    while let Some(key) = connection.update_work(|work| backlog.queue(work).take()) {
        let value_bytes_max = if backlog == Backlog::Records { PART_BYTES } else { usize::MAX };
        let read = store.shared_ranges().offer_with_subject(key.clone(), value_bytes_max);
        if let Some((offer, subject)) = read.await?
            && connection.share.may_push(&key, &offer.header)
            && is_due(&connection.work(), &offer.header)
        {
            let Header { dot, content, .. } = &offer.header;
            let is_large = content.size() > PART_BYTES as u64 && !offer.header.is_in_txn();
            let is_unsent = store.site().is_unsent(*dot);
            let is_in_order = is_ordered(&key)
                && !is_large
                && (is_unsent || !connection.work().seen.contains(*dot));
            let lane = Lane::of(content.size());
            if !is_in_order && (backlog == Backlog::Records || backlog == Backlog::Values(lane)) {
                return Ok(Some((offer, subject)));
            }
            // The value was replaced. Its chunks would now mix with those of the other lane, or it would
            // overtake the ordered queue.
            connection.update_work(|work| {
                work.to_push.extend((!is_in_order).then(|| key.clone()));
                if is_unsent {
                    work.pacer.write_moved();
                }
            });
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
    backlog: Backlog,
    in_flight: VecDeque<(Vec<(Key, Header)>, usize)>,
    in_flight_bytes: usize,
    /// Whether the last answer postponed something. One frame is then enough to try again.
    was_postponed: bool,
}

impl<'a> Pusher<'a> {
    fn new(connection: &'a Connection, backlog: Backlog) -> Self {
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
            Backlog::Values(_) => record_bytes(0, first.header.content.size()),
            Backlog::Records => offers.iter().map(Offer::size).sum(),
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
            if *result == PushResult::Held {
                held.insert(header.dot);
            }
        }
        connection.on_stored((&sent, CausalContext::default()), held, sent.count()).await?;
        connection.update_work(|work| {
            for ((key, header), result) in records.into_iter().zip(results) {
                backlog.queue(work).finish(&key);
                let lane = Lane::of(header.content.size());
                on_push_result(work, backlog, (key, &header, lane), result);
            }
        });
        Ok(())
    }
}

/// Queues what follows from the hub's answer about one record.
fn on_push_result(
    work: &mut Work,
    backlog: Backlog,
    (key, header, lane): (Key, &Header, Lane),
    result: PushResult,
) {
    match result {
        PushResult::Held if header.content == Content::Tombstone => work.pacer.on_room_freed(),
        PushResult::Held | PushResult::Outdated => {}
        PushResult::Lacking if backlog != Backlog::Values(lane) => {
            work.to_upload[lane].push(key);
        }
        PushResult::Postponed(why) => {
            work.pacer.value_postponed(header.content.size(), printable(&why));
        }
        why => work.on_not_stored(&why),
    }
}
