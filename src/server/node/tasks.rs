//! Small background tasks: revocation cleanup, and stopping a node that leaves the cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::ops::{Handles, LeaveRequest};
use kvs_cluster::quorum::Quorum;
use kvs_cluster::replication::leave;
use kvs_core::proto::system::revocations::kept_for;
use kvs_runtime::config::Config;
use kvs_store::Store;

/// How often to check for expired revocations. A van may never run for a whole hour.
const FORGET_FIRST: Duration = Duration::from_secs(60);
const FORGET_EVERY: Duration = Duration::from_secs(3600);

/// Periodically drops revocations whose tokens have expired.
pub(super) async fn forget_revocations(config: Arc<Config>, store: Store, stop: CancellationToken) {
    let kept = kept_for(config.auth.token_lifetime_max, config.sync.clock_drift_max);
    let mut pause = FORGET_FIRST;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        pause = FORGET_EVERY;
        // Otherwise a clock that was ahead for a while would make revoked tokens valid again.
        let now = store.clocks().gc_horizon();
        if let Err(error) =
            store.system_set().change(|set, _| set.forget_revocations(now, kept)).await
        {
            tracing::warn!(%error, "cannot remove expired revocations; retrying in an hour");
        }
    }
}

/// Handles leave requests one at a time until `stop`. Stops the node when one succeeds.
pub(super) fn serve_leave(
    node: &Handles,
    store: Store,
    quorum: Quorum,
    mut requests: mpsc::Receiver<LeaveRequest>,
    has_departed: CancellationToken,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let sync = node.sync.clone();
    let clock = node.clock.clone();
    let retire = node.retire.clone();
    async move {
        while let Some(Some(request)) = stop.run_until_cancelled(requests.recv()).await {
            let leaving = leave(&store, &quorum, &sync, &clock, request.force);
            let Some(done) = stop.run_until_cancelled(leaving).await else {
                return;
            };
            let has_left = done.is_ok();
            // The client may have disconnected.
            let _ = request.reply.send(done);
            if has_left {
                tracing::info!("this node has left the cluster");
                let _ = retire.send(store.identity().node).await;
                has_departed.cancel();
            }
        }
        stop.cancelled().await;
    }
}
