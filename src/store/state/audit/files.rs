//! Numbered JSON lines in a bounded series of files. Each file is named `NAME-N.ndjson`, where N is
//! the number of its first line.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::Serialize;

use crate::engine::Pinned;
use crate::engine::pinned::unpin;
use kvs_runtime::escape::escape_invisible;

/// A full log has about this many files. Space is reclaimed by deleting the oldest one.
const FILES: u64 = 8;
/// More lines are written in parts, so that one large delete cannot outgrow the size limit.
const PART_LINES_MAX: usize = 64;

#[derive(Serialize)]
struct NumberedLine<'a, T> {
    n: u64,
    #[serde(flatten)]
    event: &'a T,
}

pub(crate) struct AuditFiles {
    data_dir: Pinned,
    name: &'static str,
    bytes_max: u64,
    /// The number of the next line.
    next: u64,
    newest: Option<NewestFile>,
    is_synced: bool,
    /// How many lines were dropped since the last one that could be written.
    lost: usize,
}

struct NewestFile {
    file: Arc<File>,
    path: PathBuf,
    inode: u64,
}

impl NewestFile {
    fn open(path: PathBuf) -> io::Result<Self> {
        let file = File::options().append(true).create(true).open(&path)?;
        Ok(Self { inode: file.metadata()?.ino(), file: Arc::new(file), path })
    }

    /// Operators move or delete files, and an editor replaces the one that it saves.
    fn is_in_place(&self) -> bool {
        self.path.metadata().is_ok_and(|there| there.ino() == self.inode)
    }
}

impl AuditFiles {
    pub(super) fn open(data_dir: Pinned, name: &'static str, bytes_max: u64) -> Self {
        let mut files =
            Self { data_dir, name, bytes_max, next: 1, newest: None, is_synced: true, lost: 0 };
        // This reads a whole file, which the first write should not wait for. If it fails, that
        // write tries again and reports the error.
        files.newest = files.resume().ok();
        files
    }

    /// Appends a line for each event. Lines that cannot be written are dropped and counted.
    pub(crate) fn append(&mut self, events: &[impl Serialize]) {
        for part in events.chunks(PART_LINES_MAX) {
            if let Err(error) = self.note_loss().and_then(|()| self.write(part)) {
                if self.lost == 0 {
                    let dir = unpin(&self.dir().display());
                    tracing::error!(
                        %error,
                        "cannot write the audit log in {dir}: free up space or make the directory \
                         writable; until then, requests are served but not logged"
                    );
                }
                self.lost += part.len();
            }
        }
    }

    /// The numbers have no gaps, so a line has to tell the reader that others are missing.
    fn note_loss(&mut self) -> io::Result<()> {
        if self.lost > 0 {
            self.write(&[serde_json::json!({"kind": "gap", "lost_lines": self.lost})])?;
            tracing::warn!(lost_lines = self.lost, "the audit log is writable again");
            self.lost = 0;
        }
        Ok(())
    }

    /// Returns the newest file if it has grown since the last call. The caller must sync it.
    pub(crate) fn take_unsynced(&mut self) -> Option<Arc<File>> {
        if self.is_synced {
            return None;
        }
        self.is_synced = true;
        self.newest.as_ref().map(|newest| newest.file.clone())
    }

    fn write(&mut self, events: &[impl Serialize]) -> io::Result<()> {
        let newest = match self.newest.take() {
            Some(newest) if newest.is_in_place() => newest,
            _ => self.resume()?,
        };
        let mut file = self.newest.insert(newest).file.clone();
        let mut lines = Vec::new();
        for (n, event) in (self.next..).zip(events) {
            let line = serde_json::to_string(&NumberedLine { n, event })?;
            lines.extend_from_slice(escape_invisible(&line).as_bytes());
            lines.push(b'\n');
        }
        let mut length = file.metadata()?.len();
        if length > 0 && length + lines.len() as u64 > self.bytes_max / FILES {
            file.sync_data()?;
            let started = self.start_file()?;
            file = self.newest.insert(started).file.clone();
            length = 0;
        }
        if let Err(error) = file.write_all(&lines) {
            // Half a line would spoil the next one too.
            file.set_len(length)?;
            return Err(error);
        }
        self.next += events.len() as u64;
        self.is_synced = false;
        Ok(())
    }

    /// Continues the newest file, unless that would use a line number again.
    fn resume(&mut self) -> io::Result<NewestFile> {
        fs::create_dir_all(self.dir())?;
        if let Some((first, path)) = self.list()?.pop() {
            let next = first.saturating_add(drop_partial_line(&path)?);
            if next >= self.next {
                self.next = next;
                return NewestFile::open(path);
            }
        }
        self.start_file()
    }

    /// Deletes as many of the oldest files as it takes to make room for a new one, and creates that.
    fn start_file(&self) -> io::Result<NewestFile> {
        let mut bytes = self.bytes_max / FILES;
        for (_, path) in self.list()?.iter().rev() {
            bytes += path.metadata()?.len();
            if bytes > self.bytes_max {
                fs::remove_file(path)?;
            }
        }
        let path = self.dir().join(format!("{}-{:012}.ndjson", self.name, self.next));
        let started = NewestFile::open(path)?;
        File::open(self.dir())?.sync_all()?;
        Ok(started)
    }

    /// Lists the files with the numbers of their first lines, oldest first.
    fn list(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.dir())? {
            let path = entry?.path();
            if let Some(first) = self.first_line_of(&path) {
                files.push((first, path));
            }
        }
        files.sort_unstable();
        Ok(files)
    }

    fn first_line_of(&self, path: &Path) -> Option<u64> {
        let rest = path.file_name()?.to_str()?.strip_prefix(self.name)?;
        rest.strip_prefix('-')?.strip_suffix(".ndjson")?.parse().ok()
    }

    fn dir(&self) -> PathBuf {
        self.data_dir.join("audit")
    }
}

/// Cuts off the half line that a crash may have left, and returns the number of whole ones.
fn drop_partial_line(path: &Path) -> io::Result<u64> {
    let mut file = BufReader::new(File::options().read(true).write(true).open(path)?);
    let mut line = Vec::new();
    let mut lines = 0;
    let mut length = 0;
    while file.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
        lines += 1;
        length += line.len() as u64;
        line.clear();
    }
    file.get_ref().set_len(length)?;
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const BYTES_MAX: u64 = 8000;

    fn open(home: &Path) -> AuditFiles {
        AuditFiles::open(Pinned::open(home).unwrap(), "writes", BYTES_MAX)
    }

    fn text(files: &AuditFiles) -> String {
        files.list().unwrap().iter().map(|(_, path)| fs::read_to_string(path).unwrap()).collect()
    }

    /// Appends `count` lines, and returns the numbers of all lines in the files.
    fn append(files: &mut AuditFiles, count: usize) -> Vec<u64> {
        files.append(&vec![json!({}); count]);
        text(files)
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()["n"].as_u64().unwrap())
            .collect()
    }

    #[test]
    fn the_oldest_lines_make_room() {
        let home = tempfile::tempdir().unwrap();
        let mut files = open(home.path());
        let numbers = append(&mut files, 5000);
        assert_eq!(numbers, (numbers[0]..=5000).collect::<Vec<_>>());
        assert!((BYTES_MAX * 3 / 4..=BYTES_MAX).contains(&(text(&files).len() as u64)));
    }

    #[test]
    fn a_line_cannot_steer_a_terminal() {
        let home = tempfile::tempdir().unwrap();
        let mut files = open(home.path());
        let key = "a\u{9b}2J\u{202e}\u{fc}";
        files.append(&[json!({ "key": key })]);
        let line = text(&files);
        assert!(line.contains("a\\u009b2J\\u202e\u{fc}"), "{line:?}");
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["key"], key);
    }

    #[test]
    fn a_restart_continues_after_the_last_whole_line() {
        let home = tempfile::tempdir().unwrap();
        let mut files = open(home.path());
        append(&mut files, 2);
        files.take_unsynced().unwrap().write_all(b"{\"n\":").unwrap();
        assert_eq!(append(&mut open(home.path()), 1), [1, 2, 3]);
    }

    #[test]
    fn logging_continues_after_the_files_were_replaced_or_unwritable() {
        let home = tempfile::tempdir().unwrap();
        let mut files = open(home.path());
        append(&mut files, 1);
        let edited = home.path().join("edited");
        fs::write(&edited, text(&files)).unwrap();
        fs::rename(&edited, &files.list().unwrap()[0].1).unwrap();
        assert_eq!(append(&mut files, 1), [1, 2]);

        fs::remove_dir_all(files.dir()).unwrap();
        fs::write(files.dir(), "in the way").unwrap();
        files.append(&[json!({})]);
        assert_eq!(files.lost, 1);
        fs::remove_file(files.dir()).unwrap();
        assert_eq!(append(&mut files, 1), [3, 4]);
        assert!(text(&files).starts_with(r#"{"n":3,"kind":"gap","lost_lines":1}"#));
    }
}
