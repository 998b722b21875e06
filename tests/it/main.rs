//! Black-box tests that use real `kvs` processes, sockets and disks.
//!
//! Each test starts its own nodes on free ports in a temporary directory, and waits for conditions
//! instead of sleeping. A panic or unexpected error in a node's log fails the test, and a failing
//! test prints the end of each log.
//!
//! A test may wait only for a state that lasts, because any process can stall at any time. Slow
//! tests are marked `#[ignore]`, and CI or a long run runs them.
//!
//! Set `KVS_TEST_SCALE=N` to make the long tests N times longer, or `KVS_TEST_BIN=FILE` to test a
//! different binary.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod api;
mod chaos;
mod cli;
mod cluster;
mod crash;
mod fleet;
mod guides;
mod hostile;
mod load;
mod matrix;

use kvs_support as support;
