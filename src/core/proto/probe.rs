//! The datagrams with which a site finds out whether a hub is there.
//!
//! They are tiny, so a site can afford to keep asking. An answer is no longer than the request, so
//! it cannot amplify an attack. Nothing is authenticated, because an answer only leads to a
//! handshake or to an error message.

/// What a site sends.
pub const REQUEST: [u8; 8] = *b"\0kvshub?";
/// The answer from a peer port.
pub const HUB: [u8; 8] = *b"\0kvshub!";
/// The answer from a gossip port.
pub const WRONG_PORT: [u8; 8] = *b"\0kvsgsp!";
