//! Errors as `application/problem+json` (RFC 9457).

use std::sync::Arc;

use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use uuid::Uuid;

use super::{ok, with_position, with_scope, with_seen};
use crate::envelope::{self, ContentForm};
use crate::ops::{Error, Extra, FailedCondition};
use kvs_client::api::Problem;
use kvs_client::api::code::{Code, WEAK_TAG};

pub(in crate::http) const PROBLEM_JSON: &str = "application/problem+json";

/// An error, and how to show it if it is a failed condition.
pub(in crate::http) struct ProblemResponse {
    error: Error,
    form: ContentForm,
    is_swap: bool,
}

impl From<Error> for ProblemResponse {
    fn from(error: Error) -> Self {
        Self { error, form: ContentForm::Readable, is_swap: false }
    }
}

impl ProblemResponse {
    /// For a request with conditional headers. `weak` has the weak tags in its `If-Match`.
    pub(in crate::http) fn of_conditional(
        mut error: Error,
        form: ContentForm,
        weak: &[Uuid],
    ) -> Self {
        if let Extra::Condition(failed) = &error.extra
            && let FailedCondition { current: Some((_, entry)), test: None, .. } = &**failed
            && weak.contains(&entry.header.version.uuid)
        {
            error.detail = WEAK_TAG.into();
        }
        Self { error, form, is_swap: false }
    }

    pub(in crate::http) fn of_swap(error: Error, form: ContentForm) -> Self {
        Self { error, form, is_swap: true }
    }

    pub(in crate::http) fn body(&self) -> Vec<u8> {
        serde_json::to_vec(&describe(&self.error, self.form, self.is_swap)).unwrap_or_default()
    }

    /// Attaches a denial or a failure to its response, for the logs and for `forward`.
    pub(in crate::http) fn attach_error(response: &mut Response, error: Error) {
        if error.code.is_denial() || error.code.info().status >= 500 {
            response.extensions_mut().insert(Arc::new(error));
        }
    }

    /// Returns what [`Self::attach_error`] has attached.
    pub(in crate::http) fn attached_error(response: &Response) -> Option<&Error> {
        response.extensions().get::<Arc<Error>>().map(Arc::as_ref)
    }
}

impl IntoResponse for ProblemResponse {
    fn into_response(self) -> Response {
        let mut response = with_scope(ok(PROBLEM_JSON, self.body()), self.error.by);
        let error = self.error;
        *response.status_mut() = StatusCode::from_u16(error.code.info().status)
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        headers.extend(error.retry_after().map(|seconds| (RETRY_AFTER, seconds.into())));
        headers.extend(www_authenticate(&error).map(|challenge| (WWW_AUTHENTICATE, challenge)));
        if let Some(position) = error.position {
            response = with_position(response, position);
        }
        if let Extra::Seen(seen) = &error.extra {
            response = with_seen(response, seen);
        }
        Self::attach_error(&mut response, error);
        response
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        ProblemResponse::from(self).into_response()
    }
}

/// `form` and `is_swap` say how to show a failed condition.
pub(in crate::http) fn describe(error: &Error, form: ContentForm, is_swap: bool) -> Problem<'_> {
    let info = error.code.info();
    let mut problem = Problem {
        r#type: format!("urn:kvs:{}", info.name),
        title: info.title.into(),
        status: info.status,
        detail: error.detail.as_ref().into(),
        code: info.name.into(),
        swapped: None,
        current: None,
        operation: error.operation,
        failed: None,
        fresh_uuid: None,
        copies: None,
        earliest: None,
        keys: Vec::new(),
        fields: Vec::new(),
    };
    match &error.extra {
        Extra::Condition(failed) => {
            let form = if failed.is_hidden { ContentForm::Hidden } else { form };
            let current = failed.current.as_ref();
            problem.current = Some(current.map(|(key, it)| envelope::of_current(key, it, form)));
            if is_swap {
                problem.swapped = Some(false);
            }
            problem.failed = failed.test;
        }
        Extra::PatchOperation(index) => problem.failed = Some(*index),
        Extra::Copies(copies) => problem.copies = Some(*copies),
        Extra::Past(earliest, keys) => {
            (problem.earliest, problem.keys) = (Some(earliest.rfc3339()), keys.to_vec());
        }
        Extra::Fields(fields) => problem.fields = fields.to_vec(),
        Extra::FreshUuid(uuid) => problem.fresh_uuid = Some(*uuid),
        _ => {}
    }
    problem
}

/// Returns the `WWW-Authenticate` header that RFC 6750, section 3 requires for this error.
fn www_authenticate(error: &Error) -> Option<HeaderValue> {
    let why = match &error.extra {
        Extra::InvalidToken => r#", error="invalid_token""#.to_owned(),
        Extra::MissingScope(scope) => format!(r#", error="insufficient_scope", scope="{scope}""#),
        _ if error.code == Code::Unauthenticated => String::new(),
        _ => return None,
    };
    format!(r#"Bearer realm="kvs"{why}"#).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(rejection: &ProblemResponse) -> String {
        String::from_utf8(rejection.body()).unwrap()
    }

    #[test]
    fn an_internal_error_does_not_leak_its_cause() {
        let rejection = ProblemResponse::from(Error::internal("secret path"));
        assert!(!text(&rejection).contains("secret"));
        let response = rejection.into_response();
        assert_eq!(response.status(), 500);
        let extra = &ProblemResponse::attached_error(&response).unwrap().extra;
        assert!(matches!(extra, Extra::Cause(cause) if cause == "secret path"));
    }

    #[test]
    fn current_is_null_for_a_missing_key() {
        let failed = || Error::precondition_failed(FailedCondition::default());
        let swap = text(&ProblemResponse::of_swap(failed(), ContentForm::Readable));
        assert!(swap.ends_with(r#""swapped":false,"current":null}"#), "{swap}");
        let put = text(&failed().into());
        assert!(!put.contains("swapped") && put.ends_with(r#""current":null}"#), "{put}");
    }
}
