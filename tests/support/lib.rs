//! Helpers for black-box tests: nodes, clusters, HTTP and command-line clients, misbehaving peers
//! and fault injection.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

pub mod client;
pub mod cluster;
pub mod command;
pub mod events;
pub mod faults;
pub mod fleet;
pub mod guarded;
pub mod history;
pub mod impostor;
pub mod netns;
pub mod node;
pub mod peer;
pub mod power;
pub mod preload;
pub mod proxy;
pub mod raw;
pub mod relay;
mod sample;
pub mod site;
pub mod skew;
mod skip;
pub mod stalls;
pub mod thief;
pub mod wait;

pub use client::{Answer, Client};
pub use cluster::{Cluster, Testbed};
pub use events::Events;
pub use node::Node;
pub use sample::{sample, seed};
pub use skip::skip;
pub use wait::{SOON, counts_to, ensure, eventually, scale};
