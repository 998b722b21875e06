//! How far the ordered queue has got with the searches of the outbox, from which it is made.

use kvs_core::model::Dot;
use kvs_core::proto::context::CausalContext;
use kvs_store::Outbox;

/// What a search of the outbox has found.
pub(super) struct Search {
    /// See [`Order::searches`].
    pub number: u64,
    /// The last of its writes.
    pub last: Option<Dot>,
    /// The dots to claim once those writes have arrived.
    pub gaps: CausalContext,
}

/// What the other streams share with the sender of the ordered queue.
#[derive(Default)]
pub(super) struct Order {
    /// The latest search of the outbox, until it has replaced the queue.
    pub found: Option<Outbox>,
    /// How many searches there have been.
    pub searches: u64,
    /// The last search whose writes have all been sent, and the last whose writes have been answered.
    /// Writes behind a unit that was not stored count as both.
    pub sent: u64,
    pub answered: u64,
    /// Whether the site has written since the last unit was taken.
    pub has_news: bool,
}

impl Order {
    /// Returns the number of this search.
    pub(super) fn replace(&mut self, outbox: Outbox) -> u64 {
        self.searches += 1;
        self.found = Some(outbox);
        self.searches
    }
}
