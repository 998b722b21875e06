//! The `site admit` command, which lets sites back into a cluster that was restored from a backup.

use std::path::{Path, PathBuf};

use clap::Args;
use reqwest::Method;
use serde_json::json;

use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT};
use crate::error::Result;
use crate::notice;
use crate::offline::files;
use crate::output::{Output, printable};
use crate::words::{count, format_prefixes};
use kvs_client::api::sites::{Admissions, AdmitBody, WaitingSite};

const PATH: &str = "/admissions";

const HELP: &str = "\
Examples:
  kvs site admit > sites.txt        list the sites that wait, with their prefixes
  kvs site admit --from sites.txt   admit those that you have left in the file
  kvs site admit shop-7 shop-8      admit these two

A backup does not know what happened after it. Before you admit a site, repeat any later `kvs site
rekey` or `kvs site set`. Never admit a site that you had removed; remove it again.";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct Admit {
    /// The sites to admit. Without any, list the sites that wait
    names: Vec<String>,
    /// Admit the sites in this file. The first word of each line is a name, and `#` starts a comment
    #[arg(long, value_name = "FILE", conflicts_with = "names")]
    from: Option<PathBuf>,
}

pub(super) async fn admit(client: &Client, command: Admit, out: &mut Output<'_>) -> Result {
    let sites = match command.from {
        Some(file) => read_names(&file)?,
        None if command.names.is_empty() => return list(client, out).await,
        None => command.names,
    };
    let admitted = count(sites.len() as u64, "site");
    let request = NodeRequest::for_this_node(Method::POST, PATH);
    let request = request.body(json!(AdmitBody { sites }).to_string());
    let body = client.fetch(request, RESPONSE_TIMEOUT).await?;
    let Admissions { waiting } = client.parse(&body)?;
    out.json_or_text(body, &format!("admitted {admitted}; {} still waiting", waiting.len()))
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result {
    let body = client.get(PATH).await?;
    let Admissions { waiting } = client.parse(&body)?;
    if out.is_json() {
        return out.json(&body);
    }
    if waiting.is_empty() {
        notice("no site is waiting to be admitted");
    }
    waiting.iter().try_for_each(|WaitingSite { name, read, write }| {
        let (read, write) = (format_prefixes(read), format_prefixes(write));
        out.line(&printable(&format!("{name}  read: {read}  write: {write}")))
    })
}

fn read_names(path: &Path) -> Result<Vec<String>> {
    let text = files::read(path)?;
    let words = text.split(['\r', '\n']).filter_map(|line| line.split_whitespace().next());
    Ok(words.filter(|word| !word.starts_with('#')).map(str::to_owned).collect())
}
