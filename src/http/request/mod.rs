//! Strict parsers for each part of a request. Nothing here reads or writes stored data.
//!
//! - URL: [`path`], [`query`]
//! - Headers: [`headers`], [`etag`], [`date`], [`range`], [`retry`]
//! - Body: [`body`], [`json`], [`intent`], [`patch`]
//! - Suggestions for misspelt names: [`unknown`]

pub(crate) mod body;
pub(crate) mod date;
pub(crate) mod etag;
pub(crate) mod headers;
pub(crate) mod intent;
pub(crate) mod json;
pub(crate) mod patch;
pub(crate) mod path;
pub(crate) mod query;
pub(crate) mod range;
pub(crate) mod retry;
pub(crate) mod unknown;
