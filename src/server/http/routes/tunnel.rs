//! `/tunnel`, the WebSocket for sites that cannot use UDP.
//!
//! The route needs no token, because a site authenticates inside the tunnel, just as it does on the
//! peer port.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};

use crate::http::extract::{NoParams, Params, author};
use crate::http::server::Upgrade;
use crate::ops::{Error, Ops, websocket_accept};
use kvs_client::api::code::Code;

const NO_UPGRADE: &str = "this route is a WebSocket for sites; a proxy in between must pass on the \
                          Upgrade and Connection headers, and use HTTP/1.1";
const NO_HUB: &str = "this node cannot be a hub, because it is not a member of a cluster";
const BUSY: Error = Error::fixed(Code::Overloaded, "too many sites are connecting; try again");

pub(in crate::http) async fn open(
    State(ops): State<Arc<Ops>>,
    _: Params<NoParams>,
    mut parts: Parts,
) -> Result<Response, Error> {
    let headers = &parts.headers;
    let upgrade =
        headers.get(UPGRADE).filter(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let key = upgrade.and(headers.get(SEC_WEBSOCKET_KEY)).ok_or_else(|| Error::bad(NO_UPGRADE))?;
    let on_upgrade = parts.extensions.remove().ok_or_else(|| Error::bad(NO_UPGRADE))?;
    let listener = ops.site_listener().ok_or_else(|| Error::bad(NO_HUB))?;
    let address = author(&ops, &parts).address;
    let tunnel =
        listener.reserve_tunnel(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into())).ok_or(BUSY)?;
    let accept = websocket_accept(key.as_bytes());
    let headers = [(UPGRADE, "websocket"), (SEC_WEBSOCKET_ACCEPT, &accept)];
    let upgrade = Extension(Arc::new(Upgrade { on_upgrade, tunnel }));
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers, upgrade).into_response())
}
