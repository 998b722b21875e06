//! Commands that inspect a running node: `status` and `members`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::value::RawValue;

use super::{quorum, site};
use crate::client::Client;
use crate::error::Result;
use crate::notice;
use crate::output::envelope::{or_dash, short_time};
use crate::output::{Grid, Output, format_size, printable};
use crate::words::{api_name, count, format_duration};
use kvs_client::api::{self, Cluster, MemberBody};
use kvs_core::model::member::{
    CertificateLife, RENEW_BEFORE, REPLACE_CA_ADVICE, REPLACE_CA_BEFORE, SeedAnswer,
};
use kvs_core::model::{MemberState, Timestamp};

/// Enough digits to tell two fingerprints apart.
const FINGERPRINT_CHARS_MAX: usize = 12;
/// Member states with their API names, healthiest first.
const STATES: [(MemberState, &str); 4] = [
    (MemberState::Alive, "alive"),
    (MemberState::Suspect, "suspect"),
    (MemberState::Down, "down"),
    (MemberState::Stopped, "stopped"),
];

pub(super) fn state_name(member: &MemberBody) -> &'static str {
    STATES.iter().find(|(state, _)| *state == member.state).map_or("", |(_, name)| name)
}

/// Returns the time on the node's clock, which may differ from this machine's.
fn node_time(cluster: &Cluster) -> Option<Timestamp> {
    let local = cluster.members.iter().find(|member| member.id == cluster.node.member.id)?;
    Timestamp::from_rfc3339(local.fingerprint_at.as_ref()?)
}

/// Returns the age of a member's fingerprint if it is stale. A connected member reports every
/// change, so its fingerprint is current however rare its heartbeats are.
fn stale_for(cluster: &Cluster, member: &MemberBody) -> Option<Duration> {
    let age = node_time(cluster)?.since(Timestamp::from_rfc3339(member.fingerprint_at.as_ref()?)?);
    if member.connected { None } else { Some(age) }
}

pub(crate) async fn health(client: &Client, state: &str, out: &mut Output<'_>) -> Result {
    out.json_or_text(client.get_from_this_node(&format!("/health/{state}")).await?, state)
}

/// Prints the state of the node and its cluster. Succeeds even if the cluster has not converged.
pub(crate) async fn status(client: &Client, out: &mut Output<'_>) -> Result {
    let body = client.get("/cluster").await?;
    let cluster: Cluster = client.parse(&body)?;
    if out.is_json() {
        return out.json(&body);
    }
    status_lines(&cluster).iter().try_for_each(|(label, text)| {
        let mut line = format!("{label:<16} {}", printable(text));
        for word in text.split([' ', ',', ';', ')']) {
            if let Some(relative) = out.relative_time(word) {
                line = line.replace(&format!("at {word}"), word).replace(word, &relative);
            }
        }
        let problems = ["down", "not ready", "no sync with", "copied voter", "backup"];
        out.red_if(problems.contains(label), &line)
    })?;
    if cluster.site.is_some() {
        return Ok(());
    }
    if cluster.cluster_id.is_some()
        && let Some(text) = site::summary(client).await
    {
        out.line(&format!("{:<16} {text}", "sites"))?;
    }
    let (text, has_failed) = quorum::summary(client).await;
    out.red_if(has_failed, &format!("{:<16} {}", "quorum", printable(&text)))
}

fn status_lines(cluster: &Cluster) -> Vec<(&'static str, String)> {
    let node = &cluster.node;
    let mut counts = Vec::new();
    let mut converged = describe_convergence(cluster);
    for (state, name) in STATES {
        let members = cluster.members.iter().filter(|member| member.state == state);
        let names: Vec<_> = members.map(|member| member.name.as_str()).collect();
        if !names.is_empty() {
            counts.push(format!("{} {name}", names.len()));
            // Convergence only covers alive members, so list the rest next to it.
            if state != MemberState::Alive {
                converged = format!("{converged}; {name}: {}", names.join(", "));
            }
        }
    }
    let mut lines = vec![
        ("node", format!("{}  {}", node.member.name, node.member.id)),
        ("cluster", cluster.cluster_id.map_or("none".to_owned(), String::from)),
        ("members", format!("{}: {}", cluster.members.len(), counts.join(", "))),
        ("keys", cluster.keys.to_string()),
        ("tombstones", cluster.tombstones.to_string()),
        ("fingerprint", short_fingerprint(&cluster.fingerprint)),
        ("converged", converged),
    ];
    if let Some(site) = &cluster.site {
        // A site knows no members, and its fingerprint matches no other node's.
        lines.retain(|(label, _)| !["members", "fingerprint", "converged"].contains(label));
        lines.extend(site_lines(cluster, site));
    } else if cluster.cluster_id.is_some() {
        let writes = cluster.unreplicated.map_or("unknown".to_owned(), |n| n.to_string());
        lines.push(("unreplicated", writes));
    }
    let reports = cluster.members.iter().filter_map(|member| member.lost_writes);
    if let reports @ 1.. = reports.map(u64::from).sum::<u64>() {
        lines.push(("lost writes", format!("{reports} (`kvs superseded`)")));
    }
    for member in cluster.peers().filter(|member| !member.state.is_up()) {
        let mut text = format!("{} since {}", member.name, short_time(&member.since, false));
        if let Some(writes @ 1..) = member.unseen {
            text = format!("{text}; has not seen {} from this node", count(writes, "write"));
        }
        lines.push((state_name(member), text));
    }
    // The warnings say more about the initial sync and the clock.
    if !node.syncing && node.clock_error.is_none() {
        lines.push(("not ready", node.unready.clone().unwrap_or_default()));
    }
    lines.push(("mode", api_name(node.mode)));
    let mut storage = Vec::new();
    storage.extend(node.storage.used_bytes.map(|bytes| format_size(bytes) + " used"));
    storage.extend(node.storage.free_bytes.map(|bytes| format_size(bytes) + " free"));
    if !node.storage.writable {
        storage.push("not accepting writes".to_owned());
    }
    lines.push(("storage", storage.join(", ")));
    lines.extend(warnings(cluster));
    lines.retain(|(_, text)| !text.is_empty());
    lines
}

fn site_lines(cluster: &Cluster, site: &api::OwnSite) -> Vec<(&'static str, String)> {
    let list = |prefixes: &[String]| {
        let names = prefixes.iter().map(|it| if it.is_empty() { "(everything)" } else { it });
        names.collect::<Vec<_>>().join(", ")
    };
    let name = or_dash(site.hub.as_ref());
    let address = or_dash(site.address.as_ref());
    let hub = match &site.last_contact_at {
        _ if site.connected => format!("connected to {name} at {address}"),
        Some(at) => format!("not connected; last contact at {}", short_time(at, false)),
        None => "not connected".to_owned(),
    };
    let converged = match cluster.converged {
        Some(true) => "yes, this site is up to date with its hub",
        _ if site.connected => "no, this site is catching up with its hub",
        _ => "unknown, this site is not connected",
    };
    vec![
        ("site reads", list(&site.read)),
        ("site writes", list(&site.write)),
        ("hub", hub),
        ("last error", site.error.clone().unwrap_or_default()),
        ("converged", converged.to_owned()),
        ("unsent", or_dash(cluster.unreplicated)),
    ]
}

fn short_fingerprint(fingerprint: &str) -> String {
    fingerprint.chars().take(FINGERPRINT_CHARS_MAX).collect()
}

fn describe_convergence(cluster: &Cluster) -> String {
    let alive = cluster.peers().filter(|member| member.state == MemberState::Alive);
    let compared: Vec<_> = alive.collect();
    let (verdict, separator) = match cluster.converged {
        Some(true) if compared.is_empty() => {
            // Members that did not shut down may be accepting writes on the other side of a cut.
            let is_cut_off = cluster.peers().any(|member| member.state != MemberState::Stopped);
            let verdict = if is_cut_off { "unknown," } else { "yes, but" };
            return format!("{verdict} no other member is alive");
        }
        Some(true) => return "yes, all alive members report the same fingerprint".into(),
        Some(false) => ("no", ": "),
        None => ("unknown", ", "),
    };
    let reasons = compared
        .into_iter()
        .filter_map(|member| why_not_converged(cluster, member))
        .collect::<Vec<_>>()
        .join(", ");
    if reasons.is_empty() { verdict.to_owned() } else { format!("{verdict}{separator}{reasons}") }
}

fn why_not_converged(cluster: &Cluster, member: &MemberBody) -> Option<String> {
    let name = printable(&member.name);
    match (&member.fingerprint, cluster.converged) {
        (None, _) => Some(format!("{name} has not reported yet")),
        (Some(_), None) => stale_for(cluster, member)
            .map(|age| format!("{name} reported {} ago", format_duration(age))),
        (Some(theirs), _) if *theirs == cluster.fingerprint => None,
        (Some(_), _) => Some(name + " differs"),
    }
}

/// Returns a status line for each condition that may need an operator's attention.
pub(super) fn warnings(cluster: &Cluster) -> Vec<(&'static str, String)> {
    let node = &cluster.node;
    let mut lines = Vec::new();
    if node.syncing {
        let reason = if node.waits_for.is_empty() { "no data yet" } else { &node.waits_for };
        lines.push(("syncing", format!("yes, waiting: {reason}")));
    }
    lines.extend(node.clock_error.clone().map(|error| ("not ready", error)));
    if let Some(seconds) = node.high_ahead_ms.map(|ms| ms / 1000) {
        let advice = "see \"Timestamps are in the future\" in deploy/docs/RUNBOOKS.md";
        lines.push(("timestamps", format!("{seconds} s ahead of the clock; {advice}")));
    }
    let running = || cluster.peers().filter(|member| member.state.is_up());
    for MemberBody { name, error, .. } in running() {
        lines.extend(error.as_ref().map(|error| ("no sync with", format!("{name}: {error}"))));
    }
    if running().next().is_none() && !node.seeds.is_empty() {
        let failure = |seed: &SeedAnswer| Some(format!("{} ({})", seed.seed, seed.error.as_ref()?));
        let failures: Vec<_> = node.seeds.iter().filter_map(failure).collect();
        let text = match node.seeds.len() - failures.len() {
            0 => format!("alone; no seed is responding: {}", failures.join(", ")),
            responding => format!("alone; {responding} of {} seeds responding", node.seeds.len()),
        };
        lines.push(("seeds", text));
    }
    lines.extend(node.damage.clone().map(|text| ("damage", text)));
    lines.extend(node.divergence.clone().map(|text| ("copied voter", text)));
    lines.extend(node.backup_overdue.as_ref().map(|why| ("backup", format!("overdue: {why}"))));
    lines.push(("gossip key", node.gossip_key.clone()));
    lines.extend(node.open.clone().map(|warning| ("tokens", warning)));
    lines.extend(credential_warnings(cluster));
    lines
}

/// Returns a status line for each certificate, CA and token that ends soon or is being replaced.
fn credential_warnings(cluster: &Cluster) -> Vec<(&'static str, String)> {
    let ends_within = |at: &str, span| {
        let left = Timestamp::from_rfc3339(at)?.since(node_time(cluster)?);
        let verb = if left.is_zero() { "expired" } else { "expires" };
        (left < span).then(|| format!("{verb} at {at}"))
    };
    let mut lines = Vec::new();
    let certificates = &cluster.node.certificates;
    let ca_end = certificates.iter().find_map(|life| life.authority_expires_at.as_ref());
    if let Some(ends) = ca_end.and_then(|at| ends_within(at, REPLACE_CA_BEFORE)) {
        lines.push(("CA", format!("{ends}; {REPLACE_CA_ADVICE}")));
    }
    for CertificateLife { door, expires_at, authorities, error, .. } in certificates {
        // During a CA rotation, operators wait for the new CA to show up here on every node.
        if authorities.len() > 1 {
            lines.push(("authorities", authorities.join(", ")));
        }
        if let Some(error) = error {
            lines.push(("certificate", format!("{door}: the new files are not in use: {error}")));
        }
        if Some(expires_at) != ca_end {
            let ends = ends_within(expires_at, RENEW_BEFORE);
            lines.extend(ends.map(|ends| ("certificate", format!("{door}: {ends}"))));
        }
    }
    for token in cluster.node.tokens.iter().flat_map(|tokens| &tokens.expiring) {
        let api::ExpiringToken { sub, jti, expires_at } = token;
        let ends = ends_within(expires_at, Duration::MAX).unwrap_or_default();
        lines.push(("token", format!("{sub} ({jti}) {ends}; replace it with `kvs token renew`")));
    }
    lines
}

pub(crate) async fn members(client: &Client, out: &mut Output<'_>) -> Result {
    let body = client.get("/cluster").await?;
    let cluster: Cluster = client.parse(&body)?;
    if out.is_json() {
        // Print the node's own JSON, including any fields this version does not know about.
        let fields: BTreeMap<&str, &RawValue> = client.parse(&body)?;
        return out.json(fields.get("members").map_or("[]", |json| json.get()).as_bytes());
    }
    if cluster.site.is_some() {
        notice("this node is a site, so it knows only itself; `kvs status` shows its hub");
    }
    let wide = out.is_wide();
    let (data, skew) = if wide { ("FINGERPRINT", "CLOCK SKEW") } else { ("DATA", "SKEW") };
    let columns = [
        "NAME",
        "ID",
        "STATE",
        "LINK",
        "HTTP",
        "GOSSIP",
        "PEER",
        data,
        "LAST SYNC",
        "UNSEEN",
        skew,
    ];
    let grid = Grid::new(&columns).show_columns_if(wide, &["ID", "HTTP", "GOSSIP", "PEER"]);
    let rows: Vec<_> = cluster.members.iter().map(|m| member_row(&cluster, m, wide)).collect();
    out.table(&mut grid.right_align(&["UNSEEN", "SKEW", "CLOCK SKEW"]), &rows)
}

fn member_row(cluster: &Cluster, member: &MemberBody, wide: bool) -> Vec<String> {
    let age =
        stale_for(cluster, member).map_or_default(|age| format!(", {} ago", format_duration(age)));
    let is_local = member.id == cluster.node.member.id;
    let data = match &member.fingerprint {
        _ if is_local => "(this node)".to_owned(),
        None => "unknown".to_owned(),
        Some(theirs) if *theirs == cluster.fingerprint => format!("equal{age}"),
        Some(theirs) if wide => format!("differs: {}{age}", short_fingerprint(theirs)),
        Some(_) => format!("differs{age}"),
    };
    vec![
        member.name.clone(),
        member.id.to_string(),
        state_name(member).to_owned() + if member.error.is_some() { ", no sync" } else { "" },
        if member.connected { "direct" } else { "-" }.to_owned(),
        member.http.clone(),
        member.gossip.clone(),
        member.peer.clone(),
        data,
        short_time(&or_dash(member.last_sync_at.as_ref()), wide),
        or_dash(member.unseen),
        or_dash(member.clock_skew_ms.map(|ms| format!("{ms} ms"))),
    ]
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::Value;
    use uuid::Uuid;

    use serde_json::json;

    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, UUID, response, run};

    pub(crate) fn id(n: u128) -> String {
        Uuid::from_u128(n).to_string()
    }

    fn member(n: u128, fields: &Value) -> Value {
        let mut member = json!({"id": id(n), "name": format!("n{n}"), "state": "alive",
            "since": "2026-11-23T01:00:00.000000Z", "joined_at": "", "software": "",
            "http": format!("h{n}:1"), "gossip": format!("h{n}:2"), "peer": format!("h{n}:3")});
        member.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        member
    }

    pub(crate) fn report() -> Value {
        let print = "ab".repeat(32);
        json!({
            "cluster_id": UUID,
            "node": member(1, &json!({"syncing": false, "seeds": [], "certificates": [],
                "mode": "normal", "storage": {"writable": true}, "something": "new"})),
            "members": [
                member(1, &json!({"fingerprint": print})),
                member(2, &json!({"fingerprint": "cd".repeat(32), "clock_skew_ms": -12,
                    "connected": true,
                    "last_sync_at": "2026-11-23T03:12:45.000000Z", "unseen": 1500})),
                member(3, &json!({"name": "n\u{1b}3"})),
                member(4, &json!({"state": "down", "unseen": 4})),
            ],
            "fingerprint": print, "keys": 812, "tombstones": 3, "converged": false,
            "unreplicated": 2,
        })
    }

    fn cluster(value: &Value) -> Cluster {
        serde_json::from_str(&value.to_string()).unwrap()
    }

    fn words(report: &Value, name: &str) -> String {
        let lines = status_lines(&cluster(report));
        lines.into_iter().find(|(n, _)| *n == name).unwrap().1
    }

    #[test]
    fn status_says_what_is_missing_for_convergence() {
        let mut report = report();
        assert_eq!(words(&report, "node"), format!("n1  {}", id(1)));
        assert_eq!(words(&report, "members"), "4: 3 alive, 1 down");
        assert_eq!(words(&report, "fingerprint"), "abababababab");
        assert_eq!(words(&report, "unreplicated"), "2");
        let down = "n4 since 2026-11-23T01:00:00Z; has not seen 4 writes from this node";
        assert_eq!(words(&report, "down"), down);
        let no = "no: n2 differs, n\\u{1b}3 has not reported yet; down: n4";
        assert_eq!(words(&report, "converged"), no);
        report["converged"] = json!(true);
        assert!(words(&report, "converged").starts_with("yes, all alive members"));
        report["members"] = json!([report["members"][0], report["members"][3]]);
        assert_eq!(words(&report, "converged"), "unknown, no other member is alive; down: n4");
        report["members"][1]["state"] = json!("stopped");
        report["members"][1]["unseen"] = json!(0);
        assert_eq!(words(&report, "members"), "2: 1 alive, 1 stopped");
        assert_eq!(words(&report, "stopped"), "n4 since 2026-11-23T01:00:00Z");
    }

    #[test]
    fn status_succeeds_when_the_cluster_has_not_converged() {
        let body = report().to_string();
        let node = Canned::new(move |_| response("200 OK", "", &body));
        let (text, ended) = run(Format::Text, async |out| status(&node.client(), out).await);
        assert!(ended.is_ok());
        assert!(
            text.contains("\nconverged        no: n2 differs") && !text.contains('\u{1b}'),
            "{text}"
        );
        let (json, ended) = run(Format::Json, async |out| status(&node.client(), out).await);
        assert!(ended.is_ok());
        assert_eq!(json, format!("{}\n", report()));
        assert_eq!(node.requests()[0].line, "GET /cluster");
    }

    #[test]
    fn members_are_a_table() {
        let body = report().to_string();
        let node = Canned::new(move |_| response("200 OK", "", &body));
        let (text, ended) = run(Format::Text, async |out| members(&node.client(), out).await);
        assert!(ended.is_ok());
        let lines: Vec<Vec<_>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["NAME", "STATE", "LINK", "DATA", "LAST", "SYNC", "UNSEEN", "SKEW"]);
        assert_eq!(lines[1], ["n1", "alive", "-", "(this", "node)", "-", "-", "-"]);
        assert_eq!(
            lines[2],
            ["n2", "alive", "direct", "differs", "2026-11-23T03:12:45Z", "1500", "-12", "ms"]
        );
        assert_eq!((lines.len(), lines[4][2], lines[4][3]), (5, "-", "unknown"));
        assert!(text.lines().all(|line| line.len() <= 80) && !text.contains('\u{1b}'), "{text}");
        let (text, ended) = run(Format::Text, async |out| {
            out.set_terminal(Some(40), true);
            members(&node.client(), out).await
        });
        assert!(ended.is_ok());
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[1].contains("(this node)") && lines[4].contains("unknown"), "{text}");
        let n2: Vec<_> = lines[2].split_whitespace().collect();
        let row = ["n2", &id(2), "alive", "direct", "h2:1", "h2:2", "h2:3", "differs:"];
        assert_eq!(n2[..8], row);
        assert_eq!(n2[8..], ["cdcdcdcdcdcd", "2026-11-23T03:12:45.000000Z", "1500", "-12", "ms"]);
        let (json, ended) = run(Format::Json, async |out| members(&node.client(), out).await);
        assert!(ended.is_ok());
        assert_eq!(json, format!("{}\n", report()["members"]));
    }

    #[test]
    fn status_reports_stale_fingerprints_and_sync_errors() {
        let mut report = report();
        let at = |time: &str| json!(format!("2026-11-23T03:{time}.000000Z"));
        report["converged"] = Value::Null;
        report["members"][0]["fingerprint_at"] = at("13:30");
        report["members"][1]["fingerprint"] = report["fingerprint"].clone();
        report["members"][1]["fingerprint_at"] = at("12:45");
        report["members"][1]["connected"] = json!(false);
        report["members"][1]["error"] = json!("unreachable: no answer within 5 s");
        let unknown = "unknown, n2 reported 45.00 s ago, n\\u{1b}3 has not reported yet; down: n4";
        assert_eq!(words(&report, "converged"), unknown);
        assert_eq!(words(&report, "no sync with"), "n2: unreachable: no answer within 5 s");
        let cluster = cluster(&report);
        let row = member_row(&cluster, &cluster.members[1], true);
        assert_eq!([&row[2], &row[3], &row[7]], ["alive, no sync", "-", "equal, 45.00 s ago"]);
        let row = member_row(&cluster, &cluster.members[1], false);
        assert_eq!([&row[2], &row[3], &row[7]], ["alive, no sync", "-", "equal, 45.00 s ago"]);
        let lines = status_lines(&cluster);
        let absent = ["syncing", "seeds", "certificate"];
        assert!(lines.iter().all(|(name, _)| !absent.contains(name)), "{lines:?}");
    }

    #[test]
    fn status_shows_a_node_that_waits_is_alone_or_has_an_old_certificate() {
        let mut report = report();
        report["members"] = json!([report["members"][0], report["members"][3]]);
        report["members"][0]["fingerprint_at"] = json!("2026-11-23T03:13:30.000000Z");
        report["node"]["syncing"] = json!(true);
        report["node"]["waits_for"] = json!("n2 at h2:3 does not answer");
        report["node"]["seeds"] = json!([{"seed": "a:1", "error": "no answer"}, {"seed": "b:2"}]);
        let certificate = |day: &str| json!([{"door": "peer", "expires_at": day}]);
        report["node"]["certificates"] = certificate("2026-12-01T00:00:00.000000Z");
        assert_eq!(words(&report, "syncing"), "yes, waiting: n2 at h2:3 does not answer");
        assert_eq!(words(&report, "seeds"), "alone; 1 of 2 seeds responding");
        assert_eq!(words(&report, "certificate"), "peer: expires at 2026-12-01T00:00:00.000000Z");
        report["node"]["seeds"][1]["error"] = json!("no answer");
        let none = "alone; no seed is responding: a:1 (no answer), b:2 (no answer)";
        assert_eq!(words(&report, "seeds"), none);
        report["node"]["certificates"] = certificate("2026-11-01T00:00:00.000000Z");
        assert!(words(&report, "certificate").starts_with("peer: expired at 2026-11-01"));
        report["node"]["certificates"] = certificate("2027-11-01T00:00:00.000000Z");
        let is_quiet = |report: &Value| {
            status_lines(&cluster(report)).iter().all(|(name, _)| *name != "certificate")
        };
        assert!(is_quiet(&report));
        for end in ["2027-11-01T00:00:00.000000Z", "2026-12-01T00:00:00.000000Z"] {
            report["node"]["certificates"] = certificate(end);
            report["node"]["certificates"][0]["authority_expires_at"] = json!(end);
            assert!(words(&report, "CA").contains("rotate-certs"));
            assert!(is_quiet(&report), "a renewal would extend nothing");
        }
    }
}
