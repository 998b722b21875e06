//! Chaos clients. They put, delete, swap and read shared keys on all nodes, and record when each
//! request starts and finishes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kvs_core::model::{Timestamp, Version};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::linear::Over;
use crate::support::{Answer, Client, counts_to};

const CLIENTS: usize = 16;
/// The numbers of frequently and rarely written keys.
const HOT_KEYS: usize = 5;
const WIDE_KEYS: usize = 60;
/// Request timeout, needed because a paused node never responds.
const ANSWER_WAIT: Duration = Duration::from_millis(1500);
/// Maximum pause between requests. Pausing leaves CPU time for other tests.
const REST_MAX: Duration = Duration::from_millis(40);
/// Every nth value is large enough to go in a blob file.
const LARGE_EVERY: usize = 16;

/// One request and its result.
pub struct Event {
    pub client: usize,
    pub key: String,
    pub from: Duration,
    pub to: Duration,
    pub asked: Asked,
    /// The node and its response, or `None` if the outcome is unknown.
    pub answer: Option<(Uuid, Told)>,
}

#[derive(Clone, Debug)]
pub enum Asked {
    Read,
    /// A put or delete, conditional on `over`.
    Write {
        made: Option<String>,
        over: Over,
        by_swap: bool,
    },
}

/// The information that a response reveals about a key.
#[derive(Clone, Debug)]
pub enum Told {
    /// The write succeeded. `created` is `None` if the response does not say.
    Wrote { uuid: Uuid, timestamp: Timestamp, created: Option<bool> },
    /// This is the current value.
    Saw { version: Version, value: String },
    /// There is no live value.
    SawNothing,
}

/// How one request went, whatever it was about.
#[derive(Clone, Copy)]
pub struct Sample {
    pub is_strong: bool,
    pub node: usize,
    pub from: Duration,
    pub to: Duration,
    /// A failed condition and a missing key are answers too.
    pub is_answered: bool,
}

/// What all clients of a run share.
pub struct Clients {
    pub began: Instant,
    pub samples: Mutex<Vec<Sample>>,
    /// While this is set, no client begins a request.
    pub rest: watch::Sender<bool>,
    answered: AtomicUsize,
    stop: AtomicBool,
}

impl Clients {
    /// Pauses between two requests, for this share of the longest pause.
    pub async fn pause(&self, share: f64) {
        sleep(REST_MAX.mul_f64(share)).await;
        self.rest.subscribe().wait_for(|rest| !rest).await.expect("the sender is here");
    }

    /// Notes a request that has just ended.
    pub fn note(&self, is_strong: bool, node: usize, from: Duration, is_answered: bool) {
        let sample = Sample { is_strong, node, from, to: self.began.elapsed(), is_answered };
        self.samples.lock().expect("not poisoned").push(sample);
    }
}

pub struct Crowd {
    tasks: JoinSet<Vec<Event>>,
    pub clients: Arc<Clients>,
    /// The least time that [`Self::goes_on`] takes for each request.
    pub pace: Duration,
}

impl Crowd {
    /// Starts the clients. Each entry in `nodes` is updated when that node restarts.
    ///
    /// If `always_up` is set, a connection failure fails the test.
    pub fn start(nodes: &[watch::Receiver<Client>], seed: u64, always_up: bool) -> Self {
        let clients = Arc::new(Clients {
            began: Instant::now(),
            samples: Mutex::default(),
            rest: watch::Sender::new(false),
            answered: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        });
        let mut tasks = JoinSet::new();
        for number in 0..CLIENTS {
            let one = One {
                number,
                nodes: nodes.to_vec(),
                always_up,
                rng: StdRng::seed_from_u64(seed.wrapping_add(number as u64)),
                began: clients.began,
                known: BTreeMap::new(),
                events: Vec::new(),
            };
            tasks.spawn(one.run(clients.clone()));
        }
        Self { tasks, clients, pace: Duration::ZERO }
    }

    /// Returns the current time on the clock used for [`Event`]s.
    pub fn now(&self) -> Duration {
        self.clients.began.elapsed()
    }

    /// Waits until `count` more requests have been answered.
    pub async fn goes_on(&self, count: usize) {
        let answered = &self.clients.answered;
        let enough = answered.load(SeqCst) + count;
        sleep(self.pace * u32::try_from(count).expect("a few")).await;
        counts_to("clients get answers", answered, enough).await;
    }

    /// Stops the clients and returns all events.
    pub async fn end(self) -> Vec<Event> {
        self.clients.stop.store(true, SeqCst);
        self.tasks.join_all().await.into_iter().flatten().collect()
    }
}

struct One {
    number: usize,
    nodes: Vec<watch::Receiver<Client>>,
    always_up: bool,
    rng: StdRng,
    began: Instant,
    /// The version that this client last saw, by node and key.
    known: BTreeMap<(usize, String), Uuid>,
    events: Vec<Event>,
}

impl One {
    async fn run(mut self, clients: Arc<Clients>) -> Vec<Event> {
        while !clients.stop.load(SeqCst) {
            // Prefer one node per client so that every side of a partition gets requests.
            let own = self.number % self.nodes.len();
            let any = self.rng.random_range(0..self.nodes.len());
            let node = if self.rng.random_bool(0.8) { own } else { any };
            let key = match self.rng.random_range(0..10) {
                0..7 => format!("hot/{}", self.rng.random_range(0..HOT_KEYS)),
                _ => format!("wide/{}", self.rng.random_range(0..WIDE_KEYS)),
            };
            let asked = self.choose(node, &key);
            let from = self.began.elapsed();
            let is_answered = self.ask(node, key, asked).await;
            clients.note(false, node, from, is_answered);
            clients.answered.fetch_add(is_answered.into(), SeqCst);
            clients.pause(self.rng.random_range(0.0..1.0)).await;
        }
        self.events
    }

    fn choose(&mut self, node: usize, key: &str) -> Asked {
        let known = self.known.get(&(node, key.to_owned())).copied();
        let value = || {
            let long = self.events.len().is_multiple_of(LARGE_EVERY);
            let padding = if long { "x".repeat(6000) } else { String::new() };
            Some(format!("{}-{}{padding}", self.number, self.events.len()))
        };
        let by_swap = self.rng.random_bool(0.6);
        let (made, over) = match (self.rng.random_range(0..20), known) {
            (0..5, _) | (9..15, None) => return Asked::Read,
            (5..8, _) => (value(), Over::Anything),
            (8, _) => (value(), Over::Live),
            (9..14, Some(uuid)) => (value(), Over::Exactly(uuid)),
            (14, Some(uuid)) => (None, Over::Exactly(uuid)),
            (15..18, _) => (value(), Over::Nothing),
            _ => (None, Over::Live),
        };
        Asked::Write { made, over, by_swap }
    }

    /// Sends and records a request. Returns whether it got a response.
    async fn ask(&mut self, at: usize, key: String, asked: Asked) -> bool {
        let node = self.nodes[at].borrow().clone();
        let from = self.began.elapsed();
        let sent = timeout(ANSWER_WAIT, send(&node, &key, &asked)).await;
        let to = self.began.elapsed();
        let answer = match sent {
            Ok(Ok(answer)) => match judge(&asked, &answer) {
                Judged::Told(told) => {
                    let id = answer.header("kvs-node").and_then(|id| id.parse().ok());
                    Some((id.expect("every answer names its node"), told))
                }
                Judged::Refused => return false,
                Judged::Unknown => None,
            },
            Ok(Err(error)) if self.always_up => panic!("{asked:?} failed: {error:?}"),
            // The request never reached the node.
            Ok(Err(error)) if error.is_connect() => return false,
            Ok(Err(_)) | Err(_) => None,
        };
        if let Some((_, Told::Wrote { uuid, .. })) = &answer {
            self.known.insert((at, key.clone()), *uuid);
        } else if let Some((_, Told::Saw { version, .. })) = &answer {
            self.known.insert((at, key.clone()), version.uuid);
        }
        let told = answer.is_some();
        self.events.push(Event { client: self.number, key, from, to, asked, answer });
        told
    }
}

async fn send(node: &Client, key: &str, asked: &Asked) -> Result<Answer, reqwest::Error> {
    let path = format!("/kv/{key}");
    let Asked::Write { made, over, by_swap } = asked else {
        return node.try_send(Method::GET, &format!("{path}?format=envelope"), &[], "").await;
    };
    if *by_swap && *over != Over::Anything && (made.is_some() || *over != Over::Live) {
        let mut body = match made {
            Some(value) => json!({ "data_base64": BASE64_STANDARD.encode(value) }),
            None => json!({ "delete": true }),
        };
        body["expected"] = match over {
            Over::Exactly(uuid) => json!({ "uuid": uuid }),
            Over::Nothing => json!({ "absent": true }),
            Over::Live | Over::Anything => json!({ "exists": true }),
        };
        return node.try_send(Method::POST, &format!("/cas/{key}"), &[], body.to_string()).await;
    }
    let tag = match over {
        Over::Exactly(uuid) => format!("\"{uuid}\""),
        _ => "*".to_owned(),
    };
    let headers = match (over, made) {
        (Over::Anything, _) | (Over::Live, None) => vec![],
        (Over::Exactly(_) | Over::Live, _) => vec![("if-match", tag.as_str())],
        (Over::Nothing, _) => vec![("if-none-match", tag.as_str())],
    };
    let method = if made.is_some() { Method::PUT } else { Method::DELETE };
    node.try_send(method, &path, &headers, made.clone().unwrap_or_default()).await
}

enum Judged {
    Told(Told),
    /// The request had no effect and shows nothing about the key.
    Refused,
    /// The outcome is unknown.
    Unknown,
}

fn judge(asked: &Asked, answer: &Answer) -> Judged {
    let write = matches!(asked, Asked::Write { .. });
    let told = match (answer.status, write, answer.code().as_str()) {
        (200 | 201, true, _) => {
            let body = answer.json();
            check_previous(asked, &body);
            let by_put = matches!(asked, Asked::Write { made: Some(_), by_swap: false, .. });
            Told::Wrote {
                uuid: answer.uuid().parse().expect("a uuid"),
                timestamp: Timestamp::saturating(answer.timestamp()),
                created: match body.get("previous") {
                    Some(previous) => Some(previous.is_null()),
                    None => by_put.then_some(answer.status == 201),
                },
            }
        }
        (200, false, _) => saw(&answer.json()),
        (404, _, "key_not_found") => Told::SawNothing,
        (412, true, "precondition_failed") => {
            let body = answer.json();
            match &body["current"] {
                Value::Null => Told::SawNothing,
                current => saw(current),
            }
        }
        (503, _, "syncing" | "overloaded" | "shutting_down" | "storage_full") => {
            return Judged::Refused;
        }
        (500, _, "internal") => return if write { Judged::Unknown } else { Judged::Refused },
        _ => panic!("{asked:?} was answered {}: {}", answer.status, answer.text()),
    };
    Judged::Told(told)
}

/// Checks that a swap replaced the version that it expected.
fn check_previous(asked: &Asked, body: &Value) {
    if let (Asked::Write { over: Over::Exactly(uuid), .. }, Some(previous)) =
        (asked, body.get("previous"))
    {
        assert_eq!(previous["uuid"], json!(uuid), "{asked:?} was answered {body}");
    }
}

fn saw(envelope: &Value) -> Told {
    let text = |name: &str| envelope[name].as_str().unwrap_or_else(|| panic!("{envelope}"));
    let version = Version {
        timestamp: Timestamp::saturating(envelope["timestamp"].as_u64().expect("a timestamp")),
        origin_joined_at: Timestamp::from_rfc3339(text("origin_joined_at")).expect("a time"),
        uuid: text("uuid").parse().expect("a uuid"),
    };
    Told::Saw { version, value: text("text").to_owned() }
}
