//! What is different when this node is a site.

use std::time::Duration;

use tokio::time::timeout;

use super::error::Error;
use crate::ops::Ops;
use kvs_client::api::code::Code;
use kvs_cluster::site::HubStream;
use kvs_core::model::Dot;
use kvs_store::feed::FeedPosition;
use kvs_store::{NodeMode, WriteError};

/// How long a request waits while all streams to the hub are in use.
const STREAM_WAIT: Duration = Duration::from_secs(5);

impl Ops {
    pub(crate) fn is_site(&self) -> bool {
        self.node.site.is_some()
    }

    /// Fails on a site. `advice` completes the sentence "this node is a site".
    pub(in crate::ops) fn check_not_site(&self, advice: &str) -> Result<(), Error> {
        if self.is_site() {
            return Err(Error::new(Code::FeatureDisabled, format!("this node is a site{advice}")));
        }
        Ok(())
    }

    /// Whether this is a write of this site that no hub has yet.
    pub(crate) fn is_unsent(&self, dot: Dot) -> bool {
        self.is_site() && self.store().site().is_unsent(dot)
    }

    /// See [`Site::set_missed_quorum`](kvs_cluster::site::Site::set_missed_quorum).
    pub(crate) fn set_missed_quorum(&self, has_missed: bool) {
        self.node.site.as_ref().inspect(|site| site.set_missed_quorum(has_missed));
    }

    /// Opens a stream for a request that the hub has to run. Also returns this site's position from
    /// before the request, so that a watch from it misses nothing.
    pub(crate) async fn open_hub_stream(
        &self,
        is_write: bool,
    ) -> Result<(HubStream, FeedPosition), Error> {
        self.check_running()?;
        if is_write && self.store().admission().mode() == NodeMode::ReadOnly {
            return Err(WriteError::ReadOnly.into());
        }
        let site = self.node.site.as_ref().ok_or_else(|| Error::internal("this is not a site"))?;
        let position = self.store().feed().position();
        let opened = timeout(STREAM_WAIT, site.open_forward_stream()).await;
        let opened = opened.unwrap_or_else(|_| Err("too many requests are in progress".to_owned()));
        Ok((opened.map_err(Error::hub_unreachable)?, position))
    }
}
