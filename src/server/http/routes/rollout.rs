//! `/rollout/{prefix}` and `/rollouts`: what `kvs apply` has written, and which sites run it.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{Json, Response};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::http::extract::{NoParams, Params, ReadPrefix, prefix};
use crate::http::respond::{self, JSON};
use crate::ops::{Caller, Error, Ops, RolloutReader};
use kvs_client::api::rollout::Rollouts;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct RolloutQuery {
    /// `true` lists the keys instead of the sites.
    keys: bool,
}

pub(in crate::http) async fn get(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<RolloutQuery>,
) -> Result<Response, Error> {
    let rollout = RolloutReader { ops: &ops, caller: &caller }.read(prefix, query.keys).await?;
    Ok(respond::ok(JSON, rollout.render(respond::write_json).await?))
}

pub(in crate::http) async fn heartbeat(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    uri: Uri,
    params: Result<Params<NoParams>, Error>,
) -> Result<StatusCode, Error> {
    // `ReadPrefix` would reject a follower whose prefix is outside the site's scope.
    ops.on_follower_heartbeat(&caller, &prefix(uri.path())?)
        .and(params)
        .map(|_| StatusCode::NO_CONTENT)
}

pub(in crate::http) async fn list(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
) -> Result<Json<Rollouts>, Error> {
    Ok(Json(Rollouts {
        prefixes: RolloutReader { ops: &ops, caller: &caller }.followed_prefixes().await?,
    }))
}
