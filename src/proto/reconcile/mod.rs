//! Reconcile: finds the records in which two stores differ, and moves only those, both ways.
//!
//! An [`Initiator`] drives the session; a [`Responder`] answers each request without keeping state.
//!
//! 1. The initiator compares roots. If they are equal, the session ends.
//! 2. It has the responder cut differing ranges into blocks and compares these (Merkle, 1987;
//!    ranges by Meyer, "Range-Based Set Reconciliation", 2023), until a range holds few records.
//! 3. It lists its own records of such a range by their short ids, receives the records that it
//!    lacks, and gives those that the responder lacks.
//!
//! Two sides with many records compare sketches of their blocks before, and then of the records in
//! the blocks that differ ([`sketch`](super::sketch)): that takes fewer bytes and rounds. Where a
//! sketch does not tell, or what it told has changed meanwhile, they go on as above.
//!
//! The initiator never gives a record that the responder has seen: it asks what the responder holds
//! for that key instead. And where it is left with nothing for a key, it says so. That is how each
//! side learns what the other has let go.
//!
//! A session that breaks off is begun again from the start: what it moved is merged and no longer
//! differs. Concurrent writes cost at most a record sent in vain, because every record goes through
//! the ordinary merge. Reads the store through [`Replica`] and returns the records to merge; must
//! not know how either is done.

mod initiator;
mod replica;
mod responder;

pub use initiator::{Initiator, Step, Tally};
pub use replica::{Listed, Replica, SessionError, SessionLimits};
pub use responder::{Reply, Responder};

#[cfg(test)]
mod tests;
