//! Type names exported by top-level modules must be unique across the crate.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

/// Returns the types that a top-level module defines or re-exports from its children. Re-exports
/// from other modules do not count.
fn exported_types(source: &Source) -> BTreeSet<String> {
    let is_root = source.path.starts_with("src/") && source.is_module_root();
    // The crate does not export `api`, whose types are named after the JSON that they describe.
    let is_private = matches!(source.module(), Some("api" | "cli"));
    if !is_root || source.path.matches('/').count() > 2 || is_private {
        return BTreeSet::new();
    }
    let mut found = BTreeSet::new();
    for start in ["pub struct ", "pub enum ", "pub trait ", "pub type ", "pub use "] {
        for at in places(&source.code, start.trim_end()).filter(|at| !source.is_test(*at)) {
            let rest = &source.code[at..];
            let item = rest.strip_prefix(start).unwrap_or_default();
            let end =
                if start == "pub use " { item.find(';') } else { item.find([' ', '<', '(', ';']) };
            let item = &item[..end.unwrap_or_default()];
            if !item.starts_with("crate::") {
                let words = item.split(|c: char| !c.is_alphanumeric() && c != '_');
                let types = words.filter(|word| {
                    word.starts_with(char::is_uppercase) && word.contains(char::is_lowercase)
                });
                found.extend(types.map(str::to_owned));
            }
        }
    }
    found
}

/// Returns each name that several top-level modules export, along with those modules.
fn repeated_names(sources: &[Source]) -> Vec<String> {
    let mut places: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for source in sources {
        for name in exported_types(source) {
            places.entry(name).or_default().push(&source.path);
        }
    }
    let repeated = places.into_iter().filter(|(_, places)| places.len() > 1);
    repeated.map(|(name, places)| format!("`{name}`: {}", places.join(", "))).collect()
}

#[test]
fn an_exported_name_has_one_meaning() {
    let sample = |path: &str, text: &str| Source::new(path, text);
    let twice = [
        sample("src/store/mod.rs", "pub struct Answer<'a>(&'a u8);\n"),
        sample("src/http/mod.rs", "pub use inner::{Answer, LIMIT};\n"),
    ];
    assert_eq!(repeated_names(&twice).len(), 1, "the rule overlooks a name");
    let once = [
        sample("src/store/mod.rs", "pub struct Answer;\npub const LIMIT: u8 = 0;\n"),
        sample("src/http/mod.rs", "struct Answer;\npub use crate::store::Answer;\n"),
        sample("src/http/answer/mod.rs", "pub struct Answer;\n"),
        sample("src/peer/frame.rs", "pub struct Answer;\n"),
    ];
    assert_eq!(repeated_names(&once), Vec::<String>::new(), "the rule is too strict");
    report(repeated_names(&sources()));
}
