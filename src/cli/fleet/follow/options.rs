//! The options of `kvs follow`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::error::{CliError, Result};
use crate::fleet::layers::Layer;
use crate::fleet::ownership::Trust;
use crate::fleet::report::Reporter;
use crate::fleet::{hash_of, parse_prefix};
use crate::words::parse_duration;
use kvs_core::model::site::covers;
use kvs_core::model::{Key, Prefix};

const AFTER_HELP: &str = r#"Example:
  kvs follow config/nginx /srv/nginx --check 'nginx -t -c "$PWD/nginx.conf"' \
    --reload 'systemctl reload-or-restart nginx'

Point your program at DIR/current. Once all files of a `kvs apply` have arrived, they are written to
a new directory and checked. Then that symlink is switched, and the program is reloaded. If the
reload fails, the last good files are put back and reloaded. Both commands run in a shell, in the
directory of the version that is being checked or loaded. The follower accepts only an apply that
was sent to a member, so the clients of a site cannot choose the files.

With --overlay, the directory has the files of both prefixes, and the overlay's file wins if both have
the same name. The follower waits until both are complete, checks and loads them together, and writes
a status for each. Use this for the files that differ from site to site. The overlay should be a
prefix that only this site may read, and that the site may not write.

No other user may own or be able to write to DIR or a directory above it, unless you pass
--trust-writers. If a file is edited or deleted there, the follower only reports a warning. The next
version replaces the file, and so does `kvs apply --restore`. A program that rewrites its own
settings should work on a copy.

On a site, the follower writes its status for `kvs rollout` to a folder that no other site can read
or write. If the follower uses a token, that needs the scope write:.kvs-rollout. Run only one
follower for each prefix on a site. If a follower stops, the site's health shows a problem, unless
the follower ran with --once.

The follower keeps retrying if it cannot use DIR, if its node is down, or if the node refuses the
token. It reads --token-file again for each attempt."#;

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Follow {
    /// A prefix that `kvs apply` writes
    #[arg(value_parser = parse_prefix)]
    prefix: Prefix,
    /// The directory to keep up to date. The files appear in DIR/current
    pub dir: PathBuf,
    /// A second prefix that `kvs apply` writes, whose files are added to those of PREFIX or replace
    /// them
    #[arg(long, value_name = "PREFIX2", env = "KVS_OVERLAY", value_parser = parse_overlay)]
    overlay: Option<Prefix>,
    /// A command that must accept the new files before they are used
    #[arg(long, value_name = "COMMAND")]
    pub check: Option<String>,
    /// A command that makes your program use DIR/current
    #[arg(long, value_name = "COMMAND")]
    pub reload: Option<String>,
    /// Kill a command after this long, and count it as failed
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Write the follower's status for PREFIX to this key as well
    #[arg(long, value_name = "KEY", value_parser = Key::parse)]
    report: Option<Key>,
    /// Update once and exit. The exit status is 0 only if the version that the node has is now in
    /// use
    #[arg(long)]
    pub once: bool,
    /// Refuse an http:// URL. While the node is down, any user of its machine could listen on its
    /// port and supply the files
    #[arg(long)]
    pub no_plain_http: bool,
    /// Use DIR even if other users own it or can write to it, as with a Kubernetes `emptyDir` or a
    /// team's directory. Any of them can then run any command as the follower's user
    #[arg(long)]
    trust_writers: bool,
}

/// An empty value means no overlay, so that one template can write the settings of every site.
fn parse_overlay(text: &str) -> Result<Prefix, String> {
    if text.is_empty() { Ok(Prefix::all()) } else { parse_prefix(text) }
}

impl Follow {
    pub(super) fn overlay(&self) -> Option<&Prefix> {
        self.overlay.as_ref().filter(|it| !it.as_str().is_empty())
    }

    pub(super) fn trust(&self) -> Trust {
        if self.trust_writers { Trust::Writers } else { Trust::Owner }
    }

    /// The common prefix, and then the overlay.
    pub(super) fn prefixes(&self) -> Vec<&Prefix> {
        std::iter::once(&self.prefix).chain(self.overlay()).collect()
    }

    pub(super) fn layers(&self) -> Vec<Layer<'_>> {
        let layer = |prefix| {
            let is_overlay = prefix != &self.prefix;
            let copy = self.report.as_ref().filter(|_| !is_overlay);
            Layer::new(prefix, Reporter::new(prefix, is_overlay, copy))
        };
        self.prefixes().into_iter().map(layer).collect()
    }

    pub(super) fn check_prefixes(&self) -> Result {
        let (common, all) = (self.prefix.as_str(), self.prefixes());
        if self
            .overlay()
            .map(Prefix::as_str)
            .is_some_and(|it| covers(it, common) || covers(common, it))
        {
            return Err(CliError::usage(
                "choose a prefix for --overlay that is neither inside PREFIX nor contains it",
            ));
        }
        let is_unfit = |key: &Key| key.is_strong() || all.iter().any(|it| it.covers(key));
        if self.report.as_ref().is_some_and(is_unfit) {
            return Err(CliError::usage(
                "choose a key for --report outside the prefix and strong/",
            ));
        }
        Ok(())
    }

    pub(super) fn settings_hash(&self) -> String {
        let prefixes: Vec<_> = self.prefixes().into_iter().map(Prefix::as_str).collect();
        let all = json!([prefixes, self.check, self.reload, self.timeout]);
        hash_of(all.to_string().as_bytes())
    }
}
