//! Which protocol two nodes use. `src/design/deployment.md` says how a release may change it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The protocols that this release speaks, with members and with sites. The oldest is that of 0.6.0.
pub const PROTOCOLS: Protocols = Protocols { oldest: 14, newest: 14 };

/// What to do about two nodes that share no protocol.
pub const UPGRADE_ADVICE: &str =
    "upgrade the one that runs the older release, through 0.6.0 if it is older than that";

/// A range of protocol numbers.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protocols {
    /// The first in the range.
    pub oldest: u32,
    /// The last in the range.
    pub newest: u32,
}

impl Protocols {
    /// Lists them in order of preference.
    pub fn newest_first(self) -> impl Iterator<Item = u32> {
        (self.oldest..=self.newest).rev()
    }

    /// Returns the newest protocol in both ranges.
    pub fn shared_with(self, other: Self) -> Option<u32> {
        self.newest_first().find(|number| (other.oldest..=other.newest).contains(number))
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest {
            write!(f, "protocol {oldest}")
        } else {
            write!(f, "protocols {oldest} to {newest}")
        }
    }
}
