//! Node configuration.
//!
//! `default.toml` defines and documents all defaults. The configuration file, the environment and
//! `--set` override them, in that order. [`Config::load`] validates the result once, so other
//! modules can rely on it.

#![expect(missing_docs, reason = "default.toml documents every table and key")]

mod address;
mod load;
mod validate;
pub mod web;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Deserializer};

pub use address::{TrustedProxies, listen_advice};
use kvs_core::model::duration;
pub use load::{DEFAULT_TOML, LoadedConfig};

/// All settings of a node. See `default.toml` for each field's meaning, range and default.
#[derive(Clone, Debug, Deserialize)]
pub struct Config {
    pub cas_enabled: bool,
    pub revision_history_enabled: bool,
    pub revision_history_depth: u32,
    pub clustering_enabled: bool,
    pub node: NodeConfig,
    pub http: HttpConfig,
    pub auth: AuthConfig,
    pub audit: AuditConfig,
    pub backup: BackupConfig,
    pub gossip: GossipConfig,
    pub peer: PeerConfig,
    pub storage: StorageConfig,
    pub sync: SyncConfig,
    pub quorum: QuorumConfig,
    pub limits: LimitsConfig,
    /// The address settings whose host names did not resolve, by key. They have stand-ins for now.
    #[serde(skip)]
    pub unresolved: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct NodeConfig {
    pub name: String,
    #[serde(deserialize_with = "path")]
    pub data_dir: PathBuf,
}

#[derive(Clone, Debug, Deserialize)]
pub struct HttpConfig {
    #[serde(deserialize_with = "address")]
    pub listen: SocketAddr,
    pub insecure: bool,
    pub hosts: Vec<String>,
    pub origins: Vec<String>,
    pub trusted_proxies: TrustedProxies,
    #[serde(default)]
    pub tls: HttpsConfig,
    /// Only `kvs serve --socket` sets this.
    #[serde(skip)]
    pub socket: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct HttpsConfig {
    #[serde(default, deserialize_with = "optional_path")]
    pub cert: Option<PathBuf>,
    #[serde(default, deserialize_with = "optional_path")]
    pub key: Option<PathBuf>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct AuthConfig {
    #[serde(default, deserialize_with = "optional_path")]
    pub keys_dir: Option<PathBuf>,
    #[serde(deserialize_with = "positive_duration")]
    pub token_lifetime_max: Duration,
    pub allow_anonymous_read: bool,
    pub allow_anonymous_write: bool,
    /// The `scope` claim that a request without a token gets. If this and `keys_dir` are unset, it
    /// gets everything. `kvs serve` always decides it, with [`Self::grant_anonymous`].
    #[serde(skip)]
    pub anonymous_scopes: Option<String>,
}

impl AuthConfig {
    /// Gives requests without a token these `scopes`, which may be empty.
    pub fn grant_anonymous(&mut self, scopes: &str) {
        let opens = self.keys_dir.is_none() && scopes.split_whitespace().any(|it| it == "admin");
        self.anonymous_scopes = (!opens).then(|| scopes.to_owned());
    }

    /// Whether every request may do anything.
    pub fn is_open(&self) -> bool {
        self.keys_dir.is_none() && self.anonymous_scopes.is_none()
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct AuditConfig {
    pub enabled: bool,
    pub bytes_max: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct BackupConfig {
    #[serde(default, deserialize_with = "optional_path")]
    pub dir: Option<PathBuf>,
    #[serde(default, deserialize_with = "optional_duration")]
    pub every: Option<Duration>,
    pub keep: usize,
}

#[derive(Clone, Debug, Deserialize)]
pub struct GossipConfig {
    #[serde(deserialize_with = "address")]
    pub listen: SocketAddr,
    #[serde(default, deserialize_with = "advertised")]
    pub advertise: Option<SocketAddr>,
    pub seeds: Vec<String>,
    #[serde(default, deserialize_with = "optional_path")]
    pub key_file: Option<PathBuf>,
    #[serde(deserialize_with = "positive_duration")]
    pub probe_period: Duration,
    #[serde(deserialize_with = "positive_duration")]
    pub forget_after: Duration,
}

#[derive(Clone, Debug, Deserialize)]
pub struct PeerConfig {
    #[serde(deserialize_with = "address")]
    pub listen: SocketAddr,
    #[serde(default, deserialize_with = "advertised")]
    pub advertise: Option<SocketAddr>,
    #[serde(default, deserialize_with = "optional_path")]
    pub ca: Option<PathBuf>,
    #[serde(default, deserialize_with = "optional_path")]
    pub cert: Option<PathBuf>,
    #[serde(default, deserialize_with = "optional_path")]
    pub key: Option<PathBuf>,
}

/// When a write counts as durable and is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Durability {
    /// After syncing to disk. Survives power loss.
    Sync,
    /// After handing the data to the operating system. Survives a process crash only.
    Os,
}

impl TryFrom<String> for Durability {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        match text.as_str() {
            "sync" => Ok(Self::Sync),
            "os" => Ok(Self::Os),
            _ => Err(format!("`{text}` is not a durability mode; use \"sync\" or \"os\"")),
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct StorageConfig {
    pub durability: Durability,
    pub cache_bytes: usize,
    pub feed_bytes_max: usize,
    pub superseded_bytes_max: usize,
    pub free_bytes_min: u64,
    #[serde(deserialize_with = "positive_duration")]
    pub tombstones_kept: Duration,
    pub dead_bytes_max: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct SyncConfig {
    #[serde(deserialize_with = "positive_duration")]
    pub interval: Duration,
    pub push: bool,
    pub metered: bool,
    #[serde(deserialize_with = "positive_duration")]
    pub clock_drift_max: Duration,
    #[serde(deserialize_with = "positive_duration")]
    pub bootstrap_wait: Duration,
    pub serve_alone: bool,
    #[serde(deserialize_with = "duration_or_zero")]
    pub catch_up_wait: Duration,
}

#[derive(Clone, Debug, Deserialize)]
pub struct QuorumConfig {
    #[serde(deserialize_with = "positive_duration")]
    pub timeout: Duration,
}

#[derive(Clone, Debug, Deserialize)]
pub struct LimitsConfig {
    pub value_bytes_max: usize,
    pub body_bytes_max: usize,
    pub body_memory_bytes_max: usize,
    pub answer_memory_bytes_max: usize,
    pub txn_operations_max: usize,
    pub range_operations_max: usize,
    pub idempotency_bytes_max: u64,
    pub requests_per_second: usize,
    pub connections_max: usize,
    pub connections_per_address_max: usize,
    pub waiting_max: usize,
    pub waiting_bytes_max: usize,
    pub sessions_per_owner_max: usize,
    #[serde(deserialize_with = "positive_duration")]
    pub request_timeout: Duration,
    #[serde(deserialize_with = "positive_duration")]
    pub idle_timeout: Duration,
    #[serde(deserialize_with = "positive_duration")]
    pub shutdown_wait: Duration,
}

fn positive_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    duration::parse(&text).map_err(serde::de::Error::custom)
}

fn duration_or_zero<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    match String::deserialize(from)?.as_str() {
        "0" | "0s" => Ok(Duration::ZERO),
        text => duration::parse(text).map_err(serde::de::Error::custom),
    }
}

fn optional_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    positive_duration(from).map(Some)
}

fn path<'de, D: Deserializer<'de>>(from: D) -> Result<PathBuf, D::Error> {
    crate::input::path(String::deserialize(from)?).map_err(serde::de::Error::custom)
}

fn optional_path<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    path(from).map(Some)
}

fn address<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(from)?;
    address::resolve(&text).map_err(serde::de::Error::custom)
}

fn advertised<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(from)?;
    address::check_remote(&text).map_err(serde::de::Error::custom)?;
    address::resolve(&text).map(Some).map_err(serde::de::Error::custom)
}

/// An invalid configuration. The message names the key or file and suggests a fix.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file, key or value could not be parsed. Multiple problems appear one per line.
    #[error("{0}")]
    Invalid(String),
    /// A value is out of range or conflicts with another setting.
    #[error("{key}: {problem}")]
    Range { key: &'static str, problem: String },
}

impl ConfigError {
    fn unknown(key: &str, source: &str, advice: Option<String>) -> Self {
        let advice = advice.map_or_default(|it| format!("; {it}"));
        let hint = "`kvs config default` lists all keys";
        Self::Invalid(format!("unknown key `{key}` in {source}{advice} ({hint})"))
    }
}

/// A key with its effective value.
#[derive(Clone, Debug)]
pub struct EffectiveSetting {
    /// The dotted name, such as `http.listen`.
    pub key: String,
    /// `None` if the key is optional and unset.
    pub value: Option<toml::Value>,
    /// The file, variable or option that set the value, or `None` for the default.
    pub source: Option<String>,
}

impl Config {
    /// Applies `file`, `env` and the `--set` pairs to the defaults and validates the result.
    ///
    /// # Errors
    /// Lists every problem, naming the key and where it was set.
    pub fn load(
        file: Option<&Path>,
        env: &BTreeMap<String, String>,
        sets: &[(String, String)],
    ) -> Result<Self, ConfigError> {
        Self::load_unchecked(file, env, sets)?.into_valid()
    }

    /// Looks up the [`Self::unresolved`] names, which blocks. If any of them resolves now, returns
    /// the configuration with its address. That has not been checked for [`Self::faults`].
    pub fn resolve_again(&self) -> Option<Self> {
        let mut next = self.clone();
        for (key, text) in &self.unresolved {
            let Ok(address) = address::resolve(text) else { continue };
            match key.as_str() {
                "http.listen" => next.http.listen = address,
                "gossip.listen" => next.gossip.listen = address,
                "peer.listen" => next.peer.listen = address,
                "gossip.advertise" => next.gossip.advertise = Some(address),
                _ => next.peer.advertise = Some(address),
            }
            next.unresolved.remove(key);
        }
        Some(next).filter(|next| next.unresolved != self.unresolved)
    }

    /// Warns about a member through which anyone gets past the other members' tokens.
    pub fn open_member_warning(&self) -> Option<&'static str> {
        let warning = "this member requires no tokens, so whoever can reach it is an admin of the \
                       whole cluster, even if the other members require them; set auth.keys_dir, \
                       and drop --anonymous-scopes";
        (self.clustering_enabled && self.auth.is_open()).then_some(warning)
    }

    /// Like [`Self::load`], but returns the configuration even if it has problems.
    ///
    /// # Errors
    /// Fails only if the file cannot be read or is not valid TOML.
    pub fn load_unchecked(
        file: Option<&Path>,
        env: &BTreeMap<String, String>,
        sets: &[(String, String)],
    ) -> Result<LoadedConfig, ConfigError> {
        let text = file.map(load::read).transpose()?;
        let source = file.map_or_default(|f| f.display().to_string());
        load::load_unchecked(text.as_deref().map(|text| (text, source.as_str())), env, sets)
    }

    /// Returns the defaults with clustering off, since clustering requires certificates.
    ///
    /// # Errors
    /// Fails only if `default.toml` itself is invalid.
    pub fn defaults() -> Result<Self, ConfigError> {
        Self::load(None, &BTreeMap::new(), &[("clustering_enabled".into(), "false".into())])
    }

    /// Earlier revisions stored per key; 0 when the history is off.
    pub fn history_depth(&self) -> u32 {
        if self.revision_history_enabled { self.revision_history_depth } else { 0 }
    }
}

#[cfg(test)]
mod tests;
