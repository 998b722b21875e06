//! `backup` and `restore`: a copy of a node's data, and a node made of one.
//!
//! A node makes the backup. Restoring reaches the data without a node, as `verify` does.

use std::path::{Path, PathBuf};

use clap::Args;
use reqwest::Method;
use serde_json::json;

use super::client::{Client, LONG_TIMEOUT};
use super::error::{CliError, Result};
use super::files;
use super::identity::{new_secret, read_secret};
use super::output::{Counter, Output, printable};
use super::words::count;
use crate::clock::Clock;
use crate::http::bodies;
use crate::proto::secret::Secret;
use crate::store::backup::restore as restore_all;

const RESTORE_HELP: &str = "\
Examples:
  kvs restore /var/backups/kvs/monday --data-dir /var/lib/kvs
      one node lost its disk: it goes back to its cluster, and the others bring it up to date
  kvs restore monday --data-dir /var/lib/kvs --new-cluster --key-file /etc/kvs/gossip.key
      all nodes are lost: this one becomes the first node of a new cluster, with everything that the
      backup has. Copy the secret file to the other nodes, and start them with empty directories

A backup of any age is safe: what the cluster has deleted since then stays deleted.";

#[derive(Debug, Args)]
pub struct Backup {
    /// A new directory below the node's `backup.dir`; default: one named by the time
    path: Option<String>,
    /// List the backups that there are instead
    #[arg(long, conflicts_with = "path")]
    list: bool,
}

#[derive(Debug, Args)]
#[command(after_help = RESTORE_HELP)]
pub struct Restore {
    /// The directory of the backup
    backup: PathBuf,
    /// The directory that `node.data_dir` will name; it must hold no data yet
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Begin a new cluster with these data, which the members of the old one cannot meet
    #[arg(long, requires = "key_file")]
    new_cluster: bool,
    /// The secret file of the new cluster; made if it is missing
    #[arg(long, value_name = "FILE", requires = "new_cluster")]
    key_file: Option<PathBuf>,
}

/// Lets the node make a backup, or lists those that it has.
pub async fn backup(client: &Client, command: &Backup, out: &mut Output<'_>) -> Result {
    let (method, body) = match (&command.path, command.list) {
        (_, true) => (Method::GET, String::new()),
        (Some(path), false) => (Method::POST, json!({ "path": path }).to_string()),
        (None, false) => (Method::POST, "{}".to_owned()),
    };
    let request = client.request(method, "/admin/backup").body(body);
    let body = client.fetch(request, LONG_TIMEOUT).await?;
    if out.is_json() {
        return out.json(&body);
    }
    let made = if command.list {
        client.parse::<bodies::Backups>(&body)?.backups
    } else {
        vec![client.parse(&body)?]
    };
    if made.is_empty() {
        return out.line("there is no backup yet; `kvs backup` makes one");
    }
    for bodies::Backup { path, at, keys, bytes, .. } in made {
        let keys = count(keys, "live record");
        out.line(&printable(&format!("{path}  {at}  {keys}, {} MB", bytes.div_ceil(1_000_000))))?;
    }
    Ok(())
}

/// Makes a backup the data of a node that does not run yet.
pub fn restore(command: &Restore, out: &mut Output<'_>) -> Result {
    let Restore { backup, data_dir, .. } = command;
    let cluster = match &command.key_file {
        Some(file) => Some(secret(file)?.cluster_id()),
        None => None,
    };
    let counter = Counter::of("copied", "MB");
    let restored = restore_all(backup, data_dir, cluster, &Clock::system(), &mut |bytes| {
        counter.set(bytes / 1_000_000);
    });
    counter.end();
    let backup = restored.map_err(CliError::usage)?;
    let dir = data_dir.display().to_string();
    let (keys, at) = (backup.keys, backup.made_at.rfc3339());
    let text = format!("restored {} into {dir} (backup taken {at})", count(keys, "live record"));
    out.json_or_text(json!({ "data_dir": dir, "keys": keys, "at": at }).to_string(), &text)?;
    out.text_only(&match &command.key_file {
        Some(file) => format!(
            "next: start the node with gossip.key_file = {}, then the others with the same file \
             and empty data directories",
            file.display()
        ),
        None => "next: start the node".to_owned(),
    })
}

/// The secret in this file, which is made if it is missing.
fn secret(file: &Path) -> Result<Secret> {
    if !file.exists() {
        files::write(file, &new_secret(), false)?;
    }
    read_secret(file)
}
