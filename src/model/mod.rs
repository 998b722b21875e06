//! WHAT the data is: keys, versions, records and the rules that decide between them.
//!
//! Pure: no input or output, no clock, no randomness, no async. A rule takes all that it depends on
//! as arguments, so that every node, the simulator and the tests decide alike. Must not know how
//! data is stored, sent or served.

pub mod ancestry;
pub mod condition;
pub mod duration;
pub mod json;
pub mod key;
pub mod member;
mod network;
pub mod patch;
pub mod record;
pub mod timestamp;
pub mod version;

pub use ancestry::Ancestry;
pub use condition::{Condition, Expected, Tags};
pub use key::{Key, KeyError, Prefix};
pub use member::{Member, MemberState, NodeId};
pub use network::client_network;
pub use record::{Content, ContentType, Header, Record};
pub use timestamp::Timestamp;
pub use version::{Dot, Version};

/// A value failed validation. The message states the rule it broke.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(&'static str);

/// The first 64 characters of a text from outside, for an error message.
#[must_use]
pub fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}
