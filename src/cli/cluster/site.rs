//! The `site` command. A site's private key is made here, and is never sent to a node.

use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::{Args, Subcommand};
use reqwest::Method;
use reqwest::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use serde::Serialize;
use serde_json::json;

use super::admit::{Admit, admit};
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::{or_dash, short_time};
use crate::output::{Grid, Output, format_size, printable};
use crate::words::{count, format_prefixes};
use kvs_client::api::Cluster;
use kvs_client::api::sites::{SiteBody, SiteStatus, Sites};
use kvs_cluster::peer::site_key;
use kvs_core::model::site::HubAddress;
use kvs_core::model::size::{self, SizeError};
use kvs_core::model::{Member, Prefix};
use kvs_runtime::clock::Clock;

/// The terminal width that the list needs for all of its usual columns.
const ALL_COLUMNS_WIDTH: u16 = 95;

pub(crate) const AFTER_HELP: &str = "\
Examples:
  kvs site add shop-7 --read config --write shops/7 > shop-7.join
  kvs serve --join shop-7.join --data-dir /var/lib/kvs    on the site; it needs no other file
  kvs site list                                           show the sites' health, worst first
  kvs site set shop-7 --read config --read prices         replace what it may read
  kvs site remove shop-7                                  lock it out

A site dials out to one member at a time, its hub, and keeps working while it is cut off. Send these
commands to any member, with an admin token. The join string is secret and does not expire: anyone
who has it can act as the site, until you rekey or remove the site.";

#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// Add a site, and print its join string
    Add {
        #[command(flatten)]
        site: Name,
        #[command(flatten)]
        settings: SiteOptions,
    },
    /// List all sites, or show one in full
    #[command(visible_alias = "ls", alias = "show")]
    List {
        /// The site to show
        #[arg(value_parser = parse_name)]
        name: Option<String>,
    },
    /// Change a site's prefixes, hubs or quota. Each option replaces the whole list that it names
    ///
    /// Settings that you leave out stay as they are. If you take read access away, the site stops
    /// serving those keys, and wipes their values from its files. If you take write access away,
    /// unsent writes to those keys wait on the site until you restore the access or pass
    /// --accept-loss.
    Set {
        #[command(flatten)]
        site: Name,
        #[command(flatten)]
        settings: SiteOptions,
        /// Let the site read only the prefixes that it may write
        #[arg(long, conflicts_with = "read")]
        no_read: bool,
        /// Do not let the site write any key
        #[arg(long, conflicts_with = "write")]
        no_write: bool,
        /// Let the site dial the addresses that the members advertise
        #[arg(long, conflicts_with = "hubs")]
        default_hubs: bool,
        /// Give up the unsent writes that the site is no longer allowed to make, and turn them into
        /// lost-write reports. Also accept that writes may have been lost with a damaged or replaced disk
        #[arg(long)]
        accept_loss: bool,
    },
    /// Print a new join string for a site, and invalidate the previous one
    ///
    /// The site keeps its data and its unsent writes. Restart it with the new join string. To move a
    /// site to another computer without losing writes, first run `kvs leave` on the old one.
    Rekey(Name),
    /// Lock a site out permanently. The cluster keeps the writes that the site has sent. Unsent
    /// writes remain on the site's disk
    #[command(visible_alias = "rm")]
    Remove(Name),
    /// Serve sites again after `kvs restore --new-cluster`, or list those that wait
    Admit(Admit),
}

#[derive(Debug, Args)]
pub(crate) struct Name {
    /// The site's name, e.g. `shop-7`
    #[arg(value_parser = parse_name)]
    name: String,
}

#[derive(Debug, Args)]
pub struct SiteOptions {
    /// A prefix that the site may read; '' is every key (repeatable)
    #[arg(long, value_name = "PREFIX", value_parser = Prefix::parse)]
    read: Option<Vec<Prefix>>,
    /// A prefix that the site may read and write; '' is every key (repeatable)
    #[arg(long, value_name = "PREFIX", value_parser = Prefix::parse)]
    write: Option<Vec<Prefix>>,
    /// The address at which the site reaches a member's peer port (repeatable). Where UDP is
    /// blocked, give the URL of the member's HTTP port instead. A new site defaults to the
    /// addresses that the members advertise
    #[arg(long = "hub", value_name = "HOST[:PORT]|URL", value_delimiter = ',')]
    hubs: Option<Vec<HubAddress>>,
    /// The limit on the total size of the site's live values. A new site defaults to `256MiB`
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<u64>,
}

impl From<SiteOptions> for SiteBody {
    fn from(SiteOptions { read, write, hubs, quota }: SiteOptions) -> Self {
        Self { public_key: None, read, write, hubs, quota_bytes: quota, accept_loss: false }
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    Member::check_name(text).map(|()| text.to_owned()).map_err(|why| why.to_string())
}

fn parse_quota(text: &str) -> Result<u64, SizeError> {
    size::parse(text).map(i64::unsigned_abs)
}

pub(crate) async fn site(client: &Client, command: SiteCommand, out: &mut Output<'_>) -> Result {
    match command {
        SiteCommand::Add { site: Name { name }, settings } => {
            if settings.read.is_none() && settings.write.is_none() {
                return Err(CliError::usage(
                    "name the site's keys with --read PREFIX, --write PREFIX or both",
                ));
            }
            let site = issue_key(client, &name, IF_NONE_MATCH, settings.into(), out).await?;
            if !out.is_json() {
                print_next_steps(&site);
                warn_of_unreached(client).await;
            }
            Ok(())
        }
        SiteCommand::List { name: None } => list(client, out).await,
        SiteCommand::List { name: Some(name) } => {
            print_site(client, &client.get(&format!("/sites/{name}")).await?, out)
        }
        SiteCommand::Set {
            site: Name { name },
            settings,
            no_read,
            no_write,
            default_hubs,
            accept_loss,
        } => {
            let mut change = SiteBody { accept_loss, ..settings.into() };
            if no_read {
                change.read.get_or_insert_default();
            }
            if no_write {
                change.write.get_or_insert_default();
            }
            if default_hubs {
                change.hubs.get_or_insert_default();
            }
            set(client, &name, &change, out).await
        }
        SiteCommand::Admit(command) => admit(client, command, out).await,
        SiteCommand::Rekey(Name { name }) => {
            let unsent = describe_unsent(client, &name).await;
            issue_key(client, &name, IF_MATCH, SiteBody::default(), out).await?;
            if !out.is_json() {
                if let Some(unsent) = unsent {
                    notice(&format!("{unsent}; keep its data directory to deliver them"));
                }
                notice(&format!(
                    "{name} is locked out until you restart it with the new join string"
                ));
                warn_of_unreached(client).await;
            }
            Ok(())
        }
        SiteCommand::Remove(Name { name }) => {
            let unsent = describe_unsent(client, &name).await;
            let request = NodeRequest::for_this_node(Method::DELETE, &format!("/sites/{name}"));
            let body = client.fetch(request, RESPONSE_TIMEOUT).await?;
            if !out.is_json() {
                if let Some(unsent) = unsent {
                    notice(&format!("{unsent}; `kvs export --from DIR` reads them from there"));
                }
                warn_of_unreached(client).await;
            }
            out.json_or_text(
                body,
                &format!("removed {name}; its join string no longer works, and its writes stay"),
            )
        }
    }
}

async fn put(
    client: &Client,
    name: &str,
    condition: HeaderName,
    body: &SiteBody,
) -> Result<Vec<u8>> {
    let request =
        NodeRequest::for_this_node(Method::PUT, &format!("/sites/{name}")).header(condition, "*");
    client.fetch(request.body(json!(body).to_string()), RESPONSE_TIMEOUT).await
}

/// Gives a site a new key, and prints its join string.
async fn issue_key(
    client: &Client,
    name: &str,
    condition: HeaderName,
    mut body: SiteBody,
    out: &mut Output<'_>,
) -> Result<SiteStatus> {
    #[derive(Serialize)]
    struct Issued<'a> {
        #[serde(flatten)]
        site: &'a SiteStatus,
        join: &'a str,
    }

    let secret = Clock::system().random();
    body.public_key = Some(site_key(&secret).to_string());
    let mut site: SiteStatus = client.parse(&put(client, name, condition, &body).await?)?;
    let prefix = site.join_prefix.take().ok_or_else(|| client.bad_response("no `join_prefix`"))?;
    let join = prefix + &URL_SAFE_NO_PAD.encode(secret);
    let printed = out.json_or_text(json!(Issued { site: &site, join: &join }).to_string(), &join);
    printed.and_then(|()| out.flush()).map_err(|error| CliError::Failed {
        code: "join_string_lost",
        message: format!("{error}; get another join string with `kvs site rekey {name}`"),
    })?;
    Ok(site)
}

fn print_next_steps(site: &SiteStatus) {
    let SiteStatus { name, read, write, hubs, .. } = site;
    let read = format_prefixes(read);
    let write = format_prefixes(write);
    notice(&format!("added {name} (read: {read}; write: {write}; hubs: {})", hubs.join(", ")));
    warn_of_patterns(site);
    if site.default_hubs
        && hubs.iter().all(|hub| hub.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_loopback()))
    {
        notice("these hubs are loopback addresses, so a site on another machine cannot reach them");
    }
    notice("keep the join string secret. On the site, run: kvs serve --join FILE --data-dir DIR");
}

/// Prints the previous settings too, because it is easy to replace a list by mistake.
async fn set(client: &Client, name: &str, change: &SiteBody, out: &mut Output<'_>) -> Result {
    if *change == SiteBody::default() {
        return Err(CliError::usage("nothing to change; pass --read, --write, --hub or --quota"));
    }
    let before: SiteStatus = client.parse(&client.get(&format!("/sites/{name}")).await?)?;
    let body = put(client, name, IF_MATCH, change).await?;
    let after: SiteStatus = client.parse(&body)?;
    if out.is_json() {
        return out.json(&body);
    }
    for ((label, now), (_, was)) in setting_lines(&after).into_iter().zip(setting_lines(&before)) {
        let text = if now == was { now } else { format!("{now} (was: {was})") };
        out.text_only(&format!("{label:<6} {text}"))?;
    }
    out.flush()?;
    warn_of_patterns(&after);
    warn_of_unreached(client).await;
    if after.hubs != before.hubs && before.state != "connected" {
        notice(&format!(
            "{name} learns of this from one of its previous hubs; if it cannot reach any, give it \
             a new join string with `kvs site rekey {name}`"
        ));
    }
    Ok(())
}

/// Says which writes only the site may have, unless it cannot have any. This is only advice, so a
/// failure must not keep the operator from locking the site out.
async fn describe_unsent(client: &Client, name: &str) -> Option<String> {
    let body = client.wait_if_busy(false).get_from_this_node(&format!("/sites/{name}")).await;
    let SiteStatus { state, write, unsent, complete_until, .. } = client.parse(&body.ok()?).ok()?;
    let unsent = unsent.filter(|unsent| *unsent > 0);
    if unsent.is_none() && (write.is_empty() || state == "never") {
        return None;
    }
    let known = unsent.map(|it| format!(" (it last reported {})", count(it, "unsent write")));
    let since = complete_until.map(|time| format!(" after {}", short_time(&time, false)));
    let (known, since) = (known.unwrap_or_default(), since.unwrap_or_default());
    Some(format!("any writes that {name} made{since} may be only on its disk{known}"))
}

/// Such prefixes are valid, but rarely meant.
fn warn_of_patterns(site: &SiteStatus) {
    if let Some(prefix) = site.read.iter().chain(&site.write).find(|it| it.contains(['*', ','])) {
        notice(&format!(
            "`{prefix}` is taken literally, as one prefix; to correct that, run `kvs site set` \
             with one --read or --write for each prefix, and no wildcard"
        ));
    }
}

/// Names the members that have not heard of a change.
async fn warn_of_unreached(client: &Client) {
    let cluster = client.get("/cluster").await.and_then(|body| client.parse::<Cluster>(&body));
    let Ok(cluster) = cluster else { return };
    for member in cluster.peers().filter(|it| !it.connected) {
        let name = &member.name;
        notice(&format!(
            "{name} is not connected, and goes by the old settings and join string until it syncs"
        ));
    }
}

fn setting_lines(site: &SiteStatus) -> [(&'static str, String); 4] {
    let source = if site.default_hubs { ", as the members advertise" } else { "" };
    [
        ("read", format_prefixes(&site.read)),
        ("write", format_prefixes(&site.write)),
        ("hubs", site.hubs.join(", ") + source),
        ("quota", format_size(site.quota_bytes)),
    ]
}

fn sync_label(site: &SiteStatus) -> String {
    if site.state != "connected" {
        return "-".to_owned();
    }
    String::from(if site.up_to_date { "yes" } else { "no" })
}

fn print_site(client: &Client, body: &[u8], out: &mut Output<'_>) -> Result {
    let site: SiteStatus = client.parse(body)?;
    if out.is_json() {
        return out.json(body);
    }
    let time = |time: Option<&String>| {
        let time = short_time(&or_dash(time), out.is_wide());
        out.relative_time(&time).unwrap_or(time)
    };
    let mut lines = vec![
        ("site", format!("{}  {}", site.name, site.id)),
        ("state", site.state.clone()),
        ("health", site.health.clone()),
        ("hub", or_dash(site.hub.as_ref())),
        ("last contact", time(site.last_contact_at.as_ref())),
        ("synced", sync_label(&site)),
        ("unsent writes", or_dash(site.unsent)),
        ("complete to", time(site.complete_until.as_ref())),
        ("version", or_dash(site.software.as_ref())),
    ];
    lines.extend(setting_lines(&site));
    lines.extend([
        ("used", format_size(site.used_bytes)),
        ("deleted keys", format_size(site.dead_bytes)),
        ("history", format_size(site.history_bytes)),
        ("lost writes", site.lost_writes.to_string()),
    ]);
    lines.extend(site.problems.iter().map(|problem| ("problem", problem.clone())));
    lines.iter().try_for_each(|(label, text)| {
        out.red_if(*label == "problem", &format!("{label:<13} {}", printable(text)))
    })
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result {
    let body = client.get("/sites").await?;
    let Sites { sites } = client.parse(&body)?;
    if out.is_json() {
        return out.json(&body);
    }
    if sites.is_empty() {
        notice("this cluster has no sites; add one with `kvs site add`");
        return Ok(());
    }
    let wide = out.is_wide();
    // A terminal would cut the problems short, so there they follow the table.
    let problems_follow = out.is_terminal() && !wide;
    let usual = ["NAME", "STATE", "HEALTH", "HUB", "CONTACT", "SYNCED", "VERSION", "LOST"];
    let writes = ["UNSENT", "COMPLETE"];
    let has_writers = sites.iter().any(|site| !site.write.is_empty() || site.unsent > Some(0));
    let more = ["ID", "USED", "QUOTA", "READ", "WRITE"];
    let mut grid = Grid::new(&[&usual[..], &writes, &more, &["PROBLEM"]].concat())
        .show_columns_if(wide || has_writers, &writes)
        .show_columns_if(!has_writers || out.has_room_for(ALL_COLUMNS_WIDTH), &["VERSION"])
        .show_columns_if(wide, &more)
        .show_columns_if(!problems_follow, &["PROBLEM"])
        .right_align(&["LOST", "UNSENT", "USED", "QUOTA"])
        .never_truncate(&["NAME", "STATE", "HEALTH", "CONTACT", "COMPLETE"]);
    out.table(&mut grid, &sites.iter().map(|site| row(site, wide)).collect::<Vec<_>>())?;
    for site in sites.iter().filter(|_| problems_follow) {
        for problem in &site.problems {
            out.red_if(site.error.is_some(), &printable(&format!("{}: {problem}", site.name)))?;
        }
    }
    Ok(())
}

fn row(site: &SiteStatus, wide: bool) -> Vec<String> {
    vec![
        site.name.clone(),
        site.state.clone(),
        site.health.clone(),
        or_dash(site.hub.as_ref()),
        short_time(&or_dash(site.last_contact_at.as_ref()), wide),
        sync_label(site),
        or_dash(site.software.as_ref().map(|it| it.trim_start_matches("kvs "))),
        site.lost_writes.to_string(),
        or_dash(site.unsent),
        short_time(&or_dash(site.complete_until.as_ref()), wide),
        site.id.to_string(),
        format_size(site.used_bytes),
        format_size(site.quota_bytes),
        format_prefixes(&site.read),
        format_prefixes(&site.write),
        or_dash(site.problems.first()),
    ]
}

/// Returns the line for `kvs status`, if there are sites and the token may list them.
pub(crate) async fn summary(client: &Client) -> Option<String> {
    let Sites { sites } = client.parse(&client.get("/sites").await.ok()?).ok()?;
    let mut states = Vec::new();
    for (state, label) in [("connected", "connected"), ("away", "away"), ("never", "never seen")] {
        if let number @ 1.. = sites.iter().filter(|site| site.state == state).count() {
            states.push(format!("{number} {label}"));
        }
    }
    let mut parts = vec![format!("{}: {}", sites.len(), states.join(", "))];
    if let number @ 1.. = sites.iter().filter(|site| site.error.is_some()).count() {
        parts.push(format!("{number} failing (`kvs site list`)"));
    }
    if let number @ 1.. = sites.iter().map(|site| site.lost_writes).sum::<u64>() {
        parts.push(format!("{} (`kvs superseded`)", count(number, "lost write")));
    }
    if let number @ 1.. = sites.iter().filter(|site| site.health == "warning").count() {
        parts.push(format!("{number} with a warning (`kvs site list`)"));
    }
    if sites.is_empty() { None } else { Some(parts.join("; ")) }
}
