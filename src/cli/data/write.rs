//! Options, input handling and result printing shared by the commands that write.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde::{Serialize, Serializer};
use uuid::Uuid;

use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT, content_type, key_path};
use crate::error::{CliError, Result};
use crate::output::{Output, SHORT_ID_CHARS};
use crate::words::{WAIT_MAX, parse_duration, parse_wait};
use kvs_client::api::Written;
use kvs_core::model::{ContentType, Key, duration, json, text};
use kvs_runtime::input;

/// The highest allowed setting of `limits.value_bytes_max`.
pub(crate) const VALUE_BYTES_MAX: usize = 16 << 20;

/// The `--ttl` option.
#[derive(Debug, Default, Args)]
pub(crate) struct TtlArg {
    /// Expire the value after this long, e.g. `250ms`, `90s`, `1h30m` or `30d` (plain numbers
    /// are seconds). Use `keep` to retain the current expiry. By default the value never expires
    #[arg(long, value_name = "DURATION|keep", value_parser = TtlOption::parse)]
    pub ttl: Option<TtlOption>,
}

/// The `--uuid` option, which makes a write idempotent.
#[derive(Debug, Default, Args)]
pub(crate) struct Retry {
    /// Unique ID that makes this write safe to retry. Repeating the command with the same UUID on
    /// the same node (any node, under strong/) returns the original result without writing again
    #[arg(long, value_name = "UUID", value_parser = parse_uuid)]
    pub uuid: Option<Uuid>,
}

pub(crate) fn parse_uuid(text: &str) -> Result<Uuid, String> {
    if is_short_id(text) {
        return Err("this is a short ID; `kvs history KEY --wide` shows the full UUID".to_owned());
    }
    let example = "67e55044-10b1-426f-9247-bb680e5fe0c8";
    text.parse().map_err(|_| format!("expected a UUID like {example}"))
}

/// Accepts a UUID or the short form shown in tables. Either is a suffix of the full UUID.
pub(crate) fn parse_id(text: &str) -> Result<String, String> {
    if is_short_id(text) {
        return Ok(text.to_ascii_lowercase());
    }
    parse_uuid(text).map(String::from)
}

fn is_short_id(text: &str) -> bool {
    text.len() == SHORT_ID_CHARS && text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The options that set a value's content type.
#[derive(Debug, Default, Args)]
pub(crate) struct TypeOptions {
    /// Validate the value as JSON and store it as application/json, in UTF-8
    #[arg(long, conflicts_with = "content_type")]
    pub json: bool,
    /// Content type of the value. By default the key keeps its type if the value fits it.
    /// Otherwise the type comes from the file extension, or is text/plain for text
    #[arg(long, value_name = "TYPE", value_parser = ContentType::parse)]
    pub content_type: Option<ContentType>,
}

impl TypeOptions {
    /// Like [`read_value`], but JSON is checked and decoded, unless a content type was chosen.
    pub(crate) fn read_value(
        &self,
        value: Option<OsString>,
        stdin: &mut dyn Read,
    ) -> Result<GivenValue> {
        if self.json {
            let bytes = read_json("value", value, stdin).map_err(|error| {
                error.context(|error| format!("{error}; omit --json to store any value"))
            })?;
            Ok(GivenValue { bytes, content_type: None })
        } else if self.content_type.is_some() {
            read_value(value, stdin)
        } else {
            read_typed_value(value, stdin, "pass --content-type")
        }
    }
}

/// Like [`read_value`], but a file must be what its name says. `way_out` tells how to avoid that.
pub(crate) fn read_typed_value(
    value: Option<OsString>,
    stdin: &mut dyn Read,
    way_out: &str,
) -> Result<GivenValue> {
    let path = value.as_deref().and_then(file_of).map(Path::to_owned);
    let mut given = read_value(value, stdin)?;
    if let Some(path) = path {
        let checked = checked_file(&path, &given.bytes)
            .map_err(|why| CliError::Usage(format!("{why}; to store it anyway, {way_out}")))?;
        given.bytes = checked.into();
    }
    Ok(given)
}

/// Like [`read_value`], but returns decoded text that has passed [`json::check`].
pub(crate) fn read_json(
    what: &str,
    value: Option<OsString>,
    stdin: &mut dyn Read,
) -> Result<Vec<u8>> {
    let file = value.as_deref().and_then(file_of).map(|path| format!(" in {}", path.display()));
    let bytes = read_value(value, stdin)?.bytes;
    let text = decode_json(&bytes, json::check);
    let text = text.map_err(|why| format!("the {what}{} {why}", file.unwrap_or_default()));
    text.map(Into::into).map_err(CliError::Usage)
}

/// Decodes JSON as it was saved, and returns the UTF-8 that has passed `check`. The error completes
/// a sentence about the input.
pub(crate) fn decode_json(
    bytes: &[u8],
    check: fn(&[u8]) -> serde_json::Result<()>,
) -> Result<Cow<'_, [u8]>, String> {
    let text = match text::decode(bytes).map_err(|why| format!("is not valid JSON: {why}"))? {
        Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    };
    check(&text).map_err(|error| json::verdict(&error))?;
    Ok(text)
}

/// Returns the decoded text of a file that is named like JSON, and the exact bytes of any other.
pub(crate) fn checked_file<'a>(path: &Path, bytes: &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
    if !guess_type(path).is_some_and(|it| it.is_json()) {
        return Ok(bytes.into());
    }
    decode_json(bytes, json::check_document).map_err(|why| format!("{} {why}", path.display()))
}

/// Fails, with the file and the line, if a file is named like JSON but is not JSON.
pub(crate) fn check_file(path: &Path, bytes: &[u8]) -> Result<(), String> {
    checked_file(path, bytes).map(drop)
}

/// Returns the file that an argument of the form `@FILE` names.
fn file_of(value: &OsStr) -> Option<&Path> {
    value.as_bytes().strip_prefix(b"@").map(|path| Path::new(OsStr::from_bytes(path)))
}

/// A value supplied by the user.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GivenValue {
    pub bytes: Vec<u8>,
    /// Guessed from the extension, if the value came from a file.
    pub content_type: Option<ContentType>,
}

/// Reads a value from the argument itself, from `@FILE`, or from standard input.
///
/// Empty input is an error unless `-` was given, so that forgetting the value does not wipe the
/// key.
fn read_value(value: Option<OsString>, stdin: &mut dyn Read) -> Result<GivenValue> {
    let is_asked_for = value.is_some();
    let Some(value) = value.filter(|value| value != "-") else {
        let what = "the value on standard input";
        let bytes = read_all(stdin, Path::new("standard input"), what, VALUE_BYTES_MAX)?;
        if bytes.is_empty() && !is_asked_for {
            return Err(CliError::usage(
                "no value given and standard input is empty; to store an empty value, pass `''` \
                 or `-`",
            ));
        }
        return Ok(GivenValue { bytes, content_type: None });
    };
    let Some(path) = file_of(&value) else {
        return Ok(GivenValue { bytes: value.into_vec(), content_type: None });
    };
    let mut file = input::path(path).and_then(File::open).map_err(|error| {
        CliError::Usage(format!(
            "cannot read {}: {error}; `@FILE` reads a file, so use standard input for a value \
             that starts with `@`",
            path.display()
        ))
    })?;
    let what = format!("the value in {}", path.display());
    let bytes = read_all(&mut file, path, &what, VALUE_BYTES_MAX)?;
    Ok(GivenValue { bytes, content_type: guess_type(path) })
}

impl GivenValue {
    /// Returns the type to use for a new key.
    pub(crate) fn default_type(&self) -> ContentType {
        let text =
            || ContentType::parse("text/plain").ok().filter(|text| matches_type(&self.bytes, text));
        let own = self.content_type.clone().or_else(text);
        with_charset(own.unwrap_or_else(ContentType::octet_stream), &self.bytes)
    }

    /// Picks the type for writing `key`. If the current type cannot be kept, also returns a
    /// warning to print once the write has succeeded.
    pub(crate) async fn choose_type(
        &self,
        options: TypeOptions,
        client: &Client,
        key: &Key,
        is_new: bool,
        retry: &Retry,
    ) -> Result<(ContentType, Option<String>)> {
        if options.json {
            return Ok((ContentType::json(), None));
        }
        if let Some(chosen) = options.content_type {
            return Ok((chosen, None));
        }
        if is_new {
            return Ok((self.default_type(), None));
        }
        // The write goes to the node that has answered here, and only the first remembers its uuid.
        let client = &client.pinned_if(retry.uuid.is_some() && !key.is_strong());
        // A retry must repeat the original request, even if the key has changed since.
        if let Some(uuid) = retry.uuid {
            let path = format!("{}?uuid={uuid}", key_path("history", key));
            if let Ok(Some(original)) = stored_type(client, &path).await {
                return Ok((original, None));
            }
        }
        let own = self.default_type();
        // The type is only a default, so it is not worth asking the voters.
        let mut stored = if key.is_strong() {
            let own_copy = key_path("kv", key) + "?consistency=local";
            stored_type(&client.wait_if_busy(false), &own_copy).await
        } else {
            stored_type(client, &key_path("kv", key)).await
        };
        // A member that is catching up has no copy to offer, but takes strong writes. This
        // request also waits for a node that is busy.
        if key.is_strong() && stored.as_ref().is_err_and(CliError::is_transient) {
            stored = stored_type(client, &key_path("kv", key)).await;
        }
        let why = match stored {
            Ok(Some(current)) if self.can_keep_type(&current) => {
                return Ok((with_charset(current, &self.bytes), None));
            }
            Ok(Some(current)) if current != own => {
                format!("the value does not fit its previous type, {current}")
            }
            Ok(_) => return Ok((own, None)),
            // A write-only token or a corrupt value must not prevent the write.
            Err(error) if matches!(error.status(), Some(401 | 403 | 500)) => {
                "its previous type could not be read".to_owned()
            }
            Err(error) => return Err(error),
        };
        let warning = format!("stored {key} as {own} because {why}; use --content-type to choose");
        Ok((own, Some(warning)))
    }

    /// Only JSON can be verified, so a file extension overrules any other type.
    pub(crate) fn can_keep_type(&self, current: &ContentType) -> bool {
        matches_type(&self.bytes, current)
            && (current.is_json()
                || self
                    .content_type
                    .as_ref()
                    .is_none_or(|guess| current.as_str().split(';').next() == Some(guess.as_str())))
    }
}

/// Marks plain text as UTF-8 unless it is ASCII. Many clients would otherwise decode it as Latin-1.
pub(crate) fn with_charset(content_type: ContentType, value: &[u8]) -> ContentType {
    let is_bare = content_type.as_str().eq_ignore_ascii_case("text/plain");
    let is_needed = is_bare && !value.is_ascii() && str::from_utf8(value).is_ok();
    if is_needed { ContentType::text() } else { content_type }
}

/// Returns the type of the value at `path`, or `None` if there is no value.
async fn stored_type(client: &Client, path: &str) -> Result<Option<ContentType>> {
    let mut response = client.wait_if_busy(false).send(NodeRequest::head(path)).await;
    let is_final = |error: &CliError| matches!(error.status(), None | Some(401 | 403 | 404));
    if response.as_ref().is_err_and(|error| error.is_transient() || !is_final(error)) {
        // A HEAD response has no body to explain the error, so only the GET waits for the node.
        response = client.send(NodeRequest::get(path)).await;
    }
    match response {
        Err(error) if error.status() == Some(404) => Ok(None),
        response => Ok(content_type(&response?)),
    }
}

/// Returns whether `value` could be of this type. Unfamiliar types accept anything.
fn matches_type(value: &[u8], content_type: &ContentType) -> bool {
    let name = content_type.as_str().to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let is_text = str::from_utf8(value).is_ok_and(|text| !text.contains('\0'));
    if content_type.is_json() {
        json::check(value).is_ok()
    } else if mentions(&["text/", "/xml", "+xml", "yaml", "toml", "ndjson"]) {
        is_text || (name.contains("charset=") && !name.contains("utf-8"))
    } else if name == "application/x-www-form-urlencoded" {
        // `curl -d` uses this type for any value.
        value.contains(&b'=')
    } else {
        !is_text || !mentions(&["image/", "audio/", "video/", "font/", "zip"])
    }
}

/// Reads all of `from`, failing if it exceeds `bytes_max`. `path` and `what` are used in errors.
pub(crate) fn read_all(
    from: &mut dyn Read,
    path: &Path,
    what: &str,
    bytes_max: usize,
) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = from.take(bytes_max as u64 + 1).read_to_end(&mut bytes);
    read.map_err(CliError::file("read", path))?;
    if bytes.len() > bytes_max {
        let most = bytes_max >> 20;
        return Err(CliError::Usage(format!("{what} exceeds the limit of {most} MiB")));
    }
    Ok(bytes)
}

/// Sends a write and prints the new version, prefixed with `verb`. With `-o json`, a failed
/// condition is also printed to standard output, because it includes the current record.
pub(crate) async fn send_write(
    client: &Client,
    request: NodeRequest,
    wait: WaitOption,
    verb: &str,
    out: &mut Output<'_>,
) -> Result {
    send_and_describe(client, request, wait, |written| format!("{verb} {}", written.key), out).await
}

/// Like [`send_write`], but `describe` supplies the start of the line.
pub(crate) async fn send_and_describe(
    client: &Client,
    request: NodeRequest,
    wait: WaitOption,
    describe: impl FnOnce(&Written<'_>) -> String,
    out: &mut Output<'_>,
) -> Result {
    let response = match client.send_within(request, wait.timeout()).await {
        Err(CliError::Rejected(rejection))
            if rejection.status == 412 && rejection.code.is_some() && out.is_json() =>
        {
            out.json(&rejection.body)?;
            return Err(CliError::Rejected(rejection));
        }
        response => response?,
    };
    let (body, copied) = client.finish_write(response).await?;
    let written = client.parse(&body)?;
    let line = written_line(&describe(&written), &written, out);
    // The verdict comes first, because a closed pipe counts as success.
    copied.and(out.json_or_text(&body, &line))
}

/// Describes a new version, after the words at the `start`.
pub(crate) fn written_line(start: &str, written: &Written<'_>, out: &Output<'_>) -> String {
    let Written { uuid, timestamp, expires_at, .. } = written;
    let expires = expires_at.as_ref().map_or_default(|at| match out.relative_time(at) {
        Some(relative) => format!("  expires {relative}"),
        None => format!("  expires={at}"),
    });
    format!("{start}  uuid={uuid}  timestamp={timestamp}{expires}")
}

/// Prints the `warning` about a write, unless the write has failed.
pub(crate) fn warn_if_written(sent: Result, warning: Option<String>) -> Result {
    if let (Ok(()) | Err(CliError::TooFewCopies(_)), Some(warning)) = (&sent, warning) {
        crate::notice(&warning);
    }
    sent
}

/// The time to live for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlOption {
    /// Retain the current value's expiry.
    Keep,
    /// Expire this long after the write.
    For(Duration),
}

impl TtlOption {
    /// Parses `keep` or a duration.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text == "keep" {
            return Ok(Self::Keep);
        }
        parse_duration(text).map(Self::For).map_err(|e| format!("{e}; or use `keep`"))
    }

    /// Returns the query string, including the leading `?`.
    pub fn query(self) -> String {
        format!("?ttl={self}")
    }
}

impl fmt::Display for TtlOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keep => f.write_str("keep"),
            Self::For(duration) => f.write_str(&duration::format(*duration)),
        }
    }
}

impl Serialize for TtlOption {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

/// The `--wait` option.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct WaitOption {
    /// Wait up to this long (max 5m) for the key to exist when reading, or for the conditions to be
    /// met when writing
    #[arg(long, value_name = "DURATION", value_parser = parse_wait)]
    pub wait: Option<Duration>,
}

impl WaitOption {
    /// Appends the `wait` parameter to `path`, which may already have a query string.
    pub(crate) fn append_to(self, mut path: String) -> String {
        if let Some(wait) = self.wait {
            assert!(wait <= WAIT_MAX, "the wait exceeds the API's limit");
            path.push(if path.contains('?') { '&' } else { '?' });
            path.push_str("wait=");
            // The API requires a positive whole number of milliseconds.
            let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).max(1);
            path.push_str(&duration::format(Duration::from_millis(millis)));
        }
        path
    }

    /// Returns the response timeout, extended by the wait.
    pub(crate) fn timeout(self) -> Duration {
        RESPONSE_TIMEOUT + self.wait.unwrap_or_default()
    }
}

/// Types that are missing or outdated in `mime_guess`.
const NEWER_TYPES: [(&str, &str); 5] = [
    ("yaml", "application/yaml"),
    ("yml", "application/yaml"),
    ("toml", "application/toml"),
    ("ndjson", "application/x-ndjson"),
    ("jsonl", "application/x-ndjson"),
];

/// Guesses a content type from the file extension.
pub(crate) fn guess_type(path: &Path) -> Option<ContentType> {
    let ending = path.extension()?.to_str()?.to_ascii_lowercase();
    let newer = NEWER_TYPES.iter().find(|(name, _)| *name == ending);
    let text = match newer {
        Some((_, text)) => (*text).to_owned(),
        None => mime_guess::from_ext(&ending).first()?.essence_str().to_owned(),
    };
    ContentType::parse(&text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_a_value_is_bounded() {
        let read = |stdin: &mut dyn Read| read_value(None, stdin);
        let exact = read(&mut std::io::repeat(0).take(VALUE_BYTES_MAX as u64)).unwrap();
        assert_eq!(exact.bytes.len(), VALUE_BYTES_MAX);
        let error = read(&mut std::io::repeat(0)).expect_err("too large");
        assert!(error.exit_code() == 2 && error.to_string().contains("16 MiB"), "{error}");
    }

    #[test]
    fn a_missing_value_is_not_treated_as_empty() {
        let given = |value: Option<&str>| read_value(value.map(Into::into), &mut std::io::empty());
        let error = given(None).expect_err("no value");
        assert!(error.exit_code() == 2 && error.to_string().contains("`''`"), "{error}");
        for empty in ["", "-"] {
            assert!(given(Some(empty)).unwrap().bytes.is_empty());
        }
    }

    #[test]
    fn a_value_from_a_file_gets_its_type_from_the_extension() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("limits.json");
        std::fs::write(&file, b"{\"n\": 5}\n").unwrap();
        let given = |text: &str| read_value(Some(text.into()), &mut std::io::empty());
        let at = |path: &Path| given(&format!("@{}", path.display()));
        let read = at(&file).unwrap();
        assert_eq!(read.bytes, b"{\"n\": 5}\n");
        assert_eq!(read.content_type, Some(ContentType::json()));
        assert_eq!(given("a@b").unwrap().bytes, b"a@b");
        for missing in ["@no/such/file", "@"] {
            let error = given(missing).expect_err(missing);
            assert!(error.to_string().contains("standard input"), "{error}");
            assert_eq!(error.exit_code(), 2);
        }
    }

    #[test]
    fn a_time_to_live_is_keep_or_a_duration() {
        let sent = |text| TtlOption::parse(text).map(|ttl| ttl.to_string());
        for (text, form) in [("keep", "keep"), ("90", "90s"), ("1500ms", "1500ms"), ("24h", "1d")] {
            assert_eq!(sent(text).as_deref(), Ok(form));
        }
        assert_eq!(serde_json::to_string(&TtlOption::parse("90").unwrap()).unwrap(), r#""90s""#);
        for bad in ["", "Keep", "0", "1w", "-1s", "1.5h", "36501d"] {
            let error = sent(bad).expect_err(bad);
            assert!(error.contains("from 1ms to 36500d") && error.ends_with("`keep`"), "{error}");
        }
    }

    #[test]
    fn wait_sets_the_query_and_extends_the_timeout() {
        let wait = |text| WaitOption { wait: Some(parse_wait(text).unwrap()) };
        assert_eq!(wait("30").append_to("/kv/a".to_owned()), "/kv/a?wait=30s");
        assert_eq!(wait("5m").append_to("/kv/a?ttl=keep".to_owned()), "/kv/a?ttl=keep&wait=5m");
        assert_eq!(WaitOption::default().append_to("/kv/a".to_owned()), "/kv/a");
        assert!(wait("5m").timeout() > WAIT_MAX);
        assert!(parse_wait("301s").is_err() && parse_wait("0").is_err());
    }

    #[test]
    fn the_extension_determines_the_type() {
        for (name, expected) in [
            ("a.json", Some("application/json")),
            ("dir.d/app.yaml", Some("application/yaml")),
            ("A.YML", Some("application/yaml")),
            ("index.html", Some("text/html")),
            ("logo.png", Some("image/png")),
            ("notes.txt", Some("text/plain")),
            ("kvs.toml", Some("application/toml")),
            ("README", None),
            (".profile", None),
            ("a.nobody-knows", None),
        ] {
            let found = guess_type(Path::new(name)).map(|found| found.to_string());
            assert_eq!(found.as_deref(), expected, "{name}");
        }
    }
}
