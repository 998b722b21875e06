//! The `edit` command.
//!
//! If the edited value cannot be stored, the temporary file is kept so that no work is lost.

use std::fs;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::process::Command;

use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};

use super::write::{WaitOption, decode_json, guess_type, send_write, with_charset};
use crate::client::{Client, NodeRequest, content_type, header_text, key_path};
use crate::error::{CliError, Result};
use crate::output::{Output, printable};
use kvs_client::api::code::Code;
use kvs_core::model::{ContentType, Key, json, quoted, text};

pub(crate) const AFTER_HELP: &str = "\
Examples:
  kvs edit app/limits
  EDITOR='code --wait' kvs edit app/limits

Uses $VISUAL, $EDITOR or vi, in that order. Your changes are stored only if no one else modified
the key while you were editing. The content type and expiry are preserved. If the write fails,
the error message tells you where to find the edited file.";

/// Keeps the temporary file's name within file system limits.
const NAME_BYTES_MAX: usize = 200;

/// The value as it was before editing.
struct Opened {
    value: Vec<u8>,
    content_type: Option<ContentType>,
    /// The `ETag`, or `None` if the key did not exist.
    tag: Option<String>,
}

pub(crate) async fn edit(client: &Client, key: &Key, out: &mut Output<'_>) -> Result {
    if !io::stdin().is_terminal() {
        return Err(CliError::usage("`kvs edit` needs a terminal; use `kvs put` or `kvs patch`"));
    }
    let opened = fetch_value(client, key).await?;
    if std::str::from_utf8(&opened.value).is_err() {
        let key = quoted(key.as_str());
        let why =
            format!("the value of {key} is not text; save it to a file with `kvs get` instead");
        return Err(CliError::Usage(why));
    }
    let is_json = opened.content_type.as_ref().is_some_and(ContentType::is_json);
    let dir = tempfile::Builder::new().prefix("kvs-edit-").tempdir();
    let dir = dir.map_err(CliError::file("create a directory in", &std::env::temp_dir()))?;
    let file = dir.path().join(file_name(key, is_json));
    fs::write(&file, &opened.value).map_err(CliError::file("write", &file))?;
    run_editor(&file)?;
    let saved = fs::read(&file).map_err(CliError::file("read", &file))?;
    // Only JSON is parsed. Any other value keeps the bytes that the editor has saved.
    let decoded = |bytes: &[u8]| match text::decode(bytes) {
        Ok(text) if is_json => text.as_bytes().to_vec(),
        _ => bytes.to_vec(),
    };
    let (before, mut edited) = (decoded(&opened.value), decoded(&saved));
    if !before.ends_with(b"\n") && edited.pop_if(|last| *last == b'\n').is_some() {
        // Most editors add a trailing newline, which has two characters on Windows.
        edited.pop_if(|last| *last == b'\r' && !before.ends_with(b"\r"));
    }
    if edited == before {
        return out.line(&printable(&format!("{key} is unchanged")));
    }
    if edited.trim_ascii().is_empty() {
        return Err(CliError::usage(
            "nothing was written because the file is empty; use `kvs del` to delete the key, or \
             `kvs put KEY ''` to store an empty value",
        ));
    }
    write(client, key, &opened, edited, is_json, out).await.map_err(|error| {
        let _ = dir.keep();
        error.context(|error| {
            format!(
                "{error}; your changes are saved in {path}. Merge them with `kvs edit`, or \
                 overwrite the current value with `kvs put KEY @{path}`",
                path = quoted(&file.to_string_lossy())
            )
        })
    })
}

async fn fetch_value(client: &Client, key: &Key) -> Result<Opened> {
    let request = NodeRequest::get(&key_path("kv", key));
    match client.send(request).await {
        Ok(response) => {
            let tag = header_text(&response, ETAG);
            let content_type = content_type(&response);
            Ok(Opened { value: client.read_value(response).await?, content_type, tag })
        }
        Err(error) if error.is(Code::KeyNotFound) => {
            Ok(Opened { value: Vec::new(), content_type: None, tag: None })
        }
        Err(error) => Err(error),
    }
}

async fn write(
    client: &Client,
    key: &Key,
    opened: &Opened,
    edited: Vec<u8>,
    is_json: bool,
    out: &mut Output<'_>,
) -> Result {
    if is_json && let Err(why) = decode_json(&edited, json::check) {
        return Err(CliError::Usage(format!("nothing was written because the value {why}")));
    }
    let fallback = if json::check(&edited).is_ok() { "application/json" } else { "text/plain" };
    let fallback = ContentType::parse(fallback).map_err(CliError::usage)?;
    let content_type = with_charset(opened.content_type.clone().unwrap_or(fallback), &edited);
    let request = NodeRequest::write_key(Method::PUT, &(key_path("kv", key) + "?ttl=keep"), key);
    let request = match &opened.tag {
        Some(tag) => request.header(IF_MATCH, tag),
        None => request.header(IF_NONE_MATCH, "*"),
    };
    let request = request.header(CONTENT_TYPE, content_type.as_str()).body(edited);
    send_write(client, request, WaitOption::default(), "put", out).await
}

fn run_editor(file: &Path) -> Result {
    let mut named = ["VISUAL", "EDITOR"].into_iter().filter_map(|name| std::env::var(name).ok());
    let editor = named.find(|editor| !editor.trim().is_empty());
    let editor = editor.unwrap_or_else(|| "vi".to_owned());
    // Use a shell, because the variable may include arguments.
    let run = Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(file).status();
    match run {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(CliError::Usage(format!(
            "the editor `{editor}` failed ({status}), so nothing was written; set EDITOR to use a \
             different one"
        ))),
        Err(error) => Err(CliError::Usage(format!("cannot run the editor `{editor}`: {error}"))),
    }
}

/// Picks a file name that lets the editor detect the syntax.
fn file_name(key: &Key, is_json: bool) -> String {
    let name = key.as_str().rsplit('/').next().unwrap_or_default();
    let name = if name.len() > NAME_BYTES_MAX { "value" } else { name };
    let told = guess_type(Path::new(name));
    if is_json && told.is_none() { format!("{name}.json") } else { name.to_owned() }
}
