//! Reads request bodies within the size, speed and memory limits.
//!
//! An oversized body is rejected up front if it has a `Content-Length`, and otherwise as soon as it
//! exceeds the limit. Memory is reserved as bytes arrive, never based on the declared length.

use axum::body::HttpBody;
use axum::extract::Request;
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::time::timeout_at;

use crate::http::access::Grant;
use crate::http::access::address::ClientAddress;
use crate::http::answer::error::Error;
use crate::http::server::limits::{BYTE_TIME, BodyPermit, LARGE_BYTES_MIN};
use crate::http::state::{App, PARSING_FACTOR, parsed_bytes};

/// Reads a raw value and reserves memory for it.
///
/// # Errors
/// `value_too_large`, `request_timeout`, `overloaded`, or `bad_request` for a truncated body.
pub(crate) async fn value(app: &App, request: Request) -> Result<(Bytes, BodyPermit), Error> {
    let max = app.state.config.limits.value_bytes_max;
    read(app, request, max, |size| size).await?.ok_or(Error::ValueTooLarge(max))
}

/// Reads a JSON body, reserves memory for it and passes it to `parse`. `entries_max` is the maximum
/// number of list entries in the whole body.
///
/// # Errors
/// `body_too_large`, `request_timeout`, `overloaded`, `bad_request` for a truncated body, or any
/// error from `parse`.
pub(crate) async fn parsed<T: Send + 'static>(
    app: &App,
    request: Request,
    entries_max: usize,
    parse: impl FnOnce(&Bytes) -> Result<T, Error> + Send + 'static,
) -> Result<(T, BodyPermit), Error> {
    let max = app.state.config.limits.body_bytes_max;
    let needs = |size: usize| parsed_bytes(size, entries_max);
    let (body, permit) = read(app, request, max, needs).await?.ok_or(Error::BodyTooLarge(max))?;
    let size = body.len();
    let parse = move || parse(&body);
    if size < LARGE_BYTES_MIN {
        return Ok((parse()?, permit));
    }
    // Holders of this separate budget never wait for more, so it cannot deadlock.
    let _parsing = app.parsing.permit(PARSING_FACTOR * size).await?;
    Ok((app.work(size, parse).await?, permit))
}

/// Reads a body and reserves `needs(size)` bytes. Returns `None` if it is larger than `max`.
async fn read(
    app: &App,
    request: Request,
    max: usize,
    needs: impl Fn(usize) -> usize,
) -> Result<Option<(Bytes, BodyPermit)>, Error> {
    let rate_client = request.extensions().get::<Grant>().and_then(|grant| grant.rate_client);
    let (client, mut body) = (ClientAddress::of(request.extensions()), request.into_body());
    let announced = body.size_hint().exact().map(|n| usize::try_from(n).unwrap_or(usize::MAX));
    if announced.is_some_and(|n| n > max) {
        return Ok(None);
    }
    let max = announced.unwrap_or(max);
    let mut permit = BodyPermit::new(client, needs(max));
    let clock = &app.state.clock;
    let silence_max = app.state.config.limits.request_timeout;
    let mut deadline = clock.instant() + silence_max;
    // Copy the frames, so that a small value does not pin the connection's large read buffer.
    let mut bytes = Vec::new();
    loop {
        let frame = timeout_at(deadline, body.frame()).await;
        let Some(frame) = frame.map_err(|_| Error::REQUEST_TIMEOUT)? else { break };
        let frame =
            frame.map_err(|_| Error::bad("the body is truncated or malformed; send it again"))?;
        let Ok(data) = frame.into_data() else { continue };
        if let Some(client) = rate_client {
            app.access.rates.charge_bytes(client, data.len());
        }
        if data.len() > max - bytes.len() {
            return Ok(None);
        }
        // Each byte extends the deadline, but a client cannot save up for a longer pause.
        let received_at = clock.instant();
        let earned = BYTE_TIME * u32::try_from(data.len()).unwrap_or(u32::MAX);
        deadline = (deadline + earned).min(received_at + silence_max);
        let size = bytes.len() + data.len();
        if size > bytes.capacity() {
            // Double the capacity to amortise copying.
            let capacity = size.max(max.min(2 * bytes.capacity()));
            app.bodies.grow(&mut permit, needs(capacity)).await?;
            // Time spent waiting for memory does not count against the client.
            deadline += clock.instant() - received_at;
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&data);
    }
    assert!(bytes.len() <= max, "the body exceeded its limit");
    bytes.shrink_to_fit();
    if announced.is_none() {
        app.bodies.shrink(&mut permit, needs(bytes.len()));
    }
    Ok(Some((Bytes::from(bytes), permit)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use axum::body::Body;

    use super::*;
    use crate::http::tests::rig;
    use crate::store::memory::Memory;

    fn app() -> Arc<App> {
        rig::app(Arc::new(Memory::default()), |config| {
            config.limits.body_memory_bytes_max = 32 << 20;
        })
    }

    /// A body that sends `chunks` chunks of `size` bytes, `pause` apart, and then stalls.
    fn slow(size: usize, chunks: usize, pause: Duration) -> Body {
        let chunk = Bytes::from(vec![7; size]);
        let stream = futures_util::stream::unfold(0, move |sent| {
            let chunk = chunk.clone();
            async move {
                if sent == chunks {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(pause).await;
                Some((Ok::<_, std::io::Error>(chunk), sent + 1))
            }
        });
        Body::from_stream(stream)
    }

    #[tokio::test]
    async fn a_body_stops_at_its_limit() {
        let app = app();
        let chunks = |n: usize| {
            let chunk = || Ok::<_, std::io::Error>(Bytes::from_static(b"12345"));
            Body::from_stream(futures_util::stream::iter((0..n).map(move |_| chunk())))
        };
        let read = async |body| read(&app, Request::new(body), 10, |size| size).await;
        assert_eq!(read(chunks(2)).await.unwrap().unwrap().0.len(), 10);
        assert!(read(chunks(3)).await.unwrap().is_none());
        assert!(read(chunks(0)).await.unwrap().unwrap().0.is_empty());
        let cut = futures_util::stream::iter([Err::<Bytes, _>(std::io::Error::other("cut"))]);
        assert!(read(Body::from_stream(cut)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_is_silent_or_too_slow_ends_and_a_steady_one_does_not() {
        let app = app();
        let began = app.state.clock.instant();
        let timed_out = async |body| {
            let began = app.state.clock.instant();
            let read = value(&app, Request::new(body)).await;
            assert!(matches!(read, Err(e) if e.code().info().name == "request_timeout"));
            app.state.clock.instant() - began
        };
        assert!(timed_out(slow(25, 1, Duration::from_secs(1))).await < Duration::from_secs(31));
        // One byte every 10 seconds is below the minimum rate.
        assert!(timed_out(slow(1, 1000, Duration::from_secs(10))).await < Duration::from_secs(41));
        // A large burst does not earn a longer pause.
        assert_eq!(timed_out(slow(1 << 20, 1, Duration::ZERO)).await.as_secs(), 30);
        assert_eq!(timed_out(slow(1000, 600, Duration::from_secs(1))).await.as_secs(), 630);
        // 1,500 bytes per second is fast enough to continue indefinitely.
        let steady = timed_out(slow(1500, 600, Duration::from_secs(1))).await;
        assert_eq!(steady.as_secs(), 630, "it ended only when the client fell silent");
        assert!(app.state.clock.instant() - began > Duration::from_secs(600));
    }

    /// Stalled uploads reserve only what they have sent, so they do not block other requests.
    #[tokio::test(start_paused = true)]
    async fn announced_bytes_take_no_memory() {
        let app = app();
        let mut stalled = tokio::task::JoinSet::new();
        for _ in 0..500 {
            let app = Arc::clone(&app);
            let body = slow(25, 1, Duration::ZERO);
            stalled.spawn(async move { value(&app, Request::new(body)).await.is_ok() });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        for size in [100, 60_000, 15 << 20] {
            let (bytes, _permit) =
                value(&app, Request::new(Body::from(vec![7; size]))).await.unwrap();
            assert_eq!(bytes.len(), size);
        }
        while let Some(read) = stalled.join_next().await {
            assert!(!read.unwrap());
        }
    }
}
