//! Black-box tests that take minutes: clusters, crashes, failing disks, chaos and hostile clients.
//!
//! They work like those in `tests/it`. Plain `cargo test` leaves them out; run them with
//! `cargo test --test slow` or the full gate.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

#[path = "../support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "tests/it uses the rest")]
mod support;

mod chaos;
mod cluster;
mod crash;
mod hostile;
mod load;
