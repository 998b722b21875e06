//! Reads a log page by page, and acknowledges its entries. The node does all the ordering.

use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::api::Erased;
use crate::api::log::{AckBody, ENTRIES_MAX, LogPage};
use crate::error::Result;
use crate::nodes::Nodes;
use crate::request::{Kind, Request};
use crate::retry::{PAUSE, Reply};
use crate::transport::{prefix_path, query_value};
use kvs_core::model::{Key, Prefix, duration};

/// How long the node holds a poll. A frozen or cut-off node is only noticed after this time.
const POLL_WAIT: Duration = Duration::from_secs(5);
/// The pause between two polls that do not wait, while entries are held back behind a gap.
const HELD_PAUSE: Duration = Duration::from_secs(1);

/// The options of [`Client::consume_with`](crate::Client::consume_with).
#[derive(Clone, Copy, Debug)]
pub struct ConsumeOptions {
    /// Whether to wait for new entries, which is the default, or to stop once the log is empty.
    /// Only a consumer that follows the log waits through outages.
    pub follow: bool,
    /// How long a writer's entries are held back because an earlier one is missing. The default is
    /// the node's, one minute.
    pub gap_wait: Option<Duration>,
    /// The most entries in a page, and so the most that are repeated after a crash. The default is
    /// the node's limit, 1,000.
    pub limit: Option<usize>,
}

impl Default for ConsumeOptions {
    fn default() -> Self {
        Self { follow: true, gap_wait: None, limit: None }
    }
}

/// The requests of one consumer. They stay with one member for as long as that works, because
/// another member may not have the latest acknowledgements yet.
#[derive(Clone)]
pub struct LogReader {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) node: usize,
    prefix: Prefix,
    options: ConsumeOptions,
    after: String,
    /// Whether a request waits for the end of an outage. A reader that follows the log does, once a
    /// node has answered.
    pub(crate) outlasts_outages: bool,
}

impl LogReader {
    pub(crate) fn new(nodes: Arc<Nodes>, prefix: Prefix, options: ConsumeOptions) -> Self {
        let node = nodes.local();
        Self { nodes, node, prefix, options, after: String::new(), outlasts_outages: false }
    }

    /// Returns entries that have not been acknowledged, or `None` if there are none and the reader
    /// does not follow the log.
    ///
    /// # Errors
    /// Fails after a permanent error, or if no node answers the first request.
    pub async fn next_page(&mut self) -> Result<Option<LogPage<'static>>> {
        loop {
            let page: LogPage<'_> = self.send(Self::poll).await?.body?;
            self.outlasts_outages = self.options.follow;
            self.after.clone_from(&page.next);
            if !page.entries.is_empty() {
                return Ok(Some(page));
            }
            if !self.options.follow {
                if !page.held {
                    return Ok(None);
                }
                sleep(HELD_PAUSE).await;
                continue;
            }
            // A member that is cut off from the others gets no new entries.
            self.node = self.nodes.best_for_watch(self.node).await;
        }
    }

    /// Deletes these entries.
    ///
    /// # Errors
    /// Fails after a permanent error. Some of the entries may have been deleted even so.
    pub async fn ack(&mut self, ids: &[Key]) -> Result<()> {
        for ids in ids.chunks(ENTRIES_MAX) {
            let body = AckBody { keys: ids.to_vec() };
            // Like a read, an acknowledgement can be repeated on any member.
            let request = |_: &Self| {
                Request::new(Method::POST, "/ack".to_owned(), Kind::Read, false).json(&body)
            };
            self.send::<Erased>(request).await?;
        }
        Ok(())
    }

    fn poll(&self) -> Request {
        let ConsumeOptions { gap_wait, limit, .. } = self.options;
        // A waiting poll that fails has used up its time for retries, so the first one never waits.
        let wait = self.outlasts_outages.then_some(POLL_WAIT);
        let query = [
            // The command line prints text as text.
            Some(format!("exact={}", !self.nodes.is_interactive())),
            wait.map(|wait| format!("wait={}", duration::format(wait))),
            gap_wait.map(|wait| format!("gap_wait={}ms", wait.as_millis())),
            limit.map(|limit| format!("limit={limit}")),
            (!self.after.is_empty()).then(|| format!("after={}", query_value(&self.after))),
        ];
        let query: Vec<_> = query.into_iter().flatten().collect();
        Request::get(&format!("{}?{}", prefix_path("log", &self.prefix), query.join("&")))
            .timeout(self.nodes.timeout.saturating_add(wait.unwrap_or_default()))
            .after(self.nodes.seen.under(&self.prefix))
    }

    async fn send<T: DeserializeOwned>(
        &mut self,
        request: impl Fn(&Self) -> Request,
    ) -> Result<Reply<T>> {
        let mut is_interrupted = false;
        loop {
            let error = match self.nodes.send_at_once(request(self).starting_at(self.node)).await {
                Ok(reply) => {
                    self.node = reply.node;
                    return Ok(reply);
                }
                Err(error) if self.outlasts_outages && self.nodes.is_transient(&error) => error,
                Err(error) => return Err(error),
            };
            if !std::mem::replace(&mut is_interrupted, true) {
                if let Some(note) = self.nodes.note {
                    note(&format!("consumer interrupted, reconnecting: {error}"));
                } else {
                    tracing::warn!("a kvs consumer is interrupted: {error}");
                }
            }
            self.node = self.nodes.next_after(self.node);
            sleep(5 * PAUSE).await;
        }
    }
}

impl std::fmt::Debug for LogReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LogReader").field(&self.prefix).finish()
    }
}
