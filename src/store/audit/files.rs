//! Audit log files, named `NAME-N.ndjson` after the chain and the number of their first line.
//!
//! After a crash, unsynced lines are rewritten at their original offsets, so a program that tails
//! the files sees each line exactly once.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::chain::AuditHead;

/// The file name prefix for the chain of accepted writes.
pub const WRITES: &str = "writes";
/// The file name prefix for the chain of denied requests.
pub const REFUSALS: &str = "refusals";

/// A full log has about this many files. Space is reclaimed by deleting the oldest one.
const FILES: u64 = 8;

pub(super) struct ChainFile {
    /// The number of its first line.
    pub first: u64,
    pub path: PathBuf,
    pub bytes: u64,
}

/// Lists a chain's files, oldest first. A missing directory counts as empty.
pub(super) fn list(dir: &Path, name: &str) -> io::Result<Vec<ChainFile>> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if let Some(first) = entry.file_name().to_str().and_then(|file| first_of(file, name)) {
            files.push(ChainFile { first, path: entry.path(), bytes: entry.metadata()?.len() });
        }
    }
    files.sort_unstable_by_key(|file| file.first);
    Ok(files)
}

/// Extracts the first line number from a file name.
fn first_of(file: &str, name: &str) -> Option<u64> {
    file.strip_prefix(name)?.strip_prefix('-')?.strip_suffix(".ndjson")?.parse().ok()
}

/// Calls `visit` with each complete line and its end offset until it returns `false`. Returns the
/// incomplete last line, if one was reached.
pub(super) fn visit_lines(
    path: &Path,
    mut visit: impl FnMut(&[u8], u64) -> bool,
) -> io::Result<Vec<u8>> {
    let mut lines = BufReader::new(File::open(path)?);
    let mut line = Vec::new();
    let mut end = 0;
    loop {
        line.clear();
        end += lines.read_until(b'\n', &mut line)? as u64;
        match line.strip_suffix(b"\n") {
            Some(whole) if visit(whole, end) => {}
            Some(_) => return Ok(Vec::new()),
            None => return Ok(line),
        }
    }
}

/// Returns the head for the last complete line in a chain's files.
pub(super) fn last_line(dir: &Path, name: &str) -> io::Result<Option<AuditHead>> {
    for file in list(dir, name)?.iter().rev() {
        let mut last = None;
        visit_lines(&file.path, |line, _| {
            last = AuditHead::begin(line).ok().or(last);
            true
        })?;
        if last.is_some() {
            return Ok(last);
        }
    }
    Ok(None)
}

/// Appends to a chain's files and rotates them.
pub(super) struct ChainFiles {
    dir: PathBuf,
    name: &'static str,
    bytes_max: u64,
    /// Oldest first.
    files: VecDeque<ChainFile>,
    /// A handle to the last file, if lines can be appended to it.
    active: Option<File>,
}

impl ChainFiles {
    /// Opens the files to continue at line `next`, overwriting anything from that line onward.
    pub fn open(dir: &Path, name: &'static str, bytes_max: u64, next: u64) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let mut files = list(dir, name)?;
        while let Some(file) = files.pop_if(|file| file.first > next) {
            fs::remove_file(file.path)?;
        }
        let mut active = None;
        if let Some(last) = files.last_mut() {
            let mut end = (last.first == next).then_some(0);
            if end.is_none() {
                visit_lines(&last.path, |line, place| {
                    end = AuditHead::begin(line).is_ok_and(|at| at.n + 1 == next).then_some(place);
                    end.is_none()
                })?;
            }
            // If the preceding line is missing, leave this file alone and start a new one.
            if let Some(end) = end {
                active = Some(OpenOptions::new().write(true).open(&last.path)?);
                last.bytes = end;
            }
        }
        Ok(Self { dir: dir.to_owned(), name, bytes_max, files: files.into(), active })
    }

    /// Whether the active file is still in place and has not been truncated. Editors replace a file
    /// on save even if nothing changed.
    pub fn is_intact(&self) -> bool {
        let (Some(file), Some(last)) = (&self.active, self.files.back()) else {
            return self.dir.exists();
        };
        let found = file.metadata().and_then(|open| Ok((open, fs::metadata(&last.path)?)));
        found.is_ok_and(|(open, there)| {
            (open.dev(), open.ino()) == (there.dev(), there.ino()) && there.len() >= last.bytes
        })
    }

    /// Appends lines numbered from `first`. Returns whether a new file was started.
    pub fn append(&mut self, first: u64, lines: &[u8]) -> io::Result<bool> {
        assert!(lines.ends_with(b"\n"), "only complete lines can be appended");
        let bytes = lines.len() as u64;
        let file_bytes_max = self.bytes_max / FILES;
        let is_full = |last: &ChainFile| last.bytes > 0 && last.bytes + bytes > file_bytes_max;
        let rotates = self.active.is_none() || self.files.back().is_some_and(is_full);
        if rotates {
            self.rotate(first, bytes.max(file_bytes_max))?;
        }
        if let (Some(file), Some(last)) = (&self.active, self.files.back_mut()) {
            file.write_all_at(lines, last.bytes)?;
            last.bytes += bytes;
        }
        Ok(rotates)
    }

    fn rotate(&mut self, first: u64, bytes: u64) -> io::Result<()> {
        self.sync()?;
        self.active = None;
        let mut taken: u64 = self.files.iter().map(|file| file.bytes).sum();
        while taken + bytes > self.bytes_max
            && let Some(oldest) = self.files.pop_front()
        {
            match fs::remove_file(oldest.path) {
                // An operator may have deleted it already.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
            taken -= oldest.bytes;
        }
        let path = self.dir.join(format!("{}-{first:012}.ndjson", self.name));
        self.active = Some(File::create(&path)?);
        self.files.push_back(ChainFile { first, path, bytes: 0 });
        File::open(&self.dir)?.sync_all()
    }

    /// Truncates any leftovers after the last line and syncs the file.
    pub fn sync(&mut self) -> io::Result<()> {
        let (Some(file), Some(last)) = (&self.active, self.files.back()) else { return Ok(()) };
        if file.metadata()?.len() > last.bytes {
            file.set_len(last.bytes)?;
        }
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn making_room_tolerates_a_missing_oldest_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = ChainFiles::open(dir.path(), WRITES, 800, 1).unwrap();
        for first in 1..=8 {
            files.append(first, &[b'\n'; 100]).unwrap();
        }
        fs::remove_file(&list(dir.path(), WRITES).unwrap()[0].path).unwrap();
        files.append(9, &[b'\n'; 100]).unwrap();
        assert_eq!(list(dir.path(), WRITES).unwrap().len(), 8, "all but the first");
    }
}
