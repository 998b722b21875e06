//! The tills, the consumer and the office. They call the nodes' HTTP routers, and outlive the nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, request};
use http_body_util::BodyExt as _;
use kvs_core::model::{Key, SiteKey, Timestamp};
use kvs_runtime::clock::Source as _;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::history::{Claim, Delivery, Event, History};
use super::{PREFIX, site_name};
use crate::clock::SimClock;
use crate::node::Api;
use crate::plan::pick;
use crate::sites::SECOND;

/// A value of this size leaves a site's queue, and may be overtaken.
const LARGE_BYTES: usize = 20_000;

/// What all clients share.
#[derive(Clone)]
pub struct Office {
    pub start: Instant,
    /// The API of each node's latest process.
    pub apis: Arc<Mutex<BTreeMap<usize, Api>>>,
    pub history: History,
    /// The members' clocks, by slot.
    pub clocks: Vec<Arc<SimClock>>,
    pub sites: Vec<usize>,
    /// Cancelled when the faults end. The tills then stop, and the consumer makes no more mistakes.
    pub healed: CancellationToken,
}

pub struct Client {
    pub office: Office,
    pub rng: StdRng,
}

fn hash(text: &str) -> [u8; 32] {
    blake3::hash(text.as_bytes()).into()
}

fn key(json: &Value) -> Key {
    Key::parse(json.as_str().expect("a string")).expect("a key")
}

fn time(json: &Value) -> Option<Timestamp> {
    json.as_str().map(|text| Timestamp::from_rfc3339(text).expect("a time"))
}

fn list(json: &Value) -> &[Value] {
    json.as_array().map_or(&[], Vec::as_slice)
}

fn behind(answer: &Value, site: usize) -> Option<&Value> {
    list(&answer["behind"]).iter().find(|it| it["name"] == site_name(site))
}

impl Office {
    /// Returns `None` if the node is down or unwell. A write may still take effect.
    pub async fn send(&self, slot: usize, head: request::Builder, body: String) -> Option<Value> {
        let api = self.apis.lock().expect("one thread").get(&slot).cloned()?;
        let request = head.header("host", "localhost").body(Body::from(body)).expect("a request");
        let line = format!("node {slot}: {} {}", request.method(), request.uri());
        let exchange = async {
            let Ok(response) = api.router.oneshot(request).await;
            (
                response.status(),
                response.into_body().collect().await.expect("it is whole").to_bytes(),
            )
        };
        let (status, body) = api.ended.run_until_cancelled(exchange).await?;
        let text = String::from_utf8_lossy(&body);
        // A new disk can get the first attempt back from the hub, but not the response to it.
        let is_stored = text.contains(r#""code":"already_stored""#);
        assert!(is_stored || !status.is_client_error(), "{line}: {status} {text}");
        status.is_success().then(|| serde_json::from_str(&text).expect("JSON"))
    }

    async fn get(&self, slot: usize, path: String) -> Option<Value> {
        self.send(slot, Request::get(path), String::new()).await
    }

    async fn change_site(&self, member: usize, site: usize, change: Value) -> Option<Value> {
        let head = Request::put(format!("/sites/{}", site_name(site)));
        self.send(member, head.header("content-type", "application/json"), change.to_string()).await
    }

    /// Does what `kvs site rekey` does, until the first member has the key.
    pub async fn rekey(self, site: usize, key: SiteKey) {
        while self.change_site(0, site, json!({"public_key": key.to_string()})).await.is_none() {
            sleep(SECOND).await;
        }
    }

    /// Notes the lost-write reports that a member lists.
    pub async fn read_reports(&self, member: usize) {
        let page = self.get(member, format!("/superseded/{PREFIX}?limit=1000")).await;
        for report in list(&page.expect("all is well")["items"]) {
            let uuid = serde_json::from_value(report["lost"]["uuid"].clone()).expect("a uuid");
            self.history.add(Event::Reported(key(&report["key"]), uuid));
        }
    }

    /// Returns the earliest moment at which a hub's clock may have shown this time.
    fn true_time(&self, time: Timestamp) -> Instant {
        let furthest = self.clocks.iter().map(|clock| clock.furthest(Instant::now())).max();
        self.start + time.since(furthest.expect("there are members").minus(self.start.elapsed()))
    }

    /// Asks whether a member is complete, and notes each claim in its answer.
    pub async fn ask(&self, member: usize, until: Timestamp, wait: &str) -> Option<Value> {
        let path = format!("/complete/{PREFIX}?until={}&wait={wait}", until.rfc3339());
        let answer = self.get(member, path).await?;
        let is_of_all = answer["complete"] == true;
        // A member that is behind another may not know yet that a site has started.
        let members = list(&answer["behind"]).iter().filter(|it| it["state"] == "member");
        let informed = members.map(|it| time(&it["complete_until"])).fold(Some(until), Ord::min);
        for &site in &self.sites {
            let own = behind(&answer, site).map_or(informed, |it| time(&it["complete_until"]));
            if let Some(until) = if is_of_all { Some(until) } else { own } {
                let until = self.true_time(until);
                self.history.add(Event::Complete(Claim { member, site, until, is_of_all }));
            }
        }
        Some(answer)
    }
}

impl Client {
    async fn pause(&mut self, most: Duration) {
        sleep(most.mul_f64(self.rng.random())).await;
    }

    /// Whether something goes wrong that has this chance while the faults last.
    fn slips(&mut self, chance: f64) -> bool {
        self.rng.random_bool(chance) && !self.office.healed.is_cancelled()
    }

    fn draw_member(&mut self) -> usize {
        self.rng.random_range(0..self.office.clocks.len())
    }

    /// Returns a value that no other append has.
    fn draw_value(&mut self, large: f64) -> String {
        let mut bytes = vec![0; if self.rng.random_bool(large) { LARGE_BYTES } else { 16 }];
        self.rng.fill_bytes(&mut bytes);
        bytes.into_iter().map(|byte| char::from(b'a' + byte % 26)).collect()
    }

    /// Appends on one node, to a folder of its own and to one that all share.
    pub async fn sell(mut self, slot: usize, pause_max: Duration, large: f64) {
        let folders = [PREFIX.to_owned(), format!("{PREFIX}/{slot}"), format!("{PREFIX}/{slot}")];
        while !self.office.healed.is_cancelled() {
            let count = *pick(&mut self.rng, &[1, 1, 1, 2, 3]);
            let values: Vec<_> = (0..count).map(|_| self.draw_value(large)).collect();
            let ids = if let [value] = values.as_slice() {
                let path = format!("/log/{}", pick(&mut self.rng, &folders));
                let answer = self.write(slot, &path, "text/plain", value).await;
                Vec::from_iter(answer.map(|answer| key(&answer["key"])))
            } else {
                let append = |text| json!({"append": {"prefix": pick(&mut self.rng, &folders), "text": text}});
                let mut steps: Vec<_> = values.iter().map(append).collect();
                // Overwriting a key leaves gaps in a site's queue.
                steps.push(json!({"put": {"key": format!("{PREFIX}/last/{slot}"), "text": values[0][..16]}}));
                let body = json!({"success": steps}).to_string();
                let answer = self.write(slot, "/txn", "application/json", &body).await;
                let results = answer.iter().flat_map(|it| list(&it["results"])).take(count);
                results.map(|result| key(&result["append"]["key"])).collect()
            };
            for (id, value) in ids.into_iter().zip(&values) {
                self.office.history.add(Event::Appended { id, hash: hash(value) });
            }
            self.pause(pause_max).await;
        }
    }

    /// Sends a write, and retries it on the same node if it fails or its response is lost.
    async fn write(&mut self, slot: usize, path: &str, form: &str, body: &str) -> Option<Value> {
        let uuid = uuid::Builder::from_random_bytes(self.rng.random()).into_uuid().to_string();
        for attempt in 0..4 {
            let head = Request::post(path).header("content-type", form);
            let head = head
                .header("idempotency-key", &uuid)
                .header("kvs-retry", (attempt > 0).to_string());
            let answer = self.office.send(slot, head, body.to_owned()).await;
            if answer.is_some() && !self.slips(0.15) {
                return answer;
            }
            self.pause(2 * SECOND).await;
        }
        None
    }

    /// Polls and acknowledges. It crashes within a page, skips entries and moves between members.
    pub async fn consume(mut self, pause_max: Duration, gap_wait: &str) {
        let (mut member, mut after) = (0, String::new());
        loop {
            self.pause(pause_max).await;
            if self.rng.random_bool(0.2) {
                member = self.draw_member();
            }
            let (limit, wait) =
                (pick(&mut self.rng, &[3, 20, 1_000]), pick(&mut self.rng, &["1ms", "2s"]));
            let path =
                format!("/log/{PREFIX}?limit={limit}&wait={wait}&gap_wait={gap_wait}{after}");
            let asked = self.office.history.len();
            let Some(page) = self.office.get(member, path).await else { continue };
            after =
                format!("&after={}", escape(page["next"].as_str().expect("it is always there")));
            let mut done = Vec::new();
            for entry in list(&page["entries"]) {
                if self.slips(0.02) {
                    // A crash may also take the notes of what to acknowledge.
                    done.truncate(*pick(&mut self.rng, &[0, usize::MAX]));
                    after.clear();
                    break;
                }
                let id = self.process(member, asked, entry);
                done.extend((!self.slips(0.05)).then_some(id));
            }
            if !done.is_empty() {
                self.pause(pause_max / 4).await;
                // After a failover, the acknowledgement goes to another member than the poll did.
                if self.slips(0.1) {
                    member = self.draw_member();
                }
                let body = json!({"keys": done}).to_string();
                self.office.history.add(Event::Acking(done));
                let head = Request::post("/ack").header("content-type", "application/json");
                self.office.send(member, head, body).await;
            }
        }
    }

    fn process(&self, member: usize, asked: usize, entry: &Value) -> Key {
        let (id, text) = (key(&entry["value"]["key"]), entry["value"]["text"].as_str());
        let gap = |gap: &Value| serde_json::from_value(gap.clone()).expect("a gap");
        self.office.history.add(Event::Given(Delivery {
            member,
            asked,
            id: id.clone(),
            hash: hash(text.expect("an entry has its value")),
            is_late: entry["late"] == true,
            missing: list(&entry["missing"]).iter().map(gap).collect(),
        }));
        id
    }

    /// Keeps asking what is complete, and in time accepts the losses that it is told of.
    pub async fn close_books(mut self) {
        loop {
            self.pause(2 * SECOND).await;
            let (member, ago) = (self.draw_member(), *pick(&mut self.rng, &[0, 1, 3, 8]) * SECOND);
            let (until, wait) =
                (self.office.clocks[member].now().minus(ago), *pick(&mut self.rng, &["1ms", "3s"]));
            let Some(answer) = self.office.ask(member, until, wait).await else { continue };
            for site in self.office.sites.clone() {
                let may_have_lost =
                    behind(&answer, site).is_some_and(|it| it["may_have_lost"] == true);
                if may_have_lost && !self.slips(0.8) {
                    self.office.history.add(Event::Accepting { site });
                    self.office.change_site(member, site, json!({"accept_loss": true})).await;
                }
            }
        }
    }
}

fn escape(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
