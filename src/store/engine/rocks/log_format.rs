//! Prepares damaged logs for RocksDB's reader, which cannot get past some kinds of damage.
//!
//! The write-ahead logs and the manifest have the same format; see `db/log_format.h` in RocksDB. A
//! file consists of blocks, and a block of records, each of which has a header with its length and
//! type.
//!
//! If a header has one of the *recyclable* types, the reader retries that record for ever, without
//! looking at its checksum. kvs never recycles logs, so such a type is always damage. We replace it
//! with a type that does not exist, and RocksDB then treats it like any other damage. Patching
//! RocksDB would not help the builds that link a prebuilt library.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::{StorageError, dir};

const BLOCK_BYTES: usize = 32 << 10;
/// The header has a checksum of four bytes, a length of two, and the type.
const HEADER_BYTES: usize = 7;
/// A record that does not fit in its block is cut into fragments of these types.
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const RECYCLABLE: [u8; 6] = [5, 6, 7, 8, 11, 131];
const UNKNOWN: u8 = 127;

/// Replaces the recyclable types in the logs and manifests in `dir`. Sound files are only read.
pub(super) fn sanitize(dir: &Path) -> Result<(), StorageError> {
    for (log, offsets) in damaged_logs(dir) {
        let file = File::options().write(true).open(&log);
        file.and_then(|file| overwrite(&file, &offsets)).map_err(dir::failed(&log))?;
    }
    Ok(())
}

/// Like [`sanitize`], for a directory that must not be modified. If it has such damage, this returns
/// a temporary directory with copies of the damaged files, and links to all others.
pub(super) fn sanitized_copy(dir: &Path) -> Result<Option<TempDir>, StorageError> {
    let damaged = damaged_logs(dir);
    if damaged.is_empty() {
        return Ok(None);
    }
    let copy = || {
        let private = Permissions::from_mode(0o700);
        let copy = tempfile::Builder::new().prefix("kvs-").permissions(private).tempdir()?;
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            let (from, to) = (dir.join(&name), copy.path().join(&name));
            if let Some((_, offsets)) = damaged.iter().find(|(log, _)| *log == from) {
                let mut file = File::create_new(to)?;
                io::copy(&mut File::open(from)?, &mut file)?;
                overwrite(&file, offsets)?;
            } else {
                symlink(from, to)?;
            }
        }
        Ok(Some(copy))
    };
    copy().map_err(|error: io::Error| {
        StorageError::Engine(format!(
            "a damaged log must be copied before it can be read: {error}; set TMPDIR to a writable \
             directory with free space"
        ))
    })
}

/// Lists the files that have recyclable types, with the offsets of those bytes.
fn damaged_logs(dir: &Path) -> Vec<(PathBuf, Vec<usize>)> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    let manifests = all.filter(|file| file.file_name().to_string_lossy().starts_with("MANIFEST-"));
    let logs = dir::numbered(dir, ".log").map(|(_, path)| path);
    let mut damaged = Vec::new();
    for log in logs.chain(manifests.map(|file| file.path())) {
        // What we cannot read, RocksDB cannot read either, and it reports that.
        let offsets = File::open(&log).map_or_default(recyclable_types);
        if !offsets.is_empty() {
            damaged.push((log, offsets));
        }
    }
    damaged
}

/// Returns the offset of the first recyclable type in each block. RocksDB skips the rest of a block
/// after a bad checksum, so there is no need to look further, or to verify checksums here.
fn recyclable_types(mut log: impl io::Read) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut start = 0;
    while let Ok(1..) = log.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block) {
        let mut at = 0;
        while let Some((record_type, bytes)) = block.get(at..).and_then(first_record) {
            if RECYCLABLE.contains(&record_type) {
                offsets.push(start + at + HEADER_BYTES - 1);
                break;
            }
            at += bytes;
        }
        start += block.len();
        block.clear();
    }
    offsets
}

/// Returns how many bytes of the write-ahead logs in `dir` come after their last sound record.
/// RocksDB drops those without saying so.
pub(super) fn damaged_end_bytes(dir: &Path) -> u64 {
    let damaged = |path| {
        let log = File::open(path).ok()?;
        Some(log.metadata().ok()?.len().saturating_sub(sound_bytes(log) as u64))
    };
    dir::numbered(dir, ".log").filter_map(|(_, path)| damaged(path)).sum()
}

/// Returns where the last whole record ends that has no damage before it.
fn sound_bytes(mut log: impl io::Read) -> usize {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let (mut start, mut sound) = (0, 0);
    while let Ok(1..) = log.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block) {
        let mut at = 0;
        while let Some((record_type, bytes)) = block.get(at..).and_then(first_record) {
            if !block.get(at..at + bytes).is_some_and(has_its_checksum) {
                return sound;
            }
            at += bytes;
            if ![FIRST, MIDDLE].contains(&record_type) {
                sound = start + at;
            }
        }
        start += block.len();
        block.clear();
    }
    sound
}

/// The checksum covers the type and the payload, and is stored masked; see RocksDB's `util/crc32c.h`.
fn has_its_checksum(record: &[u8]) -> bool {
    let checksum = crc32c::crc32c(record.get(HEADER_BYTES - 1..).unwrap_or_default());
    record.starts_with(&checksum.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes())
}

/// Returns the type of the record that `bytes` start with, and its size including the header.
fn first_record(bytes: &[u8]) -> Option<(u8, usize)> {
    let &[.., low, high, record_type] = bytes.first_chunk::<HEADER_BYTES>()?;
    Some((record_type, HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]))))
}

/// This needs no sync, because the next open would repeat it.
fn overwrite(log: &File, offsets: &[usize]) -> io::Result<()> {
    offsets.iter().try_for_each(|offset| log.write_all_at(&[UNKNOWN], *offset as u64))
}

/// Splits a log after each record that spans blocks. Once RocksDB has skipped a damaged one of
/// those, it gives up at the next one in the same file.
pub(super) fn pieces(log: &[u8]) -> Vec<&[u8]> {
    let mut pieces = Vec::new();
    let mut start = 0;
    for (number, block) in log.chunks(BLOCK_BYTES).enumerate().skip(1) {
        let tail_bytes = match first_record(block) {
            Some((MIDDLE, _)) => continue,
            Some((LAST, bytes)) => bytes,
            _ => 0,
        };
        let offset = number * BLOCK_BYTES;
        pieces.extend(log.get(start..offset + tail_bytes.min(block.len())));
        // The next piece starts with that tail again, which RocksDB skips.
        start = offset;
    }
    pieces.extend(log.get(start..));
    pieces
}
