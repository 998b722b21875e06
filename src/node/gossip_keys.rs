//! The gossip keys of a running node: it takes a new one from its secret file, and follows the
//! other members in its use.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{NodeError, process};
use crate::clock::Clock;
use crate::config::Config;
use crate::gossip::seal::Keyring;
use crate::http::State;
use crate::model::{Member, MemberState, NodeId};
use crate::proto::secret::Secret;
use crate::proto::system::{GossipKey, GossipKeys, KeysInUse};
use crate::store::{Store, WriteError};
use crate::telemetry::Metrics;

/// How often to look at the secret file.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Keeps the gossip keys of a node.
pub(super) struct KeyKeeper {
    config: Arc<Config>,
    store: Store,
    clock: Clock,
    metrics: Arc<Metrics>,
    me: NodeId,
    cluster_id: Uuid,
    members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// The key of the secret file, as it was last read.
    file: GossipKey,
    in_use: KeysInUse,
    shown: watch::Sender<Arc<Keyring>>,
    /// Why the file or the store is of no use now; empty while they are.
    problem: String,
    /// What the log said last, and `/cluster` shows: empty while all members use one key.
    said: watch::Sender<String>,
}

impl KeyKeeper {
    /// Shows gossip the keys with which it starts.
    pub(super) fn new(state: &State, secret: &Secret) -> Self {
        let State { config, store, clock, metrics, members, .. } = state;
        let (file, cluster_id) = (secret.gossip_key(), secret.cluster_id());
        let in_use = KeysInUse::only(file);
        let mut keeper = Self {
            config: config.clone(),
            store: store.clone(),
            clock: clock.clone(),
            metrics: metrics.clone(),
            me: store.identity().node,
            cluster_id,
            members: members.clone(),
            file,
            in_use,
            shown: watch::channel(Arc::new(Keyring::first(secret))).0,
            problem: String::new(),
            said: watch::Sender::default(),
        };
        keeper.turn();
        keeper
    }

    pub(super) fn shown(&self) -> watch::Receiver<Arc<Keyring>> {
        self.shown.subscribe()
    }

    /// How the keys stand, in words; empty while there is nothing to say.
    pub(super) fn news(&self) -> watch::Receiver<String> {
        self.said.subscribe()
    }

    /// Follows the file and the members until `stop`.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut system = self.store.watch_system();
        loop {
            let keys = self.turn();
            if let Err(error) = self.keep(keys).await {
                self.problem = format!("cannot store the gossip keys, and tries again: {error}");
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                // errors mean that the node stops
                Ok(()) = system.changed() => {}
                Ok(()) = self.members.changed() => {}
                () = tokio::time::sleep(LOOK_EVERY) => self.read_file(),
            }
        }
    }

    /// Takes the next step that is due, and gives the keys as they are then.
    fn turn(&mut self) -> GossipKeys {
        let mut keys = self.store.system().gossip_keys.clone();
        keys.take(self.file, self.clock.now());
        let all = self.members_now();
        if let Some(in_use) = keys.in_use(&all).filter(|in_use| *in_use != self.in_use) {
            self.shown.send_replace(Arc::new(Keyring::new(&in_use, self.cluster_id)));
            self.in_use = in_use;
        }
        // a new node may hear of a rotation before it lists anybody, and must not finish it alone
        if all.len() > 1 || self.store.is_filled() {
            // only now: whoever confirms a key opens datagrams under it
            keys.confirm(self.me, &self.in_use, &all);
        }
        self.metrics.gossip_keys.set(i64::from(keys.is_changing()) + 1);
        self.tell(&keys, &all);
        keys
    }

    async fn keep(&self, keys: GossipKeys) -> Result<(), WriteError> {
        if keys == self.store.system().gossip_keys {
            return Ok(());
        }
        self.store.change_system(move |set, _| set.gossip_keys.unite(&keys)).await
    }

    /// The members that a rotation waits for: all in the list, up or away, except those that a
    /// running node of the same name has replaced.
    fn members_now(&self) -> BTreeSet<NodeId> {
        let members = self.members.borrow();
        let up = members.iter().filter(|(_, state)| state.is_up());
        let taken: BTreeSet<_> = up.map(|(member, _)| &member.name).collect();
        let awaited = members.iter().filter(|(m, state)| state.is_up() || !taken.contains(&m.name));
        awaited.map(|(member, _)| member.id).chain([self.me]).collect()
    }

    fn read_file(&mut self) {
        self.problem = match secret_in_file(&self.config) {
            Ok(secret) if secret.cluster_id() == self.cluster_id => {
                self.file = secret.gossip_key();
                String::new()
            }
            Ok(_) => "gossip.key_file has become that of another cluster, and the keys of before \
                      stay in use; put the file of this cluster back"
                .to_owned(),
            Err(error) => format!("{error}; the gossip keys of before stay in use"),
        };
    }

    /// Logs how the keys stand, when that has changed.
    fn tell(&self, keys: &GossipKeys, all: &BTreeSet<NodeId>) {
        let text = if !self.problem.is_empty() {
            self.problem.clone()
        } else if keys.is_changing() {
            let names = self.names(&keys.waits_for(all));
            format!("rotating the gossip key; waiting for {names}")
        } else if keys.is_retired(self.file) {
            "gossip.key_file holds a key that was replaced; copy the new file here, or this node \
             finds no other once its data directory is empty"
                .to_owned()
        } else {
            String::new()
        };
        if text == *self.said.borrow() {
            return;
        }
        match text.as_str() {
            "" => tracing::info!("all members use one gossip key"),
            text if keys.is_changing() && self.problem.is_empty() => tracing::info!("{text}"),
            text => tracing::warn!("{text}"),
        }
        self.said.send_replace(text);
    }

    fn names(&self, ids: &BTreeSet<NodeId>) -> String {
        let members = self.members.borrow();
        let name = |id: &NodeId| {
            let found = members.iter().find(|(member, _)| member.id == *id);
            found.map_or_else(|| id.to_string(), |(member, _)| member.name.clone())
        };
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    }
}

/// Reads the cluster's secret from the file that `config` names.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_secret(config: &Config) -> Result<Secret, NodeError> {
    let secret = secret_in_file(config)?;
    process::warn_if_open(key_file(config), "the secret of the cluster");
    Ok(secret)
}

/// As [`read_secret`], without a warning when others may read the file.
fn secret_in_file(config: &Config) -> Result<Secret, NodeError> {
    let path = key_file(config);
    let failed = |why| NodeError::Start(format!("gossip.key_file {}: {why}", path.display()));
    let text = std::fs::read_to_string(path)
        .map_err(|error| failed(format!("cannot read it: {error}; {}", secret_advice(&error))))?;
    Secret::parse(&text).map_err(failed)
}

fn key_file(config: &Config) -> &Path {
    config.gossip.key_file.as_deref().unwrap_or(Path::new(""))
}

/// What to do about a secret file that cannot be read. Only where there is none may it be right to
/// make one: a new secret makes another cluster.
fn secret_advice(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::NotFound => {
            "copy the file of another node of the cluster here; only for a new cluster make one, \
             with `kvs gossip-key new --file FILE`"
        }
        std::io::ErrorKind::PermissionDenied => {
            "it may be there: let the user that runs this node read it and enter its directory \
             (`ls -l`, `chown`); a new file would make another cluster"
        }
        _ => "name the cluster's secret file",
    }
}
