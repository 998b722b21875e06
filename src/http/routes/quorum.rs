//! `/quorum`: the voters that decide the strong keys.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Json;

use crate::api::QuorumStatus;
use crate::api::request::QuorumBody;
use crate::http::extract::{AdminCaller, NoParams, Params, RequestBody};
use crate::ops::{Caller, Error, Ops};

pub(in crate::http) async fn status(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
) -> Result<Json<QuorumStatus>, Error> {
    ops.quorum(&caller).await.map(Json)
}

pub(in crate::http) async fn set(
    State(ops): State<Arc<Ops>>,
    AdminCaller(caller, admin): AdminCaller,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<QuorumStatus>, Error> {
    let change: QuorumBody = body.json(&caller).await?;
    ops.set_voters(&admin, change).await.map(Json)
}
