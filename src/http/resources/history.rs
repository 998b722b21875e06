//! `/history/{key}`: the revisions of a key that this node has seen.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{ETAG, LAST_MODIFIED};
use axum::response::Response;
use uuid::Uuid;

use super::operation::{
    EXPIRES_AT, Endpoint, KEY_ERRORS, ORIGIN, READ_ERRORS, Reply, TIMESTAMP, endpoint,
};
use crate::api::schema::schema_of;
use crate::api::{self, History};
use crate::http::access::Right;
use crate::http::access::address::ClientAddress;
use crate::http::answer::code::Code;
use crate::http::answer::envelope::{self, ContentForm};
use crate::http::answer::error::Error;
use crate::http::answer::{self, CONTENT_FACTOR, REVISION_BYTES_MAX, envelope_text_bytes};
use crate::http::request::query::{EXACT, LIMIT, LIMIT_MAX, Param, Query};
use crate::http::request::{path, retry};
use crate::http::server::limits::AnswerPermit;
use crate::http::state::App;
use crate::model::{Content, Key, Timestamp};
use crate::store::{CURRENT_BYTES_MAX, Outcome, Revision};

const REVISION: Param<Uuid> = Param {
    name: "uuid",
    doc: "Returns this revision's raw value instead of the list.",
    schema: schema_of::<Uuid>,
    read: |text| {
        let bad = || Error::bad("`uuid` must be the uuid of a revision listed by `/history`");
        retry::parse(text).ok_or_else(bad)
    },
};

pub(crate) static HISTORY: Endpoint = Endpoint {
    summary: "Lists the revisions of a key that this node has seen, or reads one of them.",
    query: &[&LIMIT, &REVISION, &EXACT],
    answers: &[
        Reply::json::<History<'_>>("Without `uuid`, the revisions, newest first."),
        Reply::raw(200, &["*/*"], "With `uuid`, the revision's raw value.").with(&[
            &TIMESTAMP,
            &ORIGIN,
            &EXPIRES_AT,
        ]),
    ],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        &[Code::KeyNotFound, Code::RevisionNotFound, Code::FeatureDisabled],
    ],
    example_path: Some("/history/app/config?limit=1"),
    example: r#"{"key":"app/config","revisions":[{
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f","parent":null,"deleted":false,
        "expires_at":null,"outcome":"current","content_type":"application/json","size":7,
        "data":{"a":1}}]}"#,
    ..endpoint("history", Right::ReadKey, |app, request| Box::pin(history(app, request)))
};

async fn history(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let key = path::key(request.uri().path(), "/history")?;
    let mut query = Query::parse(HISTORY.query, request.uri().query())?;
    let limit = query.take(&LIMIT)?;
    let uuid = query.take(&REVISION)?;
    let form = query.take(&EXACT)?.unwrap_or_default();
    query.finish()?;
    if uuid.is_some() && limit.is_some() {
        return Err(Error::bad("`limit` cannot be used with `uuid`"));
    }
    if !app.state.config.revision_history_enabled {
        return Err(Error::FeatureDisabled("revision_history_enabled = true"));
    }
    app.check_serving()?;
    let client = ClientAddress::of(request.extensions());
    match uuid {
        Some(uuid) => one(app, client, &key, uuid).await,
        None => all(app, client, key, limit.unwrap_or(LIMIT_MAX), form).await,
    }
}

async fn all(
    app: &App,
    client: Option<ClientAddress>,
    key: Key,
    limit: usize,
    form: ContentForm,
) -> Result<Response, Error> {
    let (revisions, permit) = read(app, client, &key, limit).await?;
    let size = content_bytes(&revisions);
    let text = move || {
        let bytes = revisions.iter().map(|r| envelope_text_bytes(r.content_bytes())).sum();
        let shown = revisions.iter().map(|revision| revision_body(revision, form)).collect();
        answer::to_json(&History { key, revisions: shown }, bytes)
    };
    app.large_json(size, permit, text).await
}

/// Reads the revisions, reserving memory for the response before loading their values.
async fn read(
    app: &App,
    client: Option<ClientAddress>,
    key: &Key,
    limit: usize,
) -> Result<(Vec<Revision>, Option<AnswerPermit>), Error> {
    let store = &app.state.store;
    loop {
        let known = metadata(app, key, limit).await?;
        let small = known.iter().filter(|r| r.header.content.size() <= CURRENT_BYTES_MAX);
        let shown = small.map(|r| answer::content_bytes(&r.header)).fold(0, usize::saturating_add);
        let bytes = CONTENT_FACTOR * shown + known.len() * REVISION_BYTES_MAX;
        let permit = app.answers.permit(client, bytes).await?;
        let revisions = store.history(key, limit, CURRENT_BYTES_MAX).await?;
        // Retry with a bigger permit if the history grew in the meantime.
        if content_bytes(&revisions) <= shown && revisions.len() <= known.len() {
            return Ok((revisions, permit));
        }
    }
}

fn content_bytes(revisions: &[Revision]) -> usize {
    revisions.iter().map(Revision::content_bytes).sum()
}

/// Responds with the raw value of one revision.
async fn one(
    app: &App,
    client: Option<ClientAddress>,
    key: &Key,
    uuid: Uuid,
) -> Result<Response, Error> {
    let store = &app.state.store;
    let missing = |detail: &'static str| Error::new(Code::RevisionNotFound, detail);
    loop {
        let known = metadata(app, key, LIMIT_MAX).await?;
        let Some(found) = known.iter().find(|revision| revision.header.version.uuid == uuid) else {
            break;
        };
        if matches!(found.header.content, Content::Tombstone) {
            return Err(missing("this revision is a delete and has no value; try an earlier one"));
        }
        let size = answer::content_bytes(&found.header);
        let permit = app.answers.permit(client, size).await?;
        let Some(revision) = store.revision(key, uuid).await? else { break };
        if revision.content_bytes() > size {
            continue;
        }
        let body = revision.body.ok_or(missing("this revision's value is no longer stored"))?;
        let mut headers = answer::value_headers(&revision.header, app.state.clock.now());
        // The URL already identifies the version, so cache validators are unnecessary.
        headers.remove(ETAG);
        headers.remove(LAST_MODIFIED);
        return Ok(answer::response(StatusCode::OK, headers, answer::with_permit(body, permit)));
    }
    Err(missing(
        "no such revision on this node (see revision_history_depth); omit `uuid` to list them",
    ))
}

/// Lists revisions without their values. Fails if there are none.
async fn metadata(app: &App, key: &Key, limit: usize) -> Result<Vec<Revision>, Error> {
    let revisions = app.state.store.history(key, limit, 0).await?;
    if revisions.is_empty() {
        let detail = format!(
            "no such key: {key}; a deleted key's history is dropped after \
                     storage.tombstones_kept"
        );
        return Err(Error::new(Code::KeyNotFound, detail));
    }
    Ok(revisions)
}

fn revision_body(revision: &Revision, form: ContentForm) -> api::Revision<'_> {
    let header = &revision.header;
    let content_type = match &header.content {
        Content::Value { content_type, .. } => Some(content_type),
        Content::Tombstone => None,
    };
    let value = content_type.zip(revision.body.as_ref());
    let (data, text, data_base64) =
        value.map(|(kind, body)| envelope::content(kind, body, form)).unwrap_or_default();
    api::Revision {
        uuid: header.version.uuid,
        timestamp: header.version.timestamp,
        origin: header.origin.uuid(),
        parent: header.parent,
        deleted: content_type.is_none(),
        expires_at: header.expires_at.map(Timestamp::rfc3339),
        outcome: match revision.outcome {
            Outcome::Current => "current".into(),
            Outcome::Replaced => "replaced".into(),
            Outcome::Superseded => "superseded".into(),
            Outcome::Expired => "expired".into(),
        },
        touched: Some(revision.touched).filter(|times| *times > 0),
        by: revision.by,
        content_type: content_type.map(|kind| kind.as_str().into()),
        size: content_type.map(|_| header.content.size()),
        data,
        text,
        data_base64,
        omitted: content_type.is_some() && value.is_none(),
    }
}

#[cfg(test)]
mod tests {

    use axum::body::Body;
    use bytes::Bytes;

    use super::*;
    use crate::http::tests::rig;
    use crate::model::{Ancestry, ContentType, Dot, Header, NodeId, Version};
    use crate::store::memory::Memory;

    fn revision(content: Content, body: Option<&'static [u8]>, outcome: Outcome) -> Revision {
        let header = Header {
            version: Version {
                timestamp: Timestamp::saturating(1_700_000_000_000_001),
                origin_joined_at: Timestamp::saturating(1_600_000_000_000_000),
                uuid: Uuid::from_u128(5),
            },
            dot: Dot::new(7, 1),
            revision: 0,
            origin: NodeId::from_u128(7),
            parent: None,
            ancestry: Ancestry::default(),
            expires_at: None,
            content,
        };
        let by = (outcome != Outcome::Current).then(|| Uuid::from_u128(6));
        Revision { header, body: body.map(Bytes::from_static), touched: 0, outcome, by }
    }

    fn text(revision: &Revision) -> String {
        serde_json::to_string(&revision_body(revision, ContentForm::Readable)).unwrap()
    }

    const HEAD: &str = concat!(
        r#"{"uuid":"00000000-0000-0000-0000-000000000005","timestamp":1700000000000001,"#,
        r#""origin":"00000000-0000-0000-0000-000000000007","parent":null,"#,
    );

    #[test]
    fn revision_fields_keep_their_order() {
        let value = Content::value(ContentType::json(), b"[1.0, 2]");
        let shown = text(&revision(value.clone(), Some(b"[1.0, 2]"), Outcome::Replaced));
        let expected = concat!(
            r#""deleted":false,"expires_at":null,"outcome":"replaced","#,
            r#""by":"00000000-0000-0000-0000-000000000006","#,
            r#""content_type":"application/json","size":8,"data":[1.0, 2]}"#
        );
        assert_eq!(shown, format!("{HEAD}{expected}"));
        let shown = text(&revision(value, None, Outcome::Expired));
        assert!(shown.contains(r#""outcome":"expired""#), "{shown}");
        assert!(shown.ends_with(r#""size":8,"omitted":true}"#), "{shown}");
        let shown = text(&revision(
            Content::value(ContentType::octet_stream(), b"hi"),
            Some(b"hi"),
            Outcome::Current,
        ));
        assert!(shown.ends_with(r#""size":2,"data_base64":"aGk="}"#), "{shown}");
        assert!(!shown.contains("\"by\""), "{shown}");
        let lined =
            revision(Content::value(ContentType::json(), b"1\n"), Some(b"1\n"), Outcome::Current);
        assert!(text(&lined).ends_with(r#""size":2,"data":1}"#));
        let exact = serde_json::to_string(&revision_body(&lined, ContentForm::Exact)).unwrap();
        assert!(exact.ends_with(r#""size":2,"data_base64":"MQo="}"#), "{exact}");
    }

    #[test]
    fn a_delete_has_no_content() {
        let shown = text(&revision(Content::Tombstone, Some(b""), Outcome::Current));
        let expected = r#""deleted":true,"expires_at":null,"outcome":"current"}"#;
        assert_eq!(shown, format!("{HEAD}{expected}"));
    }

    async fn get(app: &Arc<App>, path: &str) -> (u16, String) {
        let response = rig::send(app, rig::request("GET", path, Body::empty())).await;
        let status = response.status().as_u16();
        (status, rig::json(response).await["code"].as_str().unwrap_or_default().to_owned())
    }

    #[tokio::test]
    async fn a_request_is_checked_before_the_store_is_read() {
        let app = rig::app(Arc::new(Memory::default()), |_| {});
        for bad in ["limit=0", "limit=1001", "limit=x", "uuid", "uuid=x", "uuid=5&limit=5"] {
            let refused = get(&app, &format!("/history/k?{bad}")).await;
            assert_eq!(refused, (400, "bad_request".to_owned()), "{bad}");
        }
        let named = format!("/history/k?limit=5&uuid={}", Uuid::nil());
        assert_eq!(get(&app, &named).await, (400, "bad_request".to_owned()));
        assert_eq!(get(&app, "/history/k?after=x").await, (400, "unknown_field".to_owned()));
        assert_eq!(get(&app, "/history/").await, (400, "bad_key".to_owned()));
        let off = rig::app(Arc::new(Memory::default()), |config| {
            config.revision_history_enabled = false;
        });
        assert_eq!(get(&off, "/history/k").await, (501, "feature_disabled".to_owned()));
        assert_eq!(get(&off, &named).await, (400, "bad_request".to_owned()));
    }

    /// Time is paused, so timeouts fire immediately.
    #[tokio::test(start_paused = true)]
    async fn content_is_shown_up_to_a_bound_and_its_memory_is_counted() {
        let app = rig::app(Arc::new(Memory::default()), |config| {
            config.limits.value_bytes_max = 1 << 20;
            config.limits.body_bytes_max = 1 << 20;
            config.limits.answer_memory_bytes_max = 3 << 20;
        });
        let mut uuids = Vec::new();
        for bytes in [64 << 10, (64 << 10) + 1, 3, 1 << 20] {
            let put = rig::request("PUT", "/kv/k", vec![7; bytes]);
            let written = rig::json(rig::send(&app, put).await).await;
            uuids.push(written["uuid"].as_str().unwrap().to_owned());
        }
        let request = || rig::request("GET", "/history/k", Body::empty());
        let shown = rig::json(rig::send(&app, request()).await).await;
        let revisions = shown["revisions"].as_array().unwrap();
        let content = revisions.iter().map(|r| r.get("data_base64").is_some());
        assert_eq!(content.collect::<Vec<_>>(), [false, true, false, true]);
        let omitted = revisions.iter().map(|r| r.get("omitted").is_some());
        assert_eq!(omitted.collect::<Vec<_>>(), [true, false, true, false]);
        let all = app.answers.permit(None, 3 << 20).await.unwrap();
        assert_eq!(rig::send(&app, request()).await.status(), 503);
        let bytes = format!("/history/k?uuid={}", uuids[3]);
        assert_eq!(get(&app, &bytes).await, (503, "overloaded".to_owned()));
        drop(all);
        let bytes = rig::send(&app, rig::request("GET", &bytes, Body::empty())).await;
        assert_eq!(rig::body(bytes).await.len(), 1 << 20);
        assert!(app.answers.permit(None, 3 << 20).await.is_ok(), "all memory was returned");
    }
}
