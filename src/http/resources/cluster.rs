//! Node and cluster status: `/cluster`, `/health/*` and `/metrics`.
//!
//! These use the latest reports from gossip and replication and never contact another node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::ACCEPT;
use axum::response::Response;
use jiff::SignedDuration;

use super::operation::{Endpoint, READ_ERRORS, Reply, endpoint, field};
use crate::api::{self, AuditHead, Cluster, Health, Node, Unready};
use crate::http::access::{Grant, Right};
use crate::http::answer;
use crate::http::answer::code::Code;
use crate::http::answer::error::Error;
use crate::http::state::{App, State};
use crate::model::member::{PeerStatus, Reach};
use crate::model::{Member, MemberState, NodeId, Timestamp};
use crate::store::backup;
use crate::store::{NodeMode, Obstacle, REPAIR_ADVICE, StorageRoom, Store};
use crate::telemetry::{NodeFigures, PeerFigures};

const PLAIN: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(crate) static CLUSTER: Endpoint = Endpoint {
    summary: "Returns this node's view of the cluster.",
    answers: &[Reply::json::<Cluster>("The status of this node and all members.")],
    example: r#"{"cluster_id":null,"node":{"id":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "name":"n1","state":"alive","since":"2023-11-14T22:00:00.000000Z",
        "joined_at":"2023-11-01T00:00:00.000000Z",
        "gossip":"127.0.0.1:7946","peer":"127.0.0.1:7947","http":"127.0.0.1:8080",
        "software":"kvs 0.1.0",
        "fingerprint":"0000000000000000000000000000000000000000000000000000000000000000",
        "fingerprint_at":"2023-11-14T22:13:20.000001Z","unseen":0,"last_sync_at":null,
        "clock_skew_ms":null,"syncing":false,
        "seeds":[],"certificates":[],"mode":"normal",
        "storage":{"writable":true,"free_bytes":null,"used_bytes":null}},"members":[{
        "id":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f","name":"n1","state":"alive",
        "since":"2023-11-14T22:00:00.000000Z",
        "joined_at":"2023-11-01T00:00:00.000000Z","gossip":"127.0.0.1:7946",
        "peer":"127.0.0.1:7947","http":"127.0.0.1:8080","software":"kvs 0.1.0",
        "fingerprint":"0000000000000000000000000000000000000000000000000000000000000000",
        "fingerprint_at":"2023-11-14T22:13:20.000001Z","unseen":0,"last_sync_at":null,
        "clock_skew_ms":null}],
        "fingerprint":"0000000000000000000000000000000000000000000000000000000000000000",
        "keys":1,"tombstones":0,"converged":true,"unreplicated":1}"#,
    ..endpoint("cluster", Right::Token, |app, request| Box::pin(cluster(app, request)))
};

async fn cluster(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let mut cluster = status(&app.state).await;
    let grant = Grant::of(request.extensions());
    if !grant.reads_metrics() {
        cluster.node.storage.free_bytes = None;
        cluster.node.storage.used_bytes = None;
    }
    let head = app.state.store.audit_head().filter(|_| grant.is_admin());
    cluster.node.audit = head.map(|head| AuditHead { n: head.n, hash: head.hex() });
    answer::json(&cluster)
}

/// Takes the snapshot that both `/cluster` and `/metrics` report.
async fn status(state: &State) -> Cluster {
    let State { store, me, clock, .. } = state;
    let room = store.blocking(Store::room).await;
    let members = all_members(&state.members.borrow(), me);
    let peers = state.peers.borrow().clone();
    let (fingerprint, counts, now) = (store.fingerprint(), store.counts(), clock.now());
    let describe = |member: &Member, member_state| {
        if member.id == me.id {
            return api::Member {
                fingerprint: Some(hex(&fingerprint)),
                fingerprint_at: Some(now.rfc3339()),
                unseen: Some(0),
                ..member_body(me, MemberState::Alive, me.started_at, None)
            };
        }
        let since = state.since.borrow().get(&member.id).copied().unwrap_or(now);
        let body = member_body(member, member_state, since, peers.get(&member.id));
        let reach = peers.get(&member.id).map(|status| status.reach);
        let via = members.iter().find(|(other, _)| reach == Some(Reach::Via(other.id)));
        let via = via.map(|(neighbour, _)| neighbour.name.clone());
        api::Member { unseen: store.unseen(member.id), via, ..body }
    };
    let others: Vec<_> = members.iter().filter(|(member, _)| member.id != me.id).cloned().collect();
    Cluster {
        cluster_id: state.cluster_id,
        node: node_body(state, describe(me, MemberState::Alive), room),
        members: members.iter().map(|(member, state)| describe(member, *state)).collect(),
        fingerprint: hex(&fingerprint),
        keys: counts.keys,
        tombstones: counts.tombstones,
        converged: converged(&others, &peers, fingerprint),
        unreplicated: store.unreplicated(others.iter().map(|(member, _)| member.id)),
    }
}

/// Returns the members sorted by name, adding this node if gossip does not list it yet.
fn all_members(known: &[(Member, MemberState)], me: &Member) -> Vec<(Member, MemberState)> {
    let mut members = known.to_vec();
    if !members.iter().any(|(member, _)| member.id == me.id) {
        members.push((me.clone(), MemberState::Alive));
    }
    members.sort_by(|(a, _), (b, _)| (&a.name, a.id).cmp(&(&b.name, b.id)));
    members
}

/// Returns whether every alive member in `others` last reported `fingerprint`, or `None` if none
/// differs but one is not connected. Members that are reached through a neighbour don't report.
fn converged(
    others: &[(Member, MemberState)],
    peers: &BTreeMap<NodeId, PeerStatus>,
    fingerprint: [u8; 32],
) -> Option<bool> {
    let mut converged = Some(true);
    for (member, _) in others.iter().filter(|(_, state)| *state == MemberState::Alive) {
        match peers.get(&member.id).map(|status| (status.reach, status.report)) {
            Some((Reach::Via(_), _)) => {}
            Some((_, Some(last))) if last.report.fingerprint != fingerprint => return Some(false),
            Some((Reach::Reached, Some(_))) => {}
            _ => converged = None,
        }
    }
    converged
}

fn node_body(state: &State, member: api::Member, storage: StorageRoom) -> Node {
    let State { waits_for, seeds, gossip_key, certificates, .. } = state;
    let mut seeds = seeds.borrow().clone();
    // Seeds are contacted rarely, so the member list is the first to show that one is gone.
    for seed in seeds.iter_mut().filter(|seed| seed.error.is_none()) {
        let members = state.members.borrow();
        let at_seed = members.iter().filter(|(member, _)| seed.addresses.contains(&member.gossip));
        let is_gone = at_seed.map(|(_, state)| state.is_up()).max() == Some(false);
        seed.error = is_gone.then(|| "no answer".to_owned());
    }
    let syncing = *state.syncing.borrow();
    let clock_error = state.store.clock_error();
    // A wrong clock says nothing about the timestamps.
    let high_ahead = state.store.high_ahead().filter(|_| clock_error.is_none());
    Node {
        member,
        syncing,
        waits_for: if syncing { waits_for.borrow().clone() } else { String::new() },
        clock_error,
        high_ahead_ms: high_ahead.and_then(|ahead| u64::try_from(ahead.as_millis()).ok()),
        seeds,
        gossip_key: gossip_key.borrow().clone(),
        certificates: certificates.iter().map(|life| life.borrow().clone()).collect(),
        mode: state.store.mode(),
        storage,
        audit: None,
    }
}

fn member_body(
    member: &Member,
    state: MemberState,
    since: Timestamp,
    peer: Option<&PeerStatus>,
) -> api::Member {
    let report = peer.and_then(|peer| peer.report);
    let silence = match state {
        MemberState::Alive | MemberState::Stopped => None,
        MemberState::Suspect => Some("no recent response".to_owned()),
        MemberState::Down => Some("not responding".to_owned()),
    };
    api::Member {
        id: member.id.uuid(),
        name: member.name.clone(),
        state,
        since: since.rfc3339(),
        joined_at: member.joined_at.rfc3339(),
        gossip: member.gossip.to_string(),
        peer: member.peer.to_string(),
        http: member.http.to_string(),
        software: member.software.clone(),
        fingerprint: report.map(|held| hex(&held.report.fingerprint)),
        fingerprint_at: report.map(|held| held.at.rfc3339()),
        unseen: None,
        last_sync_at: peer.and_then(|peer| peer.last_sync_at).map(Timestamp::rfc3339),
        clock_skew_ms: peer.and_then(|peer| peer.clock_skew_ms),
        connected: peer.is_some_and(|peer| peer.reach == Reach::Reached),
        via: None,
        error: peer.and_then(|peer| peer.error.clone()).or(silence),
    }
}

fn hex(fingerprint: &[u8; 32]) -> String {
    blake3::Hash::from_bytes(*fingerprint).to_hex().to_string()
}

pub(crate) static LIVE: Endpoint = Endpoint {
    summary: "Checks that the process is running.",
    ignores_query: true,
    answers: &[Reply::json::<Health>("The process is running.")],
    example: r#"{"status":"live"}"#,
    ..endpoint("health_live", Right::Open, |_, _| {
        Box::pin(async { healthy("live", None, NodeMode::Normal) })
    })
};

pub(crate) static READY: Endpoint = Endpoint {
    summary: "Checks that this node can serve reads and writes.",
    ignores_query: true,
    answers: &[Reply::json::<Health>("The node is ready, though it may be in `read_only` mode.")],
    errors: &[READ_ERRORS],
    example: r#"{"status":"ready"}"#,
    ..endpoint("health_ready", Right::Open, |app, _| Box::pin(async { ready(app) }))
};

pub(crate) static READABLE: Endpoint = Endpoint {
    summary: "Checks that this node can serve reads, even if it cannot accept writes.",
    ignores_query: true,
    answers: &[Reply::json::<Health>("Reads work. If writes do not, `unready` explains why.")],
    errors: &[READ_ERRORS],
    example: r#"{"status":"readable"}"#,
    ..endpoint("health_readable", Right::Open, |app, _| Box::pin(async { readable(app) }))
};

/// Needs no shutdown check, because the server rejects all new requests while stopping.
fn ready(app: &App) -> Result<Response, Error> {
    app.check_serving()?;
    check_writable(&app.state, app.state.store.obstacle())?;
    healthy("ready", None, app.state.store.mode())
}

fn readable(app: &App) -> Result<Response, Error> {
    app.check_serving()?;
    let obstacle = app.state.store.obstacle();
    let unready = match check_writable(&app.state, obstacle) {
        Ok(()) => None,
        Err(error) if obstacle == Some(Obstacle::Gone) => return Err(error),
        Err(error) => {
            let (code, detail) = error.describe();
            Some(Unready { code: code.info().name.to_owned(), detail: detail.into_owned() })
        }
    };
    // Reads fail while storage is being reopened.
    app.state.store.check_readable()?;
    healthy("readable", unready, app.state.store.mode())
}

/// Fails if a storage or clock problem keeps this node from being ready.
fn check_writable(state: &State, obstacle: Option<Obstacle>) -> Result<(), Error> {
    if let Some(obstacle) = obstacle {
        let code = match obstacle {
            Obstacle::Full | Obstacle::Low { .. } => Code::StorageFull,
            Obstacle::Gone | Obstacle::Failed | Obstacle::Damaged => Code::Overloaded,
        };
        return Err(Error::new(code, obstacle.to_string()));
    }
    if let Some(damage) = state.store.damage() {
        // Anyone may ask, so keys are only named if anyone may read them too.
        let what = if damage.is_empty() || state.config.auth.keys_dir.is_some() {
            "see the log for details".to_owned()
        } else {
            format!("this node cannot read {damage}")
        };
        let detail = format!("the data files are damaged: {what}; {REPAIR_ADVICE}");
        return Err(Error::new(Code::Overloaded, detail));
    }
    state.store.clock_error().map_or(Ok(()), |skew| Err(Error::new(Code::Syncing, skew)))
}

fn healthy(status: &str, unready: Option<Unready>, mode: NodeMode) -> Result<Response, Error> {
    let mode = (mode != NodeMode::Normal).then_some(mode);
    answer::json(&Health { status: status.to_owned(), unready, mode })
}

pub(crate) static METRICS: Endpoint = Endpoint {
    summary: "Returns this node's metrics for Prometheus.",
    ignores_query: true,
    headers: &[&field("Accept", "Send `application/openmetrics-text` to get OpenMetrics.")],
    answers: &[Reply::raw(200, &[PLAIN, OPEN_METRICS], "The current metrics.")],
    example_headers: &[("accept", "application/openmetrics-text")],
    example: "# EOF\n",
    ..endpoint("metrics", Right::Metrics, |app, request| Box::pin(metrics(app, request)))
};

async fn metrics(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let state = &app.state;
    let (backups, now) = (state.config.backup.dir.clone(), state.clock.now());
    let read_disk = move |store: &Store| {
        let latest = backups.map(|dir| {
            // A date in the future would silence alerts about the backup's age.
            let mut dates = backup::list(&dir).into_iter().map(|(_, backup)| backup.made_at);
            dates.find(|at| *at <= now).map_or(0.0, seconds)
        });
        (store.engine_figures(), latest)
    };
    let (engine, backup_at) = state.store.blocking(read_disk).await;
    let cluster = status(state).await;
    // Without this, a node that is cut off from all the others would look healthy.
    let any_down = cluster.members.iter().any(|member| member.state == MemberState::Down);
    let others = cluster.members.into_iter().filter(|member| member.id != state.me.id.uuid());
    let figures = NodeFigures {
        is_ready: !app.stop.is_cancelled() && ready(app).is_ok(),
        unreplicated: cluster.unreplicated,
        has_converged: if any_down { Some(false) } else { cluster.converged },
        peers: others.map(|member| peer_figures(state, member)).collect(),
        used_bytes: cluster.node.storage.used_bytes,
        high_ahead: Duration::from_millis(cluster.node.high_ahead_ms.unwrap_or_default()),
        feed: state.store.feed_size(),
        uncopied_lines: state.store.uncopied_lines(),
        engine,
        backup_at,
    };
    let mut accept = request.headers().get_all(ACCEPT).iter().flat_map(HeaderValue::to_str);
    Ok(if accept.any(|value| value.contains("application/openmetrics-text")) {
        answer::ok(OPEN_METRICS, state.metrics.text_with(&figures))
    } else {
        answer::ok(PLAIN, state.metrics.plain_with(&figures))
    })
}

fn peer_figures(state: &State, member: api::Member) -> PeerFigures {
    let id = NodeId::from_u128(member.id.as_u128());
    let status = state.peers.borrow().get(&id).cloned().unwrap_or_default();
    PeerFigures {
        id: member.id.to_string(),
        name: member.name,
        is_up: member.state == MemberState::Alive && status.reach.has_route(),
        lag: status.lag(state.clock.instant().into_std()).map(|lag| lag.as_secs_f64()),
        synced_at: status.last_sync_at.map(seconds),
        clock_skew: member.clock_skew_ms.map(|ms| SignedDuration::from_millis(ms).as_secs_f64()),
    }
}

fn seconds(at: Timestamp) -> f64 {
    Duration::from_micros(at.micros()).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::rig::member;
    use crate::model::member::{HeldReport, Report};

    #[test]
    fn this_node_is_always_a_member_and_names_ascend() {
        let known = [(member(10), MemberState::Down), (member(1), MemberState::Alive)];
        let ids: Vec<_> = all_members(&known, &member(2)).iter().map(|(m, _)| m.id).collect();
        assert_eq!(ids, [1, 10, 2].map(NodeId::from_u128));
        assert_eq!(all_members(&known, &member(1)).len(), 2);
    }

    #[test]
    fn convergence_considers_only_alive_members() {
        let states = [MemberState::Alive, MemberState::Alive, MemberState::Suspect];
        let members: Vec<_> = (1..).map(member).zip(states).collect();
        let check = |reach, fingerprint| {
            let report = Report { fingerprint, ..Report::default() };
            let report = Some(HeldReport { report, at: Timestamp::ZERO });
            let peer = PeerStatus { report, reach, ..PeerStatus::default() };
            converged(&members[1..], &[(NodeId::from_u128(2), peer)].into(), [1; 32])
        };
        assert_eq!(check(Reach::Reached, [1; 32]), Some(true), "the suspect one does not count");
        assert_eq!(check(Reach::Reached, [2; 32]), Some(false));
        assert_eq!(check(Reach::Unreached, [1; 32]), None, "a stale match proves nothing");
        assert_eq!(check(Reach::Unreached, [2; 32]), Some(false), "a stale mismatch counts");
        assert_eq!(check(Reach::Via(NodeId::from_u128(9)), [2; 32]), Some(true));
        assert_eq!(converged(&members[1..], &BTreeMap::new(), [1; 32]), None, "no report yet");
        assert_eq!(converged(&[], &BTreeMap::new(), [1; 32]), Some(true));
    }
}
