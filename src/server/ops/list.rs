//! Reading the keys under a prefix.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::shared::access::Caller;
use super::shared::error::{Error, Extra};
use super::shared::memory::{self, CONTENT_FACTOR, ITEM_BYTES_MAX, Reserved, ResponsePermit};
use super::shared::range::{
    KeyNamer, PAGE_BYTES_MAX, RangeReader, WholeRange, too_large_for_a_tag,
};
use super::shared::strong::poll_interval;
use super::shared::waiting::{Poll, Wake, check_wait, long_poll};
use super::{Answered, Consistency, Ops};
use kvs_client::api::code::Code;
use kvs_core::model::{Key, Prefix, Tags, Timestamp, json, text};
use kvs_store::feed::Scope;
use kvs_store::{ChildEntry, ChildPlace, Entry, Page};

/// The most items that a page can have.
pub(crate) const ITEMS_MAX: usize = 1000;
/// How many bytes of values a streaming scan reads at a time.
const BATCH_BYTES_MAX: usize = 1 << 20;

const NO_TAG: Error = Error::fixed(
    Code::Overloaded,
    "this node's disk is hanging or has failed, so it cannot check If-Match; use another node",
);

/// Who reads a range, and conditions on its tag, which changes whenever a value in it does.
pub(crate) struct RangeConditions {
    /// See [`Self::default_consistency`].
    pub(crate) consistency: Option<Consistency>,
    /// The read fails unless the range has one of these tags.
    pub(crate) matches: Option<Tags>,
    /// The caller already has the range with these tags.
    pub(crate) differs: Option<Tags>,
    /// How long to wait until the range differs.
    pub(crate) wait: Option<Duration>,
}

impl RangeConditions {
    /// Who lists strong keys unless the client chooses. A client that polls for changes follows this
    /// node's copy, as a watch does, so it keeps working on a site that is offline.
    pub(crate) fn default_consistency(&self) -> Consistency {
        let is_polling = self.differs.is_some() || self.wait.is_some();
        if is_polling { Consistency::Local } else { Consistency::Quorum }
    }

    fn answered_by(&self, prefix: &Prefix) -> Result<Option<Consistency>, Error> {
        self.default_consistency().unless_overridden(self.consistency, prefix.is_strong())
    }

    fn is_empty(&self) -> bool {
        self.matches.is_none() && self.differs.is_none() && self.wait.is_none()
    }
}

/// Where the pages of a range come from.
#[derive(Clone)]
enum PageSource {
    Store,
    /// A range that the quorum has listed whole.
    Listed(Arc<WholeRange>),
    /// A larger range, for which each page asks the quorum again.
    Quorum,
}

pub(crate) struct Listing<T> {
    /// May be `None` while the node cannot write, and is if the quorum lists the range page by page.
    pub(crate) tag: Option<Uuid>,
    /// `None` if the caller already has it.
    pub(crate) content: Option<T>,
}

#[derive(Clone)]
pub(crate) struct Scan {
    pub(crate) prefix: Prefix,
    pub(crate) after: Option<Key>,
    /// At most [`ITEMS_MAX`], which is also the default for a page. A stream has no default.
    pub(crate) limit: Option<usize>,
    pub(crate) with_values: bool,
    /// Lists the keys as they were at this time.
    pub(crate) at: Option<Timestamp>,
}

/// A scan that is read one batch at a time. Each batch has its own snapshot, because one that lasted
/// would let a slow client keep replaced values on the disk.
pub(crate) struct ScanStream {
    ops: Arc<Ops>,
    caller: Caller,
    source: PageSource,
    scan: Scan,
    /// The number of items that may still follow.
    left: usize,
    /// The first batch. It is read up front, while an error can still be reported properly.
    first: Option<Reserved<Page>>,
}

/// The lists and scans of one caller.
#[derive(Clone, Copy)]
pub(crate) struct Lists<'a> {
    ops: &'a Arc<Ops>,
    caller: &'a Caller,
}

impl<'a> Lists<'a> {
    pub(crate) fn new(ops: &'a Arc<Ops>, caller: &'a Caller) -> Self {
        Self { ops, caller }
    }

    /// Lists the keys and directories directly under a prefix.
    pub(crate) async fn children(
        self,
        prefix: &Prefix,
        after: Option<&ChildPlace>,
        limit: Option<usize>,
        conditions: &RangeConditions,
    ) -> Result<Answered<Listing<Page<ChildEntry, ChildPlace>>>, Error> {
        let is_child = |key: &Key| prefix.covers(key) && prefix.directory(key).is_none();
        if after.is_some_and(|place| !is_child(place.path())) {
            return Err(Error::BAD_CURSOR);
        }
        let limit = limit.unwrap_or(ITEMS_MAX);
        let read = async |source| match source {
            PageSource::Store => Ok(self.ops.store().children(prefix, after, limit).await?),
            PageSource::Listed(listed) => {
                Ok(listed_children(&listed.entries, prefix, after, limit))
            }
            PageSource::Quorum => {
                let from = after.map_or_default(ChildPlace::end);
                let naming = |key: &Key| {
                    let name =
                        || prefix.directory(key).map_or(key.to_string(), |dir| format!("{dir}/"));
                    (key.as_bytes() >= from.as_slice()).then(name)
                };
                let _permit = self.ops.acquire_list_permit(self.caller).await?;
                let reader = self.reader(prefix, Consistency::Quorum, false);
                let (listed, limit) =
                    reader.read_page(after.map(ChildPlace::path), naming, limit).await?;
                Ok(listed_children(&listed, prefix, after, limit))
            }
        };
        self.read_range(prefix, false, conditions, read).await
    }

    /// Reads one page of the keys under a prefix. With values, it ends at `limits.body_bytes_max`.
    pub(crate) async fn scan(
        self,
        scan: &Scan,
        conditions: &RangeConditions,
    ) -> Result<Answered<Listing<Reserved<Page>>>, Error> {
        scan.check_cursor()?;
        let limit = scan.limit.unwrap_or(ITEMS_MAX);
        let bytes_max = self.ops.config().limits.body_bytes_max;
        let read = async |source| self.next_page(&source, scan, limit, bytes_max).await;
        self.read_scan(scan, conditions, read, |page| Some(page)).await
    }

    /// Starts to read all keys under a prefix.
    pub(crate) async fn scan_stream(
        self,
        scan: &Scan,
        conditions: &RangeConditions,
    ) -> Result<Answered<Listing<ScanStream>>, Error> {
        scan.check_cursor()?;
        let read = async |source| {
            if let Some(at) = scan.at {
                self.ops.store().past(at).check(&scan.prefix, scan.after.as_ref()).await?;
            }
            let mut stream = ScanStream { source, ..self.unchecked_stream(scan.clone()) };
            stream.first = Some(stream.read_batch().await?);
            Ok(stream)
        };
        self.read_scan(scan, conditions, read, |stream| stream.first.as_ref()).await
    }

    /// Returns a scan of this node's replica. The caller's rights must have been checked.
    pub(super) fn unchecked_stream(self, scan: Scan) -> ScanStream {
        ScanStream {
            ops: Arc::clone(self.ops),
            caller: self.caller.clone(),
            source: PageSource::Store,
            left: scan.limit.unwrap_or(usize::MAX),
            scan,
            first: None,
        }
    }

    /// Reads the values under a prefix that are JSON, in key order.
    ///
    /// # Errors
    /// `body_too_large` if all values together exceed `limits.body_bytes_max`.
    pub(crate) async fn json_values(
        self,
        prefix: &Prefix,
        conditions: &RangeConditions,
    ) -> Result<Answered<Listing<Reserved<Vec<Bytes>>>>, Error> {
        let consistency = self.check(prefix, conditions)?.unwrap_or(Consistency::Local);
        let reader = self.reader(prefix, consistency, true);
        let caller = self.caller.clone();
        let naming: KeyNamer = Arc::new(move |key| caller.may_read(key).then(|| key.to_string()));
        // The quorum lists twice here, but the first time only for the tag, without values.
        let read = async |_: PageSource| {
            let found = reader.read_range(&naming).await?;
            let bytes = found.text_bytes;
            let select = move || {
                found.map(|found| {
                    let values = found.entries.into_values().filter_map(|(_, entry)| entry.body);
                    // `kvs apply` stores a file's exact bytes, including a byte-order mark.
                    let texts = values.map(|value| value.slice_ref(text::without_mark(&value)));
                    texts.filter(|text| json::check_document(text).is_ok()).collect()
                })
            };
            Ok(memory::compute(bytes, select).await)
        };
        self.read_range(prefix, false, conditions, read).await
    }

    /// Like [`Self::read_range`], but if the `first_page` holds the whole range, it provides the tag.
    async fn read_scan<T, F: Future<Output = Result<T, Error>>>(
        self,
        scan: &Scan,
        conditions: &RangeConditions,
        read: impl Fn(PageSource) -> F,
        first_page: fn(&T) -> Option<&Reserved<Page>>,
    ) -> Result<Answered<Listing<T>>, Error> {
        let (store, by) = (self.ops.store(), self.check(&scan.prefix, conditions)?);
        if let Some(at) = scan.at {
            self.ops.past(at, scan.prefix.is_strong())?;
            if !conditions.is_empty() || conditions.consistency.is_some() {
                return Err(Error::AT_WITH_CONDITIONS);
            }
            let position = store.feed().position();
            let value = Listing { tag: None, content: Some(read(PageSource::Store).await?) };
            return Ok(Answered { value, position, by });
        }
        if by != Some(Consistency::Quorum)
            && conditions.is_empty()
            && scan.after.is_none()
            && store.is_small_range(&scan.prefix, scan.limit.unwrap_or(ITEMS_MAX))
        {
            let position = store.feed().position();
            let content = read(PageSource::Store).await.map_err(|error| error.read_at(position))?;
            // Otherwise the page is read again, because a tag must not be newer than its values.
            if let Some(Page { items, next: None }) = first_page(&content).map(|it| &it.value) {
                let tag = Some(store.tag_of(items.iter().map(|(key, it)| (key, &it.header))));
                let value = Listing { tag, content: Some(content) };
                return Ok(Answered { value, position, by });
            }
        }
        self.read_range(&scan.prefix, scan.with_values, conditions, read).await
    }

    /// Fails unless the caller may list `prefix` here and now. Returns who answers.
    fn check(
        self,
        prefix: &Prefix,
        conditions: &RangeConditions,
    ) -> Result<Option<Consistency>, Error> {
        self.caller.check_read_prefix(prefix)?;
        let by = conditions.answered_by(prefix)?;
        self.ops.check_serving_by(by)?;
        if self.caller.site().is_some() && by != Some(Consistency::Quorum) {
            // Only a quorum list is cut down to the site's scope.
            return Err(Error::bad("a site lists its own copy; add `consistency=quorum`"));
        }
        Ok(by)
    }

    /// Checks a range's conditions, and runs `read` only if the caller needs the content.
    async fn read_range<T, F: Future<Output = Result<T, Error>>>(
        self,
        prefix: &Prefix,
        with_values: bool,
        conditions: &RangeConditions,
        read: impl FnOnce(PageSource) -> F,
    ) -> Result<Answered<Listing<T>>, Error> {
        let by = self.check(prefix, conditions)?;
        let poll = || self.evaluate(prefix, with_values, conditions, by);
        let Answered { value: Listing { tag, content }, position, by } =
            match check_wait(conditions.wait)? {
                Some(wait) => {
                    let scope = Scope::Below(prefix.clone());
                    let limits = (self.ops.clock().instant() + wait, self.ops.route_wait(by));
                    long_poll(self.ops, scope, limits, self.ops.hold_wait_slot(self.caller), poll)
                        .await?
                }
                None => poll().await?.into_value(),
            };
        let content = match content {
            Some(source) => Some(read(source).await.map_err(|error| error.read_at(position))?),
            None => None,
        };
        Ok(Answered { value: Listing { tag, content }, position, by })
    }

    /// Compares the range's tag with the conditions.
    async fn evaluate(
        self,
        prefix: &Prefix,
        with_values: bool,
        conditions: &RangeConditions,
        by: Option<Consistency>,
    ) -> Result<Poll<Answered<Listing<PageSource>>>, Error> {
        // Take the position and the tag before the values. An older one only costs the client an
        // extra read, but a newer one would hide a change.
        let position = self.ops.store().feed().position();
        let mut wake = Wake::default();
        let (source, tag) = if by == Some(Consistency::Quorum) {
            let range = self.reader(prefix, Consistency::Quorum, with_values).read_whole().await?;
            let Some(range) = range else {
                if conditions.matches.is_some() || conditions.differs.is_some() {
                    return Err(too_large_for_a_tag());
                }
                let value = Listing { tag: None, content: Some(PageSource::Quorum) };
                return Ok(Poll::Ready(Answered { value, position, by }));
            };
            let headers = range.entries.iter().map(|(key, entry)| (key, &entry.header));
            let pauses = headers.clone().map(|(_, header)| poll_interval(self.ops, Some(header)));
            wake.after = Some(pauses.fold(poll_interval(self.ops, None), Duration::min));
            let tag = self.ops.store().tag_of(headers);
            (PageSource::Listed(Arc::new(range)), Some(tag))
        } else {
            (PageSource::Store, self.ops.store().range_tag(prefix).await?)
        };
        if conditions.matches.as_ref().is_some_and(|tags| !includes(tags, tag)) {
            return Err(if tag.is_some() { range_changed().read_at(position) } else { NO_TAG });
        }
        let mut answer = Answered { value: Listing { tag, content: None }, position, by };
        if conditions.differs.as_ref().is_some_and(|tags| includes(tags, tag)) {
            return Ok(Poll::Pending(answer, wake));
        }
        answer.value.content = Some(source);
        Ok(Poll::Ready(answer))
    }

    fn reader(
        self,
        prefix: &Prefix,
        consistency: Consistency,
        with_values: bool,
    ) -> RangeReader<'a> {
        // A site may list a prefix that is wider than its scope. The keys outside the scope must not
        // even count towards the limits.
        let parts = self.caller.readable_parts(&prefix.into());
        RangeReader {
            ops: self.ops,
            caller: self.caller,
            parts,
            consistency,
            with_values,
            is_urgent: false,
        }
    }

    /// Reads a page that is empty only at the end of the range.
    async fn next_page(
        self,
        source: &PageSource,
        scan: &Scan,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Reserved<Page>, Error> {
        let (page, permit) = match source {
            PageSource::Store => self.read_page(scan, limit, bytes_max).await?,
            PageSource::Quorum => self.read_quorum_page(scan, limit).await?,
            PageSource::Listed(listed) => {
                let page = listed_page(&listed.entries, scan.after.as_ref(), limit);
                let values = page.items.iter().map(|(_, entry)| entry.content_bytes()).sum();
                let bytes = page_bytes(page.items.len(), values);
                (page, self.ops.memory.responses.permit(self.caller.address, bytes).await?)
            }
        };
        let sizes = page.items.iter().map(|(_, entry)| entry.content_bytes());
        let text_bytes = sizes.map(memory::envelope_bytes).sum();
        Ok(Reserved::new(page, text_bytes, permit))
    }

    /// Reserves memory, then reads up to `limit` items from the quorum.
    async fn read_quorum_page(
        self,
        scan: &Scan,
        limit: usize,
    ) -> Result<(Page, Option<ResponsePermit>), Error> {
        let _permit = self.ops.acquire_list_permit(self.caller).await?;
        let bytes = page_bytes(limit, if scan.with_values { PAGE_BYTES_MAX } else { 0 });
        let permit = self.ops.memory.responses.permit(self.caller.address, bytes).await?;
        let after = scan.after.as_ref();
        let naming = |key: &Key| (Some(key) > after).then(|| key.to_string());
        let reader = self.reader(&scan.prefix, Consistency::Quorum, scan.with_values);
        let (listed, limit) = reader.read_page(after, naming, limit).await?;
        Ok((listed_page(&listed, after, limit), permit))
    }

    /// Reserves memory, then reads up to `limit` items with about `bytes_max` of values.
    async fn read_page(
        self,
        scan: &Scan,
        limit: usize,
        bytes_max: usize,
    ) -> Result<(Page, Option<ResponsePermit>), Error> {
        let reserve = |values: usize| {
            self.ops.memory.responses.permit(self.caller.address, page_bytes(limit, values))
        };
        let (store, after) = (self.ops.store(), scan.after.as_ref());
        let read = |values| async move {
            Ok::<_, Error>(match scan.at {
                Some(at) => store.past(at).scan(&scan.prefix, after, limit, values).await?,
                None => store.scan(&scan.prefix, after, limit, values).await?,
            })
        };
        if !scan.with_values {
            let permit = reserve(0).await?;
            return Ok((read(None).await?, permit));
        }
        // A page always has room for one value, however large.
        let value_bytes_max = self.ops.config().limits.value_bytes_max;
        let most = bytes_max.max(value_bytes_max).min(limit.saturating_mul(value_bytes_max));
        if !self.ops.memory.responses.has_room(page_bytes(limit, most)) {
            // Measure the page, so that a small one does not wait for the memory of the largest.
            let permit = reserve(0).await?;
            let size = values_bytes(&read(None).await?);
            drop(permit);
            if size < bytes_max {
                let permit = reserve(size).await?;
                // A page ends as soon as it reaches its size, so allow one more byte.
                let page = read(Some(size + 1)).await?;
                if values_bytes(&page) <= size {
                    return Ok((page, permit));
                }
            }
        }
        let permit = reserve(most).await?;
        Ok((read(Some(bytes_max)).await?, permit))
    }
}

impl Scan {
    pub(super) fn check_cursor(&self) -> Result<(), Error> {
        let is_inside = self.after.as_ref().is_none_or(|key| self.prefix.covers(key));
        if is_inside { Ok(()) } else { Err(Error::BAD_CURSOR) }
    }
}

impl ScanStream {
    /// Returns the next batch, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Reserved<Page>>, Error> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        while self.left > 0 {
            match self.read_batch().await {
                // It is too late to ask the client to retry, so keep waiting for memory.
                Err(Error { extra: Extra::OutOfMemory, .. }) => {}
                batch => return batch.map(Some),
            }
        }
        Ok(None)
    }

    async fn read_batch(&mut self) -> Result<Reserved<Page>, Error> {
        let limit = self.left.min(ITEMS_MAX);
        let Self { ops, caller, source, scan, .. } = &*self;
        let batch = Lists::new(ops, caller).next_page(source, scan, limit, BATCH_BYTES_MAX).await?;
        let Page { items, next } = &batch.value;
        self.left = if next.is_some() { self.left.saturating_sub(items.len()) } else { 0 };
        self.scan.after.clone_from(next);
        Ok(batch)
    }
}

fn includes(tags: &Tags, tag: Option<Uuid>) -> bool {
    match tags {
        // Even an empty range exists.
        Tags::Any => true,
        Tags::These(tags) => tag.is_some_and(|tag| tags.contains(&tag)),
    }
}

fn listed_page(listed: &BTreeMap<Key, Entry>, after: Option<&Key>, limit: usize) -> Page {
    let rest = listed.range::<Key, _>((after.map_or(Unbounded, Excluded), Unbounded));
    let mut rest = rest.map(|(key, entry)| (key.clone(), entry.clone()));
    let items: Vec<_> = rest.by_ref().take(limit).collect();
    let next = rest.next().and(items.last()).map(|(key, _)| key.clone());
    Page { items, next }
}

fn listed_children(
    listed: &BTreeMap<Key, Entry>,
    prefix: &Prefix,
    after: Option<&ChildPlace>,
    limit: usize,
) -> Page<ChildEntry, ChildPlace> {
    let from = after.map_or_default(ChildPlace::end);
    let mut items = Vec::new();
    for (key, entry) in listed.iter().filter(|(key, _)| key.as_bytes() >= from.as_slice()) {
        items.push(match prefix.directory(key) {
            Some(dir) => ChildEntry::of_dir(dir),
            None => ChildEntry::of_key(key.clone(), &entry.header),
        });
    }
    items.dedup();
    let has_more = items.len() > limit;
    items.truncate(limit);
    let next = if has_more { items.last().map(|child| child.place.clone()) } else { None };
    Page { items, next }
}

pub(super) fn range_changed() -> Error {
    let detail = "the keys under the prefix no longer match If-Match; read the range again";
    Error::new(Code::PreconditionFailed, detail).with(Extra::Condition(Box::default()))
}

/// The memory for a page of `items` whose values have `values` bytes.
fn page_bytes(items: usize, values: usize) -> usize {
    CONTENT_FACTOR * values + items * ITEM_BYTES_MAX
}

fn values_bytes(page: &Page) -> usize {
    page.items.iter().map(|(_, entry)| memory::value_bytes(&entry.header)).sum()
}
