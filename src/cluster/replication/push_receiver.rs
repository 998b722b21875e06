//! The receiving end of a push stream. An offer ends with the same merge and the same answer.

use super::connection::PeerConnection;
use super::shared::ReplicationShared;
use super::stream::{StreamError, check_values, send};
use crate::peer::Stream;
use kvs_core::model::{Dot, Header, Key, Record, Timestamp};
use kvs_core::proto::wire::{self, Push, PushAnswer, Pushed, WireRecord};
use kvs_store::MergeResult;

/// Serves a push stream. Each frame is made durable before the next is read, so a peer cannot
/// exhaust memory.
pub(super) async fn merge_pushes(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let from = connection.peer();
    let mut has_summary = false;
    while let Some(frame) = stream.receive().await? {
        match wire::decode(&frame)? {
            Push::Records { now, records } => {
                let count = records.len() as u64;
                let merged = merge_frame(shared, now, records).await;
                send(stream, &answer_push(shared, connection, count, merged)?).await?;
            }
            Push::Summary(summary) => {
                shared.statuses.on_summary(from.id, summary);
                if !has_summary {
                    has_summary = true;
                    connection.pacer().first_summary_arrived();
                    shared.connections_changed.notify_one();
                    connection.schedule_changed.notify_one();
                }
                // One complete session with a serving peer ends the initial sync.
                if shared.is_syncing() && !summary.syncing {
                    shared.request_session(from.id);
                }
            }
            Push::Heartbeat | Push::Reserved3 => {}
        }
    }
    Ok(())
}

async fn merge_frame(
    shared: &ReplicationShared,
    now: Timestamp,
    records: Vec<Pushed>,
) -> Result<MergeResult, StreamError> {
    let replaced: Vec<Dot> = records.iter().filter_map(|record| record.replaced).collect();
    let mut whole = Vec::new();
    let mut headers = Vec::new();
    for Pushed { key, header, body, .. } in records {
        match body {
            Some(body) => whole.push(WireRecord { key, header, body }),
            None => headers.push((key, header)),
        }
    }
    let whole = check_values(&shared.store, whole).await?;
    merge_pushed(shared, now, whole, headers, replaced).await
}

/// Merges what a peer has pushed or offered.
pub(super) async fn merge_pushed(
    shared: &ReplicationShared,
    now: Timestamp,
    records: Vec<(Key, Record)>,
    headers: Vec<(Key, Header)>,
    replaced: Vec<Dot>,
) -> Result<MergeResult, StreamError> {
    check_pushed(shared, now, &records, &headers)?;
    Ok(shared.store.sessions().apply_pushed(records, headers, replaced).await?)
}

/// Fails if the peer's clock, which shows `now`, or one of its timestamps is wrong.
pub(super) fn check_pushed(
    shared: &ReplicationShared,
    now: Timestamp,
    records: &[(Key, Record)],
    headers: &[(Key, Header)],
) -> Result<(), StreamError> {
    if !shared.store.clocks().accepts_push(now) {
        return Err(StreamError::Clocks);
    }
    let whole = records.iter().map(|(_, record)| &record.header);
    shared.check_timestamps(whole.chain(headers.iter().map(|(_, header)| header)))
}

/// Returns the answer to a push or an offer of `count` records. A session fetches those that were
/// not merged.
pub(super) fn answer_push(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    count: u64,
    merged: Result<MergeResult, StreamError>,
) -> Result<PushAnswer, StreamError> {
    shared.metrics.push_records.get_or_create(&[("direction", "received")]).inc_by(count);
    match merged {
        Ok(applied) if applied.is_complete() => return Ok(PushAnswer::Durable),
        Ok(_) => connection.request_session(),
        Err(StreamError::Clocks) => {
            shared.metrics.pushes_untaken.inc_by(count);
            connection.request_session();
        }
        Err(StreamError::Write(_)) if shared.store.disk().merge_pause_reason().is_some() => {
            // A session will deliver these once there is disk space.
            shared.metrics.merges_paused.inc_by(count);
        }
        Err(error) => return Err(error),
    }
    Ok(PushAnswer::NotStored)
}
