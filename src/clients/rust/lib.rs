//! A client for kvs. This program replaces a value, unless another client changes it first:
//!
//! ```no_run
#![doc = include_str!("swap.rs")]
//! ```
//!
//! - [`Client`] reads, writes, swaps, watches, locks and consumes logs. It retries wherever that
//!   is safe.
//! - [`api`] has the JSON types and error codes of every route.
//! - [`interactive`] is the client of the `kvs` command, which sends raw requests.
//! - [`transport`] sends a single request to any route.

#![expect(clippy::disallowed_methods, reason = "the simulator never runs a client")]

pub mod api;
mod batch;
mod client;
mod complete;
mod consumer;
mod error;
pub mod interactive;
mod lanes;
mod lock;
mod log_reader;
mod mirror;
mod mutexes;
mod nodes;
mod options;
mod reports;
mod request;
mod resolve;
mod retry;
mod seen;
mod time;
pub mod transport;
mod txn;
mod value;
mod watch;

pub use api::code::Code;
pub use api::log::{Completeness, Gap, SiteBehind};
pub use client::{Client, ListOptions};
pub use consumer::{Consumer, LogEntry};
pub use error::{Error, Rejection, Result};
pub use kvs_core::model::{Key, Prefix, Timestamp};
pub use lock::Lock;
pub use log_reader::ConsumeOptions;
pub use mirror::Mirror;
pub use options::{Options, read_token_file};
pub use reports::{Report, ReportOptions, Reports, Side};
pub use txn::{Operation, OperationResult, Outcome, Txn};
pub use uuid::Uuid;
pub use value::{Current, Entry, Expected, Revision, Swap, Value, Version};
pub use watch::{Change, Watch};
