//! A node's identity, which is created with its data directory and stored in the meta family.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use crate::engine::OpenError;
use crate::engine::{Engine, Family, StorageError};
use crate::format::commits::commit_meta;
use crate::format::meta::{FEED_EPOCH, FORMER_IDS, IDENTITY, NAME};
use crate::format::stored::decode_summary;
use crate::format::{MetaChanges, Totals, meta, scan_while, votes};
use crate::types::Settings;
use kvs_core::model::{Content, NodeId, Prefix, SiteNumber, Timestamp};
use kvs_core::proto::quorum::VoterConfig;
use kvs_runtime::clock::Clock;

/// The persistent identity of a node.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The id of the node.
    pub node: NodeId,
    /// When the id was created. Breaks ties between equal timestamps.
    pub joined_at: Timestamp,
    /// The cluster that the data belongs to, once the node has been part of one.
    pub cluster: Option<Uuid>,
}

/// Reads or creates the identity, and checks that the cluster matches.
///
/// A directory last used under a different `name` gets a new id, because it may be a copy of a node
/// that is still running. A voter's is refused, since renaming voters in turn would end the quorum.
/// A duplicate's directory is refused too. An empty `name` is ignored.
///
/// # Errors
/// See [`OpenError`].
pub fn open(
    engine: &dyn Engine,
    clock: &Clock,
    settings: &Settings,
) -> Result<Identity, OpenError> {
    let cluster = settings.cluster;
    let name = settings.name.as_str();
    let stored: Option<Identity> = meta::get(engine, IDENTITY)?;
    // A site stays the same if its cluster is restored under a new id.
    if let Some(same) = stored.filter(|stored| Some(stored.node) == settings.site) {
        return Ok(same);
    }
    let found = stored.and_then(|stored| stored.cluster);
    if let (Some(found), Some(configured)) = (found, cluster)
        && found != configured
    {
        return Err(OpenError::OtherCluster { found, configured });
    }
    let cluster = cluster.or(found);
    if let Some(node) = settings.site {
        return open_site(engine, stored, Identity { node, joined_at: clock.now(), cluster });
    }
    if stored.is_some_and(|stored| stored.is_site()) {
        return Err(OpenError::IsSite);
    }
    let named: Option<String> = meta::get(engine, NAME)?;
    let is_duplicate = named == Some(mark_of_duplicate(name));
    if is_duplicate && settings.cluster.is_some() {
        return Err(OpenError::Duplicate(name.to_owned()));
    }
    let is_new_name = !is_duplicate && !name.is_empty() && named.as_deref() != Some(name);
    let old_name = if is_new_name { named } else { None };
    if let (Some(stored), Some(old_name), Some(_)) =
        (stored, &old_name, found.and(settings.cluster))
    {
        let VoterConfig { voters, .. } = meta::get(engine, votes::CONFIG)?.unwrap_or_default();
        if voters.iter().any(|voter| voter.id == stored.node && voter.name == *old_name) {
            return Err(OpenError::RenamedVoter(old_name.clone()));
        }
    }
    let identity = match stored {
        Some(stored) if old_name.is_none() => Identity { cluster, ..stored },
        _ => Identity::generate(clock, cluster),
    };
    if stored == Some(identity) && !is_new_name {
        return Ok(identity);
    }
    let mut entries = identity.entries(engine)?;
    if is_new_name {
        entries.push((NAME.into(), Some(meta::encode(&name))));
    }
    commit_meta(engine, entries)?;
    if let Some(old_name) = old_name {
        tracing::info!("this data directory belonged to {old_name}; {name} gets a new id");
    }
    Ok(identity)
}

/// A site's id comes from its join string.
fn open_site(
    engine: &dyn Engine,
    stored: Option<Identity>,
    new: Identity,
) -> Result<Identity, OpenError> {
    match stored {
        Some(stored) if !stored.is_site() => {
            let mut has_records = false;
            scan_while(engine, Family::Records, &[], None, |_, _| {
                has_records = true;
                Ok(false)
            })?;
            // A repair that could not read a site's identity has made one up. A standalone node has no
            // cluster either, but it has never had a peer, and has a name or a former id.
            let Totals { horizon, .. } = meta::get(engine, meta::TOTALS)?.unwrap_or_default();
            let has = |name: &str| engine.get(Family::Meta, name.as_bytes()).map(|it| it.is_some());
            let is_made_up = has(meta::MUST_SYNC)? && !has(NAME)? && !has(FORMER_IDS)?;
            let was_site = has(meta::GRANT)?
                || (stored.cluster.is_none() && (horizon.has_had_peer || is_made_up));
            if !was_site && (has_records || stored.cluster.is_some()) {
                return Err(OpenError::IsMember);
            }
        }
        Some(_) => tracing::warn!(
            "this data directory belonged to another site; this one takes over its unsent writes"
        ),
        None => {}
    }
    let mut entries = new.entries(engine)?;
    entries.push((meta::BOOTSTRAPPED.into(), None));
    commit_meta(engine, entries)?;
    Ok(new)
}

impl Identity {
    pub(crate) fn is_site(&self) -> bool {
        SiteNumber::of_node(self.node).is_some()
    }

    /// The identity after a repair or a restore. Only a site keeps its `old` one.
    pub(crate) fn renew(old: Option<Self>, clock: &Clock, cluster: Option<Uuid>) -> Self {
        old.filter(Self::is_site).unwrap_or_else(|| Self::generate(clock, cluster))
    }

    /// Generates a new identity.
    fn generate(clock: &Clock, cluster: Option<Uuid>) -> Self {
        Self { node: NodeId::from_bytes(*clock.uuid().as_bytes()), joined_at: clock.now(), cluster }
    }

    /// Returns the changes that store this identity. The previous id is remembered, so that its
    /// writes are still reported if they lose a merge, but its votes are dropped.
    pub(crate) fn entries(&self, engine: &dyn Engine) -> Result<MetaChanges, StorageError> {
        let mut entries = vec![(IDENTITY.into(), Some(meta::encode(self)))];
        let Some(stored) = meta::get::<Self>(engine, IDENTITY)?.filter(|stored| stored != self)
        else {
            return Ok(entries);
        };
        if stored.node != self.node {
            let mut former_ids: Vec<NodeId> = meta::get(engine, FORMER_IDS)?.unwrap_or_default();
            former_ids.push(stored.node);
            entries.push((FORMER_IDS.into(), Some(meta::encode(&former_ids))));
            // Feed positions from the original node are not valid here.
            entries.push((FEED_EPOCH.into(), None));
        }
        // No other node knows the configuration of a node that is on its own, or new to its
        // cluster.
        let is_unknown = self.cluster.is_none() || self.cluster != stored.cluster;
        let has_keys = is_unknown && has_strong_values(engine)?;
        // A standalone node that grows into a cluster stays its voter.
        if has_keys && stored.cluster.is_none() && stored.node == self.node {
            return Ok(entries);
        }
        if is_unknown {
            let config = meta::get::<VoterConfig>(engine, votes::CONFIG)?;
            let kept = config.filter(|config| has_keys && config.exists());
            let kept = kept.map(|config| meta::encode(&config.vacated(self.joined_at)));
            entries.push((votes::CONFIG.into(), kept));
        }
        entries.extend(votes::forget(engine)?);
        Ok(entries)
    }
}

/// What a duplicate's directory has in place of its name. No name contains a space.
pub(crate) const DUPLICATE: &str = "a second ";

pub(crate) fn mark_of_duplicate(name: &str) -> String {
    format!("{DUPLICATE}{name}")
}

fn has_strong_values(engine: &dyn Engine) -> Result<bool, StorageError> {
    let strong = Prefix::strong();
    let mut has_any = false;
    scan_while(engine, Family::Records, &strong.first(), strong.end().as_deref(), |key, raw| {
        has_any = decode_summary(key, raw)?.header.content != Content::Tombstone;
        Ok(!has_any)
    })?;
    Ok(has_any)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;
    use kvs_runtime::clock::Fixed;

    #[test]
    fn another_name_takes_a_new_id_and_remembers_the_former_ones() {
        let (engine, clock) = (Memory::default(), Clock::from_source(Fixed::new(1 << 50, 1)));
        let cluster = Some(Uuid::from_u128(1));
        let open_as = |cluster, name: &str| {
            open(
                &engine,
                &clock,
                &Settings { cluster, name: name.to_owned(), ..Settings::default() },
            )
        };
        let first = open_as(cluster, "a").unwrap();
        let foreign = open_as(Some(Uuid::from_u128(2)), "b");
        assert!(matches!(foreign, Err(OpenError::OtherCluster { .. })));
        let served_as = |name| open_as(None, name).unwrap();
        assert_eq!([served_as(""), served_as("a")], [first, first]);
        let second = served_as("b");
        assert_eq!((served_as("b"), second.cluster), (second, cluster));
        assert_ne!(second.node, first.node);
        assert_ne!(served_as("a").node, first.node);
        assert_eq!(meta::get(&engine, FORMER_IDS).unwrap(), Some(vec![first.node, second.node]));
    }
}
