//! `/cluster/sync`: a session with every alive peer now.

use axum::extract::Request;
use axum::handler::Handler as _;
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::operation::{AnswerForm, ApiOperation, BodyForm, Example, Resource, Verb};
use crate::http::access::Right;
use crate::http::answer::code::Code;
use crate::http::answer::error::{Error, Unavailable};
use crate::http::answer::schema::schema_of;
use crate::http::answer::text::{self, JSON};
use crate::http::request::json::{self, JsonMember};
use crate::http::request::query::Query;
use crate::http::request::{body, headers};
use crate::http::state::{Ctx, State};
use crate::model::member::SyncReport;

pub(crate) static RESOURCE: Resource = Resource {
    base: "/cluster/sync",
    template: "/cluster/sync",
    has_rest: false,
    operations: &[&SYNC],
};

static SYNC: ApiOperation = ApiOperation {
    id: "sync",
    verb: Verb::Post,
    right: Right::Admin,
    handler: |request, app| sync.call(request, app),
    summary: "Runs a session with every alive peer now, and answers when all have ended.",
    query: &[],
    headers: &[],
    body: Some(BodyForm {
        media_types: &[JSON],
        schema: Some(schema_of::<SyncOptions<'static>>),
        required: false,
    }),
    answers: &[AnswerForm {
        status: 200,
        when: "All sessions have ended; one that failed has an `error`.",
        media_types: &[JSON],
        schema: Some(schema_of::<SyncBody>),
        headers: &[],
    }],
    errors: &[&[Code::BadJson, Code::BodyTooLarge, Code::StorageFull]],
    example: Example {
        path: "/cluster/sync",
        headers: &[],
        body: r#"{"let_go":false}"#,
        status: 200,
        answer: r#"{"peers":[]}"#,
    },
};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SyncOptions<'a> {
    /// Allow sessions that were stopped because they would remove many live values from this node.
    #[serde(borrow = "'a", default)]
    let_go: JsonMember<'a, bool>,
}

#[derive(Serialize, JsonSchema)]
struct SyncBody {
    peers: Vec<ReportBody>,
}

/// How one session went.
#[derive(Serialize, JsonSchema)]
struct ReportBody {
    id: Uuid,
    rounds: u64,
    bytes_sent: u64,
    bytes_received: u64,
    records_sent: u64,
    records_received: u64,
    duration_ms: u64,
    /// Why the session ended early.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    error: Option<String>,
}

async fn sync(ctx: Ctx, request: Request) -> Result<Response, Error> {
    Query::parse(SYNC.query, request.uri().query())?.finish()?;
    headers::check_encoding(request.headers())?;
    let (let_go, _) = body::parsed(&ctx.0, request, 0, parse).await?;
    let state = &ctx.0.state;
    if let_go {
        state.store.allow_letting_go().await.map_err(Error::of_txn)?;
    }
    let reports =
        if state.config.clustering_enabled { run_sessions(state).await? } else { Vec::new() };
    let peers = reports.into_iter().map(ReportBody::of).collect();
    text::json(StatusCode::OK, &SyncBody { peers })
}

fn parse(body: &Bytes) -> Result<bool, Error> {
    if body.is_empty() {
        return Ok(false);
    }
    json::flag(&json::body::<SyncOptions<'_>>(body)?.let_go, "let_go")
}

/// Requests the sessions and waits until all have ended; `shutting_down` if replication is gone.
async fn run_sessions(state: &State) -> Result<Vec<SyncReport>, Error> {
    let (answer, reports) = oneshot::channel();
    state.sync.send(answer).await.map_err(|_| Unavailable::ShuttingDown)?;
    reports.await.map_err(|_| Unavailable::ShuttingDown.into())
}

impl ReportBody {
    fn of(report: SyncReport) -> Self {
        Self {
            id: report.id.uuid(),
            rounds: report.rounds,
            bytes_sent: report.bytes_sent,
            bytes_received: report.bytes_received,
            records_sent: report.records_sent,
            records_received: report.records_received,
            duration_ms: report.duration_ms,
            error: report.error,
        }
    }
}
