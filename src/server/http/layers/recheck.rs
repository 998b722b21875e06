//! Withholds a response if its caller has lost access since the request began.
//!
//! A request can wait for a change, for memory or for the quorum before it reads anything, and a
//! client can pause a stream. So the check comes after the reading, in one place for all routes.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use futures_util::StreamExt as _;

use crate::http::respond::EVENT_STREAM;
use crate::ops::{Caller, Error, Ops};

pub(super) fn recheck(
    ops: &Arc<Ops>,
    caller: &Caller,
    is_read: bool,
    response: Response,
) -> Result<Response, Error> {
    // A write that may have happened reports its outcome. One that was refused is like a read,
    // because its response can show the current value.
    if !is_read && !response.status().is_client_error() {
        return Ok(response);
    }
    ops.recheck(caller)?;
    // A watch checks for itself, since it can end without an error.
    if response.body().size_hint().exact().is_some()
        || response.headers().get(CONTENT_TYPE).is_some_and(|it| it == EVENT_STREAM)
    {
        return Ok(response);
    }
    let (ops, caller) = (Arc::clone(ops), caller.clone());
    // An error breaks the connection, so that the client cannot take a part for the whole.
    let check = move |batch| ops.recheck(&caller).map_err(axum::Error::new).and(batch);
    Ok(response.map(|body| Body::from_stream(body.into_data_stream().map(check))))
}
