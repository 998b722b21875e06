//! Compares and writes the small records of a round, in one request each.

use reqwest::Method;
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::changed::{self, Mismatch};
use super::source::SMALL_BYTES_MAX;
use super::{Import, ImportOutcome};
use crate::client::Client;
use crate::client::retry::Attempts;
use crate::data::lines::ImportLine;
use crate::data::write::TtlOption;
use crate::error::Result;
use kvs_client::api::Base64;
use kvs_client::api::batch::BatchResult;
use kvs_client::api::manifest::is_head;
use kvs_core::model::{ContentType, Key};
use kvs_runtime::clock::Clock;

/// With keys and values of this size, a body stays below the 1 MiB that many proxies allow.
pub(super) const BYTES_MAX: usize = 512 << 10;

/// What is left to do for a record.
pub(super) enum Next {
    Done(ImportOutcome),
    /// It needs a request of its own, which also explains why it has failed in the batch. It
    /// comes with how it differs, if that is known.
    Alone(Option<Mismatch>),
}

#[derive(Serialize)]
struct Operation<'a> {
    put: Put<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expected: Option<&'a Json>,
}

#[derive(Serialize)]
struct Put<'a> {
    key: &'a Key,
    content_type: &'a ContentType,
    data_base64: Base64<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<TtlOption>,
}

/// Whether a record can be part of a batch.
pub(super) fn takes(record: &ImportLine) -> bool {
    record.value.len() <= SMALL_BYTES_MAX && !record.key.is_strong() && !is_head(&record.key)
}

/// Returns how each record differs from the node's value, as far as a batch can tell.
pub(super) async fn compare(
    client: &Client,
    records: &[ImportLine],
) -> Result<Vec<Option<Mismatch>>> {
    let keys: Vec<_> = records.iter().filter(|it| takes(it)).map(|it| it.key.clone()).collect();
    let found = if keys.is_empty() { None } else { client.get_batch(&keys, true).await? };
    let mut found = found.into_iter().flatten();
    let mismatch = |record| match takes(record).then(|| found.next())?? {
        BatchResult::Get(current) => Some(changed::compare_with(&current, record)),
        BatchResult::Error(problem) if problem.code == "key_not_found" => Some(Mismatch::Value),
        _ => None,
    };
    Ok(records.iter().map(mismatch).collect())
}

/// Stores the records that a batch can take.
pub(super) async fn store(
    client: &Client,
    clock: &Clock,
    args: &Import,
    records: &[ImportLine],
    attempts: &Attempts,
) -> Result<Vec<Next>> {
    let known = if args.changed { compare(client, records).await? } else { Vec::new() };
    let mut known = known.into_iter();
    let absent = args.if_absent.then(|| json!({ "absent": true }));
    let (mut steps, mut puts, mut keys, mut sent) = (vec![], vec![], vec![], vec![]);
    for (index, record) in records.iter().enumerate() {
        steps.push(match (record.life.remaining(clock), known.next().flatten()) {
            (Err(at), _) => Next::Done(ImportOutcome::Expired(at)),
            (_, Some(Mismatch::None)) => Next::Done(ImportOutcome::Kept),
            (_, known @ Some(Mismatch::Lifetime(_))) => Next::Alone(known),
            (_, None) if args.changed || !takes(record) => Next::Alone(None),
            (Ok(ttl), _) => {
                let ImportLine { key, content_type, value, .. } = record;
                let put =
                    Put { key, content_type, data_base64: Base64(value.as_ref().into()), ttl };
                puts.push(Operation { put, expected: absent.as_ref() });
                keys.push(key.clone());
                sent.push(index);
                Next::Alone(None)
            }
        });
    }
    if puts.is_empty() {
        return Ok(steps);
    }
    let results = client.fetch_batch(attempts.request(Method::POST, "/batch"), &puts, &keys);
    for (index, result) in sent.into_iter().zip(results.await?.into_iter().flatten()) {
        let outcome = match result {
            BatchResult::Put(_) => ImportOutcome::Stored,
            BatchResult::Error(it) if it.code == "precondition_failed" => ImportOutcome::Kept,
            _ => continue,
        };
        if let Some(step) = steps.get_mut(index) {
            *step = Next::Done(outcome);
        }
    }
    Ok(steps)
}
