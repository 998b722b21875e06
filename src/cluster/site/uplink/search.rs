//! Finds a hub that accepts the site, and fails over to a better hub when necessary.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Site;
use super::connection::{Connection, HubLink};
use crate::lanes::PerLane;
use crate::pacing::Backoff;
use crate::peer::{Closed, PeerError, Stream, StreamKind, printable};
use crate::site::{LinkError, receive, send};
use kvs_core::model::{HubAddress, Timestamp};
use kvs_core::proto::release::PROTOCOLS;
use kvs_core::proto::site::{
    CloseReason, DataDirectory, Hello, HubMessage, Progress, Release, Welcome,
};

/// How long a welcome may take, besides a few round trips.
const WELCOME_WAIT: Duration = Duration::from_secs(4);
/// The shortest time between two dials.
const DIAL_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a refusal, which doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The longest pause on a metered link, or while two machines push each other out.
const LONG_PAUSE_MAX: Duration = Duration::from_secs(300);
/// The longest pause between the searches for a better hub than one that works.
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a site avoids a hub that could not get a request decided. If no hub can, the site tries
/// each at most this often.
const QUORUM_PAUSE: Duration = Duration::from_secs(60);

/// A connection, and the hub's greeting if it has sent one yet.
pub(super) type Found = (HubLink, Option<Greeting>);

/// What a hub has sent in answer to a hello.
pub(super) struct Greeting {
    /// The first stream.
    pub stream: Stream,
    pub welcome: Welcome,
    /// What the hub has of the values that the site was sending.
    pub uploaded: PerLane<Progress>,
    /// When the site sent the last message that the welcome answers.
    pub hello_at: Instant,
}

/// A hub that is left alone for a while.
struct Refusal {
    backoff: Backoff,
    until: Instant,
    why: String,
    is_about_clock: bool,
}

pub(super) struct Search<'a> {
    site: &'a Site,
    refusals: Mutex<BTreeMap<HubAddress, Refusal>>,
    probe_backoff: Mutex<Backoff>,
    /// When each hub last failed to get a request decided.
    without_quorum: Mutex<BTreeMap<HubAddress, Instant>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(site: &'a Site) -> Self {
        Self {
            site,
            refusals: Mutex::default(),
            probe_backoff: Mutex::default(),
            without_quorum: Mutex::default(),
        }
    }

    /// Dials until a hub welcomes the site, beginning with one that was `found` already.
    pub(super) async fn connect(&self, mut found: Option<Found>) -> (HubLink, Greeting) {
        loop {
            let link = match found.take() {
                Some((link, Some(greeting))) => return (link, greeting),
                Some((link, None)) => link,
                None => self.dial_any().await,
            };
            match self.handshake(&link, false).await {
                Ok(greeting) => return (link, greeting),
                Err(error) => self.on_refused(&link.peer().address, &error),
            }
        }
    }

    /// Waits until the `current` connection is worth leaving, and another has been made.
    pub(super) async fn await_better_hub(&self, current: &Connection) -> Found {
        loop {
            tokio::select! {
                biased;
                () = current.wait_until(|work| work.pacer.is_silent()) => {}
                found = self.probe_other_hubs(current) => return found,
            }
            // A hub that keeps crashing may be back already, and would win the dial.
            if !current.forwards.is_empty() {
                self.note_missed_quorum(&current.link.peer().address);
            }
            // The old connection stays meanwhile, since it often recovers on a lossy link.
            tokio::select! {
                biased;
                () = current.wait_until(|work| !work.pacer.is_silent()) => {
                    self.site.set_error(None);
                }
                link = self.dial_any() => return (link, None),
            }
        }
    }

    /// Looks for a hub that is not behind, and for a way without a WebSocket.
    async fn probe_other_hubs(&self, current: &Connection) -> Found {
        let address = &current.link.peer().address;
        loop {
            if !address.is_url() {
                current
                    .wait_until(|work| work.pacer.is_hub_behind() || work.pacer.was_complete())
                    .await;
                if !current.work().pacer.is_hub_behind() {
                    *self.probe_backoff.lock() = Backoff::default();
                }
                current.wait_until(|work| work.pacer.is_hub_behind()).await;
            }
            let pause = self.probe_backoff.lock().next(PAUSE_MIN, self.pause_max(PROBE_PAUSE_MAX));
            sleep(pause).await;
            let mut hubs = self.dialable_hubs();
            hubs.retain(|hub| hub != address);
            if !current.work().pacer.is_hub_behind() {
                hubs.retain(|hub| address.is_url() && !hub.is_url());
                match self.dial(&hubs).await {
                    Some(Ok(link)) => return (link, None),
                    _ => continue,
                }
            }
            if current.work().pacer.has_missed_quorum() {
                self.note_missed_quorum(address);
                hubs.retain(|hub| !self.has_missed_quorum(hub));
            }
            while let Some(Ok(link)) = self.dial(&hubs).await {
                match self.handshake(&link, true).await {
                    Ok(welcomed) => return (link, Some(welcomed)),
                    Err(_) => hubs.retain(|hub| *hub != link.peer().address),
                }
            }
        }
    }

    fn note_missed_quorum(&self, hub: &HubAddress) {
        let (now, mut hubs) = (self.site.clock().instant(), self.without_quorum.lock());
        hubs.retain(|_, at| now - *at < QUORUM_PAUSE);
        hubs.insert(hub.clone(), now);
    }

    fn has_missed_quorum(&self, hub: &HubAddress) -> bool {
        let now = self.site.clock().instant();
        self.without_quorum.lock().get(hub).is_some_and(|at| now - *at < QUORUM_PAUSE)
    }

    fn pause_max(&self, usual: Duration) -> Duration {
        if self.site.settings().metered { LONG_PAUSE_MAX } else { usual }
    }

    /// The hubs that may be dialed now, in order of preference. Those in the join string stay as the
    /// last resort, so that a mistyped `--hub` cannot strand the site.
    fn dialable_hubs(&self) -> Vec<HubAddress> {
        let mut hubs = self.site.state().terms.hubs.clone();
        for hub in &self.site.0.node.join.hubs {
            if !hubs.contains(hub) {
                hubs.push(hub.clone());
            }
        }
        hubs.sort_by_cached_key(|hub| self.has_missed_quorum(hub));
        let now = self.site.clock().instant();
        let mut refusals = self.refusals.lock();
        refusals.retain(|hub, _| hubs.contains(hub));
        hubs.retain(|hub| refusals.get(hub).is_none_or(|refusal| refusal.until <= now));
        hubs
    }

    async fn dial(&self, hubs: &[HubAddress]) -> Option<Result<HubLink, PeerError>> {
        if hubs.is_empty() {
            return None;
        }
        let authorities = self.site.state().terms.authorities.clone();
        Some(self.site.0.node.dialer.dial(hubs, &authorities).await)
    }

    async fn dial_any(&self) -> HubLink {
        let mut backoff = Backoff::default();
        loop {
            let hubs = self.dialable_hubs();
            let began = self.site.clock().instant();
            match self.dial(&hubs).await {
                Some(Ok(link)) => return link,
                Some(Err(error)) => {
                    self.refusals.lock().retain(|hub, _| !hubs.contains(hub));
                    self.report_errors(Some(error.to_string()));
                    if matches!(error, PeerError::Rejected(_)) {
                        sleep(backoff.next(PAUSE_MIN, self.pause_max(PAUSE_MAX))).await;
                    }
                }
                None => {}
            }
            sleep_until(began + DIAL_PAUSE).await;
        }
    }

    async fn handshake(&self, link: &HubLink, has_hub: bool) -> Result<Greeting, LinkError> {
        let site = self.site;
        let release = Release { protocols: PROTOCOLS, software: site.0.node.software.clone() };
        let terms_changed_at = site.state().terms.changed_at;
        let hello = Hello {
            now: site.clock().machine_time(),
            process: site.0.process,
            terms_changed_at,
            revocations: site.state().revocations,
            is_metered: site.settings().metered,
            has_hub,
        };
        let mut hello_at = site.clock().instant();
        let greet = timeout(WELCOME_WAIT + 6 * link.round_trip(), async {
            let mut stream = link.open(StreamKind::System).await?;
            send(&mut stream, &release).await?;
            send(&mut stream, &hello).await?;
            let mut message = receive(&mut stream).await?;
            if message == HubMessage::Identify {
                let directory = DataDirectory {
                    created_at: site.store().identity().joined_at,
                    has_lost_data: site.store().blocking(|it| it.site().has_lost_data()).await?,
                    has_been_served: site
                        .store()
                        .blocking(|it| it.site().has_been_served())
                        .await?,
                };
                hello_at = site.clock().instant();
                send(&mut stream, &directory).await?;
                message = receive(&mut stream).await?;
            }
            if message == HubMessage::DataLost {
                site.store().site().note_lost_data().await?;
                message = receive(&mut stream).await?;
            }
            let (medium, message) = match message {
                HubMessage::MediumProgress(progress) => (progress, receive(&mut stream).await?),
                message => (Progress::default(), message),
            };
            match message {
                HubMessage::Welcome(welcome)
                    if link.peer().validity.contains(&self.validation_time(&welcome)) =>
                {
                    let uploaded = PerLane { medium, large: welcome.progress };
                    Ok(Greeting { stream, welcome, uploaded, hello_at })
                }
                HubMessage::Welcome(_) => {
                    let why = "its certificate has expired; renew it with `kvs cert node NAME`";
                    Err(CloseReason::Refused(why.to_owned()).into())
                }
                HubMessage::Close(reason) => Err(reason.into()),
                _ => Err(LinkError::unexpected()),
            }
        });
        greet.await.unwrap_or(Err(LinkError::Silent)).inspect_err(|_| link.close(Closed::Lost))
    }

    /// The time at which to check a hub's certificate. A thief with an expired one would name an
    /// earlier time, so the hub's word alone cannot take the site back before its own data.
    fn validation_time(&self, welcome: &Welcome) -> Timestamp {
        let site = self.site;
        if site.clock().now().distance(welcome.now) <= site.settings().clock_drift_max {
            return welcome.now;
        }
        welcome.now.max(site.store().clocks().high_water())
    }

    /// Takes note of why a connection has ended.
    pub(super) fn on_closed(&self, connection: &Connection, error: &LinkError) {
        let hub = &connection.link.peer().address;
        if connection.work().pacer.was_complete()
            && !matches!(error, LinkError::ClosedByHub(CloseReason::Replaced))
        {
            self.refusals.lock().clear();
        }
        match error {
            LinkError::Peer(PeerError::Unreachable(_))
            | LinkError::Closed
            | LinkError::Silent
            | LinkError::ClosedByHub(CloseReason::Changed) => {
                tracing::info!("disconnected from the hub at {hub}: {error}");
            }
            _ => self.on_refused(hub, error),
        }
    }

    fn on_refused(&self, hub: &HubAddress, error: &LinkError) {
        let pause_max = match error {
            LinkError::ClosedByHub(CloseReason::Replaced) => LONG_PAUSE_MAX,
            // A contact that was too brief must not make the site miss the next one.
            LinkError::Silent => PAUSE_MIN,
            _ => self.pause_max(PAUSE_MAX),
        };
        let mut refusals = self.refusals.lock();
        let mut backoff = refusals.get(hub).map_or_default(|it| it.backoff);
        let pause = backoff.next(PAUSE_MIN, pause_max);
        let refusal = Refusal {
            backoff,
            until: self.site.clock().instant() + pause,
            why: printable(&error.to_string()),
            is_about_clock: matches!(error, LinkError::ClosedByHub(CloseReason::WrongClock(_))),
        };
        refusals.insert(hub.clone(), refusal);
        drop(refusals);
        self.report_errors(None);
    }

    /// Shows every refusal, and why the other hubs were not reached.
    fn report_errors(&self, unreached: Option<String>) {
        let refusals = self.refusals.lock();
        let mut by_reason = BTreeMap::<_, Vec<_>>::new();
        for (hub, refusal) in &*refusals {
            by_reason.entry(&refusal.why).or_default().push(hub.as_str());
        }
        let reasons = by_reason.iter().map(|(why, hubs)| format!("{}: {why}", hubs.join(", ")));
        let reasons: Vec<_> = reasons.chain(unreached).collect();
        self.site.state().uplink.has_wrong_clock = refusals.values().any(|it| it.is_about_clock);
        self.site.set_error(Some(format!("no hub: {}", reasons.join("; "))));
    }
}
