//! Benchmark settings from the environment.

use std::fmt::Debug;
use std::str::FromStr;

/// The number in the environment variable `name`, or `otherwise`.
pub fn number<T: FromStr<Err: Debug>>(name: &str, otherwise: T) -> T {
    let text = std::env::var(name).ok();
    text.map_or(otherwise, |text| text.parse().expect("a number"))
}
