//! Follows a node's `/watch`, reconnects, and moves to another node if that is better.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use reqwest::Method;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::api::{Envelope, WATCH_SILENCE_MAX};
use crate::error::{Error, Result};
use crate::nodes::{Nodes, PROBE_INTERVAL};
use crate::retry::{CHECK_TIMEOUT, PAUSE};
use crate::transport::{Event, EventParser, MarkerFilter, prefix_path};
use crate::value::{Value, Version};
use kvs_core::model::Prefix;

/// How many changes a watch reads ahead of its caller, apart from the current values.
const READ_AHEAD: u32 = 16;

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

/// Makes an item of an event, unless the caller has no use for the event.
type Parse<T> = fn(&Event) -> serde_json::Result<Option<T>>;

/// An item for the caller, and its share of [`READ_AHEAD`].
type Message<T> = (Result<T>, Option<OwnedSemaphorePermit>);

/// The changes under a prefix, in the order in which a node has stored them. Dropping the watch
/// closes its connection.
///
/// A node hangs up on a slow reader, and a list of the current values cannot be resumed. So the watch
/// reads that list without waiting for its caller, and keeps the unread values in memory.
#[derive(Debug)]
pub struct Watch<T = Change> {
    messages: mpsc::UnboundedReceiver<Message<T>>,
    pub(crate) node: LiveNode,
    task: JoinHandle<()>,
}

impl Watch {
    pub(crate) async fn start(
        nodes: Arc<Nodes>,
        prefix: &Prefix,
        purpose: Purpose,
    ) -> Result<Self> {
        Self::resume(nodes, prefix, purpose, None, parse_change).await
    }
}

impl<T: Send + 'static> Watch<T> {
    /// Returns once a node has answered.
    pub(crate) async fn resume(
        nodes: Arc<Nodes>,
        prefix: &Prefix,
        purpose: Purpose,
        position: Option<String>,
        parse: Parse<T>,
    ) -> Result<Self> {
        let (sender, messages) = mpsc::unbounded_channel();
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
            markers: MarkerFilter::new(purpose == Purpose::Values && position.is_none()),
            position: position.unwrap_or_default(),
            answered: Some(answered),
            has_started: false,
            is_interrupted: false,
            parse,
            room: Arc::new(Semaphore::new(READ_AHEAD as usize)),
            sender,
        };
        let task = tokio::spawn(async move {
            let error = stream.run().await;
            let _ = stream.sender.send((Err(error), None));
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
    pub async fn next(&mut self) -> Result<T> {
        let stopped = || Error::invalid("the watch has stopped after an earlier error");
        self.messages.recv().await.ok_or_else(stopped)?.0
    }
}

impl<T> Drop for Watch<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Stream<T> {
    nodes: Arc<Nodes>,
    path: String,
    purpose: Purpose,
    node: LiveNode,
    /// The id of the last event.
    position: String,
    markers: MarkerFilter,
    answered: Option<oneshot::Sender<()>>,
    /// Until the call that has created the stream returns, it gives up like any other call.
    has_started: bool,
    /// Whether the user has been told of the current outage.
    is_interrupted: bool,
    parse: Parse<T>,
    room: Arc<Semaphore>,
    sender: mpsc::UnboundedSender<Message<T>>,
}

impl<T> Stream<T> {
    async fn run(&mut self) -> Error {
        let (nodes, began) = (self.nodes.clone(), Instant::now());
        let (mut node, mut failures, mut errors) = (nodes.local(), 0, BTreeMap::new());
        loop {
            // As for any other request, the last node to get its turn may be slow.
            let needs_check =
                nodes.is_interactive() && !self.has_started && failures + 1 < nodes.count();
            let Err(error) = self.follow(&mut node, needs_check).await;
            let has_worked = self.node.lock().take().is_some();
            failures += 1;
            errors.insert(node, error.clone());
            let (is_new, may_wait) = if nodes.is_interactive() {
                (failures < nodes.count(), true)
            } else {
                (began.elapsed() < nodes.retry_for, self.has_started)
            };
            let is_waiting = may_wait && nodes.is_transient(&error);
            if !(is_waiting || is_new && error.is_temporary()) {
                errors.retain(|_, _| error.is_temporary());
                *nodes.last_errors.lock() = errors;
                return error;
            }
            if let Some(note) = nodes.note.filter(|_| is_waiting && !self.is_interrupted) {
                note(&format!("watch interrupted, reconnecting: {error}"));
                self.is_interrupted = true;
            }
            if !error.is_temporary() {
                tracing::warn!("a kvs watch is interrupted: {error}");
                sleep(20 * PAUSE).await;
            }
            if !needs_check {
                sleep(5 * PAUSE).await;
            }
            // Only the same node can resume the stream. The client's calls stay where they are.
            let can_resume = has_worked && nodes.probe(node).await.is_some();
            if !can_resume {
                node = nodes.next_after(node);
            }
        }
    }

    /// Reads from `node`, which changes whenever another is better.
    async fn follow(&mut self, node: &mut usize, needs_check: bool) -> Result<!> {
        let nodes = self.nodes.clone();
        if needs_check {
            nodes.check_alive(*node, CHECK_TIMEOUT).await?;
        }
        *node = nodes.best_for_watch(*node).await;
        loop {
            *node = tokio::select! {
                biased;
                better = better_node(&nodes, *node) => better,
                failed = self.read(*node) => return failed,
            };
            *self.node.lock() = None;
        }
    }

    async fn read(&mut self, node: usize) -> Result<!> {
        let endpoint = self.nodes.endpoint(node).clone();
        let timeout = self.nodes.timeout.max(WATCH_SILENCE_MAX);
        let request = self.nodes.request_to(node, Method::GET, &self.path).await;
        let request = request.header("last-event-id", &self.position);
        let mut response = self.nodes.send_to(node, request, timeout).await?;
        let (mut parser, mut is_listing) = (EventParser::default(), false);
        while let Some(chunk) = endpoint.chunk(&mut response, timeout).await? {
            for event in parser.push(&chunk).map_err(|why| endpoint.bad_response(why))? {
                let (is_ready, is_mirror) =
                    (event.name == "ready", self.purpose == Purpose::Mirror);
                if is_ready || self.purpose == Purpose::Changes {
                    *self.node.lock() = Some(node);
                }
                self.has_started |= is_ready || !is_mirror;
                self.is_interrupted = false;
                if let Some(answered) = self.answered.take() {
                    let _ = answered.send(());
                }
                let is_reset = event.name == "reset" && self.purpose == Purpose::Values;
                is_listing = is_reset || is_listing && !is_ready;
                let item =
                    (self.parse)(&event).map_err(|why| endpoint.bad_response(&why.to_string()))?;
                if let Some(item) = item.filter(|_| is_mirror || self.markers.should_yield(&event))
                {
                    let share = match (is_reset, is_listing) {
                        // Lists must not pile up, so a new one waits for the caller to catch up.
                        (true, _) => READ_AHEAD,
                        (false, true) => 0,
                        (false, false) => 1,
                    };
                    let permit = self.room.clone().acquire_many_owned(share).await.ok();
                    let _ = self.sender.send((Ok(item), permit));
                }
                self.position = event.id;
            }
        }
        Err(Error::Cut { url: endpoint.url().to_owned(), reason: "the stream ended".to_owned() })
    }
}

fn parse_change(event: &Event) -> serde_json::Result<Option<Change>> {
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
