//! Starts each server in its own directory with comparable settings.

use std::any::Any;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::routing::get;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::net::TcpStream;

use super::lines::Connections;
use super::load::{self, Target, VALUE};
use super::support::command::{binary, old_binary};
use super::support::proxy::{Addresses, Link, Proxy};
use super::support::relay::free_port;
use super::support::stalls::Stalls;
use super::support::{Cluster, Node, SOON, Testbed, eventually};
use super::{Work, chosen, delay, nats};

/// The server that all others are compared with.
pub const KVS: &str = "kvs";
/// The build that `KVS_TEST_OLD_BIN` names.
pub const OLD: &str = "previous release";
/// If this variable is set, the program runs as the bare HTTP server on that address.
pub const BARE: &str = "KVS_BENCH_BARE";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Bare,
    Kvs,
    Valkey,
    Nats,
    Etcd,
    /// kvs speaks this too.
    Consul,
}

/// A running server or cluster. Dropping its last clone stops the processes.
#[derive(Clone)]
pub struct Server {
    pub name: &'static str,
    pub protocol: Protocol,
    /// Clients are spread over these.
    pub addresses: Vec<SocketAddr>,
    pub processes: Vec<u32>,
    /// Where each process keeps its data.
    pub dirs: Vec<PathBuf>,
    /// Begins every key. Under `strong/`, requests must be linearizable.
    pub prefix: &'static str,
    /// The value of `Authorization` in HTTP requests.
    authorization: Option<String>,
    /// Owns the processes and their directories.
    runs: Rc<dyn Any>,
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Server {
    /// Returns whether this is kvs or its previous release, with the default settings.
    pub fn is_ours(&self) -> bool {
        [KVS, OLD].contains(&self.name)
    }

    /// Returns where the client with this number connects.
    pub fn target(&self, client: u32) -> Target {
        let address = self.addresses[client as usize % self.addresses.len()];
        Target { address, authorization: self.authorization.clone() }
    }

    /// Lets the server run during `work`. Its background work must not slow down the next server,
    /// so a single node is frozen afterwards and continues that work in its next turn. Freezing
    /// would break up a cluster, which gets time to finish instead.
    pub async fn turn<T>(&self, work: impl Future<Output = T>) -> T {
        self.signal(0, Signal::CONT);
        let done = work.await;
        if self.processes.len() == 1 {
            self.signal(0, Signal::STOP);
            return done;
        }
        for node in self.cluster().iter().flat_map(|cluster| &cluster.nodes) {
            node.client.post("/cluster/sync", "").await;
        }
        load::settle(&self.processes).await;
        done
    }

    /// Returns the nodes, if this is a cluster of kvs.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.runs.downcast_ref::<(Cluster, Option<Proxy>)>().map(|(cluster, _)| cluster)
    }

    pub fn kill(&self, node: usize) {
        self.signal(node, Signal::KILL);
    }

    fn signal(&self, node: usize, signal: Signal) {
        let process = Pid::from_raw(self.processes[node].cast_signed()).expect("a process");
        kill_process(process, signal).expect("the server runs");
    }

    pub fn ways_to_connect(&self) -> &'static [Connections] {
        match self.protocol {
            Protocol::Etcd | Protocol::Nats | Protocol::Valkey => {
                &[Connections::Separate, Connections::Shared]
            }
            _ => &[Connections::Separate],
        }
    }

    /// Returns whether this workload is measured on this server.
    pub fn does(&self, work: Work) -> bool {
        match self.protocol {
            Protocol::Kvs => self.is_ours() || work == Work::Put,
            Protocol::Consul => true,
            Protocol::Etcd if self.processes.len() > 1 => true,
            Protocol::Etcd if matches!(work, Work::List(_) | Work::Documents(_)) => true,
            Protocol::Bare | Protocol::Etcd => matches!(work, Work::Get | Work::Put),
            Protocol::Valkey => matches!(work, Work::Get | Work::Put | Work::Swap),
            // Its gets are not linearizable, and it has no request for a list.
            Protocol::Nats if work == Work::Get => self.prefix.is_empty(),
            // It emulates increments and locks with swaps.
            Protocol::Nats => !matches!(work, Work::List(_) | Work::Documents(_)),
        }
    }
}

/// Starts a single node of each server.
pub async fn single() -> Vec<Server> {
    let mut all = vec![node(KVS, load::alone()).await];
    let plain = load::alone().set("revision_history_enabled", false);
    all.push(node("kvs without history", plain).await);
    if let Some(old) = old_binary() {
        all.push(node(OLD, load::alone().running(old)).await);
    }
    let bare = std::env::current_exe().expect("this program has a path");
    let bare = bare.to_str().expect("a path of text").to_owned();
    let bare = start("bare HTTP server", Protocol::Bare, &bare, |at, _| {
        (vec![], vec![(BARE, at.to_string())])
    });
    // Both get the same requests, so that the client and the network cost the same.
    let authorization = all[0].authorization.clone();
    all.extend(bare.map(|bare| Server { authorization, ..bare }));
    all.extend(valkey().await);
    all.extend(nats(1).await);
    all.extend(etcd(1, Duration::ZERO).await);
    ready(&all).await;
    all.retain(|server| server.is_ours() || chosen("KVS_BENCH_STORES", server.name));
    all
}

/// Starts one node of Valkey, which syncs every write.
pub async fn valkey() -> Option<Server> {
    let valkey = start("Valkey", Protocol::Valkey, "valkey-server", |at, dir| {
        let port = at.port().to_string();
        let words = ["--port", &port, "--dir", dir, "--save", "", "--appendonly", "yes"];
        (owned(&[&words[..], &["--appendfsync", "always"]].concat()), vec![])
    });
    ready(valkey.as_slice()).await;
    valkey
}

/// Starts three nodes each of kvs and etcd, with a one-way `delay` between them.
pub async fn clusters(delay: Duration) -> Vec<Server> {
    let mut all = vec![cluster(KVS, load::clustered(), delay).await];
    all.extend(etcd(3, delay).await);
    all
}

pub async fn old_cluster() -> Option<Server> {
    Some(cluster(OLD, load::clustered().running(old_binary()?), Duration::ZERO).await)
}

/// Starts three nodes of Consul, which accept the same token as `ours`.
pub async fn consul_cluster(ours: &Server) -> Option<Server> {
    let theirs = consul(ours.authorization.as_deref().expect("kvs requires a token"));
    ready(theirs.as_slice()).await;
    theirs
}

/// Returns the servers that can speak Consul's API, set to use it.
pub fn in_consul_api(servers: &[Server]) -> Vec<Server> {
    let able = servers.iter().filter(|it| matches!(it.protocol, Protocol::Kvs | Protocol::Consul));
    able.map(|server| Server { protocol: Protocol::Consul, ..server.clone() }).collect()
}

async fn cluster(name: &'static str, testbed: Testbed, delay: Duration) -> Server {
    let (cluster, proxy) = if delay.is_zero() {
        (testbed.cluster(3).await, None)
    } else {
        distant(testbed, delay).await
    };
    cluster.nodes[0].init_quorum().await;
    for node in &cluster.nodes {
        node.sees_all_vote().await;
    }
    of_cluster(name, cluster, proxy)
}

/// Starts this many `nodes` of kvs and of its previous release, with disks that can be slowed down.
pub async fn on_own_disks(nodes: usize) -> Vec<(Server, Vec<Stalls>)> {
    let mut all = Vec::new();
    for (name, build) in [KVS, OLD].into_iter().zip([binary()].into_iter().chain(old_binary())) {
        let testbed = if nodes == 1 { load::alone() } else { load::clustered() }.running(build);
        let (mut started, mut disks) = (Vec::<Node>::new(), Vec::new());
        for number in 1..=nodes {
            let mut place = testbed.place(&format!("n{number}"), &Vec::from_iter(started.first()));
            disks.push(Stalls::new(&mut place).expect("a C compiler"));
            started.push(place.start().await);
        }
        all.push((of_cluster(name, Cluster { nodes: started, testbed }, None), disks));
    }
    all
}

fn of_cluster(name: &'static str, cluster: Cluster, proxy: Option<Proxy>) -> Server {
    Server {
        name,
        protocol: Protocol::Kvs,
        addresses: cluster.nodes.iter().map(|node| node.http).collect(),
        processes: cluster.nodes.iter().map(Node::pid).collect(),
        dirs: cluster.nodes.iter().map(|node| node.place.data_dir()).collect(),
        prefix: "",
        authorization: Target::of(&cluster.nodes[0]).authorization,
        runs: Rc::new((cluster, proxy)),
    }
}

/// Starts three nodes that reach each other through a proxy.
async fn distant(testbed: Testbed, delay: Duration) -> (Cluster, Option<Proxy>) {
    let ports = [("gossip", 7946), ("peer", 7947)];
    let addresses = Addresses::new([127, 251, 0], 3);
    let proxy = Proxy::new(&addresses, &ports.map(|(_, port)| port), 0).await.expect("free ports");
    let mut starting = Vec::new();
    for (at, (home, face)) in addresses.homes.iter().zip(&addresses.faces).enumerate() {
        (0..3).for_each(|to| proxy.set(at, to, Link { delay_min: delay, ..Link::default() }));
        let mut place = testbed.place(&format!("n{}", at + 1), &[]);
        for (part, port) in ports {
            place.set(&format!("{part}.listen"), format!("{home}:{port}"));
            place.set(&format!("{part}.advertise"), format!("{face}:{port}"));
        }
        place.set("gossip.seeds", vec![format!("{}:7946", addresses.faces[0])]);
        starting.push(place.start());
    }
    (Cluster { nodes: futures_util::future::join_all(starting).await, testbed }, Some(proxy))
}

async fn node(name: &'static str, testbed: Testbed) -> Server {
    let node = testbed.node("n1", &[]).await;
    Server {
        name,
        protocol: Protocol::Kvs,
        addresses: vec![node.http],
        processes: vec![node.pid()],
        dirs: vec![node.place.data_dir()],
        prefix: "",
        authorization: Target::of(&node).authorization,
        runs: Rc::new(node),
    }
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

type Arguments = (Vec<String>, Vec<(&'static str, String)>);

/// Starts `program`, using `arguments` to build its command line from an address and a directory.
/// Prints a note and returns `None` if it is not installed.
fn start(
    name: &'static str,
    protocol: Protocol,
    program: &str,
    arguments: impl Fn(SocketAddr, &str) -> Arguments,
) -> Option<Server> {
    let at = free_port();
    let dir = tempfile::tempdir().expect("a directory");
    let (words, environment) = arguments(at, dir.path().to_str().expect("a path of text"));
    let child = spawn(program, &words, environment)?;
    Some(Server {
        name,
        protocol,
        addresses: vec![at],
        processes: vec![child.0.id()],
        dirs: vec![dir.path().to_owned()],
        prefix: "",
        authorization: None,
        runs: Rc::new((child, dir)),
    })
}

fn path() -> String {
    format!("{}:/usr/sbin", std::env::var("PATH").unwrap_or_default())
}

pub fn print_versions() {
    let others = ["etcd", "consul", "valkey-server", "nats-server"].map(Into::into);
    for program in [binary()].into_iter().chain(old_binary()).chain(others) {
        let output = Command::new(&program).arg("--version").env("PATH", path()).output();
        let text = output.map(|it| it.stdout).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        println!("version\t{}\t{}", program.display(), text.lines().next().unwrap_or("missing"));
    }
}

fn spawn(
    program: &str,
    words: &[String],
    environment: Vec<(&'static str, String)>,
) -> Option<Killed> {
    let mut command = Command::new(program);
    command.args(words).env("PATH", path()).envs(environment);
    match command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        Ok(child) => Some(Killed(child)),
        Err(error) => {
            println!("SKIPPED {program}: {error}");
            None
        }
    }
}

/// Starts an etcd cluster with `count` members.
pub async fn etcd(count: usize, delay: Duration) -> Option<Server> {
    let at: Vec<_> = (0..count).map(|_| (free_port(), free_port())).collect();
    let mut faces = Vec::new();
    for (_, peer) in &at {
        faces.push(format!("http://{}", delay::in_front_of(*peer, delay).await));
    }
    let members: Vec<_> =
        faces.iter().enumerate().map(|(n, face)| format!("m{n}={face}")).collect();
    let members = members.join(",");
    let member = |(n, (client, peer)): (usize, &(SocketAddr, SocketAddr))| {
        let dir = tempfile::tempdir().expect("a directory");
        let client = format!("http://{client}");
        let peer = format!("http://{peer}");
        let words = [
            ("name", format!("m{n}")),
            ("data-dir", dir.path().display().to_string()),
            ("listen-client-urls", client.clone()),
            ("advertise-client-urls", client),
            ("listen-peer-urls", peer),
            ("initial-advertise-peer-urls", faces[n].clone()),
            ("initial-cluster", members.clone()),
            // The default of 2 GB is too small for YCSB.
            ("quota-backend-bytes", (8_u64 << 30).to_string()),
            ("max-txn-ops", load::TXN_KEYS.to_string()),
        ];
        let words: Vec<_> = words.into_iter().map(|(key, to)| format!("--{key}={to}")).collect();
        Some((spawn("etcd", &words, Vec::new())?, dir))
    };
    let runs = at.iter().enumerate().map(member).collect::<Option<Vec<_>>>()?;
    let processes = runs.iter().map(|(child, _)| child.0.id()).collect();
    let addresses = at.into_iter().map(|(client, _)| client).collect();
    let etcd = Server {
        name: "etcd",
        protocol: Protocol::Etcd,
        addresses,
        processes,
        dirs: runs.iter().map(|(_, dir)| dir.path().to_owned()).collect(),
        prefix: "",
        authorization: None,
        runs: Rc::new(runs),
    };
    ready(std::slice::from_ref(&etcd)).await;
    Some(etcd)
}

/// Starts `count` NATS servers that sync every write, and a bucket with a replica on each.
pub async fn nats(count: usize) -> Option<Server> {
    let at: Vec<_> = (0..count).map(|_| (free_port(), free_port())).collect();
    let routes: Vec<_> = at.iter().map(|(_, route)| format!("nats://{route}")).collect();
    let server = |(n, (client, route)): (usize, &(SocketAddr, SocketAddr))| {
        let dir = tempfile::tempdir().expect("a directory");
        let mut config = json!({
            "server_name": format!("n{n}"),
            "listen": client,
            "jetstream": { "store_dir": dir.path(), "sync_interval": "always" },
        });
        if count > 1 {
            config["cluster"] = json!({ "name": "c", "listen": route, "routes": routes });
        }
        let file = dir.path().join("nats.json");
        std::fs::write(&file, config.to_string()).expect("a file");
        Some((spawn("nats-server", &[format!("--config={}", file.display())], Vec::new())?, dir))
    };
    let runs = at.iter().enumerate().map(server).collect::<Option<Vec<_>>>()?;
    let server = Server {
        name: "NATS KV",
        protocol: Protocol::Nats,
        addresses: at.into_iter().map(|(client, _)| client).collect(),
        processes: runs.iter().map(|(child, _)| child.0.id()).collect(),
        dirs: runs.iter().map(|(_, dir)| dir.path().to_owned()).collect(),
        prefix: "",
        authorization: None,
        runs: Rc::new(runs),
    };
    ready(std::slice::from_ref(&server)).await;
    nats::Connection::open(server.addresses[0]).await.create_bucket(count).await;
    Some(server)
}

/// Starts three Consul servers, with the timing that its guide recommends for production.
fn consul(authorization: &str) -> Option<Server> {
    // Each has a loopback address of its own, so the other ports can keep their defaults.
    let at = [(); 3].map(|()| free_port());
    let token = authorization.trim_start_matches("Bearer ");
    let server = |(n, http): (usize, &SocketAddr)| {
        let dir = tempfile::tempdir().expect("a directory");
        let config = json!({
            "server": true,
            "node_name": format!("n{n}"),
            "data_dir": dir.path(),
            "bind_addr": http.ip(),
            "client_addr": http.ip(),
            "bootstrap_expect": 3,
            "retry_join": [at[0].ip()],
            "retry_interval": "1s",
            "disable_update_check": true,
            "performance": { "raft_multiplier": 1 },
            "acl": { "enabled": true, "default_policy": "deny", "tokens": { "master": token } },
            "ports": { "http": http.port(), "serf_wan": -1, "dns": -1 },
        });
        let file = dir.path().join("consul.json");
        std::fs::write(&file, config.to_string()).expect("a file");
        let words = ["agent".to_owned(), format!("-config-file={}", file.display())];
        Some((spawn("consul", &words, Vec::new())?, dir))
    };
    let runs = at.iter().enumerate().map(server).collect::<Option<Vec<_>>>()?;
    Some(Server {
        name: "Consul",
        protocol: Protocol::Consul,
        addresses: at.to_vec(),
        processes: runs.iter().map(|(child, _)| child.0.id()).collect(),
        dirs: runs.iter().map(|(_, dir)| dir.path().to_owned()).collect(),
        prefix: "",
        authorization: Some(authorization.to_owned()),
        runs: Rc::new(runs),
    })
}

/// Waits until all servers accept connections.
async fn ready(servers: &[Server]) {
    for server in servers {
        for address in &server.addresses {
            eventually(SOON, server.name, async || {
                TcpStream::connect(address).await.map(drop).map_err(|error| error.to_string())
            })
            .await;
        }
    }
}

/// Serves fixed responses without storing anything.
pub fn serve_bare(address: &str) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let value = Bytes::from_static(VALUE);
        let put = async |body: Bytes| if body.len() == VALUE.len() { "written" } else { "what?" };
        let router = Router::new().route("/kv/{*key}", get(async || value).put(put));
        let listener = tokio::net::TcpListener::bind(address).await.expect("a free port");
        axum::serve(listener, router).await.expect("it serves");
    });
}
