//! Sizes in bytes, as options, settings and requests give them.

/// An invalid size. Contains the first 64 characters of the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a size; use a whole number of bytes, or add a unit, as in 64MiB or 2GB")]
pub struct SizeError(String);

/// Parses a whole number with an optional binary or decimal unit. The result is never negative,
/// and is signed because TOML's integers are.
///
/// # Errors
/// `64M` is an error too, because Docker and systemd mean MiB by it, and Kubernetes MB. The
/// `bytesize` crate would silently choose MB.
pub fn parse(text: &str) -> Result<i64, SizeError> {
    let error = || SizeError(super::shown(text));
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kib" => 1 << 10,
        "mib" => 1 << 20,
        "gib" => 1 << 30,
        "tib" => 1 << 40,
        "pib" => 1 << 50,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        _ => return Err(error()),
    };
    let number = number.trim_end().replace('_', "").parse::<i64>().ok().filter(|n| *n >= 0);
    number.and_then(|number| number.checked_mul(factor)).ok_or_else(error)
}
