//! Administration: sync, mode, leaving, backups and token revocation.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Json;

use crate::api::request::{BackupOptions, LeaveBody, ModeBody, RevokeBody};
use crate::api::{Backup, Backups, Left, Mode, Revocation, Revocations, Sessions};
use crate::http::extract::{AdminCaller, NoParams, Params, RequestBody};
use crate::ops::{Caller, Error, Ops};

pub(in crate::http) async fn sync(
    State(ops): State<Arc<Ops>>,
    AdminCaller(_, admin): AdminCaller,
    _: Params<NoParams>,
) -> Result<Json<Sessions>, Error> {
    Ok(Json(Sessions { peers: ops.sync(&admin).await? }))
}

pub(in crate::http) async fn mode(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
) -> Result<Json<Mode>, Error> {
    Ok(Json(Mode { mode: ops.mode(&caller)? }))
}

pub(in crate::http) async fn set_mode(
    State(ops): State<Arc<Ops>>,
    AdminCaller(caller, admin): AdminCaller,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Mode>, Error> {
    let ModeBody { mode } = body.json(&caller).await?;
    ops.set_mode(&admin, mode).await?;
    Ok(Json(Mode { mode }))
}

pub(in crate::http) async fn leave(
    State(ops): State<Arc<Ops>>,
    AdminCaller(caller, admin): AdminCaller,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Left>, Error> {
    let LeaveBody { name, force } = body.optional_json(&caller).await?;
    ops.leave(&admin, &name, force).await.map(Json)
}

pub(in crate::http) async fn backups(
    State(ops): State<Arc<Ops>>,
    AdminCaller(_, admin): AdminCaller,
    _: Params<NoParams>,
) -> Result<Json<Backups>, Error> {
    Ok(Json(Backups { backups: ops.backups(&admin).await? }))
}

pub(in crate::http) async fn back_up(
    State(ops): State<Arc<Ops>>,
    AdminCaller(caller, admin): AdminCaller,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Backup>, Error> {
    let BackupOptions { path } = body.optional_json(&caller).await?;
    ops.back_up(&admin, path).await.map(Json)
}

pub(in crate::http) async fn revocations(
    State(ops): State<Arc<Ops>>,
    AdminCaller(_, admin): AdminCaller,
    _: Params<NoParams>,
) -> Json<Revocations> {
    Json(Revocations { revocations: ops.revocations(&admin) })
}

pub(in crate::http) async fn revoke(
    State(ops): State<Arc<Ops>>,
    AdminCaller(caller, admin): AdminCaller,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Revocation>, Error> {
    let RevokeBody { jti } = body.json(&caller).await?;
    ops.revoke(&admin, jti).await.map(Json)
}
