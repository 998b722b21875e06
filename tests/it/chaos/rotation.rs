//! Key and certificate rotation under load.

use std::fs;

use super::clients::Crowd;
use super::rig::Rig;
use crate::support::cluster::have_read;
use crate::support::command::kvs;
use crate::support::{SOON, Testbed, ensure, eventually};

#[derive(Clone, Copy, Debug)]
pub enum Rotation {
    /// The CA and all certificates.
    Authority,
    GossipKey,
    /// The token signing key and all tokens.
    SigningKey,
}

pub const ALL: [Rotation; 3] = [Rotation::Authority, Rotation::GossipKey, Rotation::SigningKey];

/// Enables HTTPS and authentication on a testbed, and returns a token for it.
pub fn guarded(testbed: Testbed) -> (Testbed, String) {
    let keys = testbed.file("keys");
    let testbed = testbed.secure().set("auth.keys_dir", keys);
    let token = sign(&testbed, "first");
    (testbed, token)
}

/// Creates a key pair and returns a token signed with it.
fn sign(testbed: &Testbed, key: &str) -> String {
    let file = testbed.file(&format!("keys/{key}"));
    kvs(["token", "key", "--file", &file]).expect(0);
    let made = kvs(["token", "new", "--key", &file, "--scope", "admin", "--expires", "1h"]);
    made.expect(0).text().trim().to_owned()
}

impl Rotation {
    pub async fn happen(self, rig: &mut Rig, crowd: &Crowd) {
        match self {
            Self::Authority => replace_authority(rig, crowd).await,
            Self::GossipKey => {
                kvs(["gossip-key", "rotate", "--file", &rig.testbed.file("secret")]).expect(0);
                for node in &rig.nodes {
                    node.logs(&["INFO", "all members use the same gossip key"]).await;
                }
            }
            Self::SigningKey => replace_signing_key(rig, crowd).await,
        }
        for node in &rig.nodes {
            for other in &rig.nodes {
                node.shows(&other.id, "alive").await;
            }
        }
    }
}

async fn replace_authority(rig: &mut Rig, crowd: &Crowd) {
    let file = |name: &str| rig.testbed.file(name);
    let read = |name: &str| fs::read_to_string(file(name)).expect("it is there");
    kvs(["cert", "ca", "--dir", &file("new")]).expect(0);
    let new = read("new/ca.pem");
    fs::write(file("ca.pem"), read("ca.pem") + &new).expect("written");
    have_read(&rig.nodes, 1).await;
    for (at, node) in rig.nodes.iter().enumerate() {
        let name = &node.place.name;
        rig.testbed.certify_at(name, "new", &rig.home(at).to_string());
        for made in [format!("{name}-key.pem"), format!("{name}.pem")] {
            fs::write(file(&made), read(&format!("new/{made}"))).expect("written");
        }
    }
    rig.renew_clients(None);
    // Both the HTTP and peer listeners reload.
    have_read(&rig.nodes, 3).await;
    fs::write(rig.testbed.file("ca.pem"), new).expect("written");
    have_read(&rig.nodes, 4).await;
    rig.renew_clients(None);
    crowd.goes_on(100).await;
}

async fn replace_signing_key(rig: &mut Rig, crowd: &Crowd) {
    let before = rig.nodes[0].client.clone();
    let token = sign(&rig.testbed, "second");
    for node in &rig.nodes {
        let client = node.client.clone().with_token(&token);
        eventually(SOON, "the new token opens each node", async || {
            let answer = client.get("/kv/none").await;
            ensure(answer.status == 404, || answer.text())
        })
        .await;
    }
    rig.renew_clients(Some(&token));
    // Let requests that use the old token finish.
    crowd.goes_on(100).await;
    fs::remove_file(rig.testbed.file("keys/first.pub.pem")).expect("it is there");
    eventually(SOON, "the token of before opens nothing", async || {
        let answer = before.get("/kv/none").await;
        ensure(answer.status == 401, || answer.text())
    })
    .await;
}
