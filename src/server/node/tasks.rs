//! Stops a node that leaves the cluster.

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::ops::{Handles, LeaveRequest};
use kvs_cluster::quorum::Quorum;
use kvs_cluster::replication::{LeaveError, leave};
use kvs_store::Store;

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
    let site = node.site.clone();
    async move {
        while let Some(Some(request)) = stop.run_until_cancelled(requests.recv()).await {
            let leaving = async {
                let Some(site) = &site else {
                    return leave(&store, &quorum, &sync, &clock, request.force).await;
                };
                site.leave().await.or_else(|why| {
                    if request.force { Ok(()) } else { Err(LeaveError::NotReplicated(why)) }
                })
            };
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
