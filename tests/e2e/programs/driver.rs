//! Makes the calls of the tests with the Rust client. `driver.py` describes the protocol.

#![expect(clippy::disallowed_methods, reason = "the test compares the times of several processes")]

mod resolver;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, SystemTime};

use kvs_client::{
    Change, Client, Code, ConsumeOptions, Error, Expected, ListOptions, Mirror, Operation,
    OperationResult, Options, Report, ReportOptions, Side, Swap, Timestamp, Txn, Uuid, Value,
    Version, Watch,
};
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;
use tokio::time::timeout;

#[derive(Default, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "it has the options of every call")]
struct Request {
    id: u64,
    client: String,
    url: String,
    timeout: Option<f64>,
    retry_for: Option<f64>,
    deadline: Option<f64>,
    call: String,
    key: String,
    value: Option<String>,
    ttl: Option<f64>,
    wait: Option<f64>,
    hold: f64,
    expected: Option<Wanted>,
    txn: Json,
    operations: Vec<Json>,
    patch: Json,
    by: i64,
    limit: Option<usize>,
    local: bool,
    quorum: bool,
    changes_only: bool,
    follow: bool,
    gap_wait: Option<f64>,
    skip: Vec<String>,
    fails: bool,
    until: Option<u64>,
    at: Option<u64>,
    after_key: Option<String>,
    sides: [String; 3],
    answer: String,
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

struct Session {
    db: Client,
    mirror: Mutex<Option<Mirror>>,
    watch: Mutex<Option<Watch>>,
}

fn seconds(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

fn texts(values: &BTreeMap<String, Value>) -> Json {
    values.iter().map(|(key, it)| (key, it.text())).collect()
}

fn swapped(swap: Swap) -> Json {
    match swap {
        Swap::Won(version) => json!({ "swapped": true, "version": version, "value": null }),
        Swap::Lost(current) => {
            let version = current.as_ref().map(|it| it.version);
            let value = current.as_ref().and_then(|it| it.value.as_ref()?.text());
            json!({ "swapped": false, "version": version, "value": value })
        }
    }
}

/// The tests only compare texts, and only put, patch or append.
fn txn_of(body: &Json) -> Txn {
    let list = |name| body.get(name).and_then(Json::as_array).into_iter().flatten();
    let text = |it: &Json, at| it.pointer(at).and_then(Json::as_str).unwrap_or("").to_owned();
    let txn = list("compare").fold(Txn::new(), |txn, it| {
        txn.when(&text(it, "/key"), Expected::Bytes(text(it, "/expected/text").into()))
    });
    list("success").fold(txn, |txn, it| {
        txn.then(match it.pointer("/patch/patch") {
            Some(patch) => Operation::patch(&text(it, "/patch/key"), patch.clone()),
            None if it.get("append").is_some() => {
                Operation::append(&text(it, "/append/prefix"), text(it, "/append/text"))
            }
            None => Operation::put(&text(it, "/put/key"), text(it, "/put/text"), None),
        })
    })
}

/// The tests only put texts, and only expect a key to be absent.
async fn batch(db: &Client, request: &Request) -> Result<Json, Error> {
    let operation = |it: &Json| {
        let text = |at| it.pointer(at).and_then(Json::as_str);
        let operation = match (text("/get/key"), text("/put/key").zip(text("/put/text"))) {
            (Some(key), _) => Operation::get(key),
            (_, Some((key, text))) => Operation::put(key, text, None),
            _ => Operation::delete(text("/delete/key").unwrap_or_default()),
        };
        if it.get("expected").is_some() { operation.when(Expected::Absent) } else { operation }
    };
    let operations: Vec<_> = request.operations.iter().map(operation).collect();
    let row = |result: Result<OperationResult, Error>| match result {
        Ok(OperationResult::Get(Some(it))) => json!([it.value.as_ref().map(Value::text)]),
        Ok(OperationResult::Get(None) | OperationResult::Delete(false)) => Json::Null,
        Ok(_) => "written".into(),
        Err(error) => error.code().map(|code| code.info().name).into(),
    };
    Ok(db.batch(&operations).await?.into_iter().map(row).collect())
}

async fn hold(db: &Client, request: &Request, ttl: Duration) -> Result<Json, Error> {
    let lock = match request.wait {
        Some(wait) => db.try_lock(&request.key, ttl, Duration::from_secs_f64(wait)).await?,
        None => db.lock(&request.key, ttl).await?,
    };
    let (token, began) = (lock.token(), seconds(SystemTime::now()));
    let _ = timeout(Duration::from_secs_f64(request.hold), lock.lost()).await;
    let ended = seconds(SystemTime::now());
    let _ = lock.release().await;
    Ok(json!([began, ended, token]))
}

/// Begins many reads and polls them no more, as a buffered stream does while its consumer is busy.
async fn read_beside_unpolled(db: &Client, key: &str) -> Result<Json, Error> {
    let mut begun: Vec<_> = (0..100).map(|_| Box::pin(db.read(key))).collect();
    for read in &mut begun {
        let _ = read.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    }
    Ok(db.read(key).await?.is_some().into())
}

async fn consume(db: &Client, request: &Request) -> Result<Json, Error> {
    let gap_wait = request.gap_wait.map(Duration::from_secs_f64);
    let options = ConsumeOptions { follow: request.follow, gap_wait, ..ConsumeOptions::default() };
    let mut consumer = db.consume_with(&request.key, options)?;
    let mut entries = Vec::new();
    while request.limit != Some(entries.len())
        && let Some(entry) = consumer.next().await?
    {
        let text = entry.value.text();
        let missing: Json = entry.missing.iter().map(|gap| json!([gap.first, gap.count])).collect();
        entries.push(json!([entry.id, text, entry.late, missing]));
        if !request.skip.iter().any(|skipped| text == Some(skipped.as_str())) {
            entry.ack();
        }
    }
    // A caller that fails drops its consumer.
    if !request.fails {
        consumer.close().await?;
    }
    Ok(json!({ "entries": entries, "gaps": [] }))
}

async fn complete(db: &Client, request: &Request) -> Result<Json, Error> {
    let until = request.until.map(|it| SystemTime::UNIX_EPOCH + Duration::from_secs(it));
    let wait = Duration::from_secs_f64(request.wait.unwrap_or_default());
    let found = db.complete(&request.key, until, wait).await?;
    let unix = |text: &str| {
        Timestamp::from_rfc3339(text).map(|it| Duration::from_micros(it.micros()).as_secs_f64())
    };
    let behind = found.behind.iter().map(|it| {
        let until = it.complete_until.as_deref().and_then(unix);
        json!([it.name, it.state, until, it.unsent, it.may_have_lost])
    });
    Ok(json!([found.complete, unix(&found.until), found.sites, behind.collect::<Json>()]))
}

fn side_text(side: &Side) -> Json {
    match side {
        Side::Value(value) => value.text().into(),
        Side::Absent => "ABSENT".into(),
        Side::Unknown => "UNKNOWN".into(),
    }
}

fn side_of(text: &str) -> Side {
    match text {
        "ABSENT" => Side::Absent,
        "UNKNOWN" => Side::Unknown,
        _ => Side::Value(text.into()),
    }
}

async fn reports(db: &Client, request: &Request) -> Result<Json, Error> {
    let mut reports = db.reports(&request.key, ReportOptions { follow: request.follow })?;
    let mut rows = Vec::new();
    while request.limit != Some(rows.len())
        && let Some(it) = reports.next().await?
    {
        let [base, lost, winner] = [&it.base, &it.lost, &it.winner].map(side_text);
        rows.push(if request.call == "dismiss" {
            json!([db.dismiss(&it).await?, db.dismiss(&it).await?])
        } else {
            let Report { key, causal, site, member, lost_by, won_by, unverified, .. } = it;
            json!([key, base, lost, winner, causal, site, member, lost_by, won_by, unverified])
        });
    }
    Ok(rows.into())
}

async fn resolve(db: &Client, request: &Request) -> Result<Json, Error> {
    let mut runs = Vec::new();
    let decide = |base, lost, current| {
        runs.push([&base, &lost, &current].map(side_text));
        async move {
            match request.answer.as_str() {
                "merge" => db.merge(base, current, lost).await,
                "lost" => Ok(lost),
                _ => Ok(Side::Unknown),
            }
        }
    };
    let count = db.resolve(&request.key, ReportOptions::default(), decide).await?;
    Ok(json!([count, runs]))
}

async fn run(session: &Session, request: &Request) -> Result<Json, Error> {
    let (db, key, value) = (&session.db, &request.key, request.value.clone().unwrap_or_default());
    let ttl = request.ttl.map(Duration::from_secs_f64);
    let expected = request.expected.unwrap_or_default();
    let at = request.at.map(|it| SystemTime::UNIX_EPOCH + Duration::from_millis(it));
    Ok(match request.call.as_str() {
        "read" => {
            let entry = db.read(key).await?;
            entry.map(|it| json!({ "value": it.value.text(), "version": it.version })).into()
        }
        "get" => {
            let value =
                if let Some(at) = at { db.get_at(key, at).await } else { db.get(key).await };
            value?.as_ref().and_then(Value::text).into()
        }
        "read_beside_unpolled" => read_beside_unpolled(db, key).await?,
        "expiry" => db.read(key).await?.and_then(|it| it.expires_at).map(seconds).into(),
        "list" => texts(&db.list(key).await?),
        "put" => json!(db.put(key, value, ttl).await?),
        "delete" => db.delete(key).await?.into(),
        "delete_prefix" => db.delete_prefix(key).await?.into(),
        "delete_if" => swapped(db.delete_if(key, expected).await?),
        "cas" => swapped(db.cas(key, expected, value, ttl).await?),
        "update" => {
            let append = |old: Option<Value>| {
                Ok(format!("{}{value}", old.as_ref().and_then(Value::text).unwrap_or("")).into())
            };
            db.update(key, ttl, append).await?.text().into()
        }
        "increment" => db.increment(key, request.by, ttl).await?.into(),
        "patch" => {
            let new = db.patch(key, request.patch.clone(), ttl).await?;
            new.map(|it| it.parse::<Json>()).transpose()?.into()
        }
        "entries" => {
            let Request { limit, local, quorum, .. } = *request;
            let after_key = request.after_key.as_deref();
            let options = ListOptions { limit, local, quorum, after_key, at };
            let all = db.list_with(key, options).await?.into_iter();
            all.map(|(key, it)| json!([key, it.value.text(), it.version])).collect()
        }
        "touch" => db.touch(key, ttl).await?.into(),
        "history" => {
            let all = db.history(key).await?.into_iter();
            all.map(|it| json!([it.value.as_ref().map(Value::text), it.version, it.deleted]))
                .collect()
        }
        "copies" => {
            let copies = request.by.try_into().unwrap_or_default();
            db.wait_for_copies(key, copies, ttl.unwrap_or_default()).await?.into()
        }
        "append" => json!(db.append(key, value).await?),
        "batch" => batch(db, request).await?,
        "consume" => consume(db, request).await?,
        "complete" => complete(db, request).await?,
        "reports" | "dismiss" => reports(db, request).await?,
        "merge" => {
            let [base, ours, theirs] = request.sides.each_ref().map(|it| side_of(it));
            side_text(&db.merge(base, ours, theirs).await?)
        }
        "resolve" => resolve(db, request).await?,
        "resolver" => resolver::resolve_products(db).await?.into(),
        "connected" => db.is_connected().await?.into(),
        "lock" => hold(db, request, ttl.unwrap_or_default()).await?,
        "mirror" | "mirror_connected" => {
            let mut slot = session.mirror.lock().await;
            let mirror = match &mut *slot {
                Some(mirror) => mirror,
                slot => slot.insert(db.mirror(key).await?),
            };
            if request.call == "mirror" {
                texts(&*mirror.all()?)
            } else {
                mirror.is_connected().await?.into()
            }
        }
        "watch" => match &mut *session.watch.lock().await {
            Some(watch) => match watch.next().await? {
                Change::Put { key, value, version } => {
                    json!(["put", key, value.as_ref().map(Value::text), version])
                }
                Change::Delete { key } => json!(["delete", key]),
                Change::Expire { key } => json!(["expire", key]),
                Change::Ready => json!(["ready", ""]),
                _ => json!(["reset", ""]),
            },
            slot => {
                let watch = if request.changes_only {
                    db.watch_changes(key).await
                } else {
                    db.watch(key).await
                };
                *slot = Some(watch?);
                Json::Null
            }
        },
        _ => db.txn(&txn_of(&request.txn)).await?.succeeded.into(),
    })
}

async fn answer(session: Arc<Session>, request: Request) {
    let deadline = request.deadline.map_or(Duration::MAX, Duration::from_secs_f64);
    let id = request.id;
    let code = match timeout(deadline, run(&session, &request)).await {
        Ok(Ok(result)) => return println!("{}", json!({ "id": id, "result": result })),
        Ok(Err(Error::LockTimeout(_))) => "lock_timeout",
        Ok(Err(Error::UpdateTimeout(_))) => "update_timeout",
        Ok(Err(Error::NotMergeable(_))) => "not_mergeable",
        Ok(Err(error)) if error.code() == Some(Code::MergeConflict) => {
            let answer = json!({ "id": id, "error": "merge_conflict", "fields": error.fields() });
            return println!("{answer}");
        }
        Ok(Err(error)) if error.code() == Some(Code::PastUnknown) => {
            let (keys, earliest) = (error.keys(), error.earliest().map(seconds));
            let answer =
                json!({ "id": id, "error": "past_unknown", "keys": keys, "earliest": earliest });
            return println!("{answer}");
        }
        Ok(Err(error)) => error.code().map_or("unavailable", |code| code.info().name),
        Err(_) => "cancelled",
    };
    println!("{}", json!({ "id": id, "error": code }));
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut sessions = BTreeMap::<_, Arc<Session>>::new();
    for line in std::io::stdin().lines() {
        let request: Request = serde_json::from_str(&line?)?;
        let session = if let Some(session) = sessions.get(&request.client) {
            session.clone()
        } else {
            let usual = Options::from_env();
            let db = Client::new(&Options {
                url: Some(request.url.clone()),
                timeout: request.timeout.map_or(usual.timeout, Duration::from_secs_f64),
                retry_for: request.retry_for.map_or(usual.retry_for, Duration::from_secs_f64),
                ..usual
            })?;
            Arc::new(Session { db, mirror: Mutex::default(), watch: Mutex::default() })
        };
        sessions.insert(request.client.clone(), session.clone());
        tokio::spawn(answer(session, request));
    }
    Ok(())
}
