//! The single values of the meta family: each must be there in its form.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use super::{Check, RESTORE, problem_of};
use crate::model::member::KnownMember;
use crate::model::{NodeId, Timestamp};
use crate::proto::system::SystemSet;
use crate::store::audit::queue::AuditQueue;
use crate::store::disk::identity::Identity;
use crate::store::disk::layout::{self, Extent};
use crate::store::engine::Family;
use crate::store::mode::{self, NodeMode};
use crate::store::{ReadError, meta};

/// What the other passes compare with.
pub(super) struct MetaEntries {
    pub identity: Option<Identity>,
    pub requests: Extent,
    pub reports: Extent,
    pub audit: AuditQueue,
    /// The first position of the feed's epoch.
    pub epoch: Option<u64>,
}

impl Check<'_> {
    /// Verifies the single values.
    pub(super) fn meta(&mut self) -> MetaEntries {
        let identity: Option<Identity> = self.entry(layout::IDENTITY);
        let _: Option<Vec<KnownMember>> = self.entry(layout::MEMBERS);
        let _: Option<SystemSet> = self.entry(layout::SYSTEM);
        let _: Option<String> = self.entry(layout::NAME);
        let _: Option<()> = self.entry(layout::FILLED);
        let _: Option<BTreeMap<NodeId, Timestamp>> = self.entry(layout::SESSIONS);
        let _: Option<Vec<NodeId>> = self.entry(layout::FORMER_IDS);
        let _: Option<NodeMode> = self.entry(mode::MODE);
        let epoch: Option<(u64, u64, Option<String>)> = self.entry(layout::FEED_EPOCH);
        MetaEntries {
            identity,
            requests: self.entry(layout::REMEMBERED).unwrap_or_default(),
            reports: self.entry(layout::REPORTS).unwrap_or_default(),
            audit: self.entry(layout::AUDIT).unwrap_or_default(),
            epoch: epoch.map(|(_, begin, _)| begin),
        }
    }

    fn entry<T: DeserializeOwned>(&mut self, name: &str) -> Option<T> {
        self.count();
        let read: Result<Option<T>, ReadError> = meta(self.engine, name);
        match read {
            Ok(Some(entry)) => Some(entry),
            Ok(None) if name == layout::IDENTITY => {
                let problem = "the data are of no node".to_owned();
                self.found(Family::Meta, name, problem, RESTORE);
                None
            }
            Ok(None) => None,
            Err(error) => {
                self.found(Family::Meta, name, problem_of(&error), RESTORE);
                None
            }
        }
    }
}
