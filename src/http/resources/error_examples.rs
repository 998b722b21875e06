//! An answer for each error code, as the API description shows it. They are made by the code that
//! makes the answers.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::{RESOURCES, misroutes};
use crate::http::answer::code::Code;
use crate::http::answer::error::{Error, FOREIGN_PAGE, RefusalForm, Unavailable};
use crate::http::answer::rate_limit::RateLimit;
use crate::http::answer::refused_token::RefusedToken;
use crate::http::request::intent::bad_duration;
use crate::model::{KeyError, duration};

/// All examples, by the names of their codes.
pub(super) fn all() -> Map<String, Value> {
    let one = |code: &Code| {
        let (_, body) = sample(*code).problem();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        (code.info().name.to_owned(), json!({ "value": body }))
    };
    Code::ALL.iter().map(one).collect()
}

/// An error of this code.
fn sample(code: Code) -> Error {
    match code {
        Code::BadRequest => Error::bad("give exactly one of `data` and `data_base64`"),
        Code::BadKey => Error::Key(KeyError::EmptySegment),
        Code::BadJson => Error::BadJson("expected `,` or `}` at line 1 column 8".to_owned()),
        Code::BadDuration => match duration::parse("1w") {
            Err(error) => bad_duration(error),
            Ok(_) => unreachable!("weeks are no unit"),
        },
        Code::BadCursor => Error::BadCursor,
        Code::UnknownField => {
            let (nearest, known) = (Some("ttl"), vec!["ttl", "exact", "wait"]);
            Error::UnknownField { name: "tll".to_owned(), nearest, hint: None, known }
        }
        Code::Unauthenticated => RefusedToken::Missing.into(),
        Code::Forbidden => Error::Forbidden(FOREIGN_PAGE),
        Code::KeyNotFound => Error::KeyNotFound,
        Code::RevisionNotFound => Error::RevisionNotFound(
            "this revision is a delete and has no bytes; ask for an earlier one",
        ),
        Code::NoSuchRoute => misroutes::no_such_route(&RESOURCES, "/kvs/app"),
        Code::MethodNotAllowed => {
            misroutes::method_not_allowed(&super::cas::RESOURCE, &axum::http::Method::GET)
        }
        Code::RequestTimeout => Error::RequestTimeout,
        Code::IdempotencyMismatch => Error::IdempotencyMismatch,
        Code::NotReplicated => Error::NotReplicated("no other member is alive".to_owned()),
        Code::PreconditionFailed => {
            Error::PreconditionFailed { current: None, form: RefusalForm::default() }
        }
        Code::ValueTooLarge => Error::ValueTooLarge(16 << 20),
        Code::BodyTooLarge => Error::BodyTooLarge(32 << 20),
        Code::KeyTooLong => Error::Key(KeyError::TooLong { bytes: 1025 }),
        Code::TooManyOperations => Error::TooManyOperations { list: "success", max: 1024 },
        Code::NotJson => Error::NotJson,
        Code::PatchFailed => Error::PatchFailed(0, "`/old` names nothing that is there".to_owned()),
        Code::UnsupportedMedia => Error::UnsupportedMedia,
        Code::RangeNotSatisfiable => Error::RangeNotSatisfiable(7),
        Code::Misdirected => Error::Misdirected("kvs.example:8080".to_owned()),
        Code::RateLimited => Error::RateLimited(RateLimit::Requests, Duration::from_millis(20)),
        Code::FeatureDisabled => Error::FeatureDisabled("cas_enabled = true"),
        Code::Syncing => Unavailable::Syncing.into(),
        Code::StorageFull => Unavailable::StorageFull.into(),
        Code::ReadOnly => Unavailable::ReadOnly.into(),
        Code::ShuttingDown => Unavailable::ShuttingDown.into(),
        Code::Overloaded => Unavailable::Overloaded.into(),
        Code::Internal => Error::internal("for the log alone"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_an_example_of_its_own() {
        for code in Code::ALL {
            assert_eq!(sample(*code).code(), *code);
        }
        assert_eq!(all().len(), Code::ALL.len());
    }
}
