//! `/kv/{key}` and `/touch/{key}`: operations on a single value.

pub(super) mod read;
#[cfg(test)]
mod tests;
pub(super) mod write;
