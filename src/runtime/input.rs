//! Resolves the paths that people type, and reads their text files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use kvs_core::model::text;

/// Far larger than any configuration, or any bundle of certificates.
const TEXT_BYTES_MAX: u64 = 16 << 20;

/// Reads a small text file or pipe. The caller adds the file's name to the error.
///
/// # Errors
/// Fails if the file cannot be read, is too large, or is not text (`InvalidData`).
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is larger than 16 MiB"));
    }
    text::decode(&bytes)
        .map(Into::into)
        .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// Replaces a leading `~` with the home directory. A shell does that for a word by itself, but not
/// in `--option=~/x`, in `@~/x` or in a file.
///
/// # Errors
/// Fails if the home directory is unknown, or is another user's.
pub fn path(typed: impl AsRef<Path>) -> io::Result<PathBuf> {
    path_from(Path::new(""), typed.as_ref())
}

/// Like [`path`], but a relative path starts at `base`.
///
/// # Errors
/// See [`path`].
pub fn path_from(base: &Path, typed: &Path) -> io::Result<PathBuf> {
    let literal = base.join(typed);
    // A node must never abandon data that is in a directory which is really named `~`.
    if !typed.as_os_str().as_encoded_bytes().starts_with(b"~") || literal.exists() {
        return Ok(literal);
    }
    match (typed.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => Ok(home.join(rest)),
        // This is a file's name, such as `~old.toml`.
        (Err(_), _) if typed.components().count() == 1 => Ok(literal),
        _ => Err(io::Error::other("cannot find the home directory for `~`; write the full path")),
    }
}
