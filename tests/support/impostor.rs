//! A fake member with valid credentials and real gossip, whose session responses are scripted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvs_cluster::gossip::{Gossip, GossipSocket};
use kvs_cluster::peer::{BoundSocket, Endpoint, Link, Stream, StreamKind};
use kvs_core::model::member::StoreSummary;
use kvs_core::model::{Member, MemberState, NodeId};
use kvs_core::proto::seal::Keyring;
use kvs_core::proto::wire::{self, Push, Request, Response};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::cluster::Testbed;
use super::node::Node;
use super::peer::secret;

/// The running member. Dropping it stops its tasks.
pub struct Impostor {
    pub id: String,
    _tasks: JoinSet<()>,
}

impl Impostor {
    /// Joins the cluster through `seed`. `answer` returns the response frame for each request, or
    /// `None` to stay silent.
    pub async fn join(
        testbed: &Testbed,
        name: &str,
        seed: &Node,
        answer: impl Fn(Request) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        let place = testbed.place(name, &[seed]);
        place.write_config();
        let config = Config::load(Some(&place.config_file()), &BTreeMap::new(), &[]);
        let config = config.expect("a configuration");
        let (clock, metrics, secret) = (Clock::system(), Metrics::new(), secret(testbed));
        let socket = GossipSocket::bind(([127, 0, 0, 1], 0).into()).expect("a socket");
        let bound = BoundSocket::new(&config.peer, name, &clock).expect("a certificate");
        let me = Member {
            id: NodeId::from_bytes(*clock.uuid().as_bytes()),
            name: name.to_owned(),
            joined_at: clock.now(),
            started_at: kvs_core::model::Timestamp::ZERO,
            gossip: socket.local_addr(),
            peer: bound.local_addr(),
            http: socket.local_addr(),
            software: "test".to_owned(),
        };
        let (accepted, mut incoming) = mpsc::channel(16);
        let alone = watch::channel(BTreeMap::new()).1;
        let (m, key) = (metrics.clone(), secret.peer_key());
        let endpoint = Endpoint::new(bound, me.clone(), key, clock.clone(), m, accepted, alone);
        let endpoint = endpoint.expect("an endpoint");
        let gossip = Gossip {
            socket: Box::new(socket),
            me: me.clone(),
            keys: watch::channel(Arc::new(Keyring::first(&secret))).1,
            settings: config.gossip.clone(),
            connected: watch::Sender::default().subscribe(),
            // It never dials.
            found: mpsc::channel(1).0,
            retired: mpsc::channel(1).1,
            known: watch::Sender::default(),
            since: watch::Sender::default(),
            clock,
            metrics,
            members: watch::channel(vec![(me.clone(), MemberState::Alive)]).0,
            syncing: watch::channel(false).1,
            syncing_members: watch::channel(BTreeSet::new()).0,
            seeds: watch::channel(Vec::new()).0,
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(gossip.run(CancellationToken::new()));
        tasks.spawn(async move { endpoint.run(CancellationToken::new()).await });
        let answer = Arc::new(answer);
        tasks.spawn(async move {
            let mut links = JoinSet::new();
            while let Some(link) = incoming.recv().await {
                links.spawn(serve_link(link, answer.clone()));
            }
        });
        Self { id: me.id.to_string(), _tasks: tasks }
    }
}

async fn serve_link(
    link: Arc<dyn Link>,
    answer: Arc<impl Fn(Request) -> Option<Vec<u8>> + Send + Sync + 'static>,
) {
    // A node starts no session before it has this greeting.
    let Ok(mut pushes) = link.open(StreamKind::Push).await else { return };
    // If the connection is lost, the loop below ends at once.
    let _ = pushes.send(&wire::encode(&Push::Summary(StoreSummary::default()))).await;
    let mut streams = JoinSet::new();
    while let Ok((kind, stream)) = link.accept().await {
        streams.spawn(serve(kind, stream, answer.clone()));
    }
}

async fn serve(
    kind: StreamKind,
    mut stream: Stream,
    answer: Arc<impl Fn(Request) -> Option<Vec<u8>>>,
) {
    while let Ok(Some(frame)) = stream.receive().await {
        if kind != StreamKind::Session {
            continue;
        }
        let answer = match wire::decode(&frame).expect("a node sends what a session has") {
            Request::Open(now) => Some(wire::encode(&Response::Opened(now))),
            // Claim to have seen all of the node's writes, so that a lie could make it delete data.
            Request::Sums(high_water, sums) => {
                Some(wire::encode(&Response::Sums(high_water, sums)))
            }
            Request::Runs(_) => panic!("runs follow equal sums"),
            request => answer(request),
        };
        if let Some(answer) = answer
            && stream.send(&answer).await.is_err()
        {
            return;
        }
    }
}
