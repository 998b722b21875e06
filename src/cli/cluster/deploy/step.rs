//! The steps of a plan.

use std::path::PathBuf;

use super::{Changes, Command};

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Keeps other commands on this machine out of the keys.
    Lock,
    /// Tells the operator how things stand. A dry run leaves it out.
    Say(String),
    Warn(String),
    /// Shows a detail of the plan, also in a dry run.
    Detail {
        node: String,
        text: String,
    },
    /// Notes that a revocation has missed this member. The command goes on, and fails at its end.
    Miss(String),
    Fail(String),
    /// Has the operator type `word`.
    Confirm {
        word: &'static str,
        warning: String,
    },
    /// Checks a backup.
    Verify(PathBuf),
    /// Changes the keys.
    Save {
        text: String,
        changes: Changes,
    },
    /// Takes a node out of the inventory.
    Drop(String),
    /// Calls on different hosts, which run at the same time. The plan ends if one of them fails,
    /// unless that is only an attempt.
    Together(Vec<Call>),
    /// Plans again, with the facts gathered so far.
    Then(Command),
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    pub node: String,
    pub action: Action,
    /// What the operator is told, if anything.
    pub text: String,
    /// The checksum of the record that the host must have. Only a call that has one may change it.
    pub expected: Option<String>,
    /// In `/etc/kvs`, except for `kvs.service`.
    pub changes: Changes,
    pub program: Option<PathBuf>,
    /// Whether a failure counts as a [`Step::Miss`], after which the host gets no further changes.
    pub is_attempt: bool,
}

/// What a host does. `host.sh` has the details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    GatherFacts(ExtraFacts),
    /// Makes this command the only one that may change the host, and discards any staged files.
    Claim,
    /// Replaces files and, with `reloads`, waits until the node uses them.
    Install {
        reloads: bool,
    },
    /// Starts a node that is not running.
    Start,
    /// Restarts a running node with a new binary or new settings, and rolls it back unless it then
    /// syncs with `peers`. If it `may_vote`, it first waits until the other voters can do without it.
    Update {
        may_vote: bool,
        peers: Vec<String>,
    },
    /// Waits until the node is ready, and has synced with these.
    Sync(Vec<String>),
    StrongRead,
    /// Makes a request as a client would, from the node's own host.
    CheckHttps,
    AwaitGossipKey,
    BeginQuorum(Vec<String>),
    SetVoters(Vec<String>),
    /// Drops a member from the node's list, if it is down or goes down within `seconds`.
    Forget {
        member: String,
        seconds: u32,
    },
    Leave,
    /// Makes a backup, and moves it to this directory on the operator's machine.
    Backup {
        name: String,
        to: PathBuf,
    },
    /// Stops the node, and moves its data to the subdirectory of this name.
    Clear(String),
    Restore(PathBuf),
    Uninstall,
    Logs,
}

/// What to gather, besides the files and the state of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ExtraFacts {
    Nothing,
    /// Whether a node can be installed, which binary there is, and the sites.
    Requirements,
    Sites,
    /// The sites and the applied prefixes.
    Access,
    /// Whether the node can sync with these, read a strong key and serve HTTPS.
    Health(Vec<String>),
}

impl Call {
    /// Returns a call that leaves the host's files alone.
    pub(super) fn new(node: &str, action: Action, text: impl Into<String>) -> Self {
        let (node, text) = (node.to_owned(), text.into());
        Self {
            node,
            action,
            text,
            expected: None,
            changes: Vec::new(),
            program: None,
            is_attempt: false,
        }
    }
}
