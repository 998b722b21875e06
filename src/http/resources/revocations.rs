//! `/access/revocations`: tokens that count no more, on every node of the cluster.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler as _;
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::operation::{AnswerForm, ApiOperation, BodyForm, Example, Resource, Verb};
use crate::http::access::Right;
use crate::http::answer::code::Code;
use crate::http::answer::error::{Error, Unavailable};
use crate::http::answer::schema::{MomentSchema, schema_of};
use crate::http::answer::text::{self, JSON};
use crate::http::request::json::{self, JsonMember};
use crate::http::request::query::Query;
use crate::http::request::{body, headers};
use crate::http::server::detached;
use crate::http::state::{Ctx, State};
use crate::model::Timestamp;
use crate::proto::system::TokenId;
use crate::proto::system::revocations::kept_for;

const BASE: &str = "/access/revocations";

pub(crate) static RESOURCE: Resource =
    Resource { base: BASE, template: BASE, has_rest: false, operations: &[&LIST, &REVOKE] };

static LIST: ApiOperation = ApiOperation {
    id: "revocations",
    verb: Verb::Get,
    right: Right::Admin,
    handler: |request, app| list.call(request, app),
    summary: "Lists the revoked tokens. An entry goes once its token must have expired.",
    query: &[],
    headers: &[],
    body: None,
    answers: &[AnswerForm {
        status: 200,
        when: "Always.",
        media_types: &[JSON],
        schema: Some(schema_of::<RevocationsAnswer>),
        headers: &[],
    }],
    errors: &[],
    example: Example {
        path: BASE,
        headers: &[],
        body: "",
        status: 200,
        answer: r#"{"revocations":[]}"#,
    },
};

static REVOKE: ApiOperation = ApiOperation {
    id: "revoke",
    verb: Verb::Post,
    right: Right::Admin,
    handler: |request, app| revoke.call(request, app),
    summary: "Revokes a token, for good. Every member that this node reaches refuses it within a \
              second, and any other once it is back; requests that wait, and watches, end with it.",
    query: &[],
    headers: &[],
    body: Some(BodyForm {
        media_types: &[JSON],
        schema: Some(schema_of::<RevokeBody<'static>>),
        required: true,
    }),
    answers: &[AnswerForm {
        status: 200,
        when: "The revocation is durable, and this node refuses the token.",
        media_types: &[JSON],
        schema: Some(schema_of::<RevocationAnswer>),
        headers: &[],
    }],
    errors: &[&[Code::BadJson, Code::BodyTooLarge, Code::StorageFull]],
    example: Example {
        path: BASE,
        headers: &[],
        body: r#"{"jti":"019ae0c4-37a1-7c55-b1d2-2f0c6f1d9a3e"}"#,
        status: 200,
        answer: r#"{"jti":"019ae0c4-37a1-7c55-b1d2-2f0c6f1d9a3e",
            "revoked_at":"2023-11-14T22:13:20.000001Z",
            "kept_until":"2023-12-14T22:15:20.000001Z"}"#,
    },
};

#[derive(Serialize, JsonSchema)]
struct RevocationsAnswer {
    /// By ascending `jti`.
    revocations: Vec<RevocationAnswer>,
}

#[derive(Serialize, JsonSchema)]
struct RevocationAnswer {
    /// The claim that names the token.
    jti: String,
    #[schemars(with = "MomentSchema")]
    revoked_at: String,
    /// When the entry goes: `auth.token_lifetime_max` and twice `sync.clock_drift_max` later.
    #[schemars(with = "MomentSchema")]
    kept_until: String,
}

impl RevocationAnswer {
    fn new(state: &State, jti: String, at: Timestamp) -> Self {
        let (auth, sync) = (&state.config.auth, &state.config.sync);
        let until = at.plus(kept_for(auth.token_lifetime_max, sync.clock_drift_max));
        Self { jti, revoked_at: at.rfc3339(), kept_until: until.rfc3339() }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("required" = ["jti"]))]
struct RevokeBody<'a> {
    /// The claim that names the token; `kvs token show` shows it. 1 to 128 bytes.
    #[serde(borrow = "'a", default)]
    jti: JsonMember<'a, String>,
}

async fn list(ctx: Ctx, request: Request) -> Result<Response, Error> {
    Query::parse(LIST.query, request.uri().query())?.finish()?;
    let state = &ctx.0.state;
    let system = state.store.system();
    let shown = |(jti, at): (&str, _)| RevocationAnswer::new(state, jti.to_owned(), at);
    let revocations = system.revocations.iter().map(shown).collect();
    text::json(StatusCode::OK, &RevocationsAnswer { revocations })
}

async fn revoke(ctx: Ctx, request: Request) -> Result<Response, Error> {
    let app = &ctx.0;
    Query::parse(REVOKE.query, request.uri().query())?.finish()?;
    headers::check_encoding(request.headers())?;
    let (id, _permit) = body::parsed(app, request, 0, parse).await?;
    if let Some(off) = app.state.clock_off() {
        // by a clock that is behind, the entry would go before its token
        return Err(Unavailable::ClockOff(off).into());
    }
    let (jti, most) = (String::from(id.clone()), app.state.config.auth.revocations_max);
    let revoked = {
        let app = Arc::clone(app);
        async move { app.state.store.revoke(id, most).await.map_err(Error::of_txn) }
    };
    let revoked = detached::to_its_end(app, revoked).await?;
    let at = revoked.map_err(Unavailable::Revocations)?;
    text::json(StatusCode::OK, &RevocationAnswer::new(&app.state, jti, at))
}

fn parse(body: &Bytes) -> Result<TokenId, Error> {
    let members: RevokeBody<'_> = json::body(body)?;
    let Some(jti) = members.jti.text() else {
        return Err(Error::bad("name the token by its id: `jti`"));
    };
    TokenId::try_from(json::text(jti, "jti")?).map_err(|error| Error::bad(error.to_string()))
}
