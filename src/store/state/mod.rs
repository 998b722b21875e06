//! What the store keeps in memory: caches, indexes, quotas and the health of the disk.
//!
//! Each part knows only its own data. The parts that mirror the disk are updated after each commit.

pub(crate) mod admission;
mod audit;
mod backup_worker;
mod cached_meta;
mod changed;
mod context;
pub(crate) mod disk;
mod feed;
mod holds;
pub mod identity;
mod large_reads;
pub(crate) mod quota;
mod recent;
pub(crate) mod reports;
pub(crate) mod restored;
mod run_ends;
mod saved_tree;
mod sessions;
mod sites;
pub(crate) mod strong_keys;
mod system;
pub(crate) mod tree;
mod turns;
mod votes;
pub(crate) mod watchers;

pub(crate) use admission::AdmissionState;
pub use audit::Author;
pub use audit::refusals::RejectedAccess;
pub(crate) use audit::{AuditLog, AuditedWrite};
pub(crate) use backup_worker::{BackupPermit, BackupWorker};
pub(crate) use cached_meta::{CachedMeta, Due};
pub(crate) use changed::{ChangedKeys, RunningScans};
pub(crate) use context::CausalState;
pub(crate) use disk::DiskState;
pub(crate) use feed::{FeedBlock, FeedState, FeedWindow};
pub use holds::Holds;
pub(crate) use identity::Identity;
pub(crate) use large_reads::LargeReads;
pub use quota::{OverQuota, Usage};
pub(crate) use recent::RecordCache;
pub(crate) use run_ends::RunEnds;
pub(crate) use saved_tree::{SavedTree, SpanChanges};
pub(crate) use sessions::{SyncState, UnionLimits};
pub(crate) use sites::{PublicSums, SitesState};
pub(crate) use system::SystemState;
pub(crate) use tree::{Root, Tree};
pub(crate) use turns::{PatchTurns, Turn};
pub(crate) use votes::{VoteChanges, VoteState};
pub use watchers::WatchedChange;
