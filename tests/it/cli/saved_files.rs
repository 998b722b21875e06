//! Input as people save and type it gives the same result as clean input.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::json;

use crate::support::command::{binary, clean, finish, in_terminal, kvs, on, on_with};
use crate::support::{Testbed, site};

const ENCODINGS: [fn(&str) -> Vec<u8>; 3] = [marked, utf16, utf16_big_endian];
const COMMENTED: &str = r#"{"//": "one", "//": "two", "n": 1}"#;

fn marked(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").into()
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn utf16_big_endian(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect()
}

/// Writes a file, and returns its path.
fn save(dir: &Path, name: &str, bytes: impl AsRef<[u8]>) -> String {
    fs::write(dir.join(name), bytes).unwrap();
    dir.join(name).display().to_string()
}

fn save_again(file: impl AsRef<Path>, change: impl Fn(&str) -> Vec<u8>) {
    fs::write(&file, change(&fs::read_to_string(&file).unwrap())).unwrap();
}

#[tokio::test]
async fn json_is_stored_as_it_was_checked_and_other_values_keep_their_bytes() {
    let node = Testbed::alone().node("n1", &[]).await;
    let get = |key: &str| on(&node, &["get", key]).expect(0).out;
    let text = "{\"town\": \"Köln\"}\r\n";
    for encode in ENCODINGS {
        let dir = tempfile::tempdir().unwrap();
        let [json, other] = ["a.json", "b.txt"].map(|name| save(dir.path(), name, encode(text)));
        let [json, other] = [json, other].map(|path| format!("@{path}"));
        on(&node, &["put", "put", &json]).expect(0);
        on(&node, &["cas", "put", &json, "--expect-value", text]).expect(0);
        on_with(&node, &["put", "piped", "--json"], &encode(text)).expect(0);
        on(&node, &["put", "other", &other]).expect(0);
        on(&node, &["put", "chosen", &json, "--content-type", "application/json"]).expect(0);
        on(&node, &["import", dir.path().to_str().unwrap(), "--private"]).expect(0);
        for key in ["put", "piped", "a.json"] {
            assert_eq!(get(key), text.as_bytes(), "{key}");
        }
        for key in ["other", "chosen", "b.txt"] {
            assert_eq!(get(key), encode(text), "{key}");
        }

        on_with(&node, &["patch", "put"], &encode(r#"{"town":"Zürich"}"#)).expect(0);
        assert_eq!(get("put"), "{\"town\": \"Zürich\"}\r\n".as_bytes());
        let txn = encode(r#"{"success":[{"put":{"key":"k","text":"Genève"}}]}"#);
        on_with(&node, &["txn", "-"], &txn).expect(0);
        assert_eq!(get("k"), "Genève".as_bytes());
        on_with(&node, &["import", "-"], &encode("{\"key\":\"k\",\"text\":\"ö\"}\r\n")).expect(0);
        assert_eq!(get("k"), "ö".as_bytes());

        on(&node, &["put", "edited", "1", "--json"]).expect(0);
        let mut edit = in_terminal(node.url(), "$KVS edit edited");
        edit.env("EDITOR", format!("cp {}", save(dir.path(), "saved", encode("2\r\n"))));
        finish(edit, b"").expect(0);
        assert_eq!(get("edited"), b"2");
    }

    let joined = marked("{\"key\":\"k\",\"data\":1}\n").repeat(2);
    on_with(&node, &["import", "-"], &joined).expect(0);
    node.client.post("/txn", marked("{}")).await.expect(200);
    let refused = node.client.post("/txn", utf16("{}")).await.refused(400, "bad_json");
    assert!(refused.text().contains("must be UTF-8"), "{}", refused.text());
    node.client.put_json("/kv/k", marked("{}")).await;
    assert_eq!(get("k"), marked("{}"));
}

#[tokio::test]
async fn a_file_in_another_encoding_is_refused_by_name() {
    let node = Testbed::alone().node("n1", &[]).await;
    let dir = tempfile::tempdir().unwrap();
    for bytes in [&b"{\"key\":\"k\",\"text\":\"K\xf6ln\"}"[..], b"{\0}\0"] {
        let file = &save(dir.path(), "saved.json", bytes);
        let (value, words) = (&format!("@{file}"), [file, "save it as UTF-8"]);
        for command in [
            &["put", "k", value][..],
            &["patch", "k", value],
            &["txn", file],
            &["import", file],
            &["site", "admit", "--from", file],
        ] {
            on(&node, command).failed(2, &words);
        }
        for command in [
            &["config", "show", file][..],
            &["serve", "--join", file],
            &["cert", "show", file],
            &["token", "new", "--key", file, "--scope", "admin", "--expires", "1h"],
        ] {
            kvs(command).failed(2, &words);
        }
    }
    let pasted = save(dir.path(), "kvs.toml", "[sync]\ninterval =\u{a0}1");
    kvs(["config", "show", &pasted]).failed(2, &["line 2", "no-break spaces"]);
    let commented = format!("@{}", save(dir.path(), "a.json", "// limits\n{}"));
    on(&node, &["put", "k", &commented]).failed(2, &["line 1", "no comments"]);
}

#[tokio::test]
async fn a_member_and_a_site_start_from_files_that_were_saved_on_windows() {
    let testbed = Testbed::clustered().guarded();
    let place = testbed.place("n1", &[]);
    let windows = |text: &str| utf16(&text.replace('\n', "\r\n"));
    let home = testbed.file("");
    for entry in walkdir::WalkDir::new(&home).into_iter().flatten() {
        if entry.path().extension().is_some_and(|end| end == "pem" || end == "key") {
            save_again(entry.path(), windows);
        }
    }
    save_again_with_spaces(&testbed.file("n1.pem"));
    kvs(["cert", "node", "n2", "--dir", &home]).expect(0);
    place.write_config();
    let config = save(
        Path::new(&home),
        "saved.toml",
        windows(&fs::read_to_string(place.config_file()).unwrap()),
    );
    kvs(["config", "check", &config]).expect(0);
    place.start().await.serves().await;

    let member = Testbed::clustered().node("n1", &[]).await;
    let join = |name| site::add(&member, name, &["--read", "a"]) + "\n";
    let file = save(Path::new(&home), "shop.join", windows(&join("filed")));
    for (name, given) in [("filed", file), ("inline", format!("\u{feff}{}", join("inline")))] {
        site::place(name, &given).start().await.serves().await;
    }
}

/// A form in a browser turns line breaks into spaces.
fn save_again_with_spaces(file: &str) {
    let bytes = fs::read(file).unwrap();
    let text = kvs_core::model::text::decode(&bytes).unwrap();
    fs::write(file, text.replace("\r\n", " ")).unwrap();
}

#[test]
#[ignore = "slow"]
fn the_script_reads_an_inventory_in_any_encoding() {
    let dir = tempfile::tempdir().unwrap();
    symlink(binary(), dir.path().join("küs")).unwrap();
    for encode in ENCODINGS {
        for (text, words) in [
            ("program absent\r\n", "absent is not executable"),
            ("# old\rprogram\u{a0}absent\r", "absent is not executable"),
            ("program ~/küs\r\nnode a ::1\rnode a ::2\r\n", ":3: the node a is listed twice"),
        ] {
            let file = save(dir.path(), "cluster.conf", encode(text));
            let mut script = clean("deploy/cluster.sh");
            script.env("HOME", dir.path()).args(["--inventory", &file, "--dry-run", "up"]);
            finish(script, b"").failed(2, &[words]);
        }
    }
}

#[tokio::test]
async fn json_with_a_repeated_name_is_stored_and_listed_but_never_interpreted() {
    let node = Testbed::alone().node("n1", &[]).await;
    let dir = tempfile::tempdir().unwrap();
    let file = format!("@{}", save(dir.path(), "package.json", COMMENTED));
    let dir = dir.path().to_str().unwrap();
    on(&node, &["put", "app/a", &file]).expect(0);
    on(&node, &["import", dir, "--prefix", "app", "--private"]).expect(0);
    on(&node, &["apply", dir, "files", "--private"]).expect(0);
    let listed = node.client.get("/scan/app?format=values").await.text();
    assert_eq!(listed, format!("[{COMMENTED},{COMMENTED}]"));
    node.client.put("/kv/marked/a", "\u{feff}[1]").await.expect(201);
    assert_eq!(node.client.get("/scan/marked?format=values").await.text(), "[[1]]");

    let why = ["is valid JSON, but", "duplicate member `//`"];
    on(&node, &["patch", "app/a", r#"{"n":2}"#]).failed(1, &why);
    on(&node, &["patch", "other", COMMENTED]).failed(2, &why);
    let request = node.client.post("/txn", COMMENTED).await.refused(400, "bad_json").text();
    assert!(why.iter().all(|words| request.contains(words)), "{request}");
    let swap = json!({ "expected": { "data": { "//": "two", "n": 1 } }, "data": 1 });
    let compared = node.client.post_json("/cas/app/a", &swap).await.expect(412).text();
    assert!(compared.contains("duplicate member"), "{compared}");
}

#[tokio::test]
async fn durations_and_sizes_mean_the_same_everywhere() {
    let node = Testbed::clustered().set("sync.interval", "1m30s").node("n1", &[]).await;
    let put = node.client.put("/kv/k?ttl=1h30m&wait=1m30s", "v").await.json();
    let end = kvs_core::model::Timestamp::from_rfc3339(put["expires_at"].as_str().unwrap());
    let micros = end.unwrap().micros() - put["timestamp"].as_u64().unwrap();
    assert_eq!((micros + 30_000_000) / 60_000_000, 90);

    site::add(&node, "shop", &["--read", "a"]);
    let changed = node.client.put_json("/sites/shop", r#"{"quota_bytes":"64MiB"}"#).await;
    assert_eq!(changed.expect(200).json()["quota_bytes"], 64 << 20);

    let dir = tempfile::tempdir().unwrap();
    let file = save(
        dir.path(),
        "kvs.toml",
        "clustering_enabled = false\n[backup]\ndir = \"b\"\nevery = 3600",
    );
    kvs(["config", "show", &file]).expect(0);
}

#[tokio::test]
async fn a_tilde_is_the_home_directory_wherever_a_path_is_typed() {
    let node = Testbed::alone().node("n1", &[]).await;
    let [home, work] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let run = |arguments: &[&str]| {
        let mut command = clean(binary());
        command.env("HOME", home.path()).current_dir(&work).args(arguments);
        finish(command, b"")
    };
    run(&["cert", "ca", "--dir=~/keys"]).expect(0);
    run(&["cert", "node", "n1", "--dir=~/keys"]).expect(0);
    assert!(home.path().join("keys/n1.pem").exists());
    run(&["put", "k", "@~/keys/ca.pem", "--url", node.url()]).expect(0);
    let settings = "clustering_enabled = false\n[http.tls]\ncert = \"~/keys/n1.pem\"";
    save(home.path(), "kvs.toml", settings);
    run(&["config", "check", "~/kvs.toml", "--set", "http.tls.key=~/keys/n1-key.pem"]).expect(0);
    assert!(run(&["cert", "ca", "--dir=~bob/keys"]).expect(2).err.contains("full path"));
    assert_eq!(fs::read_dir(&work).unwrap().count(), 0);

    // What is really there wins, so that a node keeps a data directory of this name.
    fs::create_dir_all(work.path().join("~/old")).unwrap();
    run(&["cert", "ca", "--dir=~/old"]).expect(0);
    assert!(work.path().join("~/old/ca.pem").exists());
}
