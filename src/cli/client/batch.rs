//! Sends many local keys in one request.
//!
//! A batch is only a faster way. A node or a proxy may refuse it as a whole, for example for its
//! size, and the command then sends a request for each key.

use reqwest::Method;
use uuid::Uuid;

use super::{Client, NodeRequest, RESPONSE_TIMEOUT};
use crate::error::{CliError, Result};
use kvs_client::api::batch::{BatchBody, BatchOperation, BatchOutcome, BatchResult};
use kvs_core::model::Key;

/// The most operations in one batch.
pub(crate) const BATCH_KEYS_MAX: usize = 1000;

/// One result for each operation, or `None` if the batch was refused and has had no effect.
pub(crate) type BatchResults = Option<Vec<BatchResult<'static>>>;

impl Client {
    /// Reads the `keys`. If `is_exact`, the envelopes preserve every byte of the values.
    pub(crate) async fn get_batch(&self, keys: &[Key], is_exact: bool) -> Result<BatchResults> {
        let request = NodeRequest::post_read(if is_exact { "/batch?exact=true" } else { "/batch" });
        let get =
            |key: &Key| BatchOperation { get: Some(key.as_str().into()), ..Default::default() };
        let operations = keys.iter().map(get).collect();
        self.fetch_batch(request.json(&BatchBody { operations }), keys).await
    }

    /// Deletes the `keys`. Also returns whether the deletes have the copies that were asked for.
    pub(crate) async fn delete_batch(
        &self,
        keys: &[Key],
        uuid: Option<Uuid>,
    ) -> Result<(BatchResults, Result)> {
        let request = NodeRequest::write(Method::POST, "/batch").needs_uuid(true).uuid(uuid);
        let delete =
            |key: &Key| BatchOperation { delete: Some(key.as_str().into()), ..Default::default() };
        let operations = keys.iter().map(delete).collect();
        let sent = self.send(request.json(&BatchBody { operations })).await;
        let Some(response) = unless_refused(sent)? else { return Ok((None, Ok(()))) };
        let (body, copied) = self.finish_write(response).await?;
        Ok((Some(self.parse_results(&body, keys)?), copied))
    }

    /// Sends a batch whose operations are about the `keys`.
    pub(crate) async fn fetch_batch(
        &self,
        request: NodeRequest,
        keys: &[Key],
    ) -> Result<BatchResults> {
        let fetched = self.fetch(request, RESPONSE_TIMEOUT).await;
        unless_refused(fetched)?.map(|body| self.parse_results(&body, keys)).transpose()
    }

    fn parse_results(&self, body: &[u8], keys: &[Key]) -> Result<Vec<BatchResult<'static>>> {
        let BatchOutcome { results } = self.parse(body)?;
        let is_about = |(result, key): (&BatchResult<'_>, &Key)| match result {
            BatchResult::Get(found) => found.key == *key,
            BatchResult::Put(written) | BatchResult::Delete(written) => written.key == *key,
            BatchResult::Error(_) => true,
        };
        if results.len() != keys.len() || !results.iter().zip(keys).all(is_about) {
            return Err(self.bad_response("its results are for different keys"));
        }
        Ok(results)
    }

    /// Explains a result that is not the one that the command has hoped for.
    pub(crate) fn explain_result(&self, result: &BatchResult<'_>) -> CliError {
        match result {
            BatchResult::Error(problem) => self.explain((&**problem).into()),
            _ => self.bad_response("it has the result of another operation"),
        }
    }
}

fn unless_refused<T>(sent: Result<T>) -> Result<Option<T>> {
    let is_refusal = |error: &CliError| {
        let is_final = !error.is_in_doubt() && !error.is_transient();
        is_final && (matches!(error.status(), Some(400..500)) || error.code() == "no_kvs_node")
    };
    match sent {
        Err(error) if is_refusal(&error) => Ok(None),
        sent => sent.map(Some),
    }
}
