//! Black-box tests of the HTTP API, with one file per feature.

pub mod access;
pub mod audit;
mod batch;
mod client;
mod conditions;
mod connections;
mod consul;
mod general;
mod history;
mod https;
mod keys;
mod ls;
mod metrics;
mod mode;
mod patch;
mod pipelines;
mod rates;
mod retries;
mod scan;
mod strong;
mod swap;
mod touch;
mod ttl;
mod txn;
pub mod values;
mod waits;
mod watch;
