//! What every part of a node needs from its host.
//!
//! - [`blocking`]: runs slow work on a separate thread.
//! - [`certificate`]: creates, loads and reloads TLS certificates.
//! - [`clock`]: the only source of time and randomness, which the simulator replaces.
//! - [`config`]: the settings.
//! - [`escape`]: makes stored text safe to show.
//! - [`input`]: resolves the paths that people type, and reads their text files.
//! - [`net`]: opens sockets.
//! - [`telemetry`]: logs and metrics.

pub mod blocking;
pub mod certificate;
pub mod clock;
pub mod config;
pub mod escape;
pub mod input;
pub mod net;
pub mod telemetry;
