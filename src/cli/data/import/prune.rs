//! `import --prune`, which also deletes the keys that the input lacks.
//!
//! A key can only be called missing from an input that is whole, so all of it is read and checked
//! before the first write.

use std::collections::BTreeMap;

use tokio::sync::mpsc;

use super::Import;
use super::source::SourceEvent;
use crate::client::{Client, prefix_path};
use crate::data::applied::{applied_above, is_status, prefix_of_head};
use crate::data::changes::{Change, Held, Preview};
use crate::data::lines::ImportLine;
use crate::data::listing::read_pages;
use crate::error::{CliError, Result};
use crate::output::envelope::EnvelopeExt as _;
use crate::output::{Output, ask};
use crate::words::count;
use kvs_client::api::Envelope;
use kvs_core::model::{Key, Prefix, quoted};
use kvs_runtime::clock::Clock;

/// Returns the prefix to prune, if any. The whole store is never a default.
pub(super) fn scope(args: &Import) -> Result<Option<&Prefix>> {
    let prefix = match &args.prune {
        None => return Ok(None),
        Some(None) if args.prefix.as_str().is_empty() => {
            return Err(CliError::usage(
                "say where to prune: add --prefix, or write --prune=PREFIX if the keys in the \
                 input already begin with it (--prune='' for the whole store)",
            ));
        }
        Some(prefix) => prefix.as_ref().unwrap_or(&args.prefix),
    };
    if prefix.is_strong() {
        return Err(CliError::usage("keys under strong/ cannot be pruned"));
    }
    Ok(Some(prefix))
}

/// Reads the input, shows how `prefix` differs from it, and asks. Returns the deletes, and leaves
/// the input in `found` again.
pub(super) async fn plan(
    client: &Client,
    args: &Import,
    prefix: &Prefix,
    found: &mut mpsc::Receiver<SourceEvent>,
    clock: &Clock,
    out: &mut Output<'_>,
) -> Result<Vec<Change>> {
    let mut held = Held::default();
    let (mut events, mut records) = (Vec::new(), BTreeMap::new());
    while let Some(event) = found.recv().await {
        match event {
            SourceEvent::Failed(place, cause) => {
                let at = place.name;
                return Err(cause.context(|why| format!("nothing was imported: {at}: {why}")));
            }
            SourceEvent::Skipped(why) if args.from.is_dir() => {
                return Err(refusal(&format!(
                    "--prune would delete the key of a file that is skipped: {why}; fix that, or \
                     list it in .kvsignore"
                )));
            }
            SourceEvent::Record(place, record) if !prefix.covers(&record.key) => {
                return Err(refusal(&format!("{} is not under {prefix}/", place.name)));
            }
            SourceEvent::Record(_, ref record) => {
                held.add(&record.key, record.value.len())?;
                records.insert(record.key.clone(), record.clone());
            }
            SourceEvent::Skipped(_) => {}
        }
        events.push(event);
    }
    let (to, again) = mpsc::channel(events.len().max(1));
    // There is room for all of them.
    for event in events {
        let _ = to.try_send(event);
    }
    *found = again;
    if records.values().all(|record| record.life.remaining(clock).is_err()) {
        // The import reports that it has nothing to do.
        return Ok(Vec::new());
    }

    let mut changes = compare(client, prefix, records, &mut held).await?;
    changes.retain(|it| it.new.as_ref().is_none_or(|new| new.life.remaining(clock).is_ok()));
    Preview { is_dry_run: args.dry_run, may_show_values: !args.private }.print(&changes, out)?;
    changes.retain(|change| change.new.is_none());
    let what = format!("{} that the input lacks", count(changes.len() as u64, "key"));
    if changes.is_empty() || args.dry_run || args.yes || ask(&format!("import, and delete {what}?"))
    {
        return Ok(changes);
    }
    let message = format!("nothing was imported; pass --yes to delete {what}");
    Err(CliError::Failed { code: "not_confirmed", message })
}

/// Returns what has to change for `prefix` to hold just these `records`.
async fn compare(
    client: &Client,
    prefix: &Prefix,
    mut records: BTreeMap<Key, ImportLine>,
    held: &mut Held,
) -> Result<Vec<Change>> {
    let imported: Vec<_> = records.keys().filter_map(prefix_of_head).collect();
    let mut applied = Vec::from_iter(applied_above(client, prefix.as_str(), None).await?);
    let mut changes = Vec::new();
    let path = prefix_path("scan", prefix) + "?values=true&exact=true&consistency=local";
    read_pages(client, &path, |page| {
        for now in page.parse::<Envelope<'_>>(client)? {
            applied.extend(prefix_of_head(&now.key));
            let new = records.remove(&now.key);
            let stays = match &new {
                Some(new) => {
                    now.bytes() == Some(&*new.value)
                        && now.media_type().as_ref() == Some(&new.content_type)
                }
                None => now.key.is_strong() || is_status(&now.key),
            };
            if !stays {
                held.add(&now.key, 0)?;
                changes.push(Change { key: now.key, old: Some(now.uuid), new });
            }
        }
        Ok(())
    })
    .await?;
    changes.extend(records.into_iter().map(|(key, new)| Change { key, old: None, new: Some(new) }));
    let drifts = |applied: &&Prefix| {
        !imported.contains(applied) && changes.iter().any(|it| applied.covers(&it.key))
    };
    match applied.iter().find(drifts) {
        Some(applied) => Err(refusal(&format!(
            "{}/ has a manifest, which its keys would no longer match; run `kvs apply` instead",
            quoted(applied.as_str())
        ))),
        None => Ok(changes),
    }
}

fn refusal(why: &str) -> CliError {
    CliError::Usage(format!("nothing was imported: {why}"))
}
