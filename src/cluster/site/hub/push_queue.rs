//! The writes and notices that a hub pushes to one site.
//!
//! Only keys are queued, and little is in flight. A site that falls behind misses pushes and gets a
//! sync session instead, so the next write reaches it at once. The writes of a transaction are queued
//! as a unit, which goes in one frame.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::pacing::{LatestWrites, pushed_bytes};
use crate::peer::Stream;
use crate::site::queue::KeyQueue;
use crate::site::{LinkError, receive, send};
use crate::units::{Unit, may_stand_in};
use kvs_core::model::{HubAddress, Key};
use kvs_core::proto::element::ShortId;
use kvs_core::proto::site::{HubMessage, Offer, PART_BYTES, SiteMessage};
use kvs_core::proto::system::SystemSet;
use kvs_core::proto::wire;
use kvs_runtime::clock::Clock;
use kvs_store::feed::FeedEntry;
use kvs_store::{ClockReading, StorageError, Store};

/// Writes that have waited for this long are no longer pushed, so that the next one is prompt.
const PUSH_WAIT: Duration = Duration::from_secs(2);
/// Roughly the most memory that the waiting keys of one site take.
const QUEUED_BYTES_MAX: usize = 128 << 10;
/// A larger unit would hold up the writes behind it, so it is left to a session.
const UNIT_BYTES_MAX: usize = 64 << 10;
/// This must outlast a push to the largest fleet. Otherwise the hub stores and replicates the status of
/// each late site twice, which makes the others late too.
const PUSHING_TICKS_MAX: u32 = 10;
const REVOKED_PER_FRAME: usize = 256;
/// Keeps a flood of heartbeats from costing anything.
const HEARTBEAT_PAUSE: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct PushQueue {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the connection")]
struct State {
    queued: Queued,
    is_session_due: bool,
    is_stop_due: bool,
    is_cut_off: bool,
    system: Arc<SystemSet>,
    hubs: Option<Vec<HubAddress>>,
    /// Whether the site has yet to acknowledge a push.
    is_in_flight: bool,
    /// The number of ticks since the site had acknowledged all pushes.
    ticks_pushing: u32,
    /// Counts the changes that no push delivers, such as large values.
    gaps: u64,
    /// That count when the present session began, and when the last one did, if it was complete.
    gaps_compared: Option<u64>,
    gaps_closed: Option<u64>,
}

#[derive(Default)]
struct Queued {
    keys: KeyQueue,
    /// With their sizes.
    units: VecDeque<(Unit, usize)>,
    /// The keys whose values the site should have already.
    only_touched: BTreeSet<Key>,
    /// When the queue was last empty, and how much has been added since.
    since: Option<Instant>,
    bytes: usize,
    /// The keys that stay in the queue when a backlog is dropped.
    latest: LatestWrites<Key>,
}

impl Queued {
    /// `size` estimates what the push takes on the link.
    fn push(&mut self, key: &Key, is_touch: bool, size: usize) {
        if self.keys.push(key.clone()) {
            self.bytes += wire::record_bytes(key.as_bytes().len(), 0);
            self.only_touched.insert(key.clone());
        }
        if !is_touch {
            self.only_touched.remove(key);
        }
        self.latest.push(key.clone(), size);
    }

    fn push_unit(&mut self, unit: Unit, size: usize) {
        self.bytes += size;
        self.units.push_back((unit, size));
    }

    fn is_idle(&self) -> bool {
        self.keys.is_idle() && self.units.is_empty()
    }
}

impl State {
    fn has_gap(&self) -> bool {
        self.is_session_due || self.gaps_closed != Some(self.gaps)
    }

    fn take_session_due(&mut self) -> bool {
        self.gaps += u64::from(self.is_session_due);
        std::mem::take(&mut self.is_session_due)
    }

    fn is_pushing(&self) -> bool {
        self.is_in_flight || !self.queued.is_idle()
    }

    /// Leaves a backlog to a session, which is not limited to one frame for each round trip. The
    /// latest small writes stay, or they would wait for the whole backlog.
    fn drop_backlog(&mut self, now: Instant) {
        let Self { queued, is_session_due, .. } = self;
        let is_late = queued.since.is_some_and(|since| now - since > PUSH_WAIT);
        if queued.is_idle() || is_late || queued.bytes > QUEUED_BYTES_MAX {
            *is_session_due |= !queued.is_idle();
            let Queued { keys, units, only_touched, latest, .. } =
                std::mem::replace(queued, Queued { since: Some(now), ..Queued::default() });
            for (key, size) in latest.into_iter().filter(|(key, _)| keys.is_waiting(key)) {
                queued.push(&key, only_touched.contains(&key), size);
            }
            let mut latest = LatestWrites::default();
            for (unit, size) in units {
                latest.push(unit, size);
            }
            latest.into_iter().for_each(|(unit, size)| queued.push_unit(unit, size));
        }
    }
}

impl PushQueue {
    pub(super) fn push(&self, entry: &FeedEntry, now: Instant) {
        let mut state = self.state.lock();
        state.drop_backlog(now);
        state.queued.push(&entry.key, entry.is_touch, pushed_bytes(entry, PART_BYTES as u64));
        self.changed.notify_one();
    }

    pub(super) fn push_unit(&self, mut unit: Unit, now: Instant) {
        // Only the last version of each key is needed.
        let mut keys = BTreeSet::new();
        unit.reverse();
        unit.retain(|entry| keys.insert(entry.key.clone()));
        unit.reverse();
        let size = unit.iter().map(|entry| pushed_bytes(entry, PART_BYTES as u64)).sum();
        if size > UNIT_BYTES_MAX {
            return self.request_session();
        }
        let mut state = self.state.lock();
        state.drop_backlog(now);
        state.queued.push_unit(unit, size);
        self.changed.notify_one();
    }

    pub(super) fn request_session(&self) {
        self.state.lock().is_session_due = true;
        self.changed.notify_one();
    }

    /// The site lacks something until it has had a complete session that begins after this call.
    pub(super) fn mark_gap(&self) {
        self.state.lock().gaps += 1;
    }

    pub(super) fn on_comparison(&self) {
        let state = &mut *self.state.lock();
        state.gaps_compared.get_or_insert(state.gaps);
    }

    pub(super) fn on_session_end(&self, is_complete: bool) {
        let mut state = self.state.lock();
        state.gaps_closed = state.gaps_compared.take().filter(|_| is_complete);
    }

    /// Whether the site is known to have all that this hub has for it.
    pub(super) fn is_delivered(&self) -> bool {
        let state = self.state.lock();
        !state.has_gap() && !state.is_pushing()
    }

    /// Like [`Self::is_delivered`], but overlooks recent pushes. Call this once in each tick.
    pub(super) fn keeps_up(&self) -> bool {
        let mut state = self.state.lock();
        state.ticks_pushing = state.ticks_pushing.saturating_add(state.is_pushing().into());
        state.ticks_pushing <= PUSHING_TICKS_MAX && !state.has_gap()
    }

    fn set_in_flight(&self, is_in_flight: bool) {
        let mut state = self.state.lock();
        state.is_in_flight = is_in_flight;
        if !state.is_pushing() {
            state.ticks_pushing = 0;
        }
    }

    pub(super) fn announce_stop(&self) {
        self.state.lock().is_stop_due = true;
        self.changed.notify_one();
    }

    /// Tells the site about these, if they have changed.
    pub(super) fn announce_state(&self, is_cut_off: bool, system: &Arc<SystemSet>) {
        let mut state = self.state.lock();
        if state.is_cut_off != is_cut_off || !Arc::ptr_eq(&state.system, system) {
            state.is_cut_off = is_cut_off;
            state.system = system.clone();
            self.changed.notify_one();
        }
    }

    /// Tells the site where to dial, if that has changed.
    pub(super) fn announce_hubs(&self, hubs: Vec<HubAddress>) {
        self.state.lock().hubs = Some(hubs);
        self.changed.notify_one();
    }

    /// Sends pushes and notices to a site that has these `hubs`, and the `revocations` with this
    /// tag. Keeps `hubs` up to date.
    pub(super) async fn run_sender(
        &self,
        store: &Store,
        clock: &Clock,
        stream: &mut Stream,
        site_clock: &Mutex<ClockReading>,
        hubs: &mut Vec<HubAddress>,
        revocations: ShortId,
    ) -> Result<!, LinkError> {
        let mut told = self.state.lock().system.clone();
        if revocations_tag(&told) != revocations {
            told = Arc::default();
        }
        let mut was_cut_off = false;
        let mut in_flight = VecDeque::new();
        loop {
            let (new_hubs, is_stop_due) = {
                let mut state = self.state.lock();
                (state.hubs.take(), std::mem::take(&mut state.is_stop_due))
            };
            if let Some(new) = new_hubs.filter(|new| new != hubs) {
                send(stream, &HubMessage::Hubs(new.clone())).await?;
                *hubs = new;
            }
            if is_stop_due {
                send(stream, &HubMessage::Stopping).await?;
            }
            let (system, is_cut_off) = {
                let state = self.state.lock();
                (state.system.clone(), state.is_cut_off)
            };
            if !Arc::ptr_eq(&system, &told) {
                send_revocations(stream, &system, &told).await?;
                told = system;
            }
            if std::mem::replace(&mut was_cut_off, is_cut_off) != is_cut_off {
                send(stream, &HubMessage::CutOff(is_cut_off)).await?;
            }
            // They get separate frames, since a unit waits for every large value in its frame.
            if in_flight.iter().sum::<usize>() < PART_BYTES {
                for offers in [self.take_units(store).await?, self.take_frame(store).await?] {
                    if let Some(latest) = offers.iter().map(|it| it.header.version.timestamp).max()
                    {
                        let site_clock = *site_clock.lock();
                        store.hub().finalize_timestamps(latest, site_clock).await?;
                        in_flight.push_back(offers.iter().map(Offer::size).sum());
                        send(stream, &HubMessage::Records(offers)).await?;
                        // Not sooner, or a single write would be dropped for waiting out one slow frame.
                        self.state.lock().drop_backlog(clock.instant());
                    }
                }
            }
            self.set_in_flight(!in_flight.is_empty());
            if self.state.lock().take_session_due() {
                send(stream, &HubMessage::SessionDue).await?;
            }
            tokio::select! {
                biased;
                message = receive(stream) => match message? {
                    SiteMessage::Ack => drop(in_flight.pop_front().ok_or_else(LinkError::unexpected)?),
                    SiteMessage::Heartbeat => sleep(HEARTBEAT_PAUSE).await,
                },
                () = self.changed.notified() => {}
            }
        }
    }

    async fn take_frame(&self, store: &Store) -> Result<Vec<Offer>, StorageError> {
        let take = || {
            let State { queued, is_in_flight, .. } = &mut *self.state.lock();
            let key = queued.keys.take()?;
            *is_in_flight = true;
            queued.keys.finish(&key);
            Some((queued.only_touched.remove(&key), key))
        };
        let mut offers = Vec::new();
        let mut bytes = 0;
        while bytes < PART_BYTES
            && let Some((is_touch, key)) = take()
        {
            let offer = store.shared_ranges().offer(key, if is_touch { 0 } else { PART_BYTES });
            // A transaction has replaced the write since, and has its own way to the site.
            if let Some(offer) = offer.await?.filter(|it| !it.header.is_in_txn()) {
                if offer.body.is_none() && !is_touch {
                    self.mark_gap();
                }
                bytes += offer.size();
                offers.push(offer);
            }
        }
        Ok(offers)
    }

    /// Takes whole units for one frame.
    async fn take_units(&self, store: &Store) -> Result<Vec<Offer>, StorageError> {
        let take = || {
            let State { queued, is_in_flight, .. } = &mut *self.state.lock();
            let (unit, _) = queued.units.pop_front()?;
            *is_in_flight = true;
            Some(unit)
        };
        let mut offers = Vec::new();
        while offers.iter().map(Offer::size).sum::<usize>() < PART_BYTES
            && let Some(unit) = take()
        {
            let Some(loaded) = load_unit(store, &unit).await? else {
                self.request_session();
                continue;
            };
            if loaded.iter().any(|it| it.body.is_none()) {
                self.mark_gap();
            }
            offers.extend(loaded);
        }
        Ok(offers)
    }
}

/// Returns `None` if a version that the unit needs is no longer at hand.
async fn load_unit(store: &Store, unit: &Unit) -> Result<Option<Vec<Offer>>, StorageError> {
    let mut offers = Vec::new();
    for entry in unit {
        let FeedEntry { key, header, body, .. } = &**entry;
        let offer = match body {
            Some(_) => Some(Offer { key: key.clone(), header: header.clone(), body: body.clone() }),
            None => store.shared_ranges().offer(key.clone(), PART_BYTES).await?,
        };
        let Some(offer) = offer.filter(|it| may_stand_in(&it.header, header)) else {
            return Ok(None);
        };
        offers.push(offer);
    }
    Ok(Some(offers))
}

pub(super) fn revocations_tag(system: &SystemSet) -> ShortId {
    let hash = blake3::hash(&wire::encode(&system.revoked()));
    hash.as_bytes().first_chunk().copied().unwrap_or_default()
}

/// Sends the new revocations, and nothing else: the system set also has the gossip keys.
async fn send_revocations(
    stream: &mut Stream,
    system: &SystemSet,
    told: &SystemSet,
) -> Result<(), LinkError> {
    let revoked: Vec<_> =
        system.since(told).revoked().into_iter().map(|(id, at)| (id.clone(), at)).collect();
    let mut frames = revoked.chunks(REVOKED_PER_FRAME);
    while let Some(frame) = frames.next() {
        let tag = if frames.len() == 0 { revocations_tag(system) } else { ShortId::default() };
        send(stream, &HubMessage::Revoked(frame.to_vec(), tag)).await?;
    }
    Ok(())
}
