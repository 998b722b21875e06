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

use crate::error::{CliError, Result};
use crate::offline::files;
use crate::offline::identity::{self, new_secret};
use crate::offline::token;
use crate::output::{Output, printable};
use kvs_cluster::peer;
use kvs_core::model::Timestamp;
use kvs_core::model::member::RENEW_BEFORE;
use kvs_runtime::certificate;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::PeerConfig;

const UNIT: &str = include_str!("../../../deploy/systemd/kvs.service");
/// The unit's line about the network, and its replacement for a node that has to resolve a name.
const NETWORK_OPTIONAL: &str = "\nAfter=network.target\n";
const NETWORK_AWAITED: &str = "\nWants=network-online.target\nAfter=network-online.target\n";

const AFTER_HELP: &str = "\
Example:
  kvs cluster init --node edge-1=10.0.0.1 --node edge-2=10.0.0.2 --dir prod

This creates:
  ca.pem, ca-key.pem    the certificate authority
  gossip.key            the cluster secret
  ops.key               signs tokens: kvs token new --key prod/ops.key --scope admin --expires 12h
  hosts/edge-1/         the files for edge-1: copy them to /etc/kvs, make the kvs user their
                        owner, and install kvs.service in /etc/systemd/system

Once the nodes run, name the voters for strong keys with `kvs quorum init`. Machines behind NAT or
in places that you do not trust need none of these files: add them with `kvs site add`.

Keep this directory safe, because anyone who has it has full control of the cluster. To add a
node, run the command again with the full list of nodes. That also reissues each certificate that
expires within 30 days or no longer fits the CA or its node's address.";

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Generate the configuration, certificate, secrets and systemd unit for each host
    #[command(after_help = AFTER_HELP)]
    Init {
        /// A node's name and the address other machines use to reach it (repeatable)
        #[arg(long = "node", value_name = "NAME=ADDRESS", required = true)]
        #[arg(value_parser = parse_node)]
        nodes: Vec<NodeAt>,
        /// Extra host name or IP address to add to the certificates, e.g. for a load balancer
        /// (repeatable)
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Output directory, created if missing
        #[arg(long)]
        dir: PathBuf,
    },
    /// Validate an inventory for deploy/cluster.sh, and print it in the form that the script reads
    Inventory {
        /// The inventory; see deploy/cluster.conf for a sample
        file: PathBuf,
    },
    /// Wait until a node is ready and has synced with the named members, or report why it has not
    Wait(super::wait::Wait),
}

#[derive(Clone, Debug)]
pub struct NodeAt {
    name: String,
    /// A host name or an IP address.
    address: String,
}

impl NodeAt {
    pub(super) fn at(&self, port: u16) -> String {
        let ip = self.address.parse::<IpAddr>();
        ip.map_or_else(
            |_| format!("{}:{port}", self.address),
            |ip| SocketAddr::new(ip, port).to_string(),
        )
    }
}

pub(super) fn parse_node(text: &str) -> Result<NodeAt, String> {
    let (name, address) =
        text.split_once('=').ok_or("expected NAME=ADDRESS, e.g. edge-1=10.0.0.1")?;
    identity::check_name(name).map_err(|error| error.to_string())?;
    certificate::check_host(address).map_err(|error| error.to_string())?;
    Ok(NodeAt { name: name.to_owned(), address: address.to_owned() })
}

pub fn init(nodes: &[NodeAt], hosts: &[String], dir: &Path, out: &mut Output<'_>) -> Result {
    let mut names = BTreeSet::new();
    if let Some(twice) = nodes.iter().find(|node| !names.insert(&node.name)) {
        return Err(CliError::Usage(format!("node {} is listed twice", twice.name)));
    }
    make_keys(dir)?;
    for node in nodes {
        write_host(dir, node, hosts, &configuration(node, nodes))?;
    }
    let hosts = dir.join("hosts");
    if out.is_json() {
        return out.line(&json!({ "hosts": hosts, "nodes": names }).to_string());
    }
    for node in nodes {
        let from = printable(&hosts.join(&node.name).display().to_string());
        out.line(&format!("wrote {from}: copy it to /etc/kvs on {}", node.address))?;
    }
    out.line("next: start kvs on each host, then run `kvs quorum init` (or use deploy/cluster.sh)")
}

/// Creates the CA, cluster secret and token key if they do not exist yet.
fn make_keys(dir: &Path) -> Result {
    files::make_dir(dir)?;
    let ca = dir.join("ca.pem");
    let gossip = dir.join("gossip.key");
    let ops = dir.join("ops.key");
    if !ca.exists() {
        identity::write_ca(dir, false)?;
    }
    if !gossip.exists() {
        files::write(&gossip, &new_secret(), false)?;
    }
    if !ops.exists() {
        // Overwrite any leftover public key, which is useless without its private key.
        token::write_keys(&ops, true)?;
    }
    Ok(())
}

/// Issues a certificate for `hosts`, unless the node has one that fits and is not due for renewal.
fn ensure_certificate(dir: &Path, name: &str, hosts: &[String]) -> Result {
    let cert = dir.join(format!("{name}.pem"));
    let found = files::read(&cert).ok().and_then(|pem| certificate::describe(&pem).ok());
    let Some(found) = found.filter(|found| hosts.iter().all(|host| found.covers(host))) else {
        return identity::write_node(dir, name, hosts, true).map(drop);
    };
    let clock = Clock::system();
    let expires_at = Timestamp::from_rfc3339(&found.not_after).unwrap_or_default();
    let settings = PeerConfig {
        listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        advertise: None,
        ca: Some(dir.join("ca.pem")),
        cert: Some(cert),
        key: Some(dir.join(format!("{name}-key.pem"))),
    };
    let is_usable = peer::check_files(&settings, name, &clock).faults.is_empty();
    if !is_usable || expires_at.since(clock.now()) < RENEW_BEFORE {
        // This keeps any further hosts that an earlier run has added.
        identity::write_node(dir, name, &[], true)?;
    }
    Ok(())
}

/// Regenerates one host's directory from the current keys.
fn write_host(dir: &Path, node: &NodeAt, hosts: &[String], configuration: &str) -> Result {
    let NodeAt { name, address } = node;
    let cert = dir.join(format!("{name}.pem"));
    let key = dir.join(format!("{name}-key.pem"));
    ensure_certificate(dir, name, &[std::slice::from_ref(address), hosts].concat())?;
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
    let listed = |dir: &Path| -> Vec<PathBuf> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(|path| path.to_string_lossy().ends_with(".pub.pem"))
            .collect()
    };
    // Clear out old public keys, so that a deleted key no longer grants access.
    for old in listed(&keys) {
        let _ = fs::remove_file(old);
    }
    for key in listed(dir) {
        let name = key.file_name().unwrap_or_default();
        files::write(&keys.join(name), &files::read(&key)?, true)?;
    }
    let network =
        if address.parse::<IpAddr>().is_ok() { NETWORK_OPTIONAL } else { NETWORK_AWAITED };
    files::write(&host.join("kvs.service"), &UNIT.replace(NETWORK_OPTIONAL, network), true)?;
    files::write(&host.join("kvs.toml"), configuration, true)
}

/// Returns a node's `kvs.toml`.
fn configuration(node: &NodeAt, seeds: &[NodeAt]) -> String {
    let seeds: Vec<_> = seeds.iter().map(|seed| format!("\"{}\"", seed.at(7946))).collect();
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
    use kvs_runtime::config::Config;

    fn init(dir: &Path, nodes: &[&str]) -> Result {
        let nodes: Vec<_> = nodes.iter().map(|text| parse_node(text).unwrap()).collect();
        super::init(
            &nodes,
            &[],
            dir,
            &mut Output::new(&mut Vec::new(), crate::output::Format::Text),
        )
    }

    fn load(dir: &Path, host: &str) -> Config {
        let file = dir.join("hosts").join(host).join("kvs.toml");
        Config::load(Some(&file), &BTreeMap::new(), &[]).unwrap()
    }

    #[test]
    fn a_certificate_that_no_longer_fits_is_reissued() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let read = |path: &str| fs::read_to_string(dir.join(path)).unwrap();
        let run = |node| {
            init(dir, &[node]).unwrap();
            certificate::describe(&read("hosts/a/node.pem")).unwrap()
        };
        run("a=10.0.0.1");
        let moved = run("a=0::1");
        assert_eq!(moved.addresses, ["::1"]);
        assert_eq!(run("a=0::1"), moved);

        identity::write_ca(dir, true).unwrap();
        assert_eq!(run("a=::1").issuer, certificate::describe(&read("ca.pem")).unwrap().subject);

        let long_ago = Clock::system().now().micros() - 720 * 86_400_000_000;
        let clock = Clock::from_source(kvs_runtime::clock::Fixed::new(long_ago, 1));
        let hosts = ["::1".to_owned(), "balancer".to_owned()];
        let made =
            certificate::make_node(&clock, &read("ca.pem"), &read("ca-key.pem"), "a", &hosts);
        let (cert, key) = made.unwrap();
        fs::write(dir.join("a.pem"), cert).unwrap();
        fs::write(dir.join("a-key.pem"), key).unwrap();
        let renewed = run("a=::1");
        assert!(renewed.not_after >= moved.not_after && renewed.covers("balancer"), "{renewed:?}");
    }

    #[test]
    fn each_host_gets_a_valid_configuration_and_keys_are_reused() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("prod");
        let nodes = ["a=localhost", "b=::1"];
        let run = |nodes: &[&str]| init(&dir, nodes);
        run(&nodes[..1]).unwrap();
        let read = |path: &str| fs::read_to_string(dir.join(path)).unwrap();
        let before = ["ca.pem", "gossip.key", "a.pem", "hosts/a/keys/ops.pub.pem"].map(read);
        run(&nodes).unwrap();
        assert_eq!(before, ["ca.pem", "gossip.key", "a.pem", "hosts/a/keys/ops.pub.pem"].map(read));
        assert!(read("hosts/a/kvs.toml").contains(r#"seeds = ["localhost:7946", "[::1]:7946"]"#));
        for (host, is_name) in [("a", true), ("b", false)] {
            load(&dir, host);
            let unit = read(&format!("hosts/{host}/kvs.service"));
            assert_eq!(unit.contains(NETWORK_AWAITED), is_name, "only a name needs the network");
        }
        assert!(run(&[nodes[0], nodes[0]]).is_err(), "twice");
        for bad in ["a", "a=host:80", "a=", "=10.0.0.1", "ca=10.0.0.1"] {
            assert!(parse_node(bad).is_err(), "{bad}");
        }
    }
}
