//! Asks the other hubs how far their sites have delivered their writes, and answers them.
//!
//! A hub notes a delivery after each complete session. It keeps that in memory, and only stores it
//! along with other changes of the site's status, so the other members ask for it when they need it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::deliveries::Answer;
use super::status_record::Status;
use super::{Hub, HubParts, SiteError, SiteView};
use crate::peer::{Link, Stream, StreamKind};
use crate::site::{LinkError, receive, send};
use kvs_core::model::{Prefix, SiteNumber, Timestamp};

/// How long to wait for another hub, besides a few round trips.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// The shortest time between two rounds of sessions with the members for waiting clients.
const CATCH_UP_PAUSE: Duration = Duration::from_secs(1);
const SITES_PER_FRAME: usize = 64;
/// The shortest time between two sessions that a hub asks of one site. Each connected site adds to it,
/// so that they do not swamp the hub.
const HURRY_PAUSE: Duration = Duration::from_millis(500);
const HURRY_PAUSE_PER_SITE: Duration = Duration::from_millis(2);

/// Asks a hub about the sites that may write under a prefix.
///
/// Its format is frozen.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Question {
    prefix: Prefix,
    /// If a client is waiting, the time that it is waiting for.
    until: Option<Timestamp>,
}

impl Hub {
    /// Names the other members, each with the time up to which this one has all that they had. If all
    /// have been forgotten, there is one without a name.
    pub fn synced_members(&self) -> BTreeMap<String, Option<Timestamp>> {
        let HubParts { members, peers, me, .. } = &self.0.node;
        let (now, instant) = (self.clock().now(), self.clock().instant().into_std());
        let mut by_name = BTreeMap::<_, Option<Timestamp>>::new();
        for (member, _) in members.borrow().clone().into_iter().filter(|it| it.0.name != me.name) {
            let from = peers.borrow().get(&member.id).and_then(|it| it.synced_from);
            let latest = by_name.entry(member.name).or_default();
            *latest = from.map(|at| now.minus(instant - at)).max(*latest);
        }
        if by_name.is_empty() && self.store().clocks().has_had_peer() {
            by_name.insert(String::new(), None);
        }
        by_name
    }

    /// Describes the sites that may write under `prefix`, after asking their hubs. If that can bring
    /// them up to `until`, the members and the sites that are not metered are asked for sessions.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub async fn writers(
        &self,
        prefix: &Prefix,
        until: Timestamp,
    ) -> Result<Vec<SiteView>, SiteError> {
        let question = Question { prefix: prefix.clone(), until: Some(until) };
        self.hurry(&question);
        self.ask_all(&question).await;
        let (sites, ends): (Vec<_>, Vec<_>) = {
            let directory = self.directory();
            let with_end = |site| Some((Arc::clone(site), directory.writes_until(site, prefix)?));
            directory.check_whole()?.records().filter_map(with_end).unzip()
        };
        let views = self.views(sites).await?.into_iter().zip(ends);
        // A site that has lost the prefix goes on writing until it has heard of that.
        let views = views.filter(|(view, end)| view.complete_until <= Some(*end));
        let views: Vec<_> = views.map(|(view, _)| view).collect();
        // Only sessions between members pass on the dots that a site has claimed.
        let is_on_its_way = |view: &SiteView| {
            let is_awaited = self.site_table().entry(&view.record).deliveries.awaited.is_some();
            is_awaited && view.complete_until < Some(until)
        };
        let lacks_member = self.synced_members().values().any(|at| *at < Some(until));
        if until <= self.clock().now() && (lacks_member || views.iter().any(is_on_its_way)) {
            self.request_catch_up_after(CATCH_UP_PAUSE.min(self.0.node.settings.interval));
        }
        Ok(views)
    }

    /// Brings [`SiteView::unsent`] and [`SiteView::complete_until`] up to date.
    pub async fn ask_hubs(&self) {
        self.ask_all(&Question { prefix: Prefix::all(), until: None }).await;
    }

    async fn ask_all(&self, question: &Question) {
        let links = self.0.node.links.live();
        let ask = |link| self.ask(link, question);
        // Without an answer, the times only stay older.
        join_all(links.iter().map(|it| timeout(ANSWER_WAIT + 4 * it.round_trip(), ask(&**it))))
            .await;
    }

    async fn ask(&self, link: &dyn Link, question: &Question) -> Result<(), LinkError> {
        let mut stream = link.open(StreamKind::Deliveries).await?;
        send(&mut stream, question).await?;
        loop {
            for answer in receive::<Vec<Answer>>(&mut stream).await? {
                if let Some(site) = SiteNumber::new(answer.site).and_then(|it| self.record(it)) {
                    self.site_table().entry(&site).deliveries.told = Some(answer);
                }
            }
        }
    }

    pub(super) async fn answer_hubs(&self) {
        while let Some(stream) = self.0.node.links.accept().await {
            let _ = timeout(ANSWER_WAIT, self.answer(stream)).await;
        }
    }

    async fn answer(&self, mut stream: Stream) -> Result<(), LinkError> {
        let question: Question = receive(&mut stream).await?;
        self.hurry(&question);
        let mut connections: Vec<_> = self.site_table().connections().cloned().collect();
        connections
            .retain(|it| self.directory().writes_until(&it.site, &question.prefix).is_some());
        for some in connections.chunks(SITES_PER_FRAME) {
            let answers = some.iter().filter_map(|connection| {
                let Status { unsent, delivered, .. } =
                    self.site_table().entry(&connection.site).status.clone()?;
                let site = connection.site.number().get();
                Some(Answer { site, connection: connection.id, unsent, delivered })
            });
            let answers: Vec<_> = answers.collect();
            send(&mut stream, &answers).await?;
        }
        Ok(stream.finish().await?)
    }

    /// Asks for the sessions that a client is waiting for, where they can help.
    fn hurry(&self, Question { prefix, until }: &Question) {
        let Some(until) = until.filter(|until| *until <= self.clock().now()) else { return };
        let connections: Vec<_> = self.site_table().connections().cloned().collect();
        let count = u32::try_from(connections.len()).unwrap_or(u32::MAX);
        let (now, pause) = (self.clock().instant(), HURRY_PAUSE + HURRY_PAUSE_PER_SITE * count);
        for connection in connections {
            let is_behind = |status: &Status| {
                status.error.is_none()
                    && status.delivered.as_ref().is_none_or(|it| it.until < until)
            };
            let may_write = self.directory().writes_until(&connection.site, prefix).is_some();
            let mut hurried_at = connection.hurried_at.lock();
            if !connection.hello.is_metered
                && connection.outbox.lock().is_some_and(|it| !it.has_lost_data)
                && hurried_at.is_none_or(|at| now >= at + pause)
                && may_write
                && self.site_table().entry(&connection.site).status.as_ref().is_some_and(is_behind)
            {
                *hurried_at = Some(now);
                connection.push_queue.request_session();
            }
        }
    }
}
