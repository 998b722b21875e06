//! Single values stored by name, such as the member list, the node's mode and the system set.

use std::borrow::Cow;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::check::{REPAIR, Verifier};
use super::codec;
use super::codec::DECODE_BYTES_MAX;
pub use super::codec::encode;
use super::overlay::Overlay;
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::member::KnownMember;
use kvs_core::model::status::NodeMode;
use kvs_core::model::{NodeId, SiteScope, Timestamp};
use kvs_core::proto::site::Terms;
use kvs_core::proto::system::SystemSet;

pub(crate) const IDENTITY: &str = "identity";
/// The `node.name` that last used this data directory.
pub(crate) const NAME: &str = "name";
/// The ids this node had before it was restored or renamed, oldest first.
pub(crate) const FORMER_IDS: &str = "former_ids";
/// When the cluster was started from a backup, if it was.
pub(crate) const RESTORED_AT: &str = "restored_at";
/// The known members, so that the node can find them after a restart.
pub(crate) const MEMBERS: &str = "members";
pub(crate) const TOTALS: &str = "totals";
/// Present once the node has served in a cluster. It then never waits for initial data again.
pub(crate) const BOOTSTRAPPED: &str = "filled";
/// Present if the cluster is known to have data, so that the node must not start serving on its own.
pub(crate) const MUST_SYNC: &str = "must_sync";
/// The terms that a site was last given.
pub const GRANT: &str = "grant";
/// Present if a repair or a new disk has lost records. Only a site reads it, and adds the date of its
/// next terms.
pub(crate) const DATA_LOST: &str = "data_lost";
/// On a site, the lifetimes that it has set after this time are by a clock that may have missed
/// the last downtime.
pub(crate) const UNCHECKED_SINCE: &str = "unchecked_since";
/// On a site, how far its machine's clock was ahead of its last hub's, as one in local time is.
pub(crate) const MACHINE_AHEAD: &str = "machine_ahead";
/// On a site, `true` if its machine's clock agreed with its last hub's.
pub(crate) const MACHINE_WAS_RIGHT: &str = "machine_was_right";
/// On a site, the number of times that keys have left it since its files were last wiped. Releases
/// before 0.6.0 have neither counted nor wiped.
pub(crate) const UNWIPED: &str = "unwiped";
/// The date of the terms for which [`UNWIPED`] holds.
pub(crate) const UNWIPED_TERMS: &str = "unwiped_terms";
/// On a site, how often it has tried to send its backlog in one unit, and when it first did.
pub(crate) const UPLOAD_ATTEMPTS: &str = "upload_attempts";
/// The same for the times that the hub has had no room for it.
pub(crate) const FIT_ATTEMPTS: &str = "fit_attempts";
/// The same for the backlog from its hub.
pub(crate) const DOWNLOAD_ATTEMPTS: &str = "download_attempts";
/// The seed of the quorum's generation in which some member has met a copy of a voter, and the
/// voter's name.
pub(crate) const COPIED_VOTER: &str = "copied_voter";
/// The node may have removed all trace of a key that had a value at any time before this.
pub(crate) const FORGOTTEN_UNTIL: &str = "forgotten_until";
pub(crate) const SYSTEM: &str = "system";
pub(crate) const MODE: &str = "mode";
/// The feed's epoch, its first position, and the boot id at its start.
pub(crate) const FEED_EPOCH: &str = "feed_epoch";
/// The extent of the log of remembered requests.
pub(crate) const REQUESTS: &str = "requests";
/// The [`ReportCounts`](super::ReportCounts).
pub const REPORTS: &str = "reports";

/// The allocation limit for decoding the system set. It fits the maximum number of revocations and
/// gossip keys.
const SYSTEM_BYTES_MAX: usize = 8 << 20;

/// New values by name. `None` deletes the entry.
pub(crate) type MetaChanges = Vec<(Cow<'static, str>, Option<Vec<u8>>)>;

/// What a site remembers of its last hub.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The hash of the join string that the terms were given for.
    pub join: [u8; 32],
    /// What the hub has given.
    pub terms: Terms,
    /// The part of the scope whose keys have all arrived.
    pub served: SiteScope,
}

/// Decodes the meta entry called `name`.
///
/// # Errors
/// Returns [`StorageError::Damaged`] if the bytes are malformed.
pub fn decode<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, StorageError> {
    let path = format!("meta/{name}");
    if name == SYSTEM {
        return codec::decode::<T, SYSTEM_BYTES_MAX>(&path, bytes);
    }
    codec::decode::<T, DECODE_BYTES_MAX>(&path, bytes)
}

pub(crate) fn get<T: DeserializeOwned>(
    engine: &dyn Engine,
    name: &str,
) -> Result<Option<T>, StorageError> {
    engine.get(Family::Meta, name.as_bytes())?.map(|bytes| decode(name, &bytes)).transpose()
}

impl Overlay<'_> {
    pub(crate) fn meta<T: DeserializeOwned>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, StorageError> {
        self.get(Family::Meta, name.as_bytes())?.map(|bytes| decode(name, &bytes)).transpose()
    }

    pub(crate) fn put_meta(&mut self, name: &str, value: &impl Serialize) {
        self.put(Family::Meta, name.as_bytes(), &encode(value));
    }
}

impl Verifier<'_> {
    /// Reads a meta entry, and reports it if it is unreadable.
    pub(crate) fn meta<T: DeserializeOwned>(&mut self, name: &str) -> Option<T> {
        self.count();
        self.decoded(Family::Meta, name.as_bytes(), get(self.engine, name), REPAIR)?
    }
}

/// Checks the entries that belong to no other family.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
    check.meta::<Vec<KnownMember>>(MEMBERS);
    check.meta::<SystemSet>(SYSTEM);
    check.meta::<String>(NAME);
    check.meta::<Timestamp>(RESTORED_AT);
    check.meta::<()>(BOOTSTRAPPED);
    check.meta::<()>(MUST_SYNC);
    check.meta::<Vec<NodeId>>(FORMER_IDS);
    check.meta::<NodeMode>(MODE);
    check.meta::<(u64, String)>(COPIED_VOTER);
    check.meta::<Grant>(GRANT);
    check.meta::<Option<Timestamp>>(DATA_LOST);
    check.meta::<Timestamp>(UNCHECKED_SINCE);
    check.meta::<Duration>(MACHINE_AHEAD);
    check.meta::<bool>(MACHINE_WAS_RIGHT);
    check.meta::<u64>(UNWIPED);
    for attempts in [UPLOAD_ATTEMPTS, FIT_ATTEMPTS, DOWNLOAD_ATTEMPTS] {
        check.meta::<(u32, Timestamp)>(attempts);
    }
    check.meta::<Timestamp>(UNWIPED_TERMS);
    check.meta::<Timestamp>(FORGOTTEN_UNTIL);
    if check.engine.get(Family::Meta, IDENTITY.as_bytes())?.is_none() {
        check.found(Family::Meta, IDENTITY.as_bytes(), "the node's identity is missing", REPAIR);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::tests::{filled, plant};

    #[tokio::test]
    async fn verify_finds_damaged_entries() {
        let (engine, _) = filled().await;
        for name in [IDENTITY, FEED_EPOCH, TOTALS, MUST_SYNC, MODE] {
            plant(&engine, Family::Meta, name.as_bytes(), Some(b"?"), &[("meta", name)]);
        }
    }
}
