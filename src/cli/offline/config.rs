//! The `config` command, which prints and validates configurations without starting a node.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::{Value, json};

use crate::error::{CliError, Result};
use crate::notice;
use crate::output::{Output, printable};
use crate::serve::{environment, parse_key_value};
use kvs_cluster::peer;
use kvs_runtime::certificate::files::mode_if_not_private;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::{Config, ConfigError, DEFAULT_TOML, EffectiveSetting, LoadedConfig};
use kvs_server::http;
use kvs_server::node;
use kvs_server::ops::PublicKeys;

/// `show` aligns its source comments at this column.
const SOURCE_COLUMN: usize = 40;

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print the default configuration, with a description of every setting
    Default,
    /// Validate a configuration file without starting a node
    ///
    /// Applies environment variables just like `serve` and reports all problems at once, including
    /// unknown settings, invalid values, and credentials that are unreadable, invalid or
    /// mismatched.
    Check {
        /// Configuration file
        file: PathBuf,
        /// Override a setting, as with `serve` (repeatable)
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
        set: Vec<(String, String)>,
    },
    /// Show the effective value of every setting and where it came from
    Show {
        /// Configuration file. If omitted, only defaults and overrides apply
        file: Option<PathBuf>,
        /// Override a setting, as with `serve` (repeatable)
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
        set: Vec<(String, String)>,
    },
}

pub(crate) fn config(command: &ConfigCommand, out: &mut Output<'_>) -> Result {
    match command {
        ConfigCommand::Default => out.raw(DEFAULT_TOML.as_bytes()),
        ConfigCommand::Check { file, set } => check(file, set, out),
        ConfigCommand::Show { file, set } => print_config(file.as_deref(), set, out),
    }
}

fn check(file: &Path, sets: &[(String, String)], out: &mut Output<'_>) -> Result {
    let loaded = Config::load_unchecked(Some(file), &environment(), sets)?;
    let (faults, warnings) = findings(&loaded, &Clock::system());
    warn(&warnings);
    if !faults.is_empty() {
        return Err(CliError::Faults(faults));
    }
    let file = file.display().to_string();
    let json = json!({ "file": file, "ok": true, "warnings": warnings });
    out.json_or_text(json.to_string(), &format!("{file}: ok"))
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        notice(&format!("warning: {warning}"));
    }
}

/// Returns the errors and warnings for the settings and the files they refer to.
fn findings(loaded: &LoadedConfig, clock: &Clock) -> (Vec<String>, Vec<String>) {
    let config = &loaded.config;
    let mut faults: Vec<_> = loaded.faults.iter().map(ToString::to_string).collect();
    let mut warnings = loaded.warnings.clone();
    let bad_name = faults.iter().any(|fault| fault.starts_with("node.name"));
    if let Err(problem) = check_data_dir(&config.node.data_dir) {
        faults.push(format!("node.data_dir {}: {problem}", config.node.data_dir.display()));
    }
    if !config.http.listen.ip().is_loopback() && config.http.insecure {
        warnings.push(format!(
            "http.insecure gives anyone who can reach {} the permissions in --anonymous-scopes",
            config.http.listen
        ));
    }
    if let Some(Err(error)) = config.auth.keys_dir.as_deref().map(PublicKeys::read) {
        faults.push(format!("auth.keys_dir: {error}"));
    }
    let tls = &config.http.tls;
    if let Some((cert, key)) = tls.cert.as_deref().zip(tls.key.as_deref()) {
        let found = http::check_https_files(cert, key, &config.node.name, clock);
        faults.extend(found.faults);
        warnings.extend(found.warnings);
    }
    if config.clustering_enabled {
        if let Some(file) = &config.gossip.key_file {
            match node::read_secret(config) {
                Ok(_) => warnings.extend(readable_by_others(file)),
                Err(error) => faults.push(error.to_string()),
            }
        }
        // An invalid node name would cause a second, misleading certificate error.
        if !bad_name {
            let found = peer::check_files(&config.peer, &config.node.name, clock);
            faults.extend(found.faults);
            warnings.extend(found.warnings);
        }
    }
    (faults, warnings)
}

/// Accepts a missing directory, since the node creates it at startup.
fn check_data_dir(dir: &Path) -> Result<(), String> {
    match fs::metadata(dir) {
        Ok(found) if !found.is_dir() => Err("this path is not a directory".to_owned()),
        Ok(_) => fs::read_dir(dir).map(drop).map_err(|e| {
            format!("cannot read it: {e}; use `chown` to give it to the user that runs kvs")
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(format!("cannot access it: {error}; check the path")),
    }
}

fn readable_by_others(file: &Path) -> Option<String> {
    mode_if_not_private(file)?;
    let shown = file.display();
    Some(format!("{shown}: other users can read the cluster secret; run `chmod 600 {shown}`"))
}

fn print_config(file: Option<&Path>, sets: &[(String, String)], out: &mut Output<'_>) -> Result {
    let loaded = Config::load_unchecked(file, &environment(), sets)?;
    warn(&loaded.warnings);
    if out.is_json() {
        let keys = loaded.keys.iter().map(|key| (key.key.clone(), key_json(key)));
        out.line(&Value::Object(keys.collect()).to_string())?;
    } else {
        toml_lines(&loaded.keys).iter().try_for_each(|line| out.line(&printable(line)))?;
    }
    // Out-of-range values can still be displayed, so they are only warnings here.
    let (ranges, faults): (Vec<_>, Vec<_>) =
        loaded.faults.iter().partition(|fault| matches!(fault, ConfigError::Range { .. }));
    warn(&ranges.iter().map(ToString::to_string).collect::<Vec<_>>());
    let faults: Vec<_> = faults.iter().map(ToString::to_string).collect();
    if faults.is_empty() { Ok(()) } else { Err(CliError::Faults(faults)) }
}

fn source(key: &EffectiveSetting) -> &str {
    match (&key.source, &key.value) {
        (Some(source), _) => source,
        (None, Some(_)) => "default",
        (None, None) => "not set",
    }
}

fn key_json(key: &EffectiveSetting) -> Value {
    let value = key.value.as_ref().and_then(|value| serde_json::to_value(value).ok());
    json!({"value": value, "from": source(key)})
}

/// Formats the settings as valid TOML, with the source of each in a comment.
fn toml_lines(keys: &[EffectiveSetting]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut current = "";
    let places = keys.iter().map(|key| key.key.rsplit_once('.').unwrap_or(("", &key.key)));
    let mut keys: Vec<_> = places.zip(keys).collect();
    // Group by table, because TOML does not allow a table header to repeat.
    keys.sort_by_key(|(place, _)| *place);
    for ((table, name), key) in keys {
        if table != current {
            lines.extend([String::new(), format!("[{table}]")]);
            current = table;
        }
        let setting = match &key.value {
            Some(value) => format!("{name} = {value}"),
            None => format!("# {name} ="),
        };
        lines.push(format!("{setting:<SOURCE_COLUMN$} # {}", source(key)));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn run(command: &ConfigCommand, format: Format) -> (String, Result) {
        let mut bytes = Vec::new();
        let ended = config(command, &mut Output::new(&mut bytes, format));
        (String::from_utf8(bytes).unwrap(), ended)
    }

    fn sets(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn a_file_is_checked_and_the_default_is_printed_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kvs.toml");
        let check = |pairs| {
            run(&ConfigCommand::Check { file: file.clone(), set: sets(pairs) }, Format::Text)
        };
        assert_eq!(check(&[]).1.map_err(|e| e.exit_code()), Err(2));
        fs::write(&file, "clustering_enabled = false\n").unwrap();
        let (text, ended) = check(&[]);
        assert!(ended.is_ok());
        assert_eq!(text, format!("{}: ok\n", file.display()));
        let error = check(&[("sync.interval", "0")]).1.expect_err("out of range");
        assert!(error.to_string().contains("sync.interval"), "{error}");
        fs::write(&file, "clustering_enabled = false\n[http]\nlissen = 1\n").unwrap();
        let error = check(&[]).1.expect_err("an unknown key");
        assert!(error.to_string().contains("http.listen") && error.exit_code() == 2, "{error}");
        assert_eq!(run(&ConfigCommand::Default, Format::Text).0, DEFAULT_TOML);
    }

    #[test]
    fn show_prints_effective_settings_and_their_sources() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kvs.toml");
        fs::write(&file, "clustering_enabled = false\n[node]\nname = \"n7\"\n").unwrap();
        let print_config = |format| {
            let set = sets(&[("gossip.seeds", "a:1,b:2")]);
            run(&ConfigCommand::Show { file: Some(file.clone()), set }, format)
        };
        let (text, ended) = print_config(Format::Text);
        assert!(ended.is_ok(), "{ended:?}");
        let line = |start: &str| {
            let found = text.lines().find(|line| line.starts_with(start)).unwrap();
            found.split_once(" # ").map(|(set, from)| (set.trim_end(), from)).unwrap()
        };
        assert_eq!(line("cas_enabled"), ("cas_enabled = true", "default"));
        assert_eq!(line("name ="), ("name = \"n7\"", file.to_str().unwrap()));
        assert_eq!(line("seeds ="), ("seeds = [\"a:1\", \"b:2\"]", "--set"));
        assert_eq!(line("# ca ="), ("# ca =", "not set"));
        // The output must be usable as a configuration file.
        assert!(text.parse::<toml::Table>().is_ok(), "{text}");
        // Missing cluster settings are only a warning for `show`.
        let command = ConfigCommand::Show { file: None, set: Vec::new() };
        assert!(run(&command, Format::Text).1.is_ok());
        let command = ConfigCommand::Show { file: None, set: sets(&[("sync.push", "no")]) };
        assert_eq!(run(&command, Format::Text).1.map_err(|e| e.exit_code()), Err(2));
        let json: Value = serde_json::from_str(&print_config(Format::Json).0).unwrap();
        assert_eq!(json["sync.interval"], json!({"value": "10s", "from": "default"}));
        assert_eq!(json["peer.ca"], json!({"value": null, "from": "not set"}));
    }
}
