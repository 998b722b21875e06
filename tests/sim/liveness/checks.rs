//! What the nodes owe their clients while the faults last. Requests go through the real router.

use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt as _;
use kvs_core::model::Key;
use kvs_exemptions::{Exemption, judge};
use kvs_store::ReadyFor;
use serde_json::Value;
use tokio::time::Instant;
use tower::ServiceExt as _;

use super::faults::Fault;
use super::{Run, SECOND, STEP};

/// How many keys are written through each member before the faults.
const KEYS_EACH: usize = 3;
/// A client gives up on a request after this long.
const PATIENCE: Duration = Duration::from_secs(30);
/// A client tries this often. A request can still go to a voter just as that crashes.
const ATTEMPTS: usize = 3;

#[derive(Debug)]
pub(super) struct Response {
    /// 0 if there was none.
    pub status: u16,
    pub text: String,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Whether it explains a problem.
    fn says_why(&self) -> bool {
        let body: Value = serde_json::from_str(&self.text).unwrap_or_default();
        let detail = body.pointer("/detail").or(body.pointer("/unready/detail"));
        detail.and_then(Value::as_str).is_some_and(|it| !it.is_empty())
    }
}

fn body_for(method: &str) -> &'static str {
    if method == "PUT" { "new" } else { "" }
}

impl Run {
    pub(super) async fn send(
        &mut self,
        slot: usize,
        method: &str,
        path: &str,
        body: &str,
    ) -> Response {
        let mut response = Response { status: 0, text: String::new() };
        let Some(api) = self.world.nodes[slot].up.as_ref().map(|up| up.api()) else {
            return response;
        };
        let request = Request::builder().method(method).uri(path).header("host", "localhost");
        let request = request.body(Body::from(body.to_owned())).expect("a valid request");
        let answer = tokio::spawn(api.ended.run_until_cancelled_owned(async {
            let Ok(response) = api.router.oneshot(request).await;
            let status = response.status().as_u16();
            let bytes = response.into_body().collect().await.expect("it is whole").to_bytes();
            Response { status, text: String::from_utf8_lossy(&bytes).into_owned() }
        }));
        let deadline = Instant::now() + PATIENCE;
        while !answer.is_finished() && Instant::now() < deadline {
            self.pass(STEP).await;
        }
        answer.abort();
        response = answer.await.ok().flatten().unwrap_or(response);
        if !response.is_success() {
            self.world.report(format!("node {slot}: {method} {path}: {response:?}"));
        }
        response
    }

    pub(super) async fn demand(
        &mut self,
        slot: usize,
        method: &str,
        path: &str,
        body: &str,
    ) -> String {
        self.try_often(slot, method, path, body).await.unwrap_or_else(|| {
            self.violated(&format!("node {slot} is healthy, but cannot answer {method} {path}"))
        })
    }

    /// Returns the first response that is a success.
    async fn try_often(
        &mut self,
        slot: usize,
        method: &str,
        path: &str,
        body: &str,
    ) -> Option<String> {
        self.count("requests");
        // A site only learns from a failure that its hub is among the sick, and so may the next one be.
        let is_site = slot == self.members();
        let hubs = if is_site { 1 + self.faults.len() } else { 1 };
        for _ in 0..hubs * ATTEMPTS {
            let response = self.send(slot, method, path, body).await;
            if response.is_success() {
                return Some(response.text);
            }
            self.count("retries");
            if is_site {
                // A hub can refuse at once, but a site pauses before it looks for another.
                self.pass(SECOND).await;
            }
        }
        None
    }

    /// Like [`Self::demand`], but the first attempt has to succeed.
    pub(super) async fn demand_at_once(&mut self, slot: usize, method: &str, path: &str) {
        self.count("requests without a retry");
        let response = self.send(slot, method, path, body_for(method)).await;
        if !response.is_success() {
            self.violated(&format!("node {slot} has failed {method} {path}: {response:?}"));
        }
    }

    /// Requires that a single client's requests succeed although most voters are slow.
    pub(super) async fn check_slow_progress(&mut self, strong: &[String]) {
        self.count("slow majorities");
        for (number, key) in strong.iter().enumerate() {
            // Some of these members have proposed the key's last write, and some have not.
            let slot = number / 2 % self.members();
            self.demand_at_once(slot, "PUT", &format!("/kv/{key}")).await;
            self.demand_at_once(slot, "GET", &format!("/kv/{key}")).await;
        }
    }

    /// Requires that a member which passes a health check serves what that check stands for.
    pub(super) async fn check_health_checks(&mut self, key: &str) {
        const READABLE: &str = "/health/readable";
        const STRONG: &str = "/health/strong";
        let (key, list) = (format!("/kv/{key}"), "/scan/strong/probes?consistency=quorum");
        let checks: [(_, &[_]); 3] = [
            (READABLE, &[("GET", "/scan/local"), ("GET", "/ls/local")]),
            ("/health/ready", &[("PUT", "/kv/local/a"), ("GET", "/scan/local")]),
            (STRONG, &[("PUT", &key), ("GET", &key), ("GET", list)]),
        ];
        let timeout = self.world.common.config.quorum.timeout;
        let is_shared = self.faults.range(..self.voters).count() > self.voters / 2;
        for slot in 0..self.members() {
            for (check, requests) in checks {
                // Without a link to the core, each strong request has to go through a sick member.
                let needs_sick = is_shared || (check == STRONG && self.is_cut_from_core(slot));
                let faults = self.faults.iter().filter(|(at, _)| needs_sick || **at == slot);
                let mut faults = faults.map(|(_, fault)| fault);
                // No check can foresee a crash between itself and the next request.
                if faults.clone().any(|it| it.comes_and_goes() || *it == Fault::Frozen) {
                    continue;
                }
                // A local read needs neither the writer nor a peer, however slow they are.
                let is_slow =
                    check != READABLE && faults.any(|it| it.round_fits(timeout) == Some(false));
                let health = self.send(slot, "GET", check, "").await;
                // A cluster whose disks are all low passes, and says that it only takes deletes.
                if !health.is_success() || (health.says_why() && check != READABLE) {
                    continue;
                }
                self.count("passed health checks");
                for (method, path) in requests {
                    let is_served =
                        self.try_often(slot, method, path, body_for(method)).await.is_some();
                    let exemptions = [(Exemption::SlowVoters, is_slow && check == STRONG)];
                    if judge("a node passes a health check in vain", is_served, exemptions).is_err()
                    {
                        self.violated(&format!(
                            "node {slot} passes {check}, but fails {method} {path}"
                        ));
                    }
                }
            }
        }
    }

    /// Makes each voter the distinguished proposer of some keys, and returns those.
    pub(super) async fn write_through_each_member(&mut self) -> Vec<String> {
        let mut keys = Vec::new();
        for number in 0..KEYS_EACH * self.members() {
            let key = format!("strong/probes/{number}");
            self.demand(number % self.members(), "PUT", &format!("/kv/{key}"), "old").await;
            keys.push(key);
        }
        keys
    }

    /// Judges the core and the site.
    pub(super) async fn check_progress(&mut self, strong: &[String]) {
        let healthy = [self.core(), vec![self.members()]].concat();
        let ids: Vec<_> = healthy.iter().map(|slot| self.up(*slot).identity.node).collect();
        let mut keys = strong.to_vec();
        for (number, key) in strong.iter().enumerate() {
            let [writer, reader] = [number, number + 1].map(|at| healthy[at % healthy.len()]);
            self.demand(writer, "GET", "/health/ready", "").await;
            self.demand(writer, "PUT", &format!("/kv/{key}"), "new").await;
            if self.demand(reader, "GET", &format!("/kv/{key}"), "").await != "new" {
                self.violated(&format!("node {reader} reads an old value of {key}"));
            }
            self.demand(writer, "PUT", &format!("/kv/local/{number}"), "new").await;
            keys.push(format!("local/{number}"));
        }
        for slot in self.core() {
            self.demand(slot, "GET", "/health/strong", "").await;
        }
        self.stop_clients();
        let keys: Vec<_> = keys.iter().map(|key| Key::parse(key).expect("a key")).collect();
        let flaw = |run: &Self| healthy.iter().find_map(|slot| run.flaw(*slot, &keys));
        self.until("the healthy nodes have all writes", flaw).await;
        if !healthy.iter().map(|slot| self.up(*slot).identity.node).eq(ids) {
            self.violated("a healthy node has given up its id");
        }
    }

    /// Describes how a node's copies, its watcher or its backup would fall short.
    fn flaw(&self, slot: usize, keys: &[Key]) -> Option<String> {
        let (up, node) = (self.up(slot), &self.world.nodes[slot]);
        // A backup is a copy of the disk.
        if let Err(unfit) = up.store.check_readiness(ReadyFor::FullCopy, !up.serves()) {
            return Some(format!("node {slot} makes no backup: {unfit}"));
        }
        let watcher = node.mirror.as_ref().expect("each node has a watcher");
        keys.iter().find_map(|key| {
            let copy = up.store.record_now(key).expect("a good disk");
            let Some(copy) = copy.filter(|copy| copy.body == "new") else {
                return Some(format!("the copy of {key} on node {slot} is out of date"));
            };
            let has_missed = watcher.version(key) != Some(copy.header.version);
            has_missed.then(|| format!("the watcher of node {slot} has missed a write of {key}"))
        })
    }

    /// Judges the members of a cluster that may be unable to serve.
    pub(super) async fn check_excuses(&mut self, strong: &[String]) {
        for slot in 0..self.members() {
            let is_running = !matches!(
                self.faults.get(&slot),
                Some(Fault::Frozen | Fault::Off | Fault::Crashing { .. })
            );
            if !is_running {
                continue;
            }
            let local = self.send(slot, "PUT", "/kv/local/a", "new").await;
            let ready = self.send(slot, "GET", "/health/ready", "").await;
            let read = self.send(slot, "GET", &format!("/kv/{}", strong[0]), "").await;
            if !local.is_success() && !ready.says_why() {
                self.violated(&format!("node {slot} cannot write, but seems to be ready"));
            }
            if !read.is_success() && !read.says_why() {
                self.violated(&format!("node {slot} fails a strong read without saying why"));
            }
            if !local.is_success() || !read.is_success() {
                self.count("excuses");
            }
        }
        if self.core().is_empty() && self.faults[&0] == Fault::LowDisk {
            self.count("cures of a full cluster");
            self.demand(0, "GET", "/health/ready", "").await;
            self.demand(0, "DELETE", &format!("/kv/{}", strong[0]), "").await;
        }
    }
}
