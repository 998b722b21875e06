//! Tells when a site should give up on moving a backlog in one unit.
//!
//! A van's contacts, or its uptime, may always be too short for that, and a quota may never have room
//! for all of it at once. The count is on disk, so that
//! restarts cannot keep it from ever delivering.

use std::time::Duration;

use super::SiteSide;
use crate::engine::Family;
use crate::format::meta;
use crate::types::WriteError;

/// A site gives up when it has failed this often, and for this long. A link that drops every few
/// seconds has the time to complete a unit, because what has arrived is kept.
const ATTEMPTS_MAX: u32 = 3;
const PATIENCE: Duration = Duration::from_secs(3600);

/// What a site tries to do with a backlog.
#[derive(Clone, Copy, Debug)]
pub enum Attempt {
    /// Get it to the hub.
    Upload,
    /// Find room for it there.
    Fit,
    /// Get it from the hub.
    Download,
}

impl Attempt {
    fn meta_name(self) -> &'static str {
        match self {
            Self::Fit => meta::FIT_ATTEMPTS,
            Self::Upload => meta::UPLOAD_ATTEMPTS,
            Self::Download => meta::DOWNLOAD_ATTEMPTS,
        }
    }
}

impl SiteSide<'_> {
    /// Counts an attempt to move a backlog in one unit. Returns whether to move it in pieces instead.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn begin_attempt(self, attempt: Attempt) -> Result<bool, WriteError> {
        let job = self.store.run(None, move |batch| {
            let name = attempt.meta_name();
            let (failed, since) = batch.overlay.meta(name)?.unwrap_or((0_u32, batch.now));
            batch.overlay.put_meta(name, &(failed.saturating_add(1), since));
            Ok(failed >= ATTEMPTS_MAX && batch.now.distance(since) >= PATIENCE)
        });
        job.await
    }

    /// Notes that the backlog has got through.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn end_attempts(self, attempt: Attempt) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            let name = attempt.meta_name().as_bytes();
            if batch.overlay.get(Family::Meta, name)?.is_some() {
                batch.overlay.delete(Family::Meta, name);
            }
            Ok(())
        });
        job.await
    }
}
