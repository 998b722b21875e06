//! Administrative operations: sync, mode, leave, backups and token revocation.

use std::io::ErrorKind;
use std::path::{Component, Path};
use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::{mpsc, oneshot};

use super::operation::{Endpoint, Payload, Reply, endpoint};
use crate::api::{Backup, Backups, Left, Mode, Revocation, Revocations, Sessions};
use crate::http::access::Right;
use crate::http::answer;
use crate::http::answer::code::Code;
use crate::http::answer::error::Error;
use crate::http::request::json::{self, JsonMember};
use crate::http::request::{body, headers};
use crate::http::server::detached;
use crate::http::state::{App, LeaveRequest, State};
use crate::model::Timestamp;
use crate::proto::system::TokenId;
use crate::proto::system::revocations::kept_for;
use crate::store::NodeMode;
use crate::store::backup::{self, BackupError};
use crate::store::engine::StorageError;

const BACKUP_PATH_BYTES_MAX: usize = 255;
const BACKUPS_LISTED_MAX: usize = 100;

/// Errors common to the operations that read a JSON body and write to disk.
const ERRORS: &[Code] = &[Code::BadJson, Code::BodyTooLarge, Code::StorageFull];

/// Reads an operation's arguments from its JSON body.
async fn arguments<T: Send + 'static>(
    app: &App,
    request: Request,
    parse: fn(&Bytes) -> Result<T, Error>,
) -> Result<T, Error> {
    headers::check_encoding(request.headers())?;
    Ok(body::parsed(app, request, 0, parse).await?.0)
}

/// Parses a body that may be empty.
fn optional<'a, T: Default + Deserialize<'a>>(body: &'a [u8]) -> Result<T, Error> {
    if body.is_empty() { Ok(T::default()) } else { json::body(body) }
}

/// Sends a message to another part of the node and waits for the reply.
async fn ask<M, R>(
    to: &mpsc::Sender<M>,
    message: impl FnOnce(oneshot::Sender<R>) -> M,
) -> Result<R, Error> {
    let (sender, reply) = oneshot::channel();
    to.send(message(sender)).await.map_err(|_| Error::SHUTTING_DOWN)?;
    reply.await.map_err(|_| Error::SHUTTING_DOWN)
}

pub(crate) static SYNC: Endpoint = Endpoint {
    summary: "Syncs with every alive peer and waits for all sessions to finish.",
    body: Some(Payload::json::<SyncOptions<'_>>(r#"{"let_go":false}"#).optional()),
    answers: &[Reply::json::<Sessions>("One result per peer. Failed sessions have an `error`.")],
    errors: &[ERRORS],
    example: r#"{"peers":[]}"#,
    ..endpoint("sync", Right::Admin, |app, request| Box::pin(sync(app, request)))
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
struct SyncOptions<'a> {
    /// Allow sessions that were stopped because they would remove many live values from this node.
    let_go: JsonMember<'a, bool>,
}

async fn sync(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let parse = |body: &Bytes| json::flag(&optional::<SyncOptions<'_>>(body)?.let_go, "let_go");
    if arguments(app, request, parse).await? {
        app.state.store.allow_letting_go();
    }
    if !app.state.config.clustering_enabled {
        return answer::json(&Sessions { peers: Vec::new() });
    }
    answer::json(&Sessions { peers: ask(&app.state.sync, |reply| reply).await? })
}

pub(crate) static MODE: Endpoint = Endpoint {
    summary: "Returns whether this node accepts client writes.",
    answers: &[Reply::json::<Mode>("The current mode.")],
    example: r#"{"mode":"normal"}"#,
    ..endpoint("mode", Right::Token, |app, _| {
        Box::pin(async { answer::json(&Mode { mode: app.state.store.mode() }) })
    })
};

pub(crate) static SET_MODE: Endpoint = Endpoint {
    summary: "Sets this node's mode, which persists across restarts. In `read_only` mode the node \
              rejects client writes but still replicates from other members.",
    body: Some(Payload::json::<ModeBody<'_>>(r#"{"mode":"normal"}"#)),
    answers: &[Reply::json::<Mode>("The mode is saved and applies to all later writes.")],
    errors: &[ERRORS],
    example: r#"{"mode":"normal"}"#,
    ..endpoint("set_mode", Right::Admin, |app, request| Box::pin(set_mode(app, request)))
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend("required" = ["mode"]))]
struct ModeBody<'a> {
    mode: JsonMember<'a, NodeMode>,
}

async fn set_mode(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let parse =
        |body: &Bytes| match json::body::<ModeBody<'_>>(body)?.mode.text().map(RawValue::get) {
            Some(r#""normal""#) => Ok(NodeMode::Normal),
            Some(r#""read_only""#) => Ok(NodeMode::ReadOnly),
            _ => Err(Error::bad("`mode` must be \"normal\" or \"read_only\"")),
        };
    let mode = arguments(app, request, parse).await?;
    app.state.store.set_mode(mode).await?;
    answer::json(&Mode { mode })
}

pub(crate) static LEAVE: Endpoint = Endpoint {
    summary: "Removes this node from the cluster. The node stops accepting writes, syncs until \
              another member has all of its writes, announces its departure and exits. It rejoins \
              if you start it again.",
    body: Some(Payload::json::<LeaveBody<'_>>(r#"{"name":"n1"}"#)),
    answers: &[Reply::json::<Left>("The node has left and is about to exit.")],
    errors: &[ERRORS, &[Code::NotReplicated, Code::FeatureDisabled, Code::Syncing]],
    example: r#"{"superseded":0}"#,
    ..endpoint("leave", Right::Admin, |app, request| Box::pin(leave(app, request)))
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend("required" = ["name"]))]
struct LeaveBody<'a> {
    /// This node's name, as a safeguard against stopping the wrong node.
    name: JsonMember<'a, String>,
    /// Leave even if some writes are not replicated. They remain in the data directory.
    force: JsonMember<'a, bool>,
}

async fn leave(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let parse = |body: &Bytes| {
        let LeaveBody { name, force } = optional(body)?;
        let missing =
            Error::bad(r#"`name` is missing; say which node should leave: {"name":"n1"}"#);
        Ok((json::text(name.text().ok_or(missing)?, "name")?, json::flag(&force, "force")?))
    };
    let (name, force) = arguments(app, request, parse).await?;
    let state = &app.state;
    if !state.config.clustering_enabled {
        return Err(Error::FeatureDisabled("clustering_enabled = true"));
    }
    if name != state.me.name {
        return Err(Error::bad(format!(
            "this node is {}, not the one you named; send the request to the node that should \
             leave (`kvs members` shows its address). There is no need to remove a member that is \
             down",
            state.me.name
        )));
    }
    app.check_serving()?;
    let left = ask(&state.leave, |answer| LeaveRequest { force, answer }).await??;
    left.map_err(|why| not_replicated(&why))?;
    answer::json(&Left { superseded: state.store.superseded_count().await })
}

pub(super) fn not_replicated(why: &str) -> Error {
    let detail = format!(
        "cannot leave until another member has all of this node's writes \
                          ({why}); try again later, or override with `\"force\":true` or `kvs \
                          leave NAME --force`"
    );
    Error::new(Code::NotReplicated, detail)
}

pub(crate) static BACKUPS: Endpoint = Endpoint {
    summary: "Lists the 100 most recent backups in `backup.dir`, newest first.",
    answers: &[Reply::json::<Backups>("The backups. Each was verified when it was created.")],
    errors: &[&[Code::FeatureDisabled]],
    example: r#"{"backups":[{"path":"2026-12-20T223000Z","at":"2026-12-20T22:30:00.000000Z",
        "keys":2,"bytes":104857,"scheduled":false}]}"#,
    ..endpoint("backups", Right::Admin, |app, _| Box::pin(backups(&app.state)))
};

async fn backups(state: &State) -> Result<Response, Error> {
    let dir = backup_dir(state)?.to_owned();
    let found = state.store.blocking(move |_| backup::list(&dir)).await.into_iter();
    let backups = found.take(BACKUPS_LISTED_MAX).map(|(path, backup)| backup_body(path, &backup));
    answer::json(&Backups { backups: backups.collect() })
}

pub(crate) static BACK_UP: Endpoint = Endpoint {
    summary: "Creates and verifies a consistent backup without blocking reads or writes. The \
              backup continues if the client disconnects. Use `kvs restore` to restore it.",
    body: Some(Payload::json::<BackupOptions<'_>>(r#"{"path":"before-the-upgrade"}"#).optional()),
    answers: &[Reply::json::<Backup>("The backup is on disk and verified.")],
    errors: &[ERRORS, &[Code::FeatureDisabled]],
    example: r#"{"path":"before-the-upgrade","at":"2026-12-20T22:30:00.000000Z","keys":2,
        "bytes":104857,"scheduled":false,"duration_ms":31}"#,
    ..endpoint("back_up", Right::Admin, |app, request| Box::pin(back_up(app, request)))
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
struct BackupOptions<'a> {
    /// A new directory under `backup.dir`. Defaults to a name based on the current time.
    path: JsonMember<'a, String>,
}

async fn back_up(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let State { store, clock, .. } = &app.state;
    let dir = backup_dir(&app.state)?;
    let path =
        arguments(app, request, backup_path).await?.unwrap_or_else(|| backup::name_at(clock));
    let (store, target, began) = (store.clone(), dir.join(&path), clock.instant());
    let made = detached::to_its_end(app, async move { store.back_up(target, false).await });
    let made = made.await.map_err(|error| match error {
        BackupError::Exists(_) => {
            Error::bad("a backup already exists at `path`; choose another one")
        }
        BackupError::Engine(StorageError::Full(_)) => Error::STORAGE_FULL,
        BackupError::File(error) if error.kind() == ErrorKind::StorageFull => Error::STORAGE_FULL,
        other => Error::internal(format!("backup failed: {other}")),
    })?;
    let took = clock.instant() - began;
    tracing::info!(path, keys = made.keys, bytes = made.bytes(), ?took, "made a backup");
    let duration_ms = u64::try_from(took.as_millis()).ok();
    answer::json(&Backup { duration_ms, ..backup_body(path, &made) })
}

fn backup_dir(state: &State) -> Result<&Path, Error> {
    state.config.backup.dir.as_deref().ok_or(Error::FeatureDisabled("backup.dir = DIRECTORY"))
}

/// Parses `path`, which must not escape the backup directory.
fn backup_path(body: &Bytes) -> Result<Option<String>, Error> {
    let Some(text) = optional::<BackupOptions<'_>>(body)?.path.text() else { return Ok(None) };
    let is_valid = |path: &String| {
        let parts = || Path::new(path).components();
        parts().all(|part| matches!(part, Component::Normal(_)))
            && parts().as_path().as_os_str() == path.as_str()
            && (1..=BACKUP_PATH_BYTES_MAX).contains(&path.len())
            && !path.contains('\0')
    };
    let invalid = Error::bad("`path` must be a new directory under backup.dir, such as \"monday\"");
    json::text(text, "path").ok().filter(is_valid).map(Some).ok_or(invalid)
}

fn backup_body(path: String, backup: &backup::Backup) -> Backup {
    let backup::Backup { made_at, keys, scheduled, .. } = *backup;
    let (at, bytes) = (made_at.rfc3339(), backup.bytes());
    Backup { path, at, keys, bytes, scheduled, duration_ms: None }
}

pub(crate) static REVOCATIONS: Endpoint = Endpoint {
    summary: "Lists revoked tokens. An entry is removed once its token is certain to have expired.",
    answers: &[Reply::json::<Revocations>("The revoked tokens.")],
    example: r#"{"revocations":[]}"#,
    ..endpoint("revocations", Right::Admin, |app, _| Box::pin(async { revocations(&app.state) }))
};

fn revocations(state: &State) -> Result<Response, Error> {
    let system = state.store.system();
    let all = system.revoked().into_iter().map(|(id, at)| revocation(state, id.clone().into(), at));
    answer::json(&Revocations { revocations: all.collect() })
}

pub(crate) static REVOKE: Endpoint = Endpoint {
    summary: "Permanently revokes a token and ends its watches and blocking requests. Reachable \
              members reject the token within a second; the rest do so when they reconnect.",
    body: Some(Payload::json::<RevokeBody<'_>>(
        r#"{"jti":"019ae0c4-37a1-7c55-b1d2-2f0c6f1d9a3e"}"#,
    )),
    answers: &[Reply::json::<Revocation>("The revocation is durable and in effect on this node.")],
    errors: &[ERRORS],
    example: r#"{"jti":"019ae0c4-37a1-7c55-b1d2-2f0c6f1d9a3e",
        "revoked_at":"2023-11-14T22:13:20.000001Z",
        "kept_until":"2023-12-14T22:15:20.000001Z"}"#,
    ..endpoint("revoke", Right::Admin, |app, request| Box::pin(revoke(app, request)))
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend("required" = ["jti"]))]
struct RevokeBody<'a> {
    /// The token's id (1 to 128 bytes), as printed by `kvs token show`.
    jti: JsonMember<'a, String>,
}

async fn revoke(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let parse = |body: &Bytes| {
        let RevokeBody { jti } = json::body(body)?;
        let jti = jti.text().ok_or(Error::bad("`jti` is missing; set it to the token's id"))?;
        TokenId::try_from(json::text(jti, "jti")?).map_err(Error::bad)
    };
    let id = arguments(app, request, parse).await?;
    if let Some(skew) = app.state.store.clock_error() {
        // With a slow clock, the entry could be dropped before the token expires.
        return Err(Error::new(Code::Syncing, skew));
    }
    let jti = String::from(id.clone());
    let store = app.state.store.clone();
    let revoked = detached::to_its_end(app, async move { store.revoke(id).await }).await?;
    let at = revoked.map_err(|full| Error::new(Code::Overloaded, full))?;
    answer::json(&revocation(&app.state, jti, at))
}

fn revocation(state: &State, jti: String, at: Timestamp) -> Revocation {
    let kept = kept_for(state.config.auth.token_lifetime_max, state.config.sync.clock_drift_max);
    Revocation { jti, revoked_at: at.rfc3339(), kept_until: at.plus(kept).rfc3339() }
}
