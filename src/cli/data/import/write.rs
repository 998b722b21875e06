//! Writes one record, in a request of its own.

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use uuid::Uuid;

use super::changed::Mismatch;
use super::{Import, ImportOutcome};
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT, key_path};
use crate::data::lines::ImportLine;
use crate::data::write::TtlOption;
use crate::error::Result;
use kvs_client::api::code::Code;
use kvs_client::api::manifest::is_head;
use kvs_client::api::request::{CompareBody, TxnBody};
use kvs_client::api::{TxnOutcome, Written};
use kvs_runtime::clock::Clock;

pub(super) struct RecordWriter<'a> {
    pub client: &'a Client,
    pub clock: &'a Clock,
    pub args: &'a Import,
    pub record: &'a ImportLine,
    /// The uuid of a batch that may have stored the record.
    pub batch: Option<Uuid>,
}

impl RecordWriter<'_> {
    /// Writes the record, unless it has expired or does not differ from the current value.
    pub(super) async fn store(&self, difference: Mismatch) -> Result<ImportOutcome> {
        if let Err(at) = self.record.life.remaining(self.clock) {
            return Ok(ImportOutcome::Expired(at));
        }
        match difference {
            Mismatch::None => Ok(ImportOutcome::Kept),
            _ if is_head(&self.record.key) => self.put_head().await,
            Mismatch::Lifetime(etag) if self.touch(etag.clone()).await? => {
                Ok(ImportOutcome::Stored)
            }
            Mismatch::Lifetime(_) | Mismatch::Value => self.put().await,
        }
    }

    async fn put(&self) -> Result<ImportOutcome> {
        let sent = self.send(
            Method::PUT,
            |request| {
                let request = request.header(CONTENT_TYPE, self.record.content_type.as_str());
                if self.args.if_absent { request.header(IF_NONE_MATCH, "*") } else { request }
            },
            |record, ttl| {
                (
                    key_path("kv", &record.key) + &ttl.map_or_default(TtlOption::query),
                    record.value.clone(),
                )
            },
        );
        match sent.await {
            Err(error) if self.args.if_absent && error.status() == Some(412) => {
                Ok(ImportOutcome::Kept)
            }
            Ok(Some(body)) if self.client.parse::<Written<'_>>(&body)?.key != self.record.key => {
                Err(self.client.bad_response("it acknowledges a different key"))
            }
            sent => sent.map(|_| ImportOutcome::Stored),
        }
    }

    /// Writes the head of a manifest, which a node only accepts in a transaction.
    async fn put_head(&self) -> Result<ImportOutcome> {
        let if_absent = self.args.if_absent;
        let as_json = |request: NodeRequest| request.header(CONTENT_TYPE, "application/json");
        let sent = self.send(Method::POST, as_json, move |record, ttl| {
            let compare =
                Vec::from_iter(if_absent.then(|| CompareBody::version(&record.key, None)));
            let success = vec![record.put(ttl).into()];
            let txn = TxnBody { compare, success, ..TxnBody::default() };
            ("/txn".to_owned(), serde_json::to_vec(&txn).unwrap_or_default().into())
        });
        let Some(body) = sent.await? else { return Ok(ImportOutcome::Stored) };
        let TxnOutcome { succeeded, .. } = self.client.parse(&body)?;
        Ok(if succeeded { ImportOutcome::Stored } else { ImportOutcome::Kept })
    }

    /// Gives the version `etag` a new lifetime, which adds no revision to its history. Returns `false`
    /// if the record has to be written instead.
    async fn touch(&self, etag: String) -> Result<bool> {
        let alone = Self { batch: None, ..*self };
        let sent = alone.send(
            Method::POST,
            |request| request.header(IF_MATCH, etag),
            |record, ttl| {
                let query = ttl.map_or_else(|| "?ttl=none".to_owned(), TtlOption::query);
                (key_path("touch", &record.key) + &query, Bytes::new())
            },
        );
        match sent.await {
            // The value has changed since it was read, or the node has conditional writes turned off.
            Err(error) if matches!(error.status(), Some(404 | 412 | 501)) => Ok(false),
            sent => sent.map(|_| true),
        }
    }

    /// Sends a write whose path and body `build` makes from the TTL that is left at each attempt.
    /// Returns the response, or `None` if that was lost and a retry has shown the write to be stored.
    async fn send(
        &self,
        method: Method,
        add_headers: impl FnOnce(NodeRequest) -> NodeRequest,
        build: impl Fn(&ImportLine, Option<TtlOption>) -> (String, Bytes) + Send + Sync + 'static,
    ) -> Result<Option<Vec<u8>>> {
        let uuid = self.batch.unwrap_or_else(|| Clock::system().uuid());
        let request = if self.record.key.is_strong() {
            NodeRequest::write_key(method, "", &self.record.key)
        } else {
            NodeRequest::repeatable(method, "", uuid, self.batch.is_some())
        };
        let (record, clock) = (self.record.clone(), self.clock.clone());
        let request = request.built_by(move || build(&record, record.life.ttl(&clock)));
        match self.client.fetch(add_headers(request), RESPONSE_TIMEOUT).await {
            // Another node checks the condition first, which the earlier attempt may have ended.
            Err(error) if error.current_uuid() == Some(uuid) => Ok(None),
            Err(error) if error.is(Code::AlreadyStored) || error.is(Code::IdempotencyMismatch) => {
                Ok(None)
            }
            fetched => fetched.map(Some),
        }
    }
}
