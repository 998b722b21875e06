//! Why a call has failed.

use std::fmt;
use std::time::{Duration, SystemTime};

use uuid::Uuid;

use crate::api::Problem;
use crate::api::code::Code;
use crate::time::system_time;
use kvs_core::model::{Key, Timestamp};

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call has failed. A failed write of a [`Client`](crate::Client) has had no effect, unless
/// the error is [`Self::OutcomeUnknown`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant explains its fields")]
pub enum Error {
    /// An argument or a setting is invalid, so nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// A node has rejected the request.
    #[error("{0}")]
    Rejected(Box<Rejection>),
    /// The write may or may not have taken effect. Contains the last attempt's error.
    #[error("outcome_unknown: the write may have taken effect ({0})")]
    OutcomeUnknown(Box<Self>),
    /// No response arrived. If `connected` is true, the node may have got the request.
    #[error("cannot reach {url}: {reason}")]
    Unreachable { url: String, reason: String, connected: bool },
    /// The TLS handshake failed, so nothing was sent.
    #[error("cannot connect securely to {url}: {error}; check KVS_CA")]
    Tls { url: String, error: rustls::Error },
    /// The response ended early.
    #[error("the response from {url} was cut short: {reason}")]
    Cut { url: String, reason: String },
    /// The response came from a proxy, a login page or some other service.
    #[error("not a kvs node: {url} returned {response}")]
    NotANode { url: String, status: u16, response: String },
    /// The response is not what the API describes.
    #[error("unexpected response from {url}: {problem}")]
    BadResponse { url: String, problem: String },
    /// This client's earlier updates of this key have taken too long, so nothing was sent.
    #[error("earlier updates of {0} have taken too long, and nothing was written")]
    UpdateTimeout(String),
    /// This lock was taken away, or could not be renewed in time.
    #[error("the lock {0} was taken away or could not be renewed in time")]
    LockLost(String),
    /// This lock could not be taken within the timeout.
    #[error("the lock {0} could not be taken in time")]
    LockTimeout(String),
    /// A value in a conflict is unknown, deleted or not JSON.
    #[error("not_mergeable: {0}")]
    NotMergeable(String),
}

/// An error response from a node.
#[derive(Clone, Debug)]
pub struct Rejection {
    /// The HTTP status.
    pub status: u16,
    /// `None` if the response has no body, or a code that this release does not know.
    pub code: Option<Code>,
    /// How long the node asks the client to wait.
    pub retry_after: Option<Duration>,
    /// The `WWW-Authenticate` header.
    pub challenge: Option<String>,
    /// The `Kvs-Seen` header.
    pub seen: Option<String>,
    /// The unmodified body.
    pub body: Vec<u8>,
}

impl Rejection {
    /// Parses the body.
    #[must_use]
    pub fn problem(&self) -> Option<Problem<'static>> {
        serde_json::from_slice(&self.body).ok()
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.problem() {
            Some(problem) => write!(f, "{}: {}", problem.code, problem.detail),
            None => write!(f, "HTTP status {}", self.status),
        }
    }
}

/// The error of one operation in a batch.
impl From<&Problem<'_>> for Error {
    fn from(problem: &Problem<'_>) -> Self {
        let error = Self::Rejected(Box::new(Rejection {
            status: problem.status,
            code: Code::parse(&problem.code),
            retry_after: None,
            challenge: None,
            seen: None,
            body: serde_json::to_vec(problem).unwrap_or_default(),
        }));
        if error.is(Code::OutcomeUnknown) { Self::OutcomeUnknown(Box::new(error)) } else { error }
    }
}

impl Error {
    /// The API's code for this error, if it has one.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Rejected(rejection) => rejection.code,
            Self::OutcomeUnknown(_) => Some(Code::OutcomeUnknown),
            _ => None,
        }
    }

    /// With [`Code::PastUnknown`], how far back the node can answer.
    #[must_use]
    pub fn earliest(&self) -> Option<SystemTime> {
        Timestamp::from_rfc3339(&self.problem()?.earliest?).map(system_time)
    }

    /// With [`Code::PastUnknown`], up to 100 keys whose history is too short.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        self.problem().map_or_default(|it| it.keys)
    }

    /// With [`Code::MergeConflict`], up to 100 JSON pointers to what both sides have changed.
    #[must_use]
    pub fn fields(&self) -> Vec<String> {
        self.problem().map_or_default(|it| it.fields)
    }

    pub(crate) fn invalid(why: impl fmt::Display) -> Self {
        Self::Invalid(why.to_string())
    }

    pub(crate) fn is(&self, code: Code) -> bool {
        self.code() == Some(code)
    }

    pub(crate) fn problem(&self) -> Option<Problem<'static>> {
        if let Self::Rejected(rejection) = self { rejection.problem() } else { None }
    }

    /// The uuid that the voters offer in place of one whose date they have refused.
    pub(crate) fn fresh_uuid(&self) -> Option<Uuid> {
        self.problem()?.fresh_uuid
    }

    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Rejected(rejection) => Some(rejection.status),
            Self::NotANode { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Whether a later attempt, or another node, may succeed.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Tls { .. } | Self::Cut { .. } => true,
            Self::NotANode { .. } => self.is_in_doubt() || self.is_busy(),
            // Unlike a full disk, a full register is full on every node.
            Self::Rejected(it) if self.is(Code::StorageFull) => it.retry_after.is_some(),
            _ => matches!(self.status(), Some(408 | 429 | 502..=504)),
        }
    }

    /// Local keys are best written on one node, so a call waits for a node that is only busy.
    pub(crate) fn is_busy(&self) -> bool {
        self.status() == Some(429) || self.is(Code::Overloaded)
    }

    /// Whether a write that has failed with this error may have taken effect all the same.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        match self {
            Self::Unreachable { connected, .. } => *connected,
            Self::Cut { .. } | Self::BadResponse { .. } | Self::OutcomeUnknown(_) => true,
            // A proxy can fail or time out after it has passed the request on.
            Self::NotANode { status, .. } => matches!(status, ..300 | 408 | 499..),
            _ => matches!(self.status(), Some(500 | 502 | 504)) && !self.is(Code::NotSeenYet),
        }
    }
}
