//! Certificate expiry and reloading.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use kvs_core::model::Timestamp;
use kvs_runtime::certificate;
use kvs_runtime::clock::{Clock, Source};
use reqwest::Method;

use crate::support::client::text;
use crate::support::cluster::have_read;
use crate::support::command::kvs;
use crate::support::{Client, Node, SOON, Testbed, cluster::converged};

const DAY: Duration = Duration::from_secs(86_400);

/// A clock that runs behind by the given duration.
struct Ago(Duration);

impl Source for Ago {
    fn now(&self) -> Timestamp {
        let now = Clock::system().now();
        Timestamp::saturating(now.micros() - u64::try_from(self.0.as_micros()).expect("years"))
    }

    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill_with(|| Clock::system().random::<1>()[0]);
    }
}

/// Reissues the CA and the two-year certificate of `n1`, backdated by `ago`.
fn made_ago(testbed: &Testbed, ago: Duration) {
    let clock = Clock::from_source(Arc::new(Ago(ago)));
    let (ca, ca_key) = certificate::make_ca(&clock).expect("an authority");
    let made = certificate::make_node(&clock, &ca, &ca_key, "n1", &[]).expect("a certificate");
    let write = |name: &str, text: &str| fs::write(testbed.file(name), text).expect("written");
    write("ca.pem", &ca);
    write("ca-key.pem", &ca_key);
    write("n1.pem", &made.0);
    write("n1-key.pem", &made.1);
}

fn status(node: &Node) -> String {
    kvs(["--url", node.url(), "status"]).expect(0).text()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_certificate_expired_serves_its_data_and_takes_a_new_certificate() {
    let testbed = Testbed::clustered();
    made_ago(&testbed, DAY);
    let node = testbed.node("n1", &[]).await;
    node.client.put("/kv/a", "x").await.expect(201);
    made_ago(&testbed, DAY * 800);
    let node = node.kill_and_restart().await;
    assert_eq!(node.client.get("/kv/a").await.expect(200).text(), "x");
    node.client.put("/kv/a", "y").await.expect(200);
    node.logs(&["WARN", "n1.pem", "expired at", "kvs cert node n1"]).await;
    let own = node.client.cluster().await["node"].clone();
    assert_eq!(own["certificates"][0]["door"], "peer");
    let expired = text(&own["certificates"][0]["expires_at"]);
    let shown = status(&node);
    assert!(shown.contains(&format!("certificate      peer: expired at {expired}")), "{shown}");
    let metrics = node.client.get("/metrics").await.text();
    let line = "kvs_certificate_expires_seconds{door=\"peer\"} -";
    assert!(metrics.contains(line), "{metrics}");
    // Renewal needs no restart.
    fs::remove_file(testbed.file("n1.pem")).expect("it goes");
    let dir = testbed.file("");
    kvs(["cert", "node", "n1", "--dir", &dir, "--force"]).expect(0);
    node.signal("HUP");
    node.logs(&["INFO", "reloaded certificates"]).await;
    assert_ne!(
        text(&node.client.cluster().await["node"]["certificates"][0]["expires_at"]),
        expired
    );
    assert!(!status(&node).contains("certificate"), "{}", status(&node));
    let second = testbed.node("n2", &[&node]).await;
    converged(&[&node, &second], SOON).await;
}

#[tokio::test]
async fn a_member_warns_of_its_ca_a_year_ahead_and_that_it_requires_no_tokens() {
    let testbed = Testbed::clustered();
    made_ago(&testbed, DAY * 3300);
    let dir = testbed.file("");
    kvs(["cert", "node", "n1", "--dir", &dir, "--force"]).expect(0);
    let node = testbed.node("n1", &[]).await;
    node.logs(&["WARN", "the CA expires at", "rotate-certs"]).await;
    node.logs(&["WARN", "requires no tokens", "auth.keys_dir"]).await;
    let shown = status(&node);
    assert!(shown.contains("rotate-certs") && shown.contains("requires no tokens"), "{shown}");
    let left = node.client.metric("kvs_ca_expires_seconds", &[("door", "peer")]).await;
    assert!((351..=352).contains(&(left / DAY.as_secs())), "{left}");
}

#[tokio::test]
#[ignore = "slow"]
async fn new_certificates_leave_connections_open_and_bad_ones_change_nothing() {
    let cluster = Testbed::clustered().cluster(2).await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    // Either node may dial.
    let dialed = || cluster.metric("kvs_peer_dials_total", &[("outcome", "connected")]);
    cluster.synced().await;
    let before = dialed().await;
    let good = fs::read(testbed.file("n1.pem")).expect("it is there");
    fs::write(testbed.file("n1.pem"), "no certificate").expect("written");
    node.signal("HUP");
    node.logs(&["WARN", "certificate reload failed", "n1.pem"]).await;
    let told = node.client.cluster().await["node"]["certificates"][0].clone();
    assert!(text(&told["error"]).contains("n1.pem"), "{told}");
    assert!(status(node).contains("peer: the new files are not in use"), "{}", status(node));
    fs::write(testbed.file("n1.pem"), good).expect("written");
    let dir = testbed.file("");
    kvs(["cert", "node", "n1", "--dir", &dir, "--force"]).expect(0);
    node.signal("HUP");
    node.logs(&["INFO", "reloaded certificates"]).await;
    node.client.put("/kv/a", "x").await.expect(201);
    cluster.converged().await;
    assert_eq!(dialed().await, before, "no new connection was made");
    // A restarted peer sees the new certificate.
    let mut cluster = cluster;
    cluster.replace(1, Node::kill_and_restart).await;
    cluster.nodes[0].client.put("/kv/b", "x").await.expect(201);
    cluster.nodes[1].reads("/kv/b", "x").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_authority_takes_over_while_a_client_writes() {
    let cluster = Testbed::clustered().secure().cluster(3).await;
    let (testbed, nodes) = (&cluster.testbed, &cluster.nodes);
    let read = |name: &str| fs::read_to_string(testbed.file(name)).expect("it is there");
    kvs(["cert", "ca", "--dir", &testbed.file("new")]).expect(0);
    let (old, new) = (read("ca.pem"), read("new/ca.pem"));
    let both = format!("{old}{new}");
    let (done, written) = (AtomicBool::new(false), AtomicU32::new(0));
    let writing = async {
        while !done.load(SeqCst) {
            let number = written.fetch_add(1, SeqCst);
            for node in nodes {
                // A new client forces a new handshake.
                let client = Client::secure(node.http, &both);
                let answer = client.put(&format!("/kv/a/{number}"), "x").await;
                assert!(matches!(answer.status, 200 | 201), "{answer:?}");
            }
        }
    };
    let rotating = async {
        fs::write(testbed.file("ca.pem"), &both).expect("written");
        have_read(nodes, 1).await;
        for name in ["n1", "n2", "n3"] {
            testbed.recertify(name, "new");
            for file in [format!("{name}-key.pem"), format!("{name}.pem")] {
                fs::write(testbed.file(&file), read(&format!("new/{file}"))).expect("written");
            }
        }
        // Both the HTTP and peer listeners reload.
        have_read(nodes, 3).await;
        fs::write(testbed.file("ca.pem"), &new).expect("written");
        have_read(nodes, 4).await;
        done.store(true, SeqCst);
    };
    tokio::join!(writing, rotating);
    assert!(written.load(SeqCst) > 3);
    for node in nodes {
        Client::secure(node.http, &new).get("/kv/a/0").await.expect(200);
        let before = Client::secure(node.http, &old);
        let refused = before.try_send(Method::GET, "/kv/a/0", &[], "").await;
        assert!(refused.is_err(), "its certificate is of the new authority");
    }
    // Force new peer connections too.
    let mut cluster = cluster;
    cluster.replace(2, Node::kill_and_restart).await;
    cluster.converged().await;
}
