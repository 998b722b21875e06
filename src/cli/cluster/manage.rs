//! Commands that manage a running node: `sync`, `mode` and `leave`.

use std::time::Duration;

use reqwest::Method;
use serde_json::json;

use super::quorum;
use crate::client::{Client, LONG_TIMEOUT, NodeRequest, RESPONSE_TIMEOUT};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::or_dash;
use crate::output::{Grid, Output, format_size, short_id};
use crate::words::{api_name, count, format_duration};
use kvs_client::api::request::LeaveBody;
use kvs_client::api::{self, Cluster, MemberBody, Sessions};
use kvs_core::model::member::SyncResult;

pub(crate) async fn sync(client: &Client, out: &mut Output<'_>) -> Result {
    let request = NodeRequest::for_this_node(Method::POST, "/cluster/sync");
    let body = client.fetch(request, LONG_TIMEOUT).await?;
    let Sessions { peers } = client.parse(&body)?;
    if out.is_json() {
        out.json(&body)?;
    }
    if peers.is_empty() {
        return check_is_only_member(client, out).await;
    }
    if !out.is_json() {
        // The sync has already happened, so fall back to IDs if the names cannot be fetched.
        let cluster = client.get("/cluster").await.and_then(|body| client.parse::<Cluster>(&body));
        let (members, site) = cluster.map_or_default(|it| (it.members, it.site));
        let hub = site.map(|site| or_dash(site.hub));
        let wide = out.is_wide();
        let numbers = &["ROUNDS", "SENT", "RECEIVED", "RECORDS SENT", "RECORDS RECEIVED", "TIME"];
        let mut grid = Grid::new(&[&["PEER", "ID"][..], numbers, &["RESULT"]].concat())
            .show_columns_if(wide, &["ID", "ROUNDS", "SENT", "RECEIVED"])
            .right_align(numbers)
            .never_truncate(&["RESULT"]);
        let rows: Vec<_> =
            peers.iter().map(|peer| session_row(peer, &members, hub.clone(), wide)).collect();
        out.table(&mut grid, &rows)?;
    }
    match peers.iter().filter(|peer| peer.error.is_some()).count() {
        0 => Ok(()),
        failed => Err(CliError::Failed {
            code: "sessions_failed",
            message: format!("{failed} of {} sessions failed; see the RESULT column", peers.len()),
        }),
    }
}

/// A sync without a single peer leaves the node's writes where they are, so a script must not take it
/// for a success.
async fn check_is_only_member(client: &Client, out: &Output<'_>) -> Result {
    let cluster: Cluster = client.parse(&client.get_from_this_node("/cluster").await?)?;
    let own = &cluster.node.member.name;
    let others = cluster.members.iter().filter(|member| member.name != *own);
    let others: Vec<_> =
        others.map(|it| format!("{} is {}", it.name, super::status::state_name(it))).collect();
    if others.is_empty() {
        if !out.is_json() {
            notice("there are no other members to sync with");
        }
        return Ok(());
    }
    Err(CliError::Failed {
        code: "sessions_failed",
        message: format!(
            "{own} reached none of the other members ({}), so its latest writes may be on no other \
             node; start or reconnect a member, and try again",
            others.join(", ")
        ),
    })
}

fn session_row(
    session: &SyncResult,
    members: &[MemberBody],
    hub: Option<String>,
    wide: bool,
) -> Vec<String> {
    let id = session.id.to_string();
    let name = match members.iter().find(|member| member.id == session.id.uuid()) {
        Some(member) => member.name.clone(),
        None => hub.unwrap_or_else(|| format!("..{}", short_id(&id))),
    };
    let records =
        |n: u64, bytes| if wide { n.to_string() } else { format!("{n} ({})", format_size(bytes)) };
    vec![
        name,
        id,
        session.rounds.to_string(),
        format_size(session.bytes_sent),
        format_size(session.bytes_received),
        records(session.records_sent, session.bytes_sent),
        records(session.records_received, session.bytes_received),
        format_duration(Duration::from_millis(session.duration_ms)),
        session.error.clone().unwrap_or_else(|| "done".to_owned()),
    ]
}

pub(crate) async fn mode(client: &Client, new: Option<&str>, out: &mut Output<'_>) -> Result {
    let request = match new {
        None => NodeRequest::for_this_node(Method::GET, "/cluster/mode"),
        // `read-only` is accepted as an alias.
        Some(mode) => NodeRequest::for_this_node(Method::PUT, "/cluster/mode")
            .body(json!({ "mode": mode.replace('-', "_") }).to_string()),
    };
    let body = client.fetch(request, RESPONSE_TIMEOUT).await?;
    let api::Mode { mode } = client.parse(&body)?;
    out.json_or_text(&body, &api_name(mode))
}

pub(crate) async fn leave(
    client: &Client,
    name: &str,
    force: bool,
    out: &mut Output<'_>,
) -> Result {
    // Afterwards the node no longer answers.
    let is_site = is_site(client).await;
    let warning = if is_site { None } else { quorum::retirement_warning(client, name).await };
    let options = json!(LeaveBody { name: name.to_owned(), force }).to_string();
    let request = NodeRequest::for_this_node(Method::POST, "/cluster/leave").body(options);
    let body = client.fetch(request, RESPONSE_TIMEOUT).await?;
    let api::Left { superseded } = client.parse(&body)?;
    let left = match (is_site, force) {
        (false, _) => "left the cluster; it rejoins if it is started again".to_owned(),
        (true, true) => "has stopped; any unsent writes remain in its data directory".to_owned(),
        (true, false) => format!(
            "has delivered all its writes and stopped; to replace its computer, run `kvs site \
             rekey {name}` on a member"
        ),
    };
    out.json_or_text(&body, &format!("{name} {left}"))?;
    if let Some(warning) = &warning {
        notice(warning);
    }
    if superseded > 0 {
        let reports = count(superseded, "lost-write report");
        out.text_only(&format!("{reports} that no other node has stayed in its data directory"))?;
    }
    Ok(())
}

async fn is_site(client: &Client) -> bool {
    let body = client.get_from_this_node("/health/readable").await;
    let health = body.and_then(|body| client.parse::<api::Health>(&body));
    health.is_ok_and(|it| it.replication.is_some_and(|it| it.site))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::status::tests::{id, report};
    use crate::output::Format;
    use crate::tests::canned::{Canned, response, run};

    #[test]
    fn sync_shows_each_session_and_fails_when_one_did() {
        let body = json!({"peers": [
            {"id": id(2), "rounds": 3, "bytes_sent": 2048, "bytes_received": 10, "records_sent": 4,
             "records_received": 5, "duration_ms": 1200},
            {"id": "01a20695-77a2-7363-9f57-468ec2e1b55d", "error": "unreachable", "rounds": 0,
             "bytes_sent": 0, "bytes_received": 0, "records_sent": 0, "records_received": 0,
             "duration_ms": 0},
        ]})
        .to_string();
        let node = Canned::new(move |request| match request.line.as_str() {
            "GET /cluster" => response("200 OK", "", &report().to_string()),
            _ => response("200 OK", "", &body),
        });
        let (text, ended) = run(Format::Text, async |out| sync(&node.client(), out).await);
        let error = ended.expect_err("one failed");
        assert_eq!(error.to_string(), "1 of 2 sessions failed; see the RESULT column");
        assert_eq!(error.exit_code(), 1);
        let rows: Vec<Vec<_>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        let numbers = ["4", "(2.0", "KiB)", "5", "(10", "B)", "1.20", "s"];
        assert_eq!((rows[1][0], &rows[1][1..9], rows[1][9]), ("n2", &numbers[..], "done"));
        assert_eq!((rows[2][0], rows[2].last()), ("..c2e1b55d", Some(&"unreachable")));
        assert_eq!(node.requests()[0].line, "POST /cluster/sync");
    }
}
