//! The `cluster init` command, which generates the files for every host in a cluster.
//!
//! Existing keys are reused, so it is safe to run again after adding a node or a token key.
//! `deploy/cluster.sh` copies the output to the hosts.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::json;

use super::error::{CliError, Result};
use super::identity::{self, new_secret};
use super::output::{Output, printable};
use super::{files, token};
use crate::certificate;

const UNIT: &str = include_str!("../../deploy/systemd/kvs.service");

const AFTER_HELP: &str = "\
Example:
  kvs cluster init --node edge-1=10.0.0.1 --node edge-2=10.0.0.2 --dir prod

This creates:
  ca.pem, ca-key.pem    the certificate authority
  gossip.key            the cluster secret
  ops.key               signs tokens: kvs token new --key prod/ops.key --scope admin --expires 12h
  hosts/edge-1/         the files for edge-1: copy them to /etc/kvs, make the kvs user their
                        owner, and install kvs.service in /etc/systemd/system

Keep this directory safe, because anyone who has it has full control of the cluster. To add a
node, run the command again with the full list of nodes.";

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Generate the configuration, certificate, secrets and systemd unit for each host
    #[command(after_help = AFTER_HELP)]
    Init {
        /// A node's name and the address other machines use to reach it (repeatable)
        #[arg(long = "node", value_name = "NAME=ADDRESS", required = true)]
        #[arg(value_parser = parse_node)]
        nodes: Vec<NodeAt>,
        /// Extra host name or IP address to add to new certificates, e.g. for a load balancer
        /// (repeatable)
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Output directory, created if missing
        #[arg(long)]
        dir: PathBuf,
    },
}

#[derive(Clone, Debug)]
pub struct NodeAt {
    name: String,
    /// A host name or an IP address.
    address: String,
}

impl NodeAt {
    fn at(&self, port: u16) -> String {
        let ip = self.address.parse::<IpAddr>();
        ip.map_or_else(
            |_| format!("{}:{port}", self.address),
            |ip| SocketAddr::new(ip, port).to_string(),
        )
    }
}

fn parse_node(text: &str) -> Result<NodeAt, String> {
    let (name, address) =
        text.split_once('=').ok_or("expected NAME=ADDRESS, e.g. edge-1=10.0.0.1")?;
    identity::check_name(name).map_err(|error| error.to_string())?;
    certificate::check_host(address).map_err(|error| error.to_string())?;
    Ok(NodeAt { name: name.to_owned(), address: address.to_owned() })
}

pub fn cluster(command: &ClusterCommand, out: &mut Output<'_>) -> Result {
    let ClusterCommand::Init { nodes, hosts, dir } = command;
    let mut names = BTreeSet::new();
    if let Some(twice) = nodes.iter().find(|node| !names.insert(&node.name)) {
        return Err(CliError::Usage(format!("node {} is listed twice", twice.name)));
    }
    make_keys(dir)?;
    for node in nodes {
        write_host(dir, node, nodes, hosts)?;
    }
    let hosts = dir.join("hosts");
    if out.is_json() {
        return out.line(&json!({ "hosts": hosts, "nodes": names }).to_string());
    }
    for node in nodes {
        let from = printable(&hosts.join(&node.name).display().to_string());
        out.line(&format!("wrote {from}: copy it to /etc/kvs on {}", node.address))?;
    }
    out.line("next: start kvs on each host (deploy/cluster.sh can copy and start for you)")
}

/// Creates the CA, cluster secret and token key if they do not exist yet.
fn make_keys(dir: &Path) -> Result {
    files::make_dir(dir)?;
    let (ca, gossip, ops) = (dir.join("ca.pem"), dir.join("gossip.key"), dir.join("ops.key"));
    if !ca.exists() {
        identity::write_ca(dir, false)?;
    }
    if !gossip.exists() {
        files::write(&gossip, &new_secret(), false)?;
    }
    if !ops.exists() {
        // overwrite any leftover public key, which is useless without its private key
        token::write_keys(&ops, true)?;
    }
    Ok(())
}

/// Regenerates one host's directory from the current keys.
fn write_host(dir: &Path, node: &NodeAt, nodes: &[NodeAt], hosts: &[String]) -> Result {
    let NodeAt { name, address } = node;
    let (cert, key) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")));
    if !cert.exists() {
        identity::write_node(dir, name, &[std::slice::from_ref(address), hosts].concat(), true)?;
    }
    let host = dir.join("hosts").join(name);
    let keys = host.join("keys");
    files::make_dir(&keys)?;
    for (from, to) in [
        (dir.join("ca.pem"), "ca.pem"),
        (dir.join("gossip.key"), "gossip.key"),
        (cert, "node.pem"),
        (key, "node-key.pem"),
    ] {
        files::write(&host.join(to), &files::read(&from)?, true)?;
    }
    let public = |path: &PathBuf| path.to_string_lossy().ends_with(".pub.pem");
    let listed = |dir: &Path| -> Vec<PathBuf> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(public).collect()
    };
    // clear out old public keys, so that a deleted key no longer grants access
    for old in listed(&keys) {
        let _ = fs::remove_file(old);
    }
    for key in listed(dir) {
        let name = key.file_name().unwrap_or_default();
        files::write(&keys.join(name), &files::read(&key)?, true)?;
    }
    files::write(&host.join("kvs.service"), UNIT, true)?;
    files::write(&host.join("kvs.toml"), &configuration(node, nodes), true)
}

fn configuration(node: &NodeAt, all: &[NodeAt]) -> String {
    let seeds: Vec<_> = all.iter().map(|node| format!("\"{}\"", node.at(7946))).collect();
    format!(
        r#"# Written by `kvs cluster init`. `kvs config default` describes all settings.
[node]
name = "{name}"
data_dir = "/var/lib/kvs/data"

[http]
listen = "{http}"

[http.tls]
cert = "/etc/kvs/node.pem"
key = "/etc/kvs/node-key.pem"

[auth]
keys_dir = "/etc/kvs/keys"

[backup]
dir = "/var/lib/kvs/backups"

[gossip]
listen = "{gossip}"
seeds = [{seeds}]
key_file = "/etc/kvs/gossip.key"

[peer]
listen = "{peer}"
ca = "/etc/kvs/ca.pem"
cert = "/etc/kvs/node.pem"
key = "/etc/kvs/node-key.pem"
"#,
        name = node.name,
        http = node.at(8080),
        gossip = node.at(7946),
        peer = node.at(7947),
        seeds = seeds.join(", "),
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::Config;

    #[test]
    fn each_host_gets_a_valid_configuration_and_keys_are_reused() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("prod");
        let nodes = ["a=localhost", "b=::1"].map(|text| parse_node(text).unwrap()).to_vec();
        let mut printed = Vec::new();
        let run = |nodes: &[NodeAt], printed: &mut Vec<u8>| {
            let init =
                ClusterCommand::Init { nodes: nodes.to_vec(), hosts: Vec::new(), dir: dir.clone() };
            let mut out = Output::new(printed, crate::cli::output::Format::Text);
            cluster(&init, &mut out)
        };
        run(&nodes[..1], &mut printed).unwrap();
        let read = |path: &str| fs::read_to_string(dir.join(path)).unwrap();
        let before = ["ca.pem", "gossip.key", "a.pem", "hosts/a/keys/ops.pub.pem"].map(read);
        run(&nodes, &mut printed).unwrap();
        assert_eq!(before, ["ca.pem", "gossip.key", "a.pem", "hosts/a/keys/ops.pub.pem"].map(read));
        assert!(read("hosts/a/kvs.toml").contains(r#"seeds = ["localhost:7946", "[::1]:7946"]"#));
        for host in ["a", "b"] {
            let file = dir.join("hosts").join(host).join("kvs.toml");
            Config::load(Some(&file), &BTreeMap::new(), &[]).unwrap();
        }
        assert!(run(&[nodes[0].clone(), nodes[0].clone()], &mut printed).is_err(), "twice");
        for bad in ["a", "a=host:80", "a=", "=10.0.0.1", "ca=10.0.0.1"] {
            assert!(parse_node(bad).is_err(), "{bad}");
        }
    }
}
