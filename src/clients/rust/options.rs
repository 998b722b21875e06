//! A client's settings: its nodes, its token and its timeouts.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::header::HeaderValue;
use rustls::pki_types::CertificateDer;
use tokio::task::spawn_blocking;

use crate::error::{Error, Result};
use crate::transport::DEFAULT_URL;
use kvs_core::model::{pem, text};

/// A node accepts no more for all the headers of a request.
const TOKEN_FILE_BYTES_MAX: usize = 64 << 10;
/// Many times the size of a system's trust store.
const CA_FILE_BYTES_MAX: usize = 16 << 20;

/// The settings of a [`Client`](crate::Client).
#[derive(Clone)]
pub struct Options {
    /// The URLs of the nodes, separated by commas. The default is `http://127.0.0.1:8080`.
    pub url: Option<String>,
    /// A PEM file with the CAs to trust. The default is the system's trust store.
    pub ca: Option<PathBuf>,
    /// The access token.
    pub token: Option<String>,
    /// A file with the token, instead of `token`. It is read again for each request.
    pub token_file: Option<PathBuf>,
    /// How long a node may be silent before it counts as failed. The default is 7 s, because a node
    /// can take 5 s to find that it cannot reach a majority of the voters. An upload gets another
    /// second for every 10 kB.
    pub timeout: Duration,
    /// How long a call keeps retrying. The default is 20 s, and zero allows one attempt.
    pub retry_for: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let (timeout, retry_for) = (Duration::from_secs(7), Duration::from_secs(20));
        Self { url: None, ca: None, token: None, token_file: None, timeout, retry_for }
    }
}

impl Options {
    /// Reads `KVS_URL`, `KVS_CA`, and `KVS_TOKEN` or else `KVS_TOKEN_FILE`. An empty variable is
    /// ignored.
    #[must_use]
    pub fn from_env() -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let token = variable("KVS_TOKEN");
        Self {
            url: variable("KVS_URL"),
            ca: variable("KVS_CA").map(PathBuf::from),
            token_file: variable("KVS_TOKEN_FILE").filter(|_| token.is_none()).map(PathBuf::from),
            token,
            ..Self::default()
        }
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        let urls = self.url.as_deref().unwrap_or(DEFAULT_URL).split(',');
        urls.map(|url| url.trim().to_owned()).collect()
    }

    pub(crate) fn roots(&self) -> Result<Option<Vec<CertificateDer<'static>>>> {
        let Some(ca) = &self.ca else { return Ok(None) };
        let text = read_text(ca, CA_FILE_BYTES_MAX).map_err(|why| unreadable("CA", why))?;
        match pem::decode(&text, "CERTIFICATE") {
            Ok(roots) if !roots.is_empty() => Ok(Some(roots.into_iter().map(Into::into).collect())),
            _ => Err(Error::Invalid(format!(
                "{} contains no certificate in PEM, or a damaged one",
                ca.display()
            ))),
        }
    }
}

fn unreadable(kind: &str, why: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("cannot read the {kind} file: {why}"))
}

/// Returns the text of a token file.
///
/// # Errors
/// Fails if the file cannot be read, is not text in UTF-8 or UTF-16, or is larger than 64 KiB.
pub fn read_token_file(file: &Path) -> io::Result<String> {
    read_text(file, TOKEN_FILE_BYTES_MAX)
}

/// An error only names a file that exists, because any other path may be a secret.
fn read_text(file: &Path, bytes_max: usize) -> io::Result<String> {
    let named = |why: String| io::Error::other(format!("{}: {why}", file.display()));
    let mut bytes = Vec::new();
    File::open(file)
        .and_then(|opened| opened.take(bytes_max as u64 + 1).read_to_end(&mut bytes))
        .map_err(|why| if file.exists() { named(why.to_string()) } else { why })?;
    if bytes.len() > bytes_max {
        return Err(named(format!("it is larger than {} KiB", bytes_max >> 10)));
    }
    text::decode(&bytes).map(String::from).map_err(|why| named(why.to_string()))
}

/// The latest token, which is empty if there is none.
pub(crate) struct Token {
    text: Mutex<String>,
    file: Option<PathBuf>,
}

impl Token {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        let file = options.token_file.clone();
        if file.is_some() && options.token.is_some() {
            return Err(Error::invalid(
                "set either `token` or `token_file`, and the other to `None`",
            ));
        }
        let text = match &file {
            Some(file) => read_token_file(file).map_err(|why| unreadable("token", why))?,
            None => options.token.clone().unwrap_or_default(),
        };
        Ok(Self { text: Mutex::new(text), file })
    }

    pub(crate) fn can_change(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) async fn current(&self) -> Option<String> {
        // The file may be missing, empty or malformed for a moment while it is replaced.
        if let Some(file) = self.file.clone()
            && let Ok(Ok(text)) = spawn_blocking(move || read_token_file(&file)).await
            && HeaderValue::from_str(text.trim()).is_ok_and(|token| !token.is_empty())
        {
            *self.text.lock() = text;
        }
        Some(self.text.lock().trim().to_owned()).filter(|token| !token.is_empty())
    }
}
