//! An open database, whether writable or not.

use bytes::Bytes;
use rocksdb::{
    CStrLike, ColumnFamily, DB, DBAccess, DBRawIteratorWithThreadMode, ErrorKind,
    OptimisticTransactionDB, OptimisticTransactionOptions, Range, ReadOptions, ReadTier,
    SingleThreaded, WriteBatchWithTransaction, WriteOptions,
};

use crate::engine::{Changes, Family, LAST_COMMIT, ScanVisitor, StorageError, would_block};
use kvs_runtime::blocking;

/// A scan on a worker thread gives up at a longer run of deleted or overwritten entries.
const SKIPPED_ENTRIES_MAX: u64 = 32;

pub(super) enum Database {
    Writable(OptimisticTransactionDB<SingleThreaded>),
    /// Used for offline checks, and when the disk is too full to open the database for writing.
    ReadOnly(DB),
}

/// Returns the options for a read on this thread.
pub(super) fn read_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    if !blocking::may_wait() {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(SKIPPED_ENTRIES_MAX);
    }
    options
}

fn read_error(error: rocksdb::Error) -> StorageError {
    if error.kind() == ErrorKind::Incomplete { would_block() } else { error.into() }
}

impl Database {
    /// See [`LAST_COMMIT`].
    pub(super) fn last_commit(&self) -> Result<u64, StorageError> {
        let (family, key) = LAST_COMMIT;
        Ok(commit_number(self.get(family, key, &ReadOptions::default())?.as_ref()))
    }

    /// The number of the last change.
    pub(super) fn sequence(&self) -> u64 {
        match self {
            Self::Writable(database) => database.latest_sequence_number(),
            Self::ReadOnly(database) => database.latest_sequence_number(),
        }
    }

    pub(super) fn writable(&self) -> Result<&OptimisticTransactionDB, StorageError> {
        match self {
            Self::Writable(database) => Ok(database),
            Self::ReadOnly(_) => Err(StorageError::Full("the database is read-only".to_owned())),
        }
    }

    pub(super) fn family(&self, family: Family) -> &ColumnFamily {
        let handle = match self {
            Self::Writable(database) => database.cf_handle(family.name()),
            Self::ReadOnly(database) => database.cf_handle(family.name()),
        };
        handle.unwrap_or_else(|| unreachable!("a database is opened with all families"))
    }

    /// Reads an integer property, defaulting to zero.
    pub(super) fn property(&self, family: Family, name: impl CStrLike) -> u64 {
        let family = self.family(family);
        let number = match self {
            Self::Writable(database) => database.property_int_value_cf(family, name),
            Self::ReadOnly(database) => database.property_int_value_cf(family, name),
        };
        number.ok().flatten().unwrap_or_default()
    }

    /// Estimates the on-disk size of the entries before `to`.
    pub(super) fn bytes_before(&self, family: Family, to: &[u8]) -> u64 {
        let family = self.family(family);
        let range = [Range::new(&[], to)];
        let sizes = match self {
            Self::Writable(database) => database.get_approximate_sizes_cf(family, &range),
            Self::ReadOnly(database) => database.get_approximate_sizes_cf(family, &range),
        };
        sizes.iter().sum()
    }

    pub(super) fn get(
        &self,
        family: Family,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, StorageError> {
        let family = self.family(family);
        let value = match self {
            Self::Writable(db) => db.get_cf_opt(family, key, options),
            Self::ReadOnly(db) => db.get_cf_opt(family, key, options),
        };
        Ok(value.map_err(read_error)?.map(Bytes::from))
    }

    pub(super) fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut options: ReadOptions,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }
        let family = self.family(family);
        match self {
            Self::Writable(db) => visit_all(db.raw_iterator_cf_opt(family, options), from, visit),
            Self::ReadOnly(db) => visit_all(db.raw_iterator_cf_opt(family, options), from, visit),
        }
    }

    pub(super) fn commit(&self, changes: &Changes, sync: bool) -> Result<(), StorageError> {
        let db = self.writable()?;
        let options = &mut WriteOptions::default();
        options.set_sync(sync);
        options.set_no_slowdown(true);
        // A transaction indexes and tracks every write, so use one only if it has something to
        // check. Plain writes can race with transactions, but there is only one writer.
        if changes.expected.is_empty() {
            let mut batch = WriteBatchWithTransaction::default();
            for (family, key, value) in &changes.writes {
                match value {
                    Some(value) => batch.put_cf(self.family(*family), key, value),
                    None => batch.delete_cf(self.family(*family), key),
                }
            }
            return Ok(db.write_opt(batch, options)?);
        }
        let transaction = db.transaction_opt(options, &OptimisticTransactionOptions::default());
        changes.check(|family, key| {
            Ok(transaction.get_for_update_cf(self.family(family), key, true)?)
        })?;
        for (family, key, value) in &changes.writes {
            match value {
                Some(value) => transaction.put_cf(self.family(*family), key, value)?,
                None => transaction.delete_cf(self.family(*family), key)?,
            }
        }
        Ok(transaction.commit()?)
    }
}

pub(super) fn commit_number(entry: Option<&Bytes>) -> u64 {
    entry.and_then(|bytes| bytes.first_chunk()).map_or(0, |number| u64::from_be_bytes(*number))
}

fn visit_all<D: DBAccess>(
    mut entries: DBRawIteratorWithThreadMode<'_, D>,
    from: &[u8],
    visit: &mut ScanVisitor<'_>,
) -> Result<(), StorageError> {
    entries.seek(from);
    while let Some((key, value)) = entries.item() {
        if visit(key, value).is_break() {
            return Ok(());
        }
        entries.next();
    }
    entries.status().map_err(read_error)
}
