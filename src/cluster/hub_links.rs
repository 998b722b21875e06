//! Lets a member's hub talk to the other hubs over the connections that replication keeps.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::peer::{Link, Stream};

/// More streams than this are dropped, and their askers go without an answer.
const WAITING_MAX: usize = 64;

/// Cheap to clone.
#[derive(Clone)]
pub struct HubLinks(Arc<HubLinksShared>);

struct HubLinksShared {
    live: Mutex<Vec<Weak<dyn Link>>>,
    opened: mpsc::Sender<Stream>,
    waiting: tokio::sync::Mutex<mpsc::Receiver<Stream>>,
}

impl Default for HubLinks {
    fn default() -> Self {
        let (opened, waiting) = mpsc::channel(WAITING_MAX);
        Self(Arc::new(HubLinksShared { live: Mutex::default(), opened, waiting: waiting.into() }))
    }
}

impl HubLinks {
    pub(crate) fn set_live<'a>(&self, links: impl Iterator<Item = &'a Arc<dyn Link>>) {
        *self.0.live.lock() = links.map(Arc::downgrade).collect();
    }

    /// The connections over which data flows.
    pub(crate) fn live(&self) -> Vec<Arc<dyn Link>> {
        self.0.live.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Hands over a stream that another hub has opened.
    pub(crate) fn hand_over(&self, stream: Stream) {
        let _ = self.0.opened.try_send(stream);
    }

    pub(crate) async fn accept(&self) -> Option<Stream> {
        self.0.waiting.lock().await.recv().await
    }
}
