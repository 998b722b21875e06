//! How a group changes the remembered requests and the reports.

use super::group::Group;
use crate::store::disk::layout;
use crate::store::engine::Family;
use crate::store::{Causal, WriteError};

impl Group<'_> {
    pub(super) fn put_request(
        &mut self,
        number: u64,
        at: &[u8],
        remembered: &[u8],
    ) -> Result<(), WriteError> {
        self.put(Family::Requests, &layout::request_number_key(number), at)?;
        self.put(Family::Requests, at, remembered)
    }

    pub(super) fn drop_request(&mut self, number: u64, at: &[u8]) -> Result<(), WriteError> {
        self.delete(Family::Requests, &layout::request_number_key(number))?;
        self.delete(Family::Requests, at)
    }

    /// Writes a report, and the value that the lost write had.
    pub(super) fn put_report(
        &mut self,
        number: u64,
        causal: Causal,
        report: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), WriteError> {
        self.follows.superseded.push(causal);
        if let Some(value) = value {
            self.put(Family::Superseded, &layout::report_value_key(number), value)?;
        }
        self.put(Family::Superseded, &layout::report_key(number), report)
    }

    /// Removes a report, and its value if it `has_value`.
    pub(super) fn drop_report(&mut self, number: u64, has_value: bool) -> Result<(), WriteError> {
        if has_value {
            self.delete(Family::Superseded, &layout::report_value_key(number))?;
        }
        self.delete(Family::Superseded, &layout::report_key(number))
    }
}
