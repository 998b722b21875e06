//! The data model: keys, versions, records and conflict resolution.
//!
//! This module is pure, with no I/O, clocks, randomness or async code. Every input is passed as an
//! argument, so all nodes, the simulator and the tests reach the same decisions.

pub mod ancestry;
pub mod causality;
pub mod condition;
pub mod duration;
pub mod internal;
pub mod json;
pub mod key;
pub mod log;
pub mod member;
mod network;
pub mod patch;
pub mod pem;
pub mod record;
mod schema;
pub mod site;
pub mod size;
pub mod status;
pub mod text;
pub mod time;
pub mod timestamp;
pub mod version;

use bytes::Bytes;

pub use ancestry::Ancestry;
pub use condition::{Condition, Expected, Tags};
pub use key::{Key, KeyError, Prefix, TextPrefix};
pub use member::{Member, MemberState, NodeId};
pub use network::client_network;
pub use record::{Content, ContentType, Header, Receipt, Record};
pub use site::{CaHash, HubAddress, Share, SiteKey, SiteNumber, SiteRecord, SiteScope};
pub use timestamp::Timestamp;
pub use version::{Dot, Version};

/// A value failed validation. The message states the rule it broke.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub(crate) &'static str);

/// Truncates untrusted input to 64 characters for use in an error message.
pub fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}

/// Makes one shell word of a key or a name, for a message in which it must not pass for advice.
///
/// Ordinary quotes are not enough: a reader copies what is between two backticks, and the text
/// may have its own. So this uses `$'...'`, with octal escapes for all but the plainest characters.
pub fn quoted(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._/@:+".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        return text.to_owned();
    }
    let escape =
        |byte| if is_plain(byte) { char::from(byte).into() } else { format!("\\{byte:03o}") };
    format!("$'{}'", text.bytes().map(escape).collect::<String>())
}

/// Returns the `known` name that `given` is probably a misspelling of.
pub fn nearest_name<'a>(given: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    /// Below this similarity a suggestion would mislead.
    const SIMILARITY_MIN: f64 = 0.8;
    // A comparison takes 24 bytes for each character, and a client can send megabytes.
    let given = &shown(given);
    let similarity = |name: &str| {
        // Jaro-Winkler underrates short names with a single typo.
        let is_typo = given.len() > 1 && strsim::damerau_levenshtein(name, given) == 1;
        strsim::jaro_winkler(name, given).max(if is_typo { SIMILARITY_MIN } else { 0.0 })
    };
    let nearest = known.into_iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b)))?;
    (similarity(nearest) >= SIMILARITY_MIN).then_some(nearest)
}

/// Attaches `guard` to `bytes`, so that it is dropped along with their last clone.
pub fn with_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Owner<G> {
        bytes: Bytes,
        _guard: G,
    }
    impl<G> AsRef<[u8]> for Owner<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Owner { bytes, _guard: guard })
}
