//! `import --keep-versions`, which sends an export to the node unchanged, in batches.
//!
//! Batches are sent one at a time to preserve line order. Resending one is safe, because the node
//! skips records it already has.

use std::io::Read;

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use tokio::sync::mpsc;

use super::Import;
use super::source::{self, Place};
use crate::cli::client::{Client, RESPONSE_TIMEOUT};
use crate::cli::error::{CliError, Result};
use crate::cli::lines::NDJSON;
use crate::cli::output::{Counter, Output};
use crate::cli::retry::with_retries;
use crate::cli::words::count;
use crate::store::Imported;

/// Maximum number of lines per batch.
const LINES_MAX: usize = 1000;
/// A batch is sent once it reaches this size.
const BYTES_MAX: usize = 4 << 20;
/// Maximum number of batches to read ahead.
const READ_AHEAD_MAX: usize = 2;

#[derive(Default)]
struct Batch {
    /// Line number of the first line in the batch.
    first: u64,
    lines: Vec<Vec<u8>>,
    bytes: usize,
}

pub async fn import(client: &Client, args: &Import, out: &mut Output<'_>) -> Result {
    let Some(input) = source::open(&args.from)? else {
        return Err(CliError::usage("a directory has no versions to keep; omit --keep-versions"));
    };
    let (to, mut batches) = mpsc::channel(READ_AHEAD_MAX);
    let first_line = args.first_line;
    std::thread::spawn(move || read_batches(input, first_line, &to));
    let counter = Counter::new("imported");
    let (mut written, mut lost, mut expired) = (0, 0, 0);
    while let Some(batch) = batches.recv().await {
        let Batch { first, lines, .. } = batch.map_err(|(line, problem)| {
            Place::line(line).stopped(written, CliError::Usage(problem))
        })?;
        let name =
            format!("the batch of {} starting at line {first}", count(lines.len() as u64, "line"));
        let mut parts = vec![lines];
        while let Some(mut part) = parts.pop() {
            match send(client, &part, written + lost + expired > 0).await {
                Ok(counts) => {
                    written += counts.written;
                    lost += counts.lost;
                    expired += counts.expired;
                }
                // the node's body limit is lower than our batch size, so send each half separately
                Err(error) if error.status() == Some(413) && part.len() > 1 => {
                    let second = part.split_off(part.len() / 2);
                    parts.extend([second, part]);
                }
                Err(error) => return Err(Place { name, line: Some(first) }.stopped(written, error)),
            }
        }
        counter.set(written + lost + expired);
    }
    counter.end();
    let json = format!(r#"{{"written":{written},"lost":{lost},"expired":{expired}}}"#);
    let written = count(written, "record");
    out.json_or_text(
        json,
        &format!("imported {written}, {lost} already up to date, {expired} expired"),
    )
}

async fn send(client: &Client, lines: &[Vec<u8>], reached: bool) -> Result<Imported> {
    let attempt = async || {
        let request = client.request(Method::POST, "/admin/import").header(CONTENT_TYPE, NDJSON);
        client.fetch(request.body(lines.join(&b'\n')), RESPONSE_TIMEOUT).await
    };
    client.parse(&with_retries(reached, attempt).await?)
}

fn read_batches(input: impl Read, first: u64, to: &mpsc::Sender<Result<Batch, (u64, String)>>) {
    let mut batch = Batch::default();
    let read = source::for_each_record(input, first, |line, text| {
        if batch.lines.is_empty() {
            batch.first = line;
        }
        batch.bytes += text.len();
        batch.lines.push(text.to_vec());
        if batch.lines.len() == LINES_MAX || batch.bytes >= BYTES_MAX {
            to.blocking_send(Ok(std::mem::take(&mut batch)))
                .map_err(|closed| closed.to_string())?;
        }
        Ok(())
    });
    // lines before an error are still imported; sending only fails if the import has stopped
    if !batch.lines.is_empty() {
        let _ = to.blocking_send(Ok(batch));
    }
    if let Err(failure) = read {
        let _ = to.blocking_send(Err(failure));
    }
}
