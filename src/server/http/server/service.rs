//! Passes each request to the router, and decides whether the connection stays open afterwards.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, EXPECT};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version};
use axum::response::Response;
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::socket::{SharedTransport, TrackedStream};
use super::state::{Phase, TrackedRequest, TrackedResponse};
use crate::ops::{ClientConnection, Tunnel};

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
pub(super) const CLOSE: HeaderValue = HeaderValue::from_static("close");

/// A request extension that describes the connection.
#[derive(Clone)]
pub(in crate::http) struct ConnectionInfo {
    pub(in crate::http) address: IpAddr,
    /// Whether the connection was accepted over the limit. See [`super::connections`].
    pub(in crate::http) is_surplus: bool,
    /// Whether the request was sent without waiting for the previous response.
    pub(in crate::http) is_pipelined: bool,
    transport: SharedTransport,
}

impl ConnectionInfo {
    pub(in crate::http) fn connection(&self) -> Arc<dyn ClientConnection> {
        self.transport.clone()
    }
}

/// A response extension, in an `Arc`. The tunnel takes over the connection after the response.
pub(in crate::http) struct Upgrade {
    pub(in crate::http) on_upgrade: OnUpgrade,
    pub(in crate::http) tunnel: Tunnel,
}

/// What the requests of one connection share.
pub(super) struct ConnectionService {
    pub(super) router: Router,
    pub(super) io: TrackedStream,
    /// The `Keep-Alive` header that advertises the idle timeout.
    pub(super) keep_alive: HeaderValue,
    pub(super) stop: CancellationToken,
    pub(super) upgrade: Mutex<Option<Upgrade>>,
}

impl ConnectionService {
    pub(super) async fn respond(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<TrackedResponse>, !> {
        let TrackedStream { transport, conn } = &self.io;
        // Nothing has been read since the last response, so this request did not wait for it.
        let is_pipelined = conn.phase() != Phase::ReadingHead;
        conn.on_request();
        if is_pipelined {
            // Every other connection gets its turn first, however many requests this one has sent.
            tokio::task::yield_now().await;
        }
        let version = request.version();
        let expects_continue = request.headers().contains_key(EXPECT);
        let wants_keep_alive = wants_keep_alive(version, request.headers());
        let mut request = request.map(|body| {
            if body.is_end_stream() {
                return Body::empty();
            }
            Body::new(TrackedRequest::new(body, Arc::clone(conn)))
        });
        request.extensions_mut().insert(ConnectionInfo {
            address: conn.peer,
            is_surplus: conn.is_surplus,
            is_pipelined,
            transport: Arc::clone(transport),
        });

        let mut response = self.router.clone().oneshot(request).await?;

        if response.status() == StatusCode::NOT_MODIFIED {
            // axum adds a length of zero, but on a 304 that would describe the value.
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        // HTTP/1.0 ends a body of unknown length by closing the connection.
        let must_close =
            version < Version::HTTP_11 && response.body().size_hint().exact().is_none();
        let may_stay_open = wants_keep_alive && !must_close && !conn.is_surplus;
        // Reading would send `100 Continue` and invite a body we don't want.
        let is_drained = conn.drain_body(may_stay_open && !expects_continue).await;
        // Closing during shutdown also keeps hyper from starting on a pipelined request.
        let stays_open = may_stay_open && is_drained && !self.stop.is_cancelled();
        let upgrade = response.extensions_mut().remove::<Arc<Upgrade>>();
        let headers = response.headers_mut();
        if let Some(upgrade) = upgrade {
            *self.upgrade.lock() = Arc::into_inner(upgrade);
            headers.insert(CONNECTION, const { HeaderValue::from_static("upgrade") });
        } else if stays_open {
            headers.insert(CONNECTION, const { HeaderValue::from_static("keep-alive") });
            headers.insert(KEEP_ALIVE, self.keep_alive.clone());
        } else {
            headers.insert(CONNECTION, CLOSE);
        }
        // Match the client's version, or hyper would advertise keep-alive to HTTP/1.0 clients.
        *response.version_mut() = version;
        Ok(response.map(|body| TrackedResponse { body, conn: Arc::clone(conn) }))
    }
}

/// Whether the client wants a persistent connection.
fn wants_keep_alive(version: Version, headers: &HeaderMap) -> bool {
    let has = |wanted: &str| {
        let options = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
        let mut options = options.flat_map(|value| value.split(','));
        options.any(|option| option.trim().eq_ignore_ascii_case(wanted))
    };
    !has("close") && (version >= Version::HTTP_11 || has("keep-alive"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alive_follows_the_connection_header() {
        let asks = |version, values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(CONNECTION, HeaderValue::from_static(value));
            }
            wants_keep_alive(version, &headers)
        };
        assert!(asks(Version::HTTP_11, &[]) && asks(Version::HTTP_11, &["keep-alive, te"]));
        assert!(!asks(Version::HTTP_11, &["te, Close"]));
        assert!(!asks(Version::HTTP_11, &["keep-alive", "close"]));
        assert!(asks(Version::HTTP_10, &["Keep-Alive"]) && !asks(Version::HTTP_10, &[]));
    }
}
