//! The `cluster init` command, which generates the files for every host in a cluster.
//!
//! Existing credentials are reused, so it is safe to run again after adding a node or a signing
//! key.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::json;

use super::deploy::{Files, Keys, Plan, write_files};
use super::inventory::Node;
use crate::error::{CliError, Result};
use crate::output::{Output, printable};
use kvs_runtime::clock::Clock;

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
expires within 30 days or no longer fits the CA or its node's address. A certificate keeps its
earlier addresses; to drop them, delete NAME.pem first.";

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Generate the configuration, certificate, secrets and systemd unit for each host
    #[command(after_help = AFTER_HELP)]
    Init {
        /// A node's name and the address other machines use to reach it (repeatable)
        #[arg(long = "node", value_name = "NAME=ADDRESS", required = true)]
        #[arg(value_parser = Node::parse)]
        nodes: Vec<Node>,
        /// Extra host name or IP address to add to the certificates, e.g. for a load balancer
        /// (repeatable)
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Output directory, created if missing
        #[arg(long)]
        dir: PathBuf,
    },
    /// Work out the next steps of deploy/cluster.sh, which calls this
    #[command(hide = true)]
    Plan(Plan),
    /// Wait until a node is ready and has synced with the named members, or report why it has not
    Wait(super::wait::Wait),
}

pub(crate) fn init(nodes: &[Node], hosts: &[String], dir: &Path, out: &mut Output<'_>) -> Result {
    let mut names = BTreeSet::new();
    if let Some(twice) = nodes.iter().find(|node| !names.insert(&node.name)) {
        return Err(CliError::Usage(format!("node {} is listed twice", twice.name)));
    }
    let found = Keys::read(dir)?;
    let mut keys = found.clone();
    keys.create_or_renew(nodes, hosts, &Clock::system())?;
    write_files(dir, &keys.changes_since(&found))?;
    for node in nodes {
        write_host(&dir.join("hosts").join(&node.name), node, nodes, &keys)?;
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

/// Regenerates one host's directory from the current keys.
fn write_host(dir: &Path, node: &Node, seeds: &[Node], keys: &Keys) -> Result {
    // A deleted key must no longer grant access.
    let _ = fs::remove_dir_all(dir.join("keys"));
    let mut files: Files = keys.certificates_for(&node.name);
    files.extend(keys.secret_file());
    files.insert("kvs.service".into(), node.systemd_unit());
    files.insert("kvs.toml".into(), node.configuration(seeds));
    write_files(dir, &files.into_iter().map(|(name, text)| (name, Some(text))).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::offline::identity;
    use kvs_runtime::certificate;
    use kvs_runtime::config::Config;

    fn init(dir: &Path, nodes: &[&str]) -> Result {
        let nodes: Vec<_> = nodes.iter().map(|text| Node::parse(text).unwrap()).collect();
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
        assert_eq!(moved.addresses, ["::1", "10.0.0.1"]);
        assert_eq!(run("a=0::1"), moved);

        identity::write_ca(dir, None, true).unwrap();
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
        for host in ["a", "b"] {
            load(&dir, host);
        }
        assert!(run(&[nodes[0], nodes[0]]).is_err(), "twice");
        for bad in ["a", "a=host:80", "a=", "=10.0.0.1", "ca=10.0.0.1"] {
            assert!(Node::parse(bad).is_err(), "{bad}");
        }
    }
}
