//! Founding, changing and recovering the set of voters.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Admin;
use crate::ops::Error;
use crate::ops::shared::detached::run_to_completion;
use crate::ops::shared::strong::NO_VOTERS_HERE;
use kvs_client::api::code::Code;
use kvs_client::api::request::QuorumBody;
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::status::QuorumStatus;
use kvs_core::model::{Member, MemberState};

/// How long a recovery waits until every peer has either synced or been marked as down.
const RECOVERY_SYNC_WAIT: Duration = Duration::from_secs(60);
const RECOVERY_SYNC_PAUSE: Duration = Duration::from_secs(1);

const IS_IN_MINORITY: &str = "this node sees no majority of the members, so a working quorum among \
                              the others would be deposed; connect it, or add --force if they are \
                              gone for good";

impl Admin {
    /// Changes the voters and returns once all of them vote.
    #[expect(clippy::disallowed_methods, reason = "an admin may have every strong key rewritten")]
    pub(crate) async fn set_voters(
        &self,
        QuorumBody { voters: names, init, recover, force }: QuorumBody,
    ) -> Result<QuorumStatus, Error> {
        self.ops.check_not_site(NO_VOTERS_HERE)?;
        Member::check_voters(&names).map_err(|why| Error::bad(why).at("voters"))?;
        if init && recover {
            return Err(Error::bad("`init` and `recover` exclude each other"));
        }
        self.ops.check_serving()?;
        let admin = self.clone();
        let change = run_to_completion(&self.ops.detached, async move {
            let ops = &admin.ops;
            let quorum = &ops.node.quorum;
            let change = async {
                let sync = || admin.sync_for_recovery();
                if recover {
                    // This waits until the dead peers are known to be down.
                    sync().await.map_err(QuorumError::NoQuorum)?;
                }
                let founds = recover || init && !ops.store().votes().view().config.is_founded();
                if founds && !force && admin.is_in_minority() {
                    return Err(QuorumError::Unsafe(IS_IN_MINORITY));
                }
                if recover {
                    quorum.recover(&names, force, sync).await
                } else if init {
                    quorum.init(&names, force, sync).await
                } else {
                    quorum.set_voters(&names).await
                }
            };
            ops.stop.run_until_cancelled(change).await.unwrap_or(Err(QuorumError::OutcomeUnknown))
        });
        change.await.map_err(|error| match error {
            QuorumError::OutcomeUnknown => Error::new(
                Code::OutcomeUnknown,
                "the change has begun, but not all voters have confirmed it; follow it with `kvs \
                 quorum`",
            ),
            error => error.into(),
        })
    }

    /// Whether this node sees other members, but no majority of them.
    fn is_in_minority(&self) -> bool {
        let members = self.ops.node.members.borrow();
        let names = |is_in: fn(MemberState) -> bool| -> BTreeSet<_> {
            members.iter().filter(|(_, state)| is_in(*state)).map(|(it, _)| &it.name).collect()
        };
        let up = names(MemberState::is_up);
        let down = names(|state| state == MemberState::Down);
        up.len() > 1 && down.difference(&up).count() >= up.len()
    }

    /// A recovery overwrites the replicas of all peers, so it must first have what they have. A
    /// peer that has just died fails its sync until gossip marks it as down.
    async fn sync_for_recovery(&self) -> Result<(), String> {
        let deadline = self.ops.clock().instant() + RECOVERY_SYNC_WAIT;
        loop {
            let reports = self.sync_with_peers().await.map_err(|_| "this node is stopping")?;
            let failed = reports.iter().find_map(|it| Some((it.id, it.error.as_ref()?)));
            let Some((id, error)) = failed else { return Ok(()) };
            if self.ops.clock().instant() >= deadline {
                return Err(format!(
                    "cannot fetch the strong keys of {id} ({error}); try again once that is fixed, \
                     or once `kvs members` shows it as down"
                ));
            }
            tokio::time::sleep(RECOVERY_SYNC_PAUSE).await;
        }
    }
}
