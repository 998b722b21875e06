//! Reading all keys under a prefix at once, for responses that have no pages.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::StreamExt as _;

use super::access::Caller;
use super::error::Error;
use super::memory::{self, CONTENT_FACTOR, Reserved};
use super::{Consistency, Ops};
use crate::api::code::Code;
use crate::model::{Key, TextPrefix};
use crate::store::Entry;
use crate::store::feed::Scope;

/// The sizes to try before `limits.body_bytes_max`. Most ranges are small, and reserving the
/// maximum for each would make them queue for memory.
const BYTES_STEPS: [usize; 2] = [16 << 10, 1 << 20];
/// What an entry counts for, besides its key and value.
const ENTRY_BYTES: usize = 256;

/// Returns the name to list a key under, or `None` to leave it out.
pub(super) type Naming = Arc<dyn Fn(&Key) -> Option<String> + Send + Sync>;

pub(super) struct Gather {
    /// They must not overlap, and the caller must have the right to read them.
    pub(super) parts: Vec<Scope>,
    pub(super) consistency: Consistency,
    pub(super) with_values: bool,
    pub(super) naming: Naming,
}

impl Gather {
    /// Describes every value under `prefix`, each listed under its key.
    pub(super) fn all(prefix: TextPrefix, consistency: Consistency) -> Self {
        let naming = Arc::new(|key: &Key| Some(key.to_string()));
        Self { parts: vec![Scope::Starting(prefix)], consistency, with_values: true, naming }
    }
}

pub(super) struct Gathered {
    /// The first key of each name.
    pub(super) entries: BTreeMap<String, (Key, Entry)>,
    /// Covers the key and version of everything that has a name, in whichever order they came.
    pub(super) digest: u64,
    bytes: usize,
    bytes_max: usize,
}

impl Gathered {
    fn add(&mut self, name: Option<String>, key: Key, entry: Entry, with_value: bool) {
        let Some(name) = name else { return };
        self.digest ^= short_hash(&[key.as_bytes(), entry.header.version.uuid.as_bytes()]);
        if !self.entries.contains_key(&name) {
            self.bytes += ENTRY_BYTES + 2 * key.as_str().len();
            self.bytes += if with_value { memory::value_bytes(&entry.header) } else { 0 };
            let body = entry.body.filter(|_| with_value);
            self.entries.insert(name, (key, Entry { header: entry.header, body }));
        }
    }

    fn is_too_large(&self) -> bool {
        self.bytes > self.bytes_max
    }
}

impl Ops {
    /// Reads whole ranges. On this node, each is one snapshot, except for large values.
    ///
    /// # Errors
    /// `body_too_large` beyond `limits.body_bytes_max`.
    pub(super) async fn gather(
        &self,
        caller: &Caller,
        gather: &Gather,
    ) -> Result<Reserved<Gathered>, Error> {
        let most = self.config().limits.body_bytes_max;
        for bytes_max in BYTES_STEPS.into_iter().filter(|step| *step < most).chain([most]) {
            let permit = self.responses.permit(caller.address, CONTENT_FACTOR * bytes_max).await?;
            let found = match gather.consistency {
                Consistency::Local => self.gather_here(gather, bytes_max).await?,
                Consistency::Quorum => self.gather_from_quorum(gather, bytes_max).await?,
            };
            if let Some(found) = found.filter(|found| !found.is_too_large()) {
                let text_bytes = found.bytes / 3 * 4;
                return Ok(Reserved::new(found, text_bytes, permit));
            }
        }
        let detail =
            format!("the list exceeds {most} bytes (limits.body_bytes_max); use a longer prefix");
        Err(Error::new(Code::BodyTooLarge, detail))
    }

    async fn gather_here(
        &self,
        gather: &Gather,
        bytes_max: usize,
    ) -> Result<Option<Gathered>, Error> {
        let with_values = gather.with_values;
        let mut found = nothing(bytes_max);
        for part in &gather.parts {
            let naming = Arc::clone(&gather.naming);
            let visit = move |found: &mut Gathered, key: Key, entry: Entry| {
                found.add(naming(&key), key, entry, with_values);
                if found.is_too_large() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };
            found = self.store().fold(part.clone(), found, visit).await?;
        }
        // Large values are stored apart, and may be newer than the snapshot. The digest is then too
        // old, which only costs the client another read.
        for (name, (key, entry)) in std::mem::take(&mut found.entries) {
            if found.is_too_large() {
                return Ok(None);
            }
            let entry = if with_values && entry.body.is_none() {
                let Some(whole) = self.store().get(&key).await? else { continue };
                found.bytes +=
                    whole.content_bytes().saturating_sub(memory::value_bytes(&entry.header));
                whole
            } else {
                entry
            };
            found.entries.insert(name, (key, entry));
        }
        Ok(Some(found))
    }

    async fn gather_from_quorum(
        &self,
        gather: &Gather,
        bytes_max: usize,
    ) -> Result<Option<Gathered>, Error> {
        let mut found = nothing(bytes_max);
        for part in &gather.parts {
            let mut pages = self.strong_pages(part).await?;
            while let Some(page) = self.promptly(async { pages.next().await.transpose() }).await? {
                for (key, entry) in page {
                    found.add((gather.naming)(&key), key, entry, gather.with_values);
                }
                if found.is_too_large() {
                    return Ok(None);
                }
            }
        }
        Ok(Some(found))
    }
}

fn nothing(bytes_max: usize) -> Gathered {
    Gathered { entries: BTreeMap::new(), digest: 0, bytes: 0, bytes_max }
}

/// Hashes the concatenation of `parts`.
pub(super) fn short_hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    let mut hash = [0; 8];
    hasher.finalize_xof().fill(&mut hash);
    u64::from_le_bytes(hash)
}
