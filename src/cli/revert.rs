//! The `revert` command, which puts a prefix back as it was.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use reqwest::header::ACCEPT;
use serde_json::json;

use crate::client::{Client, NodeRequest, prefix_path};
use crate::data::applied::{applied_above, is_status, prefix_of_head};
use crate::data::changes::{self, Change, Held, KINDS, Preview, revert_command, undo_command};
use crate::data::lines::{ImportLine, ImportedLifetime};
use crate::data::listing::{NDJSON, read_pages};
use crate::error::{CliError, Result};
use crate::fleet::apply::rollback::{Rollback, UNVERIFIED};
use crate::notice;
use crate::output::envelope::Keyed;
use crate::output::{Output, ask};
use crate::words::{count, name_some, parse_time};
use kvs_client::api::code::Code;
use kvs_client::api::manifest::is_head;
use kvs_client::api::past::DiffItem;
use kvs_core::model::{Key, Prefix, Timestamp, quoted};
use kvs_runtime::clock::Clock;

const AFTER_HELP: &str = "\
Examples:
  kvs revert products --to 10m --dry-run      show what has changed in the last ten minutes
  kvs revert products --to '2027-01-05 18:30'
  kvs revert config/nginx --to 09:00          roll the sites back to this morning's files

The command shows what it would change, and asks. It then writes the values that differ, and deletes
the keys that did not exist. These are ordinary writes, so they replicate and can be reverted too.
If someone writes a key after the preview, that key is left alone, and the exit status is 1.

A value keeps the expiry that it had, and does not come back if that has passed. Keys under strong/
have no past, and are left out.

The files of `kvs apply` go back as a new apply, provided that a member wrote the manifest of that
time and the files matched it.

A node knows the past for `storage.tombstones_kept` (one day by default), and for the last
`revision_history_depth` (8) writes of each key. The token needs `read` and `write` for the prefix.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Revert {
    /// Key prefix, matched by whole segments: `app` matches `app/x` but not `app` or `apple/x`
    #[arg(value_parser = Prefix::parse)]
    prefix: Prefix,
    /// A date and time, a time of day, or a duration ago such as `10m`. Times without an offset are
    /// in this machine's time zone
    #[arg(long, visible_alias = "at", value_name = "TIME", value_parser = parse_time)]
    to: Timestamp,
    /// List every change without writing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not ask. Required if standard input is not a terminal
    #[arg(short, long)]
    yes: bool,
    /// Leave alone the keys whose past is unknown, and the applies under the prefix that cannot be
    /// verified, instead of failing
    #[arg(long)]
    skip_unknown: bool,
}

/// How a prefix differs from what it was.
#[derive(Default)]
struct Plan {
    changes: Vec<Change>,
    rollbacks: Vec<Rollback>,
    /// The keys whose value of that time would have expired by now.
    expired: Vec<Key>,
    unknown: Vec<Key>,
}

pub(crate) async fn revert(client: &Client, args: &Revert, out: &mut Output<'_>) -> Result {
    let (prefix, to) = (&args.prefix, args.to.rfc3339());
    let mut plan = Plan::read(client, args)
        .await
        .map_err(|error| error.context(|why| format!("nothing was written: {why}")))?;
    plan.print(client, args, out).await?;
    if !plan.unknown.is_empty() && !args.skip_unknown {
        return Err(unknown_error(client, args, &plan.unknown).await);
    }
    let target = format!("{prefix}/ to {to}");
    if plan.changes.is_empty() && plan.rollbacks.is_empty() {
        return plan.report(
            args,
            &format!("nothing to revert under {prefix}/{}", plan.skipped()),
            out,
        );
    }
    if args.dry_run {
        return plan.report(args, &format!("would revert {target}: {}", plan.counts()), out);
    }
    if !args.yes && !ask(&format!("revert {target} ({})?", plan.counts())) {
        let message = format!("nothing was written; pass --yes to revert {target}");
        return Err(CliError::Failed { code: "not_confirmed", message });
    }

    let undo = undo_command(client, prefix).await?;
    let written = async {
        for rollback in &plan.rollbacks {
            rollback.commit(client).await?;
        }
        changes::write(client, std::mem::take(&mut plan.changes)).await
    };
    let outcome = written.await.map_err(|error| {
        let again = revert_command(prefix, &to);
        error.context(|why| format!("{why}; to finish, run `{again}`, or to undo, `{undo}`"))
    })?;
    let verdict = outcome.check();
    plan.changes = outcome.written;
    let mut json = plan.json(args);
    json.extend([
        ("reverted", json!(true)),
        ("conflicts", json!(outcome.conflicts)),
        ("undo", json!(undo)),
    ]);
    let text = format!("reverted {target}: {}", plan.counts());
    let shown = out.json_or_text(json!(json).to_string(), &text).and_then(|()| {
        for rollback in &plan.rollbacks {
            let prefix = quoted(rollback.prefix().as_str());
            out.text_only(&format!("to wait for the sites, run: kvs rollout {prefix} --wait 10m"))?;
        }
        out.text_only(&format!("to undo this, run: {undo}"))
    });
    // The verdict comes first, because a closed pipe counts as success.
    verdict.and(shown)
}

impl Plan {
    async fn read(client: &Client, args: &Revert) -> Result<Self> {
        let Revert { prefix, to, .. } = args;
        let mut plan = Self::read_differences(client, args).await?;
        if let Some(applied) = applied_above(client, &format!("{prefix}/"), Some(*to)).await? {
            let rollback = Rollback::plan(client, &applied, prefix, *to).await?;
            return Ok(Self { rollbacks: Vec::from_iter(rollback), ..Self::default() });
        }
        for applied in plan.applied_under(client, prefix).await? {
            // An outer apply comes first, and takes the keys of any inside it.
            if !plan.remove_if(|key| applied.covers(key)) {
                continue;
            }
            match Rollback::plan(client, &applied, &applied, *to).await {
                Err(error) if [UNVERIFIED, "past_unknown"].contains(&error.code()) => {
                    if !args.skip_unknown {
                        let way_out = "to revert the other keys, pass --skip-unknown";
                        return Err(error.context(|why| format!("{why}; {way_out}")));
                    }
                    notice(&format!("skipped {}/: {error}", quoted(applied.as_str())));
                }
                rollback => plan.rollbacks.extend(rollback?),
            }
        }
        // Only an apply may write a manifest.
        plan.remove_if(is_head);
        Ok(plan)
    }

    async fn read_differences(client: &Client, Revert { prefix, to, .. }: &Revert) -> Result<Self> {
        let (mut plan, mut held, clock) = (Self::default(), Held::default(), Clock::system());
        let path =
            format!("{}?at={}&values=true&exact=true", prefix_path("diff", prefix), to.rfc3339());
        read_pages(client, &path, |page| {
            let items = page.parse::<DiffItem<'_>>(client)?.into_iter();
            for DiffItem { key, then, now, unknown } in items.filter(|it| !is_status(&it.key)) {
                let mut new = then.as_ref().and_then(ImportLine::of);
                held.add(&key, new.as_ref().map_or(0, |new| new.value.len()))?;
                if unknown || then.is_some() && new.is_none() {
                    plan.unknown.push(key);
                    continue;
                }
                if new.take_if(|new| new.life.remaining(&clock).is_err()).is_some() {
                    plan.expired.push(key.clone());
                }
                if new.is_some() || now.is_some() {
                    plan.changes.push(Change { key, old: now.map(|now| now.uuid), new });
                }
            }
            Ok(())
        })
        .await?;
        Ok(plan)
    }

    /// Returns the prefixes under `prefix` that have a manifest, or had one.
    async fn applied_under(&self, client: &Client, prefix: &Prefix) -> Result<BTreeSet<Prefix>> {
        let keys = self.changes.iter().map(|change| &change.key);
        let keys = keys.chain(&self.unknown).chain(&self.expired);
        let mut applied: BTreeSet<_> = keys.filter_map(prefix_of_head).collect();
        // After drift, the files differ although their manifest does not.
        read_pages(client, &(prefix_path("scan", prefix) + "?consistency=local"), |page| {
            let keys = page.parse::<Keyed>(client)?.into_iter().flat_map(|it| Key::parse(&it.key));
            applied.extend(keys.filter_map(|key| prefix_of_head(&key)));
            Ok(())
        })
        .await?;
        applied.remove(&Prefix::all());
        Ok(applied)
    }

    /// Returns whether there was any such key.
    fn remove_if(&mut self, is_chosen: impl Fn(&Key) -> bool) -> bool {
        let removed = self.changes.extract_if(.., |change| is_chosen(&change.key)).count()
            + self.unknown.extract_if(.., |key| is_chosen(key)).count()
            + self.expired.extract_if(.., |key| is_chosen(key)).count();
        removed > 0
    }

    async fn print(&self, client: &Client, args: &Revert, out: &mut Output<'_>) -> Result {
        if out.is_json() {
            return Ok(());
        }
        let preview = Preview { is_dry_run: args.dry_run, may_show_values: true };
        preview.print(&self.changes, out)?;
        preview.print_kind("expired", self.expired.iter().map(Key::to_string), out)?;
        preview.print_kind("unknown", self.unknown.iter().map(Key::to_string), out)?;
        for rollback in &self.rollbacks {
            rollback.print(client, out).await.map_err(|error| preview.explain(error))?;
        }
        let mut values = self.changes.iter().filter_map(|change| change.new.as_ref());
        if !self.expired.is_empty() || values.any(|it| it.life != ImportedLifetime::Endless) {
            notice("a value keeps the expiry that it had, and stays away if that has passed");
        }
        Ok(())
    }

    fn keys(&self, kind: &str) -> Vec<&Key> {
        self.changes.iter().filter(|it| it.kind() == kind).map(|it| &it.key).collect()
    }

    fn counts(&self) -> String {
        let files = |kind| self.rollbacks.iter().map(|it| it.names(kind).len()).sum::<usize>();
        let counts = KINDS.map(|kind| format!("{} {kind}", self.keys(kind).len() + files(kind)));
        counts.join(", ") + &self.skipped()
    }

    fn skipped(&self) -> String {
        match self.unknown.len() as u64 {
            0 => String::new(),
            keys => format!("; {} skipped", count(keys, "unknown key")),
        }
    }

    fn json(&self, args: &Revert) -> BTreeMap<&'static str, serde_json::Value> {
        let mut json = BTreeMap::from(KINDS.map(|kind| (kind, json!(self.keys(kind)))));
        json.extend([
            ("to", json!(args.to.rfc3339())),
            ("reverted", json!(false)),
            ("applies", self.rollbacks.iter().map(Rollback::json).collect()),
            ("expired", json!(self.expired)),
            ("unknown", json!(self.unknown)),
        ]);
        json
    }

    fn report(&self, args: &Revert, text: &str, out: &mut Output<'_>) -> Result {
        out.json_or_text(json!(self.json(args)).to_string(), text)
    }
}

async fn unknown_error(client: &Client, args: &Revert, keys: &[Key]) -> CliError {
    // Unlike a diff, a refused scan says how far back the node can answer for all keys.
    let scan = format!("{}?at={}", prefix_path("scan", &args.prefix), args.to.rfc3339());
    let refusal = client.send(NodeRequest::get(&scan).header(ACCEPT, NDJSON)).await.err();
    let error = refusal.filter(|error| error.is(Code::PastUnknown)).unwrap_or_else(|| {
        let message = format!("this node does not know the past of {}", name_some(keys));
        CliError::Failed { code: "past_unknown", message }
    });
    error.context(|why| {
        format!("nothing was written: {why}; to revert the other keys, pass --skip-unknown")
    })
}
