//! Shows what an apply would change, and asks before it deletes someone else's keys.

use std::time::Duration;

use similar::TextDiff;

use super::{Apply, Pair, conflict_error};
use crate::client::Client;
use crate::error::Result;
use crate::fleet::{failure, key_of, read_file};
use crate::output::envelope::abbreviate;
use crate::output::{Output, ask, format_size, printable};
use crate::words::count;
use kvs_core::model::{Prefix, quoted};

/// How much of one file's diff is shown without `--wide`.
const DIFF_LINES_MAX: usize = 200;
const DIFF_CHARS_MAX: usize = 500;
/// After this long, the search for the shortest diff settles for a longer one.
const DIFF_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) async fn print_changes(
    client: &Client,
    prefix: &Prefix,
    pairs: &[Pair<'_>],
    out: &mut Output<'_>,
) -> Result {
    for pair @ Pair { name, old, new, was_private } in pairs {
        let Some(change) = pair.change() else { continue };
        let is_private = *was_private || new.is_some_and(|new| new.is_private);
        let modes = pair.changed_modes();
        let remark = match (old, new) {
            (Some(old), None) if old.unlisted => " (not in the manifest)".to_owned(),
            _ if !modes.is_empty() => format!(" ({})", modes.join(", ")),
            _ if is_private => " (private)".to_owned(),
            (None, Some(new)) => format!(" ({})", format_size(new.bytes.len() as u64)),
            _ => String::new(),
        };
        out.styled("1", &printable(&format!("{change:<8} {name}{remark}")))?;
        if let Some((old, new)) = old.zip(*new).filter(|_| !pair.has_value() && !is_private) {
            let key = key_of(prefix, name.as_str())?;
            let before = read_file(client, &key, &old.hash).await?;
            print_diff(&before.ok_or_else(|| conflict_error(prefix))?, &new.bytes, out)?;
        }
    }
    out.flush()
}

fn print_diff(old: &[u8], new: &[u8], out: &mut Output<'_>) -> Result {
    let text = |bytes| str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let Some((before, after)) = text(old).zip(text(new)) else {
        return out.line(&format!(
            "  not text: {}, was {}",
            format_size(new.len() as u64),
            format_size(old.len() as u64)
        ));
    };
    let diff = TextDiff::configure().timeout(DIFF_TIME_MAX).diff_lines(before, after);
    let (lines_max, chars_max) =
        if out.is_wide() { (usize::MAX, usize::MAX) } else { (DIFF_LINES_MAX, DIFF_CHARS_MAX) };
    for (number, line) in diff.unified_diff().to_string().split_terminator('\n').enumerate() {
        if number == lines_max {
            return out.line("  ... (--wide shows the rest)");
        }
        let style = match line.chars().next() {
            Some('-') => "31",
            Some('+') => "32",
            Some('@') => "36",
            _ => "0",
        };
        out.styled(style, &format!("  {}", abbreviate(&line.replace('\t', "    "), chars_max)))?;
    }
    Ok(())
}

/// Asks before deleting keys that someone else has written, since the prefix may be mistyped.
pub(super) fn confirm(Apply { prefix, yes, .. }: &Apply, pairs: &[Pair<'_>]) -> Result {
    let deleted = pairs.iter().filter(|it| it.change() == Some("deleted"));
    let foreign: Vec<_> = deleted.filter_map(|it| it.old).filter(|old| old.unlisted).collect();
    let Some(first) = foreign.first().filter(|_| !yes) else { return Ok(()) };
    let keys = count(foreign.len() as u64, "key");
    let more = if foreign.len() > 1 { ", ..." } else { "" };
    let first = quoted(&format!("{prefix}/{}", first.name));
    let what = format!("{keys} that no manifest lists ({first}{more})");
    if ask(&format!("delete {what}?")) {
        return Ok(());
    }
    Err(failure("not_confirmed", format!("nothing was applied; pass --yes to delete {what}")))
}
