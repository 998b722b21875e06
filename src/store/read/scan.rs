//! Reading ranges: pages of live values for clients, pieces and listings for reconcile sessions.

use std::ops::ControlFlow;

use bytes::Bytes;
use uuid::Uuid;

use super::digest;
use crate::model::{Header, Key, Prefix, Record, Timestamp};
use crate::proto::digest::{Piece, Place, ShortId, Sum};
use crate::proto::reconcile::{Listed, Replica};
use crate::store::disk::layout::{Body, Stored};
use crate::store::engine::Family;
use crate::store::{Entry, Page, ReadError, Store, WriteError, checked_key};

impl Store {
    /// Live values below `prefix` and after the key `after`, at most `limit` of them. With
    /// `content_bytes_max` the items carry their bytes, and the page ends early once these add up
    /// to that (but never before one item); without it they carry none. The scan continues after
    /// [`Page::next`], and ends where that is `None`.
    ///
    /// # Errors
    /// When storage fails or a record is damaged.
    pub async fn scan(
        &self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        content_bytes_max: Option<usize>,
    ) -> Result<Page, ReadError> {
        let (prefix, after) = (prefix.clone(), after.cloned());
        let scan =
            move |store: &Self| store.scan_now(&prefix, after.as_ref(), limit, content_bytes_max);
        self.blocking(scan).await
    }

    /// A tag of the live values below `prefix`: it is another one whenever these are others, and
    /// what happens elsewhere does not move it. Take it before the values. Reads at most the two
    /// leaves of the digest at the ends of the range. `None` while storage takes no writes: what
    /// has expired cannot leave the digest then.
    ///
    /// # Errors
    /// When storage fails or a record is damaged.
    pub async fn range_tag(&self, prefix: &Prefix) -> Result<Option<Uuid>, ReadError> {
        if self.settle().await.is_err() {
            return Ok(None);
        }
        let prefix = prefix.clone();
        self.blocking(move |store| store.range_tag_now(&prefix)).await.map(Some)
    }

    /// Returns once the digest holds all that can be read by now, and nothing that has expired.
    async fn settle(&self) -> Result<(), WriteError> {
        // when the writer answers, all that was durable before is published, and known to be due
        self.chore(|_| Ok(())).await?;
        while self.shared.is_due() {
            if !self.sweep().await?.more {
                break;
            }
        }
        Ok(())
    }

    fn range_tag_now(&self, prefix: &Prefix) -> Result<Uuid, ReadError> {
        let tree = self.shared.tree();
        let key = tree.element_key();
        let sums = tree.digest.sum(&prefix.first(), prefix.end().as_deref(), &mut |from, to| {
            digest::leaf_sums(self.shared.engine.as_ref(), &key, from, to)
        })?;
        Ok(digest::tag_of(&sums.live))
    }

    fn scan_now(
        &self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        content_bytes_max: Option<usize>,
    ) -> Result<Page, ReadError> {
        let mut from = prefix.first();
        if let Some(after) = after {
            let mut successor = after.as_bytes().to_vec();
            successor.push(0);
            from = from.max(successor);
        }
        let now = self.shared.now();
        let (mut found, mut content_bytes) = (Vec::new(), 0_u64);
        let (mut more, mut damaged) = (false, Ok(()));
        let bytes_max = content_bytes_max.map_or(u64::MAX, |max| max as u64);
        let end = prefix.end();
        self.shared.engine.scan(Family::Records, &from, end.as_deref(), &mut |key, bytes| {
            let stored = Stored::decode_for(key, &Bytes::copy_from_slice(bytes));
            let stored = match stored.and_then(|s| Ok((checked_key(key)?, s))) {
                Ok((_, stored)) if !stored.is_live(now) => {
                    return ControlFlow::Continue(());
                }
                Ok(stored) => stored,
                Err(error) => {
                    damaged = Err(error);
                    return ControlFlow::Break(());
                }
            };
            if content_bytes_max.is_some() {
                content_bytes += stored.1.header.content.size();
            }
            if found.len() >= limit || (!found.is_empty() && content_bytes > bytes_max) {
                more = true;
                return ControlFlow::Break(());
            }
            found.push(stored);
            ControlFlow::Continue(())
        })?;
        damaged?;
        self.page(found, more, content_bytes_max)
    }

    /// Reads the bytes of the found values. One that grew since ends the page early. Those that
    /// expired since are left out.
    fn page(
        &self,
        found: Vec<(Key, Stored)>,
        more: bool,
        content_bytes_max: Option<usize>,
    ) -> Result<Page, ReadError> {
        let last = found.len().saturating_sub(1);
        let mut items = Vec::with_capacity(found.len());
        let (mut next, mut content_bytes) = (None, 0);
        for (at, (key, stored)) in found.into_iter().enumerate() {
            let entry = self.entry(&key, stored, content_bytes_max.is_some())?;
            let bytes = entry.as_ref().map_or(0, Entry::content_bytes);
            content_bytes += bytes;
            let full = content_bytes_max.is_some_and(|max| content_bytes >= max);
            next = (more || at < last).then(|| key.clone());
            items.extend(entry.map(|entry| (key, entry)));
            if full {
                break;
            }
        }
        Ok(Page { items, next })
    }

    /// The entry, with its bytes if `with_body`; `None` when a large value expired meanwhile.
    fn entry(
        &self,
        key: &Key,
        stored: Stored,
        with_body: bool,
    ) -> Result<Option<Entry>, ReadError> {
        if !with_body {
            return Ok(Some(Entry { header: stored.header, body: None }));
        }
        if let Body::Inline(body) = stored.body {
            return Ok(Some(Entry { header: stored.header, body: Some(body) }));
        }
        self.get_now(key)
    }
}

/// Nothing above the stored `high` is sent: it may still get an earlier timestamp. That is an error
/// and not an absence, which the peer would take for a delete.
fn sendable(stored: Stored, high: Timestamp) -> Result<Header, ReadError> {
    if stored.marks.unconfirmed && stored.header.version.timestamp > high {
        return Err(ReadError::Unconfirmed);
    }
    Ok(stored.header)
}

impl Replica for Store {
    type Error = ReadError;

    fn root(&self) -> Sum {
        self.shared.tree().digest.root().all
    }

    fn place(&self, key: &[u8]) -> Place {
        self.shared.tree().digest.place(key)
    }

    fn height(&self) -> u8 {
        self.shared.tree().digest.height()
    }

    fn boundaries(&self, level: u8, from: &[u8], to: Option<&[u8]>, most: usize) -> usize {
        self.shared.tree().digest.boundaries(level, from, to, most)
    }

    fn sum(&self, from: &[u8], to: Option<&[u8]>) -> Result<Sum, ReadError> {
        let tree = self.shared.tree();
        let key = tree.element_key();
        let sums = tree.digest.sum(from, to, &mut |from, to| {
            digest::leaf_sums(self.shared.engine.as_ref(), &key, from, to)
        })?;
        Ok(sums.all)
    }

    fn pieces(&self, level: u8, from: &[u8], to: Option<&[u8]>) -> Result<Vec<Piece>, ReadError> {
        let tree = self.shared.tree();
        let key = tree.element_key();
        let pieces = tree.digest.pieces(level, from, to, &mut |from, to| {
            digest::leaf_sums(self.shared.engine.as_ref(), &key, from, to)
        })?;
        Ok(pieces.into_iter().map(|(start, sums)| (start, sums.all)).collect())
    }

    fn list(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(Listed<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let element_key = self.shared.tree().element_key();
        digest::visit_headers(self.shared.engine.as_ref(), from, to, |key, summary| {
            let id: ShortId = element_key.element(key, &summary.hash).short();
            visit(Listed { key, id, bytes: summary.header.content.size() })
        })
    }

    fn record(&self, key: &Key) -> Result<Option<Record>, ReadError> {
        let high = self.shared.knowledge().stored.high;
        let Some((stored, body)) = self.shared.whole(key)? else { return Ok(None) };
        Ok(Some(Record { header: sendable(stored, high)?, body }))
    }

    fn outline(&self, key: &Key, bytes_min: u64) -> Result<Option<Header>, ReadError> {
        if bytes_min == u64::MAX {
            // no value is that large: spares the search
            return Ok(None);
        }
        let high = self.shared.knowledge().stored.high;
        let large = self.shared.stored(key)?.filter(|s| s.header.content.size() >= bytes_min);
        large.map(|stored| sendable(stored, high)).transpose()
    }

    fn id(&self, key: &Key, header: &Header) -> ShortId {
        let tree = self.shared.tree();
        tree.digest.element(key.as_bytes(), &header.hash()).short()
    }
}
