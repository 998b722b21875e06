//! Builds the small C libraries that tests preload into a node (`LD_PRELOAD`).

use std::path::{Path, PathBuf};
use std::process::Command;

use super::skip;

/// Builds `tests/support/{source}` into `dir`.
///
/// # Errors
/// When there is no C compiler. The test is then reported as skipped.
pub fn build(dir: &Path, source: &str) -> Result<PathBuf, String> {
    let library = dir.join(source).with_extension("so");
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-Wall", "-o"])
        .args([&library, &Path::new("tests/support").join(source)])
        .output()
        .map_err(|error| format!("{source} needs a C compiler: {error}"))
        .inspect_err(|reason| skip(reason))?;
    let said = String::from_utf8_lossy(&built.stderr);
    assert!(built.status.success(), "tests/support/{source} cannot be compiled: {said}");
    Ok(library)
}
