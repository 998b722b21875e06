//! Sends the site's small writes in the order in which they were made, in units that keep each
//! transaction whole. The store's [`SendQueue`] says where a unit may end.
//!
//! If the hub does not store a unit, nothing behind it is stored either. The queue is then dropped, and
//! made again from the outbox for the next attempt.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::connection::{Connection, Requests, Work};
use super::push::{FIRST_FRAME_BYTES, WINDOW_BYTES, is_ordered};
use super::unit::{NotStored, SentUnit, send_staged};
use crate::lanes::Lane;
use crate::pacing::Backoff;
use crate::site::LinkError;
use kvs_core::model::{Content, Dot, Key};
use kvs_core::proto::site::{
    FRAME_BYTES_MAX, HubResponse, Offer, PART_BYTES, PushResult, SiteRequest, Slot, hash_offers,
};
use kvs_core::proto::wire;
use kvs_store::feed::{Cause, FeedReader};
use kvs_store::{Attempt, Cut, SendQueue, Taken, Unit};

/// The longest pause between two attempts.
const RETRY_MAX: Duration = Duration::from_secs(900);

/// Tells the senders of each new write.
pub(super) async fn watch_writes(
    connection: &Connection,
    mut feed: FeedReader,
) -> Result<!, LinkError> {
    if !connection.site.settings().push {
        return std::future::pending().await;
    }
    loop {
        let first = feed.next().await;
        connection.update_work(|work| {
            let Ok(first) = first else { return work.pacer.request_session() };
            let entries = std::iter::once(first).chain(std::iter::from_fn(|| feed.try_next()));
            for entry in entries.filter(|entry| entry.cause == Cause::Client) {
                if !connection.share.may_write(&entry.key) {
                    work.pacer.request_session();
                } else if is_ordered(&entry.key) {
                    work.order.has_news = true;
                    if entry.header.content == Content::Tombstone {
                        work.pacer.on_room_freed();
                    }
                } else {
                    work.queue_unordered(entry.key.clone());
                }
            }
        });
    }
}

impl Work {
    fn queue_unordered(&mut self, key: Key) {
        let is_uploading = Lane::ALL.iter().any(|lane| self.to_upload[*lane].is_waiting(&key));
        // Only a session accounts for a write that is replaced before it has left.
        if !self.to_push.push(key) || is_uploading {
            self.pacer.request_session();
        }
    }
}

pub(super) async fn run_sender(connection: &Connection) -> Result<!, LinkError> {
    let mut sender = Sender::new(connection);
    loop {
        sender.replace_queue();
        let is_idle = sender.in_flight.is_empty();
        let has_backlog =
            sender.queue.as_ref().is_some_and(|queue| !queue.is_empty()) || sender.is_new;
        // Few new writes are in flight, so that a slow link skips the versions of a busy key.
        let window = if sender.is_postponed {
            1
        } else if has_backlog {
            WINDOW_BYTES
        } else {
            PART_BYTES
        };
        let in_flight: usize = sender.in_flight.iter().map(|(unit, _)| unit.bytes).sum();
        let has_room = sender.queue.is_some() && in_flight < window;
        let is_due =
            |work: &Work| work.order.found.is_none() && (has_backlog || work.order.has_news);
        let (now, retry_at) =
            (connection.site.clock().instant(), sender.retry_at.filter(|_| is_idle));
        tokio::select! {
            biased;
            response = sender.requests.receive() => sender.on_response(response?).await?,
            () = connection.wait_until(|work| work.order.found.is_some()), if is_idle => {}
            () = connection.wait_until(is_due), if has_room => sender.send_next().await?,
            () = sleep_until(retry_at.unwrap_or(now)), if retry_at.is_some() => {
                connection.queue_outbox(false, false).await?;
            }
        }
    }
}

#[expect(clippy::struct_excessive_bools, reason = "independent facts about the queue")]
struct Sender<'a> {
    connection: &'a Connection,
    requests: Requests<'a>,
    /// `None` before the first search, and after a unit that was not stored.
    queue: Option<SendQueue>,
    /// Whether nothing has been taken from it yet.
    is_new: bool,
    /// The number of the search that it was made from, and the last write that this found.
    search: (u64, Option<Dot>),
    /// See [`Outbox::has_replacements`](kvs_store::Outbox::has_replacements).
    may_free_room: bool,
    cut: Cut,
    /// Whether the next unit is the whole queue, so that the hub judges the quota by its net effect.
    takes_all: bool,
    /// Whether the hub has postponed the last unit. Only the smallest possible one is tried then.
    is_postponed: bool,
    frame_bytes: usize,
    /// Each says whether it completes the search.
    in_flight: VecDeque<(SentUnit, bool)>,
    /// Whether the store may have counted attempts that have not ended.
    has_attempts: bool,
    retry: Backoff,
    retry_at: Option<Instant>,
}

impl<'a> Sender<'a> {
    fn new(connection: &'a Connection) -> Self {
        Self {
            connection,
            requests: Requests::new(connection),
            queue: None,
            is_new: false,
            search: (0, None),
            may_free_room: false,
            cut: usual_cut(connection),
            takes_all: false,
            is_postponed: false,
            frame_bytes: FIRST_FRAME_BYTES,
            in_flight: VecDeque::new(),
            has_attempts: true,
            retry: Backoff::default(),
            retry_at: None,
        }
    }

    /// Goes on with the latest search, unless that could list writes that are still in flight.
    fn replace_queue(&mut self) {
        let order = &mut self.connection.work().order;
        if let Some(outbox) = order.found.take_if(|_| self.in_flight.is_empty()) {
            self.search = (order.searches, outbox.records.last().map(|(dot, _)| *dot));
            self.may_free_room = outbox.has_replacements;
            self.queue = Some(SendQueue::new(self.connection.share.clone(), outbox));
            (self.is_new, self.retry_at) = (true, None);
        }
    }

    async fn send_next(&mut self) -> Result<(), LinkError> {
        let connection = self.connection;
        let Some(queue) = self.queue.take() else { return Ok(()) };
        let seen = connection.update_work(|work| {
            work.order.has_news = false;
            work.seen.clone()
        });
        let bytes = (!self.takes_all).then_some(self.frame_bytes);
        self.is_new = false;
        if !self.is_postponed {
            self.frame_bytes = PART_BYTES.min(2 * self.frame_bytes);
        }
        let taken =
            connection.site.store().site().take_unit(queue, Cut { seen, bytes, ..self.cut });
        let Some((queue, Taken { unit, large_values, large_txns })) = taken.await? else {
            self.retry_now();
            return Ok(());
        };
        let is_last = queue.has_taken(self.search.1);
        self.queue = Some(queue);
        connection.update_work(|work| {
            for key in large_values {
                work.queue_unordered(key);
            }
            for (bytes, writes) in large_txns {
                let first = writes.first().map(|(dot, _)| *dot);
                work.large_txns[Lane::of(bytes)].extend(first.map(|first| (first, writes)));
            }
        });
        if unit.offers.is_empty() {
            match self.in_flight.back_mut() {
                Some((_, completes)) => *completes |= is_last,
                None => self.on_stored(is_last).await?,
            }
        } else {
            self.send(unit, is_last).await?;
        }
        if is_last && self.queue.is_some() {
            connection.update_work(|work| work.order.sent = self.search.0);
        }
        Ok(())
    }

    async fn send(&mut self, unit: Unit, is_last: bool) -> Result<(), LinkError> {
        let sent = SentUnit::of(&unit);
        // A frame is lost with its connection, so the first ones are small.
        if sent.bytes <= 2 * self.frame_bytes.max(FIRST_FRAME_BYTES)
            || (unit.offers.len() == 1 && sent.bytes < 2 * PART_BYTES)
        {
            let offers = unit.offers.iter().cloned().map(Offer::without_hash).collect();
            let (hash, covered) = (hash_offers(&unit.offers), unit.covered.runs().collect());
            let (is_whole, follows) = (unit.is_whole, !self.in_flight.is_empty());
            let request = SiteRequest::Unit { offers, hash, covered, is_whole, follows };
            // The size is only an estimate.
            if sent.bytes <= PART_BYTES / 2 || wire::encode(&request).len() <= FRAME_BYTES_MAX {
                self.in_flight.push_back((sent, is_last));
                self.requests.send_subjects(unit.subjects).await?;
                return self.requests.send(&request).await;
            }
        }
        while !self.in_flight.is_empty() {
            let response = self.requests.receive().await?;
            self.on_response(response).await?;
        }
        if self.queue.is_none() {
            return Ok(());
        }
        let site = self.connection.site.store().site();
        if !self.cut.ignores_gaps && !self.takes_all {
            self.has_attempts = true;
            if site.begin_attempt(Attempt::Upload).await? {
                self.cut.ignores_gaps = true;
                self.retry_now();
                return Ok(());
            }
        }
        self.in_flight.push_back((sent, is_last));
        let response =
            send_staged(&mut self.requests, Slot::Ordered, unit, !self.cut.ignores_gaps).await?;
        let has_arrived = !matches!(response, HubResponse::NotStored(PushResult::Lacking));
        if has_arrived && !self.cut.ignores_gaps {
            site.end_attempts(Attempt::Upload).await?;
        }
        self.on_response(response).await
    }

    async fn on_response(&mut self, response: HubResponse) -> Result<(), LinkError> {
        let (unit, is_last) = self.in_flight.pop_front().ok_or_else(LinkError::unexpected)?;
        match self.connection.on_answer(unit, response).await? {
            Ok(()) => self.on_stored(is_last).await,
            Err(why) => {
                // Otherwise it has only followed a unit that was not stored.
                if let Some(queue) = self.queue.take() {
                    self.on_not_stored(why, !queue.is_empty() || !self.in_flight.is_empty())
                        .await?;
                }
                Ok(())
            }
        }
    }

    async fn on_stored(&mut self, is_last: bool) -> Result<(), LinkError> {
        (self.takes_all, self.is_postponed, self.retry) = (false, false, Backoff::default());
        if is_last {
            self.connection.update_work(|work| work.order.answered = self.search.0);
            self.cut = usual_cut(self.connection);
            if std::mem::take(&mut self.has_attempts) {
                for attempt in [Attempt::Upload, Attempt::Fit] {
                    self.connection.site.store().site().end_attempts(attempt).await?;
                }
            }
        }
        Ok(())
    }

    /// Tries another kind of unit at once, if there is one that may help. Otherwise waits.
    async fn on_not_stored(&mut self, why: NotStored, has_more: bool) -> Result<(), LinkError> {
        let took_all = std::mem::take(&mut self.takes_all);
        let cut = &mut self.cut;
        let may_help = match &why {
            NotStored::Because(PushResult::Lacking) => {
                !std::mem::replace(&mut cut.sends_all_values, true)
            }
            // There may be room for the first transactions.
            NotStored::Because(PushResult::Postponed(_)) if !self.is_postponed => {
                (self.is_postponed, self.frame_bytes) = (true, wire::record_bytes(0, 0));
                true
            }
            // Later deletes may make room for it.
            NotStored::Because(PushResult::Postponed(_))
                if !took_all && has_more && self.may_free_room =>
            {
                self.takes_all = true;
                true
            }
            // Room may only ever come a little at a time.
            NotStored::Because(PushResult::Postponed(_)) if !cut.ignores_gaps => {
                self.has_attempts = true;
                cut.ignores_gaps =
                    self.connection.site.store().site().begin_attempt(Attempt::Fit).await?;
                cut.ignores_gaps
            }
            // It can only get through in pieces, while someone deletes what has arrived.
            NotStored::AboveQuota if !took_all => !std::mem::replace(&mut cut.ignores_gaps, true),
            NotStored::Because(PushResult::AtCap) => {
                // If even a floor does not help, the last resort is one transaction in each unit.
                let has_floor = self.connection.work().pacer.claims_floor();
                cut.runs_max = if has_floor { cut.runs_max / 4 } else { cut.runs_max.div_ceil(4) };
                cut.holes_max = 0;
                false
            }
            _ => false,
        };
        if may_help {
            self.retry_now();
            return Ok(());
        }
        let pause = self.retry.next(self.connection.site.settings().interval, RETRY_MAX);
        self.retry_at = Some(self.connection.site.clock().instant() + pause);
        self.connection.update_work(|work| {
            work.on_not_stored(&why.into());
            (work.order.sent, work.order.answered) = (self.search.0, self.search.0);
        });
        Ok(())
    }

    fn retry_now(&mut self) {
        self.queue = None;
        self.retry_at = Some(self.connection.site.clock().instant());
    }
}

fn usual_cut(connection: &Connection) -> Cut {
    let runs_max = connection.site.store().site().unit_runs_max();
    Cut { runs_max, holes_max: runs_max.div_ceil(2), ..Cut::default() }
}
