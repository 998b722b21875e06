//! Why an operation was rejected or failed.
//!
//! Each message says what went wrong and how to fix it. The store is unchanged unless the message
//! says otherwise.

use std::borrow::Cow;
use std::fmt::Display;
use std::time::Duration;

use uuid::Uuid;

use crate::ops::{Consistency, Seen};
use kvs_client::api::code::{Code, UUID_FORGOTTEN};
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::patch::PatchError;
use kvs_core::model::{Key, KeyError, Timestamp};
use kvs_core::proto::quorum::STRONG_VALUE_BYTES_MAX;
use kvs_store::feed::FeedPosition;
use kvs_store::{Entry, PastError, StorageError, WriteError};

#[derive(Clone, Debug, thiserror::Error)]
#[error("{detail}")]
pub(crate) struct Error {
    pub(crate) code: Code,
    /// The message for the client.
    pub(crate) detail: Cow<'static, str>,
    pub(crate) extra: Extra,
    /// The index of the operation that aborted a transaction.
    pub(crate) operation: Option<usize>,
    /// For a read, the feed position before it began.
    pub(crate) position: Option<FeedPosition>,
    /// Who was asked, if the request was for one strong key.
    pub(crate) by: Option<Consistency>,
}

/// What some errors carry besides their message.
#[derive(Clone, Debug)]
pub(crate) enum Extra {
    None,
    Condition(Box<FailedCondition>),
    /// The index of the patch operation that cannot be applied.
    PatchOperation(usize),
    /// A uuid whose date the voters accept.
    FreshUuid(Uuid),
    /// Names a write that was made earlier.
    Seen(Seen),
    /// How many nodes have the writes so far.
    Copies(usize),
    /// How far back a request can be answered, and keys that are in the way.
    Past(Timestamp, Box<[Key]>),
    /// The parts of a document that both sides of a merge have changed.
    Fields(Box<[String]>),
    InvalidToken,
    OutOfMemory,
    MissingScope(String),
    RetryIn(Duration),
    /// Retrying does not help on any node, although it usually does for this code.
    Lasting,
    /// The cause of an internal error. It is for the log and must never reach the client.
    Cause(String),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct FailedCondition {
    /// The live value, if there is one.
    pub(crate) current: Option<(Key, Entry)>,
    /// Whether the caller may not read that value.
    pub(crate) is_hidden: bool,
    /// The index of the patch's failed `test` operation.
    pub(crate) test: Option<usize>,
}

impl Error {
    pub(crate) const BAD_CURSOR: Self = Self::fixed(
        Code::BadCursor,
        "invalid cursor; use the `next` from a previous page of the same prefix or, for a watch, \
         an event `id` or a `Kvs-Position`",
    );
    pub(crate) const AT_WITH_CONDITIONS: Self = Self::fixed(
        Code::BadRequest,
        "`at` cannot be combined with `wait`, `consistency`, If-Match or If-None-Match",
    );
    pub(crate) const MISSING_TOKEN: Self = Self::fixed(
        Code::Unauthenticated,
        "a token is required; send `Authorization: Bearer TOKEN`, or set KVS_TOKEN for the \
         command line",
    );
    pub(crate) const REQUEST_TIMEOUT: Self = Self::fixed(
        Code::RequestTimeout,
        "the request stalled for longer than limits.request_timeout, or its body arrived at less \
         than 1,000 bytes per second; send it again",
    );
    pub(crate) const STORAGE_FULL: Self = Self::fixed(
        Code::StorageFull,
        "the disk is full and nothing was written; free some space and try again (no restart is \
         needed)",
    );
    pub(crate) const SHUTTING_DOWN: Self = Self::fixed(
        Code::ShuttingDown,
        "this node is stopping; use another node or try again later. If you use conditional \
         writes on local keys, move all clients of a key to the same node",
    );
    pub(crate) const OUT_OF_MEMORY: Self = Self {
        code: Code::Overloaded,
        detail: Cow::Borrowed("not enough memory for this request right now; try again"),
        extra: Extra::OutOfMemory,
        operation: None,
        position: None,
        by: None,
    };
    pub(crate) const TOO_MANY_WRITES: Self = Self::fixed(
        Code::Overloaded,
        "too many writes; nothing was written, so retry with backoff",
    );

    pub(crate) const fn fixed(code: Code, detail: &'static str) -> Self {
        let detail = Cow::Borrowed(detail);
        Self { code, detail, extra: Extra::None, operation: None, position: None, by: None }
    }

    pub(crate) fn new(code: Code, detail: impl Into<Cow<'static, str>>) -> Self {
        Self { detail: detail.into(), ..Self::fixed(code, "") }
    }

    pub(in crate::ops) fn read_at(self, position: FeedPosition) -> Self {
        Self { position: Some(position), ..self }
    }

    /// Creates a `bad_request` error. `detail` should tell the client what to change.
    pub(crate) fn bad(detail: impl Into<Cow<'static, str>>) -> Self {
        Self::new(Code::BadRequest, detail)
    }

    pub(crate) fn internal(cause: impl Display) -> Self {
        let detail = "the request failed; search the node's log for the X-Request-Id";
        Self::new(Code::Internal, detail).with(Extra::Cause(cause.to_string()))
    }

    pub(crate) fn invalid_token(why: impl Display) -> Self {
        Self::new(Code::Unauthenticated, why.to_string()).with(Extra::InvalidToken)
    }

    /// For a site's request that has not changed anything at its hub.
    pub(crate) fn hub_unreachable(why: impl Display) -> Self {
        let detail =
            format!("this site needs its hub for strong keys ({why}); nothing was changed");
        Self::new(Code::NoQuorum, detail).or_read_locally()
    }

    /// Says how to read without a majority, if that is what is missing.
    pub(crate) fn or_read_locally(mut self) -> Self {
        if self.code == Code::NoQuorum {
            let advice =
                ". To read this node's copy, add `consistency=local`, or `stale` under /v1";
            self.detail.to_mut().push_str(advice);
        }
        self
    }

    pub(crate) fn key_not_found(key: &Key) -> Self {
        Self::new(Code::KeyNotFound, format!("no such key: {key}"))
    }

    pub(crate) fn value_too_large(bytes_max: usize) -> Self {
        let limit = if bytes_max == STRONG_VALUE_BYTES_MAX {
            "the limit under `strong/`, or limits.value_bytes_max"
        } else {
            "limits.value_bytes_max"
        };
        let detail = format!("the value is larger than {bytes_max} bytes ({limit})");
        Self::new(Code::ValueTooLarge, detail)
    }

    /// `setting` is the line of configuration that enables the feature.
    pub(crate) fn feature_disabled(setting: &str) -> Self {
        let detail = format!(
            "this feature is disabled; set `{setting}` and restart the node. Do not switch to \
             another node instead, because each node decides independently"
        );
        Self::new(Code::FeatureDisabled, detail)
    }

    pub(crate) fn precondition_failed(failed: FailedCondition) -> Self {
        let detail = if failed.test.is_some() {
            "a `test` in the patch failed; `failed` is its index and `current` is the value"
        } else if failed.current.is_some() {
            "the condition was not met; see `current` for the current value"
        } else {
            "the condition was not met; the key does not exist"
        };
        Self::new(Code::PreconditionFailed, detail).with(Extra::Condition(Box::new(failed)))
    }

    /// Converts the error from a write to `key`. `is_hidden` says that the caller may not read it.
    pub(in crate::ops) fn of_write(error: WriteError, key: &Key, is_hidden: bool) -> Self {
        let failed = |current: Option<Box<Entry>>, test| {
            let current = current.map(|entry| (key.clone(), *entry));
            Self::precondition_failed(FailedCondition { current, is_hidden, test })
        };
        match error {
            WriteError::PreconditionFailed { current } => failed(current, None),
            WriteError::TestFailed { operation, current } => failed(current, Some(operation)),
            WriteError::NotFound => Self::key_not_found(key),
            error => error.into(),
        }
    }

    pub(crate) fn with(self, extra: Extra) -> Self {
        Self { extra, ..self }
    }

    /// Attributes the error to a part of the body, such as `success[3].put`.
    pub(crate) fn at(self, place: impl Display) -> Self {
        Self { detail: format!("in `{place}`: {}", self.detail).into(), ..self }
    }

    /// Returns how many seconds the client should wait, if retrying can help.
    pub(crate) fn retry_after(&self) -> Option<u64> {
        let min = self.code.info().retry_after?;
        match self.extra {
            Extra::RetryIn(wait) => {
                Some(min.max(wait.as_secs() + u64::from(wait.subsec_nanos() > 0)))
            }
            Extra::Lasting => None,
            _ => Some(min),
        }
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::InOperation { operation, key, why } => {
                // Only a patch can fail with a value, and patches need the right to read.
                let why = Self::of_write(*why, &key, false);
                let detail =
                    format!("operation {operation} aborted the transaction: {}", why.detail);
                Self { detail: detail.into(), operation: Some(operation), ..why }
            }
            WriteError::Patch(why @ (PatchError::Misfit(at, _) | PatchError::TooMuchWork(at))) => {
                Self::new(Code::PatchFailed, format!("nothing was changed: {why}"))
                    .with(Extra::PatchOperation(at))
            }
            WriteError::Patch(_) => {
                Self::new(Code::NotJson, "the value is not JSON; use PUT to replace it")
            }
            WriteError::ValueTooLarge(max) => Self::value_too_large(max),
            WriteError::OtherRequest => Self::new(
                Code::IdempotencyMismatch,
                "the uuid belongs to a different request or version; use a new uuid for each \
                 request",
            ),
            WriteError::AlreadyStored(dot) => Self::new(
                Code::AlreadyStored,
                "a write with this uuid has already been stored, and nothing was changed; if this \
                 is a retry, an earlier attempt succeeded, and otherwise use a new uuid",
            )
            .with(Extra::Seen(Seen::of(dot))),
            WriteError::ContentTooLarge => Self::new(
                Code::BodyTooLarge,
                "the transaction reads or compares more than limits.body_bytes_max, or it writes \
                 strong keys and sends more than 4 MiB or returns more than 512 KiB; split it",
            ),
            WriteError::StrongKey => Self::new(
                Code::StrongPrefix,
                "keys under `strong/` cannot be part of a prefix delete, and a transaction that names \
                 one must stay within one group, `strong/@NAME/`; send one request for each key",
            ),
            WriteError::RegisterFull(keys) => {
                let keys: Vec<_> = keys.iter().map(Key::as_str).collect();
                let largest = if keys.is_empty() {
                    "this token may not read the largest of them".to_owned()
                } else {
                    format!("the largest are {}", keys.join(", "))
                };
                let detail = format!(
                    "the strong keys that share this key's register would exceed 2 MiB, and nothing \
                     was written; keep large values outside `strong/`, and split a group that has \
                     thousands of keys ({largest})"
                );
                Self::new(Code::StorageFull, detail).with(Extra::Lasting)
            }
            WriteError::UuidForgotten(fresh) => Self::new(Code::OutcomeUnknown, UUID_FORGOTTEN)
                .with(fresh.map_or(Extra::None, Extra::FreshUuid)),
            WriteError::UuidAhead(fresh) => Self::bad(
                "the uuid is dated more than sync.clock_drift_max ahead of the voters; correct the \
                 client's clock, or use `fresh_uuid`",
            )
            .with(Extra::FreshUuid(fresh)),
            WriteError::Overloaded => Self::TOO_MANY_WRITES,
            WriteError::ReadOnly => Self::new(
                Code::ReadOnly,
                "this node is in read_only mode; write to another node, or run `kvs mode normal`",
            ),
            WriteError::ShuttingDown => Self::SHUTTING_DOWN,
            WriteError::StorageFull(_) => Self::STORAGE_FULL,
            WriteError::Failed(error) => {
                let mut error = Self::from(error);
                if error.code == Code::Internal {
                    error.detail = "storage failed and nothing was written; search the node's log \
                                    for the X-Request-Id"
                        .into();
                }
                error
            }
            WriteError::OutcomeUnknown(cause) => {
                let detail = "storage failed and the outcome of the write is unknown; read the \
                              key before retrying";
                Self::new(Code::Internal, detail).with(Extra::Cause(cause))
            }
            // Callers that can get these convert them first, since the messages need more context.
            WriteError::PreconditionFailed { .. }
            | WriteError::TestFailed { .. }
            | WriteError::NotYet(_)
            | WriteError::PatchNeedsWork
            | WriteError::NotFound
            | WriteError::RangeTooLarge => {
                Self::internal(format!("unexpected write error: {error}"))
            }
        }
    }
}

impl From<PastError> for Error {
    fn from(error: PastError) -> Self {
        let (earliest, keys) = match error {
            PastError::Unknown { earliest, keys } => (earliest, keys),
            PastError::Storage(error) => return error.into(),
        };
        let why = if keys.is_empty() {
            "this node cannot tell which keys existed then, because it may have forgotten deleted ones"
        } else {
            "this node's history of the `keys` does not reach back that far"
        };
        let detail = format!(
            "{why}; it can answer from {} on. The member that made the writes may know more",
            earliest.rfc3339()
        );
        Self::new(Code::PastUnknown, detail).with(Extra::Past(earliest, keys.into()))
    }
}

impl From<QuorumError> for Error {
    fn from(error: QuorumError) -> Self {
        match error {
            QuorumError::Disabled => Self::new(
                Code::FeatureDisabled,
                "this node knows of no quorum, which keys under `strong/` need; in a new cluster, \
                 name the voters with `kvs quorum init n1,n2,n3`",
            ),
            QuorumError::NoQuorum(why) => Self::new(
                Code::NoQuorum,
                format!("{why}; nothing was changed (`kvs quorum` shows the voters)"),
            ),
            QuorumError::OutcomeUnknown => Self::new(
                Code::OutcomeUnknown,
                "the voters stopped answering, and the write may or may not have happened; to find \
                 out, repeat it on any node with the same `Idempotency-Key` or the same condition",
            ),
            QuorumError::Rejected(error) => error.into(),
            QuorumError::Unsafe(why) => Self::bad(why),
        }
    }
}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Full(_) => Self::STORAGE_FULL,
            StorageError::Unchecked(cause) => Self::from(*cause),
            StorageError::Reopening => Self::new(
                Code::Overloaded,
                "storage is reopening after a failure; nothing was read or written, so try again",
            ),
            StorageError::Hidden => Self::new(Code::Syncing, error.to_string()),
            StorageError::NoDescriptor(_) => {
                Self::new(Code::Overloaded, "this node has run out of file descriptors; try again")
            }
            StorageError::Engine(_)
            | StorageError::Locked { .. }
            | StorageError::Unconfirmed
            | StorageError::WouldBlock
            | StorageError::Corrupt(_)
            | StorageError::Damaged { .. } => Self::internal(error),
        }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        let is_too_long = matches!(error, KeyError::TooLong { .. });
        Self::new(if is_too_long { Code::KeyTooLong } else { Code::BadKey }, error.to_string())
    }
}
