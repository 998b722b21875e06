//! The facts that are gathered about a host. `do_look` in `host.sh` prints them.
//!
//! A query that failed is recorded as a failure, so that it is never mistaken for the answer "no".

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use uuid::Uuid;

use super::{Files, RECORD, checksum};
use crate::cluster::status;
use crate::words::format_prefixes;
use kvs_client::api::manifest::MANIFEST_HEAD;
use kvs_client::api::sites::{SiteStatus, Sites};
use kvs_client::api::{Cluster, Envelope, QuorumStatus};

#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "a host can be in any combination of them")]
pub(super) struct Facts {
    /// Unmet requirements. Like the next two, these are only asked for by commands that install.
    pub problems: Vec<String>,
    pub architecture: String,
    /// The checksum of the binary.
    pub program: Option<String>,
    /// What `kvs --version` prints.
    pub version: String,
    /// The files in `/etc/kvs`, and `kvs.service`.
    pub files: Files,
    /// The files that an unfinished step has yet to move into place.
    pub staged: Files,
    pub has_data: bool,
    pub is_active: bool,
    /// Whether the node has yet to restart with the files that it has.
    pub is_stale: bool,
    /// Whether an update was interrupted, so that the binary and the settings may be bad.
    pub is_unproven: bool,
    pub has_left: bool,
    /// Whether a restore has moved its data aside, and has not started it since.
    pub is_cleared: bool,
    /// `None` if the node has not answered.
    pub node: Option<NodeFacts>,
    pub quorum: Quorum,
    pub sites: Option<Vec<Site>>,
    /// Each applied prefix, with the time of its last apply.
    pub applied: Option<Vec<String>>,
    /// Why the node cannot sync with all others, read a strong key or serve HTTPS, if it was asked to.
    pub failures: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Site {
    pub name: String,
    /// Its last contact, unless it is connected.
    pub away_since: Option<String>,
    /// Its scope, hubs and key.
    pub access: String,
    /// Whether its release [`is_too_old`], as of its last contact.
    pub is_too_old: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct NodeFacts {
    pub cluster: Option<Uuid>,
    pub version: String,
    pub keys: u64,
    pub is_ready: bool,
    pub members: Vec<String>,
    /// The members that it has a connection to.
    pub connected: Vec<String>,
    /// The running members whose release [`is_too_old`].
    pub too_old: Vec<String>,
    /// What `kvs status` warns about.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) enum Quorum {
    #[default]
    Unknown,
    /// The node has answered that it knows of none.
    Missing,
    Known(QuorumStatus),
}

impl Quorum {
    pub(super) fn known(&self) -> Option<&QuorumStatus> {
        if let Self::Known(status) = self { Some(status) } else { None }
    }
}

/// Whether a node of this version shares no protocol with this release.
pub(super) fn is_too_old(version: &str) -> bool {
    let number = version.trim_start_matches("kvs ");
    ["0.1.", "0.2.", "0.3.", "0.4.", "0.5."].iter().any(|release| number.starts_with(release))
}

impl Facts {
    /// Whether the binary or the running node [`is_too_old`]. They differ during an update.
    pub(super) fn is_too_old(&self) -> bool {
        is_too_old(&self.version) || self.node.as_ref().is_some_and(|it| is_too_old(&it.version))
    }

    /// Returns `None` unless the output is complete.
    pub(super) fn parse(answer: &str) -> Option<Self> {
        let mut facts = Self::default();
        for line in answer.lines() {
            let Some((value, name)) = line.strip_prefix('=').and_then(|it| it.split_once(' '))
            else {
                continue;
            };
            let Ok(value) = BASE64_STANDARD.decode(value) else { continue };
            if name == "end" {
                return Some(facts);
            }
            facts.add(name, &String::from_utf8_lossy(&value));
        }
        None
    }

    /// Includes a staged record, so that even half a step changes it.
    pub(super) fn record_checksum(&self) -> String {
        let records = [&self.files, &self.staged].into_iter().filter_map(|it| it.get(RECORD));
        checksum(records.cloned().collect::<String>().as_bytes())
    }

    fn add(&mut self, name: &str, value: &str) {
        let error = |field: &str| {
            serde_json::from_str::<Value>(value).ok()?.get(field)?.as_str().map(str::to_owned)
        };
        match name {
            "problems" => self.problems = value.lines().map(str::to_owned).collect(),
            "architecture" => value.trim().clone_into(&mut self.architecture),
            "program" => self.program = Some(value.trim().to_owned()),
            "version" => value.trim().clone_into(&mut self.version),
            "data" => self.has_data = true,
            "active" => self.is_active = true,
            "stale" => self.is_stale = true,
            "unproven" => self.is_unproven = true,
            "cleared" => self.is_cleared = true,
            "left" => self.has_left = true,
            "cluster" => self.node = serde_json::from_str(value).ok().as_ref().map(NodeFacts::of),
            "quorum" if error("code").is_some_and(|code| code == "feature_disabled") => {
                self.quorum = Quorum::Missing;
            }
            "quorum" => {
                self.quorum = serde_json::from_str(value).map_or(Quorum::Unknown, Quorum::Known);
            }
            "sites" => {
                let sites = serde_json::from_str::<Sites>(value).ok().map(|it| it.sites);
                self.sites = sites.map(|sites| sites.into_iter().map(Site::of).collect());
            }
            "manifests" => {
                let describe = |line| {
                    let Envelope { key, timestamp, .. } = serde_json::from_str(line).ok()?;
                    let prefix = key.as_str().trim_end_matches(MANIFEST_HEAD);
                    Some(format!("{:.19}Z {prefix}", timestamp.rfc3339()))
                };
                self.applied = value.lines().map(describe).collect();
            }
            "failure" => self.failures.push(error("detail").unwrap_or("no answer".to_owned())),
            _ => {
                let Some(file) = name.strip_prefix("file ") else { return };
                match file.strip_suffix(".staged") {
                    Some(file) => self.staged.insert(file.into(), value.into()),
                    None => self.files.insert(file.into(), value.into()),
                };
            }
        }
    }
}

impl Site {
    fn of(site: SiteStatus) -> Self {
        let is_too_old = site.software.as_deref().is_some_and(is_too_old);
        let SiteStatus { name, public_key, read, write, mut hubs, state, last_contact_at, .. } =
            site;
        let (read, write) = (format_prefixes(&read), format_prefixes(&write));
        hubs.sort();
        let hubs = hubs.join(", ");
        let access = format!("read: {read}; write: {write}; hubs: {hubs}; key: {public_key}");
        let away_since = (state != "connected").then(|| last_contact_at.unwrap_or_default());
        Self { name, away_since, access, is_too_old }
    }
}

impl NodeFacts {
    fn of(cluster: &Cluster) -> Self {
        let others = || cluster.peers();
        let too_old = others().filter(|it| it.state.is_up() && is_too_old(&it.software));
        let warnings = status::warnings(cluster).into_iter().filter(|(_, text)| !text.is_empty());
        Self {
            cluster: cluster.cluster_id,
            version: cluster.node.member.software.clone(),
            keys: cluster.keys,
            is_ready: cluster.node.unready.is_none(),
            members: others().map(|it| it.name.clone()).collect(),
            connected: others().filter(|it| it.connected).map(|it| it.name.clone()).collect(),
            too_old: too_old.map(|it| it.name.clone()).collect(),
            warnings: warnings.map(|(label, text)| format!("{label}: {text}")).collect(),
        }
    }
}
