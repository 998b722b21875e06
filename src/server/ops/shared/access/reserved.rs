//! The keys that only the node itself may write.

use crate::ops::shared::error::Error;
use kvs_client::api::code::Code;
use kvs_core::model::Key;

/// Only the node writes the keys under this prefix, and Consul's API does not show them.
pub(in crate::ops) const RESERVED: &str = "strong/.consul/";

pub(super) const INTERNAL: Error =
    Error::fixed(Code::Forbidden, "the nodes keep their own records under `.kvs`; use another key");
pub(super) const CONSUL: Error = Error::fixed(
    Code::Forbidden,
    "the node keeps its Consul sessions under `strong/.consul/`; use `/v1/session`, or another key",
);

/// Returns whether Consul's API keeps its own state under this key.
pub fn is_reserved(key: &Key) -> bool {
    key.as_str().starts_with(RESERVED)
}

/// Refuses a prefix that is internal. The store leaves such keys out of wider ranges.
pub(super) fn check_not_internal(prefix: &str) -> Result<(), Error> {
    if Key::names_internal(prefix.as_bytes()) { Err(INTERNAL) } else { Ok(()) }
}

/// Refuses a prefix that has only reserved keys. A delete of a wider one leaves those out.
pub(super) fn check_unreserved(prefix: &str) -> Result<(), Error> {
    check_not_internal(prefix)?;
    if prefix.starts_with(RESERVED) { Err(CONSUL) } else { Ok(()) }
}
