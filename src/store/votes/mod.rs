//! The store's rules for the quorum, which decides the keys under `strong/`.
//!
//! As an [`acceptor`], this node keeps promises and accepted states. As a proposer, it makes an
//! [`attempt`] to apply each [`request`] to a register's [`state`], and has to [`publish`] the
//! result to its replica. See `format::votes` for how votes are stored.

mod acceptor;
mod attempt;
pub(crate) mod publish;
mod request;
pub(crate) mod state;

pub(crate) use acceptor::Acceptor;
pub use attempt::NewRecords;
pub(crate) use attempt::RegisterAttempt;
pub use request::{Answer, Selection, StrongBatch, StrongRefusal, StrongRequest, Task, Verdict};
pub(crate) use state::RegisterState;
