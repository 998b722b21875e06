//! Who sent a request: the client's address and token.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use axum::extract::FromRequestParts;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName};

use super::query::find_wait;
use crate::http::respond::{KVS_SEEN, method_name};
use crate::http::server::ConnectionInfo;
use crate::ops::{Caller, Error, Ops, Seen};
use kvs_runtime::config::TrustedProxies;
use kvs_store::audit::Author;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const TOKEN_BYTES_MAX: usize = 8 << 10;

impl FromRequestParts<Arc<Ops>> for Caller {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        authenticate(ops, parts).await
    }
}

/// Identifies the caller, and waits for the writes in its `Kvs-Seen`.
pub(super) async fn authenticate(ops: &Ops, parts: &Parts) -> Result<Caller, Error> {
    let caller = authenticate_with(ops, parts, bearer_token)?;
    if let Some(seen) = seen_writes(&parts.headers)? {
        // Boxed to keep the future of an ordinary request small.
        Box::pin(ops.await_seen(&caller, &seen, parts.uri.query().and_then(find_wait))).await?;
    }
    Ok(caller)
}

/// Parses `Kvs-Seen`. Returns `None` if the request has no token there.
pub(in crate::http) fn seen_writes(headers: &HeaderMap) -> Result<Option<Seen>, Error> {
    let lines = headers.get_all(KVS_SEEN).iter();
    let tokens = lines.flat_map(|line| line.to_str().unwrap_or("?").split(','));
    let mut tokens = tokens.map(str::trim).filter(|token| !token.is_empty()).peekable();
    tokens.peek().is_some().then(|| Seen::parse(tokens)).transpose()
}

/// Identifies the caller. `find_token` knows where the API in question has its token.
pub(in crate::http) fn authenticate_with(
    ops: &Ops,
    parts: &Parts,
    find_token: fn(&Parts) -> Result<Option<&str>, Error>,
) -> Result<Caller, Error> {
    // Without authentication, the token may be meant for a proxy.
    let token = if ops.authenticator().requires_tokens() { find_token(parts)? } else { None };
    let author = author(ops, parts);
    if let Some(Forwarder { caller, .. }) = parts.extensions.get() {
        return Ok(ops.authenticator().with_author(caller.clone(), author));
    }
    let connection = parts.extensions.get().map(ConnectionInfo::connection);
    let is_on_socket = || parts.extensions.get::<OnSocket>().is_some();
    let is_admin = token.is_none() && is_on_socket();
    let caller = ops.authenticator().authenticate(token, is_admin, author, connection)?;
    if let Some(CallerSlot(slot)) = parts.extensions.get() {
        slot.get_or_init(|| caller.clone());
    }
    Ok(caller)
}

/// A request extension in which the layers find the caller, once the handler has authenticated it.
#[derive(Clone, Default)]
pub(in crate::http) struct CallerSlot(pub(in crate::http) Arc<OnceLock<Caller>>);

/// Admits a request without a token, within the rate limits of its address.
pub(in crate::http) struct Anyone;

impl FromRequestParts<Arc<Ops>> for Anyone {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        ops.authenticator().admit_anonymous(author(ops, parts).address)?;
        Ok(Self)
    }
}

/// A request extension that replaces the token and connection if a site has forwarded the request.
#[derive(Clone)]
pub(in crate::http) struct Forwarder {
    pub(in crate::http) caller: Caller,
    pub(in crate::http) address: IpAddr,
}

/// A request extension for the Unix socket, whose mode admits only administrators.
#[derive(Clone, Copy)]
pub(in crate::http) struct OnSocket;

/// A request extension with the route's name in the audit log.
#[derive(Clone, Copy)]
pub(in crate::http) struct RouteName(pub(in crate::http) &'static str);

/// Describes the sender of a request, as far as that is possible without a token.
pub(in crate::http) fn author(ops: &Ops, parts: &Parts) -> Author {
    let Parts { method, headers, extensions, .. } = parts;
    let proxies = &ops.config().http.trusted_proxies;
    let client = extensions.get::<ConnectionInfo>();
    let address = client.map(|client| client_address(client.address, headers, proxies));
    let forwarder = extensions.get::<Forwarder>();
    Author {
        address: address.or(forwarder.map(|it| it.address)),
        site: forwarder.and_then(|it| it.caller.site()).map(|site| site.name.clone()),
        method: Some(method_name(method)),
        route: extensions.get::<RouteName>().map(|name| name.0),
        ..Author::default()
    }
}

/// Extracts the bearer token, if any (RFC 6750, section 2.1).
pub(in crate::http) fn bearer_token(parts: &Parts) -> Result<Option<&str>, Error> {
    let mut values = parts.headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if let Some((scheme, token)) = value.to_str().unwrap_or_default().split_once(' ')
        && scheme.eq_ignore_ascii_case("bearer")
        && token.len() <= TOKEN_BYTES_MAX
        && values.next().is_none()
    {
        return Ok(Some(token.trim()));
    }
    Err(Error::invalid_token("`Authorization` must be `Bearer` followed by one token"))
}

/// Finds the client behind a connection from `peer`.
///
/// Each proxy appends the address it saw to `X-Forwarded-For`. We read the list backwards and stop
/// at the first untrusted address, because the client could have forged anything before it.
fn client_address(peer: IpAddr, headers: &HeaderMap, proxies: &TrustedProxies) -> IpAddr {
    let lines = headers.get_all(FORWARDED_FOR).iter().rev();
    let mut hops = lines.flat_map(|line| line.to_str().unwrap_or_default().rsplit(','));
    let mut client = peer.to_canonical();
    while proxies.contains(client)
        && let Some(before) = hops.next().and_then(|hop| parse_forwarded_for(hop.trim()))
    {
        client = before;
    }
    client
}

/// Parses one `X-Forwarded-For` entry. Some proxies include a port.
fn parse_forwarded_for(text: &str) -> Option<IpAddr> {
    let with_port = || text.parse().ok().map(|address: SocketAddr| address.ip());
    text.parse().ok().or_else(with_port).map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_untrusted_address() {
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
            let found = client_address(peer.parse().unwrap(), &headers, &proxies);
            assert_eq!(found, client.parse::<IpAddr>().unwrap(), "{peer} {lists:?}");
        }
    }
}
