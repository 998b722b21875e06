//! The node's health checks.

use super::{NodeStatus, clock_error};
use crate::ops::shared::error::Error;
use crate::ops::shared::handles::Handles;
use kvs_client::api::code::Code;
use kvs_client::api::{Health, Replication, Unready};
use kvs_cluster::site::{Site, Uplink};
use kvs_core::model::member::Reach;
use kvs_store::{NodeMode, NotReady, ReadyFor, StorageFault};

impl NodeStatus<'_> {
    /// Fails unless this node can serve reads and writes, or only lacks the room that its peers lack too.
    pub(crate) fn check_ready(self) -> Result<Health, Error> {
        self.ops.check_running()?;
        if self.is_last_resort() {
            return Ok(self.health("readable", self.unready_reason()));
        }
        self.ops.node.check_readiness(ReadyFor::Writes)?;
        Ok(self.health("ready", None))
    }

    /// Fails unless this node is ready, and can also serve strong keys.
    pub(crate) fn check_strong_ready(self) -> Result<Health, Error> {
        let ready = self.check_ready()?;
        self.check_quorum()?;
        Ok(ready)
    }

    fn check_quorum(self) -> Result<(), Error> {
        // A balancer expects 503, whatever the cause.
        let unavailable = |detail| Error::new(Code::NoQuorum, detail);
        match &self.ops.node.site {
            Some(site) if site.status().is_connected => Ok(()),
            Some(_) => Err(unavailable("this site is not connected to a hub".into())),
            None => self
                .ops
                .node
                .quorum
                .check_health()
                .map_err(|it| unavailable(Error::from(it).detail)),
        }
    }

    /// Whether this member is below its reserve, and none that it reaches is fit. Equal disks fill
    /// together, and a balancer must not block the deletes that cure that.
    fn is_last_resort(self) -> bool {
        let node = &self.ops.node;
        let verdict = node.store.check_readiness(ReadyFor::Writes, *node.syncing.borrow());
        matches!(verdict, Err(NotReady::Storage(StorageFault::Low { .. })))
            && node.config.clustering_enabled
            && !node.quorum.has_fit_peer(&node.syncing_members.borrow())
    }

    /// Fails unless this node can serve reads.
    pub(crate) fn check_readable(self) -> Result<Health, Error> {
        self.ops.check_running()?;
        self.ops.node.check_readiness(ReadyFor::Reads)?;
        // Reads fail while storage is being reopened.
        self.ops.store().disk().check_readable()?;
        let replication = Some(self.replication());
        Ok(Health { replication, ..self.health("readable", self.unready_reason()) })
    }

    fn replication(self) -> Replication {
        let Handles { site, members, seeds, peers, me, .. } = &self.ops.node;
        let strong = self.check_quorum().is_ok();
        if let Some(Uplink { is_connected, is_up_to_date, .. }) = site.as_ref().map(Site::status) {
            let caught_up = is_connected && is_up_to_date;
            return Replication { site: true, connected: is_connected, caught_up, strong };
        }
        let has_seeds = !seeds.borrow().is_empty();
        let is_alone = !has_seeds && members.borrow().iter().all(|(member, _)| member.id == me.id);
        let peers = peers.borrow();
        let reached = || peers.values().filter(|peer| peer.reach == Reach::Reached);
        Replication {
            site: false,
            connected: is_alone || reached().next().is_some(),
            caught_up: is_alone || reached().any(|peer| peer.is_synced),
            strong,
        }
    }

    fn unready_reason(self) -> Option<Unready> {
        self.ops.node.check_readiness(ReadyFor::Writes).err().map(|error| Unready {
            code: error.code.info().name.to_owned(),
            detail: error.detail.into_owned(),
        })
    }

    pub(super) fn health(self, status: &str, unready: Option<Unready>) -> Health {
        let mode =
            Some(self.ops.store().admission().mode()).filter(|mode| *mode != NodeMode::Normal);
        Health { status: status.to_owned(), unready, mode, replication: None }
    }
}

impl Handles {
    pub(in crate::ops) fn check_caught_up(&self) -> Result<(), Error> {
        let detail = "this node has restarted, and is catching up with the other members; nothing \
                      was read or written, so use another node, or try again in a few seconds";
        if *self.catching_up.borrow() { Err(Error::fixed(Code::Syncing, detail)) } else { Ok(()) }
    }

    /// Fails if this node is unfit for `purpose`.
    pub(in crate::ops) fn check_readiness(&self, purpose: ReadyFor) -> Result<(), Error> {
        let verdict = self.store.check_readiness(purpose, *self.syncing.borrow());
        // Only its hub can tell a site that its clock is wrong.
        let of_hub =
            || clock_error(self).filter(|_| purpose == ReadyFor::Writes).map(NotReady::Clock);
        let Some(unfit) = verdict.err().or_else(of_hub) else {
            return if purpose == ReadyFor::Writes { self.check_caught_up() } else { Ok(()) };
        };
        let code = match unfit {
            NotReady::Storage(StorageFault::Full | StorageFault::Low { .. }) => Code::StorageFull,
            NotReady::Storage(_) | NotReady::Hanging | NotReady::Unreadable => Code::Overloaded,
            NotReady::Syncing | NotReady::Foreign(_) | NotReady::Clock(_) => Code::Syncing,
            NotReady::Leaving => Code::ShuttingDown,
        };
        Err(Error::new(code, unfit.to_string()))
    }
}
