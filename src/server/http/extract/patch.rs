//! Parses JSON Merge Patch (RFC 7396) and JSON Patch (RFC 6902) without copying their values.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::json::{self, Counted};
use super::unknown::unknown_field;
use crate::ops::{Error, check_list_length};
use kvs_client::api::present;
use kvs_core::model::json::{Text, member_names};
use kvs_core::model::patch::{Patch, PatchOperation, Pointer};
use kvs_runtime::config::LimitsConfig;

/// One JSON Patch operation. Unknown fields are ignored, as RFC 6902, section 4 requires, and so
/// are those that the operation does not use.
#[derive(Deserialize)]
#[serde(bound = "'de: 'a")]
struct PatchFields<'a> {
    op: String,
    path: String,
    from: Option<&'a RawValue>,
    #[serde(default, deserialize_with = "present")]
    value: Option<&'a RawValue>,
    #[serde(default, deserialize_with = "present")]
    by: Option<&'a RawValue>,
}

const INCREMENT_FIELDS: [&str; 3] = ["op", "path", "by"];

/// Returns a part of `body`, which has passed [`json::check`], without copying it.
pub(super) fn text_of(part: &RawValue, body: &Bytes) -> Text {
    Text::of_checked(body.slice_ref(part.get().as_bytes()))
}

/// Parses a JSON Patch, which is a part of `body`.
///
/// # Errors
/// `too_many_operations`, or `bad_request` with the index of the first invalid operation.
pub(super) fn operations(
    list: &RawValue,
    body: &Bytes,
    limits: &LimitsConfig,
) -> Result<Patch, Error> {
    let not_a_list = |_| Error::bad("a JSON patch must be a list of operations");
    let counted: Counted = serde_json::from_str(list.get()).map_err(not_a_list)?;
    check_list_length("patch", counted.len(), limits)?;
    let entries: Vec<&RawValue> = serde_json::from_str(list.get()).map_err(not_a_list)?;
    let mut operations = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let parsed = parse_operation(entry, body);
        operations.push(parsed.map_err(|error| error.at(format!("operation {index}")))?);
    }
    Ok(Patch::Operations(operations))
}

fn parse_operation(entry: &RawValue, body: &Bytes) -> Result<PatchOperation, Error> {
    let fields: PatchFields<'_> = json::object(entry.get().as_bytes())?;
    let path = parse_pointer("path", &fields.path)?;
    let value = || {
        let value = fields.value.ok_or(Error::bad("`value` is missing"))?;
        Ok::<_, Error>(text_of(value, body))
    };
    let from = || {
        let text = fields.from.and_then(|from| serde_json::from_str::<String>(from.get()).ok());
        parse_pointer("from", &text.ok_or(Error::bad("`from` is missing or not a string"))?)
    };
    Ok(match fields.op.as_str() {
        "add" => PatchOperation::Add(path, value()?),
        "remove" => PatchOperation::Remove(path),
        "replace" => PatchOperation::Replace(path, value()?),
        "move" => PatchOperation::Move(from()?, path),
        "copy" => PatchOperation::Copy(from()?, path),
        "test" => PatchOperation::Test(path, value()?),
        "increment" => {
            // `increment` is our own extension, so we are free to reject unknown fields.
            let mut names = member_names(entry.get());
            if let Some(name) = names.find(|name| !INCREMENT_FIELDS.contains(&name.as_ref())) {
                return Err(unknown_field(&name, &INCREMENT_FIELDS));
            }
            let one = Text::of_checked(Bytes::from_static(b"1"));
            PatchOperation::Increment(path, fields.by.map_or(one, |by| text_of(by, body)))
        }
        _ => {
            return Err(Error::bad(
                "`op` must be `add`, `remove`, `replace`, `move`, `copy`, `test` or `increment`",
            ));
        }
    })
}

fn parse_pointer(name: &str, text: &str) -> Result<Pointer, Error> {
    Pointer::parse(text).map_err(|error| Error::bad(format!("`{name}`: {error}")))
}
