//! Suggestions for unknown commands.
//!
//! clap already catches typos. This adds synonyms, such as `delete` for `del`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

const SYNONYMS: [(&str, &[&str]); 19] = [
    ("put", &["write", "store", "create", "add", "update", "insert", "upsert"]),
    ("get", &["read", "cat", "show", "fetch", "print"]),
    ("del", &["delete", "remove", "unset", "erase", "drop"]),
    ("ls", &["dir", "children"]),
    ("scan", &["keys", "find", "tree"]),
    ("watch", &["follow", "tail", "subscribe", "events"]),
    ("lock", &["flock", "with-lock", "acquire", "lease"]),
    ("cas", &["swap", "compare-and-swap", "compare-and-set"]),
    ("txn", &["transaction", "tx", "multi", "batch"]),
    ("append", &["publish", "produce", "enqueue"]),
    ("consume", &["ack", "drain", "dequeue"]),
    ("history", &["log", "revisions", "versions"]),
    ("revert", &["undo", "rollback", "rewind", "undelete"]),
    ("superseded", &["lost", "conflicts", "conflict", "siblings"]),
    ("status", &["info", "health", "cluster", "ping"]),
    ("members", &["nodes", "peers", "member"]),
    ("serve", &["start", "run", "server", "daemon", "agent"]),
    ("export", &["dump", "backup", "save"]),
    ("import", &["restore", "load", "upload"]),
];

/// Adds a suggestion if the unknown command is a synonym for a real one.
pub(crate) fn with_hint(mut error: clap::Error) -> clap::Error {
    let asked = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(asked)) => asked.to_ascii_lowercase(),
        _ => return error,
    };
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    // Never steer a typo toward removing a node from its cluster.
    if let Some(ContextValue::Strings(mut similar)) = error.remove(ContextKind::SuggestedSubcommand)
    {
        similar.retain(|command| command != "leave");
        if !similar.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
        }
    }
    let meant = SYNONYMS.iter().find(|(_, words)| words.contains(&asked.as_str()));
    if let Some((command, _)) = meant {
        let command = ContextValue::Strings(vec![(*command).to_owned()]);
        error.insert(ContextKind::SuggestedSubcommand, command);
    }
    error
}

/// Looks for `-o json` by hand, for use when clap has rejected the arguments.
pub(crate) fn asks_for_json(arguments: impl IntoIterator<Item = OsString>) -> bool {
    let arguments: Vec<_> = arguments.into_iter().collect();
    let whole = ["-ojson", "-o=json", "--output=json"];
    arguments.iter().any(|argument| whole.iter().any(|form| argument == form))
        || arguments.windows(2).any(|pair| match pair {
            [name, value] => (name == "-o" || name == "--output") && value == "json",
            _ => false,
        })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn synonyms_suggest_the_right_command() {
        for (word, command) in [
            ("delete", "del"),
            ("dir", "ls"),
            ("start", "serve"),
            ("nodes", "members"),
            ("Remove", "del"),
            ("exprot", "export"),
            ("membres", "members"),
        ] {
            let error = super::super::Arguments::try_parse_from(["kvs", word, "x"]);
            let text = with_hint(error.expect_err(word)).to_string();
            assert!(text.contains(&format!("'{command}'")), "{word}: {text}");
        }
    }

    #[test]
    fn json_output_is_detected_in_invalid_arguments() {
        let asks = |line: &str| asks_for_json(line.split(' ').map(OsString::from));
        assert!(asks("kvs -o json x") && asks("kvs x --output=json") && asks("kvs x -ojson"));
        assert!(!asks("kvs x -o text") && !asks("kvs put k json"));
    }
}
