//! One fuzz target for each decoder of untrusted input.
//!
//! They are run by libFuzzer (`tests/long.sh fuzz`) and by the `fuzz` test. Besides not panicking,
//! decoders must round-trip, use bounded memory, agree with a reference parser and leave a valid
//! state.

mod consul;
mod frame;
mod gossip;
mod head;
mod http;
mod import;
mod json;
mod memory;
mod quorum;
mod record;
mod script;
mod seal;
mod session;
mod site;

use std::sync::Arc;

use kvs_cluster::quorum::Quorum;
use kvs_core::model::Member;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_server::ops::Handles;
use kvs_store::Store;
use tokio::sync::watch;

/// A fuzz target.
pub struct Target {
    /// Also the name of the target's directory under `kept`.
    pub name: &'static str,
    /// Runs the target on any bytes.
    pub run: fn(&[u8]),
    /// Meaningful inputs to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Number of mutations that the `fuzz` test tries.
    pub changed: usize,
}

/// All targets.
pub const TARGETS: [Target; 12] = [
    Target { name: "seal", run: seal::run, seeds: seal::seeds, changed: 20_000 },
    Target { name: "gossip", run: gossip::run, seeds: gossip::seeds, changed: 100 },
    Target { name: "frame", run: frame::run, seeds: frame::seeds, changed: 500 },
    Target { name: "session", run: session::run, seeds: session::seeds, changed: 200 },
    Target { name: "site", run: site::run, seeds: site::seeds, changed: 1_000 },
    Target { name: "quorum", run: quorum::run, seeds: quorum::seeds, changed: 400 },
    Target { name: "record", run: record::run, seeds: record::seeds, changed: 10_000 },
    Target { name: "import", run: import::run, seeds: import::seeds, changed: 10_000 },
    Target { name: "http", run: http::run, seeds: http::seeds, changed: 500 },
    Target { name: "consul", run: consul::run, seeds: consul::seeds, changed: 400 },
    Target { name: "head", run: head::run, seeds: head::seeds, changed: 500 },
    Target { name: "json", run: json::run, seeds: json::seeds, changed: 10_000 },
];

/// Looks up a target by name.
///
/// # Panics
/// If there is no such target.
#[must_use]
pub fn target(name: &str) -> &'static Target {
    let named = TARGETS.iter().find(|target| target.name == name);
    named.unwrap_or_else(|| panic!("there is no target {name}"))
}

/// Runs `future` on this thread in virtual time, which skips ahead whenever all tasks are idle.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let builder = &mut tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(future)
}

/// Returns the handles of a node without peers or voters.
fn standalone(store: Store, config: Arc<Config>, clock: Clock, me: Member) -> Handles {
    let metrics = Metrics::new();
    let (quorum, _) = Quorum::new(&store, &me, &config, &clock, &metrics, watch::channel(false).1);
    Handles::standalone(store, quorum, config, metrics, clock, me)
}
