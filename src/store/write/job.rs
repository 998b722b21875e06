//! What the writer can be asked, and how each request is answered.

use std::fmt;
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;
use uuid::Uuid;

use super::compare::Comparisons;
use super::counts::AnswerCounts;
use super::durable::CommitError;
use super::group::Group;
use super::requests::RequestId;
use crate::model::{Condition, Dot, Key, Prefix, Record, Tags};
use crate::proto::context::Context;
use crate::proto::wire::Outline;
use crate::store::audit::Author;
use crate::store::{
    Applied, Imported, ImportedRecord, Operation, Swept, Txn, TxnDone, Write, WriteError, Written,
};

/// Where an answer goes. A receiver that is gone belongs to a client that left.
pub(in crate::store) type Reply<T> = oneshot::Sender<Result<T, WriteError>>;

/// What a peer holds for some keys.
#[derive(Debug)]
pub struct Batch {
    pub(in crate::store) records: Vec<(Key, Record)>,
    pub(in crate::store) outlines: Vec<Outline>,
    pub(in crate::store) via: Via,
}

#[derive(Debug)]
pub(in crate::store) enum Via {
    /// A push of writes that replaced these.
    Push(Vec<Dot>),
    Session {
        /// The peer's context, copied before it read any of the batch.
        seen: Arc<Context>,
        /// Whether a live value stays for now if nothing would take its place.
        spares: bool,
    },
}

/// A request to the writer.
#[derive(Debug)]
pub enum Job {
    /// A client's write. Answered with `None` when its comparisons must be made again.
    Write {
        /// What to write, and on which conditions.
        write: Write,
        /// Identifies the request, where the client gave it a uuid.
        id: Option<RequestId>,
        /// Its conditions that look into values.
        comparisons: Comparisons,
        /// Who asks.
        author: Option<Arc<Author>>,
        /// Where its conditions may be waited for.
        patience: Option<Patience>,
        /// When the writer was asked.
        asked_at: Instant,
        /// Where the answer goes.
        reply: Reply<Option<Written>>,
    },
    /// A client's transaction. Answered with `None` when its comparisons must be made again.
    Txn {
        /// What to do, and on which conditions.
        txn: Arc<Txn>,
        /// Identifies the request, where the client gave it a uuid.
        id: Option<RequestId>,
        /// Its conditions that look into values.
        comparisons: Comparisons,
        /// Who asks.
        author: Option<Arc<Author>>,
        /// Where its conditions may be waited for.
        patience: Option<Patience>,
        /// When the writer was asked.
        asked_at: Instant,
        /// Where the answer goes.
        reply: Reply<Option<TxnDone>>,
    },
    /// The request with this ticket waits no longer. Its own answer says what came of it.
    EndWait {
        /// Its ticket.
        ticket: u64,
        /// Whether it is refused, as the node stops; else it is decided as if it had not waited.
        stops: bool,
    },
    /// Deletes values below a prefix.
    DeleteRange {
        /// Which.
        delete: RangeDelete,
        /// Who asks.
        author: Option<Arc<Author>>,
        /// Where the answer goes.
        reply: Reply<u64>,
    },
    /// A sweep of what is due.
    Sweep {
        /// Where the answer goes.
        reply: Reply<Swept>,
    },
    /// Records from a peer, to be merged.
    Apply {
        /// The records.
        batch: Batch,
        /// Where the answer goes.
        reply: Reply<Applied>,
    },
    /// Imports records of an export.
    Import {
        /// The records, under the versions that they had.
        records: Vec<ImportedRecord>,
        /// Who asks.
        author: Option<Arc<Author>>,
        /// Where the answer goes.
        reply: Reply<Imported>,
    },
    /// Any other work.
    Chore {
        /// The work.
        chore: Chore,
        /// Where the answer goes.
        reply: Reply<()>,
    },
}

/// The conditions of a request, each with its key.
pub(super) type Conditions = Arc<Vec<(Key, Condition)>>;

/// What the writer needs to know of a request that may wait.
#[derive(Clone, Debug)]
pub struct Patience {
    /// The order of arrival.
    pub(super) ticket: u64,
    /// All of its conditions.
    pub(super) conditions: Conditions,
    /// The same for equal conditions.
    pub(super) class: [u8; 32],
}

/// What to delete in one step.
#[derive(Debug)]
pub enum RangeDelete {
    /// These values, where they are still the live ones of their keys.
    These(Vec<(Key, Uuid)>),
    /// All live values below a prefix, if one of the tags is that of the range.
    All {
        /// The prefix.
        prefix: Prefix,
        /// The tags.
        tags: Tags,
        /// How many values there may be.
        most: usize,
    },
}

type ChoreWork = dyn FnOnce(&mut Group<'_>) + Send;

/// Work that runs as a part of a group.
pub struct Chore(pub(super) Box<ChoreWork>);

impl fmt::Debug for Chore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Chore")
    }
}

impl Job {
    /// The keys that a client's request is about.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        let (key, txn) = match self {
            Self::Write { write, .. } => (Some(&write.key), None),
            Self::Txn { txn, .. } => (None, Some(txn.as_ref())),
            _ => (None, None),
        };
        let compared = txn.into_iter().flat_map(|txn| txn.compare.iter().map(|(key, _)| key));
        let operations = txn.into_iter().flat_map(|txn| txn.success.iter().chain(&txn.failure));
        key.into_iter().chain(compared).chain(operations.map(Operation::key))
    }

    /// The uuid that the client gave its request.
    pub(super) fn request(&self) -> Option<Uuid> {
        match self {
            Self::Write { id, .. } | Self::Txn { id, .. } => id.as_ref().map(RequestId::uuid),
            _ => None,
        }
    }

    /// What is known of the conditions of a client's request.
    pub(super) fn comparisons(&self) -> &Comparisons {
        match self {
            Self::Write { comparisons, .. } | Self::Txn { comparisons, .. } => comparisons,
            _ => &Comparisons::Open,
        }
    }

    /// Forgets what was compared before: the value is another one, and small.
    pub(super) fn compare_anew(&mut self) {
        if let Self::Write { comparisons, .. } | Self::Txn { comparisons, .. } = self {
            *comparisons = Comparisons::Open;
        }
    }

    /// When a client asked; `None` for a request that may wait, and for all that is no client's.
    pub(super) fn asked_at(&self) -> Option<Instant> {
        match self {
            Self::Write { patience: None, asked_at, .. }
            | Self::Txn { patience: None, asked_at, .. } => Some(*asked_at),
            _ => None,
        }
    }

    /// Whether the conditions may be waited for, and how. They no longer may afterwards.
    pub(super) fn take_patience(&mut self) -> Option<Patience> {
        match self {
            Self::Write { patience, .. } | Self::Txn { patience, .. } => patience.take(),
            _ => None,
        }
    }

    /// Whether nobody waits for the answer to a client's request any more.
    pub(super) fn is_abandoned(&self) -> bool {
        match self {
            Self::Write { reply, .. } => reply.is_closed(),
            Self::Txn { reply, .. } => reply.is_closed(),
            _ => false,
        }
    }

    /// Asks for the comparisons of a client's request again.
    pub(super) fn ask_again(self) -> Option<Decided> {
        match self {
            Self::Write { reply, .. } => Some(Decided::Write(Answer { reply, result: Ok(None) })),
            Self::Txn { reply, .. } => Some(Decided::Txn(Answer { reply, result: Ok(None) })),
            _ => None,
        }
    }

    /// Answers with `why`; nothing was done.
    pub(super) fn refuse(self, why: WriteError) {
        let _ = match self {
            Self::EndWait { .. } => Ok(()),
            Self::Write { reply, .. } => reply.send(Err(why)).map_err(drop),
            Self::Txn { reply, .. } => reply.send(Err(why)).map_err(drop),
            Self::DeleteRange { reply, .. } => reply.send(Err(why)).map_err(drop),
            Self::Sweep { reply } => reply.send(Err(why)).map_err(drop),
            Self::Apply { reply, .. } => reply.send(Err(why)).map_err(drop),
            Self::Import { reply, .. } => reply.send(Err(why)).map_err(drop),
            Self::Chore { reply, .. } => reply.send(Err(why)).map_err(drop),
        };
    }
}

/// An answer that waits for the commit of its group.
pub(super) enum Decided {
    Write(Answer<Option<Written>>),
    /// To a write with conditions.
    Swap(Answer<Option<Written>>),
    Txn(Answer<Option<TxnDone>>),
    DeleteRange(Answer<u64>),
    Sweep(Answer<Swept>),
    Apply(Answer<Applied>),
    Import(Answer<Imported>),
    Chore(Answer<()>),
}

pub(super) struct Answer<T> {
    pub reply: Reply<T>,
    pub result: Result<T, WriteError>,
}

impl Decided {
    /// Whether a client's request was accepted.
    pub fn is_accepted(&self) -> bool {
        match self {
            Self::Write(answer) | Self::Swap(answer) => matches!(answer.result, Ok(Some(_))),
            Self::Txn(answer) => matches!(answer.result, Ok(Some(_))),
            _ => false,
        }
    }

    /// Answers, after the group was committed or `failure` kept it from that.
    pub fn send(self, failure: Option<&CommitError>, counts: &mut AnswerCounts) {
        match self {
            Self::Write(answer) => answer.send(failure, Some(("write", counts))),
            Self::Swap(answer) => answer.send(failure, Some(("swap", counts))),
            Self::Txn(answer) => answer.send(failure, Some(("txn", counts))),
            Self::DeleteRange(answer) => answer.send(failure, Some(("delete_range", counts))),
            Self::Sweep(answer) => {
                let records = answer.done(failure).map_or(0, |swept| swept.dropped);
                counts.metrics.store_collected.inc_by(records);
                answer.send(failure, Some(("sweep", counts)));
            }
            Self::Apply(answer) => {
                let let_go = answer.done(failure).map_or(0, |applied| applied.let_go);
                counts.metrics.let_go.inc_by(let_go);
                answer.send(failure, Some(("merge", counts)));
            }
            Self::Import(answer) => answer.send(failure, Some(("import", counts))),
            Self::Chore(answer) => answer.send(failure, None),
        }
    }
}

impl<T> Answer<T> {
    /// What was done, if it was.
    fn done(&self, failure: Option<&CommitError>) -> Option<&T> {
        self.result.as_ref().ok().filter(|_| failure.is_none())
    }

    fn send(
        self,
        failure: Option<&CommitError>,
        counted: Option<(&'static str, &mut AnswerCounts)>,
    ) {
        let result = settle(self.result, failure);
        if let Some((kind, counts)) = counted {
            counts.count(kind, result.as_ref().map_or_else(WriteError::label, |_| "done"));
        }
        let _ = self.reply.send(result);
    }
}

/// What an answer becomes when its group was not committed. A refusal does not stand either: it may
/// rest on a write before it in the group.
fn settle<T>(
    result: Result<T, WriteError>,
    failure: Option<&CommitError>,
) -> Result<T, WriteError> {
    match failure {
        None => result,
        Some(CommitError::Nothing(error)) => Err(WriteError::Failed(error.clone())),
        Some(CommitError::Unknown(error) | CommitError::NoDescriptor { error, .. }) => {
            Err(WriteError::OutcomeUnknown(error.to_string()))
        }
    }
}
