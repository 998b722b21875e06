//! Compares a record with the node's current value, for `import --changed`.

use std::time::Duration;

use reqwest::Response;
use reqwest::header::{ETAG, HeaderName};

use crate::client::{Client, NodeRequest, content_type, header_text, key_path};
use crate::data::lines::{ImportLine, ImportedLifetime};
use crate::data::write::TtlOption;
use crate::error::Result;
use crate::output::envelope::EnvelopeExt as _;
use crate::output::format_size;
use kvs_client::api::Envelope;
use kvs_client::api::code::Code;
use kvs_core::model::Timestamp;

const KVS_EXPIRES_AT: HeaderName = HeaderName::from_static("kvs-expires-at");
/// An import sends `expires_at` as a TTL, so the node never stores exactly the same time.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(1);

/// How a record differs from the node's value.
pub(super) enum Mismatch {
    None,
    /// Only the lifetime differs from that of the version with this `ETag`.
    Lifetime(String),
    /// The key is missing, or has other bytes or another content type.
    Value,
}

/// Reads the record's key and compares the two.
pub(super) async fn compare(client: &Client, record: &ImportLine) -> Result<Mismatch> {
    let request = NodeRequest::get(&key_path("kv", &record.key));
    let response = match client.send(request).await {
        Err(error) if error.is(Code::KeyNotFound) => return Ok(Mismatch::Value),
        // Writing anyway would push out the history that the user asked to keep.
        Err(error) if error.status() == Some(403) => {
            return Err(error.context(|cause| format!("--changed has to read the key: {cause}")));
        }
        response => response?,
    };
    let etag = header_text(&response, ETAG).unwrap_or_default();
    let expires_at =
        header_text(&response, KVS_EXPIRES_AT).and_then(|text| Timestamp::from_rfc3339(&text));
    if !has_value(client, response, record).await? {
        return Ok(Mismatch::Value);
    }
    Ok(compare_lifetime(record, expires_at, || etag))
}

/// Like [`compare`], with a value that has been read already.
pub(super) fn compare_with(current: &Envelope<'_>, record: &ImportLine) -> Mismatch {
    if current.bytes() != Some(&*record.value)
        || current.content_type.as_deref() != Some(record.content_type.as_str())
    {
        return Mismatch::Value;
    }
    let expires_at = current.expiry().and_then(Timestamp::from_rfc3339);
    compare_lifetime(record, expires_at, || format!("\"{}\"", current.uuid))
}

fn compare_lifetime(
    record: &ImportLine,
    expires_at: Option<Timestamp>,
    etag: impl FnOnce() -> String,
) -> Mismatch {
    let has_lifetime = match record.life {
        ImportedLifetime::Endless => expires_at.is_none(),
        ImportedLifetime::Until(wanted) => {
            expires_at.is_some_and(|at| at.distance(wanted) <= EXPIRY_TOLERANCE)
        }
        ImportedLifetime::Ttl(TtlOption::Keep) => true,
        // A TTL counts from each import, or a value that never changes would expire.
        ImportedLifetime::Ttl(TtlOption::For(_)) => false,
    };
    if has_lifetime { Mismatch::None } else { Mismatch::Lifetime(etag()) }
}

/// Compares a response with the record chunk by chunk, and stops at the first difference.
async fn has_value(client: &Client, mut response: Response, record: &ImportLine) -> Result<bool> {
    if content_type(&response).as_ref() != Some(&record.content_type) {
        return Ok(false);
    }
    let mut rest = &record.value[..];
    loop {
        let so_far = || format_size((record.value.len() - rest.len()) as u64);
        let Some(chunk) = client.read_chunk(&mut response, so_far).await? else {
            return Ok(rest.is_empty());
        };
        match rest.strip_prefix(&*chunk) {
            Some(after) => rest = after,
            None => return Ok(false),
        }
    }
}
