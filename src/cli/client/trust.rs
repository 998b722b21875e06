//! Client-side TLS configuration, and readable explanations of certificate errors.

use std::error::Error as StdError;
use std::io;
use std::path::Path;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError as Verdict, ClientConfig, Error, InvalidMessage, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt as _;

use crate::error::{CliError, Result};
use kvs_core::model::Timestamp;
use kvs_runtime::certificate::files::{provider, read_certificates};

/// Builds a TLS configuration that trusts the CAs in `ca`, or the system's CAs by default.
pub fn client(urls: &[String], ca: Option<&Path>) -> Result<ClientConfig> {
    let usage = |problem: String| CliError::Usage(problem);
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| usage(e.to_string()))?;
    // Loading the system's CAs is slow, so skip it for plain HTTP.
    let is_secure = urls.iter().any(|url| url.starts_with("https:"));
    if ca.is_none() && is_secure {
        let builder = builder.with_platform_verifier().map_err(|e| {
            usage(format!("cannot load the system's CA certificates ({e}); use --ca"))
        })?;
        return Ok(builder.with_no_client_auth());
    }
    let mut roots = RootCertStore::empty();
    if let Some(ca) = ca.filter(|_| is_secure) {
        let advice = "pass the cluster's `ca.pem` with --ca (or KVS_CA)";
        for authority in read_certificates(ca, advice).map_err(|e| usage(e.to_string()))? {
            let shown = ca.display();
            roots.add(authority).map_err(|e| usage(format!("{shown}: {e}; {advice}")))?;
        }
    }
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Explains a TLS failure and how to fix it. Returns `None` for other errors.
pub fn explain(error: &reqwest::Error, ca: Option<&Path>) -> Option<String> {
    let mut next: Option<&(dyn StdError + 'static)> = Some(error);
    while let Some(cause) = next {
        if let Some(found) = cause.downcast_ref::<Error>() {
            return Some(problem(found, ca));
        }
        // `io::Error::source` skips the wrapped error, so unwrap it explicitly.
        next = match cause.downcast_ref::<io::Error>() {
            Some(outer) => outer.get_ref().map(|held| held as &(dyn StdError + 'static)),
            None => cause.source(),
        };
    }
    None
}

fn problem(error: &Error, ca: Option<&Path>) -> String {
    let verdict = match error {
        Error::InvalidCertificate(verdict) => verdict,
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            return "the node is not using TLS; use an http:// URL".to_owned();
        }
        other => return format!("TLS failed: {other}"),
    };
    let renew = "issue a new certificate with `kvs cert node`";
    match verdict {
        Verdict::UnknownIssuer | Verdict::BadSignature => match ca {
            Some(ca) => format!(
                "its certificate was not signed by any CA in {}; pass the cluster's `ca.pem` with \
                 --ca (or KVS_CA)",
                ca.display()
            ),
            None => {
                "its certificate was signed by an unknown CA; pass the cluster's `ca.pem` with \
                 --ca (or KVS_CA)"
                    .to_owned()
            }
        },
        Verdict::ExpiredContext { not_after, .. } => {
            format!("its certificate expired at {}; {renew}", shown(*not_after))
        }
        Verdict::NotValidYetContext { not_before, .. } => format!(
            "its certificate is not valid before {}; correct this machine's clock, or {renew}",
            shown(*not_before)
        ),
        Verdict::NotValidForNameContext { expected, presented } => {
            let asked = expected.to_str();
            let names = names(presented);
            format!(
                "its certificate is for {names}, not {asked}; connect using one of those names, \
                 or issue a new certificate with `kvs cert node NAME --host {asked}`"
            )
        }
        other => format!("its certificate cannot be used ({other}); {renew}"),
    }
}

fn shown(time: UnixTime) -> String {
    Timestamp::saturating(time.as_secs().saturating_mul(1_000_000)).rfc3339()
}

/// Formats certificate names, which rustls reports as `DnsName("n1")` or `IpAddress(127.0.0.1)`.
fn names(presented: &[String]) -> String {
    let names: Vec<_> = presented.iter().map(|name| bare_name(name)).collect();
    if names.is_empty() { "no name".to_owned() } else { names.join(", ") }
}

fn bare_name(name: &str) -> String {
    let inner = name.split_once('(').map_or(name, |(_, inner)| inner);
    inner.trim_matches(['(', ')', '"']).to_owned()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn validity_errors_include_the_date() {
        let time = UnixTime::since_unix_epoch(Duration::from_secs(1_767_225_600));
        for (verdict, words) in [
            (Verdict::ExpiredContext { time, not_after: time }, "expired at 2026-01-01T00:00:00"),
            (
                Verdict::NotValidYetContext { time, not_before: time },
                "not valid before 2026-01-01T00:00:00.000000Z; correct this machine's clock",
            ),
        ] {
            let told = problem(&Error::InvalidCertificate(verdict), None);
            assert!(told.contains(words) && told.contains("kvs cert node"), "{told}");
        }
    }
}
