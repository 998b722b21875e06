//! Carries a site's request to its hub, and the response back. `forward` decides which requests are
//! relayed.
//!
//! Each request has a stream of its own:
//!
//! 1. The site sends a [`RequestHead`] as JSON, then the body. It finishes the stream early to
//!    make the hub stop waiting.
//! 2. The hub sends empty frames while it works, then a [`ResponseHead`] as JSON, the body and
//!    an empty frame.

use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::Response;
use futures_util::stream;
use serde::{Deserialize, Serialize};

use super::respond;
use crate::ops::{Caller, Error, Ops, Rights};
use kvs_client::api::Problem;
use kvs_client::api::code::Code;
use kvs_cluster::site::HubStream;
use kvs_core::proto::site::FRAME_BYTES_MAX;

pub(super) const CHUNK_BYTES: usize = FRAME_BYTES_MAX / 2;
/// As much as a register can hold.
pub(super) const BODY_BYTES_MAX: usize = 2 << 20;
/// A lock's holder must notice a cut before its session ends, even on a metered link.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(3);
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(10);

/// All other headers stay on the site, as does the client's token.
pub(super) const REQUEST_HEADERS: [&str; 10] = [
    "accept",
    "content-type",
    "idempotency-key",
    "if-match",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "kvs-seen",
    "range",
    "x-request-id",
];

/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct RequestHead {
    pub(super) method: String,
    /// The path and query.
    pub(super) target: String,
    pub(super) headers: Vec<(String, String)>,
    pub(super) rights: Rights,
    pub(super) body_bytes: usize,
}

/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct ResponseHead {
    pub(super) status: u16,
    pub(super) headers: Vec<(String, String)>,
}

const OUTCOME_UNKNOWN: Error = Error::fixed(
    Code::OutcomeUnknown,
    "this site's hub did not answer, and the write may or may not have happened; to find out, \
     repeat it with the same `Idempotency-Key` or the same condition",
);

/// What the hub gets to know of a request's head. A transaction's handler finds it in an extension.
#[derive(Clone)]
pub(super) struct Relay {
    method: Method,
    uri: Uri,
    headers: Vec<(String, String)>,
    /// Whether the response gets a `Kvs-Position`.
    needs_position: bool,
}

impl Relay {
    pub(super) fn new(request: &Request, needs_position: bool) -> Self {
        let headers = encode_headers(request.headers(), |name| REQUEST_HEADERS.contains(&name));
        Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            headers,
            needs_position,
        }
    }

    /// Has the hub run the request, and returns its response.
    pub(super) async fn send(
        self,
        ops: &Ops,
        caller: &Caller,
        body: &[u8],
        is_write: bool,
    ) -> Result<Response, Error> {
        let Self { method, uri, headers, needs_position } = self;
        let query: Vec<_> = query_pairs(&uri).filter(|pair| !pair.starts_with("token=")).collect();
        let target = if query.is_empty() {
            uri.path().to_owned()
        } else {
            format!("{}?{}", uri.path(), query.join("&"))
        };
        let head = RequestHead {
            method: method.to_string(),
            target,
            headers,
            rights: caller.rights(),
            body_bytes: body.len(),
        };
        let head = serde_json::to_vec(&head).map_err(Error::internal)?;
        if head.len() > CHUNK_BYTES || body.len() > BODY_BYTES_MAX {
            let detail = "a site forwards at most 32 KiB of headers and a body of 2 MiB; send less";
            return Err(Error::fixed(Code::BodyTooLarge, detail));
        }
        let (mut hub, position) = ops.open_hub_stream(is_write).await?;
        let ended = hub.ended.clone();
        let silent = || Error::hub_unreachable("it stopped answering");
        for frame in [head.as_slice()].into_iter().chain(body.chunks(CHUNK_BYTES)) {
            let idle = SILENCE_MAX + hub.stream.sending_time(0);
            // The hub does nothing until it has the whole body.
            ops.recheck(caller)?;
            let sent = ended.run_until_cancelled(hub.stream.send_within(frame, idle)).await;
            sent.ok_or_else(silent)?.map_err(Error::hub_unreachable)?;
        }
        let received = ended.run_until_cancelled(receive(ops, caller, hub)).await;
        if !is_write {
            // The layers take every transaction for a write.
            ops.recheck(caller)?;
        }
        match received.flatten() {
            // A waiting write may have been under way when it was cancelled.
            Some(Err(why)) if is_write && why.code == Code::ShuttingDown => Err(OUTCOME_UNKNOWN),
            Some(Ok(response)) if needs_position => Ok(respond::with_position(response, position)),
            Some(result) => result,
            None if is_write => Err(OUTCOME_UNKNOWN),
            None => Err(silent()),
        }
    }
}

/// Returns the response, or why the request was abandoned, or `None` if the stream failed.
async fn receive(
    ops: &Ops,
    caller: &Caller,
    mut hub: HubStream,
) -> Option<Result<Response, Error>> {
    let mut abandoned = pin!(ops.await_abort(caller));
    let mut reason = None;
    let head: ResponseHead = loop {
        let idle = SILENCE_MAX + hub.stream.sending_time(0);
        tokio::select! {
            biased;
            frame = hub.stream.receive_within(idle) => match frame.ok()?? {
                heartbeat if heartbeat.is_empty() => {}
                head => break serde_json::from_slice(&head).ok()?,
            },
            why = &mut abandoned, if reason.is_none() => {
                reason = Some(why);
                // This fails if the hub has already answered.
                let _ = hub.stream.finish().await;
            }
        }
    };
    let status = StatusCode::from_u16(head.status).ok()?;
    // Whatever the reason was, the hub takes it for a client that has left.
    if let Some(why) = reason
        && why.code != Code::BadRequest
        && status == StatusCode::BAD_REQUEST
    {
        return Some(Err(why));
    }
    let mut body = Body::from_stream(stream::try_unfold(hub, |mut hub| async move {
        match hub.stream.receive_within(SILENCE_MAX).await {
            Ok(Some(chunk)) if chunk.is_empty() => Ok(None),
            Ok(Some(chunk)) => Ok(Some((chunk, hub))),
            _ => Err("the hub's response was cut short"),
        }
    }));
    let headers = decode_headers(head.headers);
    let length = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    // Consul's API gives 500 for every failure of the quorum.
    let mut has_missed_quorum = matches!(head.status, 500 | 504);
    // Once a response has begun, a failure can only reset the client's connection.
    if status.is_server_error() || length.is_some_and(|length: usize| length <= CHUNK_BYTES) {
        let bytes = to_bytes(body, CHUNK_BYTES).await.ok()?;
        has_missed_quorum |= status.is_server_error()
            && serde_json::from_slice::<Problem<'_>>(&bytes)
                .is_ok_and(|it| it.code == Code::NoQuorum.info().name);
        body = bytes.into();
    }
    ops.set_missed_quorum(has_missed_quorum);
    Some(Ok(respond::response(status, headers, body)))
}

pub(super) fn query_pairs(uri: &Uri) -> impl Iterator<Item = &str> {
    uri.query().into_iter().flat_map(|query| query.split('&'))
}

pub(super) fn encode_headers(
    headers: &HeaderMap,
    passes: impl Fn(&str) -> bool,
) -> Vec<(String, String)> {
    let passing = headers.iter().filter(|(name, _)| passes(name.as_str()));
    passing
        .map(|(name, it)| (name.to_string(), String::from_utf8_lossy(it.as_bytes()).into()))
        .collect()
}

pub(super) fn decode_headers(headers: Vec<(String, String)>) -> HeaderMap {
    headers.into_iter().filter_map(|(name, it)| name.parse().ok().zip(it.parse().ok())).collect()
}
