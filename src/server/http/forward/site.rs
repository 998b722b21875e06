//! The site's side of a forwarded request. The site authenticates the client, and relays the
//! request and its response.

use std::sync::Arc;

use axum::extract::{FromRequest as _, FromRequestParts as _, Request, State};
use axum::http::{Method, Uri};
use axum::middleware::Next;
use axum::response::Response;

use super::{ForwardKind, error_response};
use crate::http::consul;
use crate::http::extract::{
    AskedConsistency, RequestBody, authenticate_with, check_supported, find_wait, range_conditions,
    unescape,
};
use crate::http::relay::{BODY_BYTES_MAX, Relay, query_pairs};
use crate::ops::{Caller, Consistency, Error, Ops, Right};
use kvs_core::proto::quorum::STRONG_VALUE_BYTES_MAX;

/// The layer that sends a request to the hub instead of its handler, if it needs the voters.
pub(in crate::http) async fn divert(
    State(ops): State<Arc<Ops>>,
    mut request: Request,
    next: Next,
) -> Response {
    if let Some(uri) = with_default_quorum(&request) {
        *request.uri_mut() = uri;
    }
    let uri = request.uri().clone();
    let Some(need) = ForwardKind::of(request.method(), &uri) else {
        return next.run(request).await;
    };
    let relay = Relay::new(&request, request.method().is_safe() && !consul::is_consul_path(&uri));
    if matches!(need, ForwardKind::Txn) {
        request.extensions_mut().insert(relay);
        return next.run(request).await;
    }
    Box::pin(read_and_send(relay, &ops, need, request))
        .await
        .unwrap_or_else(|error| error_response(&uri, error))
}

/// Spells out that a listing asks the quorum by default, because a hub runs only the listings that
/// say so. Returns `None` for any other request.
fn with_default_quorum(request: &Request) -> Option<Uri> {
    let uri = request.uri();
    let is_choice = |pair| unescape(pair, true).is_ok_and(|it| it.starts_with("consistency"));
    if !["/ls/", "/scan/"].iter().any(|route| uri.path().starts_with(route))
        || query_pairs(uri).any(is_choice)
    {
        return None;
    }
    let wait = uri.query().and_then(find_wait);
    let conditions = range_conditions(request.headers(), AskedConsistency(None), wait).ok()?;
    let query: Vec<_> = query_pairs(uri).chain(["consistency=quorum"]).collect();
    let explicit: Uri = format!("{}?{}", uri.path(), query.join("&")).parse().ok()?;
    let is_strong = ForwardKind::of(request.method(), &explicit).is_some();
    (is_strong && conditions.default_consistency() == Consistency::Quorum).then_some(explicit)
}

async fn read_and_send(
    relay: Relay,
    ops: &Arc<Ops>,
    need: ForwardKind,
    request: Request,
) -> Result<Response, Error> {
    let (mut parts, body) = request.into_parts();
    let caller = if consul::is_consul_path(&parts.uri) {
        authenticate_with(ops, &parts, consul::token)?
    } else {
        Caller::from_request_parts(&mut parts, ops).await?
    };
    let is_write = !parts.method.is_safe();
    // The hub checks every right. This gives the same answer while the site is cut off.
    match need {
        ForwardKind::Key(key) => {
            caller.check(&key, if is_write { Right::SWAP } else { Right::READ })?;
        }
        ForwardKind::List(prefix) => caller.check_read_prefix(&prefix)?,
        ForwardKind::Tree(prefix) if !is_write => caller.check_list_in_scope(&prefix)?,
        ForwardKind::Tree(_) | ForwardKind::Sessions | ForwardKind::Txn => {}
    }
    if is_write && !consul::is_consul_path(&parts.uri) {
        // The hub cannot refuse a header that stays on the site.
        check_supported(&parts.headers)?;
    }
    let max = if parts.method == Method::PUT { STRONG_VALUE_BYTES_MAX } else { BODY_BYTES_MAX };
    let mut body = RequestBody::from_request(Request::from_parts(parts, body), ops).await?;
    let read = body.read(&caller, max, |size| size).await?;
    let (body, _memory) = read.ok_or_else(|| Error::value_too_large(STRONG_VALUE_BYTES_MAX))?;
    relay.send(ops, &caller, &body, is_write).await
}
