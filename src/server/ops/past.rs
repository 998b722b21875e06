//! Reading keys as they were at an earlier time. Scans of the past are in `list`.

use super::Ops;
use super::list::{ITEMS_MAX, Scan};
use super::read::ResponseContent;
use super::shared::access::{Caller, Right};
use super::shared::error::Error;
use super::shared::memory::{self, CONTENT_FACTOR, ITEM_BYTES_MAX, Reserved};
use kvs_core::model::{Key, Timestamp};
use kvs_store::{Difference, Entry, Page, Past};

/// A page of differences ends after this many bytes of values.
const VALUES_BYTES_MAX: usize = 1 << 20;

pub(crate) struct Differences {
    pub(crate) page: Page<(Key, Difference)>,
    /// No prefix can be listed before this time.
    pub(crate) earliest: Timestamp,
}

impl Ops {
    /// Fails unless this node can be asked about the time `at`.
    pub(super) fn past(&self, at: Timestamp, is_strong: bool) -> Result<Past<'_>, Error> {
        if is_strong {
            return Err(Error::bad(
                "keys under `strong/` cannot be read `at` an earlier time, because no node is sure to \
                 have all their versions",
            ));
        }
        self.check_serving()?;
        // The client's clock, or the date of a write, may be a little ahead of this node's.
        if at > self.clock().now().plus(self.config().sync.clock_drift_max) {
            return Err(Error::bad("`at` is in the future, by this node's clock"));
        }
        Ok(self.store().past(at))
    }

    /// Reads the value that a key had.
    pub(crate) async fn get_at(
        &self,
        caller: &Caller,
        key: &Key,
        at: Timestamp,
        load: ResponseContent,
    ) -> Result<Reserved<Entry>, Error> {
        caller.check(key, Right::READ)?;
        let past = self.past(at, key.is_strong())?;
        let needs = |found: &Option<Entry>| found.as_ref().map_or(0, |entry| load.bytes(entry));
        let bytes = needs(&past.get(key, false).await?);
        let read = || past.get(key, load != ResponseContent::Header);
        let (found, permit) =
            self.memory.responses.read(caller.address, bytes, read, needs).await?;
        Ok(Reserved::entry(found.ok_or_else(|| Error::key_not_found(key))?, permit))
    }

    /// Lists the keys under a prefix that have changed since `at`.
    pub(crate) async fn differences(
        &self,
        caller: &Caller,
        scan: &Scan,
        at: Timestamp,
    ) -> Result<Reserved<Differences>, Error> {
        caller.check_read_prefix(&scan.prefix)?;
        scan.check_cursor()?;
        let past = self.past(at, scan.prefix.is_strong())?;
        let limit = scan.limit.unwrap_or(ITEMS_MAX);
        // A page always has room for one value, however large.
        let most = VALUES_BYTES_MAX.max(self.config().limits.value_bytes_max);
        let values = if scan.with_values { CONTENT_FACTOR * most } else { 0 };
        let bytes = values + 2 * limit * ITEM_BYTES_MAX;
        let permit = self.memory.responses.permit(caller.address, bytes).await?;
        let bytes_max = scan.with_values.then_some(VALUES_BYTES_MAX);
        let (page, earliest) =
            past.differences(&scan.prefix, scan.after.as_ref(), limit, bytes_max).await?;
        let sizes =
            page.items.iter().map(|(_, it)| it.then.as_ref().map_or(0, Entry::content_bytes));
        let text_bytes = sizes.flat_map(|size| [size, 0]).map(memory::envelope_bytes).sum();
        Ok(Reserved::new(Differences { page, earliest }, text_bytes, permit))
    }
}
