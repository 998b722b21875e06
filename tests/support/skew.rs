//! Skews a node's wall clock with an `LD_PRELOAD` library that reads the offset from a file.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::preload;

/// The built library. Cheap to share among nodes.
pub struct Skew {
    library: PathBuf,
}

pub struct SkewedClock {
    file: fs::File,
    pub environment: Vec<(String, String)>,
}

impl Skew {
    /// Builds the library into `dir`.
    ///
    /// # Errors
    /// When there is no C compiler, or it fails.
    pub fn build(dir: &Path) -> Result<Self, String> {
        Ok(Self { library: preload::build(dir, "skew.c")? })
    }

    /// Creates a clock controlled by the file `name`, initially with no skew.
    pub fn clock(&self, name: &Path) -> SkewedClock {
        fs::write(name, [0; 8]).expect("a file for a clock");
        let file = fs::OpenOptions::new().write(true).open(name).expect("it is there");
        let text = |path: &Path| path.to_str().expect("a path of text").to_owned();
        let environment = vec![
            ("LD_PRELOAD".to_owned(), text(&self.library)),
            ("KVS_SKEW_FILE".to_owned(), text(name)),
        ];
        SkewedClock { file, environment }
    }
}

impl SkewedClock {
    /// Sets the skew, effective immediately.
    pub fn set(&self, millis: i64) {
        // Use a single write so that the reader never sees a torn value.
        self.file.write_all_at(&millis.to_ne_bytes(), 0).expect("the clock is set");
    }
}
