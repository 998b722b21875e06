//! `/superseded/{prefix}`: writes that this node accepted but that later lost a merge.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use schemars::json_schema;
use uuid::Uuid;

use super::operation::{Endpoint, KEY_ERRORS, READ_ERRORS, Reply, endpoint};
use crate::api::schema::schema_of;
use crate::api::{self, Envelope, SupersededItem};
use crate::http::access::Right;
use crate::http::access::address::ClientAddress;
use crate::http::answer::code::Code;
use crate::http::answer::envelope::ContentForm;
use crate::http::answer::error::Error;
use crate::http::answer::{self, CONTENT_FACTOR, ITEM_BYTES_MAX, envelope_text_bytes};
use crate::http::request::query::{EXACT, LIMIT, LIMIT_MAX, Param, Query};
use crate::http::request::{path, retry};
use crate::http::state::App;
use crate::store::feed::FeedPosition;
use crate::store::{CURRENT_BYTES_MAX, Superseded, SupersededPage};

pub(super) const SINCE: Param<FeedPosition> = Param {
    name: "since",
    doc: "The `next` cursor from a previous response. Defaults to the oldest report.",
    schema: |_| json_schema!({ "type": "string", "pattern": "^[0-9a-f]{16}-[0-9]+$" }),
    read: |text| FeedPosition::parse(text).ok_or(Error::BAD_CURSOR),
};

pub(crate) static SUPERSEDED: Endpoint = Endpoint {
    summary: "Lists writes under a prefix that this node acknowledged but that lost to a \
              concurrent write. Values that other nodes deleted while this node was away are \
              listed as `let_go`.",
    query: &[&LIMIT, &SINCE, &EXACT],
    answers: &[Reply::json::<api::SupersededPage<'_>>(
        "Up to `limit` reports (default 1,000) in merge order, or fewer if they exceed \
         `limits.body_bytes_max`. An empty list means there are no more for now.",
    )],
    errors: &[KEY_ERRORS, READ_ERRORS, &[Code::BadCursor]],
    example_path: Some("/superseded/lost?limit=1"),
    example: r#"{"items":[{"key":"lost/config","lost":{"key":"lost/config",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}},
        "winner":{"key":"lost/config","uuid":"0f8fad5b-d9cb-469f-a165-70867728950e",
        "timestamp":1700000000000002,"origin":"7c9e6679-7425-40de-944b-e07fc1f90ae7",
        "origin_joined_at":"2023-11-02T00:00:00.000000Z","parent":null,"deleted":true},
        "causal":"concurrent","at":"2023-11-14T22:13:20.000500Z"}],
        "next":"a1b2c3d4e5f60718-1","truncated":false}"#,
    ..endpoint("superseded", Right::ReadPrefix, |app, request| Box::pin(superseded(app, request)))
};

const LOST: Param<Uuid> = Param {
    name: "uuid",
    doc: "The uuid of the lost write. Required.",
    schema: schema_of::<Uuid>,
    read: |text| {
        retry::parse(text).ok_or_else(|| Error::bad("`uuid` must be the uuid of a lost write"))
    },
};

pub(crate) static DISMISS: Endpoint = Endpoint {
    summary: "Removes a resolved report and its lost value. The path is a single key, not a \
              prefix. The key's current value is not affected.",
    query: &[&LOST],
    answers: &[Reply::json::<api::Erased>("The number of reports removed, which may be 0.")],
    errors: &[KEY_ERRORS, READ_ERRORS],
    example_path: Some("/superseded/lost/config?uuid=6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10"),
    example: r#"{"deleted":1}"#,
    // `WriteKey` would also admit a `cas` token that sends a conditional header.
    ..endpoint("dismiss_superseded", Right::WritePrefix, |app, request| {
        Box::pin(dismiss(app, request))
    })
};

async fn dismiss(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let key = path::key(request.uri().path(), "/superseded")?;
    let mut query = Query::parse(DISMISS.query, request.uri().query())?;
    let uuid = query.take(&LOST)?;
    query.finish()?;
    let uuid =
        uuid.ok_or_else(|| Error::bad("`uuid` is missing; pass the uuid of the lost write"))?;
    app.check_serving()?;
    let store = app.store_for(&request);
    answer::json(&api::Erased { deleted: store.dismiss_superseded(key, uuid).await? })
}

impl<'a> SupersededItem<'a> {
    pub(crate) fn of(item: &'a Superseded, form: ContentForm) -> Self {
        Self {
            key: item.key.clone(),
            lost: Envelope::of_read(&item.key, &item.lost, form),
            winner: item.winner.as_ref().map(|winner| Envelope::of_read(&item.key, winner, form)),
            causal: item.causal.name().into(),
            txn: item.txn,
            at: item.at.rfc3339(),
        }
    }
}

async fn superseded(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let prefix = path::prefix(request.uri().path(), "/superseded")?;
    let mut query = Query::parse(SUPERSEDED.query, request.uri().query())?;
    let limit = query.take(&LIMIT)?.unwrap_or(LIMIT_MAX);
    let since = query.take(&SINCE)?;
    let form = query.take(&EXACT)?.unwrap_or_default();
    query.finish()?;
    app.check_serving()?;
    let client = ClientAddress::of(request.extensions());
    let limits = &app.state.config.limits;
    let shown_bytes_max = usize::try_from(CURRENT_BYTES_MAX).unwrap_or(usize::MAX);
    // A page always has room for one report, however large.
    let item_bytes_max = limits.value_bytes_max.saturating_add(shown_bytes_max);
    let content = limits.body_bytes_max.max(item_bytes_max);
    let most = content.min(limit.saturating_mul(item_bytes_max));
    let bytes = CONTENT_FACTOR * most + 2 * limit * ITEM_BYTES_MAX;
    let permit = app.answers.permit(client, bytes).await?;
    let store = &app.state.store;
    let page = store.superseded(&prefix, since, limit, limits.body_bytes_max).await?;
    let size = page.items.iter().map(Superseded::content_bytes).sum();
    let text = move || {
        let items = page.items.iter().map(|item| SupersededItem::of(item, form)).collect();
        let (next, truncated) = (page.next.to_string(), page.truncated);
        answer::to_json(&api::SupersededPage { items, next, truncated }, text_bytes(&page))
    };
    app.large_json(size, permit, text).await
}

fn text_bytes(page: &SupersededPage) -> usize {
    let bytes = |item: &Superseded| {
        envelope_text_bytes(item.lost.content_bytes())
            + item.winner.as_ref().map_or(0, |entry| envelope_text_bytes(entry.content_bytes()))
    };
    page.items.iter().map(bytes).sum()
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::Value;
    use uuid::Uuid;

    use super::*;
    use crate::http::tests::rig;
    use crate::model::Timestamp;
    use crate::model::{Ancestry, Content, ContentType, Dot, Header, Key, NodeId, Record, Version};
    use crate::store::memory::Memory;
    use crate::store::{Change, Lifetime, Write};

    /// A newer write from another node, concurrent with `lost`.
    fn winner(lost: &Header, body: Option<&'static [u8]>) -> Record {
        let (origin, timestamp) = (NodeId::from_u128(9), lost.version.timestamp.next());
        let header = Header {
            version: Version {
                timestamp,
                origin_joined_at: Timestamp::ZERO,
                uuid: Uuid::from_u128(5),
            },
            dot: Dot::new(9, lost.dot.counter.get()),
            revision: 0,
            origin,
            parent: None,
            ancestry: Ancestry::after_write(None, origin, timestamp),
            expires_at: None,
            content: body.map_or(Content::Tombstone, |b| Content::value(ContentType::json(), b)),
        };
        Record { header, body: body.unwrap_or_default().into() }
    }

    /// Writes `value`, then merges a write that supersedes it.
    pub(crate) async fn lose(app: &App, key: &str, value: &str, body: Option<&'static [u8]>) {
        let put = Change::put(ContentType::json(), value.to_owned().into(), Lifetime::Unbounded);
        let key = Key::parse(key).unwrap();
        let store = &app.state.store;
        let write = Write { key: key.clone(), change: put, conditions: Vec::new(), uuid: None };
        let lost = store.write(write).await.unwrap().header;
        store.apply(vec![(key, winner(&lost, body))]).await.unwrap();
    }

    async fn get(app: &Arc<App>, path: &str) -> Value {
        rig::json(rig::send(app, rig::request("GET", path, "")).await).await
    }

    #[tokio::test]
    async fn a_report_shows_both_writes_and_a_page_leads_to_the_next() {
        let app =
            rig::app(Arc::new(Memory::default()), |config| config.limits.body_bytes_max = 5000);
        for number in 0..5 {
            lose(&app, &format!("app/{number}"), &format!("[{number}]"), Some(b"{\"won\" : 1}"))
                .await;
        }
        lose(&app, "large", &format!("\"{}\"", "x".repeat(6000)), None).await;
        let all = get(&app, "/superseded/").await;
        assert_eq!(all["items"].as_array().unwrap().len(), 5, "the large one gets its own page");
        let first = &all["items"][0];
        assert_eq!(first["lost"]["data"], serde_json::json!([0]));
        assert_eq!(first["winner"]["data"], serde_json::json!({ "won": 1 }));
        assert_eq!((&first["key"], &first["causal"]), (&"app/0".into(), &"concurrent".into()));
        assert!(first.get("txn").is_none() && first["at"].as_str().unwrap().ends_with('Z'));
        let next = all["next"].as_str().unwrap();
        let last = get(&app, &format!("/superseded?since={next}")).await;
        assert_eq!(last["items"][0]["lost"]["size"], 6002);
        assert_eq!(last["items"][0]["winner"]["deleted"], true);
        assert!(last["items"][0]["winner"].get("size").is_none());
        let next = last["next"].as_str().unwrap();
        let none = get(&app, &format!("/superseded?since={next}")).await;
        assert_eq!(none["items"], serde_json::json!([]));
        assert_eq!((&none["next"], &none["truncated"]), (&last["next"], &false.into()));
        let some = get(&app, "/superseded/app?limit=2").await;
        assert_eq!(some["items"].as_array().unwrap().len(), 2);
        let exact = get(&app, "/superseded/app/?limit=1&exact=true").await;
        assert_eq!(exact["items"][0]["winner"]["data"], serde_json::json!({ "won": 1 }));
        // Another node's cursor restarts the listing and sets `truncated`.
        let other = get(&app, "/superseded?since=0123456789abcdef-3").await;
        assert_eq!(
            (other["items"].as_array().unwrap().len(), &other["truncated"]),
            (5, &true.into())
        );
    }

    #[tokio::test]
    async fn an_invalid_cursor_is_rejected() {
        let app = rig::app(Arc::new(Memory::default()), |_| {});
        for bad in ["1", "x-1", "0123456789abcdef-", "0123456789ABCDEF-1", "0123456789abcdef-x"] {
            let refused = get(&app, &format!("/superseded?since={bad}")).await;
            assert_eq!(refused["code"], "bad_cursor", "{bad}");
        }
        let refused = get(&app, "/superseded?limit=1001").await;
        assert_eq!(refused["code"], "bad_request");
        let refused = get(&app, "/superseded?after=x").await;
        assert_eq!(refused["code"], "unknown_field");
    }
}
