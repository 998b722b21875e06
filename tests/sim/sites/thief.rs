//! A stolen site that speaks the real protocol, and lies.
//!
//! It is told every record's key and metadata, which is more than a real thief could guess. The
//! auditor sees what it achieves, and the thief itself checks what the hubs tell it.

use std::sync::Arc;

use bytes::Bytes;
use kvs_cluster::peer::{HubDialer, Stream, StreamKind};
use kvs_core::model::site::{ALL_KEYS, below, only};
use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, SiteKey, SiteNumber, Timestamp, Version,
};
use kvs_core::proto::context::Run;
use kvs_core::proto::release::PROTOCOLS;
use kvs_core::proto::site::{
    Hello, HubMessage, HubResponse, Inventory, Join, Offer, Progress, Release, SiteRequest,
};
use kvs_core::proto::wire;
use kvs_runtime::blocking;
use kvs_runtime::clock::Source as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::SECOND;
use super::fleet::{Fleet, scope};
use crate::clock::SimClock;
use crate::disk::Disk;
use crate::network::SimSiteDialer;
use crate::plan::{DAY, pick};

/// The only prefixes that it may read and write.
const READ: &str = "config";
const WRITE: &str = "loot";

struct Thief {
    join: Join,
    dialer: SimSiteDialer,
    clock: Arc<SimClock>,
    disks: Vec<Arc<Disk>>,
    rng: StdRng,
    /// The counter of its last dot.
    counter: u64,
}

/// Adds a site, and gives its join string to a thief until the faults end.
pub async fn let_loose(fleet: &mut Fleet, slot: usize) {
    let join = fleet.register("stolen".to_owned(), scope(&[READ], &[WRITE])).await;
    fleet.audit.thief = Some(join.id);
    let (network, ended) = (fleet.network().clone(), fleet.no_more.clone());
    let mut thief = Thief {
        dialer: SimSiteDialer { network, slot, key: SiteKey(join.secret), ended: ended.clone() },
        join,
        clock: fleet.nodes[slot].clock.clone(),
        disks: fleet.nodes.iter().map(|node| node.disk.clone()).collect(),
        rng: StdRng::from_rng(&mut fleet.rng),
        counter: 0,
    };
    tokio::spawn(ended.run_until_cancelled_owned(async move {
        loop {
            let _ = timeout(5 * SECOND, thief.visit()).await;
            sleep(SECOND).await;
        }
    }));
}

async fn receive<T: DeserializeOwned>(stream: &mut Stream) -> Option<T> {
    Some(wire::decode(&stream.receive().await.ok()??).expect("a hub's messages are valid"))
}

impl Thief {
    /// Sends requests to a hub until that ends the connection.
    async fn visit(&mut self) -> Option<()> {
        let hub = [pick(&mut self.rng, &self.join.hubs).clone()];
        let link = self.dialer.dial(&hub, &[]).await.ok()?;
        let mut first = link.open(StreamKind::System).await.ok()?;
        let release = Release { protocols: PROTOCOLS, software: "sim".to_owned() };
        first.send(&wire::encode(&release)).await.ok()?;
        let terms_changed_at = Timestamp::ZERO.next();
        let hello = Hello { now: self.clock.now(), terms_changed_at, ..Hello::default() };
        first.send(&wire::encode(&hello)).await.ok()?;
        let HubMessage::Welcome(_) = receive(&mut first).await? else { return None };
        let mut stream = link.open(StreamKind::Session).await.ok()?;
        loop {
            sleep(SECOND / 5).await;
            let disk = pick(&mut self.rng, &self.disks);
            let Some((key, real)) =
                blocking::allow(|| disk.records()).into_iter().choose(&mut self.rng)
            else {
                continue;
            };
            stream.send(&wire::encode(&self.forge(key, real))).await.ok()?;
            let told = match receive(&mut stream).await? {
                HubResponse::Compared(compared) => compared.differences,
                HubResponse::Fetched(Some(difference)) => vec![*difference],
                _ => Vec::new(),
            };
            for key in told.into_iter().map(|it| it.key) {
                let is_in_scope = matches!(key.as_str().split('/').next(), Some(READ | WRITE));
                assert!(is_in_scope, "VIOLATION: the thief was told of {key}");
            }
        }
    }

    /// Makes up a request that is aimed at a real record.
    fn forge(&mut self, key: Key, real: Header) -> SiteRequest {
        match self.rng.random_range(0..10) {
            0 => SiteRequest::Fetch(key, None, Progress::default()),
            1 => {
                let ranges = [
                    ALL_KEYS,
                    only(key.as_bytes()),
                    below(READ),
                    below(READ).start..below(WRITE).end,
                ];
                let range = pick(&mut self.rng, &ranges).clone();
                SiteRequest::Compare(vec![(range, Inventory::Records(Vec::new()))])
            }
            2 | 3 => {
                let own = Dot::new(SiteNumber::within(self.join.id).actor(self.rng.random()), 1);
                let last = Dot::new(real.dot.actor, real.dot.counter.get() + 5);
                let runs = [Run(real.dot, last), Run(real.dot, own), Run(own, last), Run(own, own)];
                SiteRequest::Claim(runs.into())
            }
            _ => SiteRequest::Push(vec![self.forge_record(key, real)]),
        }
    }

    /// Makes a record of its own, and usually falsifies one part of it.
    fn forge_record(&mut self, key: Key, real: Header) -> Offer {
        self.counter += 1;
        let dot = Dot::new(SiteNumber::within(self.join.id).actor(0), self.counter);
        let (timestamp, body) = (self.clock.now(), Bytes::from_static(b"forged"));
        let uuid = uuid::Builder::from_random_bytes(self.rng.random()).into_uuid();
        let header = Header {
            version: Version { timestamp, uuid, ..real.version },
            dot,
            origin: self.join.id,
            parent: Some(real.version.uuid),
            ancestry: Ancestry::after(Some(&real), dot),
            expires_at: None,
            content: Content::value(ContentType::text(), &body),
        };
        let mut offer = Offer { key: Key::parse(WRITE).expect("a key"), header, body: Some(body) };
        match self.rng.random_range(0..6) {
            0 | 1 => offer.key = key,
            2 => offer.header.dot = real.dot.next(),
            3 => offer.header.origin = real.origin,
            4 => offer.header.version.timestamp = timestamp.plus(1_000 * DAY),
            _ => {}
        }
        offer
    }
}
