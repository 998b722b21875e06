//! The `cluster inventory` command, which validates the inventory of `deploy/cluster.sh`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use super::init::parse_node;
use crate::error::{CliError, Result};
use crate::offline::files;
use crate::output::Output;
use kvs_runtime::config::Config;

/// The settings that `cluster init` writes and that the script relies on.
const MANAGED: [&str; 10] = [
    "node.name",
    "node.data_dir",
    "http.tls.cert",
    "http.tls.key",
    "auth.keys_dir",
    "backup.dir",
    "gossip.key_file",
    "peer.ca",
    "peer.cert",
    "peer.key",
];

#[derive(Default)]
struct Inventory {
    /// What may occur only once, such as `the node a`.
    seen: BTreeSet<String>,
    settings: Vec<(String, String)>,
}

/// Prints the directives in the form that the script reads, or fails with all the problems.
pub fn inventory(file: &Path, out: &mut Output<'_>) -> Result {
    let place = file.display().to_string();
    let placeholders = MANAGED.map(|key| (key.to_owned(), "x".to_owned()));
    let mut inventory = Inventory { settings: placeholders.into(), ..Inventory::default() };
    let (mut lines, mut faults) = (Vec::new(), Vec::new());
    for (number, line) in (1..).zip(files::read(file)?.lines()) {
        let words: Vec<_> = line.split_whitespace().take_while(|it| !it.starts_with('#')).collect();
        match inventory.add(&words) {
            Ok(line) => lines.extend(line),
            Err(problem) => faults.push(format!("{place}:{number}: {problem}")),
        }
    }
    let invalid = Config::examine(None, &BTreeMap::new(), &inventory.settings)?.faults;
    faults.extend(invalid.iter().map(|fault| fault.to_string().replace("--set", &place)));
    if faults.is_empty() && !lines.iter().any(|line| line.starts_with("node ")) {
        faults.push(format!("{place} lists no nodes; add a line: node NAME ADDRESS"));
    }
    if faults.is_empty() { out.line(&lines.join("\n")) } else { Err(CliError::Faults(faults)) }
}

impl Inventory {
    fn add(&mut self, words: &[&str]) -> Result<Option<String>, String> {
        let line = match *words {
            // The script reads `program` itself, because it has to find this binary first.
            [] | ["program", _] | ["program", _, _] => return Ok(None),
            [word @ ("keys" | "login"), _] => self.once(word.to_owned()).map(|()| words.join(" ")),
            ["node", name, address] => self.node(name, address, address),
            ["node", name, address, host] => self.node(name, address, host),
            ["set", key, ref value @ ..] if !value.is_empty() => self.set(key, &value.join(" ")),
            ["site", name, ..] => Err(format!(
                "the inventory lists only members; delete this line and run: kvs site add {name}"
            )),
            _ => Err("expected `node NAME ADDRESS [HOST]`, `set KEY VALUE`, `keys DIR`, `login \
                      USER` or `program FILE [ARCHITECTURE]`"
                .to_owned()),
        };
        line.map(Some)
    }

    fn once(&mut self, what: String) -> Result<(), String> {
        self.seen.replace(what).map_or(Ok(()), |what| Err(format!("{what} is listed twice")))
    }

    fn node(&mut self, name: &str, address: &str, host: &str) -> Result<String, String> {
        let address = address.parse().map_or(address.to_lowercase(), |ip: IpAddr| ip.to_string());
        let node = parse_node(&format!("{name}={address}"))?;
        self.once(format!("the node {name}"))?;
        self.once(format!("the address {address}"))?;
        self.once(format!("the host {host}"))?;
        Ok(format!("node {name} {address} {host} https://{}", node.at(8080)))
    }

    /// Returns the setting as a line for systemd's `EnvironmentFile`.
    fn set(&mut self, key: &str, value: &str) -> Result<String, String> {
        check_settable(key, value.trim_matches('"'))?;
        self.once(key.to_owned())?;
        self.settings.push((key.to_owned(), value.to_owned()));
        let escaped = value.replace('\\', r"\\").replace('"', "\\\"");
        Ok(format!("set KVS_{}=\"{escaped}\"", key.to_uppercase().replace('.', "__")))
    }
}

fn check_settable(key: &str, value: &str) -> Result<(), String> {
    let on_all = |port| match value.parse::<SocketAddr>() {
        Ok(at) if at.ip().is_unspecified() && at.port() == port => Ok(()),
        _ => Err(format!("{key} applies to every node, so use 0.0.0.0:{port} or [::]:{port}")),
    };
    match key {
        "http.listen" => on_all(8080),
        "gossip.listen" => on_all(7946),
        "peer.listen" => on_all(7947),
        "backup.dir" if Path::new(value) == Path::new("/var/lib/kvs/backups") => Ok(()),
        "backup.dir" => Err("backup.dir must be /var/lib/kvs/backups, where the service can \
                             write; to use another disk, mount it there"
            .to_owned()),
        _ if MANAGED.contains(&key)
            || key.ends_with(".advertise")
            || key == "clustering_enabled" =>
        {
            Err(format!("deploy/cluster.sh manages {key}; delete this line"))
        }
        _ => Ok(()),
    }
}
