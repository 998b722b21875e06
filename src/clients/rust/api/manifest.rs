//! The values that `kvs apply` and `kvs follow` store. They are ordinary keys.
//!
//! A manifest is a [`ManifestHead`] and a [`FileList`]. The list is split into small parts by the
//! hash of each name, so that a change to one file sends only one part to the sites.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use kvs_core::model::site::covers;
use kvs_core::model::{Key, Prefix};

/// Has the head and the numbered parts. Like the files' names, it is relative to the prefix.
pub const MANIFEST_FOLDER: &str = ".kvs-manifest";
pub const MANIFEST_HEAD: &str = ".kvs-manifest/head";
/// What a token's scopes call the followers' statuses. Releases before 0.7.0 also stored statuses in
/// folders of this name.
pub const REPORT_FOLDER: &str = ".kvs-rollout";
/// The limit on a label or an author.
pub const NAME_CHARS_MAX: usize = 100;
pub const FILES_MAX: usize = 10_000;
/// The limit on a whole manifest.
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// The limit on a head or a report.
pub const NOTE_BYTES_MAX: u64 = 4 << 10;
pub const PARTS_MAX: usize = 1024;
/// How often a follower tells its node that it is running.
pub const HEARTBEAT: Duration = Duration::from_secs(10);
/// The most that the parts have on average.
const PART_BYTES: usize = 1400;
/// What a file adds to its part, besides its name.
const ENTRY_BYTES: usize = 42;

/// Its format is frozen.
#[derive(Debug, Serialize, Deserialize)]
pub struct ManifestHead {
    pub label: String,
    pub author: String,
    /// The [`list_hash`] of all parts together.
    pub hash: String,
    pub parts: usize,
    /// Which files only their owner may read: a bit for each, in the order of their names, in
    /// base64. A part has no room for that, because its format is frozen too.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub private: String,
    /// Asks each follower to undo, once, the edits that were made on its machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore: bool,
}

impl ManifestHead {
    /// Encodes [`Self::private`].
    #[must_use]
    pub fn mark_private(files: &FileList, private: &BTreeSet<Key>) -> String {
        let flags: Vec<_> = files.keys().map(|name| u8::from(private.contains(name))).collect();
        let byte = |flags: &[u8]| flags.iter().rev().fold(0, |byte, flag| byte << 1 | flag);
        let mut bytes: Vec<_> = flags.chunks(8).map(byte).collect();
        while bytes.pop_if(|last| *last == 0).is_some() {}
        STANDARD.encode(bytes)
    }

    /// Picks the private ones from the sorted `names` of all files. If in doubt, it picks them all.
    pub fn private_among<'a>(&self, names: impl Iterator<Item = &'a Key>) -> BTreeSet<Key> {
        let Ok(bytes) = STANDARD.decode(&self.private) else { return names.cloned().collect() };
        let flags = bytes.into_iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
        names
            .zip(flags)
            .filter(|(_, is_private)| *is_private)
            .map(|(name, _)| name.clone())
            .collect()
    }
}

/// A file's hash, and whether it is executable.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedFile(
    pub String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")] pub bool,
);

/// A [`Key`] is never absolute and has no `..`, so no name can lead out of a directory.
pub type FileList = BTreeMap<Key, ListedFile>;

/// What a follower has made of a manifest.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerReport {
    /// The version of the head. Unlike the hash or the label, it is new after a rollback. It is nil
    /// if the follower has not got any apply.
    pub manifest: Uuid,
    pub label: String,
    /// A hash of the follower's directory, which tells two followers on one site apart. It is
    /// empty if the follower has not tried the files.
    #[serde(default)]
    pub follower: String,
    /// `None` if the files have been checked, switched to and reloaded.
    pub error: Option<String>,
    /// With `error`, the label of the earlier apply whose files are still in use, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub still_runs: Option<String>,
    /// Whether the follower goes on running, and tells its node so every [`HEARTBEAT`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_heartbeat: bool,
    /// The first file that has been edited or deleted since it was installed. That is no failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edited: Option<String>,
    /// Why the follower could not roll back to these files, and what to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Whether the follower uses this prefix as its overlay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_overlay: bool,
    /// Whether the follower has no files only because it is still checking or loading its first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_installing: bool,
}

/// The first 128 bits of a BLAKE3 hash, in hex.
#[must_use]
pub fn short_hash(hash: blake3::Hash) -> String {
    hash.to_hex().split_at(32).0.to_owned()
}

#[must_use]
pub fn list_hash(files: &FileList) -> String {
    let mut hasher = blake3::Hasher::new();
    for (name, ListedFile(hash, is_executable)) in files {
        hasher
            .update(name.as_bytes())
            .update(&[0, u8::from(*is_executable)])
            .update(hash.as_bytes());
    }
    short_hash(hasher.finalize())
}

#[must_use]
pub fn split_list(files: &FileList) -> Vec<FileList> {
    let bytes: usize = files.keys().map(|name| name.as_bytes().len() + ENTRY_BYTES).sum();
    let count = bytes.div_ceil(PART_BYTES).next_power_of_two().min(PARTS_MAX);
    let mut parts = vec![FileList::new(); count];
    for (name, file) in files {
        let [low, high, ..] = *blake3::hash(name.as_bytes()).as_bytes();
        if let Some(part) = parts.get_mut(usize::from(u16::from_le_bytes([low, high])) % count) {
            part.insert(name.clone(), file.clone());
        }
    }
    parts
}

#[must_use]
pub fn is_manifest(name: &Key) -> bool {
    covers(MANIFEST_FOLDER, name.as_str())
}

/// Whether `key` is the head of a manifest under any prefix.
#[must_use]
pub fn is_head(key: &Key) -> bool {
    key.as_str().strip_suffix(MANIFEST_HEAD).is_some_and(|it| it.is_empty() || it.ends_with('/'))
}

/// The key in `folder` for the report on `prefix`, unless it would be too long.
#[must_use]
pub fn report_key(folder: &Prefix, prefix: &Prefix) -> Option<Key> {
    Key::parse(&format!("{folder}/{prefix}")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_head_fits_and_names_its_private_files() {
        let name = |number: usize| Key::parse(&format!("{number:05}")).unwrap();
        let files = (0..FILES_MAX).map(|it| (name(it), ListedFile(String::new(), false))).collect();
        let private = [0, 7, 8, 100, FILES_MAX - 1].map(name).into();
        let head = ManifestHead {
            label: "\u{1F600}".repeat(NAME_CHARS_MAX),
            author: "\u{1F600}".repeat(NAME_CHARS_MAX),
            hash: list_hash(&files),
            parts: PARTS_MAX,
            private: ManifestHead::mark_private(&files, &private),
            restore: true,
        };
        assert!(serde_json::to_vec(&head).unwrap().len() as u64 <= NOTE_BYTES_MAX);
        assert_eq!(head.private_among(files.keys()), private);
        assert_eq!(ManifestHead::mark_private(&files, &BTreeSet::new()), "");
    }
}
