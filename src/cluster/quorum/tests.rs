//! Pins the RPC messages, which are private to this module.

use super::messages::{Rpc, RpcFrame, RpcMessage, RpcReply};

#[test]
fn the_schema_of_forwarded_requests_is_pinned() {
    kvs_schema::Schema::default()
        .bincode::<Rpc>()
        .bincode::<RpcFrame>()
        .bincode::<RpcMessage>()
        .bincode::<RpcReply>()
        .check("rpc");
}
