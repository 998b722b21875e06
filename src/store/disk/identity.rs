//! The identity of a node: made with its data directory, and stored in it.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::layout::{FEED_EPOCH, FORMER_IDS, IDENTITY, NAME, encode_meta};
use crate::clock::Clock;
use crate::model::{NodeId, Timestamp};
use crate::store::engine::{Engine, EngineError, Family};
use crate::store::{ReadError, meta};

/// The persistent identity of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The id of the node.
    pub node: NodeId,
    /// When the node took its id; ranks versions of equal timestamps.
    pub joined_at: Timestamp,
    /// The cluster that the data belongs to, once the node has been part of one.
    #[serde(with = "cluster")]
    pub cluster: Option<Uuid>,
}

/// The cluster id as 16 bytes.
mod cluster {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use uuid::Uuid;

    #[expect(clippy::ref_option, reason = "the signature that serde's `with` demands")]
    pub fn serialize<S: Serializer>(uuid: &Option<Uuid>, to: S) -> Result<S::Ok, S::Error> {
        uuid.as_ref().map(Uuid::as_bytes).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Uuid>, D::Error> {
        Ok(Option::<[u8; 16]>::deserialize(from)?.map(Uuid::from_bytes))
    }
}

/// Why a data directory was not opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// An entry is damaged.
    #[error(transparent)]
    Damaged(#[from] ReadError),
    /// Another version of kvs wrote it, in a format that this one does not read.
    #[error(
        "{} is the database of another version of kvs; to bring its data here, start that version, \
         run `kvs export > data.ndjson`, start this one with an empty directory, and run `kvs \
         import data.ndjson`",
        .0.display()
    )]
    OtherFormat(PathBuf),
    /// It holds the data of another cluster.
    #[error(
        "the data directory belongs to cluster {found}, and gossip.key_file is that of cluster \
         {configured}; use the right secret, or an empty node.data_dir"
    )]
    OtherCluster {
        /// The cluster of the data.
        found: Uuid,
        /// The cluster of the configured secret.
        configured: Uuid,
    },
}

/// Reads the identity, or makes one in an empty store, and checks the cluster.
///
/// A directory that was last served under another `name` may be a copy whose original still runs,
/// so it takes a new id. An empty `name` is neither compared nor stored.
///
/// # Errors
/// See [`OpenError`].
pub fn open(
    engine: &dyn Engine,
    clock: &Clock,
    cluster: Option<Uuid>,
    name: &str,
) -> Result<Identity, OpenError> {
    let held: Option<Identity> = meta(engine, IDENTITY)?;
    let found = held.and_then(|held| held.cluster);
    if let (Some(found), Some(configured)) = (found, cluster)
        && found != configured
    {
        return Err(OpenError::OtherCluster { found, configured });
    }
    let cluster = cluster.or(found);
    let named: Option<String> = meta(engine, NAME)?;
    let is_new_name = !name.is_empty() && named.as_deref() != Some(name);
    let old_name = named.filter(|_| is_new_name);
    let identity = match held {
        Some(held) if old_name.is_none() => Identity { cluster, ..held },
        _ => Identity::draw(clock, cluster),
    };
    if held == Some(identity) && !is_new_name {
        return Ok(identity);
    }
    let mut entries = identity.entries(engine)?;
    entries.extend(is_new_name.then(|| (NAME, Some(encode_meta(&name)))));
    change_meta(engine, entries)?;
    if let Some(old_name) = old_name {
        tracing::info!("this data directory belonged to {old_name}; {name} takes a new id");
    }
    Ok(identity)
}

/// Meta entries by name; `None` deletes one.
type MetaChanges = Vec<(&'static str, Option<Vec<u8>>)>;

impl Identity {
    /// The identity of a node that joins now.
    pub(in crate::store) fn draw(clock: &Clock, cluster: Option<Uuid>) -> Self {
        Self { node: NodeId::from_bytes(*clock.uuid().as_bytes()), joined_at: clock.now(), cluster }
    }

    /// The changes that give `engine` this identity. An id that it replaces is remembered, so that
    /// writes made under it are still reported when they lose.
    pub(in crate::store) fn entries(&self, engine: &dyn Engine) -> Result<MetaChanges, ReadError> {
        let mut entries = vec![(IDENTITY, Some(encode_meta(self)))];
        if let Some(held) = meta::<Self>(engine, IDENTITY)?.filter(|held| held.node != self.node) {
            let mut formers: Vec<NodeId> = meta(engine, FORMER_IDS)?.unwrap_or_default();
            formers.push(held.node);
            // a position in the original's feed means nothing here
            entries.extend([(FORMER_IDS, Some(encode_meta(&formers))), (FEED_EPOCH, None)]);
        }
        Ok(entries)
    }
}

/// Commits `entries` to a database that has no writer yet.
pub(in crate::store) fn change_meta(
    engine: &dyn Engine,
    entries: MetaChanges,
) -> Result<(), EngineError> {
    let opened = engine.opened()?;
    let mut transaction = opened.begin();
    for (name, value) in entries {
        match value {
            Some(value) => transaction.put(Family::Meta, name.as_bytes(), &value)?,
            None => transaction.delete(Family::Meta, name.as_bytes())?,
        }
    }
    transaction.commit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Fixed;
    use crate::store::memory::Memory;

    #[test]
    fn another_name_takes_a_new_id_and_remembers_the_former_ones() {
        let (engine, clock) = (Memory::default(), Clock::from_source(Fixed::new(1 << 50, 1)));
        let cluster = Some(Uuid::from_u128(1));
        let first = open(&engine, &clock, cluster, "a").unwrap();
        let foreign = open(&engine, &clock, Some(Uuid::from_u128(2)), "b");
        assert!(matches!(foreign, Err(OpenError::OtherCluster { .. })));
        let served_as = |name| open(&engine, &clock, None, name).unwrap();
        assert_eq!([served_as(""), served_as("a")], [first, first]);
        let second = served_as("b");
        assert_eq!((served_as("b"), second.cluster), (second, cluster));
        assert_ne!(second.node, first.node);
        assert_ne!(served_as("a").node, first.node);
        assert_eq!(meta(&engine, FORMER_IDS).unwrap(), Some(vec![first.node, second.node]));
    }
}
