//! The chain of commits, which shows that no commit is missing.
//!
//! If a write is in this node's context (the writes that it has seen) but not among its records,
//! peers conclude that the record was deleted. So if a disk lost records but kept the context,
//! those records would be deleted on every node. To prevent that, each commit deletes the marker of
//! the previous commit and stores its own, in the meta family:
//!
//! | key | value |
//! |---|---|
//! | `#`, number of the commit | the sum of all records after it |
//!
//! A missing commit leaves a second marker behind, and a missing record changes the sum. The number
//! is also stored beside the context, in [`LAST_COMMIT`], which shows that the two belong together.

use serde::{Deserialize, Serialize};

use super::overlay::Overlay;
use super::{codec, meta, scan_while};
use crate::engine::{Engine, Family, LAST_COMMIT, StorageError};
use kvs_core::proto::merkle::{ElementKey, ShortId, Sum};

const PREFIX: u8 = b'#';

/// The marker of the latest commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommitMarker {
    /// Zero before the first commit.
    pub number: u64,
    /// `None` if the records have not been summed yet.
    pub records: Option<RecordSum>,
}

/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordSum {
    /// The Merkle key, which changes when a node joins its first cluster. A repair needs it, and
    /// may not have the cluster's secret.
    key: [u8; 32],
    pub sum: Sum,
}

fn marker_key(number: u64) -> Vec<u8> {
    [&[PREFIX], number.to_be_bytes().as_slice()].concat()
}

fn key_id(key: &ElementKey) -> ShortId {
    key.element(&[], &[0; 32]).short()
}

impl CommitMarker {
    /// Reads the marker, and fails if there is a gap in the chain.
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let mut found: Option<Self> = None;
        scan_while(engine, Family::Meta, &[PREFIX], Some(&[PREFIX + 1]), |key, value| {
            let number = key.last_chunk().map_or(0, |number| u64::from_be_bytes(*number));
            if let Some(earlier) = found {
                let text = format!("commits are missing between {} and {number}", earlier.number);
                return Err(StorageError::Corrupt(text));
            }
            found = Some(Self { number, records: meta::decode("marker", value)? });
            Ok(true)
        })?;
        // The first commit stores the identity.
        if engine.get(Family::Meta, meta::IDENTITY.as_bytes())?.is_none() {
            let missing = StorageError::Corrupt("the node's identity is missing".to_owned());
            if found.is_some() {
                return Err(missing);
            }
            scan_while(engine, Family::CausalContext, &[], None, |_, _| Err(missing.clone()))?;
        }
        let (family, key) = LAST_COMMIT;
        let number = found.map(|found| found.number.to_be_bytes().to_vec());
        if engine.get(family, key)?.map(Vec::from) != number {
            let text = "commits are missing from the context or the metadata";
            return Err(StorageError::Corrupt(text.to_owned()));
        }
        Ok(found.unwrap_or_default())
    }

    /// The Merkle key that the records were summed with, if they have been.
    pub(crate) fn merkle_key(&self) -> Option<[u8; 32]> {
        self.records.map(|left| left.key)
    }

    /// Fails unless the records, which add up to `sum`, are the ones that the last commit left. If
    /// they were summed with another key or without one, only their number is compared.
    pub(crate) fn check(&self, key: Option<&ElementKey>, sum: Sum) -> Result<(), StorageError> {
        let Some(left) = self.records else { return Ok(()) };
        if sum.count != left.sum.count {
            let (found, left) = (sum.count, left.sum.count);
            let text = format!("there are {found} records, but the last commit left {left}");
            return Err(StorageError::Corrupt(text));
        }
        let is_same_key = key.map(key_id) == Some(key_id(&ElementKey::new(&left.key)));
        if is_same_key && sum != left.sum {
            let text = "some records are not the ones that the last commit left";
            return Err(StorageError::Corrupt(text.to_owned()));
        }
        Ok(())
    }

    /// Calls [`Self::check`], and returns the marker that later commits build on.
    pub(crate) fn verify_sum(self, key: [u8; 32], sum: Sum) -> Result<Self, StorageError> {
        self.check(Some(&ElementKey::new(&key)), sum)?;
        Ok(Self { records: Some(RecordSum { key, sum }), ..self })
    }

    /// Makes `overlay` the next commit in the chain.
    pub(crate) fn advance(&mut self, overlay: &mut Overlay<'_>) {
        overlay.delete(Family::Meta, &marker_key(self.number));
        self.number += 1;
        overlay.put(Family::Meta, &marker_key(self.number), &codec::encode(&self.records));
        overlay.put(LAST_COMMIT.0, LAST_COMMIT.1, &self.number.to_be_bytes());
    }
}

/// Commits meta `entries` directly. Use this only while no writer is running.
pub(crate) fn commit_meta(
    engine: &dyn Engine,
    entries: meta::MetaChanges,
) -> Result<(), StorageError> {
    let mut overlay = Overlay::new(engine);
    for (name, value) in entries {
        overlay.set(Family::Meta, name.as_bytes().to_vec(), value.map(Into::into));
    }
    CommitMarker::load(engine)?.advance(&mut overlay);
    // A site that lost its identity in a power cut would be taken for a second machine.
    overlay.changes.must_sync = true;
    overlay.commit()
}
