//! Strong keys through all nodes of a cluster under faults.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::clients::{Clients, Crowd};
use super::rig::{Rig, VOTERS};
use super::schedule::{self, Fault, cut_between};
use super::{judged, run};
use crate::support::command::{binary, clean};
use crate::support::history::{CALLS_MAX, Call, Operation, Response, is_linearizable};
use crate::support::{Answer, Client, SOON, ensure, eventually, scale};

/// A paused node never responds.
const ANSWER_WAIT: Duration = Duration::from_secs(8);
const LEASE: Duration = Duration::from_secs(2);
/// How many calls explain a violation.
const STORY_CALLS_MAX: usize = 16;
/// A run with fewer writes proves nothing.
const WRITES_MIN: usize = 100;

/// Two clients of strong keys for each node.
pub struct StrongCrowd {
    tasks: JoinSet<()>,
    histories: Arc<Histories>,
}

impl StrongCrowd {
    pub fn start(rig: &Rig, crowd: &Crowd, rng: &mut StdRng) -> Self {
        let clients = crowd.clients.clone();
        let histories = Arc::new(Histories { clients, calls: Mutex::default() });
        let mut tasks = JoinSet::new();
        for node in rig.targets().into_iter().enumerate() {
            for _ in 0..2 {
                tasks.spawn(use_keys(node.clone(), histories.clone(), StdRng::from_rng(rng)));
            }
        }
        Self { tasks, histories }
    }

    pub fn has_written_enough(&self) -> bool {
        count_writes(&self.histories.calls.lock().expect("not poisoned")) >= WRITES_MIN
    }

    /// Stops the clients, and returns their calls by key.
    pub async fn end(mut self) -> BTreeMap<String, Vec<Call>> {
        self.tasks.abort_all();
        while let Some(ended) = self.tasks.join_next().await {
            assert!(ended.is_err_and(|error| error.is_cancelled()), "a client failed");
        }
        std::mem::take(&mut self.histories.calls.lock().expect("not poisoned"))
    }
}

fn count_writes(histories: &BTreeMap<String, Vec<Call>>) -> usize {
    histories.values().flatten().filter(|it| matches!(it.response, Response::Wrote(..))).count()
}

pub fn judge(histories: &BTreeMap<String, Vec<Call>>) {
    for (key, calls) in histories {
        assert!(is_linearizable(calls), "no order explains {key}:\n{}", story(calls));
    }
    let calls = histories.values().flatten();
    let writes = count_writes(histories);
    assert!(writes >= WRITES_MIN, "only {writes} strong writes: this run proves nothing");
    eprintln!("Strong keys: {} requests with {writes} writes are linearizable.", calls.count());
}

/// Lists the last calls up to the first response that no order explains.
fn story(calls: &[Call]) -> String {
    let known_at = |time: Duration| -> Vec<_> {
        let pending =
            |call: &Call| Call { response: Response::InDoubt, ended: Duration::MAX, ..*call };
        let begun = calls.iter().filter(|call| call.began <= time);
        begun.map(|call| if call.ended <= time { *call } else { pending(call) }).collect()
    };
    let mut ends: Vec<_> = calls.iter().map(|call| call.ended).collect();
    ends.sort();
    let first = ends.into_iter().find(|end| !is_linearizable(&known_at(*end)));
    let first = first.unwrap_or(Duration::MAX);
    let known = known_at(first);
    let lines = known.iter().skip(known.len().saturating_sub(STORY_CALLS_MAX)).map(|call| {
        let mark = if call.ended == first { "  <- impossible" } else { "" };
        format!("  {:>11.6?}  {}{mark}", call.began, told_of(call))
    });
    lines.collect::<Vec<_>>().join("\n")
}

pub fn told_of(call: &Call) -> String {
    let asked = match call.operation {
        Operation::Get => "read".to_owned(),
        Operation::Put(number) => format!("put {number}"),
        Operation::Swap(None, number) => format!("put {number} if absent"),
        Operation::Swap(Some(at), number) => format!("put {number} if at {at}"),
        Operation::Increment => "increment".to_owned(),
        Operation::Delete(at) => format!("delete if at {}", at.unwrap_or_default()),
    };
    let told = match call.response {
        Response::Wrote(at, Some(number)) => format!("wrote {number} at {at}"),
        Response::Wrote(at, None) => format!("deleted at {at}"),
        Response::Saw(Some((at, number))) => format!("saw {number} at {at}"),
        Response::Saw(None) => "saw nothing".to_owned(),
        Response::InDoubt => "no answer".to_owned(),
    };
    format!("{asked}; {told}")
}

/// The calls of all clients, by key.
struct Histories {
    clients: Arc<Clients>,
    calls: Mutex<BTreeMap<String, Vec<Call>>>,
}

impl Histories {
    /// Picks the first key of a kind whose history has room, and enters a call that is in doubt.
    fn begin(
        &self,
        kind: &str,
        choose: impl FnOnce(&[Call]) -> Operation,
    ) -> (String, usize, Call) {
        let mut all = self.calls.lock().expect("not poisoned");
        let mut keys = (0..).map(|number| format!("strong/{kind}/{number}"));
        let has_room = |key: &String| all.get(key).is_none_or(|calls| calls.len() < CALLS_MAX);
        let key = keys.find(has_room).expect("there is no end");
        let calls = all.entry(key.clone()).or_default();
        let call = Call {
            request: calls.len() as u64,
            operation: choose(calls),
            lifetime: (kind == "lock").then_some(LEASE),
            began: self.clients.began.elapsed(),
            ended: Duration::MAX,
            response: Response::InDoubt,
        };
        calls.push(call);
        (key, calls.len() - 1, call)
    }
}

/// Returns the timestamp of the value that someone saw or wrote last.
fn latest(calls: &[Call]) -> Option<u64> {
    calls.iter().rev().find_map(|call| match call.response {
        Response::Wrote(timestamp, Some(_)) | Response::Saw(Some((timestamp, _))) => {
            Some(timestamp)
        }
        _ => None,
    })
}

/// Uses a register, a counter and a lock through one node, until the task is aborted.
async fn use_keys(
    (place, node): (usize, watch::Receiver<Client>),
    histories: Arc<Histories>,
    mut rng: StdRng,
) {
    loop {
        let kind = ["register", "counter", "lock"][rng.random_range(0..3)];
        let (number, dice) = (rng.random_range(0..1 << 40), rng.random_range(0..3));
        let (key, at, mut call) = histories.begin(kind, |calls| match (kind, dice) {
            (_, 0) => Operation::Get,
            ("register", 1) => Operation::Put(number),
            ("register", _) => Operation::Swap(latest(calls), number),
            ("counter", _) => Operation::Increment,
            (_, 1) => Operation::Swap(None, number),
            _ => latest(calls).map_or(Operation::Get, |held| Operation::Delete(Some(held))),
        });
        let client = node.borrow().clone();
        match timeout(ANSWER_WAIT, send(&client, &key, &call)).await {
            Ok(Ok(answer)) => match interpret(call.operation, &answer) {
                Some(response) => {
                    (call.response, call.ended) = (response, histories.clients.began.elapsed())
                }
                // A read without a response says nothing and does nothing.
                None => call.operation = Operation::Get,
            },
            Ok(Err(error)) if error.is_connect() => call.operation = Operation::Get,
            Ok(Err(_)) | Err(_) => {}
        }
        histories.calls.lock().expect("not poisoned").get_mut(&key).expect("begun")[at] = call;
        histories.clients.note(true, place, call.began, call.response != Response::InDoubt);
        histories.clients.pause(rng.random()).await;
    }
}

async fn send(node: &Client, key: &str, call: &Call) -> Result<Answer, reqwest::Error> {
    let path = format!("/kv/{key}");
    let mut swap = match call.operation {
        Operation::Get => {
            return node.try_send(Method::GET, &format!("{path}?format=envelope"), &[], "").await;
        }
        Operation::Put(n) => {
            let json = [("content-type", "application/json")];
            return node.try_send(Method::PUT, &path, &json, json!({"n": n}).to_string()).await;
        }
        Operation::Increment => {
            let patch = [("content-type", "application/json-patch+json")];
            let body = json!([{"op": "increment", "path": "/n", "by": 1}]);
            return node.try_send(Method::PATCH, &path, &patch, body.to_string()).await;
        }
        Operation::Swap(None, n) => json!({"expected": {"absent": true}, "data": {"n": n}}),
        Operation::Swap(Some(at), n) => json!({"expected": {"timestamp": at}, "data": {"n": n}}),
        Operation::Delete(at) => json!({"expected": {"timestamp": at}, "delete": true}),
    };
    if let (Some(lifetime), Operation::Swap(..)) = (call.lifetime, call.operation) {
        swap["ttl"] = format!("{}s", lifetime.as_secs()).into();
    }
    node.try_send(Method::POST, &format!("/cas/{key}"), &[], swap.to_string()).await
}

/// Returns `None` if the request had no effect and shows nothing.
fn interpret(operation: Operation, answer: &Answer) -> Option<Response> {
    let number = |envelope: &Value| envelope["data"]["n"].as_i64().expect("a number");
    let saw = |envelope: &Value| {
        Response::Saw(envelope["timestamp"].as_u64().map(|timestamp| (timestamp, number(envelope))))
    };
    let wrote = |number| Response::Wrote(answer.timestamp(), number);
    Some(match (answer.status, operation) {
        (200, Operation::Get) => saw(&answer.json()),
        (200 | 201, Operation::Put(n) | Operation::Swap(_, n)) => wrote(Some(n)),
        (200 | 201, Operation::Increment) => wrote(Some(number(&answer.json()))),
        (200, Operation::Delete(_)) => wrote(None),
        (404, _) => Response::Saw(None),
        (412, _) => saw(&answer.json()["current"]),
        (503, _) => return None,
        (504, _) => Response::InDoubt,
        _ => panic!("{operation:?} was answered {}: {}", answer.status, answer.text()),
    })
}

#[test]
#[ignore = "slow"]
fn a_register_a_counter_and_a_lock_are_linearizable() {
    use Fault::{EmptyDisk, Halves, Isolation, Kill, KillMost, Lossy, OneWay, Pause};
    run("strong::a_register_a_counter_and_a_lock_are_linearizable", async |seed| {
        judged(seed, async |rig, crowd, rng| {
            let clients = StrongCrowd::start(rig, crowd, rng);
            let faults = [Halves, OneWay, Isolation, Lossy, Kill, KillMost, Pause, EmptyDisk];
            for fault in schedule::plan(&faults, scale(), rng) {
                // Losing a second disk before the first is replaced would end the quorum.
                rig.nodes[0].sees_all_vote().await;
                eprintln!("{:>9.3?} {fault:?}", crowd.now());
                fault.happen(rig, crowd, rng).await;
            }
            judge(&clients.end().await);
        })
        .await;
    });
}

/// The exit status of a job that finds another one running.
const TWO_HOLDERS: i32 = 99;

/// Runs `script` under the lock, through one node. A file lock acts as the referee.
fn start_job(rig: &Rig, at: usize, ttl: &str, script: &str) -> Child {
    let mut command = Command::from(clean(binary()));
    command.args([
        "--url",
        rig.nodes[at].url(),
        "lock",
        "strong/job",
        "--ttl",
        ttl,
        "--wait",
        "60s",
    ]);
    command.args([
        "--",
        "flock",
        "-n",
        "-E",
        &TWO_HOLDERS.to_string(),
        &rig.testbed.file("referee"),
    ]);
    let script = format!("echo $KVS_LOCK_TIMESTAMP >> {}; {script}", rig.testbed.file("tokens"));
    command.args(["sh", "-c", &script]).stderr(Stdio::piped()).kill_on_drop(true);
    command.spawn().expect("kvs starts")
}

async fn ends_with(job: Child, code: i32) {
    let ended = job.wait_with_output().await.expect("it ends");
    assert_eq!(ended.status.code(), Some(code), "{}", String::from_utf8_lossy(&ended.stderr));
}

fn tokens(rig: &Rig) -> Vec<u64> {
    let text = std::fs::read_to_string(rig.testbed.file("tokens")).unwrap_or_default();
    text.lines().map(|line| line.parse().expect("a timestamp")).collect()
}

/// Each host asks its own node. In the second half, the holder's node is cut off or killed.
#[test]
#[ignore = "slow"]
fn the_lock_never_has_two_holders() {
    run("strong::the_lock_never_has_two_holders", async |seed| {
        let mut rig = Rig::new(seed, false).await;
        let rounds = 4 * scale();
        rig.nodes[0].sees_all_vote().await;
        for _ in 0..rounds {
            let jobs: Vec<_> =
                (0..VOTERS).map(|at| start_job(&rig, at, "30s", "sleep 0.05")).collect();
            for job in jobs {
                ends_with(job, 0).await;
            }
        }
        for round in 0..rounds {
            let (victim, before) = (round % VOTERS, tokens(&rig).len());
            let holder = start_job(&rig, victim, "9s", "sleep 600");
            eventually(SOON, "the first host has the lock", async || {
                ensure(tokens(&rig).len() > before, String::new)
            })
            .await;
            let others = (0..VOTERS).filter(|at| *at != victim);
            let others: Vec<_> =
                others.map(|at| start_job(&rig, at, "30s", "sleep 0.05")).collect();
            let is_killed = round % 2 == 0;
            if is_killed {
                rig.nodes[victim].kill();
            } else {
                cut_between(&mut rig, |node| node == victim);
            }
            ends_with(holder, 1).await;
            for job in others {
                ends_with(job, 0).await;
            }
            rig.heal();
            if is_killed {
                rig.restart(victim).await;
            }
            for node in &rig.nodes[..VOTERS] {
                node.sees_all_vote().await;
            }
        }
        let tokens = tokens(&rig);
        assert_eq!(tokens.len(), 2 * rounds * VOTERS);
        assert!(tokens.is_sorted_by(|a, b| a < b), "the fencing tokens do not rise: {tokens:?}");
        eprintln!("{rounds} healthy rounds and {rounds} with a fault, {} holders", tokens.len());
    });
}
