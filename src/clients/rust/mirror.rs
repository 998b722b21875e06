//! A copy of a prefix in memory, which follows the node's `/watch`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use reqwest::Method;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::api::Envelope;
use crate::api::code::Code;
use crate::error::{Error, Result};
use crate::retry::{Nodes, PATIENCE, PAUSE, SILENCE_MAX};
use crate::transport::{RESPONSE_BYTES_MAX, prefix_path};
use crate::value::Value;
use kvs_core::model::Prefix;

type Values = Arc<BTreeMap<String, Value>>;

/// A copy of some keys. It never shows a part of a transaction that its node has committed, and
/// keeps its last values while no node answers. JSON values lack any space around them. Dropping it
/// ends its task.
#[derive(Debug)]
pub struct Mirror {
    values: watch::Receiver<Values>,
    /// `None` once its error has been returned.
    task: Option<JoinHandle<Error>>,
}

impl Mirror {
    pub(crate) async fn start(nodes: Arc<Nodes>, prefix: &Prefix) -> Result<Self> {
        let (published, values) = watch::channel(Values::default());
        let follower = Follower {
            nodes,
            path: prefix_path("watch", prefix) + "?mirror=true",
            published,
            position: String::new(),
            changes: BTreeMap::new(),
            is_reset: true,
            has_values: false,
        };
        let mut mirror = Self { values, task: Some(tokio::spawn(follower.run())) };
        mirror.changed().await?;
        Ok(mirror)
    }

    /// Returns all keys and values as they are now. The keys include the prefix.
    ///
    /// # Errors
    /// Fails after a permanent error, such as an expired token. With a token file, the mirror waits
    /// for a new token instead.
    pub fn all(&self) -> Result<Arc<BTreeMap<String, Value>>> {
        self.values.has_changed().map_err(|_| stopped())?;
        Ok(self.values.borrow().clone())
    }

    /// Returns the value of `key`, if it has one.
    ///
    /// # Errors
    /// As [`Self::all`].
    pub fn get(&self, key: &str) -> Result<Option<Value>> {
        Ok(self.all()?.get(key).cloned())
    }

    /// Waits until the copy has changed since the last call.
    ///
    /// # Errors
    /// Returns the error that has stopped the mirror.
    pub async fn changed(&mut self) -> Result<()> {
        if self.values.changed().await.is_ok() {
            return Ok(());
        }
        let task = self.task.take().ok_or_else(stopped)?;
        Err(task.await.unwrap_or_else(|_| stopped()))
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.task.iter().for_each(JoinHandle::abort);
    }
}

fn stopped() -> Error {
    Error::invalid("the mirror has stopped; `changed` returns the reason")
}

struct Follower {
    nodes: Arc<Nodes>,
    path: String,
    published: watch::Sender<Values>,
    /// The id of the last event.
    position: String,
    /// What the next `ready` event publishes.
    changes: BTreeMap<String, Option<Value>>,
    /// Whether those changes replace all values.
    is_reset: bool,
    has_values: bool,
}

impl Follower {
    async fn run(mut self) -> Error {
        let deadline = Instant::now() + PATIENCE;
        let mut node = self.nodes.current();
        loop {
            let followed = self.nodes.current();
            let Err(error) = self.follow(node, followed).await;
            let awaits_token =
                error.is(Code::Unauthenticated) && self.nodes.token.can_change() && self.has_values;
            let is_patient = self.has_values || Instant::now() < deadline;
            if !(awaits_token || (error.is_temporary() && is_patient)) {
                return error;
            }
            // It follows the client to another node, but a broken stream must not move the writes.
            let current = self.nodes.current();
            node = if current == followed { (node + 1) % self.nodes.count() } else { current };
            sleep(PAUSE * if awaits_token { 20 } else { 5 }).await;
        }
    }

    /// Reads Server-Sent Events until the stream ends, or the client moves on from `followed`.
    async fn follow(&mut self, node: usize, followed: usize) -> Result<Infallible> {
        let endpoint = self.nodes.endpoint(node).clone();
        let request = self.nodes.begin(node, Method::GET, &self.path).await;
        let request = request.header("last-event-id", &self.position);
        let mut response = endpoint.send(request, SILENCE_MAX).await?;
        let mut message = Vec::new();
        while [node, followed].contains(&self.nodes.current())
            && let Some(chunk) = endpoint.chunk(&mut response, SILENCE_MAX).await?
        {
            for line in chunk.split_inclusive(|byte| *byte == b'\n') {
                message.extend_from_slice(line);
                if message.ends_with(b"\n\n") {
                    let taken = self.take(&String::from_utf8_lossy(&message));
                    taken.ok_or_else(|| endpoint.bad_response("cannot parse an event"))?;
                    message.clear();
                }
            }
            if message.len() > RESPONSE_BYTES_MAX {
                return Err(endpoint.bad_response("an event is too large"));
            }
        }
        Err(Error::Cut { url: endpoint.url().to_owned(), reason: "the stream ended".to_owned() })
    }

    fn take(&mut self, message: &str) -> Option<()> {
        let field = |name| message.split('\n').find_map(|line| line.strip_prefix(name));
        match field("event: ") {
            Some("put" | "delete" | "expire") => {
                let envelope: Envelope<'_> = serde_json::from_str(field("data: ")?).ok()?;
                self.changes.insert(envelope.key.to_string(), Value::of(envelope));
            }
            Some("reset") => (self.changes, self.is_reset) = (BTreeMap::new(), true),
            Some("ready") if self.is_reset || !self.changes.is_empty() => self.publish(),
            _ => {}
        }
        if let Some(id) = field("id: ") {
            id.clone_into(&mut self.position);
        }
        Some(())
    }

    fn publish(&mut self) {
        self.has_values = true;
        self.published.send_modify(|values| {
            if std::mem::take(&mut self.is_reset) {
                *values = Values::default();
            }
            let values = Arc::make_mut(values);
            for (key, change) in std::mem::take(&mut self.changes) {
                match change {
                    Some(value) => values.insert(key, value),
                    None => values.remove(&key),
                };
            }
        });
    }
}
