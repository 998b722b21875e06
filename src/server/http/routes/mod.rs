//! The handlers. Each one turns a request into a call to [`Ops`](crate::ops::Ops), and the result
//! into a response. The doc comments on query fields appear in the API description.

pub(super) mod admin;
pub(super) mod batch;
pub(super) mod cas;
pub(super) mod cluster;
pub(super) mod copies;
pub(super) mod history;
pub(super) mod kv;
pub(super) mod log;
pub(super) mod quorum;
pub(super) mod range;
pub(super) mod rollout;
pub(super) mod sites;
pub(super) mod superseded;
pub(super) mod tunnel;
pub(super) mod txn;
pub(super) mod watch;
