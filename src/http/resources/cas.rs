//! `POST /cas/{key}`: compare-and-swap.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use uuid::Uuid;

use super::operation::{
    BODY_ERRORS, Endpoint, IDEMPOTENCY_KEY, KEY_ERRORS, Payload, Reply, VERSION_TAG, WRITE_ERRORS,
    endpoint,
};
use crate::api::schema::{AnySchema, Base64Schema, LifetimeSchema, TrueSchema};
use crate::api::{Previous, Written};
use crate::http::access::{Grant, Right};
use crate::http::answer;
use crate::http::answer::code::Code;
use crate::http::answer::error::{Error, RefusalForm};
use crate::http::request::intent::{self, ExpectedBody, ValueMembers};
use crate::http::request::json::{self, JsonMember};
use crate::http::request::query::{EXACT, Query};
use crate::http::request::{body, headers, path, retry};
use crate::http::server::hold::{self, AskedWait, WAIT};
use crate::http::state::App;
use crate::model::{Condition, Expected};
use crate::store::{Change, Write};

pub(crate) static SWAP: Endpoint = Endpoint {
    summary: "Writes or deletes a key if it matches the expectation. The swap is atomic on this \
              node only, so two nodes can both accept a swap of the same version. To use it as a \
              lock, send all clients of the key to one node.",
    query: &[&EXACT, &WAIT],
    headers: &[&IDEMPOTENCY_KEY],
    body: Some(Payload::json::<SwapBody<'_>>(
        r#"{"expected":{"absent":true},"data":{"node":"n1"},"ttl":"15s"}"#,
    )),
    answers: &[
        Reply::json::<Written<'_>>("The swap succeeded and is durable.").with(&[&VERSION_TAG])
    ],
    errors: &[
        KEY_ERRORS,
        BODY_ERRORS,
        WRITE_ERRORS,
        &[Code::PreconditionFailed, Code::KeyNotFound, Code::FeatureDisabled],
    ],
    example_path: Some("/cas/app/leader"),
    example: r#"{"swapped":true,"key":"app/leader",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f","scope":"local","previous":null,
        "expires_at":"2023-11-14T22:13:35.000001Z"}"#,
    ..endpoint("swap", Right::SwapKey, |app, request| Box::pin(swap(app, request)))
};

/// Exactly one of `data`, `text`, `data_base64` and `delete`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound = "'de: 'a")]
#[schemars(extend(
    "required" = ["expected"],
    "dependentSchemas" = {
        "content_type": { "anyOf": [{ "required": ["text"] }, { "required": ["data_base64"] }] }
    },
    "oneOf" = [
        { "required": ["data"] },
        { "required": ["text"] },
        { "required": ["data_base64"] },
        { "required": ["delete"], "not": { "required": ["ttl"] } }
    ]
))]
struct SwapBody<'a> {
    expected: JsonMember<'a, ExpectedBody<'static>>,
    /// The new value as JSON; its exact text is stored.
    data: JsonMember<'a, AnySchema>,
    /// The new value as text.
    text: JsonMember<'a, String>,
    /// The new value as bytes.
    data_base64: JsonMember<'a, Base64Schema>,
    /// Deletes the key.
    delete: JsonMember<'a, TrueSchema>,
    /// The content type of `text` (by default `text/plain; charset=utf-8`) or `data_base64` (by
    /// default `application/octet-stream`).
    content_type: JsonMember<'a, String>,
    /// The time to live. By default the value never expires.
    ttl: JsonMember<'a, LifetimeSchema>,
    /// An alternative to the `Idempotency-Key` header.
    uuid: JsonMember<'a, Uuid>,
}

async fn swap(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let key = path::key(request.uri().path(), "/cas")?;
    let mut query = Query::parse(SWAP.query, request.uri().query())?;
    let grant = Grant::of(request.extensions());
    let content = grant.shows(&key, query.take(&EXACT)?.unwrap_or_default());
    let asked = AskedWait::take(&mut query, request.extensions())?;
    query.finish()?;
    headers::check_supported(request.headers())?;
    headers::check_unconditional(request.headers(), "expected")?;
    let request_id = retry::header(request.headers())?;
    app.check_cas(true)?;
    headers::check_encoding(request.headers())?;
    app.check_serving()?;
    let store = app.store_for(&request);
    let value_bytes_max = app.state.config.limits.value_bytes_max;
    let parse = move |body: &Bytes| Swap::parse(body, value_bytes_max);
    let (swap, permit) = body::parsed(app, request, 0, parse).await?;
    let condition = Condition::Expect(swap.expected);
    grant.check_swap(&key, &condition)?;
    let waiting = app.may_wait(asked, true, swap.size)?;
    let uuid = retry::agreed(request_id, swap.uuid)?;
    let conditions = vec![condition];
    let write = Write { key: key.clone(), change: swap.change, conditions, uuid };
    let form = RefusalForm { swap: true, content, weak: Vec::new(), failed: None };
    let written = hold::submit(app, store, write, Some(permit), waiting)
        .await?
        .map_err(|error| Error::of_write(error, &key, form))?;
    let previous = Some(written.previous.map(|(uuid, timestamp)| Previous { uuid, timestamp }));
    answer::written(&Written { swapped: true, previous, ..Written::of(key, &written) })
}

/// A validated swap request.
struct Swap {
    /// The size of the request body in bytes.
    size: usize,
    change: Change,
    expected: Expected,
    uuid: Option<Uuid>,
}

impl Swap {
    fn parse(body: &Bytes, value_bytes_max: usize) -> Result<Self, Error> {
        let members: SwapBody<'_> = json::body(body)?;
        let value = ValueMembers {
            data: members.data.text(),
            text: members.text.text(),
            data_base64: members.data_base64.text(),
            content_type: members.content_type.text(),
            ttl: members.ttl.text(),
        };
        let expected = members.expected.text().ok_or_else(intent::expected_is_missing)?;
        let expected = intent::expected(expected, body)?;
        let change = match (members.delete.text(), value.first_given()) {
            (Some(delete), None) => {
                json::only_true(delete, "delete")?;
                Change::Delete
            }
            (Some(_), Some(member @ ("content_type" | "ttl"))) => {
                return Err(Error::bad(format!("`{member}` cannot be used with `delete`")));
            }
            (None, _) if value.has_content() => value.put(body, value_bytes_max)?,
            _ => {
                return Err(Error::bad(
                    "specify exactly one of `data`, `text`, `data_base64` and `\"delete\": true`",
                ));
            }
        };
        let uuid = members.uuid.text().map(intent::uuid).transpose()?;
        Ok(Self { size: body.len(), change, expected, uuid })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Timestamp;
    use crate::store::Lifetime;

    const U: &str = "00000000-0000-0000-0000-00000000000a";

    fn parse(body: &str) -> Result<Swap, Error> {
        Swap::parse(&Bytes::copy_from_slice(body.as_bytes()), 8)
    }

    /// Parses a swap that expects an absent key and returns its change.
    fn change(text: &str) -> Result<Change, Error> {
        parse(&format!(r#"{{"expected":{{"absent":true}},{text}}}"#)).map(|swap| swap.change)
    }

    #[test]
    fn a_swap_has_an_expectation_and_a_change() {
        let swap = parse(r#"{"expected":{"timestamp":5},"data":[1]}"#).unwrap();
        assert_eq!(swap.expected, Expected::Timestamp(Timestamp::saturating(5)));
        let put = Change::put(crate::model::ContentType::json(), "[1]".into(), Lifetime::Unbounded);
        assert_eq!((swap.change, swap.uuid), (put, None));
        for bad in [r#"{"delete":true}"#, r#"{"expected":{"absent":true}}"#, r#"{"data":1}"#, "{}"]
        {
            assert!(matches!(parse(bad), Err(Error::BadRequest(_))), "{bad}");
        }
    }

    #[test]
    fn there_is_exactly_one_change() {
        assert!(matches!(change(r#""delete":true"#), Ok(Change::Delete)));
        for bad in [
            r#""delete":false"#,
            r#""delete":null"#,
            r#""delete":true,"data":null"#,
            r#""delete":true,"data_base64":"""#,
            r#""data":null,"data_base64":"""#,
        ] {
            assert!(matches!(change(bad), Err(Error::BadRequest(_))), "{bad}");
        }
    }

    #[test]
    fn a_delete_has_no_type_and_no_lifetime() {
        for member in ["content_type", "ttl"] {
            for delete in ["true", "false"] {
                let refused = change(&format!(r#""delete":{delete},"{member}":"5s""#));
                let Err(Error::BadRequest(detail)) = refused else { panic!("{refused:?}") };
                assert!(detail.contains(&format!("`{member}`")), "{detail}");
            }
        }
        let kept = change(r#""data":1,"ttl":"keep""#);
        assert!(matches!(kept, Ok(Change::Put { lifetime: Lifetime::Keep, .. })));
        assert!(matches!(change(r#""data":1,"ttl":"x""#), Err(Error::BadDuration(..))));
    }

    #[test]
    fn a_swap_may_have_a_request_id() {
        let identified = |uuid: &str| {
            let body = format!(r#"{{"expected":{{"absent":true}},"data":1,"uuid":{uuid}}}"#);
            parse(&body).map(|swap| swap.uuid)
        };
        let uuid = Some(Uuid::from_u128(10));
        assert_eq!(identified(&format!("\"{U}\"")).unwrap(), uuid);
        assert_eq!(identified(&format!("\"{}\"", U.to_uppercase())).unwrap(), uuid);
        let compact = format!("\"{}\"", U.replace('-', ""));
        for bad in ["null", "10", r#""""#, r#""x""#, &compact] {
            assert!(matches!(identified(bad), Err(Error::BadRequest(_))), "{bad}");
        }
    }

    #[test]
    fn unknown_members_are_refused() {
        for unknown in ["datum", "TTL", "if", "key"] {
            let refused = change(&format!(r#""delete":true,"{unknown}":1"#));
            assert!(matches!(refused, Err(Error::UnknownField { name, .. }) if name == unknown));
        }
        assert!(matches!(change(r#""data":1,"data":1"#), Err(Error::BadJson(_))));
        assert!(matches!(change(r#""data":{"a":1,"a":1}"#), Err(Error::BadJson(_))));
        assert!(matches!(change(r#""data":123456789"#), Err(Error::ValueTooLarge(8))));
    }
}
