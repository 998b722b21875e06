//! Asks whether the sites' writes have all arrived, and waits for that.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::api::log::Completeness;
use crate::error::Result;
use crate::nodes::Nodes;
use crate::request::Request;
use crate::retry::PAUSE;
use crate::transport::{prefix_path, query_value};
use kvs_core::model::{Prefix, Timestamp};

/// How long the node holds one request. A frozen node is only noticed after this time.
const STEP: Duration = Duration::from_secs(10);

pub(crate) async fn complete(
    nodes: &Arc<Nodes>,
    prefix: &Prefix,
    until: Option<Timestamp>,
    wait: Duration,
) -> Result<Completeness> {
    let (began, route) = (Instant::now(), prefix_path("complete", prefix));
    let query = until.map(|until| format!("?until={}", query_value(&until.rfc3339())));
    // This answer fixes what "now" means for the rest of the wait.
    let mut answer =
        ask(nodes, &(route.clone() + &query.unwrap_or_default()), Duration::ZERO).await?;
    let path = format!("{route}?until={}", query_value(&answer.until));
    loop {
        let step = STEP.min(wait.saturating_sub(began.elapsed()));
        if answer.complete || step.as_millis() == 0 {
            return Ok(answer);
        }
        match ask(nodes, &format!("{path}&wait={}ms", step.as_millis()), step).await {
            Ok(next) => answer = next,
            Err(error) if nodes.is_transient(&error) && began.elapsed() < wait => {
                sleep(5 * PAUSE).await;
            }
            Err(error) => return Err(error),
        }
    }
}

async fn ask(nodes: &Arc<Nodes>, path: &str, wait: Duration) -> Result<Completeness> {
    nodes.send_at_once(Request::get(path).timeout(nodes.timeout.saturating_add(wait))).await?.body
}
