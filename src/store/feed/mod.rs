//! Readers of the feed, which lists every record change on this node in commit order.
//!
//! Positions are consecutive within an epoch, even across restarts. A [`FeedReader`] follows an
//! in-memory ring and falls back to the disk when it lags, so a slow reader never blocks the
//! writer. See `families::feed` for how changes are stored.

mod reader;
mod watchers;

pub use super::families::feed::{Cause, FeedEntry, FeedPosition};
pub use reader::{FeedReader, Missed};
pub(super) use watchers::Watchers;
pub use watchers::{Changes, Scope, WatchedChange, Watcher};
