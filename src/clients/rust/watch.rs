//! Follows a node's `/watch`, reconnects, and moves to another node if that is better.

use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use reqwest::Method;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::api::{Envelope, WATCH_SILENCE_MAX};
use crate::error::{Error, Result};
use crate::nodes::{Nodes, PROBE_INTERVAL};
use crate::retry::PAUSE;
use crate::transport::{Event, EventParser, prefix_path};
use crate::value::{Value, Version};
use kvs_core::model::Prefix;

/// What a [`Watch`] yields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant explains its fields")]
pub enum Change {
    /// A key has a new version. Its value is `None` if it exceeds 64 KiB or is no longer stored.
    Put { key: String, value: Option<Value>, version: Version },
    /// A key was deleted.
    Delete { key: String },
    /// A key's TTL has run out.
    Expire { key: String },
    /// Changes may have been missed, for example because the watch has failed over to another node.
    /// Read the keys again.
    Reset,
}

/// The node that a watch is connected to, once that connection has been ready.
pub(crate) type LiveNode = Arc<Mutex<Option<usize>>>;

pub(crate) enum Message {
    Change(Change),
    /// A mirror has whole transactions, or a plain watch has begun.
    Ready,
}

/// The changes under a prefix, in the order in which a node has stored them. Dropping the watch
/// closes its connection.
#[derive(Debug)]
pub struct Watch {
    messages: mpsc::Receiver<Result<Message>>,
    pub(crate) node: LiveNode,
    task: JoinHandle<()>,
}

impl Watch {
    pub(crate) fn start(nodes: Arc<Nodes>, prefix: &Prefix, is_mirror: bool) -> Self {
        let (sender, messages) = mpsc::channel(16);
        let node = LiveNode::default();
        let mut stream = Stream {
            nodes,
            path: format!("{}?mirror={is_mirror}", prefix_path("watch", prefix)),
            is_mirror,
            node: node.clone(),
            position: String::new(),
            was_ready: false,
            sender,
        };
        let task = tokio::spawn(async move {
            let error = stream.follow().await;
            let _ = stream.sender.send(Err(error)).await;
        });
        Self { messages, node, task }
    }

    /// Waits for the next change, even while no node answers. Cancelling this loses no change.
    ///
    /// # Errors
    /// Fails after a permanent error, such as an expired token. If the token comes from a file, the
    /// watch waits for a new token instead.
    pub async fn next(&mut self) -> Result<Change> {
        loop {
            if let Message::Change(change) = self.next_message().await? {
                return Ok(change);
            }
        }
    }

    pub(crate) async fn next_message(&mut self) -> Result<Message> {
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
    is_mirror: bool,
    node: LiveNode,
    /// The id of the last event.
    position: String,
    /// Until the stream has been ready once, it gives up like any other call.
    was_ready: bool,
    sender: mpsc::Sender<Result<Message>>,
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
            if !(self.was_ready && nodes.may_pass(&error) || is_new && error.is_temporary()) {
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
                if !self.is_mirror || event.name == "ready" {
                    *self.node.lock() = Some(node);
                }
                let message = self.message(&event);
                let message = message.map_err(|why| endpoint.bad_response(&why.to_string()))?;
                if let Some(message) = message {
                    self.was_ready |= matches!(message, Message::Ready);
                    let _ = self.sender.send(Ok(message)).await;
                }
                self.position = event.id;
            }
        }
        Err(Error::Cut { url: endpoint.url().to_owned(), reason: "the stream ended".to_owned() })
    }

    fn message(&self, event: &Event) -> serde_json::Result<Option<Message>> {
        let envelope = || serde_json::from_str::<Envelope<'_>>(&event.data);
        let change = match event.name.as_str() {
            "put" => {
                let put = envelope()?;
                let (key, version) = (put.key.to_string(), Version::of(&put));
                Change::Put { key, value: Value::of(put), version }
            }
            "delete" => Change::Delete { key: envelope()?.key.to_string() },
            "expire" => Change::Expire { key: envelope()?.key.to_string() },
            "reset" => Change::Reset,
            "ready" => return Ok(Some(Message::Ready)),
            // A stream begins with its position.
            _ => return Ok((!self.is_mirror && !self.was_ready).then_some(Message::Ready)),
        };
        Ok(Some(Message::Change(change)))
    }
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
