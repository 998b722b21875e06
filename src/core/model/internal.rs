//! The keys under `.kvs/`, in which the nodes keep their own replicated records.
//!
//! | Key | Value | Written by |
//! |---|---|---|
//! | `sites/NAME` | A site's [`SiteRecord`](super::SiteRecord), in JSON | The member that an operator asks |
//! | `editions/NAME/NUMBER.MEMBER` | That record, as this member last wrote it | That member |
//! | `undone/NAME` | A record that has lost to a concurrent change, until the next change | The member on which it lost |
//! | `removed/NUMBER` | The name of a site that was removed | The member that an operator asks |
//! | `retired/KEY` | `NAME/NUMBER` of the site that had this public key | The member that an operator asks |
//! | `started/KEY/TIME` | Whether the data directory that has used this public key since then follows a lost one | The site's hub |
//! | `status/NUMBER/MEMBER` | What this member knows about a site, in JSON | That member |
//! | `closed/NUMBER` | Empty, while a site waits to be admitted after a restore | The restore |
//! | `restored` | The time at which the cluster was started from a backup | The restore |
//! | `lost/NUMBER/…` | A site's lost-write reports, and its followers' statuses | That site |
//! | `reports/…` | A member's lost-write report | That member |
//! | `cursors/HASH.…` | How far one writer's log has been acknowledged | One process of a member |
//!
//! No client can read or write these. A site gets only its own folder under `lost`. The names travel
//! between releases, so they never change.

#![expect(missing_docs, reason = "the table describes each of them")]

/// The folder that has all the others.
pub const ROOT: &str = ".kvs";
pub const SITES: &str = ".kvs/sites";
pub const EDITIONS: &str = ".kvs/editions";
pub const UNDONE: &str = ".kvs/undone";
pub const REMOVED: &str = ".kvs/removed";
pub const RETIRED: &str = ".kvs/retired";
pub const STARTED: &str = ".kvs/started";
pub const STATUS: &str = ".kvs/status";
pub const CLOSED: &str = ".kvs/closed";
pub const RESTORED: &str = ".kvs/restored";
pub const SITE_REPORTS: &str = ".kvs/lost";
pub const MEMBER_REPORTS: &str = ".kvs/reports";
pub const CURSORS: &str = ".kvs/cursors";
