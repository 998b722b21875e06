//! Parses `HOST:PORT` addresses and proxy networks, with specific errors for common mistakes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use ipnet::IpNet;
use serde::Deserialize;

/// The DNS limit on the length of a host name.
const HOST_BYTES_MAX: usize = 253;

/// Resolves `HOST:PORT`. Prefers IPv4, because clients connect to 127.0.0.1 by default.
pub(super) fn resolve(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let (host, port) = host_and_port(text)?;
    let found = (host, port).to_socket_addrs();
    let found: Vec<_> = found.map_err(|e| format!("cannot resolve `{host}`: {e}"))?.collect();
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
    first.copied().ok_or_else(|| format!("`{host}` does not resolve to any address"))
}

/// If the setting `key` is an address whose host name does not resolve, returns the address to use
/// instead, or `None` to leave it unset, and a warning. A node has to start without its network.
pub(super) fn fallback_if_unresolved(
    key: &str,
    text: &str,
) -> Option<(Option<SocketAddr>, String)> {
    let (ip, instead) = match key {
        // Peers have to authenticate, but clients may not.
        "http.listen" => (Some(Ipv4Addr::LOCALHOST), "listening on 127.0.0.1"),
        "gossip.listen" | "peer.listen" => (Some(Ipv4Addr::UNSPECIFIED), "listening on 0.0.0.0"),
        "gossip.advertise" | "peer.advertise" => (None, "advertising the listen address"),
        _ => return None,
    };
    let (_, port) = host_and_port(text).ok()?;
    let problem = resolve(text).err()?;
    let warning = format!("{key}: {problem}; {instead} until it resolves");
    Some((ip.map(|ip| (ip, port).into()), warning))
}

/// Suggests a fix for a failed bind. The caller appends the name of the setting.
pub fn listen_advice(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => "stop the process using that port, or change",
        std::io::ErrorKind::AddrNotAvailable => {
            "no local interface has this address; check `ip address` and change"
        }
        std::io::ErrorKind::PermissionDenied => {
            "ports below 1024 require privileges; set a higher port in"
        }
        _ => "change",
    }
}

/// Checks that other nodes could connect to the address. Rejects port 0 and wildcard addresses.
pub(super) fn check_remote(text: &str) -> Result<(), String> {
    match host_and_port(text)? {
        (_, 0) => Err(format!("`{text}` has port 0, which is unreachable; use the actual port")),
        (host, _) if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) => {
            Err(format!("`{text}` is a wildcard address; use a specific one"))
        }
        _ => Ok(()),
    }
}

/// Splits `HOST:PORT`, stripping the brackets from an IPv6 address.
pub(super) fn host_and_port(text: &str) -> Result<(&str, u16), String> {
    if text.is_empty() {
        return Err("is empty; use HOST:PORT".to_owned());
    }
    if text.contains(char::is_whitespace) {
        return Err(format!("`{text}` contains a space; use HOST:PORT"));
    }
    if let Some((scheme, rest)) = text.split_once("://") {
        let rest = rest.trim_end_matches('/');
        return Err(format!("`{text}` is a URL; leave out `{scheme}://`: `{rest}`"));
    }
    if let Some(rest) = text.strip_prefix('[') {
        let split = rest.split_once("]:");
        let Some((host, port)) = split.filter(|(host, _)| host.parse::<Ipv6Addr>().is_ok()) else {
            return Err(format!("`{text}` is not an IPv6 address and port, such as `[::1]:8080`"));
        };
        return Ok((host, parse_port(text, port)?));
    }
    let Some((host, port)) = text.rsplit_once(':') else {
        let only_digits = text.bytes().all(|b| b.is_ascii_digit());
        return Err(if only_digits {
            format!(
                "`{text}` has no host; use 127.0.0.1:{text}, or 0.0.0.0:{text} for all addresses"
            )
        } else {
            format!("`{text}` has no port; use {text}:PORT")
        });
    };
    if host.contains(':') {
        return Err(format!(
            "`{text}` has more than one `:`; write an IPv6 address in brackets, like `[::1]:8080`"
        ));
    }
    if host.is_empty() || host == "*" {
        return Err(format!(
            "`{text}` has no host; use 127.0.0.1:{port}, or 0.0.0.0:{port} for all addresses"
        ));
    }
    check_host(text, host)?;
    Ok((host, parse_port(text, port)?))
}

fn check_host(text: &str, host: &str) -> Result<(), String> {
    let numeric = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if numeric && host.parse::<Ipv4Addr>().is_err() {
        return Err(format!(
            "`{host}` in `{text}` is not an IPv4 address (four numbers, 0 to 255)"
        ));
    }
    // A fully qualified name may end with a dot.
    let name = host.strip_suffix('.').unwrap_or(host);
    if host.len() > HOST_BYTES_MAX || !name.split('.').all(is_label) {
        return Err(format!("`{host}` in `{text}` is not a host name; use HOST:PORT"));
    }
    Ok(())
}

fn is_label(label: &str) -> bool {
    !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

fn parse_port(text: &str, port: &str) -> Result<u16, String> {
    // `parse` alone would accept a sign.
    let digits = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    match port.parse() {
        Ok(port) if digits => Ok(port),
        _ => Err(format!("`{port}` in `{text}` is not a port; use a number up to 65535")),
    }
}

/// The networks whose `X-Forwarded-For` headers are trusted.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct TrustedProxies(Vec<IpNet>);

impl TrustedProxies {
    /// Whether `address` belongs to a trusted proxy.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address))
    }

    /// Returns the network that per-address limits count `client` under. Loopback and trusted
    /// proxies are exempt and yield `None`, because many clients may share them.
    pub fn limited_network(&self, client: IpAddr) -> Option<IpAddr> {
        let client = client.to_canonical();
        let is_exempt = client.is_loopback() || self.contains(client);
        if is_exempt { None } else { Some(kvs_core::model::client_network(client)) }
    }
}

impl TryFrom<Vec<String>> for TrustedProxies {
    type Error = String;
    fn try_from(texts: Vec<String>) -> Result<Self, String> {
        texts.iter().map(|text| network(text)).collect::<Result<_, _>>().map(Self)
    }
}

fn network(text: &str) -> Result<IpNet, String> {
    let one = || text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
    let network = text.parse::<IpNet>().or_else(|_| one()).map_err(|_| {
        format!("`{text}` is not a network; use CIDR notation, such as \"10.0.0.0/8\"")
    })?;
    if network.prefix_len() == 0 {
        return Err(format!(
            "`{text}` would let clients spoof any address; list only your proxies"
        ));
    }
    Ok(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_are_accepted() {
        for (text, host, port) in [
            ("a:1", "a", 1),
            ("n1.kvs_x.svc.:7946", "n1.kvs_x.svc.", 7946),
            ("10.0.0.1:0", "10.0.0.1", 0),
            ("[::1]:65535", "::1", 65535),
        ] {
            assert_eq!(host_and_port(text), Ok((host, port)));
        }
        let local = resolve("localhost:8080").unwrap();
        assert!(local.ip().is_loopback() && local.port() == 8080, "{local}");
        assert_eq!(resolve("[::]:1").unwrap().to_string(), "[::]:1");
    }

    #[test]
    fn each_mistake_is_named() {
        for (text, words) in [
            ("", "is empty"),
            (" a:1", "a space"),
            ("a:1 ", "a space"),
            ("udp://a:1", "leave out `udp://`: `a:1`"),
            ("http://a:1/", "leave out `http://`: `a:1`"),
            ("::1:7946", "in brackets, like `[::1]:8080`"),
            ("a:1:2", "more than one `:`"),
            ("[::1]", "such as `[::1]:8080`"),
            ("[a]:1", "not an IPv6 address"),
            ("8080", "127.0.0.1:8080, or 0.0.0.0:8080"),
            (":8080", "127.0.0.1:8080, or 0.0.0.0:8080"),
            ("*:8080", "127.0.0.1:8080, or 0.0.0.0:8080"),
            ("localhost", "use localhost:PORT"),
            ("a:", "is not a port"),
            ("a:http", "`http` in `a:http` is not a port"),
            ("a:65536", "up to 65535"),
            ("a:+1", "is not a port"),
            ("10.0.0.256:1", "not an IPv4 address"),
            ("10.0.1:1", "not an IPv4 address"),
            ("a/b:1", "not a host name"),
            ("a..b:1", "not a host name"),
            ("user@host:1", "not a host name"),
        ] {
            let error = host_and_port(text).expect_err(text);
            assert!(error.contains(words), "{text}: {error}");
        }
        assert!(check_remote("a:0").unwrap_err().contains("port 0"));
        assert!(check_remote("0.0.0.0:1").unwrap_err().contains("use a specific one"));
        assert!(check_remote("[::]:1").is_err() && check_remote("a:1").is_ok());
    }

    #[test]
    fn a_port_in_use_is_not_the_only_reason() {
        use std::io::{Error, ErrorKind};
        let advice = |kind: ErrorKind| listen_advice(&Error::from(kind));
        assert!(advice(ErrorKind::AddrInUse).contains("stop the process"));
        assert!(advice(ErrorKind::AddrNotAvailable).contains("ip address"));
        assert!(advice(ErrorKind::PermissionDenied).contains("higher port"));
    }

    #[test]
    fn networks_and_single_addresses_are_accepted() {
        let texts = ["10.1.2.3/8", "192.0.2.7", "2001:db8::/32", "::ffff:198.51.100.1"];
        let proxies = TrustedProxies::try_from(texts.map(str::to_owned).to_vec()).unwrap();
        for (address, is_proxy) in [
            ("10.255.0.1", true),
            ("11.0.0.1", false),
            ("192.0.2.7", true),
            ("192.0.2.8", false),
            ("2001:db8:1::1", true),
            ("2001:db9::1", false),
            ("198.51.100.1", true),
        ] {
            assert_eq!(proxies.contains(address.parse().unwrap()), is_proxy, "{address}");
        }
        for (bad, words) in
            [("proxy", "not a network"), ("10.0.0.0/33", "not a network"), ("::/0", "any address")]
        {
            let error = TrustedProxies::try_from(vec![bad.to_owned()]).unwrap_err();
            assert!(error.contains(words), "{bad}: {error}");
        }
    }
}
