//! Lists and follows the reports of lost writes.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::sleep;

use crate::api::{Envelope, SupersededBody, SupersededItem};
use crate::error::Result;
use crate::nodes::Nodes;
use crate::request::Request;
use crate::time::system_time;
use crate::transport::{key_path, prefix_path, query_value};
use crate::value::{Value, Version, expiry_of};
use kvs_core::model::{Key, Prefix, Timestamp};

const POLL_PAUSE: Duration = Duration::from_secs(1);

/// One state of a key in a conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Side {
    /// The key had this value, which may be JSON's `null`.
    Value(Value),
    /// The key did not exist, or was deleted.
    Absent,
    /// The report does not have this state.
    Unknown,
}

impl Side {
    fn of(envelope: Option<Envelope<'_>>) -> Self {
        let live = envelope.filter(|it| !it.deleted);
        live.map_or(Self::Absent, |it| Value::of(it).map_or(Self::Unknown, Self::Value))
    }
}

impl From<Value> for Side {
    fn from(value: Value) -> Self {
        Self::Value(value)
    }
}

/// The report of a write that lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The key of both writes.
    pub key: Key,
    /// The version of the lost write.
    pub version: Version,
    /// The last state that both sides had.
    pub base: Side,
    /// The write that lost.
    pub lost: Side,
    /// The write that replaced it.
    pub winner: Side,
    /// `concurrent`, `unknown` or `let_go`.
    pub causal: String,
    /// When the report was made.
    pub at: SystemTime,
    /// The site that made the report.
    pub site: Option<String>,
    /// The member that made the report.
    pub member: Option<String>,
    /// The node that accepted the lost write, if its name is known.
    pub lost_by: Option<String>,
    /// The node that accepted the winning write, if its name is known.
    pub won_by: Option<String>,
    /// Whether the report may be forged. If so, do not store its values.
    pub unverified: bool,
    pub(crate) lost_ttl: Option<Duration>,
}

impl Report {
    fn of(item: SupersededItem<'_>) -> Self {
        let ttl = expiry_of(&item.lost).map(|end| end.since(item.lost.timestamp));
        Self {
            key: item.key,
            version: Version::of(&item.lost),
            lost_ttl: ttl.map(|ttl| ttl.max(Duration::from_millis(1))),
            base: item.base.map_or(Side::Unknown, Side::of),
            lost: Side::of(Some(item.lost)),
            winner: Side::of(item.winner),
            causal: item.causal.into_owned(),
            at: system_time(Timestamp::from_rfc3339(&item.at).unwrap_or(Timestamp::ZERO)),
            site: item.site,
            member: item.member,
            lost_by: item.lost_by,
            won_by: item.won_by,
            unverified: item.unverified,
        }
    }

    pub(crate) fn path(&self, route: &str) -> String {
        let site = self.site.as_ref().map(|site| format!("&site={}", query_value(site)));
        let path = key_path(route, &self.key);
        format!("{path}?uuid={}{}", self.version.uuid, site.unwrap_or_default())
    }
}

/// The options of [`Client::reports`](crate::Client::reports) and
/// [`Client::resolve`](crate::Client::resolve).
#[derive(Clone, Copy, Debug, Default)]
pub struct ReportOptions {
    /// Goes on with new reports, and waits through outages.
    pub follow: bool,
}

/// The reports under a prefix. A report can come again after a restart or a failover.
pub struct Reports {
    nodes: Arc<Nodes>,
    prefix: Prefix,
    options: ReportOptions,
    since: String,
    page: VecDeque<Report>,
    has_warned: bool,
}

impl Reports {
    pub(crate) fn new(nodes: Arc<Nodes>, prefix: Prefix, options: ReportOptions) -> Self {
        let (since, page) = Default::default();
        Self { nodes, prefix, options, since, page, has_warned: false }
    }

    /// Returns the next report, or `None` at the end. Dropping the future loses no report.
    ///
    /// # Errors
    /// The [common errors](crate::Client#common-errors). With `follow`, only permanent ones once a
    /// node has answered.
    pub async fn next(&mut self) -> Result<Option<Report>> {
        while self.page.is_empty() {
            let is_patient = self.options.follow && !self.since.is_empty();
            match self.poll().await {
                Err(error) if !(is_patient && self.nodes.is_transient(&error)) => {
                    return Err(error);
                }
                _ if self.page.is_empty() && self.options.follow => sleep(POLL_PAUSE).await,
                _ => break,
            }
        }
        Ok(self.page.pop_front())
    }

    async fn poll(&mut self) -> Result<()> {
        let path = prefix_path("superseded", &self.prefix) + "?exact=true" + &self.since;
        let page: SupersededBody<'_> = self.nodes.send(Request::get(&path)).await?.body?;
        if page.truncated && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "kvs has more lost writes than it can list, so some reports are missing"
            );
        }
        self.since = format!("&since={}", query_value(&page.next));
        self.page.extend(page.items.into_iter().map(Report::of));
        Ok(())
    }
}

impl fmt::Debug for Reports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reports").field(&self.prefix).finish()
    }
}
