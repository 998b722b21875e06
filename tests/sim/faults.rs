//! Injects and clears the faults in a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvs_server::ops::LeaveRequest;
use rand::RngExt;
use tokio::time::Instant;

use crate::audit::Replay;
use crate::client::lock;
use crate::disk::Disk;
use crate::mirror::Mirror;
use crate::network::Way;
use crate::node::{Node, Up};
use crate::plan::{Event, HOUR_US};
use crate::world::World;

/// A scheduled step.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    Begin(Event),
    Start(usize),
    Resume(usize),
    Uncut(u64),
    Unblock(usize),
    Readable(usize),
    Quick(usize),
    /// Isolates each node in turn.
    Roll {
        next: usize,
        each: Duration,
    },
    /// Breaks a link for a while, several times.
    Flap {
        a: usize,
        b: usize,
        each: Duration,
        times: u32,
    },
    /// Isolates a node for a while, several times.
    Part {
        at: usize,
        apart: Duration,
        contact: Duration,
        times: u32,
    },
}

impl World {
    /// Schedules an action.
    pub fn plan_at(&mut self, at: Instant, action: Action) {
        self.agenda.insert((at, self.decided), action);
        self.decided += 1;
    }

    pub fn plan_after(&mut self, pause: Duration, action: Action) {
        self.plan_at(Instant::now() + pause, action);
    }

    pub async fn act(&mut self, action: Action) {
        match action {
            Action::Begin(event) => self.begin(event).await,
            Action::Start(slot) => {
                if self.nodes[slot].up.is_none() {
                    self.start(slot);
                }
            }
            Action::Resume(slot) => {
                self.report(format!("node {slot} goes on"));
                self.network().set_paused(slot, false);
            }
            Action::Uncut(cut) => {
                self.report(format!("cut {cut} ends"));
                self.network().uncut(cut);
            }
            Action::Unblock(slot) => {
                self.report(format!("connections of node {slot} get through again"));
                self.network().set_blocked(slot, false);
            }
            Action::Readable(slot) => {
                self.report(format!("the disk of node {slot} can be read again"));
                self.nodes[slot].disk.set_readable(true);
            }
            Action::Quick(slot) => {
                self.report(format!("the disk of node {slot} is quick again"));
                let quick = self.plan.disk_ms_max;
                self.nodes[slot].disk_ms_max.store(quick, Ordering::Relaxed);
            }
            Action::Roll { next, each } => self.roll(next, each),
            Action::Flap { a, b, each, times } => self.flap(a, b, each, times),
            Action::Part { at, apart, contact, times } => self.part(at, apart, contact, times),
        }
    }

    async fn begin(&mut self, event: Event) {
        let here = |slot: usize| self.nodes[slot].up.is_some();
        let (kind, happens) = match event {
            Event::OneWay { .. } => ("one way", true),
            Event::Halves { .. } => ("halves", true),
            Event::Isolated { .. } => ("isolated", true),
            Event::Rolling { .. } => ("rolling", true),
            Event::Flapping { .. } => ("flapping", true),
            Event::Contacts { .. } => ("brief contacts", true),
            Event::Blocked { .. } => ("blocked", true),
            Event::Paused { at, .. } => ("paused", here(at)),
            Event::Killed { at, .. } => ("killed", here(at)),
            Event::PowerLost { at, .. } => ("power lost", here(at)),
            Event::Stopped { at, .. } => ("stopped", here(at)),
            Event::Emptied { at, .. } => ("emptied", here(at)),
            Event::Copied { at } => ("copied", here(at) && self.nodes[at].disk.is_readable()),
            Event::SetBack { at, .. } => ("set back", self.copies.contains_key(&at)),
            Event::Cloned { of, .. } => ("cloned", self.copies.contains_key(&of)),
            Event::CommitsLost { at, .. } => ("commits lost", here(at)),
            Event::Synced { at } => ("synced", here(at)),
            Event::DaysPass => ("days pass", true),
            Event::Left { at, .. } => ("left", self.nodes[at].up.as_ref().is_some_and(Up::serves)),
            Event::CommitFails { at, .. } => ("commit fails", here(at)),
            Event::Unreadable { at, .. } => ("unreadable", here(at)),
            Event::Slow { at, .. } => ("slow", here(at)),
            Event::ClockStep { .. } => ("clock step", true),
            Event::Join { at } => ("join", !here(at) && !self.nodes[at].was_started),
        };
        if !happens {
            return;
        }
        *self.faults.entry(kind).or_default() += 1;
        self.report(format!("{event:?}"));
        match event {
            Event::OneWay { from, to, lasting } => {
                self.cut([(from, to)].into(), lasting);
            }
            Event::Halves { mask, lasting } => {
                let ways = self.ways(|a, b| (mask >> a) & 1 != (mask >> b) & 1);
                self.cut(ways, lasting);
            }
            Event::Isolated { at, lasting } => self.isolate(at, lasting),
            Event::Rolling { each } => self.roll(0, each),
            Event::Flapping { a, b, each, times } => self.flap(a, b, each, times),
            Event::Contacts { at, apart, contact, times } => self.part(at, apart, contact, times),
            Event::Blocked { at, lasting } => {
                self.network().set_blocked(at, true);
                self.plan_after(lasting, Action::Unblock(at));
            }
            Event::Paused { at, lasting } => {
                self.network().set_paused(at, true);
                self.plan_after(lasting, Action::Resume(at));
            }
            Event::Killed { at, absent } => {
                self.take_down(at);
                self.plan_after(absent, Action::Start(at));
            }
            Event::PowerLost { at, absent } => {
                let most = self.rng.random_range(0..8);
                self.lose_power(at, most);
                self.plan_after(absent, Action::Start(at));
            }
            Event::Stopped { at, absent } => {
                if let Some(up) = self.nodes[at].up.take() {
                    // Like a supervisor, kill the process if it hangs during shutdown.
                    let _ = tokio::time::timeout(Duration::from_secs(5), up.stop()).await;
                }
                self.take_down(at);
                self.plan_after(absent, Action::Start(at));
            }
            Event::Emptied { at, absent } => {
                self.take_down(at);
                self.nodes[at].disk = Arc::new(Disk::new(self.nodes[at].disk.host.clone()));
                self.nodes[at].was_started = false;
                lock(&self.audit).disk_lost(at, Replay::default());
                self.plan_after(absent, Action::Start(at));
            }
            Event::Copied { at } => self.copy(at),
            Event::SetBack { at, absent } => self.restore(at, at, absent),
            Event::Cloned { at, of, absent } => self.restore(at, of, absent),
            Event::CommitsLost { at, absent } => {
                self.take_down(at);
                self.nodes[at].disk.lose_commits(&mut self.rng);
                self.plan_after(absent, Action::Start(at));
            }
            Event::Synced { at } => self.sync(at),
            Event::DaysPass => self.pass_days(),
            Event::Left { at, absent } => self.leave(at, absent),
            Event::CommitFails { at, applied } => self.nodes[at].disk.fail_commit(applied),
            Event::Unreadable { at, lasting } => {
                self.nodes[at].disk.set_readable(false);
                self.plan_after(lasting, Action::Readable(at));
            }
            Event::Slow { at, lasting, ms_max } => {
                self.nodes[at].disk_ms_max.store(ms_max, Ordering::Relaxed);
                self.plan_after(lasting, Action::Quick(at));
            }
            Event::ClockStep { at, by_us } => self.nodes[at].clock.step(by_us),
            Event::Join { at } => self.start(at),
        }
    }

    /// Returns the directed links that match `cut`.
    pub fn ways(&self, cut: impl Fn(usize, usize) -> bool) -> BTreeSet<Way> {
        let nodes = 0..self.plan.nodes;
        let pairs = nodes.clone().flat_map(|a| nodes.clone().map(move |b| (a, b)));
        pairs.filter(|(a, b)| a != b && cut(*a, *b)).collect()
    }

    fn cut(&mut self, ways: BTreeSet<Way>, lasting: Duration) {
        let cut = self.network().cut(ways);
        self.plan_after(lasting, Action::Uncut(cut));
    }

    fn isolate(&mut self, slot: usize, lasting: Duration) {
        let ways = self.ways(|a, b| a == slot || b == slot);
        self.cut(ways, lasting);
    }

    fn roll(&mut self, next: usize, each: Duration) {
        if next < self.plan.nodes {
            self.isolate(next, each);
            self.plan_after(each, Action::Roll { next: next + 1, each });
        }
    }

    fn flap(&mut self, a: usize, b: usize, each: Duration, times: u32) {
        if times > 0 {
            let ways = self.ways(|from, to| [(from, to), (to, from)].contains(&(a, b)));
            self.cut(ways, each);
            self.plan_after(each * 2, Action::Flap { a, b, each, times: times - 1 });
        }
    }

    fn part(&mut self, at: usize, apart: Duration, contact: Duration, times: u32) {
        if times > 0 {
            self.isolate(at, apart);
            self.plan_after(apart + contact, Action::Part { at, apart, contact, times: times - 1 });
        }
    }

    /// Kills the process and discards up to `most` of its unsynced commits.
    pub fn lose_power(&mut self, slot: usize, most: usize) {
        self.take_down(slot);
        self.nodes[slot].power_losses += 1;
        let lost = self.nodes[slot].disk.lose_power(most);
        if lost > 0 {
            self.report(format!("node {slot} loses {lost} commits that were not synced"));
            let mut audit = lock(&self.audit);
            let replay = audit.replay(slot, self.nodes[slot].disk.commits());
            audit.disk_lost(slot, replay);
        }
    }

    fn copy(&mut self, slot: usize) {
        let disk = &self.nodes[slot].disk;
        let replay = lock(&self.audit).replay(slot, disk.commits());
        self.copies.insert(slot, (disk.copy(disk.host.clone()), replay));
    }

    /// Kills the process and replaces its disk with the saved copy from node `of`.
    fn restore(&mut self, slot: usize, of: usize, absent: Duration) {
        self.take_down(slot);
        let ((disk, replay), node) = (&self.copies[&of], &mut self.nodes[slot]);
        node.disk = Arc::new(disk.copy(node.disk.host.clone()));
        node.was_started = true;
        // A watcher cannot detect that the disk was swapped for a copy; see KNOWN-ISSUES.md.
        node.mirror.iter().for_each(Mirror::forget);
        lock(&self.audit).disk_lost(slot, replay.clone());
        if of != slot {
            lock(&self.audit).cloned(slot);
        }
        self.plan_after(absent, Action::Start(slot));
    }

    pub fn pass_days(&mut self) {
        self.skipped_us += 48 * HOUR_US;
        self.nodes.iter().for_each(|node| node.clock.step(48 * HOUR_US));
    }

    /// Syncs a node with all peers and tells the auditor which sessions completed.
    fn sync(&mut self, slot: usize) {
        let gone = |node: &Node| {
            let up = node.up.as_ref().filter(|up| up.is_settled())?;
            Some((up.identity.node, lock(&self.audit).gone(node.slot)))
        };
        let mut gone: BTreeMap<_, _> = self.nodes.iter().filter_map(gone).collect();
        let Some(up) = self.nodes[slot].up.as_mut() else { return };
        let (sync, audit) = (up.sync.clone(), self.audit.clone());
        up.spawn(async move {
            let (request, reports) = tokio::sync::oneshot::channel();
            let _ = sync.send(request).await;
            for report in reports.await.unwrap_or_default() {
                if let (None, Some(gone)) = (report.error, gone.remove(&report.id)) {
                    lock(&audit).exchanged(slot, gone);
                }
            }
        });
    }

    /// Asks the node to leave the cluster.
    fn leave(&mut self, slot: usize, absent: Duration) {
        self.nodes[slot].absence = absent;
        let Some(up) = &self.nodes[slot].up else { return };
        let reply = tokio::sync::oneshot::channel().0;
        let _ = up.leave.try_send(LeaveRequest { force: false, reply });
    }
}
