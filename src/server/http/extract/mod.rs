//! Strict extractors for each part of a request. Nothing here reads or writes stored data.
//!
//! axum's own `Path` and `Query` accept broken escapes, and its `Json` accepts duplicate fields
//! and ignores the memory limits.

mod body;
mod caller;
mod etag;
mod headers;
mod json;
mod patch;
mod path;
mod query;
mod range;
mod rights;
mod unknown;
mod writes;

pub(super) use body::RequestBody;
pub(super) use caller::{
    Anyone, CallerSlot, Forwarder, OnSocket, RouteName, authenticate_with, author, bearer_token,
    seen_writes,
};
pub(super) use headers::{
    ReadHeaders, WriteHeaders, check_supported, only_value, prefers_ndjson, range_conditions,
};
pub(super) use path::{prefix, unescape};
pub(super) use query::{
    AskedConsistency, At, Exact, Limit, NoParams, Params, PatchTtl, TouchTtl, Ttl, WaitParam,
    find_wait,
};
pub(super) use range::byte_range;
pub(super) use rights::{
    AppendPrefix, ReadKey, ReadPrefix, ReportPrefix, SwapKey, WriteKey, WritePrefix,
};
#[cfg(test)]
pub(super) use writes::parse_txn;
