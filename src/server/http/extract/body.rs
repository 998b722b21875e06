//! Reads request bodies within the size, speed and memory limits.
//!
//! An oversized body is rejected up front if it has a `Content-Length`, and otherwise as soon as it
//! exceeds the limit. Memory is reserved as bytes arrive, never based on the declared length.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequest, Request};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::time::timeout_at;
use uuid::Uuid;

use super::headers::{check_encoding, content_type};
use super::writes::{ParsedSwap, parse_ack, parse_batch, parse_swap, parse_txn};
use super::{json, patch};
use crate::http::respond::{JSON_PATCH, MERGE_PATCH};
use crate::http::server::BYTE_TIME;
use crate::ops::{Batch, BodyPermit, Caller, Error, Extra, Ops, compute, json_body_bytes};
use kvs_client::api::code::Code;
use kvs_client::api::reports::MergeBody;
use kvs_core::model::Key;
use kvs_core::model::json::merge_three_way;
use kvs_core::model::patch::Patch;
use kvs_core::model::text;
use kvs_runtime::config::LimitsConfig;
use kvs_store::{Change, Lifetime, PatchChange, Txn};

/// The limit for a body that has no values. A list of short strings takes fifteen times its size
/// once it is parsed. This has room for the names of 10,000 sites.
const SMALL_BYTES_MAX: usize = 1 << 20;

/// A body that has not been read yet. Reading it takes a [`Caller`], whose limits then apply.
///
/// Each method returns the parsed body and the memory that is reserved for it.
pub(in crate::http) struct RequestBody {
    ops: Arc<Ops>,
    headers: HeaderMap,
    body: Body,
    is_optional: bool,
}

impl FromRequest<Arc<Ops>> for RequestBody {
    type Rejection = Error;

    async fn from_request(request: Request, ops: &Arc<Ops>) -> Result<Self, Error> {
        let (parts, body) = request.into_parts();
        check_encoding(&parts.headers)?;
        Ok(Self { ops: Arc::clone(ops), headers: parts.headers, body, is_optional: false })
    }
}

impl RequestBody {
    /// Reads the bytes of a value.
    pub(in crate::http) async fn value(
        &mut self,
        caller: &Caller,
    ) -> Result<(Bytes, BodyPermit), Error> {
        let max = self.ops.config().limits.value_bytes_max;
        self.read(caller, max, |size| size).await?.ok_or_else(|| Error::value_too_large(max))
    }

    /// Reads a value with its content type.
    pub(in crate::http) async fn put(
        mut self,
        caller: &Caller,
        lifetime: Lifetime,
    ) -> Result<(Change, BodyPermit), Error> {
        let content_type = content_type(&self.headers)?;
        let (bytes, permit) = self.value(caller).await?;
        if bytes.is_empty() && !self.headers.contains_key(CONTENT_TYPE) {
            // The client probably wanted to renew the value, not erase it.
            return Err(Error::bad(
                "the request has no body and no Content-Type; nothing was written. To renew the \
                 value, use `POST /touch/{key}?ttl=10s`. To store an empty value, send a \
                 Content-Type",
            ));
        }
        let size = bytes.len();
        let hashed = compute(size, move || Change::put(content_type, bytes, lifetime));
        Ok((hashed.await, permit))
    }

    /// Reads a JSON patch (RFC 6902) or merge patch (RFC 7396), as `Content-Type` says.
    pub(in crate::http) async fn patch(
        self,
        caller: &Caller,
        lifetime: Lifetime,
    ) -> Result<(Change, BodyPermit), Error> {
        let given = self.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let essence = given.and_then(|text| text.split(';').next()).unwrap_or_default().trim();
        let is_list = essence.eq_ignore_ascii_case(JSON_PATCH);
        if !is_list && !essence.eq_ignore_ascii_case(MERGE_PATCH) {
            return Err(Error::new(
                Code::UnsupportedMedia,
                "a patch needs the Content-Type application/merge-patch+json (fields to set, or \
                 null to remove one) or application/json-patch+json (a list of operations)",
            ));
        }
        let parse = move |body: &Bytes, limits: &LimitsConfig| {
            let whole = serde_json::from_slice(body).map_err(|error| json::bad_json(&error))?;
            let patch = if is_list {
                patch::operations(whole, body, limits)?
            } else {
                Patch::Merge(patch::text_of(whole, body))
            };
            Ok(Change::Patch(Box::new(PatchChange::new(patch, lifetime, limits.value_bytes_max))))
        };
        self.parse(caller, usize::from(is_list), parse).await
    }

    pub(in crate::http) async fn swap(
        self,
        caller: &Caller,
    ) -> Result<(ParsedSwap, BodyPermit), Error> {
        self.parse(caller, 0, |body, _| parse_swap(body)).await
    }

    /// Returns the text too, which a site may have to forward.
    pub(in crate::http) async fn txn(
        self,
        caller: &Caller,
    ) -> Result<((Txn, Bytes), BodyPermit), Error> {
        self.parse(caller, 3, |text, limits| Ok((parse_txn(text, limits)?, text.clone()))).await
    }

    /// Reads a batch, each of whose writes gets the `uuid`.
    pub(in crate::http) async fn batch(
        self,
        caller: &Caller,
        uuid: Option<Uuid>,
    ) -> Result<(Batch, BodyPermit), Error> {
        self.parse(caller, 1, move |body, limits| parse_batch(body, limits, uuid)).await
    }

    /// Reads the keys of an acknowledgement.
    pub(in crate::http) async fn ack(
        self,
        caller: &Caller,
    ) -> Result<(BTreeSet<Key>, BodyPermit), Error> {
        self.parse(caller, 1, |body, _| parse_ack(body)).await
    }

    /// Reads three documents and merges them. That takes memory in the way that parsing does.
    pub(in crate::http) async fn merged(
        self,
        caller: &Caller,
    ) -> Result<(String, BodyPermit), Error> {
        let merge = |body: &Bytes, limits: &LimitsConfig| {
            let MergeBody { base, ours, theirs } = json::object(body)?;
            let (base, ours, theirs) = (base.map(RawValue::get), ours.get(), theirs.get());
            if base.into_iter().chain([ours, theirs]).any(|it| it.len() > limits.value_bytes_max) {
                return Err(Error::value_too_large(limits.value_bytes_max));
            }
            merge_three_way(base, ours, theirs).map_err(|conflict| {
                let detail =
                    "both sides have changed the `fields` in different ways; choose their values";
                Error::fixed(Code::MergeConflict, detail)
                    .with(Extra::Fields(conflict.fields.into()))
            })
        };
        self.parse(caller, 0, merge).await
    }

    /// Reads a small JSON object.
    pub(in crate::http) async fn json<T: DeserializeOwned + Send + 'static>(
        self,
        caller: &Caller,
    ) -> Result<T, Error> {
        let parse = |body: &Bytes, _: &LimitsConfig| {
            if body.len() > SMALL_BYTES_MAX {
                let detail = "the JSON body is larger than 1 MiB, the limit for this route";
                return Err(Error::fixed(Code::BodyTooLarge, detail));
            }
            json::object(body)
        };
        Ok(self.parse(caller, 0, parse).await?.0)
    }

    /// Like [`Self::json`], but takes an empty body for `{}`.
    pub(in crate::http) async fn optional_json<T: DeserializeOwned + Send + 'static>(
        self,
        caller: &Caller,
    ) -> Result<T, Error> {
        Self { is_optional: true, ..self }.json(caller).await
    }

    /// Reads a JSON body that has up to `lists` lists, checks it and passes it to `parse`.
    pub(in crate::http) async fn parse<T: Send + 'static>(
        mut self,
        caller: &Caller,
        lists: usize,
        parse: impl FnOnce(&Bytes, &LimitsConfig) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, BodyPermit), Error> {
        let config = Arc::clone(self.ops.config());
        let max = config.limits.body_bytes_max;
        let needs = |size| json_body_bytes(size, lists, &config.limits);
        let Some((body, permit)) = self.read(caller, max, needs).await? else {
            let detail =
                format!("the JSON body is larger than {max} bytes (limits.body_bytes_max)");
            return Err(Error::new(Code::BodyTooLarge, detail));
        };
        let body = body.slice_ref(text::without_mark(&body));
        let body = if body.is_empty() && self.is_optional { "{}".into() } else { body };
        let parsed = self.ops.memory().parse(body.len(), move || {
            json::check(&body)?;
            parse(&body, &config.limits)
        });
        let parsed = parsed.await?;
        // It may have waited for memory.
        self.ops.recheck(caller)?;
        Ok((parsed, permit))
    }

    /// Reads the body and reserves `needs(size)` bytes. Returns `None` if it is larger than `max`.
    ///
    /// # Errors
    /// `request_timeout`, `overloaded`, `bad_request` for a truncated body, or the errors of
    /// [`Ops::recheck`].
    pub(in crate::http) async fn read(
        &mut self,
        caller: &Caller,
        max: usize,
        needs: impl Fn(usize) -> usize,
    ) -> Result<Option<(Bytes, BodyPermit)>, Error> {
        let Self { ops, body, .. } = self;
        let max = match body.size_hint().exact().map(usize::try_from) {
            Some(Ok(announced)) if announced <= max => announced,
            Some(_) => return Ok(None),
            None => max,
        };
        let mut permit = BodyPermit::new(caller.address, needs(max));
        let silence_max = ops.config().limits.request_timeout;
        let mut deadline = ops.clock().instant() + silence_max;
        // Copy the frames, so that a small value does not pin the connection's large read buffer.
        let mut bytes = Vec::new();
        while !body.is_end_stream() {
            let frame = timeout_at(deadline, body.frame()).await;
            // A client can take hours over a body.
            ops.recheck(caller)?;
            let Some(frame) = frame.map_err(|_| Error::REQUEST_TIMEOUT)? else { break };
            let frame = frame
                .map_err(|_| Error::bad("the body is truncated or malformed; send it again"))?;
            let Ok(data) = frame.into_data() else { continue };
            if data.len() > max - bytes.len() {
                return Ok(None);
            }
            // Each byte extends the deadline, but a client cannot save up for a longer pause.
            let received_at = ops.clock().instant();
            let earned = BYTE_TIME * u32::try_from(data.len()).unwrap_or(u32::MAX);
            deadline = (deadline + earned).min(received_at + silence_max);
            let size = bytes.len() + data.len();
            if size > bytes.capacity() {
                // Double the capacity to amortise copying.
                let capacity = size.max(max.min(2 * bytes.capacity()));
                ops.memory().grow_body(&mut permit, needs(capacity)).await?;
                // Time spent waiting for memory does not count against the client.
                deadline += ops.clock().instant() - received_at;
                bytes.reserve_exact(capacity - bytes.len());
            }
            bytes.extend_from_slice(&data);
        }
        bytes.shrink_to_fit();
        permit.complete(bytes.len(), needs(bytes.len()));
        Ok(Some((Bytes::from(bytes), permit)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::http::tests::rig;
    use kvs_store::memory::Memory;

    fn ops() -> Arc<Ops> {
        rig::ops(Arc::new(Memory::default()), |config| {
            config.limits.body_memory_bytes_max = 32 << 20;
        })
    }

    async fn read(ops: &Arc<Ops>, body: Body, max: usize) -> Result<Option<Bytes>, Error> {
        let mut body = RequestBody {
            ops: Arc::clone(ops),
            headers: HeaderMap::new(),
            body,
            is_optional: false,
        };
        let read = body.read(&rig::caller(ops), max, |size| size).await?;
        Ok(read.map(|(bytes, _)| bytes))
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
        let ops = ops();
        let chunks = |n: usize| {
            let chunk = || Ok::<_, std::io::Error>(Bytes::from_static(b"12345"));
            Body::from_stream(futures_util::stream::iter((0..n).map(move |_| chunk())))
        };
        let read = async |body| read(&ops, body, 10).await;
        assert_eq!(read(chunks(2)).await.unwrap().unwrap().len(), 10);
        assert!(read(chunks(3)).await.unwrap().is_none());
        assert!(read(chunks(0)).await.unwrap().unwrap().is_empty());
        let cut = futures_util::stream::iter([Err::<Bytes, _>(std::io::Error::other("cut"))]);
        assert!(read(Body::from_stream(cut)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_silent_or_slow_body_times_out() {
        let ops = ops();
        let began = ops.clock().instant();
        let timed_out = async |body| {
            let began = ops.clock().instant();
            let read = read(&ops, body, 16 << 20).await;
            assert!(matches!(read, Err(Error { code: Code::RequestTimeout, .. })));
            ops.clock().instant() - began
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
        assert!(ops.clock().instant() - began > Duration::from_secs(600));
    }

    /// Stalled uploads reserve only what they have sent, so they do not block other requests.
    #[tokio::test(start_paused = true)]
    async fn announced_bytes_take_no_memory() {
        let ops = ops();
        let mut stalled = tokio::task::JoinSet::new();
        for _ in 0..500 {
            let ops = Arc::clone(&ops);
            let body = slow(25, 1, Duration::ZERO);
            stalled.spawn(async move { read(&ops, body, 16 << 20).await.is_ok() });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        for size in [100, 60_000, 15 << 20] {
            let bytes = read(&ops, Body::from(vec![7; size]), 16 << 20).await.unwrap().unwrap();
            assert_eq!(bytes.len(), size);
        }
        while let Some(read) = stalled.join_next().await {
            assert!(!read.unwrap());
        }
    }
}
