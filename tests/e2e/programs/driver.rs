//! Makes the calls of `test_table.py` with the Rust client. `driver.py` describes the protocol.

use std::collections::BTreeMap;

use kvs_client::{Client, Error, Expected, Options, Swap, Timestamp, Uuid, Value, Version};
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Request {
    id: u64,
    client: String,
    url: String,
    call: String,
    key: String,
    value: Option<String>,
    expected: Option<Wanted>,
    txn: Json,
}

#[derive(Clone, Copy, Default, Deserialize)]
struct Wanted {
    uuid: Option<Uuid>,
    timestamp: Option<Timestamp>,
}

impl From<Wanted> for Expected {
    fn from(wanted: Wanted) -> Self {
        match (wanted.uuid, wanted.timestamp) {
            (Some(uuid), Some(timestamp)) => Version { uuid, timestamp }.into(),
            (Some(uuid), None) => uuid.into(),
            (None, Some(timestamp)) => timestamp.into(),
            (None, None) => Self::Absent,
        }
    }
}

async fn run(db: Client, request: Request) -> Result<Json, Error> {
    let (key, value) = (&request.key, request.value.unwrap_or_default());
    Ok(match request.call.as_str() {
        "read" => json!(
            db.read(key)
                .await?
                .map(|it| json!({ "value": it.value.text(), "version": it.version }))
        ),
        "list" => db.list(key).await?.iter().map(|(key, it)| (key, it.text())).collect(),
        "put" => db.put(key, value, None).await?.into(),
        "delete" => db.delete(key).await?.into(),
        "cas" => match db.cas(key, request.expected.unwrap_or_default(), value, None).await? {
            Swap::Won(version) => json!({ "swapped": true, "version": version, "value": null }),
            Swap::Lost(current) => {
                let version = current.as_ref().map(|it| it.version);
                let value = current.as_ref().and_then(|it| it.value.as_ref()?.text());
                json!({ "swapped": false, "version": version, "value": value })
            }
        },
        "update" => {
            let append = |old: Option<Value>| {
                Ok(format!("{}{value}", old.as_ref().and_then(Value::text).unwrap_or("")).into())
            };
            db.update(key, append).await?.text().into()
        }
        _ => db.txn(&request.txn).await?.succeeded.into(),
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (mut clients, mut calls) = (BTreeMap::new(), JoinSet::new());
    for line in std::io::stdin().lines() {
        let request: Request = serde_json::from_str(&line?)?;
        let fresh = Client::new(&Options { url: Some(request.url.clone()), ..Options::default() })?;
        let db = clients.entry(request.client.clone()).or_insert(fresh).clone();
        calls.spawn(async move {
            let id = request.id;
            let line = match run(db, request).await {
                Ok(result) => json!({ "id": id, "result": result }),
                Err(error) => {
                    let code = error.code().map_or("unavailable", |code| code.info().name);
                    json!({ "id": id, "error": code })
                }
            };
            println!("{line}");
        });
    }
    calls.join_all().await;
    Ok(())
}
