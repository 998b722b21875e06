//! Receives the hub's pushes and notices, and fetches the large values that the site lacks.

use std::collections::VecDeque;

use super::connection::{Connection, Requests};
use crate::lanes::Lane;
use crate::peer::Stream;
use crate::site::{LinkError, receive, send};
use kvs_core::model::Key;
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::context::Run;
use kvs_core::proto::site::{
    Difference, HeldRecord, HubMessage, HubResponse, SiteMessage, SiteRequest,
};

/// How many values are asked for at once, so that each does not cost a round trip.
const FETCHES_MAX: usize = 16;

pub(super) async fn receive_messages(
    connection: &Connection,
    stream: &mut Stream,
) -> Result<!, LinkError> {
    let site = &connection.site;
    loop {
        let message = tokio::select! {
            biased;
            message = receive(stream) => message?,
            () = connection.heartbeat_due.notified() => {
                connection.expect_answer();
                send(stream, &SiteMessage::Heartbeat).await?;
                continue;
            }
        };
        match message {
            HubMessage::Records(offers) => {
                connection.merge_pushed(offers).await?;
                send(stream, &SiteMessage::Ack).await?;
            }
            HubMessage::SessionDue => connection.update_work(|work| work.pacer.request_session()),
            HubMessage::CutOff(is_cut_off) => {
                connection.update_work(|work| work.pacer.set_hub_cut_off(is_cut_off));
            }
            HubMessage::Revoked(revoked, tag) => {
                site.store().system_set().learn_revoked(&revoked).await?;
                site.state().revocations = tag;
            }
            HubMessage::Hubs(hubs) => {
                site.state().terms.hubs = hubs;
                let terms = site.state().terms.clone();
                site.store()
                    .site()
                    .accept_terms(site.0.join_hash, terms, CausalContext::default())
                    .await?;
            }
            HubMessage::AcceptLoss => {
                site.store().site().accept_loss(connection.welcome.terms.changed_at).await?;
                connection.update_work(|work| {
                    work.accepts_loss = true;
                    work.pacer.request_session();
                });
            }
            HubMessage::Stopping => return Err(connection.drain().await),
            HubMessage::Close(reason) => return Err(reason.into()),
            HubMessage::Welcome(_)
            | HubMessage::MediumProgress(_)
            | HubMessage::Identify
            | HubMessage::DataLost => {
                return Err(LinkError::unexpected());
            }
        }
    }
}

/// Fetches the values of one lane.
pub(super) async fn run_pull(connection: &Connection, lane: Lane) -> Result<!, LinkError> {
    let mut requests = Requests::new(connection);
    let mut asked = VecDeque::new();
    // Only the first value can have been begun on an earlier connection.
    let mut progress = connection.work().downloads.incoming[lane].progress();
    loop {
        let is_ready = connection.wait_until(|work| work.downloads.lacking[lane].is_ready());
        tokio::select! {
            biased;
            () = is_ready, if asked.len() < FETCHES_MAX => {
                let Some(key) = connection.work().downloads.lacking[lane].take() else { continue };
                let held = connection.site.store().shared_ranges().offer(key.clone(), 0).await?;
                let holding = held.map(|it| HeldRecord::of(it.key, &it.header));
                asked.push_back((key.clone(), holding.clone()));
                let has = std::mem::take(&mut progress);
                requests.send(&SiteRequest::Fetch(key, holding, has)).await?;
            }
            response = requests.receive() => match response? {
                HubResponse::Chunk(chunk) => connection.work().downloads.incoming[lane].append(&chunk),
                HubResponse::Fetched(difference) => {
                    let (key, held) = asked.pop_front().ok_or_else(LinkError::unexpected)?;
                    store_fetched(connection, lane, &key, held, difference).await?;
                }
                _ => return Err(LinkError::unexpected()),
            },
        }
    }
}

async fn store_fetched(
    connection: &Connection,
    lane: Lane,
    key: &Key,
    held: Option<HeldRecord>,
    difference: Option<Box<Difference>>,
) -> Result<(), LinkError> {
    let arrived = std::mem::take(&mut connection.work().downloads.incoming[lane]);
    if let Some(mut difference) = difference {
        if let Some((header, body)) = &mut difference.held {
            *body = arrived.finish(header);
            // The value was replaced just as the hub read it. The key is queued again.
            if body.is_none() {
                connection.work().pacer.value_missed();
            }
        }
        connection.merge_fetched(*difference, held.as_slice()).await?;
    } else if let Some(HeldRecord { dot, .. }) = held {
        // The hub has the same record, which is as good as an acknowledgement.
        connection.site.store().site().mark_sent(Run(dot, dot).into()).await?;
    }
    connection.update_work(|work| {
        work.downloads.lacking[lane].finish(key);
        if work.downloads.is_idle() && std::mem::take(&mut work.owes_session) {
            work.pacer.request_session();
        }
    });
    connection.store_pushed_units().await
}
