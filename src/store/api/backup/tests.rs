//! Backup and restore tests on RocksDB.

use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::*;
use crate::api::Store;
use crate::engine::rocks::DATABASE_DIR;
use crate::format::commits::commit_meta;
use crate::format::meta;
use crate::rocks::Rocks;
use crate::tests::{Opened, put, rocks};
use kvs_core::model::{Key, SiteKey, SiteNumber, SiteRecord, SiteScope};
use kvs_runtime::clock::Fixed;

const HOUR: Duration = Duration::from_secs(3600);

/// Opens a store in `home` and writes one record.
async fn filled(home: &TempDir, source: &Arc<Fixed>) -> Opened {
    let opened = Opened::new(rocks(&home.path().join("data").join(DATABASE_DIR)), source);
    opened.store.write(put("a", b"one")).await.unwrap();
    opened
}

async fn back_up(store: &Store, dir: PathBuf, scheduled: bool) -> Result<Backup, BackupError> {
    store.disk().snapshot().await?.save(dir, scheduled, Groups::Own).await
}

fn value(store: &Store, key: &str) -> Option<Vec<u8>> {
    let record = store.record_now(&Key::parse(key).unwrap()).unwrap();
    record.map(|record| record.body.to_vec())
}

#[tokio::test]
async fn a_restored_backup_has_the_same_data_and_a_new_node_id() {
    let (home, source) = (tempfile::tempdir().unwrap(), Fixed::new(1_000_000_000, 1));
    let opened = filled(&home, &source).await;
    let store = &opened.store;
    let dir = home.path().join("backups/first");
    let backup = back_up(store, dir.clone(), false).await.unwrap();
    assert_eq!((backup.keys, backup.cluster), (1, None));
    store.write(put("b", b"later")).await.unwrap();
    let again = back_up(store, dir.clone(), false).await;
    assert!(matches!(again, Err(BackupError::Exists(_))), "{again:?}");
    assert_eq!(list(&home.path().join("backups")), [("first".to_owned(), backup.clone())]);

    let clock = Clock::from_source(source.clone());
    let data = home.path().join("restored");
    let mut copied = 0;
    let restored = restore(&dir, &data, None, &clock, &mut |bytes| copied = bytes).unwrap();
    assert_eq!(restored, backup);
    assert_eq!(copied, backup.bytes());
    let second = restore(&dir, &data, None, &clock, &mut |_| ()).unwrap_err();
    assert!(matches!(second, BackupError::NotEmpty(_)), "{second}");
    assert_eq!(
        make::verified(&Rocks::open_backup(&data.join(DATABASE_DIR), COPY).unwrap()).unwrap(),
        1
    );
    let reopened = Opened::new(rocks(&data.join(DATABASE_DIR)), &source);
    let other = &reopened.store;
    assert_ne!(other.identity().node, store.identity().node);
    assert_eq!((value(other, "a"), value(other, "b")), (Some(b"one".to_vec()), None));
    other.write(put("a", b"two")).await.unwrap();
    assert_eq!(value(other, "a"), Some(b"two".to_vec()));
}

#[tokio::test]
async fn a_new_cluster_remembers_its_latest_restore() {
    let (home, source) = (tempfile::tempdir().unwrap(), Fixed::new(1_000_000_000, 1));
    let clock = Clock::from_source(source.clone());
    let mut opened = filled(&home, &source).await;
    assert_eq!(opened.store.restored_at(), None);
    for round in 1..=2 {
        let [dir, data] = ["backup", "data"].map(|it| home.path().join(format!("{it}{round}")));
        back_up(&opened.store, dir.clone(), false).await.unwrap();
        source.pass(HOUR);
        restore(&dir, &data, Some(Uuid::from_u128(round)), &clock, &mut |_| ()).unwrap();
        let engine = rocks(&data.join(DATABASE_DIR));
        if round == 1 {
            // A member of 0.5.0 has only the record.
            commit_meta(engine.as_ref(), vec![(meta::RESTORED_AT.into(), None)]).unwrap();
        }
        opened = Opened::new(engine, &source);
        assert_eq!(opened.store.restored_at(), Some(clock.now()));
        assert_eq!(opened.store.counts().keys, 1);
    }
}

/// A hub serves a site that has only an edition, and writes its record back later.
#[tokio::test]
async fn a_new_cluster_closes_a_site_wherever_its_record_is() {
    let (home, source) = (tempfile::tempdir().unwrap(), Fixed::new(1_000_000_000, 1));
    let opened = filled(&home, &source).await;
    let mut sites = Vec::new();
    for (byte, key) in (1..).zip([".kvs/sites/a", ".kvs/undone/a", ".kvs/editions/a/1.n1"]) {
        let site = SiteRecord {
            name: "a".to_owned(),
            id: SiteNumber::new_id([byte; 16]),
            key: SiteKey([byte; 32]),
            scope: SiteScope::default(),
            hubs: Vec::new(),
            quota_bytes: 1,
            loss_accepted_at: None,
        };
        let entry = (Key::parse(key).unwrap(), Some(serde_json::to_vec(&site).unwrap().into()));
        opened.store.hub().put_internal(vec![entry]).await.unwrap();
        sites.push((key, site.number()));
    }
    let [dir, data] = ["backup", "restored"].map(|it| home.path().join(it));
    back_up(&opened.store, dir.clone(), false).await.unwrap();
    let clock = Clock::from_source(source.clone());
    restore(&dir, &data, Some(Uuid::from_u128(1)), &clock, &mut |_| ()).unwrap();
    let restored = Opened::new(rocks(&data.join(DATABASE_DIR)), &source);
    for (key, site) in sites {
        assert!(restored.store.head_now(&closed_key(site)).unwrap().is_some(), "{key} is open");
    }
}

#[tokio::test]
async fn a_damaged_truncated_or_missing_backup_is_rejected() {
    let (home, source) = (tempfile::tempdir().unwrap(), Fixed::new(1_000_000_000, 1));
    let opened = filled(&home, &source).await;
    let store = &opened.store;
    let (good, clock) = (home.path().join("good"), Clock::from_source(source.clone()));
    let backup = back_up(store, good.clone(), false).await.unwrap();
    let table = backup.files.keys().find(|name| name.contains(".sst")).unwrap();
    let data = home.path().join("restored");
    let refused = |harm: &dyn Fn(&Path), words: &str| {
        let bad = home.path().join("bad");
        std::process::Command::new("cp").arg("-a").args([&good, &bad]).status().unwrap();
        harm(&bad);
        let error = restore(&bad, &data, None, &clock, &mut |_| ()).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
        assert!(!data.join(DATABASE_DIR).exists(), "nothing was restored");
        fs::remove_dir_all(&bad).unwrap();
    };
    let file = |dir: &Path| dir.join(DATABASE_DIR).join(table);
    refused(&|dir| fs::remove_file(dir.join(MANIFEST)).unwrap(), "is not a backup");
    refused(&|dir| fs::remove_file(file(dir)).unwrap(), &format!("{table} is missing"));
    refused(&|dir| fs::write(file(dir), "x").unwrap(), "is truncated");
    let change = |dir: &Path| {
        let mut bytes = fs::read(file(dir)).unwrap();
        let last = bytes.len() / 2;
        bytes[last] ^= 1;
        fs::write(file(dir), bytes).unwrap();
    };
    refused(&change, "is damaged");
    let elsewhere = |dir: &Path| {
        let text = fs::read_to_string(dir.join(MANIFEST)).unwrap();
        fs::write(dir.join(MANIFEST), text.replace(table, "../../there")).unwrap();
    };
    refused(&elsewhere, "not a valid manifest");
    let other = |dir: &Path| fs::rename(dir.join(DATABASE_DIR), dir.join("db")).unwrap();
    refused(&other, "another disk format");
    fs::create_dir(data.join(DATABASE_DIR).with_extension("new")).unwrap();
    refused(&|_| (), "already contains a node's data");
}

#[tokio::test]
async fn only_the_oldest_scheduled_backups_are_deleted() {
    let (home, source) = (tempfile::tempdir().unwrap(), Fixed::new(1_000_000_000, 1));
    let opened = filled(&home, &source).await;
    let store = &opened.store;
    let dir = home.path().join("backups");
    for (name, scheduled) in [("asked", false), ("1", true), ("2", true), ("3", true)] {
        back_up(store, dir.join(name), scheduled).await.unwrap();
        source.pass(HOUR);
    }
    store.disk().delete_old_backups(dir.clone(), 2).await.unwrap();
    let names: Vec<_> = list(&dir).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["3", "2", "asked"]);
}

#[tokio::test]
async fn a_group_is_confirmed_only_if_it_is_what_the_voters_have() {
    let (home, source) = (tempfile::tempdir().unwrap(), Fixed::new(1_000_000_000, 1));
    let opened = filled(&home, &source).await;
    let store = &opened.store;
    let [left, right, lock] = ["strong/@bank/left", "strong/@bank/right", "strong/@job/lock"];
    let record = |number: u128| crate::tests::foreign(1_000_000_000, number, Some(b"v"));
    let held = [(left, 1), (lock, 3)].map(|(at, number)| (Key::parse(at).unwrap(), record(number)));
    store.votes().merge_published(held.into()).await.unwrap();
    let cases: [(&[(&str, u128)], bool); 4] = [
        (&[(left, 1), (lock, 3)], false),
        (&[(left, 1), (lock, 4)], false),
        (&[(left, 1), (right, 2), (lock, 3)], true),
        (&[(right, 2), (lock, 3)], true),
    ];
    for (case, (chosen, is_unconfirmed)) in cases.into_iter().enumerate() {
        let version = |(at, n): &(&str, u128)| (Key::parse(at).unwrap(), record(*n).header.version);
        let groups = Groups::Chosen(chosen.iter().map(version).collect());
        let snapshot = store.disk().snapshot().await.unwrap();
        let backup =
            snapshot.save(home.path().join(case.to_string()), false, groups).await.unwrap();
        assert_eq!(backup.unconfirmed, is_unconfirmed, "{chosen:?}");
    }
}
