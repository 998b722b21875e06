//! Everything that passes between nodes.
//!
//! - [`peer`]: framed streams between nodes, over QUIC with mutual TLS.
//! - [`gossip`]: finds members and says whom to dial, over encrypted UDP.
//! - [`quorum`]: has a majority of the voters decide the keys under `strong/`.
//! - [`replication`]: pushes new writes to peers and runs sync sessions with them.
//! - [`site`]: both ends of the connection between a site and its hub.

pub mod gossip;
mod hub_links;
mod lanes;
mod pacing;
pub mod peer;
pub mod quorum;
pub mod replication;
pub mod site;
#[cfg(test)]
mod testing;
mod units;

pub use hub_links::HubLinks;
