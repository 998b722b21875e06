//! Operator actions while nodes crash or go offline. The auditor still checks the disks, but each
//! test checks its own requests.

mod clocks;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvs_core::model::{ContentType, Key};
use kvs_store::{Change, Lifetime, Write, WriteError};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::plan::{DAY, Load, Noise, Plan};
use crate::topology::Topology;
use crate::world::World;

const NODES: usize = 3;
const KEYS: u32 = 12;

fn plan(seed: u64, rng: &mut StdRng) -> Plan {
    let noise = Noise { loss: rng.random_range(0.0..0.2), ..Noise::quiet() };
    Plan {
        seed,
        nodes: NODES,
        founders: NODES,
        topology: Topology::default(),
        noise,
        load: Load {
            clients: 0,
            keys: KEYS,
            pause_ms_max: 20,
            large: 0.0,
            ending: 0.0,
            txns: 0.0,
            named: 0.0,
            retried: 0.0,
            waiting: 0.0,
            touching: 0.0,
        },
        push: rng.random_bool(0.5),
        push_queue_max: 64,
        disk_ms_max: 5,
        clock_drift_max: Duration::from_secs(5),
        tombstones_kept: DAY,
        dead_bytes_max: 1 << 30,
        forget_after: 7 * DAY,
        idempotency_bytes_max: 1 << 30,
        history_depth: rng.random_range(0..4),
        mirrored: false,
        synced: true,
        skews: vec![0; NODES],
        lasting: Duration::from_secs(20),
        events: Vec::new(),
    }
}

/// The last write to each key on each node, with `None` for a delete.
type Written = BTreeMap<(Key, usize), Option<Bytes>>;

/// Writes to random nodes for a few seconds.
async fn write(world: &World, rng: &mut StdRng, written: &mut Written) {
    for n in 0..rng.random_range(20..100) {
        let slot = rng.random_range(0..NODES);
        let key = Key::parse(&format!("k/{}", rng.random_range(0..KEYS))).expect("a key");
        let body = Bytes::from(format!("{slot} wrote {n}"));
        let (change, shown) = if rng.random_bool(0.2) {
            (Change::Delete, None)
        } else {
            let content_type = ContentType::octet_stream();
            (Change::put(content_type, body.clone(), Lifetime::Unbounded), Some(body))
        };
        let Some(up) = &world.nodes[slot].up else { continue };
        let write = Write { key: key.clone(), change, conditions: Vec::new(), uuid: None };
        match up.store.write(write).await {
            Ok(_) => drop(written.insert((key, slot), shown)),
            Err(WriteError::NotFound) => {}
            Err(error) => panic!("{error}"),
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..100))).await;
    }
}

fn keys() -> impl Iterator<Item = Key> {
    (0..KEYS).map(|n| Key::parse(&format!("k/{n}")).expect("a key"))
}

/// Returns the values that the nodes agree on.
fn shown(world: &World) -> BTreeMap<Key, Option<Bytes>> {
    let store = &world.nodes[0].up.as_ref().expect("it is up").store;
    let live = |key: Key| {
        let record = store.record_now(&key).expect("the disk can be read");
        let body = record.filter(|record| !record.body.is_empty()).map(|record| record.body);
        (key, body)
    };
    keys().map(live).collect()
}
