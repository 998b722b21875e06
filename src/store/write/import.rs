//! Decides on the records of an export.
//!
//! The version of a record only decides whether it wins here. A winner becomes a new write under
//! the same uuid, so repeating an import changes nothing.

use super::effects::Effects;
use super::replace::{NewValue, Replacement};
use super::view::View;
use crate::model::Header;
use crate::store::disk::layout::Marks;
use crate::store::feed::Cause;
use crate::store::{ImportFate, ImportedRecord, WriteError};

pub(super) fn decide(
    view: &mut View<'_>,
    record: ImportedRecord,
) -> Result<(ImportFate, Effects), WriteError> {
    let mut effects = Effects::default();
    view.admit_import()?;
    let ImportedRecord { key, version, content, expires_at, body } = record;
    let current = view.current(&key).map_err(WriteError::Failed)?;
    let before = current.as_ref().map(|current| &current.stored.header);
    let is_it = |held: &Header| held.version.uuid == version.uuid && held.content == content;
    if before.is_some_and(|held| held.version >= version || is_it(held)) {
        return Ok((ImportFate::Lost, effects));
    }
    if expires_at.is_some_and(|at| at <= view.now) {
        return Ok((ImportFate::Expired, effects));
    }
    let header = view.header_over(before, version.uuid, content, expires_at);
    let (value, marks) = (NewValue::Bytes(body), Marks { named: true, ..Marks::default() });
    let (cause, kind) = (Cause::Client, "import");
    let replacement = Replacement { key, current, header, value, marks, cause, kind };
    replacement.decide(view, &mut effects).map_err(WriteError::Failed)?;
    Ok((ImportFate::Written, effects))
}
