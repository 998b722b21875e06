//! This build continues the directories that the followers of 0.5.0 have left.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::support::command::{kvs, on};
use crate::support::fleet::{Follower, Source, read_files};
use crate::support::{Node, SOON, Testbed, ensure, eventually};

/// The command of the recorded followers. With another one, they would reload their files.
const RELOAD: &str = "test ! -e bad || { test ! -e ../../../crash || kill -9 $PPID; false; }";

/// Returns the followers' directories, and a node with the applies that they have followed.
async fn unpack() -> (Source, Node) {
    let dirs = Source::new(&[]);
    let archive = "tests/fixtures/0.5.0/followers.tar.gz";
    let mut tar = Command::new("tar");
    tar.args(["-C", &dirs.path(""), "--no-same-owner", "-xzf", archive]);
    assert!(tar.status().unwrap().success());
    let place = Testbed::alone().place("n1", &[]);
    let data_dir = place.data_dir();
    kvs(["restore", &dirs.path("backup"), "--data-dir", data_dir.to_str().unwrap()]).expect(0);
    (dirs, place.start().await)
}

#[tokio::test]
async fn a_follower_keeps_the_files_of_0_5_0_until_the_next_apply() {
    // A version with an overlay has another hash than in 0.5.0, so it is installed once more.
    for (dir, overlay, name, version, conf) in
        [("plain", "", "common", 2, "edited"), ("overlay", "own", "own", 3, "second")]
    {
        let (dirs, node) = unpack().await;
        let current = Path::new(&dirs.path(dir)).join("current");
        let follow = |version: u8, files: &[(&str, &str)]| {
            let options = ["--once", "--overlay", overlay, "--reload", RELOAD];
            on(&node, &[&["follow", "app", &dirs.path(dir)], &options[..]].concat()).expect(0);
            let link = current.read_link().unwrap();
            let link = link.to_str().unwrap();
            assert!(link.starts_with(&format!(".versions/{version}-")), "{dir}: {link}");
            assert_eq!(read_files(&current), Some(Source::new(files).files()), "{dir}");
        };
        let note = || fs::read_to_string(dirs.path(&format!("{dir}/.versions/lock"))).unwrap();
        let recorded = note();
        // The last applies had `--restore`. Only the note says that they have been carried out.
        for conf in [conf, "edited"] {
            fs::write(current.join("conf"), "edited").unwrap();
            follow(version, &[("conf", conf), ("name", name), ("secret", "secret")]);
            assert!(note().starts_with(&recorded), "{}", note());
        }

        Source::new(&[("conf", "third"), ("name", "common")]).apply(&node, &[]).expect(0);
        follow(version + 1, &[("conf", "third"), ("name", name)]);
    }
}

#[tokio::test]
async fn a_follower_undoes_a_reload_that_has_killed_one_of_0_5_0() {
    let (dirs, node) = unpack().await;
    let dir = dirs.path("interrupted");
    let follower = Follower::of_prefix(&node, "broken", &dir, &["--reload", RELOAD]);
    follower.logs("the last reload did not finish").await;
    eventually(SOON, "it counts the earlier attempt", async || {
        let text = fs::read_to_string(format!("{dir}/.versions/attempt")).unwrap_or_default();
        let attempt: Value = serde_json::from_str(&text).unwrap_or_default();
        ensure(attempt["starts"] == 2, || text)
    })
    .await;
    follower.has(&Source::new(&[("conf", "good")]).files()).await;
}
