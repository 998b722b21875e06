//! Non-blocking logging to stderr.
//!
//! Log lines go into a bounded queue, and a dedicated thread writes them out. If the queue is full
//! or a write fails, the line is dropped and counted. The count is logged once writing works again.
//!
//! Peers can cause many messages at will, so each message has a limit per minute.

use std::collections::{HashMap, VecDeque};
use std::io::{self, IsTerminal, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

const QUEUE_BYTES_MAX: usize = 4 << 20;
/// How many lines one place in the code may log in each [`REPEAT_WINDOW`].
const REPEATS_MAX: u64 = 30;
const REPEAT_WINDOW: Duration = Duration::from_secs(60);
/// How long to wait for queued lines on exit.
pub(crate) const FLUSH_WAIT: Duration = Duration::from_secs(1);
/// Used unless `KVS_LOG` sets a global level. foca and quinn are noisy at `info`.
const DEFAULT_FILTER: &str = "info,foca=warn,quinn=warn";
const LEVEL_ALIASES: [(&str, &str); 4] =
    [("warning", "warn"), ("err", "error"), ("information", "info"), ("none", "off")];

/// Set by [`start`].
static QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();
static LOST: OnceLock<Counter> = OnceLock::new();

/// The format of log lines on stderr.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text, coloured on a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Returns the dropped-line counter. Like stderr, it is shared by all nodes in the process.
pub(super) fn lost_lines() -> Counter {
    LOST.get_or_init(Counter::default).clone()
}

/// Starts logging to stderr and installs a panic hook. `level` is the value of `KVS_LOG`. Only the
/// first call in a process has any effect.
///
/// # Errors
/// Fails if `level` is invalid.
pub fn start(format: LogFormat, level: Option<&str>) -> Result<(), String> {
    let filter = EnvFilter::new(directives(level.unwrap_or_default())?);
    let queue = Arc::new(LogQueue::new(lost_lines()));
    if QUEUE.set(Arc::clone(&queue)).is_err() {
        return Ok(());
    }
    let coloured = io::stderr().is_terminal();
    let format_loss_warning = move |lost| format_loss_warning(format, coloured, lost);
    let writing = Arc::clone(&queue);
    // If the thread cannot start, the node keeps running without logs.
    let _ = std::thread::Builder::new().name("kvs-log".to_owned()).spawn(move || {
        loop {
            writing.write_next(&mut io::stderr(), &format_loss_warning);
        }
    });
    let repeats = RateLimiter::default();
    let counted = repeats.clone();
    let reporter =
        std::thread::Builder::new().name("kvs-log-repeats".to_owned()).spawn(move || {
            loop {
                std::thread::sleep(REPEAT_WINDOW);
                counted.end_window();
            }
        });
    // Without that thread, a message would be suppressed forever.
    let repeats = if reporter.is_ok() { Some(repeats) } else { None };
    // Fails only if a test has already installed a subscriber.
    let _ = subscriber(format, coloured, filter, queue, repeats).try_init();
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

fn subscriber(
    format: LogFormat,
    coloured: bool,
    filter: EnvFilter,
    queue: Arc<LogQueue>,
    repeats: Option<RateLimiter>,
) -> Dispatch {
    let base = tracing_subscriber::fmt().with_env_filter(filter).with_writer(queue);
    match format {
        LogFormat::Text => {
            base.with_ansi(coloured).with_target(false).finish().with(repeats).into()
        }
        LogFormat::Json => base.json().finish().with(repeats).into(),
    }
}

/// Counts the lines from each place in the code, and suppresses those beyond [`REPEATS_MAX`].
#[derive(Clone, Default)]
struct RateLimiter(Arc<Mutex<CallsiteCounts>>);

type CallsiteCounts = HashMap<Identifier, (&'static Metadata<'static>, u64)>;

impl RateLimiter {
    /// Resets the counts, and logs what was suppressed.
    fn end_window(&self) {
        let counts = std::mem::take(&mut *self.0.lock());
        for (location, count) in counts.into_values().filter(|(_, count)| *count > REPEATS_MAX) {
            let suppressed = count - REPEATS_MAX;
            let module = location.target();
            tracing::warn!(
                suppressed,
                module,
                "a message was repeated too often in the last minute"
            );
        }
    }
}

impl<S: Subscriber> Layer<S> for RateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let location = event.metadata();
        // Debug output was asked for, and every failed request must be traceable by its id.
        if *location.level() > Level::INFO || location.target().starts_with("kvs_server::http") {
            return true;
        }
        let mut counts = self.0.lock();
        let (_, count) = counts.entry(location.callsite()).or_insert((location, 0));
        *count += 1;
        *count <= REPEATS_MAX
    }
}

/// Queues `line` verbatim. Returns `false` if logging has not started.
pub fn print(line: &str) -> bool {
    QUEUE.get().is_some_and(|queue| {
        queue.push(format!("{line}\n").into_bytes());
        true
    })
}

/// Waits until all lines are written, for at most [`FLUSH_WAIT`].
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_WAIT);
    }
}

/// Replaces the default hook, which would block if nothing is reading stderr.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let text = panic.payload_as_str().unwrap_or("no message");
    let location = panic.location().map_or_default(ToString::to_string);
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or_default();
    let backtrace = std::backtrace::Backtrace::capture();
    if backtrace.status() == std::backtrace::BacktraceStatus::Captured {
        tracing::error!(thread, place = location, %backtrace, "panicked: {text}");
    } else {
        tracing::error!(thread, place = location, "panicked: {text}");
    }
    // The process is about to end, and the queue with it.
    if thread == "main" {
        flush();
    }
}

/// Validates `KVS_LOG`. `EnvFilter` would treat a misspelt level as a module name and log nothing.
fn directives(level: &str) -> Result<String, String> {
    let mut given = Vec::new();
    let mut is_whole = false;
    for directive in level.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        let refused = || {
            format!(
                "KVS_LOG: `{directive}` is not a log level; use trace, debug, info, warn, error or \
                 off, or set a level per module, as in KVS_LOG=info,kvs_cluster::gossip=debug"
            )
        };
        let (part, level) = match directive.split_once('=') {
            Some((part, level)) => (Some(part.trim()), level.trim()),
            None => (None, directive),
        };
        let level = known_level(level).ok_or_else(refused)?;
        match part {
            Some(part) if is_path(part) => given.push(format!("{part}={level}")),
            Some(_) => return Err(refused()),
            None => {
                is_whole = true;
                given.push(level);
            }
        }
    }
    if !is_whole {
        given.insert(0, DEFAULT_FILTER.to_owned());
    }
    Ok(given.join(","))
}

fn known_level(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let alias = LEVEL_ALIASES.iter().find(|(alias, _)| *alias == text);
    let level = alias.map_or(text.as_str(), |(_, level)| level);
    level.parse::<LevelFilter>().ok().map(|level| level.to_string())
}

fn is_path(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == ':')
}

/// Formats the warning about dropped lines.
fn format_loss_warning(format: LogFormat, coloured: bool, lost: u64) -> Vec<u8> {
    // The real queue may be full, so format the line into a temporary one.
    let queue = Arc::new(LogQueue::new(Counter::default()));
    let subscriber = subscriber(format, coloured, EnvFilter::new("warn"), Arc::clone(&queue), None);
    tracing::dispatcher::with_default(&subscriber, || {
        tracing::warn!(lost, "log lines were lost because stderr was blocked or closed");
    });
    queue.state.lock().lines.pop_front().unwrap_or_default()
}

/// Each call queues one complete line and never fails.
impl Write for &LogQueue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes.to_vec());
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lines waiting to be written. The lock is never held during I/O.
///
/// tracing-appender's queue is bounded in lines instead of bytes, and does not count the lines that
/// it fails to write. A closed stderr would then lose logs without showing in the metrics.
struct LogQueue {
    state: Mutex<QueueState>,
    /// Signalled when a line is added.
    added: Condvar,
    /// Signalled when the queue has drained.
    written: Condvar,
    lost_total: Counter,
}

#[derive(Default)]
struct QueueState {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Lines dropped since the last warning.
    lost: u64,
    /// Whether the thread is still writing a line it has removed from `lines`.
    writing: bool,
}

impl LogQueue {
    fn new(lost_total: Counter) -> Self {
        let state = Mutex::new(QueueState::default());
        Self { state, added: Condvar::new(), written: Condvar::new(), lost_total }
    }

    fn push(&self, line: Vec<u8>) {
        let mut state = self.state.lock();
        if state.bytes + line.len() > QUEUE_BYTES_MAX {
            self.count_lost(&mut state, 1);
            return;
        }
        state.bytes += line.len();
        state.lines.push_back(line);
        self.added.notify_one();
    }

    fn count_lost(&self, state: &mut QueueState, lines: u64) {
        state.lost += lines;
        self.lost_total.inc_by(lines);
    }

    /// Waits for the next line and returns it with the number of unreported drops.
    fn pop(&self) -> (Vec<u8>, u64) {
        let mut state = self.state.lock();
        state.writing = false;
        loop {
            if let Some(line) = state.lines.pop_front() {
                state.bytes -= line.len();
                state.writing = true;
                return (line, std::mem::take(&mut state.lost));
            }
            self.written.notify_all();
            self.added.wait(&mut state);
        }
    }

    fn write_next(&self, to: &mut impl Write, format_loss_warning: &impl Fn(u64) -> Vec<u8>) {
        let (line, lost) = self.pop();
        if lost > 0 && to.write_all(&format_loss_warning(lost)).is_err() {
            let mut state = self.state.lock();
            // These are already included in `lost_total`.
            state.lost += lost;
            return self.count_lost(&mut state, 1);
        }
        if to.write_all(&line).is_err() {
            self.count_lost(&mut self.state.lock(), 1);
        }
    }

    /// Waits up to `wait` for the queue to drain.
    fn flush(&self, wait: Duration) {
        // A timeout means nothing is reading stderr.
        let is_busy = |state: &mut QueueState| state.writing || !state.lines.is_empty();
        self.written.wait_while_for(&mut self.state.lock(), is_busy, wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_levels_are_validated() {
        let takes = |level: &str| directives(level).unwrap();
        assert_eq!(takes("debug"), "debug");
        assert_eq!(takes("WARNING"), "warn");
        assert_eq!(takes(" Err "), "error");
        assert_eq!(takes("none"), "off");
        assert_eq!(takes(""), DEFAULT_FILTER);
        assert_eq!(takes("warn,kvs_cluster::gossip=Warning"), "warn,kvs_cluster::gossip=warn");
        assert_eq!(
            takes("kvs_cluster::gossip=debug"),
            format!("{DEFAULT_FILTER},kvs_cluster::gossip=debug")
        );
        for bad in [
            "warnning",
            "verbose",
            "kvs_cluster::gossip",
            "kvs=loud",
            "=debug",
            "info,[span]=debug",
        ] {
            let refused = directives(bad).expect_err(bad);
            assert!(
                refused.contains("KVS_LOG") && refused.contains("warn, error or off"),
                "{refused}"
            );
        }
    }

    #[test]
    fn a_repeated_message_is_suppressed_and_counted_until_the_window_ends() {
        let queue = Arc::new(LogQueue::new(Counter::default()));
        let repeats = RateLimiter::default();
        let filter = EnvFilter::new("debug");
        let limit = Some(repeats.clone());
        let subscriber = subscriber(LogFormat::Text, false, filter, Arc::clone(&queue), limit);
        tracing::dispatcher::with_default(&subscriber, || {
            for _ in 0..2 {
                for _ in 0..100 {
                    tracing::warn!("often");
                    tracing::debug!("detail");
                }
                tracing::warn!("rarely");
                repeats.end_window();
            }
        });
        let log = String::from_utf8(queue.state.lock().lines.make_contiguous().concat()).unwrap();
        let counts = ["often\n", "detail", "rarely", "suppressed=70"];
        assert_eq!(counts.map(|word| log.matches(word).count()), [60, 200, 2, 2]);
    }

    /// A sink that can be made to fail.
    #[derive(Default)]
    struct Reader {
        is_gone: bool,
        read: Vec<u8>,
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.is_gone {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            self.read.extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn lost(lines: u64) -> Vec<u8> {
        format!("{lines} lost\n").into_bytes()
    }

    #[test]
    fn dropped_lines_are_counted_and_reported() {
        let queue = LogQueue::new(Counter::default());
        let mut reader = Reader::default();
        queue.push(b"1\n".to_vec());
        queue.write_next(&mut reader, &lost);
        reader.is_gone = true;
        for line in ["2\n", "3\n", "4\n"] {
            queue.push(line.into());
            queue.write_next(&mut reader, &lost);
        }
        assert_eq!(queue.lost_total.get(), 3);
        reader.is_gone = false;
        for line in ["5\n", "6\n"] {
            queue.push(line.into());
            queue.write_next(&mut reader, &lost);
        }
        assert_eq!(String::from_utf8(reader.read).unwrap(), "1\n3 lost\n5\n6\n");
        assert_eq!(queue.lost_total.get(), 3);
    }

    #[test]
    fn a_full_queue_loses_lines_and_never_waits() {
        let queue = LogQueue::new(Counter::default());
        let line = vec![b'x'; QUEUE_BYTES_MAX / 4];
        for _ in 0..6 {
            queue.push(line.clone());
        }
        assert_eq!(queue.lost_total.get(), 2);
        // There is no writer thread, so this times out.
        queue.flush(Duration::from_millis(1));
        let mut reader = Reader::default();
        for _ in 0..4 {
            queue.write_next(&mut reader, &lost);
        }
        assert_eq!(reader.read.len(), 4 * line.len() + lost(2).len());
        assert!(reader.read.starts_with(b"2 lost\n"));
    }

    #[test]
    fn the_line_about_lost_lines_has_the_format_of_the_log() {
        let text = String::from_utf8(format_loss_warning(LogFormat::Text, false, 7)).unwrap();
        assert!(
            text.contains(" WARN ") && text.contains("lost=7") && text.ends_with('\n'),
            "{text}"
        );
        let json = format_loss_warning(LogFormat::Json, true, 7);
        let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
        assert_eq!((&json["level"], &json["fields"]["lost"]), (&"WARN".into(), &7.into()));
    }
}
