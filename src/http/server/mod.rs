//! Connections, and what all requests have in common.
//!
//! - [`listener`]: accepts, serves and ends connections; [`crowd`]: which of them makes room;
//!   [`activity`]: what one is doing; [`connection`]: its bytes, over [`wire`] (TCP) and
//!   [`https`].
//! - [`front`]: ids, common headers, log lines, the catch of panics; [`browsers`]: the wall against
//!   other people's web pages; [`head_check`]: this wall and the tokens alone; [`counts`]: the
//!   metrics.
//! - [`audit`]: what the audit log learns of requests.
//! - [`pressure`]: whether too many requests come; [`limits`]: memory budgets; [`shares`]: what one
//!   address may take of them; [`detached`]: writes that outlive their client; [`waits`], [`hold`]:
//!   requests that wait for a change.

mod activity;
mod audit;
mod browsers;
mod connection;
pub(crate) mod counts;
pub(crate) mod crowd;
pub(crate) mod detached;
pub(crate) mod front;
pub(crate) mod hold;
pub(crate) mod https;
pub(crate) mod limits;
pub(crate) mod listener;
mod pressure;
