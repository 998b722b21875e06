//! Persists the members that gossip finds, so that the node's next start knows whom to contact.

use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::model::member::KnownMember;
use crate::model::{Member, MemberState};
use crate::store::{Store, WriteError};

/// The pause after the store failed to take the members.
const RETRY: Duration = Duration::from_secs(5);

/// The members that the store has from earlier runs; none when it cannot tell.
pub(super) fn known(store: &Store) -> Vec<KnownMember> {
    store.members().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the members of earlier runs; joining by the seeds");
        Vec::new()
    })
}

/// The list of members before gossip has run. It includes the `known` ones, so that no part takes
/// this node for the only member meanwhile.
#[must_use]
pub fn at_start(me: &Member, known: &[KnownMember]) -> Vec<(Member, MemberState)> {
    let others = known.iter().filter(|known| known.member.id != me.id);
    let state = |known: &KnownMember| known.absence.map_or(MemberState::Down, |away| away.state);
    let others = others.map(|known| (known.member.clone(), state(known)));
    others.chain([(me.clone(), MemberState::Alive)]).collect()
}

/// Writes each change of `known` to the store, and retries failed writes. Runs until `stop`.
pub async fn persist(
    store: Store,
    mut known: watch::Receiver<Vec<KnownMember>>,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            biased;
            // before `stop`, so that what gossip said last is stored
            Ok(()) = known.changed() => {}
            () = stop.cancelled() => return,
        }
        let now = known.borrow_and_update().clone();
        match store.put_members(&now).await {
            Ok(()) | Err(WriteError::ShuttingDown) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot store the members; trying again in 5 s");
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(RETRY) => known.mark_changed(),
                }
            }
        }
    }
}
