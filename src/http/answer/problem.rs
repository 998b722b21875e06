//! The one place where an error becomes an answer: `application/problem+json` (RFC 9457).
//!
//! Promises that what failed inside the node stays in its log, as a [`Cause`] that rides on the
//! response; the client learns the request id alone.

use std::borrow::Cow;
use std::sync::OnceLock;

use axum::body::Body;
use axum::http::header::{CONTENT_RANGE, CONTENT_TYPE, HeaderName, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;

use super::code::Code;
use super::envelope::Envelope;
use super::error::{Error, Unavailable};
use super::nullable::Nullable;
use super::refused_token::RefusedToken;

/// The media type of every refusal.
pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// Why this node failed, for its log; an extension of the response.
#[derive(Clone, Debug)]
pub(crate) struct Cause(pub(crate) String);

/// Why this node refused an access, for its audit log; an extension of the response.
#[derive(Clone, Debug)]
pub(crate) struct RefusalReason {
    pub(crate) code: &'static str,
    /// What the token lacks, if that is why.
    pub(crate) missing_scope: Option<String>,
}

/// The body of every refusal.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Problem<'a> {
    /// `urn:kvs:` and the code.
    r#type: String,
    /// The code in words.
    title: &'static str,
    /// The status of the answer.
    status: u16,
    /// What happened, and what to do about it.
    detail: Cow<'a, str>,
    /// The stable name of the error.
    code: &'static str,
    /// `false` where a swap was refused because its expectation does not hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    swapped: Option<bool>,
    /// The live value where a condition does not hold; `null` without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Nullable<Envelope<'_>>")]
    current: Option<Nullable<Envelope<'a>>>,
    /// The number of the operation that refused a transaction, in the list that was to be done.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "usize")]
    operation: Option<usize>,
    /// The number of the operation of a patch that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "usize")]
    failed: Option<usize>,
}

impl Error {
    /// Status and body, for callers that have no [`Response`] to make.
    pub(crate) fn problem(&self) -> (StatusCode, Vec<u8>) {
        let info = self.code().info();
        let (swapped, current) = match self.cause() {
            Self::PreconditionFailed { current, form } => {
                let current = current.as_ref();
                let current =
                    current.map(|(key, entry)| Envelope::of_current(key, entry, form.content));
                (form.swap.then_some(false), Some(Nullable(current)))
            }
            Self::RangeChanged => (None, Some(Nullable(None))),
            _ => (None, None),
        };
        let operation = match self {
            Self::InOperation(operation, _) => Some(*operation),
            _ => None,
        };
        let failed = match self.cause() {
            Self::PreconditionFailed { form, .. } => form.failed,
            Self::PatchFailed(operation, _) => Some(*operation),
            _ => None,
        };
        let problem = Problem {
            r#type: format!("urn:kvs:{}", info.name),
            title: info.title,
            status: info.status.as_u16(),
            detail: self.detail(),
            code: info.name,
            swapped,
            current,
            operation,
            failed,
        };
        (info.status, serde_json::to_vec(&problem).unwrap_or_default())
    }

    /// Status and body of an answer. Those that refuse a crowd are made once: while too many
    /// requests come, refusing one must cost much less than answering it.
    fn written(&self) -> (StatusCode, Bytes) {
        static OF_WRITES: OnceLock<(StatusCode, Bytes)> = OnceLock::new();
        static OF_REQUESTS: OnceLock<(StatusCode, Bytes)> = OnceLock::new();
        let made = match self {
            Self::Unavailable(Unavailable::TooManyWrites) => &OF_WRITES,
            Self::Unavailable(Unavailable::TooManyRequests) => &OF_REQUESTS,
            _ => &OnceLock::new(),
        };
        let write = || {
            let (status, body) = self.problem();
            (status, Bytes::from(body))
        };
        made.get_or_init(write).clone()
    }

    /// Why the access was refused, if it was.
    fn refusal_reason(&self) -> Option<RefusalReason> {
        let code = self.code();
        let refuses = matches!(code, Code::Unauthenticated | Code::Forbidden | Code::Misdirected);
        let missing_scope = match self.cause() {
            Self::Token(RefusedToken::Lacks(scope) | RefusedToken::OnlySwaps(scope)) => {
                Some(scope.clone())
            }
            _ => None,
        };
        refuses.then(|| RefusalReason { code: code.info().name, missing_scope })
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let (status, body) = self.written();
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if let Some(seconds) = self.retry_after() {
            headers.insert::<HeaderName>(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if let Self::Token(refused) = &self {
            let challenge = HeaderValue::from_str(&refused.challenge());
            headers.extend(challenge.ok().map(|challenge| (WWW_AUTHENTICATE, challenge)));
        }
        if let Self::RangeNotSatisfiable(size) = self
            && let Ok(range) = HeaderValue::from_str(&format!("bytes */{size}"))
        {
            headers.insert(CONTENT_RANGE, range);
        }
        if let Some(reason) = self.refusal_reason() {
            response.extensions_mut().insert(reason);
        }
        if let Self::Failed(failure) = self {
            response.extensions_mut().insert(Cause(failure.into_cause()));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::answer::error::RefusalForm;
    use crate::model::KeyError;

    #[test]
    fn a_problem_has_its_members_and_leaks_nothing() {
        let (status, body) = Error::internal("secret path").problem();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(status, 500);
        assert_eq!(body["type"], "urn:kvs:internal");
        assert_eq!(body["status"].as_u64(), Some(500));
        assert!(!body.to_string().contains("secret"));
        assert!(body.get("current").is_none() && body.get("swapped").is_none());
        let response = Error::internal("secret path").into_response();
        assert_eq!(response.extensions().get::<Cause>().unwrap().0, "secret path");
    }

    #[test]
    fn a_failed_condition_shows_null_where_nothing_is() {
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
    fn a_part_of_a_body_is_named_and_keeps_its_code() {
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
            Some("in `success[3].put`: `x` is not known here; known are `y`, `z`")
        );
        assert_eq!(unknown(Some("y")).detail(), "`x` is not known here; did you mean `y`?");
    }

    #[test]
    fn a_range_outside_says_how_large_the_value_is() {
        let response = Error::RangeNotSatisfiable(7).into_response();
        assert_eq!(response.status(), 416);
        assert_eq!(response.headers()[CONTENT_RANGE], "bytes */7");
    }

    #[test]
    fn every_503_says_when_to_come_back() {
        let reasons = [
            Unavailable::Syncing,
            Unavailable::StorageFull,
            Unavailable::ShuttingDown,
            Unavailable::Overloaded,
            Unavailable::Crowded,
            Unavailable::Reopening,
        ];
        for reason in reasons {
            let error = Error::from(reason);
            assert!(error.code().info().retry_after.is_some(), "{reason:?}");
            let response = error.into_response();
            assert_eq!(response.status(), 503);
            assert!(response.headers().contains_key(RETRY_AFTER));
        }
        assert!(Error::KeyNotFound.retry_after().is_none());
    }

    #[test]
    fn a_long_key_is_413_and_any_other_bad_key_400() {
        assert_eq!(Error::Key(KeyError::TooLong { bytes: 2000 }).problem().0, 413);
        assert_eq!(Error::Key(KeyError::Nul).problem().0, 400);
    }
}
