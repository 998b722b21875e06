//! `/cluster/leave`: leaving the cluster in order.

use axum::extract::Request;
use axum::handler::Handler as _;
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::operation::{AnswerForm, ApiOperation, BodyForm, Example, Resource, Verb};
use crate::http::access::Right;
use crate::http::answer::code::Code;
use crate::http::answer::error::{Error, Unavailable};
use crate::http::answer::schema::schema_of;
use crate::http::answer::text::{self, JSON};
use crate::http::request::json::{self, JsonMember};
use crate::http::request::query::Query;
use crate::http::request::{body, headers};
use crate::http::state::{Ctx, LeaveRequest};

const BASE: &str = "/cluster/leave";

pub(crate) static RESOURCE: Resource =
    Resource { base: BASE, template: BASE, has_rest: false, operations: &[&LEAVE] };

static LEAVE: ApiOperation = ApiOperation {
    id: "leave",
    verb: Verb::Post,
    right: Right::Admin,
    handler: |request, app| leave.call(request, app),
    summary: "Takes this node out of the cluster: it refuses further writes, syncs until another \
              member has seen all of its writes, tells the others and exits. If it is started \
              again, it is a member again.",
    query: &[],
    headers: &[],
    body: Some(BodyForm {
        media_types: &[JSON],
        schema: Some(schema_of::<LeaveBody<'static>>),
        required: true,
    }),
    answers: &[AnswerForm {
        status: 200,
        when: "The node has left and ends with this answer.",
        media_types: &[JSON],
        schema: Some(schema_of::<LeaveAnswer>),
        headers: &[],
    }],
    errors: &[&[
        Code::BadJson,
        Code::BodyTooLarge,
        Code::NotReplicated,
        Code::FeatureDisabled,
        Code::Syncing,
        Code::StorageFull,
    ]],
    example: Example {
        path: BASE,
        headers: &[],
        body: r#"{"name":"n1"}"#,
        status: 200,
        answer: r#"{"superseded":0}"#,
    },
};

#[derive(Serialize, JsonSchema)]
struct LeaveAnswer {
    /// How many reports of superseded writes go with this node: `/superseded` shows them as long as
    /// it runs.
    superseded: u64,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("required" = ["name"]))]
struct LeaveBody<'a> {
    /// The name of this node, so that a request to the wrong address stops nothing.
    #[serde(borrow = "'a", default)]
    name: JsonMember<'a, String>,
    /// Leave even if no other member has seen all writes of this node; they stay in its directory.
    #[serde(borrow = "'a", default)]
    force: JsonMember<'a, bool>,
}

async fn leave(ctx: Ctx, request: Request) -> Result<Response, Error> {
    Query::parse(LEAVE.query, request.uri().query())?.finish()?;
    headers::check_encoding(request.headers())?;
    let ((name, force), _permit) = body::parsed(&ctx.0, request, 0, parse).await?;
    let state = &ctx.0.state;
    if !state.config.clustering_enabled {
        return Err(Error::FeatureDisabled("clustering_enabled = true"));
    }
    if name != state.me.name {
        return Err(Error::bad(format!(
            "this node is {}, not the one you named; send the request to the node that should \
             leave (`kvs members` shows its address). A member that is down needs no command",
            state.me.name
        )));
    }
    ctx.0.check_serving()?;
    let (answer, answered) = oneshot::channel();
    let sent = state.leave.send(LeaveRequest { force, answer }).await;
    sent.map_err(|_| Unavailable::ShuttingDown)?;
    let left = answered.await.map_err(|_| Unavailable::ShuttingDown)?;
    left.map_err(Error::of_txn)?.map_err(Error::NotReplicated)?;
    text::json(StatusCode::OK, &LeaveAnswer { superseded: state.store.superseded_count() })
}

fn parse(body: &Bytes) -> Result<(String, bool), Error> {
    let unnamed = || Error::bad(r#"`name` is missing; name the node that leaves: {"name":"n1"}"#);
    if body.is_empty() {
        return Err(unnamed());
    }
    let members: LeaveBody<'_> = json::body(body)?;
    let name = json::text(members.name.text().ok_or_else(unnamed)?, "name")?;
    Ok((name, json::flag(&members.force, "force")?))
}
