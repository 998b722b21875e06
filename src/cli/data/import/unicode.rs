//! Compares file names regardless of their Unicode form.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use icu_normalizer::ComposingNormalizerBorrowed;

/// The form in which names are compared. macOS often saves `ü` as two characters, and others as one.
pub(crate) fn normal_form(text: &str) -> Cow<'_, str> {
    ComposingNormalizerBorrowed::new_nfc().normalize(text)
}

pub(crate) fn normal_path(path: &Path) -> PathBuf {
    path.to_str().map_or_else(|| path.to_owned(), |text| normal_form(text).as_ref().into())
}
