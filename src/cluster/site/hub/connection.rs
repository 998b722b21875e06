//! A site's connection, from its hello until the hub closes it.

use std::mem::DropGuard;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::push_queue::PushQueue;
use super::site_table::SiteConnection;
use super::status_record::NEWER_TERMS;
use super::{Forwarded, Hub, requests};
use crate::peer::{Closed, Link, SitePeer, Stream, StreamKind};
use crate::site::{LinkError, clock_skew_reason, receive, send, shutdown_reason};
use kvs_core::model::member::SOFTWARE_BYTES_MAX;
use kvs_core::model::{HubAddress, Share, SiteRecord, Timestamp};
use kvs_core::proto::release::{PROTOCOLS, UPGRADE_ADVICE};
use kvs_core::proto::site::{CloseReason, Hello, HubMessage, Release, Terms, Welcome};

const HELLO_WAIT: Duration = Duration::from_secs(20);
/// The shortest time between two welcomes of one site.
const WELCOME_PAUSE: Duration = Duration::from_millis(200);
/// How long the connection stays open to deliver the close reason. Nothing is served meanwhile.
const CLOSE_WAIT: Duration = Duration::from_secs(3);
/// The shortest time between two requests that one site forwards.
const FORWARD_PAUSE: Duration = Duration::from_millis(1);
/// The streams of requests that a site needs.
const STREAMS_MAX: usize = 10;

type SiteLink = Arc<dyn Link<SitePeer>>;

/// Unregisters a connection however its task ends.
struct Registration<'a>(&'a Hub, Arc<SiteConnection>);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let Self(hub, connection) = self;
        connection.ended.cancel();
        // The site may have been heard since the last tick.
        let silence = connection.silence.lock().tick(Duration::ZERO, connection.link.received());
        let heard_at = hub.clock().now().minus(silence);
        if hub.site_table().remove(connection) {
            hub.change_status(&connection.site, |status| {
                status.on_disconnect(connection.id, heard_at);
            });
        }
    }
}

pub(super) async fn run(hub: Hub, link: SiteLink) {
    let _closing = DropGuard::new(link.clone(), |link| link.close(Closed::Lost));
    let Ok((site, changed_at)) = hub.directory().authenticate(link.peer().key) else { return };
    let greeting = CancellationToken::new();
    std::mem::replace(&mut hub.site_table().entry(&site).greeting, greeting.clone()).cancel();
    let greet = timeout(HELLO_WAIT, async {
        hub.load_status(&site).await;
        let Ok((StreamKind::System, mut stream)) = link.accept().await else { return None };
        Some((hub.handshake(&link, &mut stream, &site, changed_at).await, stream))
    });
    let Some(Ok(Some((greeted, mut stream)))) = greeting.run_until_cancelled(greet).await else {
        return;
    };
    let mut hubs = hub.hubs_for(&site);
    let Err(error) = match greeted {
        Ok(registration) => serve(&hub, &registration.1, &mut stream, &mut hubs, changed_at).await,
        Err(error) => Err(error),
    };
    tracing::debug!(site = site.name, %error, "a site's connection ended");
    let Some(reason) = hub.close_reason(&site, error) else { return };
    // Closing would discard the close reason, so the site is left to do that.
    let part = timeout(CLOSE_WAIT, async {
        // A member may leave as soon as its successor has joined, and the site may know no other.
        let new_hubs = hub.hubs_for(&site);
        if new_hubs != hubs && hub.directory().is_current(&site) {
            let _ = send(&mut stream, &HubMessage::Hubs(new_hubs)).await;
        }
        if send(&mut stream, &HubMessage::Close(reason)).await.is_ok() {
            while link.accept().await.is_ok() {
                tokio::time::sleep(WELCOME_PAUSE).await;
            }
        }
    });
    // The site's next connection cuts this short, so that it cannot pile them up.
    let next = hub.site_table().entry(&site).greeting.clone();
    next.run_until_cancelled(part).await;
}

async fn serve(
    hub: &Hub,
    connection: &Arc<SiteConnection>,
    stream: &mut Stream,
    hubs: &mut Vec<HubAddress>,
    changed_at: Timestamp,
) -> Result<!, LinkError> {
    let SiteConnection { site, hello, push_queue, site_clock, .. } = &**connection;
    let me = &hub.0.node.me;
    let store = hub.store();
    // The site will refuse earlier terms, so their timestamp must never be corrected.
    store.hub().finalize_timestamps(changed_at, connection.site_clock()).await?;
    let welcome = Welcome {
        protocol: connection.protocol,
        name: me.name.clone(),
        id: me.id,
        now: hub.clock().now(),
        terms: Terms {
            scope: site.scope.clone(),
            hubs: hubs.clone(),
            authorities: connection.authorities.clone(),
            changed_at,
        },
        seen: connection.seen_runs(hub),
        progress: hub.site_table().entry(site).incoming.large.progress(),
    };
    let medium_progress = hub.site_table().entry(site).incoming.medium.progress();
    push_queue.announce_state(hub.is_cut_off(), &store.system_set().current());
    let tell = async {
        if medium_progress.offset > 0 {
            send(stream, &HubMessage::MediumProgress(medium_progress)).await?;
        }
        send(stream, &HubMessage::Welcome(welcome)).await?;
        if site.loss_accepted_at.is_some() {
            send(stream, &HubMessage::AcceptLoss).await?;
        }
        push_queue.run_sender(store, hub.clock(), stream, site_clock, hubs, hello.revocations).await
    };
    tokio::select! {
        biased;
        () = connection.ended.cancelled() => Err(connection.ending.lock().take().unwrap_or(LinkError::Closed)),
        failed = tell => failed,
        failed = accept_streams(hub, connection) => failed,
    }
}

async fn accept_streams(hub: &Hub, connection: &Arc<SiteConnection>) -> Result<!, LinkError> {
    let mut streams = FuturesUnordered::new();
    loop {
        let (kind, stream) = tokio::select! {
            biased;
            Some(failed) = streams.next() => return failed,
            accepted = connection.link.accept() => accepted.map_err(|_| LinkError::Closed)?,
        };
        match kind {
            StreamKind::Session if streams.len() < STREAMS_MAX => {
                streams.push(requests::serve(hub, connection, stream));
            }
            StreamKind::Forward => {
                let site = connection.site.clone();
                let address = connection.link.peer().address;
                let forwarded =
                    Forwarded { site, address, stream, ended: connection.ended.clone() };
                // This only fails during shutdown.
                let _ = hub.0.node.forwarded.send(forwarded).await;
                tokio::time::sleep(FORWARD_PAUSE).await;
            }
            _ => return Err(LinkError::unexpected()),
        }
    }
}

impl Hub {
    /// Reads the hello, and lets the site in.
    async fn handshake(
        &self,
        link: &SiteLink,
        stream: &mut Stream,
        site: &Arc<SiteRecord>,
        changed_at: Timestamp,
    ) -> Result<Registration<'_>, LinkError> {
        let Release { protocols, software } = receive(stream).await?;
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || ".-+".contains(*c);
        let software: String = software.chars().filter(is_plain).take(SOFTWARE_BYTES_MAX).collect();
        let Some(protocol) = PROTOCOLS.shared_with(protocols) else {
            let why = format!(
                "the site's version ({software}) speaks {protocols}, and the hub's ({}) \
                 speaks {PROTOCOLS}; {UPGRADE_ADVICE}",
                self.0.node.me.software
            );
            self.record_error(site, &why);
            return Err(CloseReason::Refused(why).into());
        };
        let hello: Hello = receive(stream).await?;
        let site_clock = (self.agree_on_time(hello.now)?, self.clock().instant());
        self.check_admitted(site).await?;
        self.check_should_serve(site, &hello, changed_at)?;
        if hello.terms_changed_at == Timestamp::ZERO {
            self.check_first_start(site, stream).await?;
        }
        let next_welcome = self.site_table().entry(site).next_welcome;
        if let Some(at) = next_welcome {
            sleep_until(at).await;
        }
        let connection = SiteConnection {
            id: u64::from_le_bytes(self.clock().random()),
            link: link.clone(),
            site: site.clone(),
            share: Arc::new(Share::new(site.id, site.scope.clone())),
            site_clock: Mutex::new(site_clock),
            protocol,
            hello,
            first_request_at: OnceLock::new(),
            before_session: Mutex::new(self.clock().instant()),
            outbox: Mutex::default(),
            hurried_at: Mutex::default(),
            authorities: self.authorities(),
            push_queue: PushQueue::default(),
            silence: Mutex::default(),
            busy: tokio::sync::Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            ended: CancellationToken::new(),
            ending: Mutex::default(),
        };
        Ok(self.register(Arc::new(connection), software)?)
    }

    /// Returns the time that a site will go by, whose machine's clock shows `theirs`.
    fn agree_on_time(&self, theirs: Timestamp) -> Result<Timestamp, CloseReason> {
        let now = self.clock().now();
        if self.store().clocks().is_time_source_for(theirs) {
            return Ok(now);
        }
        if self.check_clock(theirs).is_ok() {
            return Ok(theirs);
        }
        let way = if theirs > now { "ahead of" } else { "behind" };
        // An exact figure would differ at each attempt, and so be written and logged each time.
        let minutes = ((theirs.distance(now).as_secs() + 30) / 60).max(1);
        Err(CloseReason::WrongClock(format!(
            "the site's clock is about {minutes} min {way} the hub's, and no other member has \
             confirmed the hub's; start another member, or correct the wrong clock (check NTP)"
        )))
    }

    /// Fails unless the site's clock, which shows `theirs`, agrees with this member's.
    pub(super) fn check_clock(&self, theirs: Timestamp) -> Result<(), CloseReason> {
        let agrees = theirs.distance(self.clock().now()) <= self.0.node.settings.clock_drift_max;
        if agrees { Ok(()) } else { Err(clock_skew_reason()) }
    }

    /// Fails if the site knows better than this member, or has a hub that is no worse.
    fn check_should_serve(
        &self,
        site: &Arc<SiteRecord>,
        hello: &Hello,
        changed_at: Timestamp,
    ) -> Result<(), CloseReason> {
        if hello.has_hub
            && (self.is_cut_off() || self.site_table().entry(site).connection.is_some())
        {
            return Err(CloseReason::Refused("it is no better than the current hub".to_owned()));
        }
        // No new change could overtake one that a fast clock has timestamped before a restore.
        let fastest = self.clock().now().plus(self.0.node.settings.clock_drift_max);
        let latest = fastest.max(self.store().clocks().high_water());
        if hello.terms_changed_at > changed_at && hello.terms_changed_at <= latest {
            self.request_catch_up();
            self.record_error(site, NEWER_TERMS);
            return Err(CloseReason::Refused(NEWER_TERMS.to_owned()));
        }
        Ok(())
    }

    fn register(
        &self,
        connection: Arc<SiteConnection>,
        software: String,
    ) -> Result<Registration<'_>, CloseReason> {
        let SiteConnection { site, hello, .. } = &*connection;
        // Holding this lock keeps a removal from slipping in between the check and the entry.
        let directory = self.directory();
        if !directory.is_current(site) {
            return Err(CloseReason::Changed);
        }
        let mut site_table = self.site_table();
        if site_table.is_closed {
            return Err(shutdown_reason());
        }
        let old = site_table.insert(&connection);
        let entry = site_table.entry(site);
        entry.next_welcome = Some(self.clock().instant() + WELCOME_PAUSE);
        // A restart pushes out the old process too, but only a second machine comes back.
        let is_cloned = entry.displaced.take_if(|process| *process == hello.process).is_some();
        match old {
            Some(old) if old.hello.process == hello.process => old.close_with(LinkError::Closed),
            Some(old) => {
                entry.displaced = Some(old.hello.process);
                old.close_with(CloseReason::Replaced.into());
            }
            None => {}
        }
        drop((site_table, directory));
        self.record_arrival(&connection, software, is_cloned);
        Ok(Registration(self, connection))
    }

    /// Tells the operator why a connection ends, if that matters. Returns what to tell the site.
    fn close_reason(&self, site: &Arc<SiteRecord>, error: LinkError) -> Option<CloseReason> {
        match error {
            LinkError::Peer(_) | LinkError::Closed | LinkError::Silent => None,
            LinkError::ClosedByHub(reason) => {
                if let CloseReason::WrongClock(why) = &reason {
                    self.record_error(site, why);
                }
                Some(reason)
            }
            LinkError::Malformed(_) => {
                self.0.node.metrics.peer_refused.get_or_create(&[("reason", "malformed")]).inc();
                let why = "the site has broken the protocol; if it may be stolen, remove it";
                self.record_error(site, why);
                Some(CloseReason::Refused(why.to_owned()))
            }
            // The error itself may name a key that the site must not know.
            LinkError::Write(_) => Some(CloseReason::Refused(
                "it has a problem with its storage or its clock".to_owned(),
            )),
        }
    }
}
