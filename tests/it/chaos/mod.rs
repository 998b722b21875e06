//! Injects network, process, disk and clock faults into a real cluster while 16 clients use it.
//! Afterwards the nodes must converge, and the auditor checks everything the clients saw.
//!
//! `tests/chaos.sh` runs [`experiment`], which shows what each fault does. A failing run prints its
//! seed. Set `KVS_CHAOS_SEED=N` to repeat the same faults and requests, although the timing will
//! differ. If network namespaces are unavailable (see `support/netns.rs`), the run reports the skip
//! and relies on the proxy for network faults.

mod audit;
mod clients;
mod experiment;
mod linear;
mod plot;
mod rig;
mod rotation;
mod schedule;
mod strong;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::{netns, scale, seed, skip};
use audit::Audit;
use rig::Rig;
use schedule::{Fault, OF_LINKS, OF_NODES};

/// Runs `test` with a seed. If namespaces are available, re-executes the test `name` inside them.
fn run(name: &str, test: impl AsyncFnOnce(u64)) {
    if netns::is_inside() {
        netns::end_with_the_outside();
    } else if let Some(why) = netns::missing() {
        skip(&format!("the faults that need network namespaces: {why}"));
    } else {
        let (status, told) = netns::rerun(&format!("chaos::{name}"));
        eprint!("{told}");
        assert!(status.success(), "{name} failed inside: {status}");
        // Fail when `name` selects no test, for example after it was renamed.
        assert!(told.contains("test result: ok. 1 passed"), "{name} did not run inside");
        return;
    }
    run_here(test);
}

fn run_here(test: impl AsyncFnOnce(u64)) {
    let seed = seed();
    eprintln!("KVS_CHAOS_SEED={seed}");
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(test(seed));
}

/// Runs `faults` under client load, then audits the result.
async fn judged(seed: u64, faults: impl AsyncFnOnce(&mut Rig, &clients::Crowd, &mut StdRng)) {
    judged_on(Rig::new(seed, false).await, seed, faults).await;
}

async fn judged_on(
    mut rig: Rig,
    seed: u64,
    faults: impl AsyncFnOnce(&mut Rig, &clients::Crowd, &mut StdRng),
) {
    let mut rng = StdRng::seed_from_u64(seed);
    let crowd = rig.crowd(rng.random());
    faults(&mut rig, &crowd, &mut rng).await;
    rig.heal();
    judge(rig, seed, &crowd.end().await).await;
}

/// Audits what the clients have seen, and what the nodes hold in the end.
async fn judge(rig: Rig, seed: u64, events: &[clients::Event]) {
    let mut audit = Audit::new(seed, rig.origins.clone(), events);
    let operations = audit.check_histories();
    let held = rig.end(&audit.keys()).await;
    audit.check_end(&held);
    let (acknowledged, unknown) = audit.counts();
    assert!(acknowledged > 200, "only {acknowledged} writes: this run proves nothing");
    eprintln!(
        "Local keys: {operations} responses are linearizable on their nodes, and all nodes agree. \
         None of {acknowledged} acknowledged writes is lost; {unknown} more got no response."
    );
}

async fn one_by_one(seed: u64, faults: &[Fault]) {
    judged(seed, async |rig, crowd, rng| {
        let plan = schedule::plan(faults, scale(), rng);
        eprintln!("{plan:?}");
        for fault in plan {
            eprintln!("{:>9.3?} {fault:?}", crowd.now());
            fault.happen(rig, crowd, rng).await;
        }
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn chaos_on_the_links_loses_nothing_and_every_node_is_linearizable() {
    run("chaos_on_the_links_loses_nothing_and_every_node_is_linearizable", async |seed| {
        one_by_one(seed, &OF_LINKS).await;
    });
}

#[test]
#[ignore = "slow"]
fn chaos_on_the_nodes_loses_nothing_and_every_node_is_linearizable() {
    run("chaos_on_the_nodes_loses_nothing_and_every_node_is_linearizable", async |seed| {
        one_by_one(seed, &OF_NODES).await;
    });
}

#[test]
#[ignore = "slow"]
fn chaos_on_nodes_and_links_at_once_loses_nothing() {
    run("chaos_on_nodes_and_links_at_once_loses_nothing", async |seed| {
        judged(seed, async |rig, crowd, rng| {
            for fault in schedule::plan(&[Fault::Kill, Fault::Pause, Fault::Clock], scale(), rng) {
                let link = if rng.random_bool(0.5) { Fault::Lossy } else { Fault::Slow };
                eprintln!("{:>9.3?} {fault:?} and {link:?}", crowd.now());
                link.begin(rig, rng);
                fault.happen(rig, crowd, rng).await;
                rig.heal();
            }
        })
        .await;
    });
}

/// The clients use HTTPS and tokens, and every request must get a response.
#[test]
#[ignore = "slow"]
fn every_key_and_certificate_is_replaced_under_load_and_no_request_fails() {
    run("every_key_and_certificate_is_replaced_under_load_and_no_request_fails", async |seed| {
        judged_on(Rig::new(seed, true).await, seed, async |rig, crowd, rng| {
            for what in schedule::plan(&rotation::ALL, 1, rng) {
                eprintln!("{:>9.3?} {what:?}", crowd.now());
                what.happen(rig, crowd).await;
                crowd.goes_on(100).await;
            }
        })
        .await;
    });
}

/// Covers the fallback even on machines that have namespaces.
#[test]
#[ignore = "slow"]
fn chaos_by_the_proxy_alone_loses_nothing() {
    run_here(async |seed| one_by_one(seed, &[Fault::Halves, Fault::OneWay, Fault::Lossy]).await);
}
