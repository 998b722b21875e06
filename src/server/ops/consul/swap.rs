//! Reading a key, and writing it on the condition that it has not changed since.

use std::sync::Arc;

use serde::Serialize;

use super::RESERVED;
use crate::ops::{Caller, Error, Ops, WriteOptions};
use kvs_client::api::code::Code;
use kvs_core::model::{Condition, ContentType, Key};
use kvs_store::{Change, Entry, Lifetime, Write};

/// How one attempt to read and swap has ended.
pub(super) enum SwapOutcome<T> {
    Done(T),
    /// A key has changed since it was read.
    Again,
}

/// Repeats `attempt` until it is done, or fails with `overloaded`.
pub(super) async fn until_swapped<T, F>(ops: &Ops, attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<SwapOutcome<T>, Error>>,
{
    let deadline = ops.clock().instant() + 2 * ops.config().quorum.timeout;
    while ops.clock().instant() < deadline {
        if let SwapOutcome::Done(outcome) = attempt().await? {
            return Ok(outcome);
        }
    }
    let detail = "other writes keep changing the key; nothing was written, so retry with backoff";
    Err(Error::new(Code::Overloaded, detail))
}

pub(super) async fn read_strong(ops: &Ops, key: &Key) -> Result<Option<Entry>, Error> {
    ops.with_short_timeout(ops.node.quorum.read(key)).await
}

/// Writes a strong key by the node's authority.
pub(super) async fn swap_as_node(
    ops: &Arc<Ops>,
    caller: &Caller,
    key: Key,
    change: Change,
    condition: Option<Condition>,
) -> Result<SwapOutcome<()>, Error> {
    debug_assert!(key.is_strong(), "two nodes could both win a swap of {key}");
    let write = Write { key, change, conditions: Vec::from_iter(condition), uuid: None };
    match ops.write(&caller.as_node(), write, WriteOptions::default()).await {
        Ok(_) => Ok(SwapOutcome::Done(())),
        Err(error) if error.code == Code::PreconditionFailed => Ok(SwapOutcome::Again),
        Err(error) => Err(error),
    }
}

pub(super) fn put_json(value: &impl Serialize, lifetime: Lifetime) -> Change {
    // Serializing strings and numbers cannot fail.
    Change::put(ContentType::json(), serde_json::to_vec(value).unwrap_or_default().into(), lifetime)
}

pub(super) fn reserved_key(rest: &str) -> Key {
    Key::parse(&format!("{RESERVED}{rest}")).unwrap_or_else(|_| unreachable!("the name is plain"))
}
