//! The `help`, `man` and `completions` commands.

use clap_complete::Shell;

use super::error::{CliError, Result};
use super::output::{Output, terminal_width};
use super::{command, command_with_sections, hints, print_usage};
use kvs_server::http;

/// Maximum width of the API reference.
const COLUMNS: usize = 100;

pub(crate) const COMPLETIONS_HELP: &str = "\
Examples:
  source <(kvs completions bash)        add this to ~/.bashrc to make it permanent
  kvs completions zsh > ~/.zfunc/_kvs   the directory must be in $fpath
  kvs completions fish > ~/.config/fish/completions/kvs.fish";

pub(crate) fn help(topic: Vec<String>, out: &mut Output<'_>) -> Result {
    if topic == ["api"] {
        let width = terminal_width().map_or(COLUMNS, usize::from).min(COLUMNS);
        return out.raw(http::reference(width).as_bytes());
    }
    let words = ["kvs".to_owned()].into_iter().chain(topic).chain(["--help".to_owned()]);
    let Err(explained) = command_with_sections().try_get_matches_from(words) else { return Ok(()) };
    let status = print_usage(&hints::with_hint(explained));
    if status == 0 { Ok(()) } else { Err(CliError::Exit(status)) }
}

pub(crate) fn man(topic: &[String], out: &mut Output<'_>) -> Result {
    let mut command = command();
    command.build();
    let mut page = &command;
    for word in topic {
        page = page.find_subcommand(word).ok_or_else(|| {
            CliError::Usage(format!("unknown command `{word}`; run `kvs help` for a list"))
        })?;
    }
    let mut text = Vec::new();
    clap_mangen::Man::new(page.clone()).render(&mut text).map_err(CliError::Output)?;
    out.raw(&text)
}

pub(crate) fn completions(shell: Shell, out: &mut Output<'_>) -> Result {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut command(), "kvs", &mut text);
    out.raw(&text)
}
