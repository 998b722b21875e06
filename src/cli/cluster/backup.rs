//! The `backup` and `restore` commands.
//!
//! Backups are taken by a running node. Restoring works offline, directly on the data directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use reqwest::Method;
use serde_json::json;

use crate::client::{Client, LONG_TIMEOUT, NodeRequest};
use crate::error::{CliError, Result};
use crate::notice;
use crate::offline::files;
use crate::offline::identity::{new_secret, read_secret};
use crate::output::{Counter, Output, printable};
use crate::words::count;
use kvs_client::api;
use kvs_core::proto::secret::Secret;
use kvs_runtime::clock::Clock;
use kvs_store::backup::restore as restore_all;

const RESTORE_HELP: &str = "\
Examples:
  kvs restore /var/lib/kvs/backups/monday --data-dir /var/lib/kvs/data
      Recover a node that lost its disk. It rejoins its cluster under a new id and catches up.
  kvs restore monday --data-dir /var/lib/kvs/data --new-cluster --key-file /etc/kvs/gossip.key
      Recover from losing every node by starting a new cluster from the backup. Copy the secret
      file to the other nodes and start them with empty data directories. Strong keys then
      need `kvs quorum init`.

It is safe to rejoin from a backup of any age. Keys deleted since the backup stay deleted. To undo
a delete, run `kvs export --from BACKUP PREFIX | kvs import -` instead.

Tokens that were revoked since the backup work again until the node has connected to a peer. A
new cluster has no peer that knows, so it starts closed: its members refuse every token that was
issued before the restore, and serve no site until you run `kvs site admit`.";

/// What an operator has to do because a new cluster starts closed.
pub(super) const CLOSED: &str = "the members refuse all earlier tokens, and serve no site yet; \
    issue new tokens with `kvs token new`, and review the sites with `kvs site admit`";

#[derive(Debug, Args)]
#[command(after_help = RESTORE_HELP)]
pub(crate) struct Restore {
    /// Backup directory to restore from
    backup: PathBuf,
    /// Data directory to restore into (`node.data_dir`). Must not contain any data
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Start a new cluster from this backup. Members of the old cluster cannot connect to it
    #[arg(long, requires = "key_file")]
    new_cluster: bool,
    /// Secret file for the new cluster, created if missing
    #[arg(long, value_name = "FILE", requires = "new_cluster")]
    key_file: Option<PathBuf>,
}

pub(crate) async fn backup(
    client: &Client,
    path: Option<&str>,
    list: bool,
    out: &mut Output<'_>,
) -> Result {
    let (method, body) = match (path, list) {
        (_, true) => (Method::GET, String::new()),
        (Some(path), false) => (Method::POST, json!({ "path": path }).to_string()),
        (None, false) => (Method::POST, "{}".to_owned()),
    };
    let request = NodeRequest::for_this_node(method, "/admin/backup").body(body);
    let body = client.fetch(request, LONG_TIMEOUT).await?;
    let made = if list {
        client.parse::<api::Backups>(&body)?.backups
    } else {
        vec![client.parse(&body)?]
    };
    if !list && made.iter().any(|backup| backup.unconfirmed) {
        notice(&format!("warning: {}", api::BackupBody::UNCONFIRMED));
    }
    if out.is_json() {
        return out.json(&body);
    }
    if made.is_empty() {
        return out.line("no backups yet; run `kvs backup` to create one");
    }
    for api::BackupBody { path, at, keys, bytes, unconfirmed, .. } in made {
        let keys = count(keys, "live record");
        let megabytes = bytes.div_ceil(1_000_000);
        let doubt = if unconfirmed { ", strong keys unconfirmed" } else { "" };
        out.line(&printable(&format!("{path}  {at}  {keys}, {megabytes} MB{doubt}")))?;
    }
    Ok(())
}

pub(crate) fn restore(command: &Restore, out: &mut Output<'_>) -> Result {
    let Restore { backup: backup_dir, data_dir, .. } = command;
    let cluster = match &command.key_file {
        Some(file) => Some(read_or_create_secret(file)?.cluster_id()),
        None => None,
    };
    let counter = Counter::new("copied", "MB");
    let restored = restore_all(backup_dir, data_dir, cluster, &Clock::system(), &mut |bytes| {
        counter.set(bytes / 1_000_000);
    });
    drop(counter);
    let backup = restored.map_err(CliError::usage)?;
    if cluster.is_some() {
        // Tokens are dated in whole seconds, and those from the second of the restore are refused.
        std::thread::sleep(Duration::from_secs(1));
    }
    let dir = data_dir.display().to_string();
    let keys = backup.keys;
    let at = backup.made_at.rfc3339();
    let text = format!("restored {} into {dir} (backup taken {at})", count(keys, "live record"));
    out.json_or_text(json!({ "data_dir": dir, "keys": keys, "at": at }).to_string(), &text)?;
    if command.key_file.is_none() {
        warn_about_deletes(backup_dir, out)?;
    } else {
        notice(&format!("note: {CLOSED}"));
    }
    if backup.unconfirmed {
        notice(&format!("warning: {}", api::BackupBody::UNCONFIRMED));
    }
    if rustix::process::geteuid().is_root() {
        out.text_only(&format!(
            "note: the files belong to root; if the node runs as another user, run `chown -R USER: \
             {dir}`"
        ))?;
    }
    out.text_only(&match &command.key_file {
        Some(file) => format!(
            "next: start this node with gossip.key_file = {}, then start the others with the same \
             file and empty data directories, and run `kvs quorum init` for the strong keys",
            file.display()
        ),
        None => "next: start the node".to_owned(),
    })
}

fn warn_about_deletes(backup: &Path, out: &mut Output<'_>) -> Result {
    let warning = format!(
        "note: when this node rejoins, the cluster will delete again every value that was deleted \
         after the backup; to undo a delete, run `kvs export --from {} PREFIX | kvs import -`",
        backup.display()
    );
    if out.is_json() {
        notice(&warning);
    }
    out.text_only(&warning)
}

/// Reads the cluster secret from `file`, generating one first if the file is missing.
fn read_or_create_secret(file: &Path) -> Result<Secret> {
    if !file.exists() {
        files::write(file, &new_secret(), false)?;
    }
    read_secret(file)
}
