//! A *testbed* provides shared certificates, a secret and settings. A *cluster* is a set of
//! connected nodes from one testbed.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::command::{binary, kvs};
use super::node::{Node, Place, set};
use super::wait::{SOON, ensure, eventually};

/// A temporary directory and the settings of its nodes.
///
/// The timers whose expiry counts as a failure are generous, so that a stall of the machine changes
/// no result. A test may shorten one only if it is about that failure.
pub struct Testbed {
    home: Arc<TempDir>,
    settings: toml::Table,
    clustered: bool,
    secure: bool,
    /// The token that clients send.
    token: Option<String>,
    binary: OsString,
}

impl Testbed {
    /// Creates a testbed for standalone nodes.
    pub fn alone() -> Self {
        let mut settings = toml::Table::new();
        set(&mut settings, "http.listen", "127.0.0.1:0");
        set(&mut settings, "clustering_enabled", false);
        set(&mut settings, "quorum.timeout", "60s");
        set(&mut settings, "limits.shutdown_wait", "30s");
        let home = Arc::new(tempfile::tempdir().expect("a temporary directory"));
        Self { home, settings, clustered: false, secure: false, token: None, binary: binary() }
    }

    /// Creates a testbed with a new CA and secret.
    pub fn clustered() -> Self {
        let mut testbed = Self::alone();
        testbed.clustered = true;
        testbed.found();
        kvs(["gossip-key", "new", "--file", &testbed.file("secret")]).expect(0);
        let secret = testbed.file("secret");
        testbed
            .set("clustering_enabled", true)
            .set("gossip.listen", "127.0.0.1:0")
            .set("gossip.key_file", secret)
            .set("gossip.probe_period", "3s")
            .set("peer.listen", "127.0.0.1:0")
            .set("sync.interval", "1s")
            .set("sync.bootstrap_wait", "1s")
    }

    /// Enables HTTPS on 127.0.0.1 for subsequent nodes.
    #[must_use]
    pub fn secure(mut self) -> Self {
        self.secure = true;
        if !self.clustered {
            self.found();
        }
        self
    }

    /// Makes subsequent nodes require a token, and gives their clients one with every scope.
    #[must_use]
    pub fn guarded(mut self) -> Self {
        let key = self.file("keys/ops");
        kvs(["token", "key", "--file", &key]).expect(0);
        let mut arguments = vec!["token", "new", "--key", &key, "--expires", "1d"];
        for scope in ["read:", "write:", "metrics", "admin"] {
            arguments.extend(["--scope", scope]);
        }
        self.token = Some(kvs(arguments).expect(0).text().trim().to_owned());
        let keys = self.file("keys");
        self.set("auth.keys_dir", keys)
    }

    /// Makes subsequent nodes run another build.
    #[must_use]
    pub fn running(self, binary: OsString) -> Self {
        Self { binary, ..self }
    }

    /// Creates the CA.
    fn found(&self) {
        kvs(["cert", "ca", "--dir", &self.file("")]).expect(0);
    }

    /// Sets a configuration key for subsequent nodes.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Into<toml::Value>) -> Self {
        set(&mut self.settings, key, value);
        self
    }

    /// Makes members notice an outage in about 3 seconds instead of 20. They then take a stall of the
    /// machine for an outage too, so the test must not rely on a running member being seen as alive.
    #[must_use]
    pub fn detecting_failures(self) -> Self {
        self.set("gossip.probe_period", "400ms")
    }

    /// Lets a strong request fail after 10 seconds, for tests that wait for that. A majority that is
    /// running still has ample time.
    #[must_use]
    pub fn losing_its_quorum(self) -> Self {
        self.set("quorum.timeout", "10s")
    }

    /// Restores the timers that users have, for benchmarks and for tests of those timers.
    #[must_use]
    pub fn with_default_timers(mut self) -> Self {
        for (part, name) in [
            ("gossip", "probe_period"),
            ("limits", "shutdown_wait"),
            ("quorum", "timeout"),
            ("sync", "bootstrap_wait"),
            ("sync", "interval"),
        ] {
            self.settings.get_mut(part).and_then(|it| it.as_table_mut()?.remove(name));
        }
        self
    }

    /// Leaves only the sessions that a test asks for, or that follow a connect or a missed push.
    #[must_use]
    pub fn without_routine_sessions(self) -> Self {
        self.set("sync.interval", "1h")
    }

    /// Drops tombstones within seconds, unless a member is away.
    pub fn dropping_tombstones(self) -> Self {
        self.set("storage.tombstones_kept", "1s").set("sync.clock_drift_max", "10s")
    }

    /// The path of a file that the nodes share.
    pub fn file(&self, name: &str) -> String {
        self.path(name).to_str().expect("a path of text").to_owned()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join("shared").join(name)
    }

    /// Configures a node with these seeds, without starting it.
    pub fn place(&self, name: &str, seeds: &[&Node]) -> Place {
        let mut place = Place::new(self.home.clone(), name, self.settings.clone());
        place.binary.clone_from(&self.binary);
        if let Some(token) = &self.token {
            place.guard(token);
        }
        if self.secure {
            self.certify(name);
            place.set("http.tls.cert", self.file(&format!("{name}.pem")));
            place.set("http.tls.key", self.file(&format!("{name}-key.pem")));
            place.secure(self.file("ca.pem"));
        }
        if self.clustered {
            self.certify(name);
            place.set("peer.ca", self.file("ca.pem"));
            place.set("peer.cert", self.file(&format!("{name}.pem")));
            place.set("peer.key", self.file(&format!("{name}-key.pem")));
            let seeds = seeds.iter().filter_map(|seed| seed.gossip);
            let seeds: Vec<_> = seeds.map(|seed| seed.to_string().into()).collect();
            place.set("gossip.seeds", toml::Value::Array(seeds));
        }
        place
    }

    /// Creates a certificate and key for `name` unless they exist.
    pub fn certify(&self, name: &str) {
        if !Path::new(&self.file(&format!("{name}.pem"))).exists() {
            self.recertify(name, "");
        }
    }

    /// Issues a new certificate and key for `name` from the CA in `dir`.
    pub fn recertify(&self, name: &str, dir: &str) {
        self.certify_at(name, dir, "127.0.0.1");
    }

    /// Like `recertify`, for a node that clients reach at `host`.
    pub fn certify_at(&self, name: &str, dir: &str, host: &str) {
        kvs(["cert", "node", name, "--dir", &self.file(dir), "--host", host, "--force"]).expect(0);
    }

    /// Starts a node with these seeds.
    pub async fn node(&self, name: &str, seeds: &[&Node]) -> Node {
        self.place(name, seeds).start().await
    }

    /// Starts `count` nodes named n1, n2 and so on, seeded with n1, and waits for them to join.
    pub async fn cluster(self, count: usize) -> Cluster {
        let first = self.node("n1", &[]).await;
        let names: Vec<_> = (2..=count).map(|number| format!("n{number}")).collect();
        let places: Vec<_> = names.iter().map(|name| self.place(name, &[&first])).collect();
        let others = places.into_iter().map(Place::start);
        let others = futures_util::future::join_all(others).await;
        let mut nodes = vec![first];
        nodes.extend(others);
        let cluster = Cluster { nodes, testbed: self };
        cluster.converged().await;
        cluster
    }
}

/// A group of running nodes from one testbed.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub testbed: Testbed,
}

impl Cluster {
    /// Waits until the nodes are serving, see each other and have the same fingerprint.
    pub async fn converged(&self) {
        self.converged_within(SOON).await;
    }

    pub async fn converged_within(&self, within: Duration) {
        let all: Vec<_> = self.nodes.iter().collect();
        converged(&all, within).await;
    }

    /// Sums a metric over all nodes.
    pub async fn metric(&self, name: &str, labels: &[(&str, &str)]) -> u64 {
        let mut sum = 0;
        for node in &self.nodes {
            sum += node.client.metric(name, labels).await;
        }
        sum
    }

    /// Waits until the nodes have had sessions with each other. A member that was killed may still
    /// be listed as up, so its failure does not count.
    pub async fn synced(&self) {
        let all: Vec<_> = self.nodes.iter().collect();
        synced(&all).await;
    }

    /// Applies `change` to the node at `at`; it may replace the node.
    pub async fn replace(&mut self, at: usize, change: impl AsyncFnOnce(Node) -> Node) {
        let node = self.nodes.remove(at);
        self.nodes.insert(at, change(node).await);
    }
}

/// Waits until the nodes are serving, see each other and have the same fingerprint.
pub async fn converged(nodes: &[&Node], within: Duration) {
    eventually(within, "the nodes converge", async || {
        let mut fingerprints = Vec::new();
        let mut all = Vec::new();
        for node in nodes {
            all.push(node.client.cluster().await);
        }
        for (node, cluster) in nodes.iter().zip(&all) {
            let name = &node.place.name;
            ensure(cluster["node"]["syncing"] == false, || format!("{name} is syncing"))?;
            let members = cluster["members"].as_array().expect("members");
            for other in nodes {
                let found = members.iter().find(|member| member["id"] == other.id);
                let state = found.map_or("nowhere", |m| m["state"].as_str().unwrap_or_default());
                ensure(state == "alive", || format!("{name} sees {} {state}", other.place.name))?;
            }
            ensure(cluster["converged"] == true, || format!("{name} has not converged"))?;
            fingerprints.push(cluster["fingerprint"].clone());
        }
        fingerprints.dedup();
        ensure(fingerprints.len() == 1, || format!("fingerprints differ: {fingerprints:?}"))
    })
    .await;
}

/// See [`Cluster::synced`].
pub async fn synced(nodes: &[&Node]) {
    for node in nodes {
        eventually(SOON, "the sessions succeed", async || {
            let answer = node.client.post("/cluster/sync", "").await.expect(200).json();
            for peer in answer["peers"].as_array().expect("peers") {
                let is_running = nodes.iter().any(|other| peer["id"] == other.id);
                ensure(!is_running || peer.get("error").is_none(), || answer.to_string())?;
            }
            Ok(())
        })
        .await;
    }
}

/// Waits until each node has logged `times` certificate reloads.
pub async fn have_read(nodes: &[Node], times: usize) {
    eventually(SOON, "the nodes read their certificates", async || {
        let found = nodes.iter().map(|node| node.log().matches("reloaded certificates").count());
        let least = found.min().expect("nodes");
        ensure(least >= times, || format!("{least} times"))
    })
    .await;
}
