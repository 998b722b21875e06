//! Reads what is left of a damaged database, without relying on its manifest.
//!
//! One bad table hides all other tables in its key range, and a bad manifest hides everything. So
//! the logs and the sound tables are linked into a scratch directory, where RocksDB's repair tool
//! gives them a new manifest. That tool does not know blob files, so they are read directly.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rocksdb::{DB, DBRecoveryMode, Options, ReadOptions};

use super::{Database, Rocks, dir, log_format};
use crate::engine::pinned::Pinned;
use crate::engine::{Changes, Engine, Family, KeyFilter, ScanVisitor, StorageError};

/// A new database uses fewer file numbers than this.
const FIRST_FILE_NUMBERS: u64 = 1000;
/// What precedes each key in a blob file; see `db/blob/blob_log_format.h` in RocksDB.
const BLOB_HEADER_BYTES: usize = 32;
const SECTOR_BYTES: usize = 4096;
/// Longer keys and values can only come from damage.
const BLOB_KEY_BYTES_MAX: usize = 2048;
const BLOB_BYTES_MAX: usize = 32 << 20;

/// A read-only view of what could be salvaged.
pub(super) struct Salvaged {
    database: Database,
    /// By the [`fingerprint`] of the key. The two families that have blobs never use the same key.
    blobs: BTreeMap<[u8; 12], Blob>,
    blob_files: Vec<PathBuf>,
    _scratch: Scratch,
    /// The paths above lead through these.
    _pinned: [Pinned; 2],
}

/// The place of a value's zstd frame.
struct Blob {
    /// An index into [`Salvaged::blob_files`].
    file: usize,
    offset: u64,
    bytes: usize,
}

/// A directory that is deleted on drop.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next repair removes what is left.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Salvaged {
    /// Works in the directory `scratch`, which may be on another disk. Only the `wanted`
    /// blobs can be read later.
    pub(super) fn recover(
        rocks: &Rocks,
        scratch: PathBuf,
        wanted: &KeyFilter<'_>,
    ) -> Result<Self, StorageError> {
        let _timer = rocks.warn_if_slow();
        let pinned = rocks.dir();
        let scratch = Scratch(scratch);
        let from = &*pinned;
        let to = scratch.0.as_path();
        let _ = fs::remove_dir_all(to);
        let mut options = rocks.options(true, DBRecoveryMode::SkipAnyCorruptedRecord);
        options.set_paranoid_checks(false);
        let open = || DB::open_cf_descriptors(&options, to, rocks.families(false));

        // The repair tool drops log records for families that have no table yet. So an empty
        // database, which has all the families, first turns the logs into tables. Their numbers
        // must come after those of the other tables.
        drop(open()?);
        let last = dir::numbered(from, ".sst").map(|(number, _)| number).max().unwrap_or_default();
        let mut number = last + FIRST_FILE_NUMBERS;
        for log in dir::numbered(from, ".log").collect::<BTreeMap<_, _>>().values() {
            for piece in log_format::pieces(&fs::read(log).map_err(dir::failed(log))?) {
                fs::write(to.join(format!("{number:06}.log")), piece).map_err(dir::failed(to))?;
                number += 1;
            }
        }
        log_format::sanitize(to)?;
        drop(open()?);
        for (number, table) in dir::numbered(from, ".sst") {
            let name = to.join(format!("{number:06}.sst"));
            // Some file systems have no links.
            let linked = symlink(&table, &name).or_else(|_| fs::copy(&table, &name).map(drop));
            linked.map_err(dir::failed(&table))?;
        }
        // Opening the repaired database deletes blob files, because its manifest lists none.
        let from_logs = to.join("blobs");
        fs::create_dir(&from_logs).map_err(dir::failed(to))?;
        for (number, file) in dir::numbered(to, ".blob") {
            link(&file, &from_logs.join(format!("{number:06}.blob")))?;
        }
        let mut repair = Options::default();
        repair.set_max_open_files(i32::try_from(rocks.settings.data_files_max).unwrap_or(i32::MAX));
        DB::repair(&repair, to)?;

        let files = dir::numbered(from, ".blob").chain(dir::numbered(&from_logs, ".blob"));
        let blob_files: Vec<_> = files.map(|(_, path)| path).collect();
        let mut blobs = BTreeMap::new();
        for (file, path) in blob_files.iter().enumerate() {
            // The values of a file that cannot be opened are lost.
            let _ = index_blobs(path, file, wanted, &mut blobs);
        }
        let database = Database::ReadOnly(open()?);
        let pinned = [pinned, rocks.place.parent.clone()];
        Ok(Self { database, blobs, blob_files, _scratch: scratch, _pinned: pinned })
    }

    /// The result is unverified. Callers compare it with the hash in its record.
    fn blob(&self, key: &[u8]) -> Option<Bytes> {
        let blob = self.blobs.get(&fingerprint(key))?;
        let mut packed = vec![0; blob.bytes];
        let file = File::open(self.blob_files.get(blob.file)?).ok()?;
        file.read_exact_at(&mut packed, blob.offset).ok()?;
        zstd::bulk::decompress(&packed, BLOB_BYTES_MAX)
            .ok()
            .map(|value| Bytes::copy_from_slice(&value))
    }
}

/// Hard-links a file, or copies it if the file system has no links.
fn link(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop)).map_err(dir::failed(from))
}

/// There can be millions of blobs, whose keys would not fit in memory.
fn fingerprint(key: &[u8]) -> [u8; 12] {
    blake3::hash(key).as_bytes().first_chunk().copied().unwrap_or_default()
}

/// Finds the values on both sides of any damage. A file can have tens of thousands.
fn index_blobs(
    path: &Path,
    file: usize,
    wanted: &KeyFilter<'_>,
    blobs: &mut BTreeMap<[u8; 12], Blob>,
) -> io::Result<()> {
    let opened = File::open(path)?;
    // A file ends with the value that fills it, so only damage can make it larger.
    let length = usize::try_from(opened.metadata()?.len()).unwrap_or(usize::MAX);
    let mut all = vec![0; length.min(2 * BLOB_BYTES_MAX)];
    for (number, sector) in all.chunks_mut(SECTOR_BYTES).enumerate() {
        let _ = opened.read_exact_at(sector, (number * SECTOR_BYTES) as u64);
    }
    let mut rest = all.as_slice();
    while let [_, from_next_byte @ ..] = rest {
        rest = match split_blob(rest) {
            Some([key, frame, after]) => {
                let offset = (all.len() - after.len() - frame.len()) as u64;
                if wanted(key) {
                    blobs.insert(fingerprint(key), Blob { file, offset, bytes: frame.len() });
                }
                after
            }
            None => from_next_byte,
        };
    }
    Ok(())
}

/// If `bytes` start with a blob, returns its key, its zstd frame and what follows.
fn split_blob(bytes: &[u8]) -> Option<[&[u8]; 3]> {
    let (header, rest) = bytes.split_at_checked(BLOB_HEADER_BYTES)?;
    let size = |at: usize, max| {
        let size = u64::from_le_bytes(*header.get(at..)?.first_chunk()?);
        usize::try_from(size).ok().filter(|size| (1..=max).contains(size))
    };
    let (key, rest) = rest.split_at_checked(size(0, BLOB_KEY_BYTES_MAX)?)?;
    let (packed, rest) = rest.split_at_checked(size(8, BLOB_BYTES_MAX)?)?;
    // The frame follows the value's size, whose last byte has the high bit clear.
    let frame = packed.splitn(2, |byte| *byte < 0x80).nth(1)?;
    frame.starts_with(&zstd::zstd_safe::MAGICNUMBER.to_le_bytes()).then_some([key, frame, rest])
}

impl Engine for Salvaged {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.database.get(family, key, &ReadOptions::default()) {
            Ok(None) | Err(_) if family == Family::Values => Ok(self.blob(key)),
            Err(_) if family == Family::Reports => Ok(self.blob(key)),
            found => found,
        }
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.database.scan(family, from, to, ReadOptions::default(), visit)
    }

    fn commit(&self, _: &Changes) -> Result<(), StorageError> {
        self.database.writable().map(drop)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        Ok(())
    }
}
