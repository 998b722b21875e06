//! Reads and writes certificates, private keys and secrets. No file is overwritten without `force`.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::error::{CliError, Result};
use kvs_runtime::input;

/// Creates `dir` and its missing parents.
pub(crate) fn make_dir(dir: &Path) -> Result {
    fs::create_dir_all(dir).map_err(CliError::file("create the directory", dir))
}

/// Writes a private key and its world-readable certificate or public key.
pub(crate) fn write_pair(
    (public, public_pem): (&Path, &str),
    (private, private_pem): (&Path, &str),
    force: bool,
) -> Result {
    // Check both first, so that a new file is never paired with an old one.
    for path in [public, private] {
        if !force && fs::symlink_metadata(path).is_ok() {
            return Err(already_exists_error(path));
        }
    }
    private.parent().map_or(Ok(()), make_dir)?;
    // The private key comes first, so a crash cannot leave a new certificate without its key.
    write(private, private_pem, force)?;
    write(public, public_pem, force)?;
    fs::set_permissions(public, Permissions::from_mode(0o644))
        .map_err(CliError::file("set permissions on", public))
}

fn already_exists_error(path: &Path) -> CliError {
    CliError::Usage(format!("{} already exists; use --force to overwrite it", path.display()))
}

/// Writes `text` to `path` and syncs it to disk. Fails if the file exists, unless `force` is set.
pub(crate) fn write(path: &Path, text: &str, force: bool) -> Result {
    let fail = CliError::file("write", path);
    if !force {
        return match create(path, text) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(already_exists_error(path))
            }
            written => written.map_err(fail),
        };
    }
    // Replace by renaming, so the old file's mode and open handles cannot expose the new key.
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let new: PathBuf = path.with_file_name(name);
    let _ = fs::remove_file(&new);
    create(&new, text).and_then(|()| fs::rename(&new, path)).map_err(fail)
}

/// Creates a new file, and removes it if writing fails. The process's umask makes it private.
fn create(path: &Path, text: &str) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    if written.is_err() {
        let _ = fs::remove_file(path);
    }
    written
}

/// Reads a small text file.
pub(crate) fn read(path: &Path) -> Result<String> {
    input::read_text(path).map_err(CliError::file("read", path))
}

/// Like [`read`], but a missing file counts as empty.
pub(crate) fn read_optional(path: &Path) -> Result<String> {
    if path.exists() { read(path) } else { Ok(String::new()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwriting_requires_force() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("a/b");
        make_dir(&inner).unwrap();
        let path = inner.join("key");
        write(&path, "one", false).unwrap();
        let error = write(&path, "two", false).expect_err("it exists");
        assert!(error.to_string().contains("--force") && error.exit_code() == 2, "{error}");
        assert_eq!(read(&path).unwrap(), "one");
        let other = inner.join("other");
        assert!(write_pair((&path, "a"), (&other, "b"), false).is_err() && !other.exists());
        assert!(write_pair((&path, "a"), (&other, "b"), true).is_ok());
    }

    #[test]
    fn force_makes_a_new_file_that_does_not_have_the_mode_of_the_old_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        write(&path, "new", true).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!((read(&path).unwrap().as_str(), mode & 0o022), ("new", 0));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
