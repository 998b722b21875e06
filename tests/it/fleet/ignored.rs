//! Ignore files as people save them. What they name must never be sent.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::{Value, json};

use crate::support::command::{binary, clean, finish, on};
use crate::support::fleet::Source;
use crate::support::{Node, Testbed, skip};

const NFC: &str = "men\u{fc}";
const NFD: &str = "menu\u{308}";

/// Puts something unusable at a path.
type Spoil = fn(&str);

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

/// The files that an apply of `dir` would send. An import must find as many.
fn sent(node: &Node, dir: &str) -> Value {
    let options = ["--private", "--dry-run", "-o", "json"];
    let run = |words: &[&str]| on(node, &[words, &options].concat()).expect(0).json();
    let added = run(&["apply", dir, "app"])["added"].take();
    assert_eq!(run(&["import", dir])["would_import"], added.as_array().unwrap().len(), "{added}");
    added
}

fn git(dir: &str, words: &str) -> bool {
    let mut git = clean("git");
    git.args(["-c", "user.name=A", "-c", "user.email=a@example.com"]).args(words.split(' '));
    git.current_dir(dir).output().is_ok_and(|ended| ended.status.success())
}

#[tokio::test]
async fn every_encoding_and_line_end_is_obeyed() {
    let node = Testbed::alone().node("n1", &[]).await;
    for (bytes, file) in [
        (utf16("\u{feff}one\r\ntwo\r\n", u16::to_le_bytes), ".kvsignore"),
        (utf16("\u{feff}one\ntwo", u16::to_be_bytes), "sub/.gitignore"),
        (b"# secrets\rone\rtwo\r".to_vec(), "sub/.kvsignore"),
        (b"one\r\r\ntwo\r".to_vec(), ".ignore"),
        ("\u{feff}one\n\u{feff}two\n".into(), ".gitignore"),
    ] {
        let source = Source::new(&[("sub/kept", ""), ("sub/one", ""), ("sub/two", "")]);
        source.write(file, bytes);
        assert_eq!(sent(&node, &source.path("")), json!(["sub/kept"]), "{file}");
    }
}

#[tokio::test]
async fn an_ignore_file_that_cannot_be_used_stops_everything() {
    let node = Testbed::alone().node("n1", &[]).await;
    let spoilers: [(Spoil, &str); 8] = [
        (|at| fs::write(at, b"\xff\xfea\0\n\0secret\r\n").unwrap(), "another encoding"),
        (|at| fs::write(at, b"K\xf6ln\nsecret").unwrap(), "save it as UTF-8"),
        (|at| fs::write(at, utf16("secret", u16::to_le_bytes)).unwrap(), "save it as UTF-8"),
        (|at| fs::write(at, "secret\n".repeat(200_000)).unwrap(), "1 MiB"),
        (|at| fs::write(at, "[z-a]\nsecret").unwrap(), "[z-a]"),
        (|at| symlink("gone", at).unwrap(), "No such file"),
        (|at| fs::create_dir(at).unwrap(), "not a regular file"),
        (|at| assert!(clean("mkfifo").arg(at).status().unwrap().success()), "not a regular file"),
    ];
    for (spoil, why) in spoilers {
        for file in ["in/z/.kvsignore", "in/.gitignore", ".kvsignore", ".git/info/exclude"] {
            let source = Source::new(&[("in/a", ""), ("in/z/secret", ""), (".git/info/x", "")]);
            spoil(&source.path(file));
            let dir = source.path("in");
            on(&node, &["apply", &dir, "app"]).failed(2, &["nothing was applied", file, why]);
            on(&node, &["import", &dir]).failed(2, &["nothing was imported", file, why]);
        }
    }

    let source = Source::new(&[("a", ""), ("secret", ""), (".kvsignore", "secret")]);
    source.set_mode(".kvsignore", 0);
    let mut command = clean("setpriv");
    if fs::read(source.path(".kvsignore")).is_ok() {
        command.arg("--bounding-set=-dac_override,-dac_read_search");
    }
    command.arg(binary()).args(["--url", node.url(), "import", &source.path("")]);
    finish(command, b"").failed(2, &[".kvsignore", "Permission denied"]);
    assert_eq!(node.client.cluster().await["keys"], 0);
}

#[tokio::test]
async fn a_directory_from_a_mac_is_read_like_any_other() {
    let node = Testbed::alone().node("n1", &[]).await;
    for (on_disk, typed) in [(NFD, NFC), (NFC, NFD)] {
        let source = Source::new(&[("Icon\r", ""), ("._v.json", "\0\x05\x16\x07\0\x02")]);
        for name in ["X.key", "X/secret", "X/sub/X", "X/v.json"] {
            source.write(&name.replace('X', on_disk), "{}");
        }
        source.write(".kvsignore", "X.key\n/X/secret\nIcon[\r]\n".replace('X', typed));
        source.write(&format!("{on_disk}/.gitignore"), format!("sub/{typed}"));
        assert_eq!(sent(&node, &source.path("")), json!([format!("{on_disk}/v.json")]));
    }
}

#[tokio::test]
async fn a_pattern_that_matches_the_name_on_the_disk_is_obeyed_and_an_exception_has_any_form() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[(NFD, ""), ("kept", ""), (".kvsignore", "menu*")]);
    assert_eq!(sent(&node, &source.path("")), json!(["kept"]));
    source.write(".kvsignore", format!("*\n!{NFC}"));
    assert_eq!(sent(&node, &source.path("")), json!([NFD]));
}

#[tokio::test]
async fn the_ignore_files_of_git_keep_their_reach_and_order() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[("main/first", "")]);
    if !git(&source.path("main"), "init -q") {
        return skip("git is not installed");
    }
    for words in ["add .", "commit -m first", "worktree add ../second"] {
        assert!(git(&source.path("main"), words));
    }
    let names = ["a.log", "b.log", "c.log", "excluded", "global", ".ignore/x", "own/d.log"];
    for name in names {
        source.write(&format!("second/in/{name}"), "");
    }
    assert!(git(&source.path("second/in/own"), "init -q"));
    source.write("second/in/own/.git/info/exclude", "");
    source.write(".gitignore", b"outside the repository \xff");
    source.write("main/.git/info/exclude", utf16("\u{feff}/in/excluded", u16::to_le_bytes));
    source.write("second/.gitignore", "*.log\nin/");
    source.write("second/in/.gitignore", "!a.log\n!b.log");
    source.write("second/.kvsignore", "in/b.log");
    let dir = source.path("second/in");
    assert_eq!(sent(&node, &dir), json!(["a.log", "global", "own/d.log"]));

    source.write("home/.config/git/ignore", utf16("\u{feff}global", u16::to_le_bytes));
    let mut command = clean(binary());
    command.env("HOME", source.path("home")).args(["--url", node.url(), "import", &dir]);
    finish(command, b"").expect(0);
    assert_eq!(node.client.cluster().await["keys"], 2);
}

#[tokio::test]
async fn what_git_tracks_obeys_the_same_rules() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[(NFC, ""), ("build/secret", ""), ("sparse", "")]);
    if !git(&source.path(""), "init -q") {
        return skip("git is not installed");
    }
    for words in ["add .", "update-index --skip-worktree sparse"] {
        assert!(git(&source.path(""), words));
    }
    fs::remove_file(source.path("sparse")).unwrap();
    // Git on a Mac records the composed name.
    fs::rename(source.path(NFC), source.path(NFD)).unwrap();
    source.write(".gitignore", "*");
    source.write(".kvsignore", utf16("\u{feff}sparse", u16::to_le_bytes));
    source.write("build/.kvsignore", b"secret\n\xff");
    source.apply(&node, &[]).failed(2, &["build/.kvsignore", "UTF-8"]);
    source.write("build/.kvsignore", utf16("\u{feff}secret", u16::to_le_bytes));
    assert_eq!(source.apply(&node, &["-o", "json"]).expect(0).json()["added"], json!([NFD]));
    source.write(NFC, "secret");
    source.apply(&node, &[]).failed(2, &["different Unicode forms"]);
}
