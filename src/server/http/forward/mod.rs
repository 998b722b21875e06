//! Requests that a site hands to its hub: those for strong keys and for Consul's sessions.
//!
//! The hub runs the whole request through its own router, so it takes one round trip of the site's
//! link, however often the voters are asked. `relay` has the messages.

mod hub;
mod site;

use axum::http::{Method, Uri};
use axum::response::{IntoResponse as _, Response};

pub use hub::serve_sites;
pub(super) use site::divert;

use super::consul;
use super::extract::unescape;
use super::relay::query_pairs;
use crate::ops::Error;
use crate::ops::consul::key_of;
use kvs_core::model::{Key, Prefix, TextPrefix};

/// What a request needs the hub for.
enum ForwardKind {
    Key(Key),
    List(Prefix),
    /// Consul's keys by prefix.
    Tree(TextPrefix),
    Sessions,
    /// Only the body tells whether the keys are strong.
    Txn,
}

impl ForwardKind {
    /// Returns `None` if a site answers the request itself, and a hub therefore refuses it.
    fn of(method: &Method, uri: &Uri) -> Option<Self> {
        let is_consul = consul::is_consul_path(uri);
        let path = uri.path().get(if is_consul { consul::BASE.len() } else { 0 }..)?;
        if path == "/txn" {
            return Some(Self::Txn);
        }
        let (route, rest) = path.strip_prefix('/')?.split_once('/')?;
        if is_consul && route == "session" {
            return Some(Self::Sessions);
        }
        let rest = unescape(rest, false).ok()?;
        let is_read = method.is_safe();
        let has = |name| consul::parameter(uri, name).is_some();
        let asks =
            |wanted| query_pairs(uri).any(|it| unescape(it, true).is_ok_and(|it| it == wanted));
        let strong = |key: Option<Key>| key.filter(Key::is_strong).map(Self::Key);
        match (is_consul, route) {
            (true, "kv") if is_read && has("stale") => None,
            (true, "kv") if has("recurse") || has("keys") => {
                let prefix = TextPrefix::from(&*rest);
                prefix.is_strong().then_some(Self::Tree(prefix))
            }
            (true, "kv") => strong(key_of(&rest).ok()),
            (false, "kv" | "cas") if is_read && asks("consistency=local") => None,
            (false, "kv" | "touch" | "cas") => strong(Key::parse(&rest).ok()),
            (false, "ls" | "scan") if is_read && asks("consistency=quorum") => {
                Prefix::parse(&rest).ok().filter(Prefix::is_strong).map(Self::List)
            }
            _ => None,
        }
    }
}

/// Words an error in the way of the API that `uri` belongs to.
fn error_response(uri: &Uri, error: Error) -> Response {
    if consul::is_consul_path(uri) {
        consul::ConsulError::from(error).into_response()
    } else {
        error.into_response()
    }
}
