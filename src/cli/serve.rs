//! The `serve` command, which loads the configuration, starts the runtime and runs a node.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use clap::{ArgGroup, Args};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::error::{CliError, Result};
use super::output::Output;
use super::{exit_status, notice};
use kvs_core::model::text;
use kvs_core::proto::site::Join;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::input;
use kvs_runtime::telemetry::{self, LogFormat};
use kvs_server::node::{self, NodeError};
use kvs_server::ops::TokenScope;

/// How long the database gets to close after a failure or a second signal.
const EXIT_WAIT: Duration = Duration::from_secs(1);
/// The same after a failed start, which is no reason to hurry.
const FAILED_START_WAIT: Duration = Duration::from_secs(30);

/// One serves requests, and one checks the Merkle tree at a start.
const THREADS_PER_CORE: usize = 2;
/// RocksDB opens its files with 16. The rest are for compactions, the writer, the log and jemalloc.
const OTHER_THREADS: usize = 32;
/// Limits the number of concurrent blocking reads.
const BLOCKING_THREADS_MAX: usize = 128;

/// Settings that `--dev` controls and `--set` cannot override.
const DEV_KEYS: [&str; 2] = ["clustering_enabled", "node.data_dir"];

/// The image and the systemd unit always name this file, but a site does not need it.
const SERVICE_CONFIG: &str = "/etc/kvs/kvs.toml";
/// Where a site that runs as a service keeps its data if that file is missing.
const SERVICE_DATA_DIR: &str = "/var/lib/kvs/data";
/// The default `storage.cache_bytes` on a site, which may be a small board.
const SITE_CACHE_BYTES: usize = 4 << 20;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true).multiple(true))]
pub(crate) struct Serve {
    /// Configuration file. Run `kvs config default` for a template
    #[arg(long, value_name = "FILE", group = "source")]
    config: Option<PathBuf>,
    /// Run a site. FILE contains the join string from `kvs site add`. The environment variable may
    /// also hold the string itself
    #[arg(long, value_name = "FILE", group = "source", env = "KVS_JOIN", hide_env_values = true)]
    join: Option<String>,
    /// Directory for the node's data, created if missing. Overrides the configuration
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Override a setting, e.g. --set http.listen=127.0.0.1:8081 (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    set: Vec<(String, String)>,
    /// Also listen on this Unix socket. Its owner, its group and root are administrators there,
    /// without a token. By default, a node that has no `auth.keys_dir` and is not open to everyone
    /// listens on `kvs.sock` in its data directory, which only its owner and root can use
    #[arg(long, value_name = "PATH", env = "KVS_SOCKET")]
    socket: Option<OsString>,
    /// Permissions for requests to the port that have no token, e.g. 'read:prices write:shops/7', or
    /// `admin` for everything. By default, they have none. A `read` permission also covers the
    /// private files that `kvs apply` has put under its prefix
    #[arg(long, value_name = "SCOPES", env = "KVS_ANONYMOUS_SCOPES", value_parser = parse_scopes)]
    anonymous_scopes: Option<String>,
    /// Run a standalone development node. It needs no configuration, is open to every user of this
    /// machine, and deletes its data on exit
    #[arg(long, group = "source", conflicts_with_all = ["config", "join", "data_dir"])]
    dev: bool,
    /// Format of the log on standard error. Set the level with `KVS_LOG`: trace, debug, info
    /// (default), warn, error or off
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t)]
    log: LogFormat,
}

/// Parses `KEY=VALUE`.
pub(crate) fn parse_key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok((key.trim().to_owned(), value.trim().to_owned()))
        }
        _ => Err("expected KEY=VALUE, for example node.name=n2".to_owned()),
    }
}

fn parse_scopes(text: &str) -> Result<String, String> {
    text.split_ascii_whitespace().try_for_each(|word| TokenScope::parse(word).map(drop))?;
    Ok(text.trim().to_owned())
}

/// Returns the `KVS_` environment variables. Other variables may not be valid UTF-8.
pub(crate) fn environment() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("KVS_"))
        .collect()
}

/// Runs a node until SIGTERM or SIGINT.
pub(crate) fn serve(args: Serve, out: &mut Output<'_>) -> Result {
    let temporary = if args.dev { Some(dev_dir()?) } else { None };
    let mut file = args.config.as_deref();
    let mut sets = args.set;
    let mut env = environment();
    sets.extend(args.data_dir.map(|dir| ("node.data_dir".to_owned(), dir)));
    let join = args.join.as_deref().map(read_join).transpose()?;
    if let Some(join) = &join {
        sets.push(("clustering_enabled".to_owned(), "false".to_owned()));
        sets.push(("node.name".to_owned(), join.name.clone()));
        let service = Path::new(SERVICE_CONFIG);
        if file == Some(service) && matches!(service.try_exists(), Ok(false)) {
            file = None;
            env.entry("KVS_NODE__DATA_DIR".to_owned()).or_insert(SERVICE_DATA_DIR.to_owned());
        }
    }
    let (mut config, mut warnings) =
        configure(file, sets, temporary.as_ref(), &env, join.is_some())?;
    let socket = args.socket.filter(|path| !path.is_empty()).map(input::path).transpose();
    config.http.socket = socket.map_err(|error| CliError::Usage(format!("--socket: {error}")))?;
    let default_scopes = if args.dev && config.auth.keys_dir.is_none() { "admin" } else { "" };
    config.auth.grant_anonymous(args.anonymous_scopes.as_deref().unwrap_or(default_scopes));
    if config.sync.metered && join.is_none() {
        warnings.push("sync.metered only affects sites; see `kvs site add --help`".to_owned());
    }
    require_threads()?;
    let level = std::env::var_os("KVS_LOG").map(|level| level.to_string_lossy().into_owned());
    telemetry::start_logging(args.log, level.as_deref()).map_err(CliError::Usage)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if let Some(dir) = &temporary {
        notice(&format!(
            "development node; data in {} will be deleted on exit",
            dir.path().display()
        ));
    }
    // The node writes to stdout directly from here on.
    out.flush()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("kvs")
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()
        .map_err(|e| CliError::Usage(format!("cannot start the runtime: {e}")))?;
    let ended = runtime.block_on(node::run(config, join));
    let wait = match ended {
        Err(NodeError::Start(_) | NodeError::System(_)) => FAILED_START_WAIT,
        _ => EXIT_WAIT,
    };
    let ended = ended.map_err(CliError::Node);
    let clock = Clock::system();
    let deadline = clock.instant() + wait;
    runtime.shutdown_timeout(wait);
    if clock.instant() >= deadline {
        tracing::warn!("exiting without waiting for unfinished work");
        telemetry::log::flush();
        drop(temporary);
        // This is `_exit`. A normal exit would destroy RocksDB's static objects while a thread still
        // uses them, which aborts the process.
        signal_hook::low_level::exit(exit_status(ended, out.format()).into());
    }
    telemetry::log::flush();
    ended
}

/// Fails unless the system grants the threads of a node. If one were refused later, tokio would panic
/// or wait for ever, and RocksDB would abort.
fn require_threads() -> Result {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let needed = cores * THREADS_PER_CORE + OTHER_THREADS;
    let gate = Mutex::new(());
    let started = thread::scope(|scope| {
        let closed = gate.lock();
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(gate.lock()));
        let threads: std::io::Result<Vec<_>> = (0..needed).map(start).collect();
        drop(closed);
        // Until they are joined, they count against the limit.
        threads.map(|threads| threads.into_iter().for_each(|thread| drop(thread.join())))
    });
    started.map_err(|error| {
        CliError::Usage(format!(
            "cannot start the {needed} threads that a node needs: {error}; raise the limit \
             (`ulimit -u`, systemd's TasksMax or Docker's `--pids-limit`), or free some memory"
        ))
    })
}

/// Parses a join string, or reads one from a file. Errors never quote `given`, because what seems to
/// be a missing file may be a damaged secret.
fn read_join(given: &str) -> Result<Join> {
    let read = || input::read_text(&input::path(given)?);
    // `KVS_JOIN=$(cat FILE)` keeps the mark of the file.
    let inline = text::decode(given.as_bytes()).unwrap_or_default();
    let join = Join::parse(&inline).or_else(|why| match read() {
        // The shell empties the file before a repeated `kvs site add NAME > FILE` fails.
        Ok(text) if text.trim().is_empty() => Err("the file is empty; get a join string with \
            `kvs site add`, or with `kvs site rekey` if the site exists"
            .to_owned()),
        Ok(text) => Join::parse(&text).map_err(|why| format!("in the file: {why}")),
        Err(error) if Path::new(given).exists() => Err(format!("cannot read {given}: {error}")),
        Err(error) if given.contains('/') => Err(format!("cannot read the file: {error}")),
        Err(_) => Err(format!("this is not a readable file, and {why}")),
    });
    join.map_err(|why| CliError::Usage(format!("--join (KVS_JOIN): {why}")))
}

/// Returns the configuration and any warnings about it.
fn configure(
    file: Option<&Path>,
    mut sets: Vec<(String, String)>,
    temporary: Option<&TempDir>,
    env: &BTreeMap<String, String>,
    is_site: bool,
) -> Result<(Config, Vec<String>)> {
    if temporary.is_some() {
        if let Some((key, _)) = sets.iter().find(|(key, _)| DEV_KEYS.contains(&key.as_str())) {
            return Err(CliError::Usage(format!(
                "--dev sets {key} itself; drop --set {key}, or use --config instead of --dev"
            )));
        }
        sets.push(("clustering_enabled".to_owned(), "false".to_owned()));
    }
    let mut loaded = Config::load_unchecked(file, env, &sets)?;
    let warnings = std::mem::take(&mut loaded.warnings);
    if is_site && loaded.is_default("storage.cache_bytes") {
        loaded.config.storage.cache_bytes = SITE_CACHE_BYTES;
    }
    let mut config = loaded.into_valid()?;
    if let Some(dir) = temporary {
        config.node.data_dir = dir.path().into();
    }
    Ok((config, warnings))
}

fn dev_dir() -> Result<TempDir> {
    TempDir::with_prefix("kvs-dev-")
        .map_err(CliError::file("create a directory in", &std::env::temp_dir()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn dev_needs_no_file_and_leaves_none() {
        let temporary = dev_dir().unwrap();
        let dir = temporary.path().to_owned();
        let env = owned(&[("KVS_NODE__DATA_DIR", "/elsewhere")]).into_iter().collect();
        let sets = owned(&[("http.listen", "127.0.0.1:0")]);
        let (config, _) = configure(None, sets, Some(&temporary), &env, false).unwrap();
        assert_eq!((config.node.data_dir.as_path(), config.http.listen.port()), (dir.as_path(), 0));
        assert!(!config.clustering_enabled);
        std::fs::write(dir.join("data"), "x").unwrap();
        drop(temporary);
        assert!(!dir.exists());
    }

    #[test]
    fn an_empty_join_file_says_how_to_get_another_string() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = read_join(file.path().to_str().unwrap()).err().unwrap();
        assert!(error.to_string().contains("`kvs site rekey`"), "{error}");
    }

    #[test]
    fn a_site_has_a_small_cache_unless_one_is_set() {
        for (set, bytes) in [("", SITE_CACHE_BYTES), ("64MiB", 64 << 20)] {
            let sets = owned(&[("clustering_enabled", "false"), ("storage.cache_bytes", set)]);
            let (config, _) = configure(None, sets, None, &BTreeMap::new(), true).unwrap();
            assert_eq!(config.storage.cache_bytes, bytes);
        }
    }

    #[test]
    fn dev_mode_rejects_settings_that_it_controls() {
        let temporary = dev_dir().unwrap();
        for key in DEV_KEYS {
            let sets = owned(&[(key, "true")]);
            let error = configure(None, sets, Some(&temporary), &BTreeMap::new(), false);
            let error = error.expect_err("--dev sets it");
            assert!(error.to_string().contains(key) && error.exit_code() == 2, "{error}");
        }
    }

    #[test]
    fn a_setting_needs_a_key_and_an_equals_sign() {
        assert_eq!(parse_key_value("a.b = c=d"), Ok(("a.b".to_owned(), "c=d".to_owned())));
        assert!(parse_key_value("a").is_err() && parse_key_value("=b").is_err());
    }

    #[test]
    fn a_variable_that_looks_like_a_misspelt_key_is_named() {
        let temporary = dev_dir().unwrap();
        let env = owned(&[("KVS_HTTP_LISTEN", "127.0.0.1:1")]).into_iter().collect();
        let (config, warnings) =
            configure(None, Vec::new(), Some(&temporary), &env, false).unwrap();
        assert_eq!(config.http.listen.port(), 8080);
        assert!(warnings[0].contains("KVS_HTTP_LISTEN") && warnings[0].contains("HTTP__LISTEN?"));
    }
}
