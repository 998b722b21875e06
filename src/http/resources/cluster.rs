//! `/cluster`: the members and their state.
//!
//! Shows what gossip and replication have reported; it asks no other node.

use axum::extract::Request;
use axum::handler::Handler as _;
use axum::http::StatusCode;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Serialize;
use uuid::Uuid;

use super::agreement::Sight;
use super::mode::ModeName;
use super::operation::{AnswerForm, ApiOperation, Example, Resource, Verb};
use crate::http::access::{Grant, Right};
use crate::http::answer::error::Error;
use crate::http::answer::schema::{FingerprintSchema, MemberStateSchema, MomentSchema, schema_of};
use crate::http::answer::text::{self, JSON};
use crate::http::request::query::Query;
use crate::http::state::{Ctx, Outlook, State};
use crate::model::member::{CertificateLife, PeerStatus, SeedAnswer};
use crate::model::{Member, MemberState, Timestamp};
use crate::store::{StorageRoom, Store};

pub(crate) static RESOURCE: Resource =
    Resource { base: "/cluster", template: "/cluster", has_rest: false, operations: &[&READ] };

static READ: ApiOperation = ApiOperation {
    id: "cluster",
    verb: Verb::Get,
    right: Right::Token,
    handler: |request, app| read.call(request, app),
    summary: "Shows the members of the cluster as this node knows them.",
    query: &[],
    headers: &[],
    body: None,
    answers: &[AnswerForm {
        status: 200,
        when: "Always.",
        media_types: &[JSON],
        schema: Some(schema_of::<ClusterBody>),
        headers: &[],
    }],
    errors: &[],
    example: Example {
        path: "/cluster",
        headers: &[],
        body: "",
        status: 200,
        answer: r#"{"cluster_id":null,"node":{"id":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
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
    },
};

#[derive(Serialize, JsonSchema)]
struct ClusterBody {
    /// `null` without clustering.
    cluster_id: Option<Uuid>,
    node: NodeBody,
    /// All members, this node included, in the order of their names.
    members: Vec<MemberBody>,
    /// Of this node's store.
    #[schemars(with = "FingerprintSchema")]
    fingerprint: String,
    /// Live values.
    keys: u64,
    /// Dead records.
    tombstones: u64,
    /// Whether the latest report of every other alive member shows this node's fingerprint. `null`
    /// when none differs, but one is missing or older than three `sync.interval`.
    converged: Option<bool>,
    /// How many acknowledged writes of this node no other member has seen; `null` while unknown.
    unreplicated: Option<u64>,
}

/// This node: its member, and what only it knows.
#[derive(Serialize, JsonSchema)]
struct NodeBody {
    #[serde(flatten)]
    member: MemberBody,
    /// Whether it waits for its first data, and serves nothing.
    syncing: bool,
    /// Which members it waits for, and why they do not give it.
    #[serde(skip_serializing_if = "String::is_empty")]
    waits_for: String,
    /// How its clock disagrees with those of most alive peers, which keeps it from being ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    clock_error: Option<String>,
    /// The seeds, but for this node itself.
    seeds: Vec<SeedBody>,
    /// How far another gossip key has replaced that of before, or what is wrong with the secret
    /// file.
    #[serde(skip_serializing_if = "String::is_empty")]
    gossip_key: String,
    certificates: Vec<CertificateBody>,
    /// Whether it takes writes of clients.
    mode: ModeName,
    storage: StorageBody,
    /// The last line of the audit log, where there is one and the token is `admin`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AuditBody")]
    audit: Option<AuditBody>,
}

/// A line of the audit log. Whoever notes it elsewhere can tell later whether the log was cut.
#[derive(Serialize, JsonSchema)]
struct AuditBody {
    /// Its number.
    n: u64,
    #[schemars(with = "FingerprintSchema")]
    hash: String,
}

/// The disk of this node.
#[derive(Serialize, JsonSchema)]
struct StorageBody {
    /// Whether it takes all writes; `/health/readable` says why not.
    writable: bool,
    /// `null` where the system does not tell, as is the other.
    free_bytes: Option<u64>,
    /// What the files of the data take.
    used_bytes: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
struct SeedBody {
    /// As it is configured.
    seed: String,
    /// Why it has not answered lately.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    error: Option<String>,
}

#[derive(Serialize, JsonSchema)]
struct CertificateBody {
    /// `http`: that of `http.tls.cert`; `peer`: that of `peer.cert`.
    door: &'static str,
    #[schemars(with = "MomentSchema")]
    expires_at: String,
    /// The subjects of the certificates in `peer.ca`, one of which must have signed a peer's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    authorities: Vec<String>,
    /// Why the files of the door cannot be used; those from before are.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    error: Option<String>,
}

#[derive(Clone, Serialize, JsonSchema)]
struct MemberBody {
    id: Uuid,
    name: String,
    #[schemars(with = "MemberStateSchema")]
    state: MemberState,
    /// Since when it has been in this state, as far as this node knows.
    #[schemars(with = "MomentSchema")]
    since: String,
    #[schemars(with = "MomentSchema")]
    joined_at: String,
    gossip: String,
    peer: String,
    http: String,
    software: String,
    /// Of the member's latest report, as is `fingerprint_at`; `null` before the first.
    #[schemars(with = "Option<FingerprintSchema>")]
    fingerprint: Option<String>,
    #[schemars(with = "Option<MomentSchema>")]
    fingerprint_at: Option<String>,
    /// How many acknowledged writes of this node it has not seen; `null` while unknown.
    unseen: Option<u64>,
    #[schemars(with = "Option<MomentSchema>")]
    last_sync_at: Option<String>,
    /// How far the member's clock is ahead of this node's; `null` while it is not reached.
    clock_skew_ms: Option<i64>,
    /// Why this node cannot exchange data with the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    error: Option<String>,
}

async fn read(ctx: Ctx, request: Request) -> Result<Response, Error> {
    Query::parse(READ.query, request.uri().query())?.finish()?;
    let store = &ctx.0.state.store;
    let room = store.blocking(Store::room).await;
    let mut body = cluster_body(&ctx.0.state, &room);
    let head = store.audit_head().filter(|_| Grant::of(request.extensions()).is_admin());
    body.node.audit = head.map(|head| AuditBody { n: head.n, hash: head.hex() });
    text::json(StatusCode::OK, &body)
}

fn cluster_body(state: &State, room: &StorageRoom) -> ClusterBody {
    let sight = Sight::of(state);
    let counts = state.store.counts();
    let fingerprint = hex(&sight.judge.own);
    let me = MemberBody {
        fingerprint: Some(fingerprint.clone()),
        fingerprint_at: Some(sight.now.rfc3339()),
        unseen: Some(0),
        ..MemberBody::of(&state.me, MemberState::Alive, state.me.started_at, None)
    };
    let member = |(member, member_state): &(Member, MemberState)| {
        if member.id == state.me.id {
            return me.clone();
        }
        let since = state.outlook.since.borrow().get(&member.id).copied().unwrap_or(sight.now);
        let body = MemberBody::of(member, *member_state, since, sight.peers.get(&member.id));
        MemberBody { unseen: state.store.unseen(member.id), ..body }
    };
    ClusterBody {
        cluster_id: state.cluster_id,
        members: sight.members.iter().map(member).collect(),
        node: node_body(state, me, room),
        fingerprint,
        keys: counts.keys,
        tombstones: counts.tombstones,
        converged: sight.judge.converged(&sight.members, &sight.peers),
        unreplicated: sight.unreplicated,
    }
}

fn node_body(state: &State, member: MemberBody, room: &StorageRoom) -> NodeBody {
    let Outlook { waits_for, seeds, gossip_key, certificates, .. } = &state.outlook;
    let seed =
        |answer: &SeedAnswer| SeedBody { seed: answer.seed.clone(), error: answer.error.clone() };
    let certificate = |life: &tokio::sync::watch::Receiver<CertificateLife>| {
        let CertificateLife { door, expires_at, authorities, error } = life.borrow().clone();
        CertificateBody { door, expires_at: expires_at.rfc3339(), authorities, error }
    };
    let syncing = *state.syncing.borrow();
    NodeBody {
        member,
        syncing,
        waits_for: if syncing { waits_for.borrow().clone() } else { String::new() },
        clock_error: state.clock_off().map(|off| off.to_string()),
        seeds: seeds.borrow().iter().map(seed).collect(),
        gossip_key: gossip_key.borrow().clone(),
        certificates: certificates.iter().map(certificate).collect(),
        mode: ModeName::of(state.store.mode()),
        storage: StorageBody::of(room),
        audit: None,
    }
}

fn hex(fingerprint: &[u8; 32]) -> String {
    blake3::Hash::from_bytes(*fingerprint).to_hex().to_string()
}

impl MemberBody {
    fn of(
        member: &Member,
        state: MemberState,
        since: Timestamp,
        peer: Option<&PeerStatus>,
    ) -> Self {
        let report = peer.and_then(|peer| peer.report);
        let silence = match state {
            MemberState::Alive | MemberState::Stopped => None,
            MemberState::Suspect => Some("it has not answered gossip lately".to_owned()),
            MemberState::Down => Some("it does not answer gossip".to_owned()),
        };
        Self {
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
            error: peer.and_then(|peer| peer.error.clone()).or(silence),
        }
    }
}

impl StorageBody {
    fn of(room: &StorageRoom) -> Self {
        let StorageRoom { writable, free_bytes, used_bytes } = *room;
        Self { writable, free_bytes, used_bytes }
    }
}
