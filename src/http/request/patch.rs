//! Parses JSON Merge Patch (RFC 7396) and JSON Patch (RFC 6902) without copying their values.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::json::{self, JsonMember};
use crate::api::schema::AnySchema;
use crate::http::answer::error::Error;
use crate::model::json::Text;
use crate::model::patch::{Patch, PatchOperation, Pointer};

/// One JSON Patch operation. Unknown members are ignored, as RFC 6902, section 4 requires.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PatchOperationBody<'a> {
    #[serde(borrow)]
    op: JsonMember<'a, String>,
    path: JsonMember<'a, String>,
    from: JsonMember<'a, String>,
    value: JsonMember<'a, AnySchema>,
    by: JsonMember<'a, AnySchema>,
}

const INCREMENT: [&str; 3] = ["op", "path", "by"];

/// Parses a merge patch. Any valid JSON is accepted.
pub(crate) fn merge(raw: &RawValue, body: &Bytes) -> Result<Patch, Error> {
    let text = Text::new(body.slice_ref(raw.get().as_bytes()));
    text.map(Patch::Merge).map_err(|error| Error::BadJson(error.to_string()))
}

/// Parses a JSON Patch.
///
/// # Errors
/// `too_many_operations` if there are more than `entries_max`, or `bad_request` with the index of
/// the first invalid operation.
pub(crate) fn operations(
    raw: &RawValue,
    body: &Bytes,
    name: &'static str,
    entries_max: usize,
) -> Result<Patch, Error> {
    let too_many = Error::TooManyOperations { list: name, max: entries_max };
    let all = json::list(raw, name, entries_max)?.ok_or(too_many)?;
    let one = |(at, raw): (usize, &&RawValue)| {
        operation(raw, body).map_err(|error| error.at(format!("operation {at}")))
    };
    all.iter().enumerate().map(one).collect::<Result<_, _>>().map(Patch::Operations)
}

fn operation(raw: &RawValue, body: &Bytes) -> Result<PatchOperation, Error> {
    let parts: PatchOperationBody<'_> = serde_json::from_str(raw.get()).map_err(|_| {
        Error::bad("an operation must be an object, as in `{\"op\": \"remove\", \"path\": \"/a\"}`")
    })?;
    let pointer = |member: &JsonMember<'_, String>, name: &str| {
        let raw = member.text().ok_or_else(|| Error::bad(format!("`{name}` is missing")))?;
        let text = json::text(raw, name)?;
        Pointer::parse(&text).map_err(|error| Error::bad(format!("`{name}`: {error}")))
    };
    let exact = |raw: &RawValue| Text::of_checked(body.slice_ref(raw.get().as_bytes()));
    let value = || parts.value.text().map(exact).ok_or(Error::bad("`value` is missing"));
    let path = || pointer(&parts.path, "path");
    let op = parts.op.text().ok_or(Error::bad("`op` is missing"))?;
    Ok(match json::text(op, "op")?.as_str() {
        "add" => PatchOperation::Add(path()?, value()?),
        "remove" => PatchOperation::Remove(path()?),
        "replace" => PatchOperation::Replace(path()?, value()?),
        "move" => PatchOperation::Move(pointer(&parts.from, "from")?, path()?),
        "copy" => PatchOperation::Copy(pointer(&parts.from, "from")?, path()?),
        "test" => PatchOperation::Test(path()?, value()?),
        "increment" => {
            // `increment` is our own extension, so we are free to reject unknown members.
            json::check_members(raw.get().as_bytes(), &INCREMENT)?;
            let by = parts.by.text().map_or(Text::of_checked(Bytes::from_static(b"1")), exact);
            PatchOperation::Increment(path()?, by)
        }
        _ => {
            return Err(Error::bad(
                "`op` must be `add`, `remove`, `replace`, `move`, `copy`, `test` or `increment`",
            ));
        }
    })
}
