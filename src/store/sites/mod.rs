//! The rules by which a site and its hub merge each other's records.
//!
//! A site serves the records that its hub has, plus its own writes that the hub has not seen.
//! The hub trusts nothing that a site says about other nodes.

pub(crate) mod on_hub;
pub(crate) mod on_site;
