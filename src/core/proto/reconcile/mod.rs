//! Anti-entropy: finds the records that differ between two stores and exchanges them in both
//! directions.
//!
//! An [`Initiator`] drives the sync session, and a stateless [`Responder`] answers its requests.
//!
//! 1. The initiator compares the root sums. If they match, the session ends.
//! 2. It asks the responder to cut differing ranges into blocks, and recurses until a range
//!    contains only a few records (Merkle, 1987; Meyer, "Range-Based Set Reconciliation", 2023).
//! 3. It compares those records by short id, fetches the ones it is missing, and sends the ones the
//!    responder is missing.
//!
//! Large stores try [sketches](super::sketch) first, which need fewer bytes and round trips. They
//! fall back to the steps above if a sketch fails.
//!
//! Instead of sending a record that the responder has already seen, the initiator asks what the
//! responder has for that key. It also reports keys that end up absent locally. This is how each
//! side learns what the other has seen and discarded.
//!
//! An interrupted session is never resumed, but the records it merged are kept. Every record goes
//! through the normal merge, so concurrent writes can only cause redundant transfers.

mod initiator;
mod replica;
mod responder;

pub use initiator::{Initiator, SessionTally};
pub use replica::{ListedRecord, Replica, SessionError, SessionLimits, Step};
pub use responder::Responder;

#[cfg(test)]
mod tests;
