//! `/admin/backup`: copies of this node's data, made while it works.

use std::path::{Component, Path};

use axum::extract::Request;
use axum::handler::Handler as _;
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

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
use crate::store::backup::{self, Backup, BackupError};
use crate::store::engine::EngineError;

const BASE: &str = "/admin/backup";
/// The longest path of a backup, in bytes.
const PATH_BYTES_MAX: usize = 255;
/// How many backups are listed.
const LISTED_MAX: usize = 100;

pub(crate) static RESOURCE: Resource =
    Resource { base: BASE, template: BASE, has_rest: false, operations: &[&LIST, &MAKE] };

static LIST: ApiOperation = ApiOperation {
    id: "backups",
    verb: Verb::Get,
    right: Right::Admin,
    handler: |request, app| list.call(request, app),
    summary: "Lists the last 100 backups in `backup.dir`, the latest first.",
    query: &[],
    headers: &[],
    body: None,
    answers: &[AnswerForm {
        status: 200,
        when: "Always. Each of them was whole, and verified, when it was made.",
        media_types: &[JSON],
        schema: Some(schema_of::<BackupsBody>),
        headers: &[],
    }],
    errors: &[&[Code::FeatureDisabled]],
    example: Example {
        path: BASE,
        headers: &[],
        body: "",
        status: 200,
        answer: r#"{"backups":[{"path":"2026-12-20T223000Z","at":"2026-12-20T22:30:00.000000Z",
            "keys":2,"bytes":104857,"scheduled":false}]}"#,
    },
};

static MAKE: ApiOperation = ApiOperation {
    id: "back_up",
    verb: Verb::Post,
    right: Right::Admin,
    handler: |request, app| make.call(request, app),
    summary: "Copies all data of this node as they stand at one moment, and verifies the copy. \
              Reads and writes go on. `kvs restore` makes a node of it.",
    query: &[],
    headers: &[],
    body: Some(BodyForm {
        media_types: &[JSON],
        schema: Some(schema_of::<MakeBody<'static>>),
        required: false,
    }),
    answers: &[AnswerForm {
        status: 200,
        when: "The backup is on the disk, and everything in it agrees. A client that leaves \
               earlier does not end it.",
        media_types: &[JSON],
        schema: Some(schema_of::<MadeBody>),
        headers: &[],
    }],
    errors: &[&[Code::BadJson, Code::BodyTooLarge, Code::FeatureDisabled, Code::StorageFull]],
    example: Example {
        path: BASE,
        headers: &[],
        body: r#"{"path":"before-the-upgrade"}"#,
        status: 200,
        answer: r#"{"path":"before-the-upgrade","at":"2026-12-20T22:30:00.000000Z","keys":2,
            "bytes":104857,"scheduled":false,"duration_ms":31}"#,
    },
};

#[derive(Serialize, JsonSchema)]
struct BackupsBody {
    backups: Vec<BackupBody>,
}

#[derive(Serialize, JsonSchema)]
struct BackupBody {
    /// Its directory, below `backup.dir`.
    path: String,
    /// When it was made: it has all writes acknowledged before.
    #[schemars(with = "MomentSchema")]
    at: String,
    /// Live values.
    keys: u64,
    /// What its files take, though files that the database still has take no further room.
    bytes: u64,
    /// Whether the node made it by itself (`backup.every`). It then deletes it in time.
    scheduled: bool,
}

#[derive(Serialize, JsonSchema)]
struct MadeBody {
    #[serde(flatten)]
    backup: BackupBody,
    /// How long it took, in milliseconds.
    duration_ms: u64,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct MakeBody<'a> {
    /// A new directory below `backup.dir`; without it, one that is named by the time.
    #[serde(borrow = "'a", default)]
    path: JsonMember<'a, String>,
}

impl BackupBody {
    fn of(path: String, backup: &Backup) -> Self {
        let Backup { made_at, keys, scheduled, .. } = *backup;
        Self { path, at: made_at.rfc3339(), keys, bytes: backup.bytes(), scheduled }
    }
}

fn dir(state: &State) -> Result<&Path, Error> {
    state.config.backup.dir.as_deref().ok_or(Error::FeatureDisabled("backup.dir = DIRECTORY"))
}

async fn list(ctx: Ctx, request: Request) -> Result<Response, Error> {
    Query::parse(LIST.query, request.uri().query())?.finish()?;
    let state = &ctx.0.state;
    let dir = dir(state)?.to_owned();
    let found = state.store.blocking(move |_| backup::list(&dir)).await;
    let found = found.into_iter().take(LISTED_MAX);
    let backups = found.map(|(path, backup)| BackupBody::of(path, &backup)).collect();
    text::json(StatusCode::OK, &BackupsBody { backups })
}

async fn make(ctx: Ctx, request: Request) -> Result<Response, Error> {
    let app = &ctx.0;
    Query::parse(MAKE.query, request.uri().query())?.finish()?;
    headers::check_encoding(request.headers())?;
    let dir = dir(&app.state)?.to_owned();
    let (path, _permit) = body::parsed(app, request, 0, parse).await?;
    let path = path.unwrap_or_else(|| backup::name_at(&app.state.clock));
    let (store, target, began) =
        (app.state.store.clone(), dir.join(&path), app.state.clock.instant());
    let made = detached::to_its_end(app, async move { store.back_up(target, false).await });
    let made = made.await.map_err(refusal)?;
    let took = app.state.clock.instant() - began;
    tracing::info!(path, keys = made.keys, bytes = made.bytes(), ?took, "made a backup");
    let backup = BackupBody::of(path, &made);
    let duration_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    text::json(StatusCode::OK, &MadeBody { backup, duration_ms })
}

fn refusal(error: BackupError) -> Error {
    match error {
        BackupError::Exists(_) => {
            Error::bad("a backup has this `path` already; choose another one")
        }
        BackupError::Engine(EngineError::Full(_)) => Unavailable::StorageFull.into(),
        BackupError::File(error) if error.kind() == std::io::ErrorKind::StorageFull => {
            Unavailable::StorageFull.into()
        }
        other => Error::internal(format!("no backup was made: {other}")),
    }
}

/// The path, if there is one: a relative one that stays below the directory.
fn parse(body: &Bytes) -> Result<Option<String>, Error> {
    if body.is_empty() {
        return Ok(None);
    }
    let members: MakeBody<'_> = json::body(body)?;
    let Some(text) = members.path.text().map(RawValue::get) else { return Ok(None) };
    let fits = |path: &String| {
        let mut parts = Path::new(path).components();
        let is_below = parts.all(|part| matches!(part, Component::Normal(_)));
        let is_same = Path::new(path).components().as_path().as_os_str() == path.as_str();
        is_below && is_same && (1..=PATH_BYTES_MAX).contains(&path.len()) && !path.contains('\0')
    };
    serde_json::from_str::<String>(text).ok().filter(fits).map(Some).ok_or_else(|| {
        Error::bad("`path` must name a new directory below backup.dir, as in \"monday\"")
    })
}
