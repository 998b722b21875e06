//! The ledger, which lists every credential that a cluster has had, and whether it is retired.
//!
//! The ledger stops a stale copy of `keys/` from overwriting newer credentials. Each host keeps a
//! copy of the ledger, and its credentials are replaced only if the operator's ledger is at least
//! as new as that copy.
//!
//! A ledger is a two-phase set: a credential is added once and retired once. Ledger A is at least
//! as new as ledger B if A lists every credential in B, and has retired every credential that B has
//! retired.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Files;
use crate::cluster::inventory::Node;
use kvs_core::model::pem;
use kvs_core::proto::secret::Secret;
use kvs_runtime::certificate;

/// Credentials by their fingerprints.
pub(super) type Credentials = BTreeMap<String, Credential>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum Credential {
    Ca {
        subject: String,
    },
    Certificate {
        node: String,
    },
    TokenKey {
        file: String,
    },
    GossipKey {
        cluster: Uuid,
    },
    /// The access that a stolen node's files give. Replacing the CA retires it.
    Stolen {
        node: String,
    },
}

impl Credential {
    /// Returns the node whose certificate this is.
    fn node(&self) -> Option<&str> {
        if let Self::Certificate { node } = self { Some(node) } else { None }
    }

    /// Whether every host has it, and lets others in by it.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self, Self::Ca { .. } | Self::TokenKey { .. })
    }
}

impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ca { subject } => write!(f, "the CA {subject}"),
            Self::Certificate { node } => write!(f, "the certificate of {node}"),
            Self::TokenKey { file } => write!(f, "the token key {file}"),
            Self::GossipKey { .. } => write!(f, "the gossip key"),
            Self::Stolen { node } => write!(f, "the lockout of {node}"),
        }
    }
}

/// Returns the credentials among the `files` of a host, where the certificate is `node`'s.
pub(super) fn credentials(files: &Files, node: &str) -> Credentials {
    let mut found = Credentials::new();
    let mut add = |bytes: &[u8], credential| {
        found.insert(blake3::hash(bytes).to_hex().chars().take(32).collect(), credential)
    };
    for (path, text) in files {
        // A credential is the same in any file, and however its text is wrapped.
        let blocks = || pem::blocks(text).unwrap_or_default().into_iter();
        if path == "ca.pem" {
            for block in blocks() {
                let subject = certificate::subject(&block.der);
                add(&block.der, Credential::Ca { subject });
            }
        } else if let Some(file) = path.strip_prefix("keys/") {
            for block in blocks() {
                add(&block.der, Credential::TokenKey { file: file.to_owned() });
            }
        } else if let ("node.pem", Some(own)) = (path.as_str(), blocks().next()) {
            add(&own.der, Credential::Certificate { node: node.to_owned() });
        } else if let ("gossip.key", Ok(secret)) = (path.as_str(), Secret::parse(text)) {
            add(
                secret.to_text().as_bytes(),
                Credential::GossipKey { cluster: secret.cluster_id() },
            );
        }
    }
    found
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    #[serde(flatten)]
    pub credential: Credential,
    /// The revision that added it.
    pub added: u64,
    /// The revision that retired it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired: Option<u64>,
}

/// Only the entries decide whether one ledger is older than another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// Rises with each change of the entries.
    pub revision: u64,
    /// The command that made this revision, and when.
    pub changed_by: String,
    /// The members, each with the name that ssh has used for it.
    pub hosts: BTreeMap<String, String>,
    pub entries: BTreeMap<String, Entry>,
    /// How many voters there were before a removal, until there are as many again. Only a number
    /// above three is noted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voters: Option<usize>,
}

impl Ledger {
    /// Makes `held` the credentials in force, in a new revision if that is a change.
    ///
    /// Fails with a retired entry that is among them.
    pub(crate) fn update(&mut self, held: &Credentials, changed_by: &str) -> Result<(), Entry> {
        let revision = self.revision + 1;
        let mut entries = self.entries.clone();
        for (id, credential) in held {
            let new = || Entry { credential: credential.clone(), added: revision, retired: None };
            let entry = entries.entry(id.clone()).or_insert_with(new);
            if entry.retired.is_some() {
                return Err(entry.clone());
            }
        }
        for (id, entry) in &mut entries {
            // A restore begins another cluster, and says nothing about the secret of the old one.
            let is_replaced = !matches!(entry.credential, Credential::GossipKey { .. })
                || held.values().any(|credential| *credential == entry.credential);
            if is_replaced && !held.contains_key(id) {
                entry.retired.get_or_insert(revision);
            }
        }
        if entries != self.entries {
            (self.revision, self.entries) = (revision, entries);
            changed_by.clone_into(&mut self.changed_by);
        }
        Ok(())
    }

    pub(crate) fn add_retired(&mut self, id: String, credential: Credential) {
        self.revision += 1;
        let entry = Entry { credential, added: self.revision, retired: Some(self.revision) };
        self.entries.insert(id, entry);
    }

    /// Returns the credentials that have not been retired.
    pub(crate) fn in_force(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.entries.iter().filter(|(_, entry)| entry.retired.is_none())
    }

    /// Whether a node of this name has ever had a certificate.
    pub(crate) fn has_had_certificate(&self, name: &str) -> bool {
        let certificate = Credential::Certificate { node: name.to_owned() };
        self.entries.values().any(|entry| entry.credential == certificate) || self.was_stolen(name)
    }

    /// Returns the ids of the thefts of nodes with this name. Like TLS, this ignores case.
    pub(crate) fn thefts(&self, name: &str) -> impl Iterator<Item = &String> {
        self.entries.iter().filter_map(move |(id, entry)| match &entry.credential {
            Credential::Stolen { node } if node.eq_ignore_ascii_case(name) => Some(id),
            _ => None,
        })
    }

    pub(crate) fn was_stolen(&self, name: &str) -> bool {
        self.thefts(name).next().is_some()
    }

    /// Whether no node may have this name. 0.2.0 could give a stolen name to a new member, which
    /// keeps it.
    pub(crate) fn bans(&self, name: &str) -> bool {
        self.was_stolen(name) && !self.hosts.contains_key(name)
    }

    /// Whether this line of an inventory may lead to a stolen host.
    pub(crate) fn may_be_stolen(&self, node: &Node) -> bool {
        self.was_stolen(&node.name) && self.hosts.get(&node.name) != Some(&node.ssh)
    }

    /// Returns the former members whose certificates are from a CA that is still trusted. A new
    /// member may have the same name.
    pub(crate) fn removed_but_trusted(&self) -> BTreeSet<&str> {
        let cas = self.in_force().filter(|(_, it)| matches!(it.credential, Credential::Ca { .. }));
        let since = cas.map(|(_, it)| it.added).min().unwrap_or(u64::MAX);
        let certificates =
            || self.entries.values().filter_map(|it| Some((it.credential.node()?, it)));
        // A renewal adds a certificate in the revision that retires the old one.
        let was_removed = |(name, old): &(&str, &Entry)| {
            let is_successor =
                |(node, it): (&str, &Entry)| node == *name && Some(it.added) == old.retired;
            old.added >= since && old.retired.is_some() && !certificates().any(is_successor)
        };
        let names = certificates().filter(was_removed).map(|(name, _)| name);
        names.filter(|name| !self.was_stolen(name)).collect()
    }

    /// Whether it has retired a CA or a token key that the `earlier` ledger has not.
    pub(crate) fn revokes_more_than(&self, earlier: &Self) -> bool {
        self.entries.iter().any(|(id, entry)| {
            entry.credential.is_shared()
                && entry.retired.is_some()
                && earlier.entries.get(id).is_none_or(|it| it.retired.is_none())
        })
    }
}

/// What a host remembers, in `/etc/kvs/deployment.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The command that may change this host. Each step names the record that it expects.
    pub claimed_by: Uuid,
    /// The credentials that a command has put here. Any difference was made by hand.
    pub installed: Credentials,
    pub ledger: Ledger,
}

/// Something that a host knows and the keys do not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    /// Another copy of the keys has added this.
    Added(Credential),
    /// Another copy of the keys has retired this.
    Retired(Credential),
    AddedByHand(Credential),
    RemovedByHand(Credential),
}

impl Record {
    /// Compares a host, which has this record and the credentials `found`, with our ledger.
    pub(crate) fn differences(&self, found: &Credentials, ours: &Ledger) -> Vec<Difference> {
        let is_in_force = |id| ours.entries.get(id).is_some_and(|entry| entry.retired.is_none());
        let mut differences = Vec::new();
        for (id, Entry { credential, retired, .. }) in &self.ledger.entries {
            if !ours.entries.contains_key(id) {
                differences.push(Difference::Added(credential.clone()));
            } else if retired.is_some() && is_in_force(id) {
                differences.push(Difference::Retired(credential.clone()));
            }
        }
        for (id, credential) in found {
            if !ours.entries.contains_key(id) && !self.ledger.entries.contains_key(id) {
                differences.push(Difference::AddedByHand(credential.clone()));
            }
        }
        for (id, credential) in &self.installed {
            if !found.contains_key(id) && is_in_force(id) {
                differences.push(Difference::RemovedByHand(credential.clone()));
            }
        }
        differences
    }
}

impl Difference {
    /// Whether ignoring it would undo a rotation. A renewal revokes nothing.
    pub(crate) fn is_final(&self) -> bool {
        use Credential::{Ca, GossipKey, TokenKey};
        matches!(self, Self::Retired(Ca { .. } | TokenKey { .. } | GossipKey { .. }))
    }

    pub(crate) fn is_by_hand(&self) -> bool {
        matches!(self, Self::AddedByHand(_) | Self::RemovedByHand(_))
    }

    pub(crate) fn is_added(&self) -> bool {
        matches!(self, Self::Added(_) | Self::AddedByHand(_))
    }

    pub(crate) fn credential(&self) -> &Credential {
        let (Self::Added(it) | Self::Retired(it) | Self::AddedByHand(it) | Self::RemovedByHand(it)) =
            self;
        it
    }
}
