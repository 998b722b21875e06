//! The `follow` command, which keeps a directory at a prefix's latest complete, working version.

mod follower;
mod options;

use std::time::Duration;

use reqwest::Method;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::attempt::RETRY_MIN;
use super::layers::Layer;
use super::ownership::UNSAFE;
use super::read_head;
use super::report::general_failure;
use super::versions::Versions;
use crate::client::{Client, ClientOptions, NodeRequest, prefix_path};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::Output;
use crate::output::envelope::abbreviate;
use follower::{Follower, in_use_error};
use kvs_client::api::manifest::{HEARTBEAT, NAME_CHARS_MAX};
use kvs_core::model::Prefix;
pub(crate) use options::Follow;

/// The pause after a request has failed.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

pub(crate) async fn follow(
    connection: &ClientOptions,
    args: &Follow,
    out: &mut Output<'_>,
) -> Result {
    args.check_prefixes()?;
    let urls = connection.urls()?;
    if args.no_plain_http
        && let Some(url) = urls.iter().find(|url| url.to_ascii_lowercase().starts_with("http:"))
    {
        return Err(CliError::Usage(format!(
            "anyone could answer at {url}, and choose the files; remove KVS_URL from the follower's \
             settings to use the node's socket, or use an https:// URL"
        )));
    }
    // The default must not change from the socket to TCP when the client is opened again.
    let connection = &ClientOptions { url: Some(urls.join(",")), ..connection.clone() };
    let client = Client::open(connection)?;
    if !args.once {
        return keep_following(connection, client.wait_if_busy(false), args, out).await;
    }
    let versions =
        Versions::open(&args.dir, args.trust())?.ok_or_else(|| in_use_error(&args.dir))?;
    let mut follower = Follower::start(args, client, versions, out).await;
    if let Err(error) = follower.update(out).await {
        // One layer may have to say that the other holds it up.
        let _ = follower.send_reports().await;
        return Err(error);
    }
    follower.check_files();
    match follower.send_reports().await {
        Err(error) if error.code() == "cannot_report" => notice(&error.to_string()),
        sent => sent?,
    }
    if follower.layers.iter().all(|it| it.report.as_ref().is_some_and(|it| it.error.is_none())) {
        Ok(())
    } else {
        Err(CliError::Exit(1))
    }
}

/// Follows whenever the directory can be used, and otherwise reports why not.
async fn keep_following(
    connection: &ClientOptions,
    mut client: Client,
    args: &Follow,
    out: &mut Output<'_>,
) -> Result {
    // SIGTERM lets an update finish. Any other end is treated like a power cut.
    let mut stop = signal(SignalKind::terminate()).map_err(CliError::usage)?;
    // Writing and syncing a large version keeps this thread busy for longer than a site waits.
    for prefix in args.prefixes() {
        let (options, prefix) = (connection.clone(), prefix.clone());
        std::thread::Builder::new()
            .spawn(move || crate::block_on(send_heartbeats(&options, &prefix)))
            .map_err(CliError::usage)?;
    }
    let mut layers = args.layers();
    let (mut last_problem, mut was_unsafe) = (String::new(), false);
    loop {
        let opened = match Versions::open(&args.dir, args.trust()) {
            Ok(Some(versions)) if was_unsafe => versions.invalidate_all().map(|()| Some(versions)),
            opened => opened,
        };
        match opened {
            // The report is the other follower's.
            Ok(None) => return Err(in_use_error(&args.dir)),
            Ok(Some(versions)) => {
                let mut follower = Follower::start(args, client, versions, out).await;
                if follower.run(connection, &mut stop, out).await.is_break() {
                    return Ok(());
                }
                (client, layers) = (follower.client, follower.layers);
                (last_problem, was_unsafe) = (String::new(), false);
            }
            Err(error) => {
                was_unsafe |= error.code() == UNSAFE;
                if last_problem != error.to_string() {
                    last_problem = error.to_string();
                    notice(&format!("waiting: {error}"));
                }
                let report = async {
                    if report_refusal(&client, &mut layers, &error).await.is_err()
                        && let Ok(reopened) = Client::open(connection)
                    {
                        client = reopened.wait_if_busy(false);
                    }
                    sleep(RETRY_MIN).await;
                };
                tokio::select! {
                    biased;
                    _ = stop.recv() => return Ok(()),
                    () = report => {}
                }
            }
        }
    }
}

/// Fails the node's apply, so that a pipeline does not wait for it in vain.
async fn report_refusal(client: &Client, layers: &mut [Layer<'_>], error: &CliError) -> Result {
    let mut sent = Ok(());
    for Layer { prefix, reporter, .. } in layers {
        let mut report = general_failure(error.to_string());
        if let Ok(Some(stored)) = read_head(client, prefix).await {
            (report.manifest, report.label) =
                (stored.uuid, abbreviate(&stored.head.label, NAME_CHARS_MAX));
        }
        sent = sent.and(reporter.send(client, &report).await);
    }
    sent
}

async fn send_heartbeats(connection: &ClientOptions, prefix: &Prefix) -> Result {
    let mut client = Client::open(connection)?;
    loop {
        let request = NodeRequest::for_this_node(Method::POST, &prefix_path("rollout", prefix));
        // The follower says what is wrong with its node.
        if client.fetch(request, HEARTBEAT).await.is_err() {
            client = Client::open(connection).unwrap_or(client);
        }
        sleep(HEARTBEAT).await;
    }
}
