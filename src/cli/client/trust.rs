//! Readable explanations of certificate errors.

use std::path::Path;

use rustls::{CertificateError as Verdict, Error, InvalidMessage};

use crate::error::CliError;
use crate::words::format_unix_time;
use kvs_runtime::certificate::files::read_certificates;

const PASS_CA: &str = "pass the cluster's `ca.pem` with --ca (or KVS_CA)";

/// Explains why the CAs in `ca`, or else the system's, could not be loaded.
pub(super) fn ca_load_error(error: &kvs_client::Error, ca: Option<&Path>) -> CliError {
    // This can tell what the file contains instead of a certificate.
    let fault = ca.and_then(|ca| read_certificates(ca, PASS_CA).err());
    fault.map_or_else(|| CliError::Usage(format!("{error}; {PASS_CA}")), CliError::usage)
}

/// Explains a TLS failure and how to fix it.
pub(super) fn explain_tls_error(error: &Error, ca: Option<&Path>) -> String {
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
            Some(ca) => {
                format!("its certificate was not signed by any CA in {}; {PASS_CA}", ca.display())
            }
            None => format!("its certificate was signed by an unknown CA; {PASS_CA}"),
        },
        Verdict::ExpiredContext { not_after, .. } => {
            format!("its certificate expired at {}; {renew}", format_unix_time(not_after.as_secs()))
        }
        Verdict::NotValidYetContext { not_before, .. } => format!(
            "its certificate is not valid before {}; correct this machine's clock, or {renew}",
            format_unix_time(not_before.as_secs())
        ),
        Verdict::NotValidForNameContext { expected, presented } => {
            let asked = expected.to_str();
            let names = format_names(presented);
            format!(
                "its certificate is for {names}, not {asked}; connect using one of those names, \
                 or issue a new certificate with `kvs cert node NAME --host {asked}`"
            )
        }
        other => format!("its certificate cannot be used ({other}); {renew}"),
    }
}

/// Formats certificate names, which rustls reports as `DnsName("n1")` or `IpAddress(127.0.0.1)`.
fn format_names(presented: &[String]) -> String {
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

    use rustls::pki_types::UnixTime;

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
            let told = explain_tls_error(&Error::InvalidCertificate(verdict), None);
            assert!(told.contains(words) && told.contains("kvs cert node"), "{told}");
        }
    }
}
