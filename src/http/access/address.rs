//! Determines a client's IP address, taking trusted proxies into account.

use std::net::{IpAddr, SocketAddr};

use axum::http::{Extensions, HeaderMap, HeaderName};

use crate::config::TrustedProxies;
use crate::model::client_network;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The client's address, stored as a request extension. IPv4-mapped addresses become plain IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientAddress(pub(crate) IpAddr);

impl ClientAddress {
    /// Finds the client behind a connection from `peer`.
    ///
    /// Each proxy appends the address it saw to `X-Forwarded-For`. We read the list backwards and
    /// stop at the first untrusted address, because the client could have forged anything before
    /// it.
    pub(crate) fn new(peer: IpAddr, headers: &HeaderMap, proxies: &TrustedProxies) -> Self {
        let lines = headers.get_all(FORWARDED_FOR).iter().rev();
        let mut hops = lines.flat_map(|line| line.to_str().unwrap_or_default().rsplit(','));
        let mut client = peer.to_canonical();
        while proxies.contains(client)
            && let Some(before) = hops.next().and_then(|hop| forwarded(hop.trim()))
        {
            client = before;
        }
        Self(client)
    }

    /// Returns `None` for in-process requests.
    pub(crate) fn of(extensions: &Extensions) -> Option<Self> {
        extensions.get().copied()
    }

    /// Returns the key for per-address limits. Loopback and trusted proxies are exempt and yield
    /// `None`, because many clients may share them.
    pub(crate) fn limited(self, proxies: &TrustedProxies) -> Option<IpAddr> {
        let is_exempt = self.0.is_loopback() || proxies.contains(self.0);
        (!is_exempt).then(|| client_network(self.0))
    }
}

/// Parses one `X-Forwarded-For` entry. Some proxies include a port.
fn forwarded(text: &str) -> Option<IpAddr> {
    let with_port = || text.parse().ok().map(|address: SocketAddr| address.ip());
    text.parse().ok().or_else(with_port).map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_address_that_no_trusted_proxy_has_is_the_clients() {
        let proxies = ["10.0.0.0/8", "2001:db8::1"].map(str::to_owned).to_vec();
        let proxies = TrustedProxies::try_from(proxies).unwrap();
        for (peer, lists, client) in [
            ("192.0.2.1", &[][..], "192.0.2.1"),
            ("::ffff:192.0.2.1", &[], "192.0.2.1"),
            ("192.0.2.1", &["198.51.100.9"], "192.0.2.1"),
            ("127.0.0.1", &["198.51.100.9"], "127.0.0.1"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("10.0.0.1", &["198.51.100.9"], "198.51.100.9"),
            ("::ffff:10.0.0.1", &["::ffff:198.51.100.9"], "198.51.100.9"),
            ("10.0.0.1", &["198.51.100.9:4711"], "198.51.100.9"),
            ("10.0.0.1", &["[2001:db8::7]:1"], "2001:db8::7"),
            // Entries forged by the client come first.
            ("10.0.0.1", &["127.0.0.1, 198.51.100.9"], "198.51.100.9"),
            ("10.0.0.1", &["127.0.0.1", "198.51.100.9"], "198.51.100.9"),
            ("10.0.0.1", &["nonsense,198.51.100.9 ,10.0.0.2, 2001:db8::1"], "198.51.100.9"),
            ("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3"),
            // After an invalid entry, fall back to the proxy that added it.
            ("10.0.0.1", &["198.51.100.9, unknown"], "10.0.0.1"),
            ("10.0.0.1", &["198.51.100.9, unknown, 10.0.0.2"], "10.0.0.2"),
            ("10.0.0.1", &["198.51.100.9,"], "10.0.0.1"),
        ] {
            let mut headers = HeaderMap::new();
            for list in lists {
                headers.append(FORWARDED_FOR, list.parse().unwrap());
            }
            let found = ClientAddress::new(peer.parse().unwrap(), &headers, &proxies);
            assert_eq!(found.0, client.parse::<IpAddr>().unwrap(), "{peer} {lists:?}");
        }
    }
}
