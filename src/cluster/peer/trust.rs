//! Ends a connection when its certificate is no longer trusted.
//!
//! TLS checks a certificate only once, and a connection can last for months. Without this module,
//! somebody with a stolen private key could stay connected after the certificate had expired or its
//! CA had been replaced.

use std::collections::BTreeMap;
use std::sync::Arc;

use quinn::Connection;
use rustls::server::danger::ClientCertVerifier;
use tokio::time::Instant;

use super::rejection::{Reason, Rejection};
use super::tls::peer_chain;
use kvs_core::model::Timestamp;
use kvs_runtime::certificate;
use kvs_runtime::clock::{Clock, unix_time};

/// The trusted CAs and the open connections, whichever end dialed.
pub(super) struct Trust {
    verifier: Arc<dyn ClientCertVerifier>,
    clock: Clock,
    connections: BTreeMap<usize, WatchedConnection>,
}

struct WatchedConnection {
    connection: Connection,
    name: String,
    opened_at: Timestamp,
    opened: Instant,
    /// When the first certificate in the peer's chain expires.
    expires_at: Timestamp,
}

impl WatchedConnection {
    /// Continues from the time of the handshake on the monotonic clock. A node whose wall clock
    /// jumps needs its connections to find that out.
    fn now(&self, clock: &Clock) -> Timestamp {
        self.opened_at.plus(clock.instant() - self.opened)
    }
}

impl Trust {
    pub(super) fn new(verifier: Arc<dyn ClientCertVerifier>, clock: Clock) -> Self {
        Self { verifier, clock, connections: BTreeMap::new() }
    }

    /// Watches the connection to the peer `name` until [`Self::forget`].
    pub(super) fn watch(&mut self, connection: &Connection, name: &str) {
        let chain = peer_chain(connection);
        let periods = chain.iter().filter_map(|der| certificate::validity(der).ok());
        let watched = WatchedConnection {
            connection: connection.clone(),
            name: name.to_owned(),
            opened_at: self.clock.now(),
            opened: self.clock.instant(),
            expires_at: periods.map(|(_, until)| until).min().unwrap_or_default(),
        };
        // The handshake may have begun before the CAs were replaced.
        self.close_if_untrusted(&watched);
        self.connections.insert(connection.stable_id(), watched);
    }

    pub(super) fn forget(&mut self, connection: &Connection) {
        self.connections.remove(&connection.stable_id());
    }

    /// Switches to other CAs, and closes the connections that none of them vouches for.
    pub(super) fn replace_verifier(&mut self, verifier: Arc<dyn ClientCertVerifier>) {
        self.verifier = verifier;
        for watched in self.connections.values() {
            self.close_if_untrusted(watched);
        }
    }

    pub(super) fn close_expired(&self) {
        for watched in self.connections.values() {
            if watched.now(&self.clock) > watched.expires_at {
                self.close_if_untrusted(watched);
            }
        }
    }

    fn close_if_untrusted(&self, watched: &WatchedConnection) {
        let WatchedConnection { connection, name, .. } = watched;
        let chain = peer_chain(connection);
        let now = unix_time(watched.now(&self.clock));
        let verified = match chain.split_first() {
            Some((own, intermediates)) => self.verifier.verify_client_cert(own, intermediates, now),
            None => Err(rustls::Error::NoCertificatesPresented),
        };
        if let Err(why) = verified {
            // This is routine: a peer that has a new certificate by now reconnects at once.
            tracing::info!(
                "closed the connection to {name}, whose certificate is no longer trusted ({why})"
            );
            Rejection::new(Reason::Tls, "the certificate is no longer trusted").close(connection);
        }
    }
}
