//! Finds the prefixes that `kvs apply` manages, where a change to a single key only causes drift.

use crate::client::{Client, key_path};
use crate::error::Result;
use kvs_client::api::code::Code;
use kvs_client::api::manifest::{MANIFEST_HEAD, REPORT_FOLDER, is_head};
use kvs_core::model::{Key, Prefix, Timestamp};

/// Returns the prefix whose manifest has its head at `key`.
pub(crate) fn prefix_of_head(key: &Key) -> Option<Prefix> {
    Prefix::parse(key.as_str().strip_suffix(MANIFEST_HEAD).filter(|_| is_head(key))?).ok()
}

/// Whether this key has a status, as followers before 0.7.0 stored them inside the site scope.
pub(crate) fn is_status(key: &Key) -> bool {
    key.as_str().split('/').any(|part| part == REPORT_FOLDER)
}

/// Returns the outermost prefix above `path` that has a manifest, or may have had one at the time
/// `or_at`. It overlooks one that the token may not read.
pub(crate) async fn applied_above(
    client: &Client,
    path: &str,
    or_at: Option<Timestamp>,
) -> Result<Option<Prefix>> {
    let past = or_at.map(|at| format!("?at={}", at.rfc3339()));
    let folders = path.match_indices('/').map(|(end, _)| path.split_at(end).0);
    let heads = folders.flat_map(|folder| Key::parse(&format!("{folder}/{MANIFEST_HEAD}")));
    for head in heads.filter(|head| !head.is_strong()) {
        for query in std::iter::once("").chain(past.as_deref()) {
            match client.get(&(key_path("kv", &head) + query)).await {
                Err(error) if matches!(error.status(), Some(401 | 403 | 404)) => {}
                Err(error) if !error.is(Code::PastUnknown) => return Err(error),
                _ => return Ok(prefix_of_head(&head)),
            }
        }
    }
    Ok(None)
}
