//! The conventions that neither the compiler nor clippy can check. Above all, the documents must
//! keep up with the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kvs_support::skip;

fn read(path: &str) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Reads a Rust file without its comment lines.
fn code(path: &str) -> String {
    read(path).split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect()
}

fn has_word(text: &str, word: &str) -> bool {
    let is_letter = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(at, _)| {
        !text[..at].ends_with(is_letter) && !text[at + word.len()..].starts_with(is_letter)
    })
}

/// Lists the Rust files in `dir` whose code matches.
fn sources_with(dir: &str, matches: impl Fn(&str) -> bool) -> Vec<String> {
    let entries = walkdir::WalkDir::new(dir).into_iter();
    let paths = entries.map(|entry| entry.unwrap().path().display().to_string());
    paths.filter(|path| path.ends_with(".rs") && matches(&code(path))).collect()
}

fn tracked_files() -> Option<String> {
    let output = Command::new("git").args(["-c", "safe.directory=*", "ls-files"]).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[track_caller]
fn report(findings: Vec<String>) {
    assert!(findings.is_empty(), "{findings:#?}");
}

#[test]
fn select_is_biased_so_that_the_simulator_is_deterministic() {
    let is_random = |code: &str| {
        let mut bodies = code.split("select!").skip(1);
        bodies.any(|body| !body.trim_start_matches([' ', '\n', '{', '(']).starts_with("biased;"))
    };
    assert!(is_random("tokio::select! {\n    x = f() => {}\n}"));
    report(sources_with("src", is_random));
    report(sources_with("tests/sim", is_random));
}

#[test]
fn http_and_the_store_meet_only_through_ops() {
    report(sources_with("src/server/ops", |code| has_word(code, "axum")));
    let users = sources_with("src/server/http", |code| has_word(code, "Store"));
    report(users.into_iter().filter(|path| !path.contains("/tests")).collect());
}

/// Clippy keeps the server from calling these outside `ops/shared/commit`.
#[test]
fn every_write_of_the_store_is_banned_in_the_server() {
    let own = fs::read_to_string("src/server/.clippy.toml").unwrap();
    let general = fs::read_to_string(".clippy.toml").unwrap();
    report(general.lines().filter(|line| !own.contains(line)).map(str::to_owned).collect());
    let mut files = sources_with("src/store/api/write", |_| true);
    files.retain(|path| !path.ends_with("/read_only.rs"));
    let code: String = files.iter().map(|path| fs::read_to_string(path).unwrap()).collect();
    let functions = code.split("pub async fn ").skip(1).filter_map(|it| it.split('(').next());
    let writes: Vec<_> = functions.map(|name| format!("\"kvs_store::Store::{name}\"")).collect();
    assert!(writes.len() >= 6, "{writes:?}");
    report(writes.into_iter().filter(|path| !own.contains(path)).collect());
}

/// The modules of `src/store`. Each may use only those before it.
const STORE_LAYERS: &str = "engine types format clocks state repair shared batch write votes sites \
    api api/admission api/audit api/clocks api/members api/system api/feed api/migration \
    api/maintenance api/holds api/disk api/readiness api/read api/write api/log api/session \
    api/reports api/sites api/votes api/backup";

/// Returns the index and the name of the layer that contains a module such as `api/read/scan`.
fn layer_of(module: &str) -> Option<(usize, &'static str)> {
    let contains = |layer: &str| Path::new(module).starts_with(layer);
    STORE_LAYERS.split(' ').enumerate().filter(|(_, layer)| contains(layer)).last()
}

/// Splits code into words, and single characters of punctuation.
fn tokens(code: &str) -> Vec<&str> {
    let pieces = code.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_');
    let pairs = pieces.map(|it| it.split_at(it.char_indices().last().map_or(0, |(at, _)| at)));
    pairs.flat_map(<[_; 2]>::from).filter(|token| !token.trim().is_empty()).collect()
}

/// Returns the target of every path in `module` that is imported, or begins with `crate` or `super`.
/// Another crate appears as a child of `module`.
fn paths_in(module: &str, code: &str) -> Vec<String> {
    let code = format!(";{};", code.replace("pub(crate)", "").replace("pub(super)", ""));
    let tokens = tokens(&code);
    let mut found = Vec::new();
    // The path so far, and the prefix of each open group as in `a::{b, c}`.
    let (mut path, mut groups) = (None::<PathBuf>, Vec::new());
    for (before, token) in tokens.iter().zip(&tokens[1..]) {
        match (*token, &mut path) {
            ("crate", None) => path = Some(PathBuf::new()),
            ("super", None) => path = Path::new(module).parent().map(Path::to_owned),
            ("super", Some(path)) => drop(path.pop()),
            ("self", None) if *before == "use" => path = Some(module.into()),
            (name, None) if *before == "use" => path = Some(Path::new(module).join(name)),
            (":", _) | (_, None) => {}
            ("{", Some(path)) if *before == ":" => groups.push(path.clone()),
            (name, Some(path)) if [":", "{", ","].contains(before) && name != "}" => {
                path.push(name);
            }
            (end, Some(target)) => {
                found.push(target.display().to_string());
                groups.truncate(groups.len().saturating_sub(usize::from(end == "}")));
                path = groups.last().cloned();
            }
        }
    }
    found
}

/// Returns the type and the name of every method, except for those of traits.
fn methods_in(code: &str) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    for block in code.split("\nimpl").skip(1).filter_map(|rest| rest.split("\n}").next()) {
        let header = block.lines().next().filter(|header| !header.contains(" for "));
        let Some(header) = header else { continue };
        let header =
            header.strip_prefix('<').and_then(|it| it.split_once("> ")).map_or(header, |it| it.1);
        let owner = tokens(header)[0];
        found.extend(tokens(block).windows(2).filter(|it| it[0] == "fn").map(|it| (owner, it[1])));
    }
    found
}

/// Checks modules, each given by its path and its code, against [`STORE_LAYERS`].
fn layering_violations(modules: &[(String, String)]) -> Vec<String> {
    let mut findings = Vec::new();
    let mut layered = Vec::new();
    for (module, code) in modules {
        match layer_of(module) {
            Some(layer) => layered.push((layer, module, code, tokens(code).join(" ") + " ")),
            None => findings.push(format!("{module} is in no layer")),
        }
    }
    for (layer, module, code, _) in &layered {
        // What `lib.rs` re-exports is in no layer, and so cannot be used.
        for path in paths_in(module, code) {
            let is_own = Path::new(&path).starts_with(module);
            if !is_own && layer_of(&path).is_none_or(|used| used > *layer) {
                findings.push(format!("{module} uses {path}"));
            }
        }
        // A method needs no import, so one that is added to an earlier type could hide a cycle.
        for (owner, method) in methods_in(code) {
            let defines = |text: &str| {
                ["struct", "enum"].iter().any(|it| text.contains(&format!("{it} {owner} ")))
            };
            if layered.iter().any(|(other, .., text)| other == layer && defines(text)) {
                continue;
            }
            if !["Store", "Maintenance", "Disk"].contains(&owner) {
                findings.push(format!("{module} adds {method} to {owner}, of another layer"));
            }
            let handle = owner.to_lowercase();
            let calls = [
                format!("{handle} ."),
                format!("{handle} ( ) ."),
                format!("{owner} : :"),
                "self .".to_owned(),
            ];
            for (other, caller, _, text) in &layered {
                let has_self = text.contains(&format!("impl {owner} "));
                let mut calls = calls.iter().filter(|call| has_self || *call != "self .");
                if other < layer && calls.any(|call| text.contains(&format!("{call} {method} ("))) {
                    findings.push(format!("{caller} calls {owner}::{method} of {module}"));
                }
            }
        }
    }
    findings
}

#[test]
fn each_layer_of_the_store_uses_only_earlier_ones() {
    for (code, violations) in [
        ("use crate::engine::{Family, rocks::{self, Rocks}}; use super::Tree;", 0),
        ("use crate::Store;", 1),
        ("use crate::{engine::Family, batch::WriteBatch};", 1),
        ("fn f() { g(crate::write::merge()) }", 1),
        ("fn f(shared: &super::super::shared::Shared) {}", 1),
        ("\nimpl<'a> Overlay<'a> {\n fn f() {}\n}", 1),
        ("fn f() { store\n.votes(); }", 1),
    ] {
        let later = ("api/votes".into(), "\nimpl Store {\n fn votes() {}\n}".into());
        let found = layering_violations(&[("state/feed".into(), code.into()), later]);
        assert_eq!(found.len(), violations, "{code}: {found:?}");
    }
    let mut modules = modules_of("src/store");
    modules.retain(|(module, _)| !module.is_empty());
    report(layering_violations(&modules));
}

/// Returns the path and the code of each module of a crate, without the tests. The root's path is empty.
fn modules_of(dir: &str) -> Vec<(String, String)> {
    let mut modules = Vec::new();
    for path in sources_with(dir, |_| true) {
        let module = path[dir.len() + 1..].trim_end_matches(".rs").trim_end_matches("/mod");
        if !has_word(module, "testing") && !has_word(module, "tests") {
            let code = code(&path).split(" tests {").next().unwrap().to_owned();
            modules.push((if module == "lib" { "" } else { module }.to_owned(), code));
        }
    }
    modules
}

/// Returns the imports that are part of a cycle between sibling modules. A module counts together
/// with all that is below it, so a parent and its child may use each other.
fn imports_in_cycles(modules: &[(String, String)]) -> Vec<String> {
    let paths: BTreeMap<_, _> =
        modules.iter().map(|(module, code)| (Path::new(module), paths_in(module, code))).collect();
    let child_towards = |parent: &Path, path: &Path| {
        let child = parent.join(path.strip_prefix(parent).ok()?.iter().next()?);
        paths.get_key_value(child.as_path()).map(|(module, _)| *module)
    };
    let siblings = |module: &Path, path: &Path| {
        let parent = module.ancestors().find(|it| path.starts_with(it))?;
        // A name that is no module may be one that the parent has imported from another child.
        let to = child_towards(parent, path).or_else(|| {
            let name = path.strip_prefix(parent).ok()?.iter().next()?;
            let imports = paths.get(parent)?.iter().map(Path::new);
            imports.filter(|it| it.ends_with(name)).find_map(|it| child_towards(parent, it))
        })?;
        Some((child_towards(parent, module)?, to)).filter(|(from, to)| from != to)
    };
    let mut edges = BTreeMap::new();
    for (module, used) in &paths {
        for path in used {
            let import = || format!("{} uses {path}", module.display());
            edges.extend(siblings(module, Path::new(path)).map(|edge| (edge, import())));
        }
    }
    let reaches = |start: &Path, goal: &Path| {
        let (mut seen, mut open) = (BTreeSet::new(), vec![start.to_owned()]);
        while let Some(next) = open.pop() {
            let used = edges.keys().filter(|(from, to)| *from == next && seen.insert(*to));
            open.extend(used.map(|(_, to)| to.to_path_buf()));
        }
        seen.contains(goal)
    };
    edges.iter().filter(|((from, to), _)| reaches(to, from)).map(|(_, it)| it.clone()).collect()
}

#[test]
fn no_module_of_any_crate_is_in_a_cycle() {
    for (code, imports) in [
        ("use super::{Own, b::B}; use crate::other;", 0),
        ("use crate::c::{self, C};", 2),
        ("fn f() { crate::d::f() }", 3),
        ("use crate::Exported;", 2),
    ] {
        let modules = [
            ("", "pub use c::{C, Exported};"),
            ("a", "use inner::Inner; struct Own;"),
            ("a/inner", code),
            ("a/b", ""),
            ("c", "use super::a::Own;"),
            ("d", "use crate::c::C;"),
        ];
        let found = imports_in_cycles(&modules.map(|(module, code)| (module.into(), code.into())));
        assert_eq!(found.len(), imports, "{code}: {found:?}");
    }
    let roots = sources_with("src", |_| true);
    let crates: Vec<_> = roots.iter().filter_map(|it| it.strip_suffix("/lib.rs")).collect();
    assert!(crates.contains(&"src/store"), "{crates:?}");
    let cycles_of =
        |dir| imports_in_cycles(&modules_of(dir)).into_iter().map(move |it| format!("{dir}: {it}"));
    report(crates.into_iter().flat_map(cycles_of).collect());
}

/// Checks the names in the quoted lines that follow the rules. A switch belongs to the model that
/// the page has linked to last.
fn stale_names(path: &str, page: &str) -> Vec<String> {
    let bugs = read("tests/mutants/bugs.toml");
    let mut model = String::new();
    let mut findings = Vec::new();
    for (number, line) in (1..).zip(page.lines()) {
        if let Some((_, rest)) = line.split_once("The model is ") {
            model = linked_code(rest);
        }
        let Some(line) = line.strip_prefix("> ") else { continue };
        let mut parts = line.split('`').skip(1);
        while let (Some(name), Some(rest)) = (parts.next(), parts.next()) {
            let exists = if let Some(switch) = name.strip_prefix("Rule::") {
                has_word(&model, switch)
            } else if rest.starts_with("](") {
                has_word(&linked_code(rest), &format!("fn {name}"))
            } else {
                bugs.contains(&format!("\n[{name}]\n"))
            };
            if !exists {
                findings.push(format!("{path}:{number}: `{name}` has moved or is gone"));
            }
        }
    }
    findings
}

/// Returns the code in the file that the first link in `text` points to.
fn linked_code(text: &str) -> String {
    let path = text.split(['(', ')']).nth(1).unwrap_or_default();
    code(&format!("src/design/{path}"))
}

/// Returns the path and the text of each page that has rules.
fn design() -> [(String, String); 5] {
    ["replication", "storage", "sites", "quorum", "deployment"]
        .map(|name| format!("src/design/{name}.md"))
        .map(|path| (path.clone(), read(&path)))
}

#[test]
fn the_design_names_only_what_exists() {
    let stale = "> Code: [`main`](../core/lib.rs). Bug: `no-such-bug`. Model: `Rule::Missing`.";
    assert_eq!(stale_names("", stale).len(), 3, "the rule overlooks a name");
    for (path, page) in design() {
        assert!(page.contains("\n> Code: "), "{path} no longer has the form that this test reads");
        report(stale_names(&path, &page));
    }
}

#[test]
fn every_rule_of_the_design_names_a_bug_or_a_test() {
    let is_untested = |paragraph: &&str| {
        let labels = [" Bug: ", " Bugs: ", " Test: ", " Tests: "];
        paragraph.starts_with("**") && !labels.iter().any(|label| paragraph.contains(label))
    };
    assert!(is_untested(&"**A rule.**\n> Model: `Rule::Once`."));
    for (_, page) in design() {
        report(page.split("\n\n").filter(is_untested).map(str::to_owned).collect());
    }
}

/// Finds forbidden lines in a tracked file. The patterns are concatenated so that this file does
/// not match them.
fn check_content(path: &str, text: &str) -> Vec<String> {
    // Match whole lines only, since code may mention the marker.
    let key = |line: &str| {
        let line = line.trim();
        line.starts_with("-----BEGIN ") && line.ends_with(concat!("PRIVATE", " KEY-----"))
    };
    let homes = [concat!("/ho", "me/"), concat!("/Us", "ers/"), concat!("/ro", "ot/")];
    let mut findings = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let mut add = |rule: &str| findings.push(format!("{path}:{}: {rule}", number + 1));
        if key(line) {
            add("a private key");
        }
        if homes.iter().any(|home| line.contains(home)) {
            add("a path of one machine");
        }
    }
    findings
}

#[test]
fn no_private_key_and_no_path_of_one_machine_is_tracked() {
    let key = concat!("-----BEGIN EC ", "PRIVATE", " KEY-----");
    assert_eq!(check_content("a.pem", key).len(), 1);
    assert!(check_content("a.rs", &format!("assert!(x == \"{key}\");")).is_empty());
    assert_eq!(check_content("a.md", concat!("see /ho", "me/ann/x")).len(), 1);
    assert!(check_content("a.md", "see ~/.cache/kvs and $HOME").is_empty());
    let Some(files) = tracked_files() else { return skip("this is not a git checkout") };
    report(files.lines().flat_map(|path| check_content(path, &read(path))).collect());
}

#[test]
fn the_page_for_operators_describes_every_metric() {
    let telemetry = read("src/runtime/telemetry/mod.rs");
    let table = telemetry.split("\nmetrics! {").nth(1).unwrap_or_default();
    let rows = table.lines().take_while(|line| *line != "}").filter(|line| !line.contains("///"));
    let names = rows.filter_map(|line| Some(format!("kvs_{}", line.trim().split_once(": ")?.0)));
    let names: Vec<_> = names.collect();
    assert!(names.len() > 5 && names.iter().any(|it| it == "kvs_http_requests"), "{names:?}");
    let page = read("deploy/docs/MONITORING.md");
    let is_described = |name: &String| {
        ["", "_total"].iter().any(|suffix| has_word(&page, &format!("{name}{suffix}")))
    };
    report(names.into_iter().filter(|name| !is_described(name)).collect());
}

#[test]
fn the_page_for_operators_describes_every_limit() {
    let defaults = read("src/runtime/config/default.toml");
    let table = defaults.split("[limits]").nth(1).unwrap_or_default();
    let lines = table.lines().filter(|line| !line.starts_with(['#', '[']));
    let names: Vec<_> = lines.filter_map(|line| Some(line.split_once(" = ")?.0)).collect();
    assert!(names.contains(&"value_bytes_max"), "{names:?}");
    let page = read("deploy/docs/LIMITS.md");
    report(names.into_iter().filter(|name| !page.contains(name)).map(str::to_owned).collect());
}

/// Returns the types that are documented as frozen.
fn frozen_types() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in sources_with("src", |_| true) {
        for rest in read(&path).split("/// Its format is frozen.\n").skip(1) {
            let words = rest.split(|c: char| !c.is_alphanumeric());
            let mut words = words.skip_while(|word| !["struct", "enum"].contains(word));
            names.extend(words.nth(1).map(str::to_owned));
        }
    }
    names
}

#[test]
fn the_schemas_of_the_releases_are_complete_and_their_types_say_so() {
    let files = walkdir::WalkDir::new("tests/fixtures").into_iter().flatten();
    let files = files.filter(|it| it.path().parent().is_some_and(|dir| dir.ends_with("schema")));
    let schemas: String = files.map(|it| read(it.path().to_str().unwrap())).collect();
    let name = |text: &str| text.chars().take_while(|c| c.is_alphanumeric()).collect::<String>();
    let mut described: BTreeSet<_> = schemas.lines().map(name).collect();
    let mut used: BTreeSet<_> = schemas.split('@').skip(1).map(name).collect();
    // A value has no type, and these belong to the standard library.
    for other in ["", "Duration", "SocketAddr"] {
        described.remove(other);
        used.remove(other);
    }
    assert!(described.contains("Expected") && used.contains("Expected"));
    report(used.difference(&described).map(|it| format!("{it} is in no schema")).collect());
    let frozen = frozen_types();
    let differing = described.symmetric_difference(&frozen);
    report(differing.map(|it| format!("{it}: frozen in a schema or its docs, not both")).collect());
}

#[test]
fn the_changelog_names_this_version_or_what_is_unreleased() {
    let heading = format!("## [{}]", env!("CARGO_PKG_VERSION"));
    let names = |log: &str| log.contains(&heading) || log.contains("## [Unreleased]");
    assert!(!names("# Changelog\n"));
    assert!(names(&read("CHANGELOG.md")), "CHANGELOG.md has no section for this version");
}

#[test]
fn a_change_of_the_patch_rebuilds_rocksdb() {
    let hash =
        Command::new("sha256sum").arg("deploy/release/rocksdb.patch").output().unwrap().stdout;
    let line = format!("ROCKSDB_COMPILE = \"{}\"", String::from_utf8_lossy(&hash[..16]));
    assert!(read(".cargo/config.toml").contains(&line), "put this in .cargo/config.toml: {line}");
}
