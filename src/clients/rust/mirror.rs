//! A copy of a prefix in memory, which follows the node's `/watch`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::value::Value;
use crate::watch::{Change, LiveNode, Purpose, Watch};
use kvs_core::model::Prefix;

type Values = Arc<BTreeMap<String, Value>>;

/// An in-memory copy of a prefix, which a background task keeps current until you drop the mirror.
///
/// A transaction appears in the copy all at once, whichever node accepted it. While no node answers,
/// the mirror keeps its last values. JSON values come without leading or trailing whitespace.
pub struct Mirror {
    nodes: Arc<Nodes>,
    /// The node that the copy comes from.
    node: LiveNode,
    values: watch::Receiver<Values>,
    /// `None` once its error has been returned.
    task: Option<JoinHandle<Error>>,
}

impl Mirror {
    pub(crate) async fn start(nodes: Arc<Nodes>, prefix: &Prefix) -> Result<Self> {
        let (published, values) = watch::channel(Values::default());
        let watch = Watch::start(nodes.clone(), prefix, Purpose::Mirror).await?;
        let node = watch.node.clone();
        let task = Some(tokio::spawn(apply_changes(watch, published)));
        let mut mirror = Self { nodes, node, values, task };
        mirror.changed().await?;
        Ok(mirror)
    }

    /// Returns all keys and values as they are now. The keys include the prefix.
    ///
    /// # Errors
    /// Fails after a permanent error, such as an expired token. If the token comes from a file, the
    /// mirror waits for a new token instead.
    pub fn all(&self) -> Result<Arc<BTreeMap<String, Value>>> {
        self.values.has_changed().map_err(|_| stopped_error())?;
        Ok(self.values.borrow().clone())
    }

    /// Returns the value of `key`, if it has one.
    ///
    /// # Errors
    /// As [`Self::all`].
    pub fn get(&self, key: &str) -> Result<Option<Value>> {
        Ok(self.all()?.get(key).cloned())
    }

    /// Like [`Client::is_connected`](crate::Client::is_connected), for the node that the copy comes
    /// from. If this is false, the copy may be out of date.
    ///
    /// # Errors
    /// Fails if the node refuses the request, or its answer is not that of a kvs node.
    pub async fn is_connected(&self) -> Result<bool> {
        let node = *self.node.lock();
        self.nodes.is_connected(node.into_iter()).await
    }

    /// Waits until the copy has changed since the last call.
    ///
    /// # Errors
    /// Returns the error that has stopped the mirror.
    pub async fn changed(&mut self) -> Result<()> {
        if self.values.changed().await.is_ok() {
            return Ok(());
        }
        let task = self.task.take().ok_or_else(stopped_error)?;
        Err(task.await.unwrap_or_else(|_| stopped_error()))
    }
}

impl fmt::Debug for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Mirror").field(&*self.values.borrow()).finish()
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.task.iter().for_each(JoinHandle::abort);
    }
}

fn stopped_error() -> Error {
    Error::invalid("the mirror has stopped; `changed` returns the reason")
}

async fn apply_changes(mut watch: Watch, published: watch::Sender<Values>) -> Error {
    let (mut changes, mut is_reset) = (BTreeMap::new(), false);
    loop {
        match watch.next().await {
            Ok(Change::Reset) => (changes, is_reset) = (BTreeMap::new(), true),
            Ok(Change::Put { key, value, .. }) => drop(changes.insert(key, value)),
            Ok(Change::Delete { key } | Change::Expire { key }) => drop(changes.insert(key, None)),
            Ok(Change::Ready) if changes.is_empty() && !is_reset => {}
            Ok(Change::Ready) => published.send_modify(|values| {
                if std::mem::take(&mut is_reset) {
                    *values = Values::default();
                }
                let values = Arc::make_mut(values);
                for (key, change) in std::mem::take(&mut changes) {
                    match change {
                        Some(value) => values.insert(key, value),
                        None => values.remove(&key),
                    };
                }
            }),
            Err(error) => return error,
        }
    }
}
