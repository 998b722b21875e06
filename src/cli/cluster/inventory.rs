//! The inventory of `deploy/cluster.sh`, and the files that describe a node on its host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{CliError, Result};
use crate::offline::identity;
use kvs_runtime::config::Config;
use kvs_runtime::{certificate, input};

const UNIT: &str = include_str!("../../../deploy/systemd/kvs.service");
/// The unit's line about the network, and its replacement for a node that has to resolve a name.
const NETWORK_OPTIONAL: &str = "\nAfter=network.target\n";
const NETWORK_AWAITED: &str = "\nWants=network-online.target\nAfter=network-online.target\n";

/// The settings that [`Node::configuration`] writes and that the script relies on.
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

/// A member and its host.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub name: String,
    /// The host name or IP address that peers and clients connect to.
    pub address: String,
    /// The host's own address. It differs from `address` behind NAT.
    pub private: String,
    /// The name that ssh connects to.
    pub ssh: String,
}

impl Node {
    /// Parses `NAME=ADDRESS`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (name, address) =
            text.split_once('=').ok_or("expected NAME=ADDRESS, e.g. edge-1=10.0.0.1")?;
        identity::check_name(name).map_err(|error| error.to_string())?;
        certificate::check_host(address).map_err(|error| error.to_string())?;
        let [name, address, private, ssh] = [name, address, address, address].map(str::to_owned);
        Ok(Self { name, address, private, ssh })
    }

    /// Where clients reach it.
    pub(crate) fn url(&self) -> String {
        format!("https://{}", with_port(&self.address, 8080))
    }

    /// Where its own host reaches it.
    pub(crate) fn private_url(&self) -> String {
        format!("https://{}", with_port(&self.private, 8080))
    }

    /// Where members and sites reach it.
    pub(crate) fn peer_address(&self) -> String {
        with_port(&self.address, 7947)
    }

    /// The names and addresses that its certificate needs, if clients also use `shared` ones.
    pub(crate) fn certificate_hosts(&self, shared: &[String]) -> Vec<String> {
        [&self.address, &self.private].into_iter().chain(shared).cloned().collect()
    }

    /// Returns its `kvs.service`.
    pub(crate) fn systemd_unit(&self) -> String {
        let has_name =
            self.certificate_hosts(&[]).iter().any(|host| host.parse::<IpAddr>().is_err());
        UNIT.replace(NETWORK_OPTIONAL, if has_name { NETWORK_AWAITED } else { NETWORK_OPTIONAL })
    }

    /// Returns its `kvs.toml`.
    pub(crate) fn configuration(&self, seeds: &[Node]) -> String {
        let seeds = seeds.iter().map(|seed| format!("\"{}\"", with_port(&seed.address, 7946)));
        let addresses = |port| {
            let listen = format!("listen = \"{}\"", with_port(&self.private, port));
            if self.private == self.address {
                return listen;
            }
            format!("{listen}\nadvertise = \"{}\"", with_port(&self.address, port))
        };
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
{gossip}
seeds = [{seeds}]
key_file = "/etc/kvs/gossip.key"

[peer]
{peer}
ca = "/etc/kvs/ca.pem"
cert = "/etc/kvs/node.pem"
key = "/etc/kvs/node-key.pem"
"#,
            name = self.name,
            http = with_port(&self.private, 8080),
            gossip = addresses(7946),
            peer = addresses(7947),
            seeds = seeds.collect::<Vec<_>>().join(", "),
        )
    }
}

fn with_port(host: &str, port: u16) -> String {
    let ip = host.parse::<IpAddr>();
    ip.map_or_else(|_| format!("{host}:{port}"), |ip| SocketAddr::new(ip, port).to_string())
}

/// A valid inventory. `deploy/cluster.conf` describes its lines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// The directory of the keys.
    pub keys: PathBuf,
    pub login: String,
    /// There is at least one.
    pub nodes: Vec<Node>,
    /// Further names for every certificate.
    pub balancers: Vec<String>,
    /// The settings, as systemd's `EnvironmentFile`.
    pub environment: String,
    pub token_lifetime_max: Duration,
}

#[derive(Default)]
struct Reader {
    inventory: Inventory,
    /// What may occur only once, such as `the node a`.
    seen: BTreeSet<String>,
    settings: Vec<(String, String)>,
}

impl Inventory {
    /// Parses the `text` of `file`, or fails with all its problems.
    pub(crate) fn parse(file: &Path, text: &str) -> Result<Self> {
        let place = file.display().to_string();
        let settings = MANAGED.map(|key| (key.to_owned(), "x".to_owned())).into();
        let inventory = Self { keys: "keys".into(), login: "root".into(), ..Self::default() };
        let mut reader = Reader { inventory, settings, ..Reader::default() };
        let mut faults = Vec::new();
        for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\r', '\n'])) {
            let words = line.split_whitespace().take_while(|it| !it.starts_with('#'));
            if let Err(problem) = reader.add(&words.collect::<Vec<_>>()) {
                faults.push(format!("{place}:{number}: {problem}"));
            }
        }
        let loaded = Config::load_unchecked(None, &BTreeMap::new(), &reader.settings)?;
        let invalid = loaded.faults.iter();
        faults.extend(invalid.map(|fault| fault.to_string().replace("--set", &place)));
        let mut inventory = reader.inventory;
        if faults.is_empty() && inventory.nodes.is_empty() {
            faults.push(format!("{place} lists no nodes; add a line: node NAME ADDRESS"));
        }
        if let Some(node) = inventory.balancers.iter().find_map(|name| inventory.node(name)) {
            let name = &node.name;
            faults.push(format!("{place}: every node could pose as {name}; rename the balancer"));
        }
        let keys = input::path_from(&file.with_file_name(""), &inventory.keys);
        inventory.keys = keys.map_err(CliError::file("use", &inventory.keys))?;
        inventory.token_lifetime_max = loaded.config.auth.token_lifetime_max;
        if faults.is_empty() { Ok(inventory) } else { Err(CliError::Faults(faults)) }
    }

    pub(crate) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name)
    }
}

impl Reader {
    fn add(&mut self, words: &[&str]) -> Result<(), String> {
        match *words {
            // The script reads `program` itself, because it has to find this binary first.
            [] | ["program", _] | ["program", _, _] => Ok(()),
            ["keys", dir] => {
                self.check_unique("keys".into()).map(|()| self.inventory.keys = dir.into())
            }
            ["login", user] => {
                check_not_option(user)?;
                self.check_unique("login".into()).map(|()| self.inventory.login = user.into())
            }
            ["node", name, address] => self.add_node(name, address, address),
            ["node", name, address, ssh] => self.add_node(name, address, ssh),
            ["nat", name, private] => self.add_nat(name, private),
            ["balancer", name] => {
                normalize_host(name).map(|name| self.inventory.balancers.push(name))
            }
            ["set", key, ref value @ ..] if !value.is_empty() => self.set(key, &value.join(" ")),
            ["site", name, ..] => Err(format!(
                "the inventory lists only members; delete this line and run: kvs site add {name}"
            )),
            _ => Err("expected `node NAME ADDRESS [HOST]`, `nat NAME ADDRESS`, `balancer NAME`, \
                      `set KEY VALUE`, `keys DIR`, `login USER` or `program FILE [ARCHITECTURE]`"
                .to_owned()),
        }
    }

    fn check_unique(&mut self, what: String) -> Result<(), String> {
        self.seen.replace(what).map_or(Ok(()), |what| Err(format!("{what} is listed twice")))
    }

    fn add_node(&mut self, name: &str, address: &str, ssh: &str) -> Result<(), String> {
        check_not_option(ssh)?;
        let address = normalize_host(address)?;
        let node = Node { ssh: ssh.to_owned(), ..Node::parse(&format!("{name}={address}"))? };
        self.check_unique(format!("the node {name}"))?;
        self.check_unique(format!("the address {address}"))?;
        self.check_unique(format!("the host {ssh}"))?;
        self.inventory.nodes.push(node);
        Ok(())
    }

    fn add_nat(&mut self, name: &str, private: &str) -> Result<(), String> {
        self.check_unique(format!("nat {name}"))?;
        let node = self.inventory.nodes.iter_mut().find(|node| node.name == name);
        node.ok_or(format!("list the node {name} before this line"))?.private =
            normalize_host(private)?;
        Ok(())
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        check_settable(key, value.trim_matches('"'))?;
        self.check_unique(key.to_owned())?;
        self.settings.push((key.to_owned(), value.to_owned()));
        let variable = key.to_uppercase().replace('.', "__");
        let escaped = value.replace('\\', r"\\").replace('"', "\\\"");
        self.inventory.environment.extend(["KVS_", &variable, "=\"", &escaped, "\"\n"]);
        Ok(())
    }
}

/// Messages suggest ssh commands with these words, and ssh itself may pass them to a `ProxyCommand`.
fn check_not_option(word: &str) -> Result<(), String> {
    if word.starts_with('-') {
        return Err(format!(
            "ssh would take `{word}` for an option; put options in ~/.ssh/config instead"
        ));
    }
    Ok(())
}

/// Returns a host name or an IP address in its plainest form.
fn normalize_host(text: &str) -> Result<String, String> {
    certificate::check_host(text).map_err(|error| error.to_string())?;
    Ok(text.parse().map_or(text.to_lowercase(), |ip: IpAddr| ip.to_string()))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_host_or_login_can_be_an_option_of_ssh() {
        for text in ["node a 10.0.0.1 -oPort=1", "login -oPort=1\nnode a 10.0.0.1"] {
            let error = Inventory::parse(Path::new("cluster.conf"), text).unwrap_err();
            assert!(error.to_string().contains("`-oPort=1` for an option"), "{error}");
        }
    }

    #[test]
    fn an_inventory_may_have_comments_host_names_ipv6_nat_and_any_line_ends() {
        let parse = |text| Inventory::parse(Path::new("prod/cluster.conf"), text).unwrap();
        assert_eq!(parse(include_str!("../../../deploy/cluster.conf")).nodes.len(), 3);
        let inventory = parse(
            "# ours\r\nset http.hosts [\"a\", \"b\"] # two\r\nnode a fd00:0::1 jump\n\nnode b B.test\n\
             nat b 10.0.0.2\nbalancer kvs.test",
        );
        assert_eq!(inventory.environment, "KVS_HTTP__HOSTS=\"[\\\"a\\\", \\\"b\\\"]\"\n");
        assert_eq!(inventory.keys, Path::new("prod/keys"));
        let [a, b] = &inventory.nodes[..] else { panic!("two nodes") };
        assert_eq!((a.url().as_str(), a.ssh.as_str()), ("https://[fd00::1]:8080", "jump"));
        assert_eq!(b.certificate_hosts(&inventory.balancers), ["b.test", "10.0.0.2", "kvs.test"]);
        let configuration = b.configuration(&inventory.nodes);
        assert!(configuration.contains("listen = \"10.0.0.2:7947\"\nadvertise = \"b.test:7947\""));
        assert!(configuration.contains(r#"seeds = ["[fd00::1]:7946", "b.test:7946"]"#));
        assert!(
            b.systemd_unit().contains(NETWORK_AWAITED)
                && !a.systemd_unit().contains(NETWORK_AWAITED)
        );
    }
}
