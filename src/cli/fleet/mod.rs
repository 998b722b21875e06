//! The commands that take a directory to every site: `apply`, `follow` and `rollout`.
//!
//! A *follower* is a running `kvs follow`. It uses these modules:
//!
//! - `layers` reads the applies of its prefixes, and merges their files.
//! - `versions` stores the files, and `ownership` checks that no other user can change them.
//! - `attempt` remembers an apply that has not succeeded.
//! - `hook` runs the user's commands.
//! - `report` publishes the follower's status.
//!
//! `kvs apply` uses `git` to find out which files belong to the directory.

pub(crate) mod apply;
mod attempt;
pub(crate) mod follow;
mod git;
mod hook;
mod layers;
mod ownership;
mod report;
pub(crate) mod rollout;
mod versions;

use uuid::Uuid;

use crate::client::{Client, key_path, prefix_path};
use crate::data::import::source::is_site;
use crate::error::{CliError, Result};
use crate::output::envelope::EnvelopeExt as _;
use kvs_client::api::Envelope;
use kvs_client::api::code::Code;
use kvs_client::api::manifest::{MANIFEST_HEAD, ManifestHead, short_hash};
use kvs_client::api::rollout::Rollout;
use kvs_core::model::{Key, Prefix};

fn parse_prefix(text: &str) -> Result<Prefix, String> {
    match Prefix::parse(text).map_err(|error| error.to_string())? {
        prefix if prefix.as_str().is_empty() || prefix.is_strong() => {
            Err("choose a prefix that is neither empty nor under strong/, such as `config`".into())
        }
        prefix => Ok(prefix),
    }
}

fn key_of(prefix: &Prefix, name: &str) -> Result<Key> {
    Key::parse(&format!("{prefix}/{name}")).map_err(|why| CliError::Usage(format!("{name}: {why}")))
}

fn hash_of(bytes: &[u8]) -> String {
    short_hash(blake3::hash(bytes))
}

/// Lists the keys under `prefix` at one moment, and how they differ from their manifest.
async fn read_keys(client: &Client, prefix: &Prefix) -> Result<Rollout> {
    client.parse(&client.get(&(prefix_path("rollout", prefix) + "?keys=true")).await?)
}

/// The head of a manifest, as a node has it.
struct StoredHead {
    head: ManifestHead,
    uuid: Uuid,
    /// Any client of a site may have written such a head. Nobody can forge a member's origin.
    is_from_site: bool,
}

/// Returns `None` if the prefix has no valid head.
async fn read_head(client: &Client, prefix: &Prefix) -> Result<Option<StoredHead>> {
    let path = key_path("kv", &key_of(prefix, MANIFEST_HEAD)?) + "?format=envelope";
    let body = match client.get(&path).await {
        Err(error) if error.is(Code::KeyNotFound) => return Ok(None),
        read => read?,
    };
    let found: Envelope<'_> = client.parse(&body)?;
    let head = found.bytes().and_then(|bytes| serde_json::from_slice(bytes).ok());
    let is_from_site = is_site(found.origin);
    Ok(head.map(|head| StoredHead { head, uuid: found.uuid, is_from_site }))
}

/// Returns `None` if the key no longer has the value with this hash.
async fn read_file(client: &Client, key: &Key, hash: &str) -> Result<Option<Vec<u8>>> {
    match client.get(&key_path("kv", key)).await {
        Err(error) if error.is(Code::KeyNotFound) => Ok(None),
        read => Ok(Some(read?).filter(|bytes| hash_of(bytes) == hash)),
    }
}

fn failure(code: &'static str, message: impl Into<String>) -> CliError {
    CliError::Failed { code, message: message.into() }
}

fn not_applied(prefix: &Prefix) -> CliError {
    failure(
        "no_manifest",
        format!("{prefix}/ has no valid manifest; check the prefix, or run `kvs apply`"),
    )
}
