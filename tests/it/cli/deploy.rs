//! The parts of a deployment that need no host. `tests/e2e/deploy` has the rest.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};

use crate::support::command::{binary, clean, finish, on};
use crate::support::{SOON, Testbed, ensure, eventually};

#[test]
#[ignore = "slow"]
fn the_script_refuses_a_bad_inventory_before_it_contacts_a_host() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.conf");
    symlink(binary(), dir.path().join("kvs")).unwrap();
    fs::write(dir.path().join("old"), "#!/bin/sh\necho kvs 0.5.0").unwrap();
    fs::set_permissions(dir.path().join("old"), Permissions::from_mode(0o755)).unwrap();
    for (last_line, words) in [
        ("set sync.interval 10x", "`10x` is not a duration"),
        ("set sync.interval 1ms", "out of range"),
        ("set sync.intervall 1s", "unknown key"),
        ("set sync.interval", "cluster.conf:3: expected"),
        ("set backup.dir /var/lib/kvs-backups", "must be /var/lib/kvs/backups"),
        ("set node.data_dir /srv", "manages node.data_dir"),
        ("set http.listen 0.0.0.0:80", "use 0.0.0.0:8080"),
        ("node a 127.0.0.2", "the node a is listed twice"),
        ("node b 0::1", "the address ::1 is listed twice"),
        ("node b 127.0.0.2 ::1", "the host ::1 is listed twice"),
        ("node b 127.0.0.2:22", "cluster.conf:3"),
        ("node b 127.0.0.2 host more", "expected `node NAME"),
        ("nat b 10.0.0.2", "list the node b before"),
        ("balancer a", "could pose as a"),
        ("site b 127.0.0.2", "kvs site add b"),
        ("program old riscv64", "is older than 0.6.0"),
    ] {
        fs::write(&file, format!("program kvs\r\nnode a ::1\n{last_line}")).unwrap();
        let mut script = clean("deploy/cluster.sh");
        script.arg("--inventory").arg(&file).args(["--dry-run", "up"]);
        finish(script, b"").failed(2, &[words]);
    }
}

#[test]
#[ignore = "slow"]
fn the_sample_inventory_finds_the_guides_build_and_options_work_in_any_position() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.conf");
    fs::copy("deploy/cluster.conf", &file).unwrap();
    fs::create_dir_all(dir.path().join("target/release")).unwrap();
    symlink(binary(), dir.path().join("target/release/kvs")).unwrap();
    // Without keys, this command contacts no host.
    let mut script = clean("deploy/cluster.sh");
    script.args(["remove", "--stolen", "edge-1", "--inventory"]).arg(&file);
    finish(script, b"").failed(1, &["has no keys"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn waiting_names_the_member_that_is_missing() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    let [n1, _, n3] = &mut cluster.nodes[..] else { panic!("three nodes") };
    let wait = |words: &[&str]| on(n1, &[&["cluster", "wait"], words].concat());
    wait(&["n1", "n2", "n3"]).expect(0);
    wait(&["n2", "n4", "--timeout=1ms"]).failed(1, &["n1 cannot sync with n4", "UDP"]);
    n1.init_quorum().await;
    wait(&["--restartable"]).expect(0);
    n3.stop().await;
    n1.shows(&n3.id, "stopped").await;
    wait(&["n2"]).expect(0);
    wait(&["n3", "--timeout=1ms"]).failed(1, &["n1 cannot sync with n3"]);
    eventually(SOON, "the majority depends on n1", async || {
        let ended = wait(&["--restartable", "--timeout=1ms"]);
        ensure(ended.code == 1 && ended.err.contains("no majority"), || ended.err)
    })
    .await;
}
