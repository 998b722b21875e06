//! The texts of all errors: what happened, and what to do about it.

use std::borrow::Cow;

use uuid::Uuid;

use super::error::{Error, NodeFailure, RefusalForm, Unavailable};
use crate::model::duration::DurationError;

const TOO_SLOW: &str = "the header did not arrive within limits.request_timeout, or no byte of the \
                        body came for that time, or fewer than 1,000 bytes a second; send it again";
const TRANSFER_CODED: &str =
    "the only transfer coding is `chunked`; send the body without any other";

const TEST_FAILED: &str =
    "the `test` of the patch that `failed` numbers does not hold; `current` shows the live value";
const RANGE_CHANGED: &str = "the values below the prefix are not those that If-Match names, so \
                             nothing was done; read the range again";
const PATCH_TYPES: &str = "a patch needs the Content-Type application/merge-patch+json (members \
                           to set, and null to remove one) or application/json-patch+json (a list \
                           of operations)";
const CODED: &str = "bodies must not be encoded; send no Content-Encoding but `identity`";

impl Error {
    /// What happened and what to do about it.
    pub(super) fn detail(&self) -> Cow<'_, str> {
        match self {
            Self::BadRequest(detail) => Cow::Borrowed(detail),
            Self::Key(error) => error.to_string().into(),
            Self::BadJson(problem) => {
                format!("the body cannot be read as JSON: {problem}; correct it").into()
            }
            Self::BadDuration(error, or) => format!("{error}, {or}").into(),
            Self::BadWait(error) => bad_wait(error).into(),
            Self::BadCursor => {
                "`after` must be the `next` of an earlier page of the same prefix; `since` that of \
                 an earlier answer or, for a watch, the `id` of an event or a `Kvs-Position`"
                    .into()
            }
            Self::UnknownField { name, nearest, hint, known } => {
                unknown(name, *nearest, *hint, known).into()
            }
            Self::At { place, error } => format!("in `{place}`: {}", error.detail()).into(),
            Self::InOperation(operation, error) => in_operation(*operation, &error.detail()).into(),
            Self::KeyNotFound => "the key has no live value".into(),
            Self::KeyUnknown => "this node has no revision of the key; those of a deleted key \
                                 are dropped with its tombstone (storage.tombstones_kept)"
                .into(),
            Self::RevisionNotFound(why) | Self::Forbidden(why) => (*why).into(),
            Self::Token(refused) => refused.detail().into(),
            Self::NoSuchRoute(detail) | Self::MethodNotAllowed(detail) => detail.into(),
            Self::NotReplicated(why) => not_replicated(why).into(),
            Self::Misdirected(host) => misdirected(host).into(),
            Self::RateLimited(limit, _) => limit.detail().into(),
            Self::RequestTimeout => TOO_SLOW.into(),
            Self::PreconditionFailed { form: RefusalForm { failed: Some(_), .. }, .. } => {
                TEST_FAILED.into()
            }
            Self::PatchFailed(_, why) => format!("nothing was changed: {why}").into(),
            Self::NotJson => "the value is no JSON; PUT a whole one, or patch another key".into(),
            Self::PatchType => PATCH_TYPES.into(),
            Self::PreconditionFailed { current, form } => {
                let uuid = current.as_ref().map(|(_, entry)| entry.header.version.uuid);
                condition_failed(uuid, &form.weak).into()
            }
            Self::RangeChanged => RANGE_CHANGED.into(),
            Self::RangeTooLarge(_)
            | Self::ValueTooLarge(_)
            | Self::BodyTooLarge(_)
            | Self::AnswerTooLarge
            | Self::TooManyOperations { .. } => self.too_much().into(),
            Self::RangeNotSatisfiable(size) => {
                format!("the value has {size} bytes; ask for a range that begins inside it").into()
            }
            Self::UnsupportedMedia => CODED.into(),
            Self::TransferCoding => TRANSFER_CODED.into(),
            Self::FeatureDisabled(setting) => format!(
                "this node's configuration turns this off; set `{setting}` and restart the \
                     node. Another node is no way out: each node decides for itself"
            )
            .into(),
            Self::IdempotencyMismatch => {
                "the uuid already names another request, or a version of the key, or the version \
                 that the request expects; take a new uuid for each request"
                    .into()
            }
            Self::Unavailable(reason) => reason.detail(),
            Self::WaitsFor(members) => waits_for(members).into(),
            Self::Failed(failure) => failure.detail().into(),
        }
    }

    /// The limit that the request exceeds, and what to do about it.
    fn too_much(&self) -> String {
        match self {
            Self::RangeTooLarge(max) => format!(
                "more than {max} values lie below the prefix (limits.range_operations_max); delete \
                 narrower prefixes, or without If-Match, in steps"
            ),
            Self::ValueTooLarge(max) => {
                format!("the value is larger than {max} bytes (limits.value_bytes_max)")
            }
            Self::BodyTooLarge(max) => {
                format!("the JSON body is larger than {max} bytes (limits.body_bytes_max)")
            }
            Self::AnswerTooLarge => "the transaction reads, or compares by content, more than \
                                     limits.body_bytes_max; split it"
                .to_owned(),
            Self::TooManyOperations { list, max } => format!(
                "`{list}` has more than {max} entries (limits.txn_operations_max); split it"
            ),
            _ => String::new(),
        }
    }
}

fn in_operation(operation: usize, why: &str) -> String {
    format!("operation {operation} refused the transaction, of which nothing was done: {why}")
}

/// Why a condition does not hold for the live value of this uuid, or for none; `weak` are the
/// versions that it names by weak tags.
fn condition_failed(uuid: Option<Uuid>, weak: &[Uuid]) -> &'static str {
    match uuid {
        Some(uuid) if weak.contains(&uuid) => WEAK_TAG,
        Some(_) => "the condition does not hold; `current` shows the live value",
        None => "the condition does not hold; the key has no live value",
    }
}

/// A refused condition that names the right version, and cannot hold.
const WEAK_TAG: &str = "If-Match names the live value, but by a weak tag (`W/\"...\"`), which \
    never matches: a proxy between you and this node compresses answers and weakens their ETag. \
    Send the tag without `W/`, or let the proxy pass these answers as they are (they say \
    `Cache-Control: no-transform`)";

/// The refusal of a name that is not known.
fn unknown(name: &str, nearest: Option<&str>, hint: Option<&str>, known: &[&str]) -> String {
    let known: Vec<_> = known.iter().map(|known| format!("`{known}`")).collect();
    match (nearest, hint) {
        (Some(nearest), Some(hint)) => {
            format!("`{name}` is not known here; did you mean `{nearest}` ({hint})?")
        }
        (Some(nearest), None) => format!("`{name}` is not known here; did you mean `{nearest}`?"),
        (None, Some(hint)) => format!("`{name}` is not known here: {hint}"),
        (None, None) if known.is_empty() => {
            format!("`{name}` is not known here, nor is any other name; leave it out")
        }
        (None, None) => format!("`{name}` is not known here; known are {}", known.join(", ")),
    }
}

fn bad_wait(DurationError(text): &DurationError) -> String {
    format!(
        "`{text}` is no time to wait; write a whole number and ms, s or m (no unit: seconds), from \
         1ms to 5m, as in `30s`"
    )
}

fn not_replicated(why: &str) -> String {
    format!(
        "no other member is known to hold all writes of this node ({why}), so it does not leave; \
         try again when one is up, or leave anyway: `\"force\":true`, `kvs leave NAME --force`"
    )
}

fn misdirected(host: &str) -> String {
    format!(
        "this node listens on a loopback address, and the Host of the request, `{host}`, is \
         another place; use localhost or 127.0.0.1, or add the name to http.hosts"
    )
}

/// What a node that waits for its first data lacks, and what to do.
fn waits_for(members: &str) -> String {
    format!("this node waits for its first data: {members}; try again")
}

impl Unavailable {
    /// What is wrong, and what to do about it.
    pub(crate) fn detail(self) -> Cow<'static, str> {
        match self {
            Self::Syncing => "this node waits for its first data from a peer; try again",
            Self::ReadOnly => {
                "the mode of this node is read_only, and nothing was written; write to another \
                 node, or end the mode: `kvs mode normal`"
            }
            Self::ClockOff(off) => return off.to_string().into(),
            Self::StorageFull => {
                "the disk of this node is full, and nothing was written; try again when it has \
                 room, no restart is needed"
            }
            Self::ShuttingDown => {
                "this node is stopping; read from another one, or try again when it is back. \
                 Writes on conditions go to one node: move all clients of a key together"
            }
            Self::Overloaded => {
                "this node has no memory for the request or its answer now; try again"
            }
            Self::Crowded => {
                "all connections of this node are busy (limits.connections_max), or all that one \
                 address may have (limits.connections_per_address_max); try again"
            }
            Self::Waiting => {
                "as many requests wait at this node as limits.waiting_max, or waiting_bytes_max, \
                 allows; try again, or without `wait`"
            }
            Self::TooManyWrites => {
                "more writes come than this node can do; nothing was written; try again, with \
                 growing pauses"
            }
            Self::TooManyRequests => {
                "more requests come than this node can answer; nothing was done; try again, with \
                 growing pauses"
            }
            Self::Reopening => {
                "storage failed and is being opened again; nothing was read or written; try again"
            }
            Self::NoDescriptor => {
                "this node's process has no file descriptor left to open a data file; try again"
            }
            Self::Storage(obstacle) => return obstacle.to_string().into(),
            Self::Revocations(full) => return full.to_string().into(),
        }
        .into()
    }
}

impl NodeFailure {
    fn detail(&self) -> &'static str {
        match self {
            Self::Internal(_) => "the request failed; X-Request-Id finds the cause in the log",
            Self::NothingWritten(_) => {
                "storage failed, and nothing was written; X-Request-Id finds the cause in the log"
            }
            Self::OutcomeUnknown(_) => {
                "storage failed, and whether the write took place is unknown; read the key before \
                 you write again"
            }
        }
    }
}
