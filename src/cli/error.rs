//! Command errors, with their exit statuses and JSON form.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::words::count;
use kvs_client::Error;
use kvs_client::api::Problem;
use kvs_client::api::code::{Code, UUID_FORGOTTEN};
use kvs_runtime::config::ConfigError;
use kvs_server::node::NodeError;

pub(crate) type Result<T = (), E = CliError> = std::result::Result<T, E>;

/// A command failure. Messages state the problem and, where possible, how to fix it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// Invalid arguments or input.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Problems with a configuration or the files it refers to, one per line.
    #[error("{}", .0.join("\n"))]
    Faults(Vec<String>),
    #[error("cannot {verb} {}: {error}", path.display())]
    File { verb: &'static str, path: PathBuf, error: io::Error },
    /// The node rejected the request.
    #[error("{}", .0.message)]
    Rejected(Box<ErrorResponse>),
    /// The command ran but did not succeed, for example because it timed out.
    #[error("{message}")]
    Failed { code: &'static str, message: String },
    /// No usable response came from a node. The message has advice for the command line.
    #[error("{message}")]
    Transport { error: Box<Error>, message: String },
    #[error("cannot write to standard output: {0}")]
    Output(io::Error),
    /// Wraps `cause` in a more helpful message while keeping its code and exit status.
    #[error("{message}")]
    Context { message: String, cause: Box<CliError> },
    /// The same request may succeed later.
    #[error(transparent)]
    Temporary(Box<CliError>),
    /// The write has succeeded, but is not known to have the copies that `--copies` asks for.
    #[error(transparent)]
    TooFewCopies(Box<CliError>),
    /// Exits with this status without printing anything.
    #[error("the command exited with status {0}")]
    Exit(u8),
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// An error response from a node (RFC 9457).
#[derive(Debug)]
pub(crate) struct ErrorResponse {
    pub status: u16,
    /// `None` if the body is not a problem document.
    pub code: Option<String>,
    pub message: String,
    pub is_in_doubt: bool,
    /// The unmodified body, for `-o json`.
    pub body: Vec<u8>,
}

impl CliError {
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::Usage(message.to_string())
    }

    /// Returns a `map_err` adapter that reports "cannot {verb} {path}".
    pub(crate) fn file(verb: &'static str, path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::File { verb, path: path.to_owned(), error }
    }

    pub(crate) fn transport(error: Error) -> Self {
        let advice = match error {
            Error::Unreachable { .. } => {
                "check that `kvs serve` is running there, or choose another node with --url or KVS_URL"
            }
            Error::Cut { .. } => "try again",
            Error::NotANode { .. } => "check --url or KVS_URL, and any proxy in between",
            _ => "check --url or KVS_URL",
        };
        Self::Transport { message: format!("{error}; {advice}"), error: error.into() }
    }

    /// A response has ended early, so any output is incomplete.
    pub(crate) fn truncated(url: String, so_far: &str, reason: String) -> Self {
        let message =
            format!("the response from {url} was cut short after {so_far}: {reason}; try again");
        Self::Transport { error: Error::Cut { url, reason }.into(), message }
    }

    fn as_transport(&self) -> Option<&Error> {
        if let Self::Transport { error, .. } = self { Some(error) } else { None }
    }

    pub(crate) fn timed_out(waiting_for: &str) -> Self {
        let message = format!("timed out waiting for {waiting_for}");
        Self::Failed { code: "time_is_over", message }
    }

    pub(crate) fn verification(problems: u64) -> Self {
        let message = format!("found {}; see the output above", count(problems, "problem"));
        Self::Failed { code: "disagrees", message }
    }

    pub(crate) fn context(self, message: impl FnOnce(&Self) -> String) -> Self {
        Self::Context { message: message(&self), cause: Box::new(self) }
    }

    /// Whether a node has rejected the request with this code.
    pub(crate) fn is(&self, code: Code) -> bool {
        self.code() == code.info().name
    }

    /// Returns the HTTP status if the node rejected the request.
    pub(crate) fn status(&self) -> Option<u16> {
        self.rejection().map(|rejection| rejection.status)
    }

    /// Whether a write that failed with this error may have happened all the same.
    pub(crate) fn is_in_doubt(&self) -> bool {
        match self {
            Self::Transport { error, .. } => error.is_in_doubt(),
            Self::Rejected(rejection) => rejection.is_in_doubt,
            Self::Context { cause, .. } | Self::Temporary(cause) => cause.is_in_doubt(),
            _ => false,
        }
    }

    /// Whether something has accepted the connection, but sent no response.
    pub(crate) fn is_unanswered(&self) -> bool {
        self.code() == "unreachable" && self.is_in_doubt()
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Temporary(_) => true,
            Self::Context { cause, .. } => cause.is_transient(),
            _ => matches!(self.as_transport(), Some(Error::Cut { .. })),
        }
    }

    /// Advises the user to repeat a strong write in doubt, if that would settle its outcome.
    pub(crate) fn with_uuid_to_repeat(self, uuid: Uuid) -> Self {
        if self.rejection().is_some_and(|rejection| rejection.message.contains(UUID_FORGOTTEN)) {
            return self;
        }
        let what = match (self.as_transport(), self.code()) {
            (Some(error @ (Error::Unreachable { .. } | Error::NotANode { .. })), _) => {
                error.to_string()
            }
            (_, "internal") => self.to_string(),
            (_, code) => format!("{code}: the write may or may not have happened"),
        };
        self.context(|_| format!("{what}; to settle it, repeat the write with the uuid {uuid}"))
    }

    /// The uuid of the value on which a condition has failed.
    pub(crate) fn current_uuid(&self) -> Option<Uuid> {
        let problem: Problem<'_> = serde_json::from_slice(&self.rejection()?.body).ok()?;
        Some(problem.current??.uuid)
    }

    fn rejection(&self) -> Option<&ErrorResponse> {
        match self {
            Self::Rejected(rejection) => Some(rejection),
            Self::Context { cause, .. } | Self::Temporary(cause) | Self::TooFewCopies(cause) => {
                cause.rejection()
            }
            _ => None,
        }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        self.exit_status_and_code().0
    }

    /// Returns a stable identifier that scripts can match on.
    pub(crate) fn code(&self) -> &str {
        self.exit_status_and_code().1
    }

    fn exit_status_and_code(&self) -> (u8, &str) {
        match self {
            // A reader like `head` may close the pipe early, which is not an error.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => (0, "output"),
            Self::Rejected(rejection) => (1, rejection.code.as_deref().unwrap_or("refused")),
            Self::Failed { code, .. } => (1, code),
            Self::Usage(_) => (2, "usage"),
            Self::Config(_) | Self::Faults(_) => (2, "configuration"),
            Self::File { .. } => (2, "file"),
            Self::Output(_) => (2, "output"),
            Self::Transport { error, .. } => match **error {
                Error::Unreachable { .. } => (3, "unreachable"),
                Error::Tls { .. } => (3, "tls"),
                Error::Cut { .. } => (3, "cut"),
                Error::NotANode { .. } => (3, "no_kvs_node"),
                _ => (3, "unexpected_answer"),
            },
            Self::Context { cause, .. } | Self::Temporary(cause) => cause.exit_status_and_code(),
            Self::TooFewCopies(_) => (4, "too_few_copies"),
            Self::Exit(status) => (*status, "command_failed"),
            Self::Node(error) => (error.exit_code(), "node_failed"),
        }
    }

    /// Formats the error as one line of JSON.
    pub(crate) fn json(&self) -> String {
        let (exit_status, code) = self.exit_status_and_code();
        let problem =
            self.rejection().and_then(|rejection| serde_json::from_slice(&rejection.body).ok());
        let json = JsonError { code, detail: self.to_string(), exit_status, problem };
        // JSON strings escape their newlines, so any that remain are just whitespace.
        serde_json::to_string(&json).unwrap_or_default().replace(['\n', '\r'], " ")
    }

    pub(crate) fn is_silent(&self) -> bool {
        matches!(self, Self::Exit(_)) || self.exit_code() == 0
    }
}

#[derive(Serialize)]
struct JsonError<'a> {
    code: &'a str,
    detail: String,
    exit_status: u8,
    /// The node's error response, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<&'a RawValue>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected() -> CliError {
        let body = b"{\"code\":\"syncing\",\n\"status\":503}".to_vec();
        let code = Some("syncing".to_owned());
        let message = "no".to_owned();
        CliError::Rejected(Box::new(ErrorResponse {
            status: 503,
            code,
            message,
            is_in_doubt: false,
            body,
        }))
    }

    #[test]
    fn the_exit_status_follows_the_contract() {
        let io = |kind| io::Error::from(kind);
        let unreachable = CliError::transport(Error::Unreachable {
            url: "u".into(),
            reason: "r".into(),
            connected: false,
        });
        let file =
            CliError::File { verb: "read", path: "f".into(), error: io(io::ErrorKind::NotFound) };
        let cut = CliError::truncated("u".into(), "1 B", "r".into());
        let response =
            CliError::transport(Error::BadResponse { url: "u".into(), problem: "p".into() });
        let stranger = CliError::transport(Error::NotANode {
            url: "u".into(),
            status: 200,
            response: "a".into(),
        });
        for (error, status) in [
            (rejected(), 1),
            (rejected().context(ToString::to_string), 1),
            (CliError::verification(1), 1),
            (CliError::timed_out("k"), 1),
            (CliError::Exit(7), 7),
            (CliError::usage("u"), 2),
            (file, 2),
            (CliError::Output(io(io::ErrorKind::StorageFull)), 2),
            (CliError::Output(io(io::ErrorKind::BrokenPipe)), 0),
            (unreachable.context(ToString::to_string), 3),
            (CliError::usage("u").context(ToString::to_string), 2),
            (cut, 3),
            (response, 3),
            (stranger, 3),
        ] {
            assert_eq!(error.exit_code(), status, "{error}");
        }
    }

    #[test]
    fn every_error_is_one_line_of_json_too() {
        let text = rejected().context(ToString::to_string).json();
        assert!(!text.contains('\n'), "{text}");
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!((&json["code"], &json["exit_status"]), (&"syncing".into(), &1.into()));
        assert_eq!(json["problem"]["status"], 503);
        let usage = CliError::usage("a\nb").json();
        let json: serde_json::Value = serde_json::from_str(&usage).unwrap();
        assert_eq!((&json["code"], &json["detail"]), (&"usage".into(), &"a\nb".into()));
        assert!(json.get("problem").is_none());
    }
}
