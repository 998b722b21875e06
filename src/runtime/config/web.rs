//! Parses hosts and origins for `http.hosts` and `http.origins`.
//!
//! Comparisons ignore case, default ports, a trailing dot and the spelling of IPv6 addresses.

use std::net::{IpAddr, Ipv6Addr};

/// The host and optional port of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebHost {
    /// A lowercase name, or an IP address without brackets.
    pub name: String,
    pub port: Option<u16>,
}

impl WebHost {
    /// Parses `host`, `host:port`, `[v6]` or `[v6]:port`.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, port) = if let Some(rest) = text.strip_prefix('[') {
            let (address, rest) = rest.split_once(']')?;
            let address: Ipv6Addr = address.parse().ok()?;
            let port = if rest.is_empty() { rest } else { rest.strip_prefix(':')? };
            (address.to_canonical().to_string(), port)
        } else {
            let (name, port) = text.split_once(':').unwrap_or((text, ""));
            (plain_name(name)?, port)
        };
        // `parse` alone would accept a sign.
        if !port.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        let port = if port.is_empty() { None } else { Some(port.parse().ok()?) };
        Some(Self { name, port })
    }

    /// Whether this is `localhost`, a subdomain of it, or a loopback address.
    pub fn is_loopback(&self) -> bool {
        self.name == "localhost"
            || self.name.ends_with(".localhost")
            || self.name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

/// Validates and normalises a host name (RFC 3986, section 3.2.2).
fn plain_name(name: &str) -> Option<String> {
    let name = name.strip_suffix('.').unwrap_or(name);
    if name.is_empty() || !name.bytes().all(may_be_in_name) {
        return None;
    }
    Some(name.to_ascii_lowercase())
}

fn may_be_in_name(b: u8) -> bool {
    b.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=%".contains(&b)
}

/// The scheme, host and port of a web page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebOrigin {
    scheme: String,
    host: WebHost,
}

impl WebOrigin {
    /// Parses `scheme://host` or `scheme://host:port`. Rejects the opaque origin `null`.
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, host) = text.split_once("://")?;
        let formed = scheme.starts_with(|c: char| c.is_ascii_alphabetic());
        if !formed || !scheme.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b)) {
            return None;
        }
        let origin = Self { scheme: scheme.to_ascii_lowercase(), host: WebHost::parse(host)? };
        let host = WebHost { port: origin.port(&origin.host), ..origin.host.clone() };
        Some(Self { host, ..origin })
    }

    /// Whether this origin has the same name and port as `host`.
    pub fn matches_host(&self, host: &WebHost) -> bool {
        self.host.name == host.name && self.host.port == self.port(host)
    }

    /// Returns the port of `host`, falling back to the scheme's default.
    fn port(&self, host: &WebHost) -> Option<u16> {
        host.port.or(match self.scheme.as_str() {
            "http" => Some(80),
            "https" => Some(443),
            _ => None,
        })
    }
}

/// Parses an `http.hosts` entry. Brackets around an IPv6 address are optional.
pub fn parse_allowed_host(text: &str) -> Option<WebHost> {
    let address = text.parse::<Ipv6Addr>().ok();
    let address = address.map(|a| WebHost { name: a.to_canonical().to_string(), port: None });
    address.or_else(|| WebHost::parse(text)).filter(|host| !host.name.contains('*'))
}

/// Yields the key and an error message for each invalid host or origin.
pub(super) fn problems(
    hosts: &[String],
    origins: &[String],
) -> impl Iterator<Item = (&'static str, String)> {
    let form = "use a name without a scheme, path or wildcard, such as \"kvs.example.org\"";
    let hosts = hosts.iter().filter(|text| parse_allowed_host(text).is_none());
    let origins = origins.iter().filter(|text| WebOrigin::parse(text).is_none());
    let hosts = hosts.map(move |bad| ("http.hosts", format!("`{bad}` is not a host; {form}")));
    hosts.chain(origins.map(|bad| ("http.origins", origin_problem(bad))))
}

fn origin_problem(bad: &str) -> String {
    match bad {
        "null" | "*" => format!(
            "`{bad}` would let any web page read and write all data; list specific origins, such \
             as \"https://app.example.org\""
        ),
        _ => format!(
            "`{bad}` is not an origin; use a scheme, host and port without a path, such as \
             \"https://app.example.org\""
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(text: &str) -> Option<(String, Option<u16>)> {
        WebHost::parse(text).map(|host| (host.name, host.port))
    }

    #[test]
    fn hosts_are_read_as_urls_name_them() {
        for (text, name, port) in [
            ("Localhost", "localhost", None),
            ("localhost.:8080", "localhost", Some(8080)),
            ("127.0.0.1:", "127.0.0.1", None),
            ("[::1]:1", "::1", Some(1)),
            ("[0:0::0:1]", "::1", None),
            ("[::ffff:127.0.0.1]", "127.0.0.1", None),
            ("a_b.example", "a_b.example", None),
        ] {
            assert_eq!(host(text), Some((name.to_owned(), port)), "{text}");
        }
        for bad in
            ["", ":80", "a b", "a/b", "a@b", "a:b", "a:70000", "a:+1", "::1", "[::1", "[::1]x", "ü"]
        {
            assert_eq!(host(bad), None, "{bad}");
        }
    }

    #[test]
    fn only_this_machine_is_loopback() {
        let loopback = |text| WebHost::parse(text).unwrap().is_loopback();
        for here in ["localhost", "app.localhost:1", "127.0.0.1", "127.9.9.9", "[::1]"] {
            assert!(loopback(here), "{here}");
        }
        for there in
            ["localhost.evil.example", "xlocalhost", "0.0.0.0", "10.0.0.1", "127.1", "[::]"]
        {
            assert!(!loopback(there), "{there}");
        }
    }

    #[test]
    fn origins_are_compared_with_their_ports() {
        let at = |origin: &str, host: &str| {
            WebOrigin::parse(origin).unwrap().matches_host(&WebHost::parse(host).unwrap())
        };
        assert!(at("http://a:8080", "A:8080") && at("http://a", "a:80") && at("http://a:80", "a"));
        assert!(at("https://a", "a") && at("https://a", "a:443"));
        assert!(!at("http://a", "a:8080") && !at("http://a:8080", "a") && !at("http://b", "a"));
        assert_eq!(WebOrigin::parse("HTTPS://A:443"), WebOrigin::parse("https://a"));
        for bad in ["null", "*", "", "a", "http://", "http://a/", "://a", "1x://a", "http://a b"] {
            assert_eq!(WebOrigin::parse(bad), None, "{bad}");
        }
        assert!(WebOrigin::parse("chrome-extension://abcdef").is_some());
    }
}
