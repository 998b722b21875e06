//! `/v1/session/*`.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};
use uuid::Uuid;

use super::request::{ConsulRequest, JsonField, go_duration, pick_fields};
use super::{ConsulError, ConsulResult, json_response, with_index};
use crate::http::extract::RequestBody;
use crate::http::respond::{self, JSON};
use crate::ops::consul::{ConsulSession, ConsulSessionInfo, Indexed};
use crate::ops::{Consul, Error, Ops};
use kvs_core::model::shown;

const TTLS: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(86_400);
const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);
/// A session is rewritten with each renewal, so it has to stay small.
const BODY_BYTES_MAX: usize = 4096;
const SERF_CHECK: &str = "serfHealth";

pub(super) async fn create(
    State(ops): State<Arc<Ops>>,
    client: ConsulRequest,
    body: Result<RequestBody, Error>,
) -> ConsulResult {
    Consul::new(&ops).sessions().admit(&client.caller)?;
    let (body, _permit) = body?.value(&client.caller).await?;
    if body.len() > BODY_BYTES_MAX {
        let text = format!("Request too large: a session is limited to {BODY_BYTES_MAX} bytes");
        return Err(ConsulError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let node_for = |name: &str| Consul::new(&ops).sessions().node_for(&client.caller, name);
    let session = parse(if body.is_empty() { b"{}" } else { &body }, node_for)?;
    let id = Consul::new(&ops).sessions().create(&client.caller, session).await?;
    json_response(&json!({ "ID": id }))
}

fn parse(
    body: &[u8],
    node_for: impl Fn(&str) -> Option<String>,
) -> Result<ConsulSession, ConsulError> {
    let [name, node, ttl, behavior, lock_delay, checks, node_checks, service_checks] = pick_fields(
        body,
        ["Name", "Node", "TTL", "Behavior", "LockDelay", "Checks", "NodeChecks", "ServiceChecks"],
    )?;
    let Some(node) = node_for(&node.or_default::<String>()?) else {
        return Err(ConsulError::with_500(
            "Missing node registration; omit `Node`, or use the name that /v1/agent/self gives",
        ));
    };
    let deletes_keys = match behavior.or_default::<String>()?.as_str() {
        "" | "release" => false,
        "delete" => true,
        other => {
            return Err(ConsulError::with_500(format!(
                "Invalid Behavior setting '{}'",
                shown(other)
            )));
        }
    };
    let has_default_checks = checks.raw.or(node_checks.raw).is_none();
    let mut named: Vec<Value> = checks.or_default()?;
    named.append(&mut node_checks.or_default()?);
    named.append(&mut service_checks.or_default()?);
    if let Some(check) = named.iter().find(|check| *check != SERF_CHECK) {
        let check = shown(check.as_str().or(check.get("ID").and_then(Value::as_str)).unwrap_or(""));
        return Err(ConsulError::with_500(format!(
            "Missing check '{check}' registration; kvs has no health checks, so use a TTL instead"
        )));
    }
    let ttl_text: String = ttl.or_default()?;
    Ok(ConsulSession {
        name: name.or_default()?,
        node,
        ttl: parse_ttl(&ttl_text)?,
        ttl_text,
        lock_delay: parse_lock_delay(lock_delay)?,
        deletes_keys,
        has_serf_check: has_default_checks || !named.is_empty(),
        ..ConsulSession::default()
    })
}

fn parse_ttl(text: &str) -> Result<Option<Duration>, ConsulError> {
    match go_duration(text) {
        None if text.is_empty() => Ok(None),
        Some(Duration::ZERO) => Ok(None),
        Some(ttl) if TTLS.contains(&ttl) => Ok(Some(ttl)),
        Some(ttl) => Err(ConsulError::with_500(format!(
            "Invalid Session TTL '{}', must be between [10s=24h0m0s]",
            ttl.as_nanos()
        ))),
        None => Err(ConsulError::with_500(format!(
            "Session TTL '{}' invalid: use a duration such as `15s`",
            shown(text)
        ))),
    }
}

fn parse_lock_delay(field: JsonField<'_>) -> Result<Duration, Error> {
    let delay = match field.parse()? {
        None => Some(LOCK_DELAY_DEFAULT),
        Some(Value::String(text)) => go_duration(&text),
        // Old clients send seconds, and no useful delay is below a microsecond.
        Some(number) => number.as_f64().and_then(|number| {
            Duration::try_from_secs_f64(if number < 1e3 { number } else { number / 1e9 }).ok()
        }),
    };
    let invalid = "Request decode failed: `LockDelay` must be a duration such as `15s`";
    delay
        .filter(|delay: &Duration| i64::try_from(delay.as_nanos()).is_ok())
        .ok_or_else(|| Error::bad(invalid))
}

/// Returns the id in the path. A malformed one becomes the nil uuid, which no session has.
fn session_id(client: &ConsulRequest) -> Result<Uuid, Error> {
    match client.path_after(2)?.as_ref() {
        "" => Err(Error::bad("Missing session")),
        text => Ok(text.parse().unwrap_or_default()),
    }
}

pub(super) async fn renew(State(ops): State<Arc<Ops>>, client: ConsulRequest) -> ConsulResult {
    let Some(info) =
        Consul::new(&ops).sessions().renew(&client.caller, session_id(&client)?).await?
    else {
        let text = format!("Session id '{}' not found", shown(&client.path_after(2)?));
        return Err(ConsulError::new(StatusCode::NOT_FOUND, text));
    };
    json_response(&[describe(&info)])
}

pub(super) async fn destroy(State(ops): State<Arc<Ops>>, client: ConsulRequest) -> ConsulResult {
    Consul::new(&ops).sessions().destroy(&client.caller, session_id(&client)?).await?;
    json_response(&true)
}

pub(super) async fn info(State(ops): State<Arc<Ops>>, client: ConsulRequest) -> ConsulResult {
    list_matching(&ops, &client, Some(session_id(&client)?), None).await
}

pub(super) async fn list_for_node(
    State(ops): State<Arc<Ops>>,
    client: ConsulRequest,
) -> ConsulResult {
    match client.path_after(2)?.as_ref() {
        "" => Err(Error::bad("Missing node name").into()),
        node => list_matching(&ops, &client, None, Some(node)).await,
    }
}

pub(super) async fn list(State(ops): State<Arc<Ops>>, client: ConsulRequest) -> ConsulResult {
    list_matching(&ops, &client, None, None).await
}

async fn list_matching(
    ops: &Arc<Ops>,
    client: &ConsulRequest,
    id: Option<Uuid>,
    node: Option<&str>,
) -> ConsulResult {
    let (consul, options) = (Consul::new(ops), client.read_options()?);
    let Indexed { index, found } =
        consul.sessions().list(&client.caller, id, node, options).await?;
    let text = found.render(|sessions, to| {
        respond::write_json(&sessions.iter().map(describe).collect::<Vec<_>>(), to)
    });
    Ok(with_index(respond::ok(JSON, text.await?), index, consul.staleness(options)))
}

fn describe(info: &ConsulSessionInfo) -> Value {
    let session = &info.session;
    let checks: &[&str] = if session.has_serf_check { &[SERF_CHECK] } else { &[] };
    json!({
        "ID": info.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": u64::try_from(session.lock_delay.as_nanos()).unwrap_or_default(),
        "Behavior": if session.deletes_keys { "delete" } else { "release" },
        "TTL": session.ttl_text,
        "NodeChecks": checks,
        "ServiceChecks": null,
        "CreateIndex": info.create_index,
        "ModifyIndex": info.create_index,
    })
}
