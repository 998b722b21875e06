//! Converts between the caller's times and the node's.

use std::time::{Duration, SystemTime};

use kvs_core::model::Timestamp;

pub(crate) fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(time.micros())
}

pub(crate) fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp::ZERO.plus(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}
