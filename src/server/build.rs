//! Embeds the git commit in the version string, as in `0.6.0+a1b2c3d4e5f6`.
//!
//! A new commit triggers a rebuild only in optimised profiles. The script must also succeed outside
//! a git checkout.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=KVS_COMMIT");
    let variable = |name| std::env::var(name).unwrap_or_default();
    let is_optimised = variable("PROFILE") == "release";
    // Builds without git, such as container builds, can pass the commit in.
    let given = Some(variable("KVS_COMMIT")).filter(|commit| !commit.is_empty());
    let commit = given.or_else(|| if is_optimised { git_revision() } else { None });
    let build = commit.map_or_default(|commit| format!("+{commit}"));
    println!("cargo::rustc-env=KVS_VERSION={}{build}", variable("CARGO_PKG_VERSION"));
}

fn git_revision() -> Option<String> {
    const SOURCES: [&str; 3] = ["..", "../../Cargo.toml", "../../Cargo.lock"];
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    let watched = SOURCES.into_iter().chain([log.as_str()]);
    // Cargo would rebuild every time if a watched path were missing.
    for path in watched.filter(|path| std::path::Path::new(path).exists()) {
        println!("cargo::rerun-if-changed={path}");
    }
    let changes = git(&[&["status", "--porcelain", "--"][..], &SOURCES].concat())?;
    Some(if changes.is_empty() { commit } else { format!("{commit}.modified") })
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
