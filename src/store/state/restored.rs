//! The time at which the cluster was started from a backup.
//!
//! A record brings it to the other members with their initial sync. Each member also copies it into
//! a meta entry, so that damaged records cannot bring earlier tokens back.

use crate::engine::{Engine, Family, StorageError};
use crate::format::records::read_value;
use crate::format::{Stored, checked_key, meta};
use crate::state::Identity;
use kvs_core::model::Timestamp;
use kvs_core::model::internal::RESTORED;

/// Reads the record's value.
pub(crate) fn parse(value: &[u8]) -> Option<Timestamp> {
    Timestamp::from_rfc3339(str::from_utf8(value).ok()?)
}

pub(super) fn load(engine: &dyn Engine) -> Result<Option<Timestamp>, StorageError> {
    let copy = meta::get(engine, meta::RESTORED_AT)?;
    let identity: Option<Identity> = meta::get(engine, meta::IDENTITY)?;
    if copy.is_some() || identity.is_none_or(|it| it.cluster.is_none() || it.is_site()) {
        return Ok(copy);
    }
    // A member of 0.5.0 makes no copy. Damage must not keep the store from opening.
    match read_record(engine) {
        Err(error) if error.is_damage() => Ok(None),
        found => found,
    }
}

fn read_record(engine: &dyn Engine) -> Result<Option<Timestamp>, StorageError> {
    let Some(raw) = engine.get(Family::Records, RESTORED.as_bytes())? else { return Ok(None) };
    let stored = Stored::decode_for(RESTORED.as_bytes(), &raw)?;
    Ok(parse(&read_value(engine, &checked_key(RESTORED.as_bytes())?, &stored)?))
}
