//! API errors: their codes, their messages and their `application/problem+json` responses.
//!
//! The details of an internal error never reach the client. They are attached to the response as
//! a [`Cause`], which the server logs with the request id.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::OnceLock;
use std::time::Duration;

use axum::http::header::{CONTENT_RANGE, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use uuid::Uuid;

use super::code::Code;
use super::envelope::ContentForm;
use crate::api::{Envelope, Problem};
use crate::model::duration::DurationError;
use crate::model::patch::PatchError;
use crate::model::{Key, KeyError};
use crate::store::{Entry, StorageError, WriteError};

pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// A rejected or failed request. [`Self::describe`] has the code and message of each variant.
///
/// The store is unchanged unless the message says otherwise.
#[derive(Debug)]
pub(crate) enum Error {
    /// An error that needs only a code and a message.
    Other(Code, Cow<'static, str>),
    /// An error in one part of the body, such as `success[3].put`.
    At(String, Box<Error>),
    /// An error in the transaction operation with this index.
    InOperation(usize, Box<Error>),
    BadRequest(Cow<'static, str>),
    Key(KeyError),
    BadJson(String),
    /// The string describes what is accepted besides a duration.
    BadDuration(DurationError, &'static str),
    BadWait(DurationError),
    UnknownField {
        name: String,
        nearest: Option<&'static str>,
        hint: Option<&'static str>,
        known: Vec<&'static str>,
    },
    MissingToken,
    BadToken(String),
    LacksScope(String),
    /// The token lacks this scope, but would allow a conditional write.
    OnlySwaps(String),
    Misdirected(String),
    RequestRate(Duration),
    ByteRate(Duration),
    BadTokenRate(Duration),
    KeyNotFound(Key),
    PreconditionFailed {
        current: Option<(Key, Box<Entry>)>,
        form: RefusalForm,
    },
    RangeChanged,
    PatchFailed(usize, String),
    ValueTooLarge(usize),
    BodyTooLarge(usize),
    TooManyOperations {
        list: &'static str,
        max: usize,
    },
    RangeNotSatisfiable(usize),
    FeatureDisabled(&'static str),
    /// The string describes what the sync is waiting for, and may be empty.
    Syncing(String),
    OutOfMemory,
    TooManyWrites,
    TooManyRequests,
    /// `detail` is sent to the client; `cause` is only logged.
    Internal {
        detail: &'static str,
        cause: String,
    },
}

/// How to report a failed condition.
#[derive(Clone, Debug, Default)]
pub(crate) struct RefusalForm {
    /// Whether to include `"swapped": false`.
    pub(crate) swap: bool,
    pub(crate) content: ContentForm,
    /// The versions that `If-Match` listed as weak tags, which never match.
    pub(crate) weak: Vec<Uuid>,
    /// The index of the patch's failed `test` operation.
    pub(crate) failed: Option<usize>,
}

impl Error {
    pub(crate) const BAD_CURSOR: Self = Self::fixed(
        Code::BadCursor,
        "invalid cursor; use the `next` from a previous page of the same prefix or, for a watch, \
         an event `id` or a `Kvs-Position`",
    );
    pub(crate) const FOREIGN_ORIGIN: Self = Self::fixed(
        Code::Forbidden,
        "cross-origin request denied; to allow it, add the origin to http.origins",
    );
    pub(crate) const REQUEST_TIMEOUT: Self = Self::fixed(
        Code::RequestTimeout,
        "the request stalled for longer than limits.request_timeout, or its body arrived at less \
         than 1,000 bytes per second; send it again",
    );
    pub(crate) const IDEMPOTENCY_MISMATCH: Self = Self::fixed(
        Code::IdempotencyMismatch,
        "the uuid belongs to a different request or version; use a new uuid for each request",
    );
    pub(crate) const NOT_JSON: Self =
        Self::fixed(Code::NotJson, "the value is not JSON; use PUT to replace it");
    pub(crate) const UNSUPPORTED_MEDIA: Self =
        Self::fixed(Code::UnsupportedMedia, "the only supported Content-Encoding is `identity`");
    pub(crate) const TRANSFER_CODING: Self =
        Self::fixed(Code::UnsupportedMedia, "the only supported Transfer-Encoding is `chunked`");
    pub(crate) const READ_ONLY: Self = Self::fixed(
        Code::ReadOnly,
        "this node is in read_only mode; write to another node, or run `kvs mode normal`",
    );
    pub(crate) const STORAGE_FULL: Self = Self::fixed(
        Code::StorageFull,
        "the disk is full and nothing was written; free some space and try again (no restart is \
         needed)",
    );
    pub(crate) const SHUTTING_DOWN: Self = Self::fixed(
        Code::ShuttingDown,
        "this node is stopping; use another node or try again later. If you use conditional \
         writes, move all clients of a key to the same node",
    );
    pub(crate) const TOO_MANY_CONNECTIONS: Self = Self::fixed(
        Code::Overloaded,
        "too many connections (limits.connections_max or limits.connections_per_address_max); try \
         again",
    );
    pub(crate) const TOO_MANY_WAITERS: Self = Self::fixed(
        Code::Overloaded,
        "too many requests are waiting or watching (limits.waiting_max, waiting_bytes_max or \
         connections_max); try again, or omit `wait`",
    );
    pub(crate) const WAITING_SHARE_USED: Self = Self::fixed(
        Code::Overloaded,
        "too many requests are waiting or watching for this address or token (its share of \
         limits.waiting_max, waiting_bytes_max or connections_max); try again, or omit `wait`",
    );

    const fn fixed(code: Code, detail: &'static str) -> Self {
        Self::Other(code, Cow::Borrowed(detail))
    }

    pub(crate) fn new(code: Code, detail: impl Into<Cow<'static, str>>) -> Self {
        Self::Other(code, detail.into())
    }

    /// Creates a `bad_request` error. `detail` should tell the client what to change.
    pub(crate) fn bad(detail: impl Into<Cow<'static, str>>) -> Self {
        Self::BadRequest(detail.into())
    }

    pub(crate) fn internal(cause: impl Into<String>) -> Self {
        let detail = "the request failed; search the node's log for the X-Request-Id";
        Self::Internal { detail, cause: cause.into() }
    }

    /// Attributes the error to a part of the body. Nested places are joined with dots.
    pub(crate) fn at(self, place: impl Into<String>) -> Self {
        match self {
            Self::At(inner, error) => Self::At(place.into() + "." + &inner, error),
            error => Self::At(place.into(), Box::new(error)),
        }
    }

    /// Returns the code, and a message that says what went wrong and how to fix it.
    pub(crate) fn describe(&self) -> (Code, Cow<'_, str>) {
        fn row<'a>(code: Code, detail: impl Into<Cow<'a, str>>) -> (Code, Cow<'a, str>) {
            (code, detail.into())
        }
        match self {
            Self::Other(code, detail) => row(*code, &**detail),
            Self::At(place, error) => {
                row(error.code(), format!("in `{place}`: {}", error.describe().1))
            }
            Self::InOperation(index, error) => row(
                error.code(),
                format!("operation {index} aborted the transaction: {}", error.describe().1),
            ),
            Self::BadRequest(detail) => row(Code::BadRequest, &**detail),
            Self::Key(error @ KeyError::TooLong { .. }) => row(Code::KeyTooLong, error.to_string()),
            Self::Key(error) => row(Code::BadKey, error.to_string()),
            Self::BadJson(why) => row(Code::BadJson, format!("the body is not valid JSON: {why}")),
            Self::BadDuration(error, or) => row(Code::BadDuration, format!("{error}, {or}")),
            Self::BadWait(DurationError(text)) => row(
                Code::BadDuration,
                format!("invalid wait `{text}`; use a duration from 1ms to 5m, such as `30s`"),
            ),
            Self::UnknownField { name, nearest, hint, known } => {
                row(Code::UnknownField, unknown_field(name, *nearest, *hint, known))
            }
            Self::MissingToken => row(
                Code::Unauthenticated,
                "a token is required; send `Authorization: Bearer TOKEN`, or set KVS_TOKEN for \
                 the command line",
            ),
            Self::BadToken(why) => row(Code::Unauthenticated, why),
            Self::LacksScope(scope) => {
                row(Code::Forbidden, format!("the token lacks the scope `{scope}`"))
            }
            Self::OnlySwaps(scope) => row(
                Code::Forbidden,
                format!(
                    "the token lacks the scope `{scope}`, so each write must expect a \
                         specific version or an absent key (`If-Match`, `If-None-Match: *`, a \
                         `compare`; `--if-uuid`, `--if-absent`)"
                ),
            ),
            Self::Misdirected(host) => row(
                Code::Misdirected,
                format!(
                    "this node does not serve the host `{host}`; use its IP address, \
                         or add the name to http.hosts"
                ),
            ),
            Self::RequestRate(_) => row(
                Code::RateLimited,
                "this token or address exceeded limits.requests_per_second; see Retry-After",
            ),
            Self::ByteRate(_) => row(
                Code::RateLimited,
                "this token or address exceeded limits.bytes_per_second; see Retry-After",
            ),
            Self::BadTokenRate(_) => row(
                Code::RateLimited,
                "too many invalid tokens from your address; try again later. Tokens that this \
                 node has already verified still work",
            ),
            Self::KeyNotFound(key) => row(Code::KeyNotFound, format!("no such key: {key}")),
            Self::PreconditionFailed { current, form } => {
                row(Code::PreconditionFailed, form.detail(current.as_ref()))
            }
            Self::RangeChanged => row(
                Code::PreconditionFailed,
                "the keys under the prefix no longer match If-Match; read the range again",
            ),
            Self::PatchFailed(_, why) => {
                row(Code::PatchFailed, format!("nothing was changed: {why}"))
            }
            Self::ValueTooLarge(max) => row(
                Code::ValueTooLarge,
                format!("the value is larger than {max} bytes (limits.value_bytes_max)"),
            ),
            Self::BodyTooLarge(max) => row(
                Code::BodyTooLarge,
                format!("the JSON body is larger than {max} bytes (limits.body_bytes_max)"),
            ),
            Self::TooManyOperations { list, max } => row(
                Code::TooManyOperations,
                format!(
                    "`{list}` has more than {max} entries (limits.txn_operations_max); split \
                         it"
                ),
            ),
            Self::RangeNotSatisfiable(size) => row(
                Code::RangeNotSatisfiable,
                format!("the value is only {size} bytes long; request a range within it"),
            ),
            Self::FeatureDisabled(setting) => row(
                Code::FeatureDisabled,
                format!(
                    "this feature is disabled; set `{setting}` and restart the node. Do not \
                         switch to another node instead, because each node decides independently"
                ),
            ),
            Self::Syncing(why) if why.is_empty() => {
                row(Code::Syncing, "this node is waiting for its initial sync; try again")
            }
            Self::Syncing(why) => row(
                Code::Syncing,
                format!("this node is waiting for its initial sync: {why}; try again"),
            ),
            Self::OutOfMemory => {
                row(Code::Overloaded, "not enough memory for this request right now; try again")
            }
            Self::TooManyWrites => {
                row(Code::Overloaded, "too many writes; nothing was written, so retry with backoff")
            }
            Self::TooManyRequests => row(Code::Overloaded, "too many requests; retry with backoff"),
            Self::Internal { detail, .. } => row(Code::Internal, *detail),
        }
    }

    pub(crate) fn code(&self) -> Code {
        // Misses are frequent, so avoid formatting their message again.
        if let Self::KeyNotFound(_) = self { Code::KeyNotFound } else { self.describe().0 }
    }

    /// Returns the `Retry-After` value in seconds, if retrying can help.
    pub(crate) fn retry_after(&self) -> Option<u64> {
        let min = self.code().info().retry_after?;
        let (Self::RequestRate(wait) | Self::ByteRate(wait) | Self::BadTokenRate(wait)) = self
        else {
            return Some(min);
        };
        Some(u64::try_from(wait.as_nanos().div_ceil(1_000_000_000)).unwrap_or(min).max(min))
    }

    /// Returns the response status and body.
    pub(crate) fn problem(&self) -> (StatusCode, Vec<u8>) {
        let (code, detail) = self.describe();
        let info = code.info();
        let mut problem = Problem {
            r#type: format!("urn:kvs:{}", info.name),
            title: info.title.into(),
            status: info.status.as_u16(),
            detail,
            code: info.name.into(),
            swapped: None,
            current: None,
            operation: None,
            failed: None,
        };
        if let Self::InOperation(index, _) = self {
            problem.operation = Some(*index);
        }
        match self.innermost() {
            Self::PreconditionFailed { current, form } => {
                let current = current.as_ref();
                problem.current = Some(
                    current.map(|(key, entry)| Envelope::of_current(key, entry, form.content)),
                );
                problem.swapped = form.swap.then_some(false);
                problem.failed = form.failed;
            }
            Self::RangeChanged => problem.current = Some(None),
            Self::PatchFailed(index, _) => problem.failed = Some(*index),
            _ => {}
        }
        (info.status, serde_json::to_vec(&problem).unwrap_or_default())
    }

    fn innermost(&self) -> &Self {
        match self {
            Self::At(_, error) | Self::InOperation(_, error) => error.innermost(),
            error => error,
        }
    }

    /// Returns the header that HTTP requires for this error, if any.
    fn header(&self) -> Option<(HeaderName, HeaderValue)> {
        // RFC 6750, section 3.
        let challenge = |rest: &str| (WWW_AUTHENTICATE, format!(r#"Bearer realm="kvs"{rest}"#));
        let (name, value) = match self {
            Self::MissingToken => challenge(""),
            Self::BadToken(_) => challenge(r#", error="invalid_token""#),
            Self::LacksScope(scope) | Self::OnlySwaps(scope) => {
                challenge(&format!(r#", error="insufficient_scope", scope="{scope}""#))
            }
            Self::RangeNotSatisfiable(size) => (CONTENT_RANGE, format!("bytes */{size}")),
            _ => return Some((RETRY_AFTER, self.retry_after()?.into())),
        };
        Some((name, value.try_into().ok()?))
    }

    /// Converts the error from a write to `key`.
    pub(crate) fn of_write(error: WriteError, key: &Key, form: RefusalForm) -> Self {
        match error {
            WriteError::PreconditionFailed { current } => {
                Self::PreconditionFailed { current: current.map(|e| (key.clone(), e)), form }
            }
            WriteError::TestFailed { operation, current } => {
                let (current, failed) = (current.map(|e| (key.clone(), e)), Some(operation));
                Self::PreconditionFailed { current, form: RefusalForm { failed, ..form } }
            }
            WriteError::Patch(PatchError::Misfit(at, why)) => Self::PatchFailed(at, why),
            WriteError::Patch(why @ PatchError::TooMuchWork(at)) => {
                Self::PatchFailed(at, why.to_string())
            }
            WriteError::Patch(_) => Self::NOT_JSON,
            WriteError::ValueTooLarge(max) => Self::ValueTooLarge(max),
            WriteError::NotFound => Self::KeyNotFound(key.clone()),
            error => error.into(),
        }
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::InOperation { operation, key, why } => {
                let why = Self::of_write(*why, &key, RefusalForm::default());
                Self::InOperation(operation, Box::new(why))
            }
            WriteError::OtherRequest => Self::IDEMPOTENCY_MISMATCH,
            WriteError::ContentTooLarge => Self::new(
                Code::BodyTooLarge,
                "the transaction reads or compares more than limits.body_bytes_max; split it",
            ),
            WriteError::Crowded => Self::TooManyWrites,
            WriteError::ReadOnly => Self::READ_ONLY,
            WriteError::ShuttingDown => Self::SHUTTING_DOWN,
            WriteError::StorageFull(_) => Self::STORAGE_FULL,
            WriteError::Failed(error) => match error.into() {
                Self::Internal { cause, .. } => Self::Internal {
                    detail: "storage failed and nothing was written; search the node's log for \
                             the X-Request-Id",
                    cause,
                },
                error => error,
            },
            WriteError::OutcomeUnknown(cause) => Self::Internal {
                detail: "storage failed and the outcome of the write is unknown; read the key \
                         before retrying",
                cause,
            },
            // Callers that can get these convert them first, since the messages need more context.
            WriteError::PreconditionFailed { .. }
            | WriteError::TestFailed { .. }
            | WriteError::Patch(_)
            | WriteError::PatchNeedsWork
            | WriteError::ValueTooLarge(_)
            | WriteError::NotFound
            | WriteError::RangeTooLarge => {
                Self::internal(format!("unexpected write error: {error}"))
            }
        }
    }
}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Full(_) => Self::STORAGE_FULL,
            StorageError::Unchecked(cause) => Self::from(*cause),
            StorageError::Reopening => Self::new(
                Code::Overloaded,
                "storage is reopening after a failure; nothing was read or written, so try again",
            ),
            StorageError::NoDescriptor(_) => {
                Self::new(Code::Overloaded, "this node has run out of file descriptors; try again")
            }
            StorageError::Engine(_)
            | StorageError::Locked { .. }
            | StorageError::Unconfirmed
            | StorageError::Corrupt(_)
            | StorageError::Damaged { .. } => Self::internal(error.to_string()),
        }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        Self::Key(error)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        // Shedding load must be much cheaper than serving it, so these two bodies are cached.
        static WRITES: OnceLock<Bytes> = OnceLock::new();
        static REQUESTS: OnceLock<Bytes> = OnceLock::new();
        let render = || Bytes::from(self.problem().1);
        let body = match self {
            Self::TooManyWrites => WRITES.get_or_init(render).clone(),
            Self::TooManyRequests => REQUESTS.get_or_init(render).clone(),
            _ => render(),
        };
        let code = self.code();
        let mut response = Response::new(body.into());
        *response.status_mut() = code.info().status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        response.headers_mut().extend(self.header());
        if code.is_denial() || matches!(self, Self::Internal { .. }) {
            response.extensions_mut().insert(Arc::new(self));
        }
        response
    }
}

impl Error {
    /// Returns the error behind a response, for logging. Only denials and internal errors are kept.
    pub(crate) fn behind(response: &Response) -> Option<&Self> {
        response.extensions().get::<Arc<Self>>().map(Arc::as_ref)
    }

    /// The cause of an internal error, which must not be sent to the client.
    pub(crate) fn internal_cause(&self) -> Option<&str> {
        match self {
            Self::Internal { cause, .. } => Some(cause),
            _ => None,
        }
    }

    pub(crate) fn missing_scope(&self) -> Option<String> {
        match self.innermost() {
            Self::LacksScope(scope) | Self::OnlySwaps(scope) => Some(scope.clone()),
            _ => None,
        }
    }
}

impl RefusalForm {
    fn detail(&self, current: Option<&(Key, Box<Entry>)>) -> &'static str {
        match current {
            _ if self.failed.is_some() => {
                "a `test` in the patch failed; `failed` is its index and `current` is the value"
            }
            Some((_, entry)) if self.weak.contains(&entry.header.version.uuid) => {
                "If-Match has the current version as a weak tag (`W/\"...\"`), which never \
                 matches. A proxy is compressing responses and weakening their ETags. Remove the \
                 `W/`, or make the proxy honor `Cache-Control: no-transform`"
            }
            Some(_) => "the condition was not met; see `current` for the current value",
            None => "the condition was not met; the key does not exist",
        }
    }
}

fn unknown_field(name: &str, nearest: Option<&str>, hint: Option<&str>, known: &[&str]) -> String {
    let advice = match (nearest, hint) {
        (Some(nearest), Some(hint)) => format!("did you mean `{nearest}` ({hint})?"),
        (Some(nearest), None) => format!("did you mean `{nearest}`?"),
        (None, Some(hint)) => hint.to_owned(),
        (None, None) if known.is_empty() => "this operation takes no parameters".to_owned(),
        (None, None) => format!("expected one of `{}`", known.join("`, `")),
    };
    format!("unknown field `{name}`; {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_internal_error_does_not_leak_its_cause() {
        let (status, body) = Error::internal("secret path").problem();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(status, 500);
        assert_eq!(body["type"], "urn:kvs:internal");
        assert_eq!(body["status"].as_u64(), Some(500));
        assert!(!body.to_string().contains("secret"));
        assert!(body.get("current").is_none() && body.get("swapped").is_none());
        let response = Error::internal("secret path").into_response();
        assert_eq!(Error::behind(&response).unwrap().internal_cause(), Some("secret path"));
    }

    #[test]
    fn current_is_null_for_a_missing_key() {
        let failed = |swap| {
            let form = RefusalForm { swap, ..RefusalForm::default() };
            Error::PreconditionFailed { current: None, form }.problem().1
        };
        let text = String::from_utf8(failed(true)).unwrap();
        assert!(text.ends_with(r#""swapped":false,"current":null}"#), "{text}");
        let text = String::from_utf8(failed(false)).unwrap();
        assert!(!text.contains("swapped") && text.ends_with(r#""current":null}"#), "{text}");
    }

    #[test]
    fn a_nested_error_keeps_its_code_and_reports_its_location() {
        let known = vec!["y", "z"];
        let unknown = |nearest| Error::UnknownField {
            name: "x".to_owned(),
            nearest,
            hint: None,
            known: known.clone(),
        };
        let error = unknown(None).at("put").at("success[3]");
        let (status, body) = error.problem();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!((status.as_u16(), body["code"].as_str()), (400, Some("unknown_field")));
        assert_eq!(
            body["detail"].as_str(),
            Some("in `success[3].put`: unknown field `x`; expected one of `y`, `z`")
        );
        assert_eq!(unknown(Some("y")).describe().1, "unknown field `x`; did you mean `y`?");
    }

    #[test]
    fn an_unsatisfiable_range_reports_the_size() {
        let response = Error::RangeNotSatisfiable(7).into_response();
        assert_eq!(response.status(), 416);
        assert_eq!(response.headers()[CONTENT_RANGE], "bytes */7");
    }

    #[test]
    fn every_503_says_when_to_come_back() {
        let reasons = [
            Error::Syncing(String::new()),
            Error::STORAGE_FULL,
            Error::SHUTTING_DOWN,
            Error::OutOfMemory,
            Error::TOO_MANY_CONNECTIONS,
            StorageError::Reopening.into(),
        ];
        for error in reasons {
            assert!(error.code().info().retry_after.is_some(), "{error:?}");
            let response = error.into_response();
            assert_eq!(response.status(), 503);
            assert!(response.headers().contains_key(RETRY_AFTER));
        }
        assert!(Error::NOT_JSON.retry_after().is_none());
    }

    #[test]
    fn a_long_key_is_413_and_any_other_bad_key_400() {
        assert_eq!(Error::Key(KeyError::TooLong { bytes: 2000 }).problem().0, 413);
        assert_eq!(Error::Key(KeyError::Nul).problem().0, 400);
    }
}
