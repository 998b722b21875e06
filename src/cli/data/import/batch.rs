//! Compares and writes the small records of a round, in one request each.

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use uuid::Uuid;

use super::changed::{self, Mismatch};
use super::source::SMALL_BYTES_MAX;
use super::{Import, ImportOutcome};
use crate::client::{Client, NodeRequest};
use crate::data::lines::ImportLine;
use crate::error::Result;
use kvs_client::api::batch::{BatchBody, BatchOperation, BatchResult};
use kvs_client::api::manifest::is_head;
use kvs_client::api::request::ExpectedBody;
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
    uuid: Uuid,
) -> Result<Vec<Next>> {
    let known = if args.changed { compare(client, records).await? } else { Vec::new() };
    let mut known = known.into_iter();
    let (mut steps, mut puts, mut sent) = (vec![], vec![], vec![]);
    for (index, record) in records.iter().enumerate() {
        steps.push(match (record.life.remaining(clock), known.next().flatten()) {
            (Err(at), _) => Next::Done(ImportOutcome::Expired(at)),
            (_, Some(Mismatch::None)) => Next::Done(ImportOutcome::Kept),
            (_, known @ Some(Mismatch::Lifetime(_))) => Next::Alone(known),
            (_, None) if args.changed || !takes(record) => Next::Alone(None),
            _ => {
                puts.push(record.clone());
                sent.push(index);
                Next::Alone(None)
            }
        });
    }
    if puts.is_empty() {
        return Ok(steps);
    }
    let keys: Vec<_> = puts.iter().map(|record| record.key.clone()).collect();
    let (clock, if_absent) = (clock.clone(), args.if_absent);
    let request = NodeRequest::repeatable(Method::POST, "", uuid, false).built_by(move || {
        let operations = puts.iter().map(|record| BatchOperation {
            put: Some(record.put(record.life.ttl(&clock))),
            expected: if_absent.then(|| ExpectedBody::version(None)),
            ..BatchOperation::default()
        });
        let body = serde_json::to_vec(&BatchBody { operations: operations.collect() });
        ("/batch".to_owned(), body.unwrap_or_default().into())
    });
    let results = client.fetch_batch(request.header(CONTENT_TYPE, "application/json"), &keys);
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
