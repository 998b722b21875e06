//! The guides' tests cut real nodes apart. This covers what they do not.

use std::process::Command;

#[test]
fn the_relay_ends_once_its_cluster_is_deleted_and_says_who_starts_it() {
    let run = |words: &[&str]| Command::new(env!("CARGO_BIN_EXE_kvs-relay")).args(words).output();
    assert!(run(&["1024", "0", "/deleted/cut"]).unwrap().status.success());
    let by_hand = run(&[]).unwrap();
    assert_eq!(by_hand.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&by_hand.stderr).contains("deploy/local.sh"));
}
