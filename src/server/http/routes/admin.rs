//! Administration: sync, mode, leaving, backups and token revocation.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{Json, Response};

use crate::http::extract::{NoParams, Params, RequestBody};
use crate::http::respond;
use crate::ops::{Admin, Caller, Error, NodeStatus, Ops};
use kvs_client::api::request::{BackupOptions, LeaveBody, ModeBody, RevokeBody};
use kvs_client::api::{BackupBody, Backups, Left, Mode, Revocation, RevocationsBody, Sessions};

pub(in crate::http) async fn sync(
    admin: Admin,
    _: Params<NoParams>,
) -> Result<Json<Sessions>, Error> {
    Ok(Json(Sessions { peers: admin.sync().await? }))
}

pub(in crate::http) async fn mode(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
) -> Result<Json<Mode>, Error> {
    Ok(Json(Mode { mode: NodeStatus::new(&ops).mode(&caller)? }))
}

pub(in crate::http) async fn set_mode(
    admin: Admin,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Mode>, Error> {
    let ModeBody { mode } = body.json(admin.caller()).await?;
    admin.set_mode(mode).await?;
    Ok(Json(Mode { mode }))
}

pub(in crate::http) async fn leave(
    admin: Admin,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Left>, Error> {
    let LeaveBody { name, force } = body.optional_json(admin.caller()).await?;
    admin.leave(&name, force).await.map(Json)
}

pub(in crate::http) async fn backups(
    admin: Admin,
    _: Params<NoParams>,
) -> Result<Json<Backups>, Error> {
    Ok(Json(Backups { backups: admin.backups().await? }))
}

pub(in crate::http) async fn back_up(
    admin: Admin,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<BackupBody>, Error> {
    let BackupOptions { path } = body.optional_json(admin.caller()).await?;
    admin.back_up(path).await.map(Json)
}

pub(in crate::http) async fn revocations(
    admin: Admin,
    _: Params<NoParams>,
) -> Result<Response, Error> {
    respond::large_json(move || RevocationsBody { revocations: admin.revocations() }).await
}

pub(in crate::http) async fn revoke(
    admin: Admin,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Revocation>, Error> {
    let RevokeBody { jti } = body.json(admin.caller()).await?;
    admin.revoke(jti).await.map(Json)
}
