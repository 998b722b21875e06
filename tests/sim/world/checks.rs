//! Reads what the nodes have stored and shows it to the auditor.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use kvs_core::model::{Header, Key};
use kvs_core::proto::merkle::{ElementKey, MerkleTree};
use kvs_store::engine::Family;
use kvs_store::layout::{decode_report, is_member_report};
use kvs_store::{Report, Reporter};

use super::World;
use crate::client::{lock, look};
use crate::node::{BLOB_THRESHOLD_BYTES, Node, Up};

/// The records that replicate the members' reports of lost writes.
pub(super) fn report_records(node: &Node) -> impl Iterator<Item = (Key, Header)> {
    node.disk.records().into_iter().filter(|(key, _)| is_member_report(key))
}

impl World {
    /// Checks the invariants and every key on every node.
    pub(super) fn audit_all(&mut self) {
        self.audit_shown(true);
    }

    /// Checks all records and, if `is_thorough` is set, the other stored data too.
    pub(super) fn audit_shown(&mut self, is_thorough: bool) {
        for node in self.nodes.iter().filter(|node| node.disk.is_readable()) {
            let Some(up) = &node.up else { continue };
            let check = || up.store.check_invariants(is_thorough && up.is_settled());
            if catch_unwind(AssertUnwindSafe(check)).is_err() {
                let what = format!("an invariant of node {} does not hold, see above", node.slot);
                lock(&self.audit).violated(None, &what);
            }
            let held = self.audit_node(node.slot, up);
            if is_thorough {
                let records = report_records(node).filter_map(|(place, _)| {
                    let record = up.store.record_now(&place).expect("the disk can be read")?;
                    decode_report(&place, &record.body)
                });
                let is_other = |it: &Report| !matches!(it.by, Reporter::Member(id, _) if id == up.identity.node);
                let others: Vec<_> = records.filter(is_other).collect();
                lock(&self.audit).reports(node.slot, up.store.reports().own_now(), &others);
            }
            lock(&self.audit).shows_whole(node.slot, &held);
            let all = held.into_iter().chain(report_records(node)).collect();
            if up.is_settled() && up.store.fingerprint() != self.fingerprint(&all) {
                let what = format!("the Merkle tree of node {} is wrong", node.slot);
                lock(&self.audit).violated(None, &what);
            }
        }
        for node in self.nodes.iter().filter(|node| node.disk.is_readable()) {
            if let Some(up) = &node.up {
                self.audit_wait(node, up);
            }
        }
    }

    fn fingerprint(&self, held: &BTreeMap<Key, Header>) -> [u8; 32] {
        let key = ElementKey::new(&self.common.secret.borrow().merkle_key());
        let mut tree: MerkleTree = MerkleTree::new(key.clone());
        for (at, header) in held {
            tree.append(at.as_bytes(), &key.element(at.as_bytes(), &header.hash()));
        }
        tree.root().fingerprint()
    }

    /// Checks every key on one node and returns its records.
    fn audit_node(&self, slot: usize, up: &Up) -> BTreeMap<Key, Header> {
        let mut audit = lock(&self.audit);
        audit.follow_commits();
        let (mut held, mut dead) = (BTreeMap::new(), 0);
        for key in audit.keys() {
            let (record, live) = look(&up.store, &key).expect("the disk can be read");
            audit.looked(slot, &key, record.as_ref(), live.as_ref());
            let Some(record) = record else { continue };
            // After a clock goes back, the counts lag until the next sweep.
            let may_lag = !self.has_rested && record.header.expires_at.is_some();
            dead += u64::from(live.is_none() || (may_lag && self.nodes[slot].disk.is_marked(&key)));
            held.insert(key, record.header);
        }
        let counts = up.store.counts();
        let live = held.len() as u64 - dead;
        if up.is_settled() && (counts.keys, counts.tombstones) != (live, dead) {
            let what = format!("node {slot} counts {counts:?}, not {live} and {dead}");
            audit.violated(None, &what);
        }
        held
    }

    /// Checks what a starting node has stored, before any peer sends it something.
    pub(super) fn audit_start(&self, slot: usize) {
        let Some(up) = &self.nodes[slot].up else { return };
        lock(&self.audit).starts(slot, up.identity.node);
        // The auditor only knows about requests from the plan's clients.
        if self.plan.load.clients > 0 {
            let held = self.audit_node(slot, up);
            lock(&self.audit).starts_whole(slot, &held);
        }
    }

    pub(super) fn held_by(&self, node: &Node, key: &Key) -> Option<Header> {
        let up = node.up.as_ref()?;
        Some(up.store.record_now(key).expect("the disk can be read")?.header)
    }

    pub(super) async fn audit_the_end(&self) {
        let keys = lock(&self.audit).keys();
        for node in &self.nodes {
            // Retry if a blob is freed while we are counting.
            let mut attempts = 0;
            while !self.audit_what_is_kept(node, &keys).await {
                attempts += 1;
                assert!(attempts < 100, "the values of node {} never rest", node.slot);
            }
        }
    }

    /// Checks that the node keeps the right revisions and blobs. Returns `false` if a blob was
    /// freed during the count.
    async fn audit_what_is_kept(&self, node: &Node, keys: &BTreeSet<Key>) -> bool {
        let Some(up) = &node.up else { return true };
        let kept = node.disk.count(Family::Values);
        let is_apart = |header: &Header| header.content.size() >= BLOB_THRESHOLD_BYTES as u64;
        let mut apart = report_records(node).filter(|(_, header)| is_apart(header)).count();
        for key in keys {
            let current = up.store.record_now(key).expect("the disk can be read");
            let revisions = up.store.history(key, usize::MAX, u64::MAX).await;
            let revisions = revisions.expect("the disk can be read");
            lock(&self.audit).recalled(node.slot, key, current.as_ref(), &revisions);
            let bodies = revisions.iter().filter_map(|revision| revision.body.as_ref());
            apart += bodies.filter(|body| body.len() >= BLOB_THRESHOLD_BYTES).count();
        }
        if kept != node.disk.count(Family::Values) {
            return false;
        }
        if kept != apart {
            let what = format!("node {} stores {kept} large values, not {apart}", node.slot);
            lock(&self.audit).violated(None, &what);
        }
        true
    }
}
