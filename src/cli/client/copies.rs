//! The `--copies` option of the commands that write.

use std::num::NonZeroU32;
use std::time::Duration;

use clap::Args;
use reqwest::{Method, Response};
use uuid::Uuid;

use super::{Client, NodeRequest, RESPONSE_TIMEOUT, header_text};
use crate::error::{CliError, Result};
use crate::words::parse_wait;
use kvs_client::transport::KVS_SEEN;
use kvs_core::model::duration;

/// The `Kvs-Seen` token that stands for no write.
const NO_WRITE: &str = "AA";
const TOO_FEW_COPIES: &str = "too_few_copies";

#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct CopiesOption {
    /// After the write, wait until this many nodes have it on disk. If they do not in time, the write
    /// still stands, and the exit status is 4
    #[arg(long, value_name = "N")]
    copies: Option<NonZeroU32>,
    /// How long to wait for the copies (max 5m) [default: 5s]
    #[arg(long, value_name = "DURATION", requires = "copies", value_parser = parse_wait)]
    copies_wait: Option<Duration>,
}

impl Client {
    /// Returns a client whose writes wait for copies, if the `option` asks for that. Fails now, before
    /// anything is written, if the node could never count them. `uuid` is that of the write.
    pub(crate) async fn with_copies(
        &self,
        option: CopiesOption,
        is_strong: bool,
        uuid: Option<Uuid>,
    ) -> Result<Self> {
        let Some(min) = option.copies else { return Ok(self.clone()) };
        if is_strong {
            return Err(CliError::usage(
                "omit --copies for keys under strong/; a majority of the voters stores each write",
            ));
        }
        // The write goes to the node that answers here, and only the first node remembers its uuid.
        let check = NodeRequest::get(&format!("/copies?min={min}&wait=1ms"));
        match self.send(check.pinned_if(uuid.is_some()).header(KVS_SEEN, NO_WRITE)).await {
            Err(error) if error.code() != TOO_FEW_COPIES => {
                Err(error.context(|why| format!("nothing was written: {why}")))
            }
            _ => Ok(Self { copies: option, ..self.clone() }),
        }
    }

    /// Reads the response to a write, and then waits for the copies that the command has asked for.
    /// The outer error is about the write. The inner one should be reported after its result.
    pub(crate) async fn finish_write(&self, response: Response) -> Result<(Vec<u8>, Result)> {
        let seen = header_text(&response, KVS_SEEN).unwrap_or_default();
        let body = self.read_body(response).await?;
        let CopiesOption { copies: Some(min), copies_wait } = self.copies else {
            return Ok((body, Ok(())));
        };
        let wait = copies_wait.map_or_default(duration::format);
        let path = format!("/copies?min={min}&wait={wait}");
        let request = NodeRequest::for_this_node(Method::GET, &path).header(KVS_SEEN, &seen);
        let timeout = RESPONSE_TIMEOUT + copies_wait.unwrap_or_default();
        let copied = self.fetch(request, timeout).await.map(drop).map_err(|error| {
            let again =
                format!("GET {}/copies?min={min} with the header Kvs-Seen: {seen}", self.url());
            let error = error.context(|why| match why.code() {
                // The node's message ends with the advice to ask again.
                TOO_FEW_COPIES => format!("{why}: send {again}"),
                _ => format!(
                    "the write stands, but its copies are unknown: {why}; to ask again, send {again}"
                ),
            });
            CliError::TooFewCopies(Box::new(error))
        });
        Ok((body, copied))
    }
}
