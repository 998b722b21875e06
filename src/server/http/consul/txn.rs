//! `/v1/txn`.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::RawValue;

use super::kv::Pair;
use super::request::{ConsulRequest, pick_fields, undecodable};
use super::{ConsulResult, json_response};
use crate::http::extract::RequestBody;
use crate::http::relay::Relay;
use crate::http::respond::{self, JSON};
use crate::ops::consul::{Verb, VerbFailure, key_of};
use crate::ops::{Consul, Error, Intent, Ops, check_list_length};
use kvs_core::model::shown;
use kvs_runtime::config::LimitsConfig;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Results<'a> {
    results: Vec<KvResult<'a>>,
    errors: (),
}

#[derive(Serialize)]
struct KvResult<'a> {
    #[serde(rename = "KV")]
    kv: Pair<'a>,
}

/// A verb, or a mistake that Consul reports like a failed verb.
type Parsed = Result<Verb, String>;

pub(super) async fn txn(
    State(ops): State<Arc<Ops>>,
    client: ConsulRequest,
    relay: Option<Extension<Relay>>,
    body: Result<RequestBody, Error>,
) -> ConsulResult {
    ops.admit(&client.caller, Intent::Txn)?;
    let parse =
        |text: &Bytes, limits: &LimitsConfig| Ok((parse_verbs(text, limits)?, text.clone()));
    let ((parsed, text), permit) = body?.parse(&client.caller, 1, parse).await?;
    let mut verbs = Vec::new();
    let mut mistakes = Vec::new();
    for (index, verb) in parsed.into_iter().enumerate() {
        match verb {
            Ok(verb) => verbs.push(verb),
            Err(text) => mistakes.push((index, VerbFailure::Conflict(text))),
        }
    }
    if !mistakes.is_empty() {
        return rollback_response(mistakes);
    }
    if let Some(Extension(relay)) = relay
        && !verbs.is_empty()
        && verbs.iter().all(|verb| verb.key().is_strong())
    {
        verbs.iter().try_for_each(|verb| Consul::new(&ops).admit(&client.caller, verb))?;
        let is_write = verbs.iter().any(Verb::is_write);
        return Ok(Box::pin(relay.send(&ops, &client.caller, &text, is_write)).await?);
    }
    drop(text);
    match Consul::new(&ops).txn(&client.caller, verbs, permit).await? {
        Ok(found) => {
            let text = found.render(|items, to| {
                let results = items.iter().map(|item| KvResult { kv: Pair::of(item) }).collect();
                respond::write_json(&Results { results, errors: () }, to)
            });
            Ok(respond::ok(JSON, text.await?))
        }
        Err(failures) => rollback_response(failures),
    }
}

fn rollback_response(failures: Vec<(usize, VerbFailure)>) -> ConsulResult {
    let describe = |(index, failure): (usize, VerbFailure)| {
        let (VerbFailure::Conflict(text) | VerbFailure::InvalidSession(text)) = failure;
        json!({ "OpIndex": index, "What": text })
    };
    let errors: Vec<_> = failures.into_iter().map(describe).collect();
    let mut response = json_response(&json!({ "Results": null, "Errors": errors }))?;
    *response.status_mut() = StatusCode::CONFLICT;
    Ok(response)
}

fn parse_verbs(body: &Bytes, limits: &LimitsConfig) -> Result<Vec<Parsed>, Error> {
    // Count first, so that an oversized list never takes up memory.
    let counted: Vec<IgnoredAny> = serde_json::from_slice(body).map_err(|it| undecodable(&it))?;
    check_list_length("txn", counted.len(), limits)?;
    let all: Vec<&RawValue> = serde_json::from_slice(body).map_err(|it| undecodable(&it))?;
    all.into_iter()
        .enumerate()
        .map(|(index, raw)| parse_verb(raw).map_err(|error| error.at(format!("[{index}]"))))
        .collect()
}

fn parse_verb(operation: &RawValue) -> Result<Parsed, Error> {
    let [kv] = pick_fields(operation.get().as_bytes(), ["KV"])?;
    let kv = kv
        .raw
        .ok_or_else(|| Error::bad("kvs has no catalogue, so every operation must be a `KV` one"))?
        .get()
        .as_bytes();
    let [verb, name, value, flags, index, session] =
        pick_fields(kv, ["Verb", "Key", "Value", "Flags", "Index", "Session"])?;
    let verb: String = verb.or_default()?;
    let name: String = name.or_default()?;
    let mut value: String = value.or_default()?;
    // Go skips the line breaks that many encoders add.
    value.retain(|c| !matches!(c, '\r' | '\n'));
    let value =
        STANDARD.decode(value).map_err(|_| Error::bad("`Value` must be padded base64"))?.into();
    let flags = flags.or_default()?;
    let index = index.or_default()?;
    let session: String = session.or_default()?;
    let key = || key_of(&name);
    Ok(Ok(match verb.as_str() {
        // A tree can have any size, and all other writes would wait while it is gone through.
        "get-tree" | "delete-tree" => {
            return Err(Error::bad(
                "a transaction cannot have `get-tree` or `delete-tree`; name each key, or send GET \
                 or DELETE /v1/kv/PREFIX?recurse",
            ));
        }
        _ if name.is_empty() => return Ok(Err("Must provide key".to_owned())),
        "set" => Verb::Set { key: key()?, value, flags, index: None },
        "cas" => Verb::Set { key: key()?, value, flags, index: Some(index) },
        "lock" => Verb::Lock { key: key()?, value, flags, session },
        "unlock" => Verb::Unlock { key: key()?, value, flags, session },
        "delete" => Verb::Delete { key: key()?, index: None },
        "delete-cas" => Verb::Delete { key: key()?, index: Some(index) },
        "get" => Verb::Get(key()?),
        "check-index" => Verb::CheckIndex(key()?, index),
        "check-not-exists" => Verb::CheckNotExists(key()?),
        "check-session" => Verb::CheckSession(key()?, session),
        _ => return Ok(Err(format!("unknown KV verb {:?}", shown(&verb)))),
    }))
}
