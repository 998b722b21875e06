//! A fake member with valid credentials and real gossip, whose session responses are scripted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvs::clock::Clock;
use kvs::config::Config;
use kvs::gossip::Gossip;
use kvs::gossip::seal::Keyring;
use kvs::model::{Member, MemberState, NodeId};
use kvs::peer::{Bound, Endpoint, Incoming, StreamKind};
use kvs::proto::wire::{self, Request, Response};
use kvs::telemetry::Metrics;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::cluster::Site;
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
        site: &Site,
        name: &str,
        seed: &Node,
        answer: impl Fn(Request) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        let place = site.place(name, &[seed]);
        place.write_config();
        let config = Config::load(Some(&place.config_file()), &BTreeMap::new(), &[]);
        let config = config.expect("a configuration");
        let (clock, metrics, secret) = (Clock::system(), Metrics::new(), secret(site));
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        let bound = Bound::new(&config.peer, name, &clock).expect("a certificate");
        let me = Member {
            id: NodeId::from_bytes(*clock.uuid().as_bytes()),
            name: name.to_owned(),
            joined_at: clock.now(),
            started_at: kvs::model::Timestamp::ZERO,
            gossip: socket.local_addr().expect("an address"),
            peer: bound.local_addr(),
            http: socket.local_addr().expect("an address"),
            software: "test".to_owned(),
        };
        let (streams, mut incoming) = mpsc::channel(16);
        let alone = watch::channel(Vec::new()).1;
        let (m, key) = (metrics.clone(), secret.peer_key());
        let endpoint = Endpoint::new(bound, me.clone(), key, clock.clone(), m, streams, alone);
        let endpoint = endpoint.expect("an endpoint");
        let gossip = Gossip {
            socket: Box::new(socket),
            me: me.clone(),
            keys: watch::channel(Arc::new(Keyring::first(&secret))).1,
            settings: config.gossip.clone(),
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
            let mut streams = JoinSet::new();
            while let Some(stream) = incoming.recv().await {
                streams.spawn(serve(stream, answer.clone()));
            }
        });
        Self { id: me.id.to_string(), _tasks: tasks }
    }
}

async fn serve(incoming: Incoming, answer: Arc<impl Fn(Request) -> Option<Vec<u8>>>) {
    let Incoming { kind, mut stream, .. } = incoming;
    while let Ok(Some(frame)) = stream.receive().await {
        if kind != StreamKind::Session {
            continue;
        }
        let answer = match wire::decode(&frame).expect("a node sends what a session has") {
            Request::Open(now) => Some(wire::encode(&Response::Opened(now))),
            // Claim to have seen all of the node's writes, so that a lie could make it delete data.
            Request::Sums(high, sums) => Some(wire::encode(&Response::Sums(high, sums))),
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
