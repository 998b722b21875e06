//! A thief who sends requests to a hub by hand.

use std::sync::Arc;

use kvs_cluster::peer::{HubDialer as _, HubPeer, Link, SiteDialer, Stream, StreamKind};
use kvs_core::model::{Key, Timestamp};
use kvs_core::proto::release::PROTOCOLS;
use kvs_core::proto::site::{Hello, HubMessage, Join, Progress, Release, SiteRequest};
use kvs_core::proto::wire;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
use serde_json::{Value, json};

use super::Answer;

/// A site that claims to have had terms is not asked about its data directory.
pub fn hello_of_a_known_site(now: Timestamp) -> Hello {
    Hello { now, terms_changed_at: Timestamp::ZERO.next(), ..Hello::default() }
}

pub struct Thief {
    link: Arc<dyn Link<HubPeer>>,
    _control: Stream,
    _dialer: SiteDialer,
}

impl Thief {
    pub async fn connect(join: &str) -> Self {
        let (join, clock) = (Join::parse(join).expect("a join string"), Clock::system());
        let dialer =
            SiteDialer::new(join.secret, false, clock.clone(), Metrics::new()).expect("a key");
        let link = dialer.dial(&join.hubs, &join.authorities).await.expect("a hub");
        let mut control = link.open(StreamKind::System).await.expect("a stream");
        let release = Release { protocols: PROTOCOLS, software: "1".to_owned() };
        let hello = Hello { is_metered: true, ..hello_of_a_known_site(clock.now()) };
        for frame in [wire::encode(&release), wire::encode(&hello)] {
            control.send(&frame).await.expect("it is sent");
        }
        let welcome = control.receive().await.expect("an answer").expect("a frame");
        assert!(matches!(wire::decode(&welcome), Ok(HubMessage::Welcome(_))));
        Self { link, _control: control, _dialer: dialer }
    }

    /// Asks for the value of `key`, and returns the stream on which it arrives.
    pub async fn fetch(&self, key: &str) -> Stream {
        let fetch = SiteRequest::Fetch(Key::parse(key).expect("a key"), None, Progress::default());
        let mut stream = self.link.open(StreamKind::Session).await.expect("a stream");
        stream.send(&wire::encode(&fetch)).await.expect("it is sent");
        stream
    }

    /// Forwards a request such as `GET /kv/a`, and claims every right for it.
    pub async fn ask(&self, request: &str, body: &str) -> Answer {
        self.ask_with(request, &[], body).await
    }

    pub async fn ask_with(&self, request: &str, headers: &[(&str, &str)], body: &str) -> Answer {
        let (method, target) = request.split_once(' ').expect("a method");
        let rights = json!({"anything": true, "read": true, "write": true, "cas_enabled": true});
        let head = json!({
            "method": method, "target": target, "headers": headers, "rights": rights,
            "body_bytes": body.len(),
        });
        let mut stream = self.link.open(StreamKind::Forward).await.expect("a stream");
        stream.send(head.to_string().as_bytes()).await.expect("it is sent");
        if !body.is_empty() {
            // The hub may have refused the head already.
            let _ = stream.send(body.as_bytes()).await;
        }
        let mut next = async || stream.receive().await.expect("an answer").expect("a frame");
        // Empty frames are heartbeats before the head, and end the body after it.
        let mut frame = next().await;
        while frame.is_empty() {
            frame = next().await;
        }
        let head: Value = serde_json::from_slice(&frame).expect("JSON");
        let mut body = Vec::new();
        while !frame.is_empty() {
            frame = next().await;
            body.extend_from_slice(&frame);
        }
        let headers: Vec<(String, String)> =
            serde_json::from_value(head["headers"].clone()).expect("pairs");
        let headers = headers.iter().map(|(name, it)| (name.parse().unwrap(), it.parse().unwrap()));
        let status = serde_json::from_value(head["status"].clone()).expect("a status");
        Answer { status, headers: headers.collect(), body: body.into() }
    }
}
