//! Protection against cross-site requests and DNS rebinding.
//!
//! Any web page can make a browser send requests to any address, including loopback. We use
//! `Sec-Fetch-Site` and `Origin` to reject pages that are not listed in `http.origins`, and `Host`
//! to reject pages whose domain has been pointed at this node.

use std::net::IpAddr;

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN,
    TRANSFER_ENCODING, VARY,
};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Version};
use axum::response::Response;

use crate::http::extract::only_value;
use crate::ops::Error;
use kvs_client::api::code::Code;
use kvs_runtime::config::Config;
use kvs_runtime::config::web::{WebHost, WebOrigin, parse_allowed_host};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
const REQUEST_PRIVATE_NETWORK: HeaderName =
    HeaderName::from_static("access-control-request-private-network");
const ALLOW_PRIVATE_NETWORK: HeaderName =
    HeaderName::from_static("access-control-allow-private-network");
/// Extra response headers that allowed origins may read.
const EXPOSED: HeaderValue = HeaderValue::from_static(
    "etag, kvs-node, kvs-timestamp, kvs-origin, kvs-expires-at, kvs-position, kvs-scope, kvs-seen, \
     x-request-id, retry-after",
);
const ALLOWED_METHODS: HeaderValue = HeaderValue::from_static("GET, PUT, PATCH, DELETE, POST");
/// How long a browser may cache a preflight response.
const PREFLIGHT_SECONDS: HeaderValue = HeaderValue::from_static("600");

/// Validates the host and origin of each request.
pub(super) struct OriginPolicy {
    /// Whether the node listens on loopback.
    loopback: bool,
    /// Whether authentication is disabled.
    open: bool,
    /// Whether anonymous access is allowed over plain HTTP. With TLS, the certificate would not
    /// match a rebound name.
    anonymous: bool,
    hosts: Vec<WebHost>,
    origins: Vec<WebOrigin>,
}

impl OriginPolicy {
    pub(super) fn new(config: &Config, loopback: bool) -> Self {
        let Config { http, auth, node, .. } = config;
        let mut hosts = http.hosts.clone();
        if !loopback {
            hosts.push(node.name.clone());
            hosts.extend(std::fs::read_to_string("/proc/sys/kernel/hostname"));
        }
        let anonymous = auth.allow_anonymous_read
            || auth.allow_anonymous_write
            || auth.anonymous_scopes.as_ref().is_some_and(|scopes| !scopes.is_empty());
        Self {
            loopback,
            open: auth.keys_dir.is_none(),
            anonymous: anonymous && http.tls.cert.is_none(),
            hosts: hosts.iter().filter_map(|text| parse_allowed_host(text.trim())).collect(),
            origins: http.origins.iter().filter_map(|text| WebOrigin::parse(text)).collect(),
        }
    }

    /// Returns the CORS header fields to append to the response, even if the request is rejected.
    pub(super) fn cors_headers(&self, request: &HeaderMap) -> Vec<(HeaderName, HeaderValue)> {
        let mut fields = Vec::new();
        if !self.origins.is_empty() || request.contains_key(ORIGIN) {
            fields.push((VARY, HeaderValue::from_static("origin")));
        }
        if let Some(origin) = self.allowed_origin(request) {
            fields.push((ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()));
            fields.push((ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED));
        }
        fields
    }

    /// Checks the request's host, origin and transfer coding.
    ///
    /// # Errors
    /// `bad_request` for a missing, repeated or malformed `Host`, `misdirected` for an unknown one,
    /// `forbidden` for a disallowed origin, and `unsupported_media` for a transfer coding.
    pub(super) fn check(&self, request: &Parts) -> Result<(), Error> {
        let host = request_host(request)?;
        // A preflight never has a token, and does nothing.
        let is_anonymous =
            || request.method != Method::OPTIONS && !request.headers.contains_key(AUTHORIZATION);
        if (self.loopback || self.open || (self.anonymous && is_anonymous()))
            && !is_health_check(request.uri.path())
            && let Some((host, text)) = &host
            && !host.as_ref().is_some_and(|host| self.is_own_host(host))
        {
            let host: String = text.chars().take(100).collect();
            let detail = format!(
                "this node does not serve the host `{host}`; use its IP address, or add the name \
                 to http.hosts"
            );
            return Err(Error::new(Code::Misdirected, detail));
        }
        let host = host.and_then(|(host, _)| host);
        if !self.is_origin_allowed(request, host.as_ref()) {
            let detail = "cross-origin request denied; to allow it, add the origin to http.origins";
            return Err(Error::new(Code::Forbidden, detail));
        }
        check_transfer_coding(&request.headers)
    }

    /// Responds to a CORS preflight from an allowed origin, or returns `None` for any other
    /// request. Browsers never send a token with a preflight.
    pub(super) fn preflight(&self, request: &Parts) -> Option<Response> {
        let asks = request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
        if request.method != Method::OPTIONS || !asks {
            return None;
        }
        self.allowed_origin(&request.headers)?;
        let mut response = Response::new(axum::body::Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, ALLOWED_METHODS);
        if let Some(asked) = request.headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, asked.clone());
        }
        if request.headers.contains_key(REQUEST_PRIVATE_NETWORK) {
            headers.insert(ALLOW_PRIVATE_NETWORK, HeaderValue::from_static("true"));
        }
        headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECONDS);
        Some(response)
    }

    fn is_own_host(&self, host: &WebHost) -> bool {
        let fits = |known: &WebHost| {
            known.name == host.name && (known.port.is_none() || known.port == host.port)
        };
        // Only names can be rebound. Behind NAT, the node does not know all of its addresses.
        let is_address = !self.loopback && host.name.parse::<IpAddr>().is_ok();
        is_address || host.is_loopback() || self.hosts.iter().any(fits)
    }

    /// Whether the request is same-origin, a navigation, from an allowed origin, or not from a
    /// browser.
    fn is_origin_allowed(&self, request: &Parts, host: Option<&WebHost>) -> bool {
        let headers = &request.headers;
        let only = |name: &HeaderName, fits: &[&str]| {
            headers.get_all(name).iter().all(|value| fits.iter().any(|fit| value == *fit))
        };
        if headers.contains_key(SEC_FETCH_SITE) {
            let reads = request.method == Method::GET || request.method == Method::HEAD;
            let navigates = headers.contains_key(SEC_FETCH_MODE);
            return only(&SEC_FETCH_SITE, &["same-origin", "none"])
                || (reads && navigates && only(&SEC_FETCH_MODE, &["navigate"]))
                || self.allowed_origin(headers).is_some();
        }
        let origin = match only_value(headers, &ORIGIN) {
            Ok(None) => return true,
            Ok(Some(value)) => value.to_str().ok().and_then(WebOrigin::parse),
            Err(()) => None,
        };
        self.allowed_origin(headers).is_some()
            || origin.zip(host).is_some_and(|(origin, host)| origin.matches_host(host))
    }

    /// Returns the `Origin` header if `http.origins` lists it.
    fn allowed_origin<'a>(&self, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        let value = only_value(headers, &ORIGIN).ok().flatten()?;
        let origin = WebOrigin::parse(value.to_str().ok()?)?;
        self.origins.contains(&origin).then_some(value)
    }
}

/// Whether this is a health check, which any host may send and which is never shed.
pub(super) fn is_health_check(path: &str) -> bool {
    path.starts_with("/health/")
}

/// Returns the parsed and raw host, or `None` if an HTTP/1.0 request has none. An empty host is
/// legal but has no parsed form.
fn request_host(request: &Parts) -> Result<Option<(Option<WebHost>, &str)>, Error> {
    let value = only_value(&request.headers, &HOST)
        .map_err(|()| Error::bad("the request has more than one Host header"))?;
    if value.is_none() && request.version == Version::HTTP_11 {
        return Err(Error::bad("an HTTP/1.1 request needs a Host header"));
    }
    let malformed = || Error::bad("the Host header is not a valid name or address");
    let header = value.map(|value| value.to_str().map_err(|_| malformed())).transpose()?;
    // An absolute request target overrides `Host` (RFC 9112, section 3.2.2).
    let target = request.uri.authority().map(axum::http::uri::Authority::as_str);
    let Some(text) = target.or(header) else { return Ok(None) };
    if text.is_empty() {
        return Ok(Some((None, text)));
    }
    let host = WebHost::parse(text).ok_or_else(malformed)?;
    Ok(Some((Some(host), text)))
}

/// Rejects transfer codings other than `chunked`, which hyper would pass through undecoded.
fn check_transfer_coding(headers: &HeaderMap) -> Result<(), Error> {
    let chunked = |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"chunked");
    match only_value(headers, &TRANSFER_ENCODING) {
        Ok(None) => Ok(()),
        Ok(Some(value)) if chunked(value) => Ok(()),
        _ => Err(Error::new(
            Code::UnsupportedMedia,
            "the only supported Transfer-Encoding is `chunked`",
        )),
    }
}

#[cfg(test)]
mod tests;
