//! The files of one chain: `NAME-N.ndjson`, where N is the number of the first line.
//!
//! Lines are written at their place. After a crash those that were not synced are written once more
//! over what is left of them, so that a program which follows the files sees each line once.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::chain::AuditHead;

/// The chain of accepted writes.
pub(super) const WRITES: &str = "writes";
/// The chain of refused accesses.
pub(super) const REFUSALS: &str = "refusals";

/// A full log consists of about this many files; the oldest goes as a whole.
const FILES: u64 = 8;

/// A file of a chain.
pub(super) struct ChainFile {
    /// The number of its first line.
    pub first: u64,
    pub path: PathBuf,
    pub bytes: u64,
}

/// The files of a chain in `dir`, in order; none without the directory.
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

/// The number in the name of a file of the chain `name`.
fn first_of(file: &str, name: &str) -> Option<u64> {
    file.strip_prefix(name)?.strip_prefix('-')?.strip_suffix(".ndjson")?.parse().ok()
}

/// Visits the whole lines of a file, each with the place where it ends, until `visit` gives
/// `false`. Gives what is left behind them.
pub(super) fn visit_lines(
    path: &Path,
    mut visit: impl FnMut(&[u8], u64) -> bool,
) -> io::Result<Vec<u8>> {
    let (mut lines, mut line, mut end) = (BufReader::new(File::open(path)?), Vec::new(), 0);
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

/// The last whole line in the files of a chain.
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

/// The files of one chain, to be written.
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
    /// Opens the files to go on with line `next`. What they have from there on is written again.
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
            // where the line before is missing, the file stays as it is, and a new one begins
            if let Some(end) = end {
                active = Some(OpenOptions::new().write(true).open(&last.path)?);
                last.bytes = end;
            }
        }
        Ok(Self { dir: dir.to_owned(), name, bytes_max, files: files.into(), active })
    }

    /// Whether the file that grows is still at its path, with all its lines. An editor puts another
    /// one there, even if it changes nothing.
    pub fn is_intact(&self) -> bool {
        let (Some(file), Some(last)) = (&self.active, self.files.back()) else {
            return self.dir.exists();
        };
        let found = file.metadata().and_then(|open| Ok((open, fs::metadata(&last.path)?)));
        found.is_ok_and(|(open, there)| {
            (open.dev(), open.ino()) == (there.dev(), there.ino()) && there.len() >= last.bytes
        })
    }

    /// Adds lines, of which the first has the number `first`. Answers whether a new file began.
    pub fn append(&mut self, first: u64, lines: &[u8]) -> io::Result<bool> {
        assert!(lines.ends_with(b"\n"), "the files get whole lines");
        let (bytes, file_bytes_max) = (lines.len() as u64, self.bytes_max / FILES);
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
                // somebody was faster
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

    /// Makes all lines durable, and cuts off what was left behind them.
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
    fn the_oldest_file_may_be_gone_when_it_is_to_make_room() {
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
