//! Garbage in a log can look like a record of any type. RocksDB's reader loops for ever on some.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::damage::{contents, database, fill, largest, manifest};
use crate::support::command::{binary, clean, finish};
use crate::support::node::copy_directory;
use crate::support::{Node, SOON, Testbed, scale};

const BLOCK_BYTES: usize = 32 << 10;
const GARBAGE: u8 = 0xaa;

/// Runs kvs, and kills it if it hangs. `SIGALRM` kills it at once, and `SIGTERM` is passed on.
fn limited(arguments: &[&str], path: &Path) -> Command {
    let mut command = clean("timeout");
    command.args(["--foreground", "--signal=KILL", &SOON.as_secs().to_string()]);
    command.arg(binary()).args(arguments).arg(path);
    command
}

fn signal(name: &str, pid: u32) {
    assert!(
        Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status().unwrap().success()
    );
}

/// Appends a torn record.
fn at_the_end(log: &mut Vec<u8>, record_type: u8) {
    log.extend([&[GARBAGE; 6][..], &[record_type], &[GARBAGE; 40]].concat());
}

/// Changes the checksum and the type of the record in the middle.
fn in_the_middle(log: &mut Vec<u8>, record_type: u8) {
    let mut headers = Vec::new();
    for (number, block) in log.chunks(BLOCK_BYTES).enumerate() {
        let mut at = 0;
        while let Some(&[_, _, _, _, low, high, _, ..]) = block.get(at..) {
            headers.push(number * BLOCK_BYTES + at);
            at += 7 + usize::from(u16::from_le_bytes([low, high]));
        }
    }
    let at = headers[headers.len() / 2];
    log.splice(at..at + 4, [GARBAGE; 4]);
    log[at + 6] = record_type;
}

/// What the commands make of a directory.
#[derive(Debug, PartialEq)]
struct Outcome {
    verify: i32,
    /// Its exit status and the number of values.
    export: (i32, usize),
    /// The number of values after a start, unless that was refused.
    served: Option<usize>,
    repaired: usize,
}

/// Runs each command on the directory that `prepare` leaves.
fn outcome(node: &Node, prepare: impl Fn()) -> Outcome {
    let data = node.place.data_dir();
    let run = |arguments: &[&str]| {
        let ended = finish(limited(arguments, &data), b"");
        assert!(ended.code <= 2, "{arguments:?} hangs or crashes: {}", ended.err);
        ended
    };
    let export = || {
        let ended = run(&["export", "--from"]);
        (ended.code, ended.text().matches("\"key\"").count())
    };
    prepare();
    let before = contents(&data);
    let (verify, exported) = (run(&["verify", "--data-dir"]).code, export());
    assert!(contents(&data) == before, "reading has modified the directory");

    let mut serve = limited(&["serve", "--config"], &node.place.config_file());
    let mut serve = serve.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let is_ready = BufReader::new(serve.stdout.as_mut().unwrap()).lines().next().is_some();
    if is_ready {
        signal("TERM", serve.id());
    }
    assert_eq!(serve.wait().unwrap().code(), Some(if is_ready { 0 } else { 2 }), "the start hangs");
    let served = is_ready.then(|| export().1);

    prepare();
    run(&["repair", "--data-dir"]).expect(0);
    Outcome { verify, export: exported, served, repaired: export().1 }
}

#[tokio::test]
#[ignore = "slow"]
async fn no_record_type_is_worse_than_other_garbage() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    for round in 0..8 {
        fill(&node, &format!("v/{round}"), 1, 10_000).await;
    }
    // Bytes that only look like headers must be left alone.
    node.client.put("/kv/fives", vec![5; BLOCK_BYTES]).await.expect(201);
    node.kill();
    let (data, sound) = (node.place.data_dir(), node.place.dir.join("sound"));
    copy_directory(&data, &sound);
    let (log, manifest) = (largest(&node, ".log"), manifest(&node));
    let cases = [
        (&log, true, vec![5, 131]),
        (&log, false, vec![6, 11]),
        (&manifest, true, vec![7]),
        (&manifest, false, vec![8]),
    ];
    for (file, is_torn, sample) in cases {
        let with = |record_type| {
            outcome(&node, || {
                fs::remove_dir_all(&data).unwrap();
                copy_directory(&sound, &data);
                let mut bytes = fs::read(file).unwrap();
                let damage = if is_torn { at_the_end } else { in_the_middle };
                damage(&mut bytes, record_type);
                fs::write(file, bytes).unwrap();
            })
        };
        let usual = with(GARBAGE);
        println!("{}, torn: {is_torn}: {usual:?}", file.file_name().unwrap().display());
        if is_torn {
            assert_eq!(usual, Outcome { verify: 0, export: (0, 9), served: Some(9), repaired: 9 });
        } else {
            assert_eq!(usual.verify, 1, "the damage goes unnoticed");
        }
        // Only the long run has time for many types.
        for record_type in if scale() == 1 { sample } else { crate::support::sample(0..=u8::MAX) } {
            assert_eq!(with(record_type), usual, "type {record_type}");
        }
    }
}

#[tokio::test]
async fn a_start_that_drops_the_damaged_end_of_the_log_says_how_much() {
    let node = Testbed::alone().node("n1", &[]).await;
    node.client.put("/kv/kept", "1").await.expect(201);
    // A crash between two commits leaves nothing to drop.
    let mut node = node.kill_and_restart().await;
    // In the first case the checksum is wrong, and in the second the record seems to be cut off.
    for (round, damaged_byte) in [20, 5].into_iter().enumerate() {
        node.client.put("/kv/kept", "1").await.expect(200);
        // A power cut can take the watermark back, because it is not synced.
        node.pause();
        let (log, witness) = (largest(&node, ".log"), largest(&node, ".witness"));
        let (intact, watermark) = (fs::read(&log).unwrap().len(), fs::read(&witness).unwrap());
        node.resume();
        node.client.put("/kv/lost", "1").await.expect(201);
        node.kill();
        let mut bytes = fs::read(&log).unwrap();
        bytes[intact + damaged_byte] ^= 0x40;
        fs::write(&log, &bytes).unwrap();
        fs::write(&witness, watermark).unwrap();
        node = node.restart().await;
        node.client.get("/kv/lost").await.expect(404);
        node.logs(&[
            "WARN",
            "end of the write-ahead log",
            &format!("bytes={}", bytes.len() - intact),
        ])
        .await;
        assert_eq!(node.log().matches("end of the write-ahead log").count(), round + 1);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_open_that_takes_long_says_so() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    node.stop().await;
    // Opening a pipe blocks, as a disk does that has stopped responding.
    let pipe = database(&node).join("999999.log");
    assert!(Command::new("mkfifo").arg(pipe).status().unwrap().success());
    let mut serve = limited(&["serve", "--config"], &node.place.config_file());
    let mut serve = serve.stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(serve.stderr.as_mut().unwrap()).lines();
    let says_so = log.any(|line| line.unwrap().contains("still opening the database"));
    signal("ALRM", serve.id());
    serve.wait().unwrap();
    assert!(says_so);
}
