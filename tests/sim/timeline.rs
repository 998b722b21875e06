//! The timeline that is printed when a simulation fails.

use std::fmt::Write as _;
use std::time::Duration;

use kvs_core::model::Key;
use tokio::time::Instant;

/// Only this many of the most recent lines are printed.
const LINES_MAX: usize = 120;

struct Line {
    at: Duration,
    /// The key that the line is about; `None` when it is about a node or the network.
    key: Option<Key>,
    text: String,
}

pub struct Timeline {
    start: Instant,
    lines: Vec<Line>,
}

impl Timeline {
    pub fn new(start: Instant) -> Self {
        Self { start, lines: Vec::new() }
    }

    pub fn add(&mut self, key: Option<&Key>, text: String) {
        self.add_at(Instant::now(), key, text);
    }

    pub fn add_at(&mut self, at: Instant, key: Option<&Key>, text: String) {
        self.lines.push(Line { at: at - self.start, key: key.cloned(), text });
    }

    /// Formats the events for one key, interleaved with node and network events.
    pub fn about(&self, key: Option<&Key>) -> String {
        let shows_all = crate::number("KVS_SIM_ALL_KEYS") == Some(1);
        let matters = |line: &&Line| shows_all || line.key.is_none() || line.key.as_ref() == key;
        let mut lines: Vec<_> = self.lines.iter().filter(matters).collect();
        lines.sort_by_key(|line| line.at);
        let printed = &lines[if shows_all { 0 } else { lines.len().saturating_sub(LINES_MAX) }..];
        let mut text = String::new();
        if printed.len() < lines.len() {
            let _ =
                writeln!(text, "  ({} earlier lines are left out)", lines.len() - printed.len());
        }
        for line in printed {
            let about = line.key.as_ref().map(|key| format!("{key}: ")).unwrap_or_default();
            let _ = writeln!(text, "  {:9.3} s  {about}{}", line.at.as_secs_f64(), line.text);
        }
        text
    }
}
