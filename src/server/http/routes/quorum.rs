//! `/quorum`: the voters that decide the strong keys.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Json;

use crate::http::extract::{NoParams, Params, RequestBody};
use crate::ops::{Admin, Caller, Error, NodeStatus, Ops};
use kvs_client::api::QuorumStatus;
use kvs_client::api::request::QuorumBody;

pub(in crate::http) async fn status(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
) -> Result<Json<QuorumStatus>, Error> {
    NodeStatus::new(&ops).quorum(&caller).await.map(Json)
}

pub(in crate::http) async fn set(
    admin: Admin,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<QuorumStatus>, Error> {
    let change: QuorumBody = body.json(admin.caller()).await?;
    admin.set_voters(change).await.map(Json)
}
