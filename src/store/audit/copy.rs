//! The background task that writes queued audit lines to the log files.

use std::fs;
use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::field::display;

use super::AuditLog;
use super::chain::{AuditHead, lines_are};
use super::files::{ChainFiles, REFUSALS, WRITES, last_line};
use crate::model::Timestamp;
use crate::store::engine::Family;
use crate::store::families::audit::lines_in;
use crate::store::families::log;
use crate::store::pinned::unpin;
use crate::store::{Shared, Store};

/// Each flush costs an fsync, although the writer never waits for it.
const COPY_EVERY: Duration = Duration::from_secs(1);
const LOG_HEADS_EVERY: Duration = Duration::from_secs(3600);
/// The approximate size of one read from the store.
const PART_BYTES: usize = 1 << 20;
/// The refusal log's size limit is the write log's limit divided by this.
const REFUSALS_PART: u64 = 8;
/// The directory name prefix of archived logs, and how many to keep.
const ASIDE: &str = "audit-until-";
const ASIDE_MAX: usize = 3;

/// The task's state. The files are reopened after any failure.
#[derive(Default)]
struct Copier {
    dir: PathBuf,
    writes: Option<ChainFiles>,
    refusals: Option<ChainFiles>,
    /// Loaded from the files on first use.
    refusals_head: Option<AuditHead>,
    /// The last error logged, kept to avoid repeating it.
    failure: Option<String>,
    logged_at: Option<Instant>,
}

impl Store {
    /// Flushes the audit log to `dir` until `stop` is cancelled. Idles if auditing is disabled.
    pub async fn keep_audited(self, dir: PathBuf, stop: CancellationToken) {
        let mut copier = Copier { dir, ..Copier::default() };
        while self.is_audited() {
            let is_last = stop.is_cancelled();
            let copy = move |store: &Self| {
                copier.copy(&store.shared);
                copier
            };
            copier = self.blocking(copy).await;
            if is_last {
                return;
            }
            stop.run_until_cancelled(self.shared.clock.tick(COPY_EVERY)).await;
        }
        stop.cancelled().await;
    }
}

impl Copier {
    fn copy(&mut self, shared: &Shared) {
        let Some(log) = &shared.audit else { return };
        let copied = self.copy_writes(shared, log);
        match copied.and_then(|rotated| self.write_refusals(shared, log).map(|()| rotated)) {
            Ok(rotated) => {
                if self.failure.take().is_some() {
                    tracing::info!("the audit log is writable again");
                }
                self.log_heads(shared, rotated, shared.clock.instant());
            }
            Err(error) => {
                (self.writes, self.refusals, self.refusals_head) = (None, None, None);
                let why = error.to_string();
                let dir = unpin(&self.dir.display());
                if self.failure.as_ref() != Some(&why) {
                    tracing::error!(
                        why,
                        "cannot write the audit log in {dir}: free up space or make the directory \
                         writable; until then, the database buffers up to audit.bytes_max of lines"
                    );
                    self.failure = Some(why);
                }
            }
        }
    }

    /// Appends the lines that are not in the files yet. Returns whether a new file was started.
    fn copy_writes(&mut self, shared: &Shared, log: &AuditLog) -> io::Result<bool> {
        let last = shared.bookkeeping().audit_head.n;
        let mut files = match self.writes.take().filter(|files| check_intact(files, &self.dir)) {
            Some(open) => open,
            None => self.open_writes(shared, log, last)?,
        };
        let mut next = log.copied() + 1;
        let mut rotated = false;
        while next <= last {
            let mut part = Vec::new();
            let mut bytes = 0;
            log::read(shared.engine.as_ref(), Family::Audit, next, |first, lines| {
                bytes += lines.len();
                part.push((first, lines.to_vec()));
                Ok(bytes < PART_BYTES)
            })
            .map_err(io::Error::other)?;
            if part.is_empty() {
                break;
            }
            for (first, lines) in part {
                if first > next {
                    let which = lines_are(next, first - 1);
                    tracing::error!(
                        "{which} missing from the audit log: the files were modified or \
                         unwritable for too long, and the database no longer has a copy"
                    );
                }
                rotated |= files.append(first, &lines)?;
                next = first + lines_in(&lines).count() as u64;
            }
        }
        if next > log.copied() + 1 {
            files.sync()?;
            // If the file has since been replaced, the next flush has to rewrite these lines.
            if files.is_intact() {
                log.copied.store(next - 1, Ordering::Relaxed);
            }
        }
        self.writes = Some(files);
        Ok(rotated)
    }

    /// Opens the files for appending. Any lines they have lost are rewritten if still in the store.
    fn open_writes(&self, shared: &Shared, log: &AuditLog, last: u64) -> io::Result<ChainFiles> {
        let mut found = last_line(&self.dir, WRITES)?.unwrap_or_default().n;
        if found > last {
            set_aside(&self.dir, last, shared.now())?;
            found = 0;
        }
        log.copied.fetch_min(found.max(shared.bookkeeping().audit.first - 1), Ordering::Relaxed);
        ChainFiles::open(&self.dir, WRITES, log.bytes_max, log.copied() + 1)
    }

    fn write_refusals(&mut self, shared: &Shared, log: &AuditLog) -> io::Result<()> {
        let mut head = match self.refusals_head {
            Some(head) => head,
            None => last_line(&self.dir, REFUSALS)?.unwrap_or_default(),
        };
        self.refusals_head = Some(head);
        self.refusals = self.refusals.take().filter(|files| check_intact(files, &self.dir));
        let window = take(&mut *log.refusals.lock().unwrap_or_else(PoisonError::into_inner));
        if window.is_empty() {
            return Ok(());
        }
        let first = head.n + 1;
        let bytes_max = log.bytes_max / REFUSALS_PART;
        let mut files = match self.refusals.take() {
            Some(open) => open,
            None => ChainFiles::open(&self.dir, REFUSALS, bytes_max, first)?,
        };
        let lines = window.write(shared.clock.now(), &mut head);
        files.append(first, &lines)?;
        files.sync()?;
        (self.refusals, self.refusals_head) = (Some(files), Some(head));
        Ok(())
    }

    /// Logs the heads hourly and on rotation. Truncation can't be detected from the files alone.
    fn log_heads(&mut self, shared: &Shared, rotated: bool, now: Instant) {
        let heads = [Some(shared.bookkeeping().audit_head), self.refusals_head];
        let [head, refusals_head] = heads.map(|head| head.filter(|head| head.n > 0).map(display));
        let is_due = self.logged_at.is_none_or(|logged_at| now - logged_at >= LOG_HEADS_EVERY);
        if rotated || is_due && (head.is_some() || refusals_head.is_some()) {
            self.logged_at = Some(now);
            tracing::info!(head, refusals_head, "audit log heads");
        }
    }
}

/// Logs a warning and returns `false` if the active file was modified externally.
fn check_intact(files: &ChainFiles, dir: &Path) -> bool {
    let is_intact = files.is_intact();
    if !is_intact {
        let dir = unpin(&dir.display());
        tracing::warn!(
            "an audit log file in {dir} was replaced, truncated or removed while in use; logging \
             continues, but run `kvs audit verify {dir}` to check for missing lines"
        );
    }
    is_intact
}

/// Archives a log that is ahead of the database and prunes older archives. This happens after a
/// rollback, when the database is about to reuse line numbers.
fn set_aside(dir: &Path, last: u64, now: Timestamp) -> io::Result<()> {
    let aside = dir.with_file_name(format!("{ASIDE}{}", now.rfc3339().replace(':', "")));
    let mut before = Vec::new();
    for entry in fs::read_dir(aside.parent().unwrap_or(dir))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(ASIDE) {
            before.push(entry.path());
        }
    }
    // Archives dated in the future go first, or they would outlive every later one.
    before.sort_by_cached_key(|path| (*path <= aside, path.clone()));
    let surplus = (before.len() + 1).saturating_sub(ASIDE_MAX);
    before.iter().take(surplus).try_for_each(fs::remove_dir_all)?;
    fs::rename(dir, &aside)?;
    let aside = unpin(&aside.display());
    tracing::warn!(
        "the database was rolled back, so the audit log resumes after line {last}; the old files \
         were moved to {aside}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::clock::Fixed;
    use crate::store::audit::RejectedAccess;
    use crate::store::audit::verify::verify;
    use crate::store::engine::memory::Memory;
    use crate::store::tests::{Opened, START, put};

    fn found(dir: &Path, head: Option<AuditHead>) -> (u64, u64) {
        let found = verify(dir, WRITES, head, &mut |_| {}).unwrap();
        assert_eq!(found.fault, None);
        (found.first, found.last.n)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_database_that_was_set_back_starts_new_files_and_archives_the_old_ones() {
        let home = tempfile::tempdir().unwrap();
        let clock = Fixed::new(START, 1);
        let dir = home.path().join("audit");
        let stopped = CancellationToken::new();
        stopped.cancel();
        for writes in [6, 5, 4, 3, 2] {
            let opened = Opened::new(Arc::new(Memory::default()), &clock);
            for _ in 0..writes {
                clock.pass(Duration::from_secs(1));
                opened.store.write(put("a", b"x")).await.unwrap();
                opened.store.clone().keep_audited(dir.clone(), stopped.clone()).await;
            }
            assert_eq!(found(&dir, opened.store.audit_head()), (1, writes));
            let queue = opened.store.shared.bookkeeping().audit;
            assert_eq!(queue.first, writes, "flushed lines are freed");
            opened.close();
        }
        let dirs = fs::read_dir(home.path()).unwrap().map(|entry| entry.unwrap().path());
        let mut before: Vec<_> = dirs.filter(|path| *path != dir).collect();
        before.sort_unstable();
        let before: Vec<_> = before.iter().map(|dir| found(dir, None)).collect();
        assert_eq!(before, [(1, 5), (1, 4), (1, 3)]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn buffered_lines_survive_a_replaced_truncated_or_removed_file() {
        let home = tempfile::tempdir().unwrap();
        let clock = Fixed::new(START, 1);
        let opened = Opened::new(Arc::new(Memory::default()), &clock);
        let store = &opened.store;
        let dir = home.path().join("audit");
        let mut copier = Copier { dir: dir.clone(), ..Copier::default() };
        let file = dir.join("writes-000000000001.ndjson");
        let write = async || store.write(put("a", b"x")).await.map(drop).unwrap();
        for _ in 0..3 {
            write().await;
            copier.copy(&store.shared);
        }
        // Replace the file the way `sed -i` does, both before and after the last line is flushed.
        let replace = |text: &str| {
            fs::write(home.path().join("edited"), text).unwrap();
            fs::rename(home.path().join("edited"), &file).unwrap();
        };
        let three = fs::read_to_string(&file).unwrap();
        replace(&three);
        write().await;
        copier.copy(&store.shared);
        assert_eq!((found(&dir, store.audit_head()), store.uncopied_lines()), ((1, 4), Some(0)));
        replace(&three);
        copier.copy(&store.shared);
        assert_eq!((found(&dir, store.audit_head()), store.uncopied_lines()), ((1, 4), Some(0)));
        fs::write(&file, &three).unwrap();
        copier.copy(&store.shared);
        assert_eq!(found(&dir, store.audit_head()), (1, 4));
        fs::remove_file(&file).unwrap();
        copier.copy(&store.shared);
        assert_eq!(found(&dir, store.audit_head()), (4, 4), "the store only has the last line");
        opened.close();
    }

    #[test]
    fn the_chain_of_rejections_resumes_at_startup_and_after_a_removal() {
        let home = tempfile::tempdir().unwrap();
        let clock = Fixed::new(START, 1);
        let opened = Opened::new(Arc::new(Memory::default()), &clock);
        let last_after = |copier: &mut Copier| {
            copier.copy(&opened.store.shared);
            copier.refusals_head.map(|head| head.n)
        };
        let mut copier = Copier { dir: home.path().join("audit"), ..Copier::default() };
        assert_eq!(last_after(&mut copier), Some(0));
        for n in 1..=2 {
            opened.store.note_rejection(None, RejectedAccess::default);
            assert_eq!(last_after(&mut copier), Some(n));
            let mut after_a_start = Copier { dir: copier.dir.clone(), ..Copier::default() };
            assert_eq!(last_after(&mut after_a_start), Some(n));
            fs::remove_dir_all(&copier.dir).unwrap();
        }
        opened.close();
    }
}
