//! Merges the defaults, the file, the environment and `--set` into one configuration.
//!
//! A bad value is recorded and skipped, so a single run reports every problem. Values are parsed
//! according to the key's type rather than their appearance: a node named `12e3` keeps that name.
//!
//! The `config` crate could only replace the merging, which is the short part. It stops at the first
//! mistake, and has neither the suggestions nor the error messages that make up most of this file.

use std::collections::BTreeMap;
use std::path::Path;

use toml::{Table, Value};

use super::validate::depends_on;
use super::{Config, ConfigError, EffectiveSetting, address};
use crate::input;
use kvs_core::model::{duration, nearest_name, size};

/// The documented defaults, as printed by `kvs config default`.
pub const DEFAULT_TOML: &str = include_str!("default.toml");

/// String keys that have no default. They are commented out in `default.toml`.
pub(super) const OPTIONAL_KEYS: [&str; 11] = [
    "auth.keys_dir",
    "backup.dir",
    "backup.every",
    "gossip.advertise",
    "gossip.key_file",
    "http.tls.cert",
    "http.tls.key",
    "peer.advertise",
    "peer.ca",
    "peer.cert",
    "peer.key",
];

/// Environment variables that kvs reads for other purposes.
const OTHER_VARIABLES: [&str; 9] = [
    "KVS_ANONYMOUS_SCOPES",
    "KVS_SOCKET",
    "KVS_JOIN",
    "KVS_LOG",
    "KVS_URL",
    "KVS_TOKEN",
    "KVS_TOKEN_FILE",
    "KVS_CA",
    "KVS_OVERLAY",
];

/// A typo changes the length of a name by at most this much.
const TYPO_LENGTH_MAX: usize = 2;

/// A loaded configuration and any problems found in it.
#[derive(Debug)]
pub struct LoadedConfig {
    /// The configuration, ignoring values that could not be parsed.
    pub config: Config,
    /// Unknown keys first, then malformed values, then range errors.
    pub faults: Vec<ConfigError>,
    /// Warnings about names that do not resolve, and variables that look like misspelt keys.
    pub warnings: Vec<String>,
    /// Every key with its value and source, sorted by name.
    pub keys: Vec<EffectiveSetting>,
}

impl LoadedConfig {
    /// Whether no file, variable or option has set `key`.
    pub fn is_default(&self, key: &str) -> bool {
        self.keys.iter().any(|known| known.key == key && known.source.is_none())
    }

    /// Returns the configuration if it is valid.
    ///
    /// # Errors
    /// Lists every fault, one per line.
    pub fn into_valid(self) -> Result<Config, ConfigError> {
        if self.faults.is_empty() {
            return Ok(self.config);
        }
        let lines: Vec<_> = self.faults.iter().map(ToString::to_string).collect();
        Err(ConfigError::Invalid(lines.join("\n")))
    }
}

/// Implements [`Config::load_unchecked`]. `file` is the file's contents and its name.
pub(super) fn load_unchecked(
    file: Option<(&str, &str)>,
    env: &BTreeMap<String, String>,
    sets: &[(String, String)],
) -> Result<LoadedConfig, ConfigError> {
    let defaults = parse(DEFAULT_TOML, "default.toml")?;
    let known = known_keys(&defaults);
    let mut faults = Vec::new();
    let mut warnings = Vec::new();

    // Key, source and parsed value (`None` for an unknown key), in order of rising precedence.
    let mut given = Vec::new();
    if let Some((text, source)) = file {
        for (key, value) in flatten(&parse(text, source)?) {
            if value.as_table().is_some_and(Table::is_empty) {
                faults.extend(unknown_table(&key, &known, source));
            } else {
                let value = known.get(&key).map(|default| from_file(&key, default, value));
                given.push((key, source.to_owned(), value));
            }
        }
    }
    let mut add_text = |key: String, source: String, text: &str| {
        let value = known.get(&key).map(|default| from_text(&key, default, text));
        // An empty value counts as unset.
        if !text.is_empty() || value.is_none() {
            given.push((key, source, value));
        }
    };
    for (name, text) in env {
        if let Some(key) = env_key(name, &known) {
            add_text(key, format!("the environment ({name})"), text);
        } else if let Some(meant) = suggest_variable(name, &known) {
            warnings.push(format!("the variable {name} has no effect; did you mean {meant}?"));
        }
    }
    for (key, text) in sets {
        add_text(key.clone(), "--set".to_owned(), text);
    }

    let mut table = defaults.clone();
    let mut sources = BTreeMap::new();
    let mut invalid = Vec::new();
    let mut unresolved = BTreeMap::new();
    for (key, source, mut value) in given {
        unresolved.remove(&key);
        if let Some(Ok(Value::String(text))) = &mut value
            && let Some((fallback, warning)) = address::fallback_if_unresolved(&key, text)
        {
            warnings.push(warning);
            unresolved.insert(key.clone(), text.clone());
            let Some(fallback) = fallback else { continue };
            *text = fallback.to_string();
        }
        match value.map(|value| check_value(&defaults, &key, value?)) {
            None => faults.push(unknown_key(&key, &known, &source)),
            Some(Err(problem)) => invalid.push((format!("{key} in {source}: {problem}"), key)),
            Some(Ok(value)) => {
                // An invalid value is harmless once a later source overrides it.
                invalid.retain(|(_, other)| *other != key);
                set(&mut table, &key, value);
                sources.insert(key, source);
            }
        }
    }
    let (messages, unparsed): (Vec<_>, Vec<_>) = invalid.into_iter().unzip();
    faults.extend(messages.into_iter().map(ConfigError::Invalid));

    let mut values: BTreeMap<_, _> = flatten(&table).into_iter().collect();
    let keys = known
        .into_keys()
        .map(|key| EffectiveSetting {
            value: values.remove(&key).cloned(),
            source: sources.remove(&key),
            key,
        })
        .collect();
    let config = Config { unresolved, ..deserialize(table).map_err(ConfigError::Invalid)? };
    // A value that could not be parsed was skipped, so checks that depend on it would mislead.
    faults.extend(config.faults().into_iter().filter(|fault| match fault {
        ConfigError::Range { key, .. } => !unparsed.iter().any(|other| depends_on(key, other)),
        ConfigError::Invalid(_) => true,
    }));
    Ok(LoadedConfig { config, faults, warnings, keys })
}

/// Tries `value` on top of the defaults, so that any error can be attributed to `key`.
fn check_value(defaults: &Table, key: &str, value: Value) -> Result<Value, String> {
    let mut table = defaults.clone();
    set(&mut table, key, value.clone());
    deserialize(table).map(|_| value)
}

fn deserialize(table: Table) -> Result<Config, String> {
    table.try_into::<Config>().map_err(|error| error.message().to_owned())
}

/// Parses TOML, reducing any error to a single line that includes the line number.
fn parse(text: &str, source: &str) -> Result<Table, ConfigError> {
    text.parse::<Table>().map_err(|e| {
        let start = e.span().and_then(|span| text.get(..span.start));
        let line = start.map_or(1, |before| before.matches('\n').count() + 1);
        let message = e.message().replace('\n', ", ");
        // Text that was copied from a web page has these, and they look like spaces.
        let is_pasted = text.lines().nth(line - 1).is_some_and(|it| it.contains('\u{a0}'));
        let advice = if is_pasted { "replace its no-break spaces" } else { "fix the TOML syntax" };
        ConfigError::Invalid(format!("{source}, line {line}: {message}; {advice}"))
    })
}

pub(super) fn read(path: &Path) -> Result<String, ConfigError> {
    input::read_text(path).map_err(|error| {
        let advice = "`kvs config default` prints a template";
        ConfigError::Invalid(format!("cannot read {}: {error} ({advice})", path.display()))
    })
}

/// Maps the dotted name of every key to its default, which also determines its type. Optional keys
/// map to an empty string.
fn known_keys(defaults: &Table) -> BTreeMap<String, Value> {
    let found = flatten(defaults).into_iter().map(|(key, value)| (key, value.clone()));
    found.chain(OPTIONAL_KEYS.map(|key| (key.to_owned(), "".into()))).collect()
}

/// Maps `KVS_HTTP__LISTEN` to `http.listen` and `KVS_CAS_ENABLED` to `cas_enabled`. Returns `None`
/// for other variables, which may belong to the client or to other programs.
fn env_key(name: &str, known: &BTreeMap<String, Value>) -> Option<String> {
    let name = name.strip_prefix("KVS_")?.to_ascii_lowercase();
    if name.contains("__") {
        return Some(name.replace("__", "."));
    }
    known.contains_key(&name).then_some(name)
}

/// If `name`, which is no setting, looks like a typo, returns the variable that was probably meant.
fn suggest_variable(name: &str, known: &BTreeMap<String, Value>) -> Option<String> {
    // Kubernetes sets variables such as `KVS_PEER_PORT` for each service.
    if OTHER_VARIABLES.contains(&name) || name.contains("_PORT") {
        return None;
    }
    let plain = |text: &str| text.to_ascii_lowercase().replace(['.', '_', '-'], "");
    let given = plain(name.strip_prefix("KVS_")?);
    let variable = |key: &String| format!("KVS_{}", key.to_ascii_uppercase().replace('.', "__"));
    let last = |key: &str| plain(key.rsplit('.').next().unwrap_or_default());
    let same = known.keys().filter(|key| last(key) == given);
    if let Some(key) = same.min_by_key(|key| !key.starts_with("http.")) {
        return Some(variable(key));
    }
    let keys = known.keys().map(|key| (plain(key), variable(key)));
    let others = OTHER_VARIABLES.map(|other| (plain(other.trim_start_matches("KVS_")), other));
    let others = others.map(|(text, other)| (text, other.to_owned()));
    let mut all: BTreeMap<_, _> = keys.chain(others).collect();
    // Other programs have variables with this prefix too, so a vague likeness is worth no warning.
    all.retain(|text, _| {
        text.get(..1) == given.get(..1) && text.len().abs_diff(given.len()) <= TYPO_LENGTH_MAX
    });
    all.get(nearest_name(&given, all.keys().map(String::as_str))?).cloned()
}

/// Parses an environment or command-line value as the type of `default`.
fn from_text(key: &str, default: &Value, text: &str) -> Result<Value, String> {
    match default {
        Value::Boolean(_) => match text.to_ascii_lowercase().as_str() {
            "true" => Ok(true.into()),
            "false" => Ok(false.into()),
            _ => Err(format!("`{text}` is not a boolean; use true or false")),
        },
        Value::Integer(_) if key.contains("bytes") => {
            size::parse(&unquoted(text)).map(Value::from).map_err(|error| error.to_string())
        }
        Value::Integer(_) => {
            let number = text.replace('_', "").parse::<i64>().map(Value::from);
            number.map_err(|_| format!("`{text}` is not an integer"))
        }
        Value::Array(_) if is_toml_list(text) => {
            let parsed = format!("x = {text}").parse::<Table>().ok();
            let list = parsed.and_then(|mut table| table.remove("x"));
            let list = list.filter(is_string_list);
            list.ok_or_else(|| format!("`{text}` is not a list; write it like a:1,b:1"))
        }
        Value::Array(_) => {
            let items = text.split(',').map(|item| unquoted(item.trim()));
            Ok(items.filter(|item| !item.is_empty()).map(Value::from).collect::<Vec<_>>().into())
        }
        _ => Ok(unquoted(text).into()),
    }
}

/// Converts a TOML value to the type of `default`. A string is accepted for any type.
fn from_file(key: &str, default: &Value, value: &Value) -> Result<Value, String> {
    // The default gives the type away, unless there is none.
    let is_duration =
        key == "backup.every" || default.as_str().is_some_and(|it| duration::parse(it).is_ok());
    match (default, value) {
        (Value::Array(_), _) if is_string_list(value) => Ok(value.clone()),
        _ if default.same_type(value) && !value.is_array() => Ok(value.clone()),
        (_, Value::String(text)) => from_text(key, default, text),
        (Value::Boolean(_), _) => Err(format!("`{value}` is not a boolean; use true or false")),
        (Value::Integer(_), _) => Err(format!("`{value}` is not an integer")),
        (Value::Array(_), _) => {
            Err(format!("`{value}` is not a list of strings, such as [\"a:1\"]"))
        }
        (_, Value::Integer(seconds)) if is_duration => Ok(seconds.to_string().into()),
        _ if is_duration => Err(format!("`{value}` is not a duration, such as \"10s\"")),
        (_, Value::Integer(_)) => {
            Err(format!("`{value}` is not a string; put it in quotes: \"{value}\""))
        }
        // Don't echo the value: the parser may have changed its spelling (12e3 becomes 12000.0).
        _ => Err("is not a string; put it in quotes, as in \"n1\"".to_owned()),
    }
}

/// Whether `text` is meant as a TOML list. An IPv6 address starts with a bracket too, but it ends
/// with its port.
fn is_toml_list(text: &str) -> bool {
    let is_address = text.contains("]:") && !text.trim_end().ends_with(']');
    text.starts_with('[') && !is_address
}

fn is_string_list(value: &Value) -> bool {
    value.as_array().is_some_and(|items| items.iter().all(Value::is_str))
}

/// Strips optional TOML quotes.
fn unquoted(text: &str) -> String {
    let quoted = text.len() > 1 && text.starts_with('"') && text.ends_with('"');
    if quoted
        && let Ok(table) = format!("x = {text}").parse::<Table>()
        && let Some(Value::String(inner)) = table.get("x")
    {
        return inner.clone();
    }
    text.to_owned()
}

/// Lists all values by dotted name, sorted. An empty table counts as a value.
fn flatten(table: &Table) -> Vec<(String, &Value)> {
    fn walk<'a>(table: &'a Table, path: &str, found: &mut Vec<(String, &'a Value)>) {
        for (name, value) in table {
            let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
            match value {
                Value::Table(inner) if !inner.is_empty() => walk(inner, &path, found),
                _ => found.push((path, value)),
            }
        }
    }
    let mut found = Vec::new();
    walk(table, "", &mut found);
    found.sort_by(|(a, _), (b, _)| a.cmp(b));
    found
}

/// Sets the value of a dotted key.
fn set(table: &mut Table, key: &str, value: Value) {
    let Some((outer, inner)) = key.split_once('.') else {
        table.insert(key.to_owned(), value);
        return;
    };
    let entry = table.entry(outer).or_insert_with(|| Table::new().into());
    if let Value::Table(table) = entry {
        set(table, inner, value);
    }
}

/// Whether `name` is a table of known keys.
fn is_table(name: &str, known: &BTreeMap<String, Value>) -> bool {
    known.keys().any(|key| key.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns an error with a suggestion unless `name` is a known table.
fn unknown_table(name: &str, known: &BTreeMap<String, Value>, source: &str) -> Option<ConfigError> {
    if is_table(name, known) {
        return None;
    }
    let tables = known.keys().filter_map(|key| Some(key.rsplit_once('.')?.0));
    let nearest = nearest_name(&name.to_ascii_lowercase(), tables);
    let advice = nearest.map(|table| format!("did you mean the table `[{table}]`?"));
    Some(ConfigError::unknown(name, source, advice))
}

/// Builds the error for an unknown key, suggesting the closest known one.
fn unknown_key(key: &str, known: &BTreeMap<String, Value>, source: &str) -> ConfigError {
    let advice = if is_table(key, known) {
        Some(format!("`{key}` is a table; put its keys under `[{key}]` or use `{key}.KEY`"))
    } else {
        suggest_key(key, known).map(|keys| format!("did you mean `{keys}`?"))
    };
    ConfigError::unknown(key, source, advice)
}

/// Returns the known key that was probably meant. A bare name such as `listen` yields every match.
fn suggest_key(key: &str, known: &BTreeMap<String, Value>) -> Option<String> {
    fn last(key: &str) -> &str {
        key.rsplit('.').next().unwrap_or_default()
    }
    let given = key.to_ascii_lowercase().replace('-', "_");
    let keys = || known.keys().map(String::as_str);
    let named = |name: &str| keys().filter(|key| last(key) == name).collect::<Vec<_>>();
    // The name counts for more than its table, which may be wrong or missing.
    let same = named(last(&given));
    if given.contains('.') {
        let nearest = nearest_name(&given, same.iter().copied()).or(same.first().copied());
        return nearest.or_else(|| nearest_name(&given, keys())).map(str::to_owned);
    }
    Some(named(nearest_name(&given, keys().map(last))?).join("` or `"))
}
