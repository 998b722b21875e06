//! The hub's side of a forwarded request. The site may have been stolen, so nothing that it sends
//! is trusted.

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, Uri, Version};
use axum::response::Response;
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::{ForwardKind, error_response};
use crate::http::extract::Forwarder;
use crate::http::relay::{
    BODY_BYTES_MAX, CHUNK_BYTES, HEARTBEAT, REQUEST_HEADERS, RequestHead, ResponseHead,
    SILENCE_MAX, decode_headers, encode_headers,
};
use crate::http::respond::{KVS_SEEN, ProblemResponse};
use crate::http::router;
use crate::ops::{Error, Ops};
use kvs_client::api::code::Code;
use kvs_cluster::peer::Stream;
use kvs_cluster::site::Forwarded;

/// The site sets its own. The hub's position would tell it how much is written outside its scope.
const WITHHELD_HEADERS: [&str; 4] = ["kvs-position", "kvs-node", "x-request-id", "cache-control"];

/// Runs the requests that sites forward until `stop` is cancelled, then waits up to
/// `limits.shutdown_wait` for those in progress.
pub async fn serve_sites(
    mut requests: mpsc::Receiver<Forwarded>,
    ops: Arc<Ops>,
    stop: CancellationToken,
) {
    let router = router(Arc::clone(&ops));
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = tasks.join_next() => {}
            Some(request) = requests.recv() => {
                tasks.spawn(serve_forwarded(Arc::clone(&ops), router.clone(), request));
            }
        }
    }
    drop(requests);
    let finished = async { while tasks.join_next().await.is_some() {} };
    let _ = timeout(ops.config().limits.shutdown_wait, finished).await;
}

/// Returns `None` if the stream fails or the site breaks the protocol.
async fn serve_forwarded(ops: Arc<Ops>, router: Router, forwarded: Forwarded) -> Option<()> {
    let Forwarded { site, address, mut stream, ended } = forwarded;
    let head = ended.run_until_cancelled(stream.receive_within(SILENCE_MAX)).await?.ok()??;
    let RequestHead { method, target, mut headers, rights, body_bytes } =
        serde_json::from_slice(&head).ok()?;
    drop(head);
    let method: Method = method.parse().ok()?;
    let uri: Uri = target.parse().ok()?;
    let left = ended.child_token();
    let admitted = if ForwardKind::of(&method, &uri).is_some() && body_bytes <= BODY_BYTES_MAX {
        ops.authenticator().admit_forwarded(site, rights, body_bytes, left.clone())
    } else {
        Err(Error::fixed(Code::OutOfScope, "a hub only runs requests for strong keys and sessions"))
    };
    let response = match admitted {
        Ok(caller) => {
            let body = ended.run_until_cancelled(read_body(&mut stream, body_bytes)).await??;
            // HTTP/1.0 needs no `Host`.
            let request = Request::builder().version(Version::HTTP_10).method(method).uri(&uri);
            let sender = Forwarder { caller: caller.clone(), address: address.ip().to_canonical() };
            let mut request = request.extension(sender).body(body).ok()?;
            headers.retain(|(name, _)| REQUEST_HEADERS.contains(&name.as_str()));
            *request.headers_mut() = decode_headers(headers);
            if request.headers().contains_key(KVS_SEEN) {
                // The site has waited for these writes. The header only stays to make `wait` valid.
                request.headers_mut().insert(KVS_SEEN, HeaderValue::from_static(""));
            }
            reword_error(&uri, run(router, request, &mut stream, &left).await)
        }
        Err(error) => error_response(&uri, error),
    };
    ended.run_until_cancelled(send_response(&mut stream, response)).await?
}

async fn read_body(stream: &mut Stream, bytes: usize) -> Option<Body> {
    let mut body = Vec::with_capacity(bytes);
    while body.len() < bytes {
        let chunk = stream.receive_within(SILENCE_MAX).await.ok()??;
        if !(1..=bytes - body.len()).contains(&chunk.len()) {
            return None;
        }
        body.extend_from_slice(&chunk);
    }
    Some(body.into())
}

/// Runs a request to its end even if the site leaves, which only ends any waiting. Otherwise a site
/// could pile up writes that no longer count against its limits.
async fn run(
    router: Router,
    request: Request,
    stream: &mut Stream,
    left: &CancellationToken,
) -> Response {
    let mut response = pin!(router.oneshot(request));
    loop {
        tokio::select! {
            biased;
            Ok(response) = &mut response => return response,
            _ = stream.receive(), if !left.is_cancelled() => left.cancel(),
            () = sleep(HEARTBEAT) => {
                let sent = left.run_until_cancelled(stream.send_within(&[], SILENCE_MAX)).await;
                if !matches!(sent, Some(Ok(()))) {
                    left.cancel();
                }
            }
        }
    }
}

/// Rewords the errors that name members, or that the site's client would take to mean the site.
fn reword_error(uri: &Uri, response: Response) -> Response {
    let Some(code) = ProblemResponse::attached_error(&response).map(|error| error.code) else {
        return response;
    };
    let error = match code {
        Code::NoQuorum => Error::hub_unreachable("no majority of the voters answered the hub"),
        Code::Syncing => Error::hub_unreachable("the hub is not ready"),
        Code::ShuttingDown => Error::fixed(code, "this site's hub is stopping; try again"),
        Code::ReadOnly => {
            Error::fixed(code, "this site's hub is read-only; run `kvs mode normal` there")
        }
        _ => return response,
    };
    error_response(uri, error)
}

async fn send_response(stream: &mut Stream, response: Response) -> Option<()> {
    let headers = encode_headers(response.headers(), |name| !WITHHELD_HEADERS.contains(&name));
    let head = ResponseHead { status: response.status().as_u16(), headers };
    send(stream, &serde_json::to_vec(&head).ok()?).await?;
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        let data = frame.ok()?.into_data().unwrap_or_default();
        for chunk in data.chunks(CHUNK_BYTES) {
            send(stream, chunk).await?;
        }
    }
    send(stream, &[]).await
}

async fn send(stream: &mut Stream, frame: &[u8]) -> Option<()> {
    stream.send_within(frame, SILENCE_MAX + stream.sending_time(0)).await.ok()
}
