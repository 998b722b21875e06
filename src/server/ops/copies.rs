//! Waiting until several nodes have a client's writes on disk.
//!
//! The count only rests on what the other nodes have confirmed to this process, so it may be too low.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::shared::error::{Error, Extra};
use super::shared::seen::DEFAULT_WAIT;
use super::shared::waiting::check_wait;
use super::{Caller, Ops, Seen};
use kvs_client::api::code::Code;
use kvs_core::model::NodeId;

/// On most links, a hub has answered a site's push by this time, and no session is needed.
const PUSH_WAIT: Duration = Duration::from_millis(250);

impl Ops {
    /// Waits until `min` nodes have all the writes, or their successors, and returns how many do.
    ///
    /// # Errors
    /// `bad_request` if there are not so many nodes, and `too_few_copies` after `wait`, besides the
    /// errors of any waiting request.
    pub(crate) async fn await_copies(
        &self,
        caller: &Caller,
        writes: &Seen,
        min: usize,
        wait: Option<Duration>,
    ) -> Result<usize, Error> {
        caller.check_could_write()?;
        let wait = check_wait(wait)?.unwrap_or(DEFAULT_WAIT);
        // A node that is starting may not know the members yet.
        self.check_serving()?;
        self.check_reachable(min)?;
        let mut copies = self.count_copies(writes);
        if copies < min {
            let _place = self.reserve_wait(caller, 0)?;
            self.store().sessions().flush_pushes();
            let enough = || Some(self.count_copies(writes)).filter(|copies| *copies >= min);
            let sessions = async {
                match &self.node.site {
                    Some(site) if self.has_seen(writes) => {
                        sleep(PUSH_WAIT).await;
                        site.keep_syncing(writes.runs(), || enough().is_some()).await
                    }
                    _ => pending().await,
                }
            };
            let counted = tokio::select! {
                biased;
                counted = timeout(wait, self.await_progress(enough)) => counted,
                why = self.await_abort(caller) => return Err(why),
                never = sessions => never,
            };
            self.recheck(caller)?;
            copies = counted.unwrap_or_else(|_| self.count_copies(writes));
        }
        if copies < min { Err(self.too_few_copies(copies, min)) } else { Ok(copies) }
    }

    fn check_reachable(&self, min: usize) -> Result<(), Error> {
        let (most, why) = match self.node.site {
            Some(_) => (2, "a site only counts itself and its hub"),
            None => (1 + self.current_peers().len(), "that is how many members this node knows of"),
        };
        if min > most {
            return Err(Error::bad(format!("ask for no more copies than {most}; {why}")));
        }
        Ok(())
    }

    fn count_copies(&self, writes: &Seen) -> usize {
        // A delete that is repeated after a restart finds nothing, so its token names no write. But
        // the first delete may still be only on this disk.
        let runs = match writes.runs() {
            [] => &self.store().sessions().writes_before_start().runs().collect::<Vec<_>>(),
            runs => runs,
        };
        let others = if let Some(site) = &self.node.site {
            usize::from(site.is_confirmed_by_hub(runs))
        } else {
            let peers = self.current_peers().into_iter();
            peers.filter(|peer| self.store().sessions().is_confirmed_by(*peer, runs)).count()
        };
        usize::from(self.has_seen(writes)) + others
    }

    /// Returns one id for each name among the other members. A member that has been wiped is also
    /// listed under its former id for a while, and what that id has confirmed is gone.
    fn current_peers(&self) -> Vec<NodeId> {
        let members = self.node.members.borrow();
        let mut latest = BTreeMap::new();
        for (member, state) in members.iter().filter(|(it, _)| it.name != self.node.me.name) {
            let rank = (state.is_up(), member.joined_at, member.id);
            let best = latest.entry(member.name.as_str()).or_insert(rank);
            *best = rank.max(*best);
        }
        latest.into_values().map(|(.., id)| id).collect()
    }

    fn too_few_copies(&self, copies: usize, min: usize) -> Error {
        let is_offline = self.node.site.as_ref().is_some_and(|site| !site.status().is_connected);
        let why = if is_offline { "; this site is offline (not connected to a hub)" } else { "" };
        let detail = format!(
            "the number of copies is {copies} so far, not {min}{why}. The write stands and keeps \
             replicating, so do not repeat it; to wait longer, ask the node that accepted it again"
        );
        Error::new(Code::TooFewCopies, detail).with(Extra::Copies(copies))
    }
}
