//! A follower's record of an apply that has not succeeded. A reload can kill the follower or reboot
//! its machine, so the record is kept on disk, and retries back off even across restarts.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use kvs_client::api::rollout::AppliedManifest;
use kvs_core::model::Timestamp;

/// The pause before a version that has failed is tried again. It doubles each time.
pub(super) const RETRY_MIN: Duration = Duration::from_secs(5);
pub(super) const RETRY_MAX: Duration = Duration::from_secs(600);

/// It is saved before the commands run, and deleted once they have succeeded. A follower that
/// cannot read it merely retries at once.
#[derive(Serialize, Deserialize)]
pub(super) struct Attempt {
    /// One for each layer.
    pub manifests: Vec<AppliedManifest>,
    /// A hash of the follower's settings. With other settings, it retries at once.
    pub settings: String,
    /// How many processes have tried this apply.
    pub starts: u32,
    pub began_at: Timestamp,
    /// What to report if no later attempt does better.
    pub error: String,
}

impl Attempt {
    /// How long a new process has to wait before it tries again. `None` after the first restart,
    /// which is usually a power cut, or an operator who has fixed the cause.
    pub(super) fn retry_delay(&self, now: Timestamp) -> Option<Duration> {
        let factor = 2_u32.saturating_pow(self.starts.checked_sub(2)?);
        // A clock that was set back must not prolong the pause.
        Some(RETRY_MAX.min(RETRY_MIN * factor).saturating_sub(now.distance(self.began_at)))
    }
}
