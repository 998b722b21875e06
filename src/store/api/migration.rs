//! Converts the rows of the format `db-8`, while the node serves.
//!
//! Each step is one commit that writes a few new rows and deletes their old ones. So the migration
//! needs no second copy of the data, and goes on after a crash where it stopped.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Maintenance;
use crate::batch::WriteBatch;
use crate::engine::{Family, StorageError, or_damage};
use crate::format::db8::{REPORT_LOG, read_report, report_rows};
use crate::format::let_go::FAMILY;
use crate::format::reports::place_of;
use crate::format::{Log, LostWrite, log, meta};
use crate::types::{Base, Causal, WriteError};

/// How much one step may ask of the writer.
const STEP_REPORTS_MAX: usize = 256;
const STEP_BYTES_MAX: usize = 1 << 20;
const RETRY_EVERY: Duration = Duration::from_secs(10);

impl Maintenance {
    /// Migrates the data as soon as the disk takes writes, and then waits for `stop`.
    pub async fn run_migration(self, stop: CancellationToken) {
        let work = async {
            let mut has_warned = false;
            while let Err(error) = self.migrate().await {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "the migration of the lost-write reports is paused");
                }
                tokio::time::sleep(RETRY_EVERY).await;
            }
        };
        stop.run_until_cancelled(work).await;
        stop.cancelled().await;
    }

    /// Returns once no old row is left. Several calls may run at once.
    pub(crate) async fn migrate(&self) -> Result<(), WriteError> {
        let old = |store: &super::Store| meta::get::<Log>(&*store.shared.engine, REPORT_LOG);
        while self.store.read(old).await?.is_some() {
            let step = self.store.run(None, |batch| {
                // The reports that it has moved so far must not be stored without the new extent.
                move_reports(batch).unwrap_or_else(|error| batch.overlay.fail(error));
                Ok(())
            });
            step.await?;
        }
        Ok(())
    }
}

/// Moves the next few reports out of the old log.
fn move_reports(batch: &mut WriteBatch<'_>) -> Result<(), StorageError> {
    let Some(mut old) = batch.overlay.meta::<Log>(REPORT_LOG)? else { return Ok(()) };
    let (engine, bytes_max) = (batch.shared.engine.as_ref(), batch.overlay.bytes + STEP_BYTES_MAX);
    let mut numbers = Vec::new();
    log::read(engine, FAMILY, old.first, |number, _| {
        numbers.push(number);
        Ok(numbers.len() < STEP_REPORTS_MAX)
    })?;
    // The old log shows its evictions by the numbers that it lacks.
    let mut has_gap = false;
    for &number in &numbers {
        has_gap |= number != old.first;
        match or_damage(read_report(engine, number))? {
            Ok(None) => {}
            Ok(Some((report, base))) => move_report(batch, number, report, base)?,
            Err(error) => {
                tracing::error!(%error, number, "dropping a damaged report");
                has_gap = true;
            }
        }
        for at in report_rows(number) {
            if let Some(raw) = batch.overlay.get(FAMILY, &at)? {
                batch.overlay.bytes += raw.len();
                old.detach(&mut batch.overlay, FAMILY, &at, raw.len() as u64);
            }
        }
        old.first = number + 1;
        if batch.overlay.bytes > bytes_max {
            break;
        }
    }
    if numbers.is_empty() {
        has_gap |= old.first < old.next;
        batch.overlay.delete(Family::Meta, REPORT_LOG.as_bytes());
    } else {
        batch.overlay.put_meta(REPORT_LOG, &old);
    }
    // Nothing else has the last number once the old log is gone.
    let counts = &mut batch.pending.cached_meta.reports;
    counts.has_evicted |= has_gap;
    batch.overlay.put_meta(meta::REPORTS, counts);
    Ok(())
}

fn move_report(
    batch: &mut WriteBatch<'_>,
    number: u64,
    report: LostWrite,
    base: Base,
) -> Result<(), StorageError> {
    let (shared, uuid) = (batch.shared, report.lost.header.version.uuid);
    // A site has one folder for each id that it has had.
    let former = shared.former_ids.iter().filter(|_| shared.is_site()).copied().map(Some);
    for site in former.chain([shared.settings.site]) {
        // A tombstone there says that the report has been dismissed.
        if batch.current(&place_of(site, number, &report.key, uuid))?.is_some() {
            return Ok(());
        }
    }
    if shared.is_site() || report.causal == Causal::LetGo {
        batch.add_local_report(report, base);
    } else {
        batch.put_report(number, report, base);
    }
    Ok(())
}
