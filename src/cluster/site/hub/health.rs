//! Determines a site's health. The list of sites, rollouts, the page and the metrics all follow
//! from [`SiteView::problems`].

use super::{SiteState, SiteView};
use kvs_core::model::{Key, Timestamp, quoted};
use kvs_core::proto::site::SiteFault;

/// How well a site is. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Something does not work.
    Failing,
    /// It works, but needs attention.
    Warning,
    /// No problem is known, but it is not connected or cannot tell.
    Unknown,
    /// It is connected, and neither it nor its hub has found a problem.
    Good,
}

impl Health {
    /// Its name in responses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Failing => "failing",
            Self::Warning => "warning",
            Self::Unknown => "unknown",
            Self::Good => "good",
        }
    }
}

impl SiteView {
    /// The worst of its problems, if it has any.
    pub fn health(&self) -> Health {
        let is_known = self.state == SiteState::Connected && self.faults.is_some();
        let otherwise = if is_known { Health::Good } else { Health::Unknown };
        self.problems().first().map_or(otherwise, |(health, _)| *health)
    }

    /// Whether it has lost a disk, and nobody has accepted the loss yet.
    pub fn may_have_lost(&self) -> bool {
        self.faults.iter().flatten().any(|it| *it == SiteFault::DataLost)
    }

    /// All that an operator should fix, worst first. Each names its cure.
    pub fn problems(&self) -> Vec<(Health, String)> {
        let name = &self.record.name;
        let faults = self.faults.iter().flatten();
        // A bad disk is the likely cause of whatever else is wrong.
        let (of_disk, others): (Vec<_>, _) = faults.partition(|it| it.is_of_disk());
        let describe = |fault| describe_fault(name, fault, self.complete_until);
        let failures = of_disk.into_iter().map(describe).chain(self.error.clone());
        let failures = failures.chain(others.into_iter().map(describe));
        let warnings = [
            self.is_nearing_cap.then(|| {
                "it will stop sending after about 500 starts, because a member is missing; start \
                 that member, or retire it (see `kvs leave --help`)"
                    .to_owned()
            }),
            self.usage.is_near(self.record.quota_bytes).then(|| {
                let doubled = self.record.quota_bytes.div_ceil(1 << 19).max(1);
                format!(
                    "it uses over 80% of its quota; raise that with `kvs site set {name} --quota \
                     {doubled}MiB`, or delete some of its values"
                )
            }),
            (self.lost_writes > 0)
                .then(|| "it has lost writes; resolve them with `kvs superseded`".to_owned()),
        ];
        let edits = self.edit_reports.iter().map(|report| {
            format!(
                "a follower's file was edited there; `kvs get {}` names it, and `kvs apply \
                 --restore` puts it back",
                shell_argument(report)
            )
        });
        let rollbacks = self.warning_reports.iter().map(|report| {
            format!(
                "a follower there could not roll back a bad change; `kvs get {}` says why, and what \
                 to do",
                shell_argument(report)
            )
        });
        let warnings = warnings.into_iter().flatten().chain(rollbacks).chain(edits);
        let warnings = warnings.map(|text| (Health::Warning, text));
        failures.map(|text| (Health::Failing, text)).chain(warnings).collect()
    }
}

/// Says what is wrong with the site of this `name`, and what to do about it.
pub fn describe_fault(name: &str, fault: &SiteFault, complete_until: Option<Timestamp>) -> String {
    let report = fault.report().map_or_default(shell_argument);
    match fault {
        SiteFault::DiskFailing => {
            "its disk is failing or not responding; check the device and the site's log".to_owned()
        }
        SiteFault::DiskFull => {
            "its disk is full, so it takes no new values; free up space there".to_owned()
        }
        SiteFault::DataLost => format!(
            "its disk was damaged or replaced, and writes {} may be lost; check its latest ones and \
             its disk, then run `kvs site set {name} --accept-loss`",
            complete_until
                .map_or("that it had not sent".to_owned(), |at| format!("after {}", at.rfc3339()))
        ),
        SiteFault::FollowerStopped(prefix, _) => format!(
            "its follower of {} is not running; start it there or, if it is no longer needed, run \
             `kvs del {report}`",
            quoted(&format!("{prefix}/"))
        ),
        SiteFault::FollowerFailed(prefix, _) => format!(
            "its follower of {} has failed; `kvs get {report}` says why, and another `kvs apply` \
             makes it try again",
            quoted(&format!("{prefix}/"))
        ),
    }
}

/// Makes a command's last argument of a key that the site has chosen.
fn shell_argument(key: &Key) -> String {
    let end_of_options = if key.as_str().starts_with('-') { "-- " } else { "" };
    format!("{end_of_options}{}", quoted(key.as_str()))
}
