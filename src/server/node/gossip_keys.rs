//! Reads the secret file and rotates the gossip key in step with the other members.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{NodeError, process};
use crate::ops::Handles;
use kvs_core::model::member::Connected;
use kvs_core::model::{NodeId, Timestamp};
use kvs_core::proto::seal::Keyring;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::system::{GossipKey, GossipKeys, KeysInUse};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_runtime::{blocking, input};
use kvs_store::{Store, WriteError};

/// How often to reread the secret file.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Reads the cluster's secret as it is now.
pub type SecretFile = Arc<dyn Fn() -> Result<Secret, NodeError> + Send + Sync>;

pub(super) struct KeyRotation {
    secret_file: SecretFile,
    store: Store,
    clock: Clock,
    metrics: Arc<Metrics>,
    me: NodeId,
    cluster_id: Uuid,
    connected: watch::Receiver<Connected>,
    /// The key most recently read from the secret file.
    file: GossipKey,
    in_use: KeysInUse,
    keyring: watch::Sender<Arc<Keyring>>,
    /// The current file or storage error, or an empty string.
    problem: String,
    /// The status last logged, also shown by `/cluster`. Empty while all members use the same key.
    status: watch::Sender<String>,
}

impl KeyRotation {
    pub(super) fn new(
        state: &Handles,
        store: &Store,
        secret: &Secret,
        secret_file: SecretFile,
        connected: watch::Receiver<Connected>,
    ) -> Self {
        let Handles { clock, metrics, .. } = state;
        let file = secret.gossip_key();
        let cluster_id = secret.cluster_id();
        let in_use = KeysInUse::only(file);
        let mut rotation = Self {
            secret_file,
            store: store.clone(),
            clock: clock.clone(),
            metrics: metrics.clone(),
            me: store.identity().node,
            cluster_id,
            connected,
            file,
            in_use,
            keyring: watch::channel(Arc::new(Keyring::first(secret))).0,
            problem: String::new(),
            status: watch::Sender::default(),
        };
        rotation.rotate();
        rotation
    }

    pub(super) fn watch_keyring(&self) -> watch::Receiver<Arc<Keyring>> {
        self.keyring.subscribe()
    }

    pub(super) fn watch_status(&self) -> watch::Receiver<String> {
        self.status.subscribe()
    }

    /// Watches the file and the connections until `stop`.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut system = self.store.system_set().watch();
        loop {
            let keys = self.rotate();
            if let Err(error) = self.persist(keys).await {
                self.problem = format!("cannot save the gossip keys: {error}; retrying");
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                // These channels only close during shutdown.
                Ok(()) = system.changed() => {}
                Ok(()) = self.connected.changed() => {}
                () = self.clock.tick(POLL_INTERVAL) => {
                    stop.run_until_cancelled(self.read_file()).await;
                }
            }
        }
    }

    /// Advances the rotation if possible and returns the updated keys.
    fn rotate(&mut self) -> GossipKeys {
        let mut keys = self.store.system_set().current().gossip_keys.clone();
        keys.introduce(self.file, self.clock.now());
        keys.forget(self.file);
        let all = self.required_members();
        if let Some(in_use) = keys.in_use(&all).filter(|in_use| *in_use != self.in_use) {
            self.keyring.send_replace(Arc::new(Keyring::new(&in_use, self.cluster_id)));
            self.in_use = in_use;
        }
        // A new node may learn of a rotation before it has any connections, and must not complete it
        // alone.
        if all.len() > 1 || self.store.sessions().is_bootstrapped() {
            // Confirm only after publishing the keyring, so that gossip already accepts the key.
            keys.confirm(self.me, &self.in_use, &all);
        }
        self.metrics.gossip_keys.set(i64::from(keys.is_changing()) + 1);
        self.report_status(&keys, &all);
        keys
    }

    async fn persist(&self, keys: GossipKeys) -> Result<(), WriteError> {
        if keys == self.store.system_set().current().gossip_keys {
            return Ok(());
        }
        let members = self.required_members();
        let change = self.store.system_set().change(|set, _| {
            set.gossip_keys.unite(&keys, Timestamp::MAX, &members);
            set.gossip_keys.forget(self.file);
        });
        change.await
    }

    /// Returns the members that must confirm a rotation. One that is away could be a thief, and is
    /// not waited for. It gets the new key when it next passes TLS.
    fn required_members(&self) -> BTreeSet<NodeId> {
        self.connected.borrow().keys().copied().chain([self.me]).collect()
    }

    async fn read_file(&mut self) {
        let read = self.secret_file.clone();
        self.problem = match blocking::run(move || read()).await {
            Ok(secret) if secret.cluster_id() == self.cluster_id => {
                self.file = secret.gossip_key();
                String::new()
            }
            Ok(_) => {
                "gossip.key_file now belongs to another cluster, so the previous keys remain in \
                 use; restore this cluster's file"
                    .to_owned()
            }
            Err(error) => format!("{error}; the previous gossip keys remain in use"),
        };
    }

    /// Logs and publishes the rotation status if it has changed.
    fn report_status(&self, keys: &GossipKeys, all: &BTreeSet<NodeId>) {
        let text = if !self.problem.is_empty() {
            self.problem.clone()
        } else if keys.is_changing() {
            let names = self.names(&keys.waits_for(all));
            format!("rotating the gossip key; waiting for {names}")
        } else if keys.is_retired(self.file) {
            "gossip.key_file contains a key that was replaced; copy the current file from another \
             node, or this node will be unable to rejoin if it loses its data directory"
                .to_owned()
        } else {
            String::new()
        };
        if text == *self.status.borrow() {
            return;
        }
        match text.as_str() {
            "" => tracing::info!("all members use the same gossip key"),
            text if keys.is_changing() && self.problem.is_empty() => tracing::info!("{text}"),
            text => tracing::warn!("{text}"),
        }
        self.status.send_replace(text);
    }

    fn names(&self, ids: &BTreeSet<NodeId>) -> String {
        let connected = self.connected.borrow();
        let name = |id: &NodeId| {
            let found = connected.get(id);
            found.map_or_else(|| id.to_string(), |member| member.name.clone())
        };
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    }
}

/// Reads the cluster secret from `gossip.key_file`, and warns if other users can access the file.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_secret(config: &Config) -> Result<Secret, NodeError> {
    let secret = secret_in_file(config)?;
    process::warn_if_accessible(key_file(config), "the cluster secret");
    Ok(secret)
}

pub(super) fn secret_in_file(config: &Config) -> Result<Secret, NodeError> {
    let path = key_file(config);
    let failed = |why| NodeError::Start(format!("gossip.key_file {}: {why}", path.display()));
    let text = input::read_text(path)
        .map_err(|error| failed(format!("cannot read it: {error}; {}", secret_advice(&error))))?;
    Secret::parse(&text).map_err(failed)
}

fn key_file(config: &Config) -> &Path {
    config.gossip.key_file.as_deref().unwrap_or(Path::new(""))
}

/// Returns advice for an unreadable secret file. Only suggests creating one if it is missing,
/// because a new secret starts a separate cluster.
fn secret_advice(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::NotFound => {
            "copy the file from another node, or run `kvs gossip-key new --file FILE` if this is \
             a new cluster"
        }
        std::io::ErrorKind::PermissionDenied => {
            "make the file and its directory accessible to the user running kvs (`ls -l`, \
             `chown`); do not create a new file, which would start a separate cluster"
        }
        std::io::ErrorKind::InvalidData => "or copy the file from another node again",
        _ => "set it to the path of the cluster's secret file",
    }
}
