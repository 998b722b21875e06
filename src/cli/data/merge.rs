//! Asks the node for the three-way merge of a lost write and the current value.

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::value::RawValue;

use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT};
use crate::error::{CliError, Result};
use crate::output::envelope::EnvelopeExt as _;
use kvs_client::api::reports::MergeBody;
use kvs_client::api::{Envelope, SupersededItem};
use kvs_core::model::ContentType;

/// The code of the errors that say why a merge cannot even be tried.
pub(super) const NOT_MERGEABLE: &str = "not_mergeable";

/// Returns the merged document and its type. It merges with `current`, not with the winner, so that
/// later changes survive too.
pub(super) async fn merge(
    client: &Client,
    report: &SupersededItem<'_>,
    current: Option<&Envelope<'_>>,
) -> Result<(Vec<u8>, ContentType)> {
    let current = current.ok_or_else(|| cannot("the key no longer exists"))?;
    // A report can arrive before its winner, and a merge would then leave that out.
    if report.winner.as_ref().is_some_and(|winner| winner.timestamp > current.timestamp) {
        return Err(cannot("the winning write has not reached this node yet"));
    }
    let (ours, theirs) =
        (document(current, "current value")?, document(&report.lost, "lost write")?);
    let base = report.base.as_ref().ok_or_else(|| cannot("the common ancestor is unknown"))?;
    let base = base.as_ref().filter(|base| !base.deleted);
    let base = base.map(|base| document(base, "common ancestor")).transpose()?;
    let body = serde_json::to_vec(&MergeBody { base, ours, theirs }).map_err(CliError::usage)?;
    let request = NodeRequest::for_this_node(Method::POST, "/merge")
        .header(CONTENT_TYPE, ContentType::json().as_str());
    let merged = client.fetch(request.body(body), RESPONSE_TIMEOUT).await?;
    Ok((merged, current.media_type().unwrap_or_else(ContentType::json)))
}

fn document<'a>(version: &'a Envelope<'_>, which: &str) -> Result<&'a RawValue> {
    if version.deleted {
        return Err(cannot(&format!("the {which} is a delete")));
    }
    let bytes = version.bytes().ok_or_else(|| cannot(&format!("the {which} is not stored")))?;
    serde_json::from_slice(bytes).map_err(|_| cannot(&format!("the {which} is not JSON")))
}

fn cannot(why: &str) -> CliError {
    CliError::Failed { code: NOT_MERGEABLE, message: format!("cannot merge, because {why}") }
}
