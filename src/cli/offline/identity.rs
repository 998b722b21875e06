//! The `cert` and `gossip-key` commands, which create the credentials nodes need to join a cluster.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::{Value, json};

use super::files;
use crate::error::{CliError, Result};
use crate::output::{Output, printable};
use kvs_core::model::Member;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::system;
use kvs_runtime::certificate;
use kvs_runtime::clock::Clock;

/// The file beside a CA whose certificates lead back to the CAs before it. Its name cannot be a node's.
pub(crate) const CHAIN: &str = "ca_chain.pem";

#[derive(Debug, Subcommand)]
pub(crate) enum Cert {
    /// Create a certificate authority (CA) for a cluster: ca.pem and ca-key.pem
    Ca {
        /// Output directory, created if missing
        #[arg(long)]
        dir: PathBuf,
        /// Overwrite an existing CA. Nodes that use the new ca.pem will reject certificates signed
        /// by the old one
        #[arg(long)]
        force: bool,
        /// Have the CA in this directory sign the new CA, so that sites that know only the old CA
        /// can still connect. Never use this after credentials have been stolen
        #[arg(long, value_name = "DIR")]
        signed_by: Option<PathBuf>,
    },
    /// Create a node certificate signed by the CA: NAME.pem and NAME-key.pem
    Node {
        /// Node name. Must match its node.name setting
        name: String,
        /// Directory containing the CA. The new files are written here too
        #[arg(long)]
        dir: PathBuf,
        /// Extra host name or IP address for the node (repeatable). When replacing a certificate,
        /// defaults to the hosts in the old one
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Overwrite the node's certificate and private key
        #[arg(long)]
        force: bool,
    },
    /// Show the certificates in a file
    Show {
        /// PEM file to read
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GossipKeyCommand {
    /// Create the secret for a new cluster
    New {
        /// Output file. Missing directories are created
        #[arg(long)]
        file: PathBuf,
        /// Overwrite an existing file. Nodes that use the new secret will form a separate cluster
        #[arg(long)]
        force: bool,
    },
    /// Write a new gossip key to a running node's secret file
    ///
    /// The node picks up the change within seconds and distributes the new gossip key. The old
    /// gossip key stays in use until every connected member has the new one. Members that are
    /// offline get it when they reconnect.
    Rotate {
        /// The node's secret file (`gossip.key_file`)
        #[arg(long)]
        file: PathBuf,
    },
}

pub(crate) fn cert(command: Cert, out: &mut Output<'_>) -> Result {
    match command {
        Cert::Ca { dir, force, signed_by } => {
            let next = format!(
                "run `kvs cert node NAME --dir {}` for each node; keep ca-key.pem off the nodes",
                dir.display()
            );
            print_written(out, &write_ca(&dir, signed_by.as_deref(), force)?, &next)
        }
        Cert::Node { name, dir, hosts, force } => {
            let next = "copy these and ca.pem to the node, and set peer.cert, peer.key and peer.ca";
            print_written(out, &write_node(&dir, &name, &hosts, force)?, next)
        }
        Cert::Show { file } => print_certificate(&file, out),
    }
}

pub(crate) fn gossip_key(command: &GossipKeyCommand, out: &mut Output<'_>) -> Result {
    let (file, next) = match command {
        GossipKeyCommand::New { file, force } => {
            file.parent().map_or(Ok(()), files::make_dir)?;
            files::write(file, &new_secret(), *force)?;
            (file, "copy it to every node and point gossip.key_file at it; keep it secret")
        }
        GossipKeyCommand::Rotate { file } => {
            let key = system::GossipKey(Clock::system().random());
            files::write(file, &read_secret(file)?.with_gossip_key(key).to_text(), true)?;
            (file, "once the node logs that all members have switched keys, copy the file to them")
        }
    };
    print_written(out, std::slice::from_ref(file), next)
}

/// Creates a CA in `dir`, which the one in `signer` signs too. Returns the paths of its files.
pub(crate) fn write_ca(dir: &Path, signer: Option<&Path>, force: bool) -> Result<Vec<PathBuf>> {
    let clock = Clock::system();
    let (cert_pem, key_pem) = certificate::make_ca(&clock).map_err(CliError::usage)?;
    let sign = |signer: &Path| {
        let read = |name| files::read(&signer.join(name));
        let old = (&*read("ca.pem")?, &*read("ca-key.pem")?);
        let earlier = files::read_optional(&signer.join(CHAIN))?;
        certificate::cross_sign(&clock, old, (&cert_pem, &key_pem), &earlier)
            .map_err(CliError::usage)
    };
    let chain_pem = signer.map(sign).transpose()?;
    let [cert, key, chain] = ["ca.pem", "ca-key.pem", CHAIN].map(|name| dir.join(name));
    files::write_pair((&cert, &cert_pem), (&key, &key_pem), force)?;
    let Some(chain_pem) = chain_pem else {
        // It was the previous CA's.
        let _ = std::fs::remove_file(chain);
        return Ok(vec![cert, key]);
    };
    files::write(&chain, &chain_pem, true)?;
    Ok(vec![cert, key, chain])
}

/// Issues a node certificate from the CA in `dir`. Returns the paths of the certificate and key.
fn write_node(dir: &Path, name: &str, hosts: &[String], force: bool) -> Result<[PathBuf; 2]> {
    check_name(name)?;
    let read = |name: &str| {
        let file = dir.join(name);
        files::read(&file).map_err(|error| {
            if file.exists() {
                return error;
            }
            let dir = dir.display();
            CliError::Usage(format!("{error}; create a CA with `kvs cert ca --dir {dir}`"))
        })
    };
    let ca = read("ca.pem")?;
    let ca_key = read("ca-key.pem")?;
    let cert = dir.join(format!("{name}.pem"));
    let key = dir.join(format!("{name}-key.pem"));
    let before = || hosts_in(&files::read(&cert).unwrap_or_default());
    let hosts = if hosts.is_empty() { before() } else { hosts.to_vec() };
    let (cert_pem, key_pem) = certificate::make_node(&Clock::system(), &ca, &ca_key, name, &hosts)
        .map_err(CliError::usage)?;
    let cert_pem = cert_pem + &files::read_optional(&dir.join(CHAIN))?;
    files::write_pair((&cert, &cert_pem), (&key, &key_pem), force)?;
    Ok([cert, key])
}

/// Returns the hosts in an existing certificate, so that renewing it does not break HTTPS clients.
pub(crate) fn hosts_in(cert_pem: &str) -> Vec<String> {
    let before = certificate::describe(cert_pem);
    before.map_or_default(|before| [before.names, before.addresses].concat())
}

fn print_certificate(file: &Path, out: &mut Output<'_>) -> Result {
    let all = certificate::describe_all(&files::read(file)?)
        .map_err(|error| CliError::Usage(format!("{}: {error}", file.display())))?;
    for (at, description) in all.iter().map(|one| json!(one)).enumerate() {
        if out.is_json() {
            out.json(description.to_string().as_bytes())?;
            continue;
        }
        if at > 0 {
            out.line("")?;
        }
        for (name, value) in description.as_object().into_iter().flatten() {
            out.line(&format!("{:<12} {}", name.replace('_', " "), format_field(value)))?;
        }
    }
    Ok(())
}

/// Formats a certificate field for text output.
fn format_field(value: &Value) -> String {
    match value {
        Value::String(text) => printable(text),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Array(items) if items.is_empty() => "none".to_owned(),
        Value::Array(items) => items.iter().map(format_field).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

/// Lists the files that were written and suggests the next step.
fn print_written(out: &mut Output<'_>, paths: &[PathBuf], next: &str) -> Result {
    let paths: Vec<_> = paths.iter().map(|path| path.display().to_string()).collect();
    paths.iter().try_for_each(|path| out.text_only(&format!("wrote {path}")))?;
    out.json_or_text(json!({ "written": paths }).to_string(), &format!("next: {next}"))
}

/// Rejects invalid node names, and names whose files would overwrite the CA's or another node's.
pub(crate) fn check_name(name: &str) -> Result {
    Member::check_name(name).map_err(|e| CliError::Usage(format!("node.name: {e}")))?;
    if name == "ca" || name.ends_with("-key") {
        let problem = "could overwrite other certificate files; choose another name";
        return Err(CliError::Usage(format!("a node named `{name}` {problem}")));
    }
    Ok(())
}

pub(crate) fn read_secret(file: &Path) -> Result<Secret> {
    let secret = Secret::parse(&files::read(file)?);
    secret.map_err(|error| CliError::Usage(format!("{}: {error}", file.display())))
}

/// Generates the contents of a new secret file.
pub(crate) fn new_secret() -> String {
    Secret::from_entropy(Clock::system().random()).to_text()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::output::Format;

    fn run(command: Cert, format: Format) -> Result<String> {
        let mut bytes = Vec::new();
        cert(command, &mut Output::new(&mut bytes, format))?;
        Ok(String::from_utf8(bytes).unwrap())
    }

    fn node(dir: &Path, name: &str, force: bool) -> Cert {
        let hosts = vec!["10.0.0.1".to_owned()];
        Cert::Node { name: name.to_owned(), dir: dir.to_owned(), hosts, force }
    }

    #[test]
    fn an_authority_and_a_node_get_their_files() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("certs");
        let early = run(node(&dir, "n1", false), Format::Text).expect_err("no authority");
        assert!(early.to_string().contains("kvs cert ca --dir"), "{early}");
        let ca = |force| Cert::Ca { dir: dir.clone(), force, signed_by: None };
        assert!(run(ca(false), Format::Text).unwrap().contains("next: run `kvs cert node NAME"));
        let twice = run(ca(false), Format::Text).expect_err("it exists");
        assert!(twice.to_string().contains("--force"), "{twice}");
        let json = run(node(&dir, "n1", false), Format::Json).unwrap();
        let written: Value = serde_json::from_str(&json).unwrap();
        assert_eq!(written["written"].as_array().map(Vec::len), Some(2));
        let print_certificate =
            || run(Cert::Show { file: dir.join("n1.pem") }, Format::Text).unwrap();
        let shown = print_certificate();
        assert!(shown.contains("is ca        no") && shown.contains("n1"), "{shown}");
        let renewed =
            Cert::Node { name: "n1".into(), dir: dir.clone(), hosts: Vec::new(), force: true };
        run(renewed, Format::Text).unwrap();
        assert!(print_certificate().contains("10.0.0.1"), "renewal must keep the addresses");
    }

    #[test]
    fn names_that_would_overwrite_other_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        write_ca(dir.path(), None, false).unwrap();
        for name in ["ca", "ca-key", "n1-key", "", "../n1", "a/b", "a\nb"] {
            let error = run(node(dir.path(), name, true), Format::Text).expect_err(name);
            assert_eq!(error.exit_code(), 2, "{name}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn secrets_differ() {
        let dir = tempfile::tempdir().unwrap();
        let make = |name: &str| {
            let file = dir.path().join("keys").join(name);
            let command = GossipKeyCommand::New { file: file.clone(), force: false };
            gossip_key(&command, &mut Output::new(&mut Vec::new(), Format::Text)).unwrap();
            fs::read_to_string(file).unwrap()
        };
        let first = make("a");
        let other = make("b");
        assert_ne!(first, other);
        let file = dir.path().join("keys/a");
        let command = GossipKeyCommand::Rotate { file: file.clone() };
        gossip_key(&command, &mut Output::new(&mut Vec::new(), Format::Text)).unwrap();
        let (before, after) = [first, fs::read_to_string(file).unwrap()]
            .map(|text| Secret::parse(&text).unwrap())
            .into();
        assert_eq!(before.cluster_id(), after.cluster_id());
        assert_ne!(before.gossip_key(), after.gossip_key());
    }
}
