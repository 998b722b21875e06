//! Tells a retry from a new request, for local and strong keys alike.
//!
//! A client may name its request with a uuid. The response is then remembered, in
//! `format::requests` or in the key's register, and [`check_retry`] hands it to a retry.

use std::io::Write as _;
use std::time::Duration;

use serde::Serialize;
use uuid::Uuid;

use super::error::WriteError;
use super::{Operation, Txn, Write};
use kvs_core::model::Timestamp;

/// The client's uuid, plus a hash of the request that detects reuse of the uuid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub uuid: Uuid,
    pub fingerprint: [u8; 32],
    /// Whether a condition expects a version with this very uuid.
    expects_itself: bool,
    /// Whether the client says that an earlier attempt may have reached some node.
    pub is_retry: bool,
}

impl RequestId {
    pub(crate) fn of_write(write: &Write) -> Option<Self> {
        let uuid = write.uuid?;
        let request = (&write.key, write.change.normalized(), &write.conditions);
        Some(Self {
            uuid,
            fingerprint: hash_of("kvs 2026-12 write v1", &request),
            expects_itself: write.conditions.iter().any(|condition| condition.expects(uuid)),
            is_retry: false,
        })
    }

    pub(crate) fn of_txn(txn: &Txn) -> Option<Self> {
        let uuid = txn.uuid?;
        let request = (&txn.compare, normalized(&txn.success), normalized(&txn.failure));
        Some(Self {
            uuid,
            fingerprint: hash_of("kvs 2026-12 txn v1", &request),
            expects_itself: txn.compare.iter().any(|(_, condition)| condition.expects(uuid)),
            is_retry: false,
        })
    }

    pub(crate) fn retried(self, is_retry: bool) -> Self {
        Self { is_retry, ..self }
    }

    /// The uuid for the versions that a local request writes. A retry gets a fresh one, because
    /// another node may have given this one to a version that has not arrived yet.
    pub(crate) fn version_uuid(&self) -> Option<Uuid> {
        (!self.is_retry).then_some(self.uuid)
    }

    /// The date in the uuid, if it is of version 7.
    pub(crate) fn date(&self) -> Option<Timestamp> {
        if self.uuid.get_version_num() != 7 {
            return None;
        }
        let (seconds, nanos) = self.uuid.get_timestamp()?.to_unix();
        Some(Timestamp::ZERO.plus(Duration::new(seconds, nanos)))
    }
}

/// What to do with a request that has passed [`check_retry`].
pub(crate) enum RetryCheck<T> {
    /// Decide it.
    New,
    /// Change nothing, and repeat this response.
    Retry(T),
}

/// Makes the checks that come before a request is decided.
///
/// `first` is what is remembered under its uuid: the first `N` bytes of a fingerprint, and a
/// response. `admit` fails if a new request cannot be taken now.
pub(crate) fn check_retry<T, const N: usize>(
    id: Option<&RequestId>,
    first: Option<([u8; N], T)>,
    admit: impl FnOnce() -> Result<(), WriteError>,
) -> Result<RetryCheck<T>, WriteError> {
    // A retry changes nothing, so it succeeds even while new writes are rejected.
    if let Some(id) = id
        && let Some((fingerprint, response)) = first
    {
        if !id.fingerprint.starts_with(&fingerprint) {
            return Err(WriteError::OtherRequest);
        }
        return Ok(RetryCheck::Retry(response));
    }
    admit()?;
    // The new version would have the uuid of the old one, so a second swap of that would succeed.
    if id.is_some_and(|id| id.expects_itself) {
        return Err(WriteError::OtherRequest);
    }
    Ok(RetryCheck::New)
}

/// Returns what makes them the same operations in a retry.
fn normalized(operations: &[Operation]) -> Vec<Operation> {
    operations
        .iter()
        .map(|operation| match operation {
            Operation::Write(key, change) => Operation::Write(key.clone(), change.normalized()),
            Operation::Append(key, change) => Operation::Append(key.clone(), change.normalized()),
            Operation::Get(_) => operation.clone(),
        })
        .collect()
}

/// Hashes `value`, using `context` for domain separation.
#[expect(clippy::expect_used, reason = "encoding plain data into a hasher cannot fail")]
pub(crate) fn hash_of(context: &str, value: &impl Serialize) -> [u8; 32] {
    let mut hasher = std::io::BufWriter::new(blake3::Hasher::new_derive_key(context));
    let config = bincode::config::standard();
    bincode::serde::encode_into_std_write(value, &mut hasher, config).expect("plain data");
    hasher.flush().expect("hashing cannot fail");
    hasher.get_ref().finalize().into()
}
