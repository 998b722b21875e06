//! Gives each node its own network namespace on a shared bridge, with nftables for packet loss.
//!
//! The test runs as root in new network, mount and PID namespaces, which `unshare` can create
//! without privileges. That isolates it from other tests, and the kernel kills all of its processes
//! when it exits.

use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::process::{Child, Command, ExitStatus, Stdio};

use super::wait::{SOON, ensure, eventually};

/// Set when the test binary is running inside the namespaces.
const INSIDE: &str = "KVS_TEST_INSIDE";
/// Probes for the required features. The shell reports the first one that fails.
const NEEDED: &str = "set -e; ip link add hub type bridge; unshare --net true; \
    nsenter -t $$ -n true; mount -t tmpfs none /mnt; \
    echo 'table inet t { chain c { numgen random mod 10 < 1 drop; }; }' | nft -f -";

/// Whether this process runs inside namespaces that [`rerun`] made.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Builds a command that runs `program` in new namespaces.
fn unshared(program: &str) -> Command {
    let mut command = Command::new("unshare");
    if run(Command::new("id").arg("-u"), "").is_ok_and(|id| id.trim() != "0") {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.arg(program);
    command
}

/// Returns the reason why namespaces are unavailable, if they are.
pub fn missing() -> Option<String> {
    run(unshared("sh").args(["-c", NEEDED]), "").err()
}

/// Reruns the test `name` inside namespaces and returns its exit status and output.
pub fn rerun(name: &str) -> (ExitStatus, String) {
    let binary = std::env::current_exe().expect("the path of this binary");
    let mut command = unshared(binary.to_str().expect("a path of text"));
    command
        .args(["--exact", name, "--include-ignored", "--nocapture", "--test-threads=1"])
        .env(INSIDE, "1");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("unshare starts");
    // Keep stdin open, because the child exits when it closes. See `end_with_the_outside`.
    let _alive = child.stdin.take();
    let (out, err) = (child.stdout.take(), child.stderr.take());
    let told = std::thread::scope(|scope| {
        let err = scope.spawn(|| read_all(err));
        let out = read_all(out);
        out + &err.join().unwrap_or_default()
    });
    (child.wait().expect("it ends"), told)
}

fn read_all(from: Option<impl Read>) -> String {
    let mut bytes = Vec::new();
    // Even incomplete output helps.
    let _ = from.map(|mut from| from.read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Exits when the parent test process does, which tears down the namespaces.
pub fn end_with_the_outside() {
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(1);
    });
}

/// Runs a command with `input`. On failure, returns its output as the error.
pub fn run(command: &mut Command, input: &str) -> Result<String, String> {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().map_err(|e| format!("{:?}: {e}", piped.get_program()))?;
    let mut stdin = child.stdin.take();
    // The command may exit without reading its input.
    let _ = stdin.as_mut().map(|stdin| stdin.write_all(input.as_bytes()));
    drop(stdin);
    let ended = child.wait_with_output().map_err(|e| e.to_string())?;
    if ended.status.success() {
        return Ok(String::from_utf8_lossy(&ended.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
    Err(format!("{:?} ({}): {said}", command.get_program(), ended.status))
}

/// Runs a shell command and panics if it fails.
#[track_caller]
pub fn must(line: &str) {
    run(Command::new("sh").args(["-e", "-c", line]), "").unwrap_or_else(|e| panic!("{line}: {e}"));
}

/// One network namespace per node.
pub struct Networks {
    /// Processes that keep the namespaces alive.
    keepers: Vec<Child>,
}

impl Networks {
    /// Creates a namespace for each of `addresses`, and assigns `own` and `faces` to the bridge.
    /// All addresses must be in the same /24.
    pub async fn new(own: Ipv4Addr, addresses: &[Ipv4Addr], faces: &[Ipv4Addr]) -> Self {
        must("ip link set lo up; ip link add hub type bridge; ip link set hub up");
        must(&format!("ip addr add {own}/24 dev hub"));
        for face in faces {
            must(&format!("ip addr add {face}/24 dev hub"));
        }
        let mut networks = Self { keepers: Vec::new() };
        for (number, address) in addresses.iter().enumerate() {
            let keeper = Command::new("unshare").args(["--net", "sleep", "infinity"]).spawn();
            let pid = keeper.as_ref().map(Child::id).expect("unshare starts");
            networks.keepers.extend(keeper);
            eventually(SOON, "a network namespace is made", async || {
                let of = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
                ensure(of(&pid.to_string()) != of("self"), || "it is still this one".to_owned())
            })
            .await;
            must(&format!(
                "ip link add port{number} type veth peer name eth0 netns {pid}; \
                 ip link set port{number} master hub up; \
                 nsenter -t {pid} -n ip link set lo up; \
                 nsenter -t {pid} -n ip addr add {address}/24 dev eth0; \
                 nsenter -t {pid} -n ip link set eth0 up"
            ));
        }
        networks
    }

    /// The command prefix that executes a command in network `at`.
    pub fn enter(&self, at: usize) -> Vec<String> {
        let pid = self.keepers[at].id().to_string();
        ["nsenter", "-t", &pid, "-n"].map(str::to_owned).to_vec()
    }

    /// Drops the given fraction of packets from each source address as they enter network `at`.
    pub fn lose(&self, at: usize, losses: &[(Ipv4Addr, f64)]) {
        let rule = |(from, part): &(Ipv4Addr, f64)| match part {
            0.0 => String::new(),
            1.0 => format!("ip saddr {from} drop;\n"),
            part => {
                format!("ip saddr {from} numgen random mod 1000 < {:.0} drop;\n", part * 1000.0)
            }
        };
        let rules: String = losses.iter().map(rule).collect();
        // Replace the table atomically. Declare it first so that the delete cannot fail.
        let script = format!(
            "table inet links\ndelete table inet links\ntable inet links {{ chain arriving {{\n\
             type filter hook input priority 0; policy accept;\n{rules}}}\n}}\n"
        );
        let enter = self.enter(at);
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).args(["nft", "-f", "-"]);
        run(&mut command, &script).unwrap_or_else(|e| panic!("nft: {e}: {script}"));
    }
}

impl Drop for Networks {
    fn drop(&mut self) {
        for keeper in &mut self.keepers {
            // The process may have exited already.
            let _ = keeper.kill();
            let _ = keeper.wait();
        }
    }
}
