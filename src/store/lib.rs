//! The store: all access to this node's data goes through [`Store`].
//!
//! Reads go straight to the caches and the [`engine`]. Every change, whether from a client, a peer
//! or expiry, goes through a single [`writer`] and becomes visible only once it is durable. The
//! modules are layers, which `src/README.md` lists in order.
//!
//! [`Store`] itself has what clients ask for: reads, writes and transactions. Everything else has a
//! handle of its own:
//!
//! | handle | for |
//! |---|---|
//! | [`SyncSessions`] | replication between members |
//! | [`Votes`] | the quorum and its strong keys |
//! | [`HubSide`], [`SiteSide`], [`SharedRanges`] | the exchange between a site and its hub |
//! | [`Clocks`] | clocks that may be wrong |
//! | [`feed::Feed`] | watching changes |
//! | [`Past`] | reading keys as they were |
//! | [`Reports`] | writes that have lost a merge |
//! | [`StoredSystemSet`] | revocations and gossip keys |
//! | [`WriteAdmission`], [`Disk`] | whether the node takes writes, and whether it can |
//! | [`Maintenance`] | background tasks |

#![cfg_attr(
    not(any(test, feature = "test-util")),
    expect(unreachable_pub, reason = "`layout` exports these to tests")
)]

mod api;
mod batch;
mod clocks;
pub mod engine;
mod format;
pub mod repair;
mod shared;
mod sites;
mod state;
mod types;
mod votes;
mod write;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;

/// The parts of the disk format that the simulator and fuzzers inspect.
#[cfg(any(test, feature = "test-util"))]
pub mod layout {
    pub use super::format::context::decode_run;
    pub use super::format::meta::{
        GRANT, Grant, REPORTS, decode as decode_meta, encode as encode_meta,
    };
    pub use super::format::reports::{ReportCounts, decode_report, is_member_report, parse_place};
    pub use super::format::stored::{
        Body, LocalFlags, Revisions, Stored, Touched, ValueName, decode_summary, value_name,
    };
    pub use super::format::values::blob_key;
}

pub use api::admission::WriteAdmission;
pub use api::clocks::Clocks;
pub use api::disk::Disk;
pub use api::log::{Acknowledged, LogPage, LogQuery};
pub use api::read::children::{ChildEntry, ChildPlace};
pub use api::read::past::{Difference, Past, PastError};
pub use api::readiness::ReadyFor;
pub use api::reports::Reports;
pub use api::session::{ContextSnapshot, Exchange, ExchangeError, SyncSessions};
pub use api::sites::attempts::Attempt;
pub use api::sites::outbox::Outbox;
pub use api::sites::queue::{Cut, SendQueue, Taken, Unit};
pub use api::sites::{HubSide, SharedRanges, SiteSide};
pub use api::system::StoredSystemSet;
pub use api::votes::Votes;
pub use api::votes::propose::{Decision, StrongAttempt};
pub use api::votes::replica::{ReplicaPage, ReplicaValue};
pub use api::{Maintenance, Store, audit, backup, feed};
pub use clocks::{ClockReading, ClockVote, VoterTime};
#[cfg(any(test, feature = "test-util"))]
pub use engine::memory;
pub use engine::{Pinned, StorageError, rocks};
pub use format::{LostWrite, QuorumView};
pub use kvs_core::model::status::NodeMode;
pub use repair::damage::{Damage, visit_values};
pub use repair::verify;
pub use sites::on_hub::{SiteUnit, UnitResult};
pub use sites::on_site::HubMergeResult;
pub use state::{Holds, OverQuota, Usage, identity};
pub use types::{
    BASE_BYTES_MAX, Base, CURRENT_BYTES_MAX, Causal, Change, Counts, Entry, Lifetime, MergeResult,
    NotReady, Operation, OperationResult, Outcome, Page, PatchChange, Report, ReportPage, Reporter,
    Revision, Settings, StorageFault, Txn, TxnDone, Write, WriteError,
};
pub use votes::state::visit_votes;
pub use votes::{
    Answer, NewRecords, Selection, StrongBatch, StrongRefusal, StrongRequest, Task, Verdict,
};
pub use write::merge::Txns;
pub use write::resolve::{Dismissal, Resolution};
pub use write::shedding::OverloadDetector;
pub use write::waiting::Wait;
pub use write::writer;
