//! Reads the recorded messages of all releases. This test is here because only the RPC messages are
//! private.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::messages::{Rpc, RpcFrame, RpcMessage, RpcReply};
use kvs_core::proto::quorum::{VoterReplies, VoterRequests};
use kvs_core::proto::system::SystemSet;
use kvs_core::proto::{site, wire};

/// The JSON has the names that the bytes lack, so it reveals swapped variants and fields.
fn check<T: DeserializeOwned + Serialize>(bytes: &[u8], json: &str) {
    let message: T = wire::decode(bytes).expect(json);
    assert_eq!(serde_json::to_string(&message).unwrap_or_default(), json);
    assert_eq!(wire::encode(&message), bytes, "{json}");
}

#[test]
fn the_messages_of_every_release_keep_their_meaning() {
    let releases = fs::read_dir("../../tests/fixtures").unwrap().map(|entry| entry.unwrap().path());
    let files = releases.filter(|path| path.is_dir()).map(|path| path.join("messages.tsv"));
    let recorded: String = files.map(|file| fs::read_to_string(file).unwrap()).collect();
    assert!(recorded.lines().count() > 50);
    for line in recorded.lines() {
        let [kind, bytes, json] = line.split('\t').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let check = match kind {
            "Request" => check::<wire::Request>,
            "Response" => check::<wire::Response>,
            "Push" => check::<wire::Push>,
            "PushAnswer" => check::<wire::PushAnswer>,
            "OfferMessage" => check::<wire::OfferMessage>,
            "SystemSet" => check::<SystemSet>,
            "VoterRequests" => check::<VoterRequests>,
            "VoterReplies" => check::<VoterReplies>,
            "RpcFrame" => check::<RpcFrame>,
            "RpcMessage" => check::<RpcMessage>,
            "Release" => check::<site::Release>,
            "Hello" => check::<site::Hello>,
            "HubMessage" => check::<site::HubMessage>,
            "SiteMessage" => check::<site::SiteMessage>,
            "SiteRequest" => check::<site::SiteRequest>,
            "HubResponse" => check::<site::HubResponse>,
            _ => panic!("{line}"),
        };
        check(&STANDARD.decode(bytes).unwrap(), json);
    }
}

#[test]
fn the_schema_of_forwarded_requests_is_pinned() {
    kvs_schema::Schema::default()
        .bincode::<Rpc>()
        .bincode::<RpcFrame>()
        .bincode::<RpcMessage>()
        .bincode::<RpcReply>()
        .check("rpc");
}
