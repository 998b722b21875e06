//! Batches: many independent reads or writes in one request.

use std::sync::Arc;

use reqwest::Method;
use serde_json::{Value as Json, json};

use crate::api::batch::{BatchOutcome, BatchResult};
use crate::api::code::Code;
use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::request::{Kind, Request};
use crate::txn::{Operation, OperationResult};
use crate::value::{Current, Version};
use kvs_core::model::Key;

pub(crate) async fn run(
    nodes: &Arc<Nodes>,
    operations: &[Operation],
) -> Result<Vec<Result<OperationResult>>> {
    // A malformed key gets its error from the node, and does not fail the others.
    let keys: Vec<_> = operations.iter().filter_map(|it| Key::parse(it.key()?).ok()).collect();
    let kind = if operations.iter().any(Operation::is_write) { Kind::Write } else { Kind::Read };
    let body = json!({ "operations": operations.iter().map(Operation::json).collect::<Json>() });
    let request = Request::new(Method::POST, "/batch?exact=true".to_owned(), kind, false);
    let reply = nodes.send(request.json(&body).after(nodes.seen.of(&keys))).await?;
    let BatchOutcome { results } = reply.body?;
    for result in &results {
        if let BatchResult::Put(written) | BatchResult::Delete(written) = result {
            nodes.seen.remember(&written.key, reply.seen.as_deref(), reply.node);
        }
    }
    Ok(results.into_iter().map(|result| result_of(result, kind)).collect())
}

fn result_of(result: BatchResult<'_>, kind: Kind) -> Result<OperationResult> {
    Ok(match result {
        BatchResult::Get(found) => OperationResult::Get(Some(Current::of(*found))),
        BatchResult::Put(it) => {
            OperationResult::Put(Version { uuid: it.uuid, timestamp: it.timestamp })
        }
        BatchResult::Delete(_) => OperationResult::Delete(true),
        BatchResult::Error(problem) => match Code::parse(&problem.code) {
            Some(Code::KeyNotFound) if kind == Kind::Read => OperationResult::Get(None),
            Some(Code::KeyNotFound) => OperationResult::Delete(false),
            _ => return Err(Error::from(&*problem)),
        },
    })
}
