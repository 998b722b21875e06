//! Why a data directory cannot be opened.

use std::path::PathBuf;

use uuid::Uuid;

use super::StorageError;

/// An error opening a data directory. Its data is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The engine failed, or an entry is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The database is in a format that this version of kvs does not know.
    #[error(
        "{} was written by a version of kvs with another disk format, and has not been touched; \
         run that version again, or restore a backup from before the upgrade",
        .0.display()
    )]
    OtherFormat(PathBuf),
    /// The directory is a site's, and this node is none.
    #[error(
        "the data directory belongs to a site; start it with --join, or use an empty node.data_dir"
    )]
    IsSite,
    /// This node is a site, and the directory has another kind of node's data.
    #[error(
        "the data directory belongs to a member or a standalone node, and a site would drop its \
         data; give the site an empty directory with --data-dir"
    )]
    IsMember,
    /// The directory is that of the voter with this name, and the node has another.
    #[error(
        "the data directory belongs to the voter {0}, whose votes would be lost under another name. \
         Start it as {0}, replace it with `kvs quorum set`, and then rename it. If this is a copy, \
         run `kvs repair` on it first"
    )]
    RenamedVoter(String),
    /// The directory was that of a duplicate, and nobody has released it.
    #[error(
        "this node was sent away because another {0} was already running. To keep that one, remove \
         or rename this one. To use this one, stop both, and run `kvs repair` on this directory. If \
         a voter was copied, first see \"A voter was copied\" in deploy/docs/RUNBOOKS.md"
    )]
    Duplicate(String),
    /// The directory belongs to a different cluster.
    #[error(
        "the data directory belongs to cluster {found}, but gossip.key_file or the join string is \
         for cluster {configured}; use the matching secret or an empty node.data_dir"
    )]
    OtherCluster {
        /// The cluster recorded in the directory.
        found: Uuid,
        /// The cluster that the configured secret belongs to.
        configured: Uuid,
    },
}
