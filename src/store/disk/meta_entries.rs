//! The names of the entries in the meta family, each with what it holds.
//!
//! [`layout`](super::layout) shows them as its own: whoever reads or writes an entry names it as
//! `layout::NAME`, beside the functions that encode and decode it.

/// The [`Identity`](super::identity::Identity) of the node, under which the data was opened.
pub const IDENTITY: &str = "identity";
/// The `node.name` under which the data was last served.
pub const NAME: &str = "name";
/// The members that this node lists, to find them again after a restart.
pub const MEMBERS: &str = "members";
/// *High*, the latest timestamp of any record, and the bytes of the dead records.
pub const TOTALS: &str = "totals";
/// Present once the node has served: it never waits for its first data again.
pub const FILLED: &str = "filled";
/// The ids that this node had before it was restored or renamed, oldest first. Writes of
/// these origins are its own, too.
pub const FORMER_IDS: &str = "former_ids";
/// About when this node last had a whole session with each peer.
pub const SESSIONS: &str = "sessions";
/// The [`SystemSet`](crate::proto::system::SystemSet): what all nodes know besides the data.
pub const SYSTEM: &str = "system";
/// The [`Extent`](super::layout::Extent) of the remembered requests.
pub const REMEMBERED: &str = "remembered";
/// The [`Extent`](super::layout::Extent) of the reports of superseded writes.
pub const REPORTS: &str = "superseded";
/// The epoch of the feed, the first position of it, and the boot of the machine in which it began.
pub const FEED_EPOCH: &str = "feed_epoch";
/// The [`AuditQueue`](crate::store::audit): the last line of the audit log, and which lines the
/// store holds.
pub const AUDIT: &str = "audit";
