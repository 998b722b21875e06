//! RocksDB-specific tests for space reclamation, file layout and reopening.

use std::ops::ControlFlow;
use std::time::Duration;

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::compact::BUFFERED_MARKERS_MAX;
use super::open::LOG_BYTES_MAX;
use super::{Arc, Changes, Engine, Family, Path, Rocks, RocksSettings, StorageError};
use crate::engine::ScanStep;
use kvs_runtime::blocking;

/// The total size of the write-ahead logs in `dir`.
fn log_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let logs = files.filter(|file| file.path().extension().is_some_and(|end| end == "log"));
    // RocksDB may delete a log at any time.
    logs.map(|file| file.metadata().map_or(0, |found| found.len())).sum()
}

/// A megabyte that does not compress.
fn noise() -> Vec<u8> {
    let mut bytes = vec![0; 1 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

/// Commits one record.
fn put(rocks: &Rocks, key: &[u8]) {
    let mut changes = Changes::default();
    changes.put(Family::Records, key, b"value");
    rocks.commit(&changes).unwrap();
}

#[test]
fn a_commit_writes_nothing_unless_its_expectations_hold() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    put(&rocks, b"a");
    for (value, holds) in [(None, false), (Some("other"), false), (Some("value"), true)] {
        let expected = vec![(Family::Records, b"a".into(), value.map(Into::into))];
        let mut changes = Changes { expected, ..Changes::default() };
        changes.put(Family::Meta, b"b", b"");
        assert_eq!(rocks.commit(&changes).is_ok(), holds);
        assert_eq!(rocks.get(Family::Meta, b"b").unwrap().is_some(), holds);
    }
}

#[test]
fn an_entry_that_is_not_in_memory_never_counts_as_absent() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    let mut changes = Changes::default();
    for family in [Family::Records, Family::Values] {
        changes.put(family, b"a", b"value");
    }
    rocks.commit(&changes).unwrap();
    let get = |family| blocking::attempt(|| rocks.get(family, b"a").ok().flatten());
    let scan = || {
        let mut count = 0;
        let mut visit = |_: &[u8], _: &[u8]| {
            count += 1;
            ControlFlow::Continue(())
        };
        blocking::attempt(|| drop(rocks.scan(Family::Records, b"", None, &mut visit)))
            .map(|()| count)
    };
    let found = Some(Some("value".into()));
    assert_eq!((get(Family::Records), get(Family::Values)), (found.clone(), found.clone()));
    rocks.flush().unwrap();
    assert_eq!((get(Family::Records), get(Family::Values), scan()), (None, None, None));
    for family in [Family::Records, Family::Values] {
        rocks.get(family, b"a").unwrap().unwrap();
    }
    assert_eq!((get(Family::Records), get(Family::Values), scan()), (found, None, Some(1)));

    // A worker thread cannot tell how long a run of deleted entries is.
    let mut deletes = Changes::default();
    (0..100).for_each(|number| deletes.delete(Family::Records, &[b'b', number]));
    rocks.commit(&deletes).unwrap();
    assert_eq!(scan(), None);
}

/// Mimics a key that is overwritten repeatedly while its history is trimmed.
#[test]
#[ignore = "slow"]
fn dropped_values_are_freed() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    let megabyte = noise();
    for number in 0..512_u32 {
        let mut changes = Changes::default();
        changes.put(Family::Values, &number.to_be_bytes(), &megabyte);
        if let Some(dropped) = number.checked_sub(8) {
            changes.delete(Family::Values, &dropped.to_be_bytes());
        }
        rocks.commit(&changes).unwrap();
    }
    // Only 8 MiB is live, and the garbage awaiting compaction must stay bounded.
    let files = std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
    let bytes: u64 = files.map(|file| file.metadata().map_or(0, |found| found.len())).sum();
    assert!(bytes < 256 << 20, "{bytes} bytes for 8 MiB, after 512 MiB were written");
}

#[test]
fn large_values_are_stored_in_compressed_blob_files() {
    let bytes_of = |body: &[u8]| {
        let dir = tempfile::tempdir().unwrap();
        let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
        let mut changes = Changes::default();
        for number in 0..16_u32 {
            changes.put(Family::Values, &number.to_be_bytes(), body);
        }
        rocks.commit(&changes).unwrap();
        // Reopening flushes the write-ahead log.
        rocks.reopen().unwrap();
        let files = std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
        let blobs = files.filter(|file| file.path().extension().is_some_and(|e| e == "blob"));
        blobs.map(|file| file.metadata().unwrap().len()).sum::<u64>()
    };
    let text = bytes_of(&b"all alike ".repeat(100_000));
    let noise = bytes_of(&noise());
    assert!((1..1 << 20).contains(&text), "{text} bytes for 16 MB of text");
    assert!((16 << 20..17 << 20).contains(&noise), "{noise} bytes for 16 MiB of noise");
}

/// Every log contains a write to `meta`, which is too small to ever trigger a flush by itself.
#[test]
#[ignore = "slow"]
fn write_ahead_logs_stay_bounded_together() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    let megabyte = noise();
    let mut largest = 0;
    for number in 0..224_u32 {
        let mut changes = Changes::default();
        let key = number.to_be_bytes();
        let family = if number % 2 == 0 { Family::Records } else { Family::Values };
        changes.put(family, &key, &megabyte);
        changes.put(Family::Meta, b"last", &key);
        rocks.commit(&changes).unwrap();
        largest = largest.max(log_bytes(dir.path()));
    }
    assert!(largest > LOG_BYTES_MAX / 2, "{largest} bytes: the logs never grew");
    assert!(largest < LOG_BYTES_MAX * 2, "{largest} bytes");
}

#[test]
fn reopening_waits_for_current_users() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Arc::new(Rocks::open(dir.path(), 1 << 20, true).unwrap());
    put(&rocks, b"before");
    let opened = rocks.database().unwrap();
    let reopening = std::thread::spawn({
        let rocks = Arc::clone(&rocks);
        move || rocks.reopen()
    });
    while rocks.get(Family::Records, b"before").is_ok() {
        std::thread::yield_now();
    }
    assert!(!reopening.is_finished(), "the guard must block the reopen");
    let refused = rocks.get(Family::Records, b"before");
    assert!(matches!(refused, Err(StorageError::Reopening)), "{refused:?}");
    drop(opened);
    reopening.join().unwrap().unwrap();
    assert!(rocks.get(Family::Records, b"before").unwrap().is_some());
    put(&rocks, b"after");
}

#[test]
fn a_family_is_cut_into_about_equal_parts() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    assert_eq!(rocks.cuts(Family::Records, 4), Vec::<Vec<u8>>::new(), "there is nothing to cut");
    let noise = noise();
    for group in 0..16 {
        let mut changes = Changes::default();
        for (n, value) in noise.chunks(4096).enumerate() {
            let key = format!("a beginning that all have/{group:02}{n:04}");
            changes.put(Family::Records, key.as_bytes(), value);
        }
        rocks.commit(&changes).unwrap();
    }
    // Size estimates only cover tables, so reopen to flush the log.
    rocks.reopen().unwrap();
    let cuts = rocks.cuts(Family::Records, 4);
    let ends = cuts.iter().map(|cut| Some(&**cut)).chain([None]);
    let starts = [&[][..]].into_iter().chain(cuts.iter().map(|cut| &**cut));
    let counts: Vec<_> = starts
        .zip(ends)
        .map(|(from, to)| {
            let mut count = 0;
            let mut visit = |_: &[u8], _: &[u8]| {
                count += 1;
                std::ops::ControlFlow::Continue(())
            };
            rocks.scan(Family::Records, from, to, &mut visit).unwrap();
            count
        })
        .collect();
    assert_eq!(counts.iter().sum::<u32>(), 16 * 256);
    assert!(
        counts.len() == 4 && counts.iter().all(|count| (512..=1536).contains(count)),
        "{counts:?}"
    );
}

#[test]
fn reopening_does_not_adopt_another_directory() {
    let home = tempfile::tempdir().unwrap();
    let [dir, other, aside] = ["db", "other", "aside"].map(|name| home.path().join(name));
    put(&Rocks::open(&other, 1 << 20, true).unwrap(), b"other");
    let rocks = Rocks::open(&dir, 1 << 20, true).unwrap();
    std::fs::rename(&dir, &aside).and_then(|()| std::fs::rename(&other, &dir)).unwrap();
    assert!(rocks.reopen().unwrap_err().to_string().contains("not the directory that was opened"));
    std::fs::rename(&dir, &other).and_then(|()| std::fs::rename(&aside, &dir)).unwrap();
    rocks.reopen().unwrap();
}

#[test]
fn a_commit_saves_what_the_log_has_lost() {
    fn truncate(log: &Path, percent: u64) {
        let file = std::fs::File::options().write(true).open(log).unwrap();
        file.set_len(file.metadata().unwrap().len() * percent / 100).unwrap();
    }
    let cases: [fn(&Path); 5] = [
        |log| truncate(log, 0),
        |log| truncate(log, 95),
        |log| std::fs::remove_file(log).unwrap(),
        |log| std::fs::rename(log, log.with_extension("1")).and(std::fs::write(log, "")).unwrap(),
        |log| {
            let copy = log.with_extension("copy");
            std::fs::copy(log, &copy).and(std::fs::rename(&copy, log)).unwrap();
        },
    ];
    for (case, interfere) in cases.into_iter().enumerate() {
        let [dir, crashed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let rocks = Rocks::open(dir.path(), 1 << 20, true).unwrap();
        put(&rocks, b"before");
        assert!(log_bytes(dir.path()) > 0, "a sound log is left alone");
        interfere(&super::dir::numbered(dir.path(), ".log").max().unwrap().1);
        put(&rocks, b"after");
        for file in std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
            // RocksDB may delete the old log at any time.
            let _ = std::fs::copy(file.path(), crashed.path().join(file.file_name()));
        }
        let reopened = Rocks::open(crashed.path(), 1 << 20, true).unwrap();
        for key in ["before", "after"] {
            assert!(reopened.get(Family::Records, key.as_bytes()).unwrap().is_some(), "{case}");
        }
    }
}

#[test]
fn an_idle_database_drops_the_deletion_markers_of_removed_records() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    let commit_all = |value: Option<&'static str>| {
        let keys = (0..BUFFERED_MARKERS_MAX).map(|n| n.to_be_bytes().to_vec());
        let writes = keys.map(|key| (Family::Records, key, value.map(Into::into)));
        rocks.commit(&writes.collect()).unwrap();
    };
    let markers_skipped = || {
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();
        rocks.scan(Family::Records, &[], None, &mut |_, _| ControlFlow::Continue(())).unwrap();
        counters.metric(PerfMetric::InternalDeleteSkippedCount)
    };
    commit_all(Some("value"));
    rocks.flush().unwrap();
    commit_all(None);
    assert_eq!(markers_skipped(), BUFFERED_MARKERS_MAX);
    rocks.fit_to_disk();
    // The compaction runs in the background.
    for _ in 0..6000 {
        if markers_skipped() == 0 {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("a scan still steps over {} markers", markers_skipped());
}

#[test]
fn a_scan_finds_the_values_of_its_own_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    let set = |value| rocks.commit(&Changes::from_iter([(Family::Values, b"a".into(), value)]));
    put(&rocks, b"a");
    set(Some("old".into())).unwrap();
    let mut found = None;
    let scanned = rocks.scan_with_values(b"", None, &mut |key, _, values| {
        set(None).unwrap();
        found = values(key).unwrap();
        ScanStep::Next
    });
    scanned.unwrap();
    assert_eq!(found, Some("old".into()));
}

#[test]
fn values_are_only_moved_once_there_is_garbage_among_them() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    let change = |keys: [u8; 2], value: Option<bytes::Bytes>| {
        let entries = keys.map(|key| (Family::Values, vec![key], value.clone()));
        rocks.commit(&Changes::from_iter(entries)).unwrap();
        rocks.compact(&|| false).unwrap();
        super::dir::numbered(dir.path(), ".blob").min().unwrap()
    };
    let oldest = change([0, 9], Some(noise().into()));
    assert_eq!(change([1, 8], Some(noise().into())), oldest);
    assert_eq!(change([2, 7], Some(noise().into())), oldest);
    change([0, 1], None);
    assert_ne!(change([2, 3], None), oldest);
}

/// Each commit fills a memtable, so commits stall, and some job is nearly always running.
#[test]
#[ignore = "slow"]
fn disk_use_levels_off_under_constant_writes() {
    const VALUE_BYTES: usize = 64 << 10;
    const KEYS: u16 = 256;
    let dir = tempfile::tempdir().unwrap();
    let settings = RocksSettings { buffer_bytes: 3 << 19, sync: false, ..RocksSettings::OFFLINE };
    let rocks = Rocks::open_with(dir.path(), settings).unwrap();
    let value = bytes::Bytes::from(noise()).slice(..VALUE_BYTES);
    let write = || {
        for round in 0..1500_u16 {
            let hot = (0..15).map(|at| (round * 15 + at) % KEYS);
            // One value of each file is never replaced, so only moving it can free the file.
            let keys = hot.chain([KEYS + round]).map(|key| key.to_be_bytes().to_vec());
            rocks
                .commit(&keys.map(|key| (Family::Values, key, Some(value.clone()))).collect())
                .unwrap();
        }
    };
    let mut peak = 0;
    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        while !writer.is_finished() {
            rocks.fit_to_disk();
            peak = peak.max(rocks.used_bytes().unwrap().unwrap());
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    let live = (u64::from(KEYS) + 1500) * VALUE_BYTES as u64;
    println!("{} MiB at most for {} MiB of values", peak >> 20, live >> 20);
    assert!(peak < 4 * live, "{peak} bytes");
    assert!(rocks.stats().unwrap().stalled_micros > 0);
}

/// Ascending keys make tables that never overlap, so RocksDB has no reason to rewrite them.
#[test]
#[ignore = "slow"]
fn defragmenting_merges_the_small_files_of_many_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    let files = |suffix| super::dir::numbered(dir.path(), suffix).count();
    for key in 0..100 {
        let value = Some(vec![key; 1000].into());
        rocks.commit(&Changes::from_iter([(Family::Values, vec![key], value)])).unwrap();
        rocks.flush().unwrap();
    }
    assert_eq!(files(".blob"), 100);
    rocks.defragment(&|| false).unwrap();
    // Closing waits until the old files are deleted.
    rocks.reopen().unwrap();
    assert!(files(".blob") + files(".sst") < 40, "{} blob files", files(".blob"));
    assert!(
        (0..100).all(|key| rocks.get(Family::Values, &[key]).unwrap().unwrap() == vec![key; 1000])
    );
}

#[test]
fn a_wipe_fails_while_a_reader_can_still_see_the_removed_value() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = Rocks::open(dir.path(), 1 << 20, false).unwrap();
    put(&rocks, b"a");
    let mut removal = Changes::default();
    removal.writes.push((Family::Records, b"a".into(), None));
    let mut read = |_: &[u8], _: &[u8], _: &crate::engine::ValueLookup<'_>| {
        rocks.commit(&removal).unwrap();
        rocks.wipe(&|| false).unwrap_err();
        ScanStep::Stop
    };
    rocks.scan_with_values(&[], None, &mut read).unwrap();
    put(&rocks, b"b");
    rocks.wipe(&|| true).unwrap_err();
    rocks.wipe(&|| false).unwrap();
}
