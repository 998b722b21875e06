//! Writes an apply in one transaction.

use uuid::Uuid;

use super::{Pair, Wanted, conflict_error};
use crate::client::Client;
use crate::data::txn::TXN_BYTES_MAX;
use crate::error::{CliError, Result};
use crate::fleet::key_of;
use crate::output::format_size;
use kvs_client::api::manifest::MANIFEST_HEAD;
use kvs_client::api::request::{CompareBody, OperationBody, PutBody, TxnBody};
use kvs_client::api::{TxnOutcome, TxnResult};
use kvs_core::model::{Prefix, Timestamp};

/// A node may hang up on a body that it refuses if it is larger than this.
const DRAINED_BYTES_MAX: usize = 24 << 20;

/// Writes what differs, provided that every key is still as it was read. Returns the head's version.
pub(super) async fn commit(
    client: &Client,
    prefix: &Prefix,
    pairs: &[Pair<'_>],
) -> Result<(Uuid, Timestamp)> {
    let mut compare = Vec::new();
    let mut success = Vec::new();
    for pair in pairs {
        let key = key_of(prefix, pair.name.as_str())?;
        compare.push(CompareBody::version(&key, pair.old.map(|it| it.uuid)));
        match pair.new {
            None => success.push(OperationBody::delete(key.as_str())),
            // The head is always written, because its version stands for this apply.
            Some(_) if pair.has_value() && pair.name.as_str() != MANIFEST_HEAD => {}
            Some(Wanted { bytes, content_type, .. }) => {
                let put = PutBody::bytes(key.as_str(), bytes, content_type.as_str(), None::<&str>);
                success.push(put.into());
            }
        }
    }
    let body = serde_json::to_vec(&TxnBody { compare, success, ..TxnBody::default() });
    let body = body.unwrap_or_default();
    let size = body.len();
    let raise = |setting: &str, needed: usize| {
        format!("raise limits.{setting} on the node to at least {needed}")
    };
    if size > TXN_BYTES_MAX {
        return Err(CliError::Usage(format!(
            "nothing was applied: the change takes {}, and limits.body_bytes_max can be at most 64 \
             MiB; add the large files in several steps",
            format_size(size as u64)
        )));
    }
    let explain = |error: &CliError| match error.code() {
        "too_many_operations" => format!(
            "nothing was applied: too many files; {}",
            raise("txn_operations_max", pairs.len())
        ),
        "body_too_large" => format!(
            "nothing was applied: the change is too large; {}",
            raise("body_bytes_max", size)
        ),
        _ if error.is_in_doubt() && size > DRAINED_BYTES_MAX => {
            format!("{error}; you may have to {}", raise("body_bytes_max", size))
        }
        _ if error.status().is_some_and(|status| status < 500) => {
            format!("nothing was applied: {error}")
        }
        _ => format!("{error}; it was applied either wholly or not at all, so run it again"),
    };
    let response = client.send_txn(body).await.map_err(|error| error.context(explain))?;
    let TxnOutcome { succeeded, results, .. } = client.parse(&response)?;
    if !succeeded {
        return Err(conflict_error(prefix));
    }
    let head = key_of(prefix, MANIFEST_HEAD)?;
    let version = results.into_iter().find_map(|result| match result {
        TxnResult::Put { key, uuid, timestamp } if key == head => Some((uuid, timestamp)),
        _ => None,
    });
    version.ok_or_else(|| client.bad_response("the transaction has no result for the manifest"))
}
