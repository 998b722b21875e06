//! A node creates files that only its owner can access, and warns about looser permissions.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::support::Testbed;
use crate::support::command::{binary, clean, finish, in_terminal, kvs, mode};
use crate::support::node::Surroundings;

/// Lists `path` recursively with file modes. A running node may delete a file meanwhile.
fn modes(path: &Path) -> Vec<(PathBuf, u32)> {
    assert!(path.exists(), "{} is missing", path.display());
    let with_mode = |entry: walkdir::DirEntry| {
        let mode = fs::symlink_metadata(entry.path()).ok()?.permissions().mode();
        Some((entry.into_path(), mode & 0o777))
    };
    walkdir::WalkDir::new(path).into_iter().flatten().filter_map(with_mode).collect()
}

/// Checks that no other user can access anything under `path`.
fn are_private(path: &Path) {
    for (path, mode) in modes(path) {
        let expected = if path.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode & !expected, 0, "{}: {mode:o}", path.display());
    }
}

/// Runs `kvs` with a permissive umask.
fn openly(arguments: &[&str]) -> String {
    let mut command = clean("sh");
    command.args(["-c", "umask 022; exec \"$@\"", "sh"]).arg(binary()).args(arguments);
    finish(command, b"").expect(0).text()
}

#[tokio::test]
#[ignore = "slow"]
async fn commands_keep_what_they_write_from_other_users_but_not_what_a_locked_command_writes() {
    let backups = tempfile::tempdir().expect("a directory");
    let dir = backups.path().to_str().expect("text");
    let mut node = Testbed::alone().set("backup.dir", dir).node("n1", &[]).await;
    node.client.put("/kv/a", "secret").await.expect(201);
    kvs(["--url", node.url(), "backup", "one"]).expect(0);
    let (backup, restored) = (format!("{dir}/one"), backups.path().join("restored"));
    openly(&["restore", &backup, "--data-dir", restored.to_str().expect("text")]);
    are_private(&restored);
    let edit = in_terminal(node.url(), "umask 022; EDITOR='stat -c %a' $KVS edit a");
    let shown = finish(edit, b"").expect(0).text();
    assert!(shown.starts_with("600\r\n"), "{shown}");
    let shown =
        openly(&["--url", node.url(), "lock", "l", "--ttl", "5m", "--", "sh", "-c", "umask"]);
    assert_eq!(shown, "0022\n");
    node.stop().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_keeps_what_it_writes_from_other_users() {
    let site = Testbed::clustered();
    let mut place = site.place("n1", &[]);
    place.surround(Surroundings::shell("umask 000; exec \"$@\""));
    let node = place.start().await;
    node.client.put("/kv/small", "secret").await.expect(201);
    for number in 0..3 {
        node.client.put(&format!("/kv/{number}"), vec![number; 9 << 20]).await.expect(201);
    }
    // A restart makes the database create new files.
    let mut node = node.kill_and_restart().await;
    let dir = node.place.data_dir();
    assert!(modes(&dir).iter().any(|(path, _)| path.extension().is_some_and(|end| end == "blob")));
    are_private(&dir);
    assert!(!node.log().contains("other users"), "{}", node.log());
    node.stop().await;
    for path in [dir.clone(), site.file("secret").into()] {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(&path, Permissions::from_mode(mode)).expect("it is ours");
    }
    let node = node.restart().await;
    for (path, what) in [(dir.to_str().expect("text"), "data"), (&*site.file("secret"), "secret")] {
        node.logs(&["WARN", path, what, "chmod -R go= "]).await;
    }
}

#[tokio::test]
async fn a_file_that_the_shell_opens_for_a_secret_becomes_private() {
    let node = Testbed::clustered().node("n1", &[]).await;
    node.client.put("/kv/a", "secret").await.expect(201);
    for (line, expected) in [
        ("site add shop --read a", 0o600),
        ("site rekey shop", 0o600),
        ("token key --file ops.key", 0o644),
        ("token new --key ops.key --scope admin --expires 1h", 0o600),
        ("export", 0o600),
        ("status", 0o644),
    ] {
        let mut shell = clean("sh");
        shell.args(["-c", &format!("umask 022; rm -f printed; \"$0\" {line} >printed")]);
        shell.arg(binary()).env("KVS_URL", node.url()).current_dir(&node.place.dir);
        finish(shell, b"").expect(0);
        assert_eq!(mode(&node.place.dir.join("printed")), expected, "{line}");
    }
}
