//! One node: a `kvs serve` process with its configuration, data directory and log.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use super::client::Client;
use super::command::{self, Ended};
use super::wait::{SOON, ensure, eventually};

/// How much of a log to print when a test fails.
const TAIL_LINES: usize = 60;

/// The files and the configuration of a node, running or not.
#[derive(Clone)]
pub struct Place {
    pub name: String,
    pub dir: PathBuf,
    settings: toml::Table,
    /// The directory for `--dev` mode, if enabled.
    develops: Option<PathBuf>,
    /// The join string, if this is a site.
    pub join: Option<String>,
    /// The build of kvs to run.
    pub binary: OsString,
    /// How to start the process.
    surroundings: Surroundings,
    /// Whether the port serves everyone, unless the node has token keys.
    is_open: bool,
    /// Logged errors that contain any of these strings are expected.
    bears: Vec<&'static str>,
    /// The CAs that clients trust, if HTTPS is enabled.
    trusted: Option<String>,
    /// The token that clients send.
    token: Option<String>,
    /// Keeps the files until the last node of the testbed is dropped.
    _home: Arc<TempDir>,
}

/// A wrapper command and extra environment variables for the process.
#[derive(Clone, Default)]
pub struct Surroundings {
    /// The wrapper, which runs the rest of its command line.
    pub through: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// Detect readiness from the log instead of stdout.
    pub ready_in_log: bool,
    /// Starting the node does not wait until it has caught up.
    pub stays_behind: bool,
}

impl Surroundings {
    /// Wraps the node in a shell command, which must run it as `"$@"`.
    pub fn shell(line: &str) -> Self {
        let through = ["sh", "-c", line, "sh"].map(str::to_owned).to_vec();
        Self { through, ..Self::default() }
    }
}

/// A started node. Dropping it kills the process.
pub struct Node {
    pub place: Place,
    pub http: SocketAddr,
    pub gossip: Option<SocketAddr>,
    pub peer: Option<SocketAddr>,
    pub id: String,
    pub client: Client,
    child: Child,
}

impl Place {
    /// Creates a place called `name` under `home`.
    pub fn new(home: Arc<TempDir>, name: &str, settings: toml::Table) -> Self {
        let dir = home.path().join(name);
        fs::create_dir_all(&dir).expect("a directory");
        let name_owned = name.to_owned();
        let mut place = Self {
            name: name_owned,
            dir,
            settings,
            develops: None,
            join: None,
            binary: command::binary(),
            surroundings: Surroundings::default(),
            is_open: true,
            bears: Vec::new(),
            trusted: None,
            token: None,
            _home: home,
        };
        place.set("node.name", name);
        let data = place.data_dir();
        place.set("node.data_dir", data.to_str().expect("a path of text"));
        place
    }

    /// Sets one key of the configuration, such as `sync.interval`.
    pub fn set(&mut self, key: &str, value: impl Into<toml::Value>) {
        set(&mut self.settings, key, value);
    }

    /// Runs the node in `--dev` mode with its data under `dir`.
    pub fn develop(&mut self, dir: &Path) {
        self.develops = Some(dir.to_owned());
    }

    /// Makes clients use HTTPS and trust the CAs in the file `ca`.
    pub fn secure(&mut self, ca: String) {
        self.trusted = Some(ca);
    }

    /// Makes clients send this token.
    pub fn guard(&mut self, token: &str) {
        self.token = Some(token.to_owned());
    }

    /// Leaves the port as closed to requests without a token as it is by default.
    pub fn keep_closed(&mut self) {
        self.is_open = false;
    }

    /// Gives the node a Unix socket, as its systemd unit does, and perhaps scopes for requests
    /// without a token.
    pub fn open_socket(&mut self, anonymous_scopes: Option<&str>) {
        self.keep_closed();
        let socket = self.socket().display().to_string();
        let scopes = anonymous_scopes.map(|it| ("KVS_ANONYMOUS_SCOPES".to_owned(), it.to_owned()));
        let environment = scopes.into_iter().chain([("KVS_SOCKET".to_owned(), socket)]).collect();
        self.surround(Surroundings { environment, ..Surroundings::default() });
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("socket")
    }

    pub fn surround(&mut self, surroundings: Surroundings) {
        self.surroundings = surroundings;
    }

    /// Accepts log errors that contain `words`, because the test causes them.
    pub fn bear(&mut self, words: &'static str) {
        self.bears.push(words);
    }

    pub fn data_dir(&self) -> PathBuf {
        match self.settings.get("node").and_then(|node| node.get("data_dir")) {
            Some(toml::Value::String(dir)) => dir.into(),
            _ => self.dir.join("data"),
        }
    }

    /// Returns whether the advertised address differs from the listen address.
    fn advertises(&self, part: &str) -> bool {
        self.settings.get(part).is_some_and(|table| table.get("advertise").is_some())
    }

    fn has_seeds(&self) -> bool {
        let seeds = self.settings.get("gossip").and_then(|table| table.get("seeds")?.as_array());
        seeds.is_some_and(|seeds| !seeds.is_empty())
    }

    pub fn config_file(&self) -> PathBuf {
        self.dir.join("kvs.toml")
    }

    fn log_file(&self) -> PathBuf {
        self.dir.join("log")
    }

    pub fn write_config(&self) {
        let text = toml::to_string(&self.settings).expect("a configuration");
        fs::write(self.config_file(), text).expect("the configuration is written");
    }

    fn command(&self) -> Command {
        self.write_config();
        let mut command = match self.surroundings.through.split_first() {
            Some((program, arguments)) => {
                let mut command = command::clean(program);
                command.args(arguments).arg(&self.binary);
                command
            }
            None => command::clean(&self.binary),
        };
        let has_keys = self.settings.get("auth").is_some_and(|it| it.get("keys_dir").is_some());
        if self.is_open && !has_keys && self.develops.is_none() {
            command.env("KVS_ANONYMOUS_SCOPES", "admin");
        }
        command.envs(self.surroundings.environment.iter().cloned()).arg("serve");
        command.envs(self.join.iter().map(|join| ("KVS_JOIN", join)));
        match &self.develops {
            Some(dir) => {
                command.env("TMPDIR", dir).args(["--dev", "--set", "http.listen=127.0.0.1:0"])
            }
            None => command.arg("--config").arg(self.config_file()),
        };
        command
    }

    /// Starts a node that is expected to fail and returns its output. If it keeps running,
    /// `timeout` stops it with status 124.
    pub fn start_in_vain(&self) -> Ended {
        let serve = self.command();
        let mut command = command::clean("timeout");
        command.arg(SOON.as_secs().to_string()).arg(serve.get_program()).args(serve.get_args());
        command.envs(serve.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let mut ended = command::finish(command, b"");
        // This warning depends on the machine's limit of open files.
        let is_warning = |line: &&str| line.contains(" WARN ") && line.contains("ulimit -Hn");
        ended.err = ended.err.split_inclusive('\n').filter(|line| !is_warning(line)).collect();
        ended
    }

    /// Starts the node and waits until it is ready. It does not wait for an initial sync if the node
    /// has seeds or hubs.
    pub async fn start(self) -> Node {
        let logged = fs::read(self.log_file()).map_or(0, |log| log.len());
        let out = self.dir.join("out");
        let mut command = self.command();
        let log = OpenOptions::new().create(true).append(true).open(self.log_file());
        command
            .stdin(Stdio::null())
            .stdout(File::create(&out).expect("a file for its output"))
            .stderr(log.expect("a log"));
        let child = command.spawn().expect("kvs starts");
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut node = Node {
            place: self,
            http: nowhere,
            gossip: None,
            peer: None,
            id: String::new(),
            client: Client::new(nowhere),
            child,
        };
        let what = format!("{} is ready", node.place.name);
        let line = eventually(SOON, &what, async || node.addresses(&out, logged)).await;
        node.take(&line);
        node
    }
}

/// Sets one key of a configuration.
pub fn set(settings: &mut toml::Table, key: &str, value: impl Into<toml::Value>) {
    let mut table = settings;
    let mut name = key;
    while let Some((outer, inner)) = name.split_once('.') {
        let entry = table.entry(outer).or_insert_with(|| toml::Table::new().into());
        table = entry.as_table_mut().expect("a table");
        name = inner;
    }
    table.insert(name.to_owned(), value.into());
}

/// Copies the directory `from` to `to`, which must not exist.
pub fn copy_directory(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs");
    assert!(status.success(), "{} is copied", from.display());
}

impl Node {
    /// Waits until the node serves reads and writes.
    pub async fn serves(&self) {
        eventually(SOON, &format!("{} serves", self.place.name), async || {
            let answer = self.client.get("/health/ready").await;
            ensure(answer.status == 200, || answer.text())
        })
        .await;
    }

    /// Begins a quorum of n1, n2 and n3.
    pub async fn init_quorum(&self) {
        self.serves().await;
        let body = r#"{"voters":["n1","n2","n3"],"init":true}"#;
        self.client.put("/quorum", body).await.expect(200);
    }

    /// Waits until this node finds that all voters vote.
    pub async fn sees_all_vote(&self) {
        eventually(SOON, "all voters vote", async || {
            let quorum = self.client.get("/quorum").await.json();
            let voters = quorum["voters"].as_array().ok_or_else(|| quorum.to_string())?;
            ensure(voters.iter().all(|voter| voter["state"] == "voting"), || quorum.to_string())
        })
        .await;
    }

    /// Waits until the node has `value` at `path`.
    pub async fn reads(&self, path: &str, value: &str) {
        eventually(SOON, &format!("{} shows {path}", self.place.name), async || {
            let answer = self.client.get(path).await;
            ensure(answer.status == 200 && answer.text() == value, || answer.text())
        })
        .await;
    }

    /// Keeps syncing until the node reports an error containing `words` for `other`.
    pub async fn cannot_sync_with(&self, other: &Self, words: &str) {
        let what = format!("{} says {words:?} of {}", self.place.name, other.place.name);
        eventually(SOON, &what, async || {
            self.client.post("/cluster/sync", "").await.expect(200);
            let member = self.member(&other.id).await.unwrap_or_default();
            let error = member["error"].as_str().unwrap_or_default();
            ensure(error.contains(words), || member.to_string())
        })
        .await;
    }

    /// Reads the node's addresses and id from `out`, or from its log after offset `logged`.
    fn addresses(&mut self, out: &Path, logged: usize) -> Result<String, String> {
        if let Some(status) = self.child.try_wait().expect("its status") {
            panic!("{} ended instead of serving: {status}", self.place.name);
        }
        let log = self.log();
        let log = log.get(logged..).unwrap_or_default();
        let may_sync = self.place.has_seeds() || self.place.join.is_some();
        let Surroundings { ready_in_log, stays_behind, .. } = self.place.surroundings;
        if ready_in_log || stays_behind || may_sync {
            let catches_up = log.contains("catching up") && !stays_behind;
            let awaited = if catches_up { "ready http=" } else { "listening http=" };
            let found = log.split_once(awaited);
            if let Some((rest, _)) = found.and_then(|(_, rest)| rest.split_once('\n')) {
                return Ok(format!("http={rest}"));
            }
        }
        let text = fs::read_to_string(out).unwrap_or_default();
        let line = text.strip_suffix('\n').ok_or("no line on its output yet")?;
        assert!(!line.contains('\n'), "more than one line: {text:?}");
        Ok(line.strip_prefix("ready ").unwrap_or_else(|| panic!("not ready: {line:?}")).to_owned())
    }

    fn take(&mut self, line: &str) {
        let field = |name: &str| {
            let found = line.split(' ').filter_map(|pair| pair.split_once('='));
            found.filter(|(key, _)| *key == name).map(|(_, value)| value.to_owned()).next()
        };
        let address = |name: &str| field(name).map(|text| text.parse().expect("an address"));
        self.http = address("http").expect("an HTTP address");
        (self.gossip, self.peer) = (address("gossip"), address("peer"));
        self.id = field("node").expect("an id");
        self.client = self.new_client();
    }

    /// Creates a client with the current CA bundle and token.
    pub fn new_client(&self) -> Client {
        let client = match &self.place.trusted {
            Some(ca) => Client::secure(self.http, &fs::read_to_string(ca).expect("an authority")),
            None => Client::new(self.http),
        };
        match &self.place.token {
            Some(token) => client.with_token(token),
            None => client,
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn url(&self) -> &str {
        self.client.url()
    }

    /// Sends a signal by name, such as `TERM`.
    pub fn signal(&self, name: &str) {
        let line = format!("kill -{name} {}", self.pid());
        let status = Command::new("sh").args(["-c", &line]).status().expect("a shell");
        assert!(status.success(), "{line}");
    }

    /// Freezes the process. On a busy machine, its threads can run on for a while after the signal,
    /// so this waits until all of them have stopped.
    pub fn pause(&self) {
        self.signal("STOP");
        let is_stopped = |thread: fs::DirEntry| {
            let status = fs::read_to_string(thread.path().join("status"));
            status.ok().is_none_or(|it| it.contains("(stopped)"))
        };
        let threads = || fs::read_dir(format!("/proc/{}/task", self.pid())).expect("its threads");
        let began = Instant::now();
        while !threads().flatten().all(is_stopped) {
            assert!(began.elapsed() < SOON, "{} does not stop", self.place.name);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Sends SIGKILL and waits for the process to exit. Its files are kept.
    pub fn kill(&mut self) {
        self.child.kill().expect("it is killed");
        self.child.wait().expect("it ends");
    }

    pub fn runs(&mut self) -> bool {
        self.child.try_wait().expect("its status").is_none()
    }

    /// Waits for the process to exit and returns its status.
    pub async fn ended(&mut self, within: Duration) -> i32 {
        let what = format!("{} ends", self.place.name);
        let status = eventually(within, &what, async || {
            self.child.try_wait().expect("its status").ok_or("it runs".to_owned())
        });
        let status = status.await;
        status.code().unwrap_or_else(|| panic!("{}: {status}", self.place.name))
    }

    /// Sends SIGTERM and asserts that the node exits with status 0.
    pub async fn stop(&mut self) {
        self.signal("TERM");
        assert_eq!(self.ended(SOON).await, 0, "an orderly stop");
    }

    /// Restarts a stopped node with the same gossip and peer addresses. The HTTP port changes,
    /// because a client may have taken the old one.
    pub async fn restart(mut self) -> Self {
        assert!(self.child.try_wait().expect("its status").is_some(), "it still runs");
        self.check_log();
        for (part, address) in [("gossip", self.gossip), ("peer", self.peer)] {
            if let Some(address) = address.filter(|_| !self.place.advertises(part)) {
                self.place.set(&format!("{part}.listen"), address.to_string());
                await_free_udp_port(address).await;
            }
        }
        let place = self.place.clone();
        drop(self);
        place.start().await
    }

    /// Kills the node and starts it again.
    pub async fn kill_and_restart(mut self) -> Self {
        self.kill();
        self.restart().await
    }

    /// Returns the log, including earlier runs.
    pub fn log(&self) -> String {
        fs::read_to_string(self.place.log_file()).unwrap_or_default()
    }

    /// Waits until a line of the log contains all of `words`.
    pub async fn logs(&self, words: &[&str]) {
        eventually(SOON, &format!("{} logs {words:?}", self.place.name), async || {
            let log = self.log();
            let found = log.lines().any(|line| words.iter().all(|word| line.contains(word)));
            ensure(found, || "no such line".to_owned())
        })
        .await;
    }

    /// The peak memory of the process, in bytes.
    pub fn memory_peak(&self) -> u64 {
        memory_bytes(self.pid(), "VmHWM:")
    }

    /// Returns the growth in peak memory, in bytes. Kernel accounting is approximate, so a later
    /// peak can be slightly lower.
    pub fn memory_peak_above(&self, earlier: u64) -> u64 {
        self.memory_peak().saturating_sub(earlier)
    }

    /// The current memory of the process, in bytes.
    pub fn memory_now(&self) -> u64 {
        memory_bytes(self.pid(), "VmRSS:")
    }

    /// Counts the open files whose path satisfies `counts`.
    pub fn open_files(&self, counts: impl Fn(&str) -> bool) -> usize {
        let files = fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("its files");
        let paths = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
        paths.filter(|path| path.to_str().is_some_and(&counts)).count()
    }

    fn check_log(&self) {
        let log = self.log();
        for line in log.lines() {
            let borne = self.place.bears.iter().any(|words| line.contains(words));
            assert!(
                borne || (!line.contains(" ERROR ") && !line.contains("panicked")),
                "in the log of {}: {line}",
                self.id
            );
        }
    }

    /// The state of the node `other` as this node sees it.
    pub async fn member(&self, other: &str) -> Option<Value> {
        let cluster = self.client.cluster().await;
        let members = cluster["members"].as_array().expect("members");
        members.iter().find(|member| member["id"] == other).cloned()
    }

    /// Waits until this node sees the node with the id `other` in `state`.
    pub async fn shows(&self, other: &str, state: &str) {
        self.shows_within(SOON, other, state).await;
    }

    pub async fn shows_within(&self, within: Duration, other: &str, state: &str) {
        eventually(within, &format!("{} shows {other} {state}", self.place.name), async || {
            let shown = self.member(other).await.map(|member| member["state"].clone());
            ensure(shown.as_ref().is_some_and(|s| *s == state), || format!("{shown:?}"))
        })
        .await;
    }
}

/// Waits until nobody uses a UDP port. Another test may have been given it while its node was down.
async fn await_free_udp_port(address: SocketAddr) {
    let SocketAddr::V4(address) = address else { return };
    // Binding the port would be no test: a child that is being spawned could inherit the socket.
    let ips = [u32::from_ne_bytes(address.ip().octets()), 0];
    let rivals = ips.map(|ip| format!("{ip:08X}:{:04X}", address.port()));
    eventually(SOON, &format!("{address} is free"), async || {
        let sockets = fs::read_to_string("/proc/net/udp").unwrap_or_default();
        let mut bound = sockets.lines().filter_map(|line| line.split_whitespace().nth(1));
        ensure(!bound.any(|it| rivals.iter().any(|rival| rival == it)), || {
            "it is in use".to_owned()
        })
    })
    .await;
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
            eprintln!("--- the log of {} ({}) ends so:", self.place.name, self.id);
            eprintln!("{}", tail.join("\n"));
        } else {
            self.check_log();
        }
    }
}

/// Reads the `writes` or the `refusals` in a stopped node's audit log.
pub fn audited(data_dir: &Path, name: &str) -> Vec<Value> {
    let files = fs::read_dir(data_dir.join("audit")).expect("there is a log");
    let mut files: Vec<_> = files.map(|file| file.expect("an entry").path()).collect();
    files.retain(|path| path.file_name().is_some_and(|n| n.to_string_lossy().starts_with(name)));
    files.sort();
    let texts = files.iter().map(|path| fs::read_to_string(path).expect("text"));
    let read = |line: &str| serde_json::from_str(line).expect("JSON");
    texts.flat_map(|text| text.lines().map(read).collect::<Vec<_>>()).collect()
}

/// Reads one of a process's sizes, such as `VmRSS:`.
pub fn memory_bytes(process: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("its status");
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("a field");
    let kib = line.trim().strip_suffix(" kB").expect("in kB").trim();
    kib.parse::<u64>().expect("a number") * 1024
}
