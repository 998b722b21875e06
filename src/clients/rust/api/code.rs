//! The table of error codes, used by both responses and the API description.
//!
//! Once published, a code must keep its name and status.

/// The detail of an `outcome_unknown` that a retry cannot settle.
pub const UUID_FORGOTTEN: &str = "the uuid is older than what the voters remember, so an earlier \
                                  try may or may not have written; read the key to find out, and \
                                  use a new uuid for a new write";

/// The detail of `precondition_failed` if only the weakness of a tag kept it from matching.
pub const WEAK_TAG: &str = "If-Match has the current version as a weak tag (`W/\"...\"`), which never \
                            matches. A proxy is compressing responses and weakening their ETags. \
                            Remove the `W/`, or make the proxy honor `Cache-Control: no-transform`";

/// The detail of a swap that failed although it expected the current version's timestamp.
pub const TIED_TIMESTAMP: &str =
    "an earlier version had the same timestamp, so expect the uuid too; read the key to get both";

/// Begins the detail of a swap that failed because of the form in which it expected the value.
pub const WRONG_FORM: &str = "the value has another form than expected: ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CodeInfo {
    pub name: &'static str,
    /// The HTTP status.
    pub status: u16,
    pub title: &'static str,
    /// When the error occurs, for the API description.
    pub when: &'static str,
    /// The minimum `Retry-After` in seconds, or `None` if retrying will not help.
    pub retry_after: Option<u64>,
}

macro_rules! codes {
    ($(
        $code:ident = $name:literal, $status:literal, $retry:expr, $title:literal, $when:literal;
    )*) => {
        /// A stable error code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Code {
            $(#[doc = $when] $code,)*
        }

        impl Code {
            pub const ALL: &[Self] = &[$(Self::$code),*];

            #[must_use]
            pub const fn info(self) -> CodeInfo {
                match self {
                    $(Self::$code => CodeInfo {
                        name: $name,
                        status: $status,
                        title: $title,
                        when: $when,
                        retry_after: $retry,
                    },)*
                }
            }
        }
    };
}

codes! {
    BadRequest = "bad_request", 400, None, "Bad request",
        "The request is invalid.";
    BadKey = "bad_key", 400, None, "Bad key",
        "The key or prefix is invalid.";
    BadJson = "bad_json", 400, None, "Bad JSON",
        "The body is not valid JSON, has a duplicate field, or is nested too deeply.";
    BadDuration = "bad_duration", 400, None, "Bad duration",
        "`ttl` or `wait` is not a valid duration.";
    BadCursor = "bad_cursor", 400, None, "Bad cursor",
        "`after` or `since` is not a valid cursor for this request.";
    UnknownField = "unknown_field", 400, None, "Unknown field",
        "The request has an unknown query parameter or JSON field.";
    Unauthenticated = "unauthenticated", 401, None, "Unauthenticated",
        "The token is missing or invalid.";
    Forbidden = "forbidden", 403, None, "Forbidden",
        "The token lacks a required scope, or the request's origin is not in `http.origins`.";
    OutOfScope = "out_of_scope", 403, None, "Out of scope",
        "This node is a site, and its scope does not allow reading or writing the key.";
    KeyNotFound = "key_not_found", 404, None, "Key not found",
        "The key does not exist.";
    RevisionNotFound = "revision_not_found", 404, None, "Revision not found",
        "This node does not have the value of that revision.";
    ReportNotFound = "report_not_found", 404, None, "Report not found",
        "The lost write has no report, probably because it has been resolved or dismissed.";
    SiteNotFound = "site_not_found", 404, None, "Site not found",
        "No site has this name, or may write under this prefix.";
    NoSuchRoute = "no_such_route", 404, None, "No such route",
        "The path matches no route.";
    MethodNotAllowed = "method_not_allowed", 405, None, "Method not allowed",
        "The route does not support this method. `Allow` lists the supported ones.";
    RequestTimeout = "request_timeout", 408, None, "Request timeout",
        "The headers did not arrive within `limits.request_timeout`, or the body was too slow.";
    IdempotencyMismatch = "idempotency_mismatch", 409, None, "Idempotency mismatch",
        "The uuid already belongs to a different request or version.";
    AlreadyStored = "already_stored", 409, None, "Already stored",
        "A version of the key has the request's uuid, so an earlier attempt has taken effect.";
    NotReplicated = "not_replicated", 409, None, "Not replicated",
        "The node cannot leave because no member that is staying has all of its writes, or because \
         the voters would lose their majority.";
    StrongPrefix = "strong_prefix", 409, None, "Strong prefix",
        "A prefix delete or an append names keys under `strong/`, or a transaction names some but does \
         not stay within one group.";
    PastUnknown = "past_unknown", 409, None, "Past unknown",
        "This node's history does not reach back to `at`. `earliest` says how far it does.";
    MergeConflict = "merge_conflict", 409, None, "Merge conflict",
        "Both sides have changed the same part of the document. `fields` names those parts.";
    PreconditionFailed = "precondition_failed", 412, None, "Precondition failed",
        "A condition was not met. `current` contains the current value.";
    SiteExists = "site_exists", 412, None, "Site exists",
        "A site already has this name, and the request has `If-None-Match: *`.";
    ValueTooLarge = "value_too_large", 413, None, "Value too large",
        "A value exceeds `limits.value_bytes_max`, or 512 KiB under `strong/`.";
    BodyTooLarge = "body_too_large", 413, None, "Body too large",
        "The JSON body, or the data that a request reads at once, exceeds `limits.body_bytes_max`.";
    KeyTooLong = "key_too_long", 413, None, "Key too long",
        "A key is longer than 1,024 bytes.";
    TooManyOperations = "too_many_operations", 413, None, "Too many operations",
        "The request exceeds `limits.txn_operations_max` or `limits.range_operations_max`, or is a \
         conditional listing of more than 1,000 keys from the quorum.";
    NotJson = "not_json", 409, None, "Not JSON",
        "Only JSON values can be patched.";
    PatchFailed = "patch_failed", 409, None, "Patch failed",
        "The patch cannot be applied. `failed` is the index of the failing operation.";
    UnsupportedMedia = "unsupported_media", 415, None, "Unsupported media",
        "The body's content encoding, transfer encoding or patch format is not supported.";
    RangeNotSatisfiable = "range_not_satisfiable", 416, None, "Range not satisfiable",
        "The range starts past the end of the value. `Content-Range` contains the value's size.";
    Misdirected = "misdirected", 421, None, "Misdirected request",
        "`Host` is neither this node's address or name nor listed in `http.hosts`.";
    RateLimited = "rate_limited", 429, Some(1), "Rate limited",
        "The client exceeded `limits.requests_per_second`, or sent too many invalid tokens.";
    FeatureDisabled = "feature_disabled", 501, None, "Feature disabled",
        "The feature is disabled on this node. `detail` says how to enable it.";
    Syncing = "syncing", 503, Some(1), "Syncing",
        "The initial sync is not complete, the node is catching up after a restart, its clock \
         disagrees with most of its peers, or a site's scope shrank while the request was waiting.";
    StorageFull = "storage_full", 503, Some(5), "Storage full",
        "The disk is full, or the register of a strong key is. In the latter case retrying does not \
         help, and the response has no `Retry-After`.";
    ReadOnly = "read_only", 503, None, "Read only",
        "The node is in `read_only` mode.";
    ShuttingDown = "shutting_down", 503, Some(1), "Shutting down",
        "The node is shutting down.";
    Overloaded = "overloaded", 503, Some(1), "Overloaded",
        "The node has reached a memory, connection or load limit.";
    NoQuorum = "no_quorum", 503, Some(1), "No quorum",
        "No majority of the voters answered within `quorum.timeout`, or this site is cut off from its \
         hub. Nothing was or will be written.";
    OutcomeUnknown = "outcome_unknown", 504, None, "Outcome unknown",
        "A strong write may or may not have happened. The voters stopped answering, or its uuid is \
         older than what they remember. Or a write in the retry of a batch has failed.";
    NotSeenYet = "not_seen_yet", 504, None, "Not seen yet",
        "The writes in `Kvs-Seen` did not reach this node within `wait`.";
    TooFewCopies = "too_few_copies", 504, None, "Too few copies",
        "Fewer than `min` nodes confirmed the writes within `wait`, and `copies` says how many did. \
         The writes stand, and keep replicating.";
    Internal = "internal", 500, None, "Internal error",
        "An internal error occurred. Search the node's log for the `X-Request-Id`.";
}

impl Code {
    /// Returns the code with this name, unless only a later release has it.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.info().name == name)
    }

    /// Whether the request was denied access, which the audit log records.
    #[must_use]
    pub fn is_denial(self) -> bool {
        matches!(
            self,
            Self::Unauthenticated | Self::Forbidden | Self::OutOfScope | Self::Misdirected
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_only_429_and_503_say_when_to_retry() {
        let names: BTreeSet<_> = Code::ALL.iter().map(|code| code.info().name).collect();
        assert_eq!(names.len(), Code::ALL.len());
        for code in Code::ALL {
            let info = code.info();
            let passes = matches!(info.status, 429 | 503) && *code != Code::ReadOnly;
            assert_eq!(info.retry_after.is_some(), passes, "{info:?}");
            assert!((400..600).contains(&info.status), "{info:?}");
            assert!(!info.title.is_empty() && info.when.ends_with('.'), "{info:?}");
        }
    }
}
