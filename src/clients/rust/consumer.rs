//! Hands out a log's entries one by one, and collects their acknowledgements.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::api::log::{self, Gap};
use crate::error::Result;
use crate::log_reader::LogReader;
use crate::value::Value;
use kvs_core::model::Key;

/// The node returns an unacknowledged entry again at once, so the consumer would spin without this.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);

/// The acknowledgements that have yet to be sent.
type Acks = Arc<Mutex<BTreeSet<Key>>>;

/// An entry of a log.
#[derive(Clone)]
pub struct LogEntry {
    /// The entry's key. It is never used for another entry, and a repeat has the same id.
    pub id: Key,
    /// What was appended.
    pub value: Value,
    /// Whether a later entry of the same writer has already been acknowledged.
    pub late: bool,
    /// The writer's entries before this one that have not arrived in time. Check this, because the
    /// client reports a gap in no other way.
    pub missing: Vec<Gap>,
    acks: Acks,
}

impl LogEntry {
    /// Marks the entry as done. The consumer deletes it before it asks for the next page, or when
    /// it is closed.
    pub fn ack(&self) {
        self.acks.lock().insert(self.id.clone());
    }
}

impl fmt::Debug for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, value, late, missing, .. } = self;
        let mut fields = f.debug_struct("LogEntry");
        fields.field("id", id).field("value", value).field("late", late).field("missing", missing);
        fields.finish_non_exhaustive()
    }
}

/// Yields each writer's entries in order, and repeats an entry until it is acknowledged.
///
/// ```no_run
/// # async fn book(db: kvs_client::Client) -> kvs_client::Result<()> {
/// let mut sales = db.consume("sales")?;
/// while let Some(entry) = sales.next().await? {
///     println!("{} {:?} {:?}", entry.id, entry.value.text(), entry.missing);
///     entry.ack();
/// }
/// sales.close().await
/// # }
/// ```
///
/// If you drop a consumer, a task sends its last acknowledgements. Call [`Self::close`] to wait for
/// that, for example before the program exits.
#[derive(Debug)]
pub struct Consumer {
    reader: LogReader,
    unread: VecDeque<log::LogEntry<'static>>,
    /// The entries of this page that the caller has been given.
    given: Vec<Key>,
    acks: Acks,
}

impl Consumer {
    pub(crate) fn new(reader: LogReader) -> Self {
        Self { reader, unread: VecDeque::new(), given: Vec::new(), acks: Acks::default() }
    }

    /// Waits for the next entry, even through an outage. Returns `None` if the log is empty and
    /// [`ConsumeOptions::follow`](crate::ConsumeOptions::follow) is off. Cancelling this loses no
    /// entry and no acknowledgement.
    ///
    /// # Errors
    /// Fails after a permanent error such as [`Code::Forbidden`](crate::Code::Forbidden), or if no
    /// node answers the first request.
    pub async fn next(&mut self) -> Result<Option<LogEntry>> {
        if self.unread.is_empty() {
            self.finish_page().await?;
            self.unread
                .extend(self.reader.next_page().await?.into_iter().flat_map(|it| it.entries));
        }
        let Some(log::LogEntry { value, late, missing }) = self.unread.pop_front() else {
            return Ok(None);
        };
        let id = value.key.clone();
        let Some(value) = Value::of(value) else {
            // The rest of the page must not overtake this entry.
            self.unread.clear();
            let endpoint = self.reader.nodes.endpoint(self.reader.node);
            return Err(endpoint.bad_response(&format!("the entry {id} has no value")));
        };
        self.given.push(id.clone());
        Ok(Some(LogEntry { id, value, late, missing, acks: self.acks.clone() }))
    }

    /// Sends the last acknowledgements.
    ///
    /// # Errors
    /// One of the [common errors](crate::Client#common-errors). The entries may then be delivered
    /// again.
    pub async fn close(mut self) -> Result<()> {
        self.take_last_acks().await
    }

    async fn finish_page(&mut self) -> Result<()> {
        let acked = self.acks.lock().clone();
        let has_repeats = self.given.iter().any(|id| !acked.contains(id));
        self.reader.ack(&acked.iter().cloned().collect::<Vec<_>>()).await?;
        self.acks.lock().retain(|id| !acked.contains(id));
        self.given.clear();
        if has_repeats {
            sleep(REPEAT_PAUSE).await;
        }
        Ok(())
    }

    /// Returns the work of sending them, which gives up like any other call.
    fn take_last_acks(&mut self) -> impl Future<Output = Result<()>> + use<> {
        let ids: Vec<_> = std::mem::take(&mut *self.acks.lock()).into_iter().collect();
        self.reader.outlasts_outages = false;
        let mut reader = self.reader.clone();
        async move { reader.ack(&ids).await }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        let has_acks = !self.acks.lock().is_empty();
        if has_acks && let Ok(runtime) = Handle::try_current() {
            runtime.spawn(self.take_last_acks());
        }
    }
}
