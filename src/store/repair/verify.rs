//! Offline verification of a data directory. Each family recomputes whatever can be derived and
//! reports any differences. Nothing is written.

use uuid::Uuid;

use crate::engine::{Engine, Family, OpenError, StorageError};
pub use crate::format::check::REPAIR;
pub use crate::format::{Inconsistency, Verified};
use crate::format::{
    Verifier, context, expiry, feed, let_go, merkle, meta, records, requests, votes,
};
use crate::state::Identity;
use kvs_core::proto::merkle::ElementKey;

type Pass = fn(&mut Verifier<'_>) -> Result<(), StorageError>;

/// The records pass also covers history and large values, and needs the context pass to run first.
const PASSES: [(Family, Pass); 11] = [
    (Family::Meta, meta::verify),
    (Family::Meta, votes::verify),
    (Family::CausalContext, context::verify),
    (Family::Records, records::verify),
    (Family::Expiry, |check| expiry::verify(check, Family::Expiry)),
    (Family::Expired, |check| expiry::verify(check, Family::Expired)),
    (Family::Tombstones, |check| expiry::verify(check, Family::Tombstones)),
    (Family::Requests, requests::verify),
    (Family::Feed, feed::verify),
    (Family::Merkle, merkle::verify),
    (Family::Reports, let_go::verify),
];

/// Values derived from a cluster's secret.
#[derive(Clone, Copy, Debug)]
pub struct ClusterKeys {
    /// The cluster's id.
    pub cluster: Uuid,
    /// The key for its Merkle trees.
    pub merkle_key: [u8; 32],
}

/// Verifies everything in `engine`. `progress` receives the number of entries read so far, and
/// `report` receives each problem.
///
/// # Errors
/// Fails if `keys` belong to a different cluster than the data.
pub fn verify(
    engine: &dyn Engine,
    keys: Option<&ClusterKeys>,
    progress: &dyn Fn(u64),
    report: &mut dyn FnMut(Inconsistency),
) -> Result<Verified, OpenError> {
    let mut check = Verifier::new(engine, progress, report);
    let cluster = check.meta::<Identity>(meta::IDENTITY).and_then(|identity| identity.cluster);
    check.merkle_key = match (cluster, keys) {
        (Some(found), Some(keys)) if found != keys.cluster => {
            return Err(OpenError::OtherCluster { found, configured: keys.cluster });
        }
        (_, Some(keys)) => Some(ElementKey::new(&keys.merkle_key)),
        (None, None) => Some(ElementKey::new(&[0; 32])),
        (Some(_), None) => None,
    };
    for (family, pass) in PASSES {
        if let Err(error) = pass(&mut check) {
            check.found(family, b"", &format!("cannot be read completely: {error}"), REPAIR);
        }
    }
    Ok(check.finish())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use bytes::Bytes;
    use uuid::Uuid;

    use super::*;
    use crate::format::Stored;
    use crate::memory::Memory;
    use crate::tests::{Opened, START, delete, foreign, key, plain, put};
    use crate::{Change, Lifetime};
    use kvs_runtime::clock::Fixed;

    const SECOND: u64 = 1_000_000;

    pub(crate) fn verified(engine: &dyn Engine) -> (Verified, Vec<Inconsistency>) {
        let mut found = Vec::new();
        let keys = ClusterKeys { cluster: Uuid::nil(), merkle_key: [5; 32] };
        let done = verify(engine, Some(&keys), &|_| {}, &mut |problem| found.push(problem));
        (done.unwrap(), found)
    }

    /// Returns an engine with entries in every family, and the store's fingerprint.
    pub(crate) async fn filled() -> (Arc<Memory>, [u8; 32]) {
        let engine = Arc::new(Memory::default());
        let clock = Fixed::new(START, 1);
        let opened = Opened::new(engine.clone(), &clock);
        let store = &opened.store;
        let short = |at: &str, seconds: u64| {
            let lifetime = Lifetime::For(std::time::Duration::from_secs(seconds));
            plain(
                at,
                Change::put(
                    kvs_core::model::ContentType::json(),
                    Bytes::from_static(b"1"),
                    lifetime,
                ),
            )
        };
        for at in ["a", "a/b", "large", "often", "often", "often", "often", "often"] {
            store.write(put(at, b"small")).await.unwrap();
        }
        for fill in [1, 2, 3] {
            store.write(put("large", &[fill; 9000])).await.unwrap();
        }
        store.write(delete("a/b")).await.unwrap();
        store.write(short("swept", 1)).await.unwrap();
        store.write(short("expires", 1000)).await.unwrap();
        let once = crate::Write { uuid: Some(Uuid::from_u128(7)), ..put("once", b"once") };
        store.write(once).await.unwrap();
        store.write(put("lost", &[9; 900])).await.unwrap();
        let winner = foreign(START + 50 * SECOND, 9, Some(b"won"));
        store.sessions().apply(vec![(key("lost"), winner)]).await.unwrap();
        let copy = store.run(None, |batch| {
            let stored = batch.current(&key("lost"))?.unwrap();
            batch.report_lost(&key("lost"), &stored, None, crate::Causal::LetGo);
            Ok(())
        });
        copy.await.unwrap();
        clock.pass(std::time::Duration::from_secs(2));
        assert_eq!(store.maintenance().sweep().await.unwrap().expired, 1);
        let print = store.fingerprint();
        opened.close();
        (engine, print)
    }

    fn change(engine: &Memory, family: Family, at: &[u8], value: Option<&[u8]>) -> Option<Bytes> {
        let before = engine.get(family, at).unwrap();
        let mut changes = crate::engine::Changes::default();
        match value {
            Some(value) => changes.put(family, at, value),
            None => changes.delete(family, at),
        }
        engine.commit(&changes).unwrap();
        before
    }

    /// The key of the record of the report that [`filled`] has made.
    pub(crate) fn report_place(engine: &Memory) -> kvs_core::model::Key {
        let mut first = Vec::new();
        let scan = crate::format::scan_while(engine, Family::Records, &[], None, |key, _| {
            first = key.to_vec();
            Ok(false)
        });
        scan.and_then(|()| crate::format::checked_key(&first)).unwrap()
    }

    pub(crate) fn stored(engine: &Memory, key: &str) -> Stored {
        Stored::decode_for(&[], &engine.get(Family::Records, key.as_bytes()).unwrap().unwrap())
            .unwrap()
    }

    /// Damages one entry, asserts which families and keys are reported, and undoes the damage.
    pub(crate) fn plant(
        engine: &Memory,
        family: Family,
        at: &[u8],
        value: Option<&[u8]>,
        expected: &[(&str, &str)],
    ) {
        let before = change(engine, family, at, value);
        let (done, found) = verified(engine);
        assert_eq!(done.found, found.len() as u64);
        let parts: BTreeSet<_> = found.iter().map(|f| (f.family.name(), f.key.as_str())).collect();
        assert_eq!(parts, expected.iter().copied().collect(), "{found:?}");
        assert!(found.iter().all(|f| !f.problem.is_empty() && !f.advice.is_empty()));
        change(engine, family, at, before.as_deref());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn intact_data_passes() {
        let (engine, print) = filled().await;
        let (done, found) = verified(engine.as_ref());
        assert_eq!(found, []);
        assert_eq!(done.fingerprint, Some(print));
        assert_eq!((done.counts.keys, done.counts.tombstones), (6, 2));
        assert_eq!((done.revisions, done.values, done.expiring), (3 + 3 + 1 + 1, 5, 1));
        assert_eq!((done.requests, done.reports), (1, 2));
        assert_eq!(done.changes, 8 + 3 + 1 + 2 + 1 + 1 + 4 + 1);
        let (empty, found) = verified(&Memory::default());
        assert_eq!((empty.counts.keys, found.len()), (0, 1), "the identity is missing");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn keys_from_another_cluster_are_rejected() {
        let (engine, _) = filled().await;
        let run = |keys: Option<&ClusterKeys>| verify(engine.as_ref(), keys, &|_| {}, &mut |_| {});
        assert!(run(None).unwrap().fingerprint.is_some());
        let raw = engine.get(Family::Meta, meta::IDENTITY.as_bytes()).unwrap().unwrap();
        let identity: Identity = meta::decode(meta::IDENTITY, &raw).unwrap();
        let identity = Identity { cluster: Some(Uuid::from_u128(1)), ..identity };
        let name = meta::IDENTITY.as_bytes();
        change(&engine, Family::Meta, name, Some(&meta::encode(&identity)));
        assert!(run(None).unwrap().fingerprint.is_none());
        let keys = ClusterKeys { cluster: Uuid::from_u128(2), merkle_key: [5; 32] };
        assert!(matches!(run(Some(&keys)), Err(OpenError::OtherCluster { .. })));
    }
}
