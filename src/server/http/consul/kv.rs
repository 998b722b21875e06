//! `/v1/kv/{key}`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use serde::Serialize;
use uuid::Uuid;

use super::request::ConsulRequest;
use super::{ConsulError, ConsulResult, TEXT, json_response, with_index};
use crate::http::extract::RequestBody;
use crate::http::respond::{self, JSON};
use crate::ops::consul::{ConsulQuery, Indexed, Item, Verb, VerbFailure, key_of, prefix_of};
use crate::ops::{BodyPermit, Consul, Error, Ops};
use kvs_client::api::Base64;

/// A key and its value in a response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Pair<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    value: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<Uuid>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> Pair<'a> {
    pub(super) fn of(item: &'a Item) -> Self {
        Self {
            lock_index: item.lock_index,
            key: &item.name,
            flags: item.flags,
            value: if item.value.is_empty() {
                None
            } else {
                Some(Base64(item.value.as_ref().into()))
            },
            session: item.holder,
            create_index: item.create_index(),
            modify_index: item.modify_index(),
        }
    }
}

pub(super) async fn get(State(ops): State<Arc<Ops>>, client: ConsulRequest) -> ConsulResult {
    let name = client.path_after(1)?;
    let options = client.read_options()?;
    let query = if client.has("keys") {
        // Consul also accepts its own old misspelling.
        let separator = client.text("separator")?.or(client.text("seperator")?);
        ConsulQuery::Names(prefix_of(&name)?, separator.unwrap_or_default().into_owned())
    } else if client.has("recurse") {
        ConsulQuery::Tree(prefix_of(&name)?)
    } else {
        ConsulQuery::Key(key_of(&name)?)
    };
    let Indexed { index, found } = Consul::new(&ops).read(&client.caller, &query, options).await?;
    let staleness = Consul::new(&ops).staleness(options);
    let is_names = matches!(query, ConsulQuery::Names(..));
    if found.value.is_empty() && !(is_names && name.is_empty()) {
        return Ok(with_index(StatusCode::NOT_FOUND.into_response(), index, staleness));
    }
    let response = if client.has("raw") && matches!(query, ConsulQuery::Key(_)) {
        let text = found.render(|items, to| {
            to.extend_from_slice(items.first().map_or(&[], |item| &item.value));
            Ok(())
        });
        // Values are untrusted, so browsers must not run them with this node's origin.
        let inert = [(X_CONTENT_TYPE_OPTIONS, "nosniff"), (CONTENT_SECURITY_POLICY, "sandbox")];
        (inert, respond::ok(TEXT, text.await?)).into_response()
    } else {
        let text = found.render(move |items, to| {
            if is_names {
                let mut names: Vec<_> = items.iter().map(|item| &item.name).collect();
                names.dedup();
                respond::write_json(&names, to)
            } else {
                respond::write_json(&items.iter().map(Pair::of).collect::<Vec<_>>(), to)
            }
        });
        respond::ok(JSON, text.await?)
    };
    Ok(with_index(response, index, staleness))
}

pub(super) async fn put(
    State(ops): State<Arc<Ops>>,
    client: ConsulRequest,
    body: Result<RequestBody, Error>,
) -> ConsulResult {
    let key = key_of(&client.path_after(1)?)?;
    client.check_exclusive(&["cas", "acquire", "release"])?;
    let flags = client.number("flags")?.unwrap_or_default();
    let index = client.number("cas")?;
    let session = client.text("acquire")?.or(client.text("release")?).map(String::from);
    if session.as_deref() == Some("") {
        return Err(ConsulError::with_500("missing session"));
    }
    let verb = |value| match (key.clone(), session.clone()) {
        (key, Some(session)) if client.has("acquire") => Verb::Lock { key, value, flags, session },
        (key, Some(session)) => Verb::Unlock { key, value, flags, session },
        (key, None) => Verb::Set { key, value, flags, index },
    };
    Consul::new(&ops).admit(&client.caller, &verb(Bytes::new()))?;
    let (value, permit) = body?.value(&client.caller).await?;
    apply(&ops, &client, verb(value), permit).await
}

pub(super) async fn delete(State(ops): State<Arc<Ops>>, client: ConsulRequest) -> ConsulResult {
    let name = client.path_after(1)?;
    client.check_exclusive(&["cas", "recurse"])?;
    if client.has("recurse") {
        Consul::new(&ops).delete_tree(&client.caller, &prefix_of(&name)?).await?;
        return json_response(&true);
    }
    let verb = Verb::Delete { key: key_of(&name)?, index: client.number("cas")? };
    apply(&ops, &client, verb, BodyPermit::default()).await
}

async fn apply(
    ops: &Arc<Ops>,
    client: &ConsulRequest,
    verb: Verb,
    body: BodyPermit,
) -> ConsulResult {
    let failures = Consul::new(ops).txn(&client.caller, vec![verb], body).await?.err();
    match failures.into_iter().flatten().next() {
        None => json_response(&true),
        Some((_, VerbFailure::Conflict(_))) => json_response(&false),
        Some((_, VerbFailure::InvalidSession(text))) => Err(ConsulError::with_500(text)),
    }
}
