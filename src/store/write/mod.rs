//! The write path.
//!
//! The single [`writer`] collects each [`job`] into a batch, and commits them together. For each
//! request, [`client`] reads the current record, calls the pure function in [`decide`], and stores
//! the result, which [`retries`] remembers. [`txn`] runs the steps of a transaction, and [`append`]
//! chooses the keys of a log's entries. Records from peers go through [`merge`] instead, and expiry
//! through the [`sweep`].
//!
//! [`resolve`] removes the reports of lost writes. [`waiting`] parks requests until their conditions
//! hold, [`shedding`] sheds load, and [`recovery`] reopens storage after a failure.

pub(crate) mod append;
mod client;
pub(crate) mod decide;
pub(crate) mod job;
pub(crate) mod merge;
mod recovery;
pub(crate) mod resolve;
mod retries;
pub(crate) mod review;
pub(crate) mod shedding;
pub(crate) mod sweep;
pub(crate) mod txn;
pub(crate) mod waiting;
pub mod writer;
