//! The options that say which nodes to talk to, and with which token.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use reqwest::header::HeaderValue;
use rustix::fs::{Access, access};

use crate::error::{CliError, Result};
use kvs_client::transport::{self, DEFAULT_URL, socket_of};
use kvs_client::{Options, read_token_file};

/// Where the systemd unit has its socket. The file stays while the node is stopped.
const SERVICE_SOCKET: &str = "/run/kvs/kvs.sock";

/// Global options for connecting and authenticating to a node.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Client options")]
pub(crate) struct ClientOptions {
    /// URL of the node, or several separated by commas. A request fails over to the next node only
    /// if it cannot take effect twice. The default is `unix:/run/kvs/kvs.sock` if you may use that
    /// socket, and otherwise `http://127.0.0.1:8080`
    #[arg(long, global = true, env = "KVS_URL", hide_env_values = true, value_name = "URL")]
    pub url: Option<String>,
    /// CA certificates (PEM) for verifying an https:// node, usually the cluster's `ca.pem`.
    /// Defaults to the system trust store
    // Treat an empty `KVS_CA` as unset.
    #[arg(
        long,
        global = true,
        env = "KVS_CA",
        value_name = "FILE",
        value_parser = OsStringValueParser::new().map(PathBuf::from)
    )]
    pub ca: Option<PathBuf>,
    /// Access token. Other users can see this in the process list, so prefer `KVS_TOKEN` or
    /// --token-file
    #[arg(long, global = true, value_name = "TOKEN")]
    pub token: Option<String>,
    /// Read the access token from a file, again for each request. Can also be set with
    /// `KVS_TOKEN_FILE`
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
}

impl ClientOptions {
    /// Returns at least one URL.
    pub(crate) fn urls(&self) -> Result<Vec<String>> {
        let mut urls = self.listed_urls().map(check_url).collect::<Result<Vec<_>>>()?;
        if urls.is_empty() {
            let has_socket = access(SERVICE_SOCKET, Access::WRITE_OK).is_ok();
            urls.push(if has_socket {
                format!("unix:{SERVICE_SOCKET}")
            } else {
                DEFAULT_URL.into()
            });
        }
        if urls.len() > 1 && urls.iter().any(|url| socket_of(url).is_some()) {
            return Err(CliError::usage(
                "--url (or KVS_URL) can list a unix: socket only by itself",
            ));
        }
        Ok(urls)
    }

    fn listed_urls(&self) -> impl Iterator<Item = &str> {
        self.url.iter().flat_map(|it| it.split(',')).map(str::trim).filter(|url| !url.is_empty())
    }

    /// Returns the options for a node that a browser can use too.
    pub(crate) fn for_browser(&self) -> Result<Self> {
        if self.listed_urls().any(|url| socket_of(url).is_some()) {
            return Err(CliError::usage("a browser cannot use a socket; pass the node's --url"));
        }
        let url = self.listed_urls().next().and(self.url.clone()).or(Some(DEFAULT_URL.to_owned()));
        Ok(Self { url, ..self.clone() })
    }

    /// Returns the settings of the client. Options take precedence over environment variables.
    pub(super) fn for_library(&self) -> Result<Options> {
        let urls = self.urls()?;
        let has_tls = urls.iter().any(|url| url.starts_with("https:"));
        let ca = self.ca.clone().filter(|ca| has_tls && !ca.as_os_str().is_empty());
        let mut options = Options { url: Some(urls.join(",")), ca, ..Options::default() };
        let (text, file) = match (&self.token, &self.token_file) {
            (None, None) => (env_var("KVS_TOKEN"), env_var("KVS_TOKEN_FILE").map(PathBuf::from)),
            (text, file) => (text.as_ref().map(OsString::from), file.clone()),
        };
        if let Some(text) = text {
            options.token = Some(check_token(&text.to_string_lossy())?);
        } else if let Some(file) = file {
            // What seems to be a missing file may be the token itself.
            let name = "the token file (--token-file or KVS_TOKEN_FILE)".as_ref();
            let file = kvs_runtime::input::path(file).map_err(CliError::file("read", name))?;
            let text = read_token_file(&file).map_err(CliError::file("read", name))?;
            let token = check_token(&text)?;
            // A pipe can only be read once.
            if file.is_file() {
                options.token_file = Some(file);
            } else {
                options.token = Some(token);
            }
        }
        Ok(options)
    }
}

fn check_token(text: &str) -> Result<String> {
    let token = text.trim();
    if token.is_empty() {
        return Err(CliError::usage("the token is empty; create one with `kvs token new`"));
    }
    HeaderValue::from_str(token)
        .map_err(|_| CliError::usage("the token contains invalid characters"))?;
    Ok(token.to_owned())
}

/// Reads an environment variable, treating an empty one as unset.
fn env_var(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn check_url(text: &str) -> Result<String> {
    transport::check_url(text).map_err(|why| CliError::Usage(format!("--url (or KVS_URL): {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_checked_before_anything_is_sent() {
        assert_eq!(check_url("http://h:1/").unwrap(), "http://h:1");
        assert_eq!(check_url("http://[::1]:1/base/").unwrap(), "http://[::1]:1/base");
        assert_eq!(check_url("https://h").unwrap(), "https://h");
        assert_eq!(check_url("HTTPS://H:443/a/../").unwrap(), "https://h");
        assert_eq!(check_url("UNIX:/A").unwrap(), "unix:/A");
        for bad in ["h:1", "127.0.0.1:1", "ftp://h", "http://", "http://h/?q", "http://h#f"] {
            let error = check_url(bad).expect_err(bad);
            assert!(error.exit_code() == 2 && error.to_string().contains(DEFAULT_URL), "{error}");
        }
    }
}
