//! Command output: text, JSON, tables and progress counters.
//!
//! Control characters are escaped so that stored data cannot inject terminal sequences. Tables
//! never wrap. Instead, the widest columns are truncated to fit the terminal.

pub(crate) mod envelope;

use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal, Write, stdout};
use std::iter::repeat_n;

use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use rustix::fs::{FileType, Mode, fchmod, fstat};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::error::{CliError, Result};
use super::words::relative_time;
use kvs_runtime::clock::Clock;
use kvs_runtime::escape::{escape_invisible, is_invisible};

/// A shortened UUID keeps its last digits, because the first ones are a timestamp.
pub(crate) const SHORT_ID_CHARS: usize = 8;
/// The table columns whose times are shown relative to now on a terminal.
const TIME_COLUMNS: [&str; 6] = ["TIME", "CONTACT", "COMPLETE", "EXPIRES", "MERGED", "LAST SYNC"];

/// Longer than any key, but small enough for a `u16` column width.
const CELL_CHARS_MAX: usize = 8192;
/// Spaces between the columns of a table.
const GAP: u16 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    #[default]
    Text,
    Json,
}

/// The width to assume if the terminal does not report one.
const TERMINAL_COLUMNS: u16 = 80;

/// Returns the terminal width, or `None` if standard output is not a terminal.
pub(crate) fn terminal_width() -> Option<u16> {
    if !io::stdout().is_terminal() {
        return None;
    }
    let size = terminal_size::terminal_size_of(io::stdout());
    Some(size.map_or(TERMINAL_COLUMNS, |(width, _)| width.0))
}

/// Closes standard output to other users if it is a file. The shell has created it with its own umask.
pub(crate) fn make_stdout_private() -> io::Result<()> {
    let mode = fstat(stdout())?.st_mode;
    let is_shared = Mode::from_raw_mode(mode).intersects(Mode::RWXG | Mode::RWXO);
    if FileType::from_raw_mode(mode) == FileType::RegularFile && is_shared {
        fchmod(stdout(), Mode::RUSR | Mode::WUSR)?;
    }
    Ok(())
}

/// Asks a question on the terminal. Without one, the answer is no.
pub(crate) fn ask(question: &str) -> bool {
    let mut answer = String::new();
    if io::stdin().is_terminal() {
        crate::notice(&format!("{question} [y/N]"));
        // An answer that cannot be read is a no.
        let _ = io::stdin().read_line(&mut answer);
    }
    matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

/// The destination and format for a command's results.
pub(crate) struct Output<'a> {
    to: &'a mut dyn Write,
    format: Format,
    /// The terminal width, or `None` if the output is redirected.
    terminal: Option<u16>,
    /// Set by `--wide`.
    wide: bool,
}

impl<'a> Output<'a> {
    pub(crate) fn new(to: &'a mut dyn Write, format: Format) -> Self {
        Self { to, format, terminal: None, wide: false }
    }

    pub(crate) fn set_terminal(&mut self, terminal: Option<u16>, wide: bool) {
        self.terminal = terminal;
        self.wide = wide;
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal.is_some()
    }

    /// Whether a table may take this many columns without wrapping, or may wrap.
    pub(crate) fn has_room_for(&self, columns: u16) -> bool {
        self.wide || self.terminal.is_none_or(|width| width >= columns)
    }

    pub(crate) fn is_wide(&self) -> bool {
        self.wide
    }

    /// Prints the next rows of a table.
    pub(crate) fn table(&mut self, grid: &mut Grid, rows: &[Vec<String>]) -> Result {
        let room = if self.wide { None } else { self.terminal };
        let mut rows = rows.to_vec();
        for (cell, name) in rows.iter_mut().flat_map(|row| row.iter_mut().zip(&grid.columns)) {
            if room.is_some() && grid.ids.contains(name) {
                *cell = short_id(cell).to_owned();
            } else if TIME_COLUMNS.contains(name)
                && let Some(relative) = self.relative_time(cell)
            {
                *cell = relative;
            }
        }
        let state = grid.columns.iter().position(|name| *name == "STATE");
        let header_lines = usize::from(grid.widths.is_empty());
        for (number, line) in grid.page(&rows, room).lines().enumerate() {
            let state = number.checked_sub(header_lines).and_then(|row| rows.get(row)?.get(state?));
            self.red_if(state.is_some_and(|state| state.starts_with("down")), line)?;
        }
        Ok(())
    }

    /// Prints a line, in red if `alarming` is set and the output supports color.
    pub(crate) fn red_if(&mut self, alarming: bool, text: &str) -> Result {
        if alarming { self.styled("31", text) } else { self.line(text) }
    }

    /// Prints a line, with an ANSI style such as `1` (bold) if the output supports color.
    pub(crate) fn styled(&mut self, style: &str, text: &str) -> Result {
        let variable = |name| std::env::var_os(name).unwrap_or_default();
        if self.is_terminal() && variable("NO_COLOR").is_empty() && variable("TERM") != "dumb" {
            return self.line(&format!("\x1b[{style}m{text}\x1b[0m"));
        }
        self.line(text)
    }

    /// Rewrites a time as e.g. `22 s ago`, but only on a terminal and without `--wide`.
    pub(crate) fn relative_time(&self, time: &str) -> Option<String> {
        if self.is_terminal() && !self.wide {
            relative_time(time, Clock::system().now())
        } else {
            None
        }
    }

    pub(crate) fn format(&self) -> Format {
        self.format
    }

    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints bytes unchanged, except that invisible characters are escaped on a terminal.
    pub(crate) fn raw(&mut self, bytes: &[u8]) -> Result {
        let escaped = self.terminal.map(|_| escape_invisible(&String::from_utf8_lossy(bytes)));
        self.to
            .write_all(escaped.as_ref().map_or(bytes, String::as_bytes))
            .map_err(CliError::Output)
    }

    pub(crate) fn line(&mut self, text: &str) -> Result {
        self.raw(text.as_bytes())?;
        self.raw(b"\n")
    }

    /// Prints JSON on a single line. Replacing newlines is safe because JSON strings always escape
    /// them.
    pub(crate) fn json(&mut self, json: &[u8]) -> Result {
        let one_line: Vec<u8> = json
            .trim_ascii()
            .iter()
            .map(|&b| if matches!(b, b'\n' | b'\r') { b' ' } else { b })
            .collect();
        self.raw(&one_line)?;
        self.raw(b"\n")
    }

    /// Prints `json` or `text`, depending on the output format. Escapes control characters in
    /// `text`.
    pub(crate) fn json_or_text(&mut self, json: impl AsRef<[u8]>, text: &str) -> Result {
        if self.is_json() { self.json(json.as_ref()) } else { self.line(&printable(text)) }
    }

    /// Prints a line of text, unless the output format is JSON.
    pub(crate) fn text_only(&mut self, text: &str) -> Result {
        if self.is_json() { Ok(()) } else { self.line(&printable(text)) }
    }

    /// Prints a value to a terminal, adding a final newline if needed. Rejects binary data.
    pub(crate) fn text_value(&mut self, value: &[u8], content_type: &str) -> Result {
        if !std::str::from_utf8(value).is_ok_and(|text| text.chars().all(is_printable)) {
            let size = format_size(value.len() as u64);
            return Err(CliError::Usage(format!(
                "the value is not text ({content_type}, {size}); redirect it to a file with \
                 `> FILE`"
            )));
        }
        self.raw(value)?;
        if value.is_empty() || value.ends_with(b"\n") { Ok(()) } else { self.raw(b"\n") }
    }

    pub(crate) fn flush(&mut self) -> Result {
        self.to.flush().map_err(CliError::Output)
    }
}

fn is_printable(c: char) -> bool {
    !c.is_control() || matches!(c, '\n' | '\r' | '\t')
}

/// Whether each byte of `text` is a character that takes one column.
fn is_plain(text: &str) -> bool {
    // Without an early exit, this compiles to vector instructions.
    text.bytes().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~'))
}

/// Escapes control characters and invisible characters.
pub(crate) fn printable(text: &str) -> String {
    if is_plain(text) {
        return text.to_owned();
    }
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() || is_invisible(c) {
            let _ = write!(safe, "{}", c.escape_default());
        } else {
            safe.push(c);
        }
    }
    safe
}

pub(crate) fn short_id(id: &str) -> &str {
    id.get(id.len().saturating_sub(SHORT_ID_CHARS)..).unwrap_or(id)
}

/// A table that is printed one page at a time, carrying column widths over between pages.
pub(crate) struct Grid {
    /// All columns, including hidden ones. Every row has a cell for each.
    columns: Vec<&'static str>,
    /// The visible columns.
    header: Vec<&'static str>,
    right: &'static [&'static str],
    whole: &'static [&'static str],
    ids: &'static [&'static str],
    widths: Vec<u16>,
}

impl Grid {
    pub(crate) fn new(columns: &[&'static str]) -> Self {
        let header = columns.to_vec();
        let columns = columns.to_vec();
        Self { columns, header, right: &[], whole: &[], ids: &[], widths: Vec::new() }
    }

    /// Right-aligns these columns.
    pub(crate) fn right_align(self, right: &'static [&'static str]) -> Self {
        Self { right, ..self }
    }

    /// Never truncates these columns, so that users can copy from them.
    pub(crate) fn never_truncate(self, whole: &'static [&'static str]) -> Self {
        Self { whole, ..self }
    }

    /// Shortens the UUIDs in these columns on a terminal.
    pub(crate) fn shorten_ids(self, ids: &'static [&'static str]) -> Self {
        Self { ids, ..self }
    }

    /// Hides these columns unless `visible` is true.
    pub(crate) fn show_columns_if(mut self, visible: bool, columns: &[&str]) -> Self {
        self.header.retain(|name| visible || !columns.contains(name));
        self
    }

    /// Formats a page of rows without a trailing newline, including the header on the first page.
    /// Truncates cells to fit `room` columns where possible.
    pub(crate) fn page(&mut self, rows: &[Vec<String>], room: Option<u16>) -> String {
        let columns = self.columns.len();
        assert!(rows.iter().all(|row| row.len() == columns), "every row needs one cell per column");
        let first = self.widths.is_empty();
        let visible = |row: &Vec<String>| {
            let cells =
                row.iter().zip(&self.columns).filter(|(_, name)| self.header.contains(name));
            cells.map(|(cell, _)| truncate(printable(cell), CELL_CHARS_MAX)).collect()
        };
        let rows: Vec<Vec<String>> = rows.iter().map(visible).collect();
        self.widen(&rows);
        if let Some(room) = room {
            self.shrink_to(room);
        }
        let header = first.then(|| self.header.iter().map(ToString::to_string).collect());
        let lines: Vec<_> = header.into_iter().chain(rows).map(|row| self.line(row)).collect();
        lines.join("\n")
    }

    /// Fits each cell to its column.
    fn line(&self, row: Vec<String>) -> String {
        let mut line =
            String::with_capacity(self.widths.iter().map(|&it| usize::from(it + GAP)).sum());
        for ((cell, &width), name) in row.into_iter().zip(&self.widths).zip(&self.header) {
            let cell = truncate(cell, width.into());
            let spare = width.saturating_sub(display_width(&cell));
            let before = if self.right.contains(name) { spare } else { 0 };
            line.extend(repeat_n(' ', before.into()));
            line.push_str(&cell);
            line.extend(repeat_n(' ', (spare - before + GAP).into()));
        }
        line.truncate(line.trim_end().len());
        line
    }

    /// Makes each column wide enough for its header and its cells.
    fn widen(&mut self, rows: &[Vec<String>]) {
        if self.widths.is_empty() {
            self.widths = self.header.iter().map(|name| display_width(name)).collect();
        }
        for row in rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = display_width(cell).max(*width);
            }
        }
    }

    /// Repeatedly shrinks the widest column until the table fits, but never below its header's
    /// width.
    fn shrink_to(&mut self, room: u16) {
        let gaps = usize::from(GAP) * self.widths.len().saturating_sub(1);
        loop {
            let taken: usize = self.widths.iter().map(|&width| usize::from(width)).sum();
            if taken + gaps <= usize::from(room) {
                return;
            }
            let widest = self.header.iter().zip(&mut self.widths).filter(|(name, width)| {
                !self.whole.contains(name) && **width > display_width(name)
            });
            match widest.max_by_key(|(_, width)| **width) {
                Some((_, width)) => *width -= 1,
                None => return,
            }
        }
    }
}

/// Returns the display width of `text`.
fn display_width(text: &str) -> u16 {
    u16::try_from(if is_plain(text) { text.len() } else { text.width() }).unwrap_or(u16::MAX)
}

/// Truncates `text` to `columns_max` columns, including the ellipsis.
fn truncate(text: String, columns_max: usize) -> String {
    if usize::from(display_width(&text)) <= columns_max {
        return text;
    }
    let dots = "...".get(..columns_max.min(3)).unwrap_or_default();
    let mut left = columns_max - dots.len();
    let mut start = String::new();
    for c in text.chars() {
        let Some(rest) = left.checked_sub(c.width().unwrap_or(0)) else { break };
        left = rest;
        start.push(c);
    }
    start + dots
}

/// Formats a byte count, e.g. `812 B` or `1.5 KiB`.
pub(crate) fn format_size(bytes: u64) -> String {
    let mut unit = "B";
    let mut whole = bytes;
    let mut tenths = 0;
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if whole < 1024 {
            break;
        }
        tenths = whole % 1024 * 10 / 1024;
        whole /= 1024;
        unit = next;
    }
    if unit == "B" { format!("{whole} B") } else { format!("{whole}.{tenths} {unit}") }
}

/// A progress counter on standard error. Dropping it removes it from the screen.
pub(crate) struct Counter(ProgressBar);

impl Counter {
    /// Creates a counter that displays e.g. "imported 812 records".
    pub(crate) fn new(done: &'static str, noun: &'static str) -> Self {
        // indicatif hides it unless standard error is a terminal.
        let bar = ProgressBar::no_length();
        let template = format!("{done} {{human_pos}} {noun} ({{rate}}/s)");
        if let Ok(style) = ProgressStyle::with_template(&template) {
            let rate = |state: &ProgressState, to: &mut dyn fmt::Write| {
                // Progress output is best effort.
                let _ = write!(to, "{:.0}", state.per_sec());
            };
            bar.set_style(style.with_key("rate", rate));
        }
        Self(bar)
    }

    /// Creates a counter of records, which is hidden if they are also being printed to the terminal.
    pub(crate) fn unless_printing(done: &'static str) -> Self {
        if stdout().is_terminal() {
            Self(ProgressBar::hidden())
        } else {
            Self::new(done, "records")
        }
    }

    pub(crate) fn set(&self, records: u64) {
        self.0.set_position(records);
    }

    /// Hides the counter while `print` runs.
    pub(crate) fn suspended<T>(&self, print: impl FnOnce() -> T) -> T {
        self.0.suspend(print)
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(rows: &[[&str; 3]]) -> Vec<Vec<String>> {
        rows.iter().map(|row| row.iter().map(|&cell| cell.to_owned()).collect()).collect()
    }

    #[test]
    fn tables_align_without_borders_and_without_wrapping() {
        let long = "x".repeat(300);
        let mut grid = Grid::new(&["KEY", "SIZE", "TYPE"]).right_align(&["SIZE"]);
        let text = grid.page(&rows(&[["a", "10 B", "t"], [&long, "7 B", "u v"]]), None);
        let pad = " ".repeat(297);
        let expected = format!("KEY{pad}  SIZE  TYPE\na  {pad}  10 B  t\n{long}   7 B  u v");
        assert_eq!(text, expected);
    }

    #[test]
    fn a_second_page_keeps_the_columns_and_shows_no_header() {
        let mut grid = Grid::new(&["KEY", "SIZE", "TYPE"]).right_align(&["SIZE"]);
        let _ = grid.page(&rows(&[["four", "1", "t"]]), None);
        assert_eq!(grid.page(&rows(&[["a", "2", "t"]]), None), "a        2  t");
    }

    #[test]
    fn a_table_is_cut_to_the_terminal() {
        let key = "k".repeat(36);
        let value = "日本".repeat(30);
        let mut grid =
            Grid::new(&["KEY", "SIZE", "VALUE"]).right_align(&["SIZE"]).never_truncate(&["KEY"]);
        let text = grid.page(&rows(&[[&key, "10 B", &value], ["a", "1 B", "x"]]), Some(60));
        for line in text.lines() {
            assert!(line.width() <= 60, "{} columns: {line}", line.width());
        }
        assert!(text.contains(&key) && text.contains("日本...") && text.contains("SIZE"), "{text}");
        // Later pages fit too, and protected columns overflow instead of being truncated.
        assert!(grid.page(&rows(&[["b", "2 B", &value]]), Some(60)).width() <= 60);
        let mut grid =
            Grid::new(&["KEY", "SIZE", "VALUE"]).right_align(&["SIZE"]).never_truncate(&["KEY"]);
        assert!(grid.page(&rows(&[[&key, "1 B", "long value"]]), Some(10)).contains(&key));
    }

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        assert_eq!(printable("a\u{1b}[31mü\n\u{9b}"), "a\\u{1b}[31mü\\n\\u{9b}");
        let mut grid = Grid::new(&["A", "B", "C"]);
        assert_eq!(grid.page(&rows(&[["a\nb", "", "c"]]), None).lines().count(), 2);
    }

    #[test]
    fn a_value_cannot_overwrite_its_own_line_on_a_terminal() {
        let mut bytes = Vec::new();
        let mut out = Output::new(&mut bytes, Format::Text);
        out.set_terminal(Some(80), false);
        out.text_value(b"rm -r ~\recho hello\r\nbye\r", "text/plain").unwrap();
        assert_eq!(bytes, b"rm -r ~\\u000decho hello\r\nbye\\u000d\n");
    }

    #[test]
    fn numbers_are_formatted_for_people() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            (16 << 20, "16.0 MiB"),
            (u64::MAX, "16777215.9 TiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }

    #[test]
    fn json_is_printed_as_one_line() {
        let mut bytes = Vec::new();
        let mut out = Output::new(&mut bytes, Format::Json);
        out.json(b"{\"data\":\n [1,\r\n 2]}\n").unwrap();
        assert_eq!(bytes, b"{\"data\":  [1,   2]}\n");
    }
}
