//! Follows a node's `/watch`, reconnects, and moves to another node if that is better.

use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use reqwest::Method;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::api::{Envelope, WATCH_SILENCE_MAX};
use crate::error::{Error, Result};
use crate::nodes::{Nodes, PROBE_INTERVAL};
use crate::retry::PAUSE;
use crate::transport::{Event, EventParser, Markers, prefix_path};
use crate::value::{Value, Version};
use kvs_core::model::Prefix;

/// What a [`Watch`] yields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant explains its fields")]
pub enum Change {
    /// A key has a new version. Only [`watch_changes`](crate::Client::watch_changes) can omit its
    /// value.
    Put { key: String, value: Option<Value>, version: Version },
    /// A key was deleted.
    Delete { key: String },
    /// A key's TTL has run out.
    Expire { key: String },
    /// The puts so far were all the current values.
    Ready,
    /// Forget all values, for example because the watch has failed over to another node. The current
    /// values and another `Ready` follow.
    Reset,
}

/// The node that a watch is connected to, once that connection has been ready.
pub(crate) type LiveNode = Arc<Mutex<Option<usize>>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Changes,
    Values,
    /// Like `Values`, but with a `Reset` at the start, and a `Ready` after whole transactions.
    Mirror,
}

/// The changes under a prefix, in the order in which a node has stored them. Dropping the watch
/// closes its connection.
#[derive(Debug)]
pub struct Watch {
    messages: mpsc::Receiver<Result<Change>>,
    pub(crate) node: LiveNode,
    task: JoinHandle<()>,
}

impl Watch {
    /// Returns once a node has answered.
    pub(crate) async fn start(
        nodes: Arc<Nodes>,
        prefix: &Prefix,
        purpose: Purpose,
    ) -> Result<Self> {
        let (sender, messages) = mpsc::channel(16);
        let (answered, has_answered) = oneshot::channel();
        let node = LiveNode::default();
        let mut stream = Stream {
            nodes,
            path: format!(
                "{}?mirror={}",
                prefix_path("watch", prefix),
                purpose != Purpose::Changes
            ),
            purpose,
            node: node.clone(),
            position: String::new(),
            markers: Markers::new(purpose == Purpose::Values),
            answered: Some(answered),
            has_started: false,
            sender,
        };
        let task = tokio::spawn(async move {
            let error = stream.follow().await;
            let _ = stream.sender.send(Err(error)).await;
        });
        let mut watch = Self { messages, node, task };
        if has_answered.await.is_err() {
            watch.next().await?;
        }
        Ok(watch)
    }

    /// Waits for the next change, even while no node answers. Cancelling this loses no change.
    ///
    /// # Errors
    /// Fails after a permanent error, such as an expired token. If the token comes from a file, the
    /// watch waits for a new token instead.
    pub async fn next(&mut self) -> Result<Change> {
        let stopped = || Error::invalid("the watch has stopped after an earlier error");
        self.messages.recv().await.ok_or_else(stopped)?
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Stream {
    nodes: Arc<Nodes>,
    path: String,
    purpose: Purpose,
    node: LiveNode,
    /// The id of the last event.
    position: String,
    markers: Markers,
    answered: Option<oneshot::Sender<()>>,
    /// Until the call that has created the stream returns, it gives up like any other call.
    has_started: bool,
    sender: mpsc::Sender<Result<Change>>,
}

impl Stream {
    async fn follow(&mut self) -> Error {
        let (nodes, began) = (self.nodes.clone(), Instant::now());
        let mut node = nodes.best_for_watch(nodes.local()).await;
        loop {
            let error = tokio::select! {
                biased;
                better = better_node(&nodes, node) => {
                    (node, *self.node.lock()) = (better, None);
                    continue;
                }
                Err(error) = self.read(node) => error,
            };
            let has_worked = self.node.lock().take().is_some();
            let is_new = began.elapsed() < nodes.retry_for;
            if !(self.has_started && nodes.may_pass(&error) || is_new && error.is_temporary()) {
                return error;
            }
            if !error.is_temporary() {
                tracing::warn!("a kvs watch is interrupted: {error}");
                sleep(20 * PAUSE).await;
            }
            sleep(5 * PAUSE).await;
            // Only the same node can resume the stream. The client's calls stay where they are.
            let can_resume = has_worked && nodes.state(node).await.is_some();
            node = nodes.best_for_watch(if can_resume { node } else { nodes.after(node) }).await;
        }
    }

    async fn read(&mut self, node: usize) -> Result<Infallible> {
        let endpoint = self.nodes.endpoint(node).clone();
        let timeout = self.nodes.timeout.max(WATCH_SILENCE_MAX);
        let request = self.nodes.begin(node, Method::GET, &self.path).await;
        let request = request.header("last-event-id", &self.position);
        let mut response = endpoint.send(request, timeout).await?;
        let mut parser = EventParser::default();
        while let Some(chunk) = endpoint.chunk(&mut response, timeout).await? {
            for event in parser.push(&chunk).map_err(|why| endpoint.bad_response(why))? {
                let (is_ready, is_mirror) =
                    (event.name == "ready", self.purpose == Purpose::Mirror);
                if is_ready || self.purpose == Purpose::Changes {
                    *self.node.lock() = Some(node);
                }
                self.has_started |= is_ready || !is_mirror;
                if let Some(answered) = self.answered.take() {
                    let _ = answered.send(());
                }
                let change =
                    change(&event).map_err(|why| endpoint.bad_response(&why.to_string()))?;
                if let Some(change) = change.filter(|_| is_mirror || self.markers.shows(&event)) {
                    let _ = self.sender.send(Ok(change)).await;
                }
                self.position = event.id;
            }
        }
        Err(Error::Cut { url: endpoint.url().to_owned(), reason: "the stream ended".to_owned() })
    }
}

fn change(event: &Event) -> serde_json::Result<Option<Change>> {
    let envelope = || serde_json::from_str::<Envelope<'_>>(&event.data);
    Ok(Some(match event.name.as_str() {
        "put" => {
            let put = envelope()?;
            let (key, version) = (put.key.to_string(), Version::of(&put));
            Change::Put { key, value: Value::of(put), version }
        }
        "delete" => Change::Delete { key: envelope()?.key.to_string() },
        "expire" => Change::Expire { key: envelope()?.key.to_string() },
        "reset" => Change::Reset,
        "ready" => Change::Ready,
        _ => return Ok(None),
    }))
}

async fn better_node(nodes: &Nodes, node: usize) -> usize {
    loop {
        sleep(2 * PROBE_INTERVAL).await;
        let best = nodes.best_for_watch(node).await;
        if best != node {
            return best;
        }
    }
}
