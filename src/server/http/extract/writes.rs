//! Converts the bodies of swaps, transactions, batches and acknowledgements to the store's types.
//! JSON values share the body's memory.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::headers::parse_content_type;
use super::json::{self, Counted};
use super::patch::{self, text_of};
use super::query::Ttl;
use crate::ops::{Batch, Error, check_list_length};
use kvs_client::api::Base64;
use kvs_client::api::batch::{BatchBody, BatchOperation};
use kvs_client::api::code::Code;
use kvs_client::api::log::{AckBody, ENTRIES_MAX};
use kvs_client::api::request::{
    AppendBody, ExpectedBody, OperationBody, PatchBody, PutBody, SwapBody, TxnBody,
};
use kvs_core::model::patch::Patch;
use kvs_core::model::{Condition, ContentType, Expected, Key, Prefix};
use kvs_runtime::config::LimitsConfig;
use kvs_store::{Change, Lifetime, Operation, PatchChange, Txn, Write};

pub(in crate::http) struct ParsedSwap {
    pub(in crate::http) condition: Condition,
    pub(in crate::http) change: Change,
    pub(in crate::http) uuid: Option<Uuid>,
}

pub(super) fn parse_swap(body: &Bytes) -> Result<ParsedSwap, Error> {
    let SwapBody { expected, data, text, data_base64, delete, content_type, ttl, uuid } =
        json::object(body)?;
    let condition = parse_condition(expected, body)?;
    let has_value = data.is_some() || text.is_some() || data_base64.is_some();
    if has_value == delete {
        let detail = r#"specify exactly one of `data`, `text`, `data_base64` and `"delete": true`"#;
        return Err(Error::bad(detail));
    }
    if delete && (content_type.is_some() || ttl.is_some()) {
        return Err(Error::bad("`content_type` and `ttl` cannot be used with `delete`"));
    }
    let value = ValueFields { data, text, data_base64, content_type, ttl };
    let change = if delete { Change::Delete } else { value.into_put(body)? };
    Ok(ParsedSwap { condition, change, uuid })
}

/// An error in one operation's key or value becomes that operation's result.
pub(super) fn parse_batch(
    body: &Bytes,
    limits: &LimitsConfig,
    uuid: Option<Uuid>,
) -> Result<Batch, Error> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct List {
        operations: Counted,
    }
    check_list_length("operations", json::object::<List>(body)?.operations.len(), limits)?;

    let (mut reads, mut writes) = (Vec::new(), Vec::new());
    let BatchBody { operations } = json::object(body)?;
    for (index, BatchOperation { get, put, delete, expected }) in operations.into_iter().enumerate()
    {
        let at = |error: Error| error.at(format!("operations[{index}]"));
        let change = match (get, put, delete) {
            (Some(fields), None, None) if expected.is_none() => {
                reads.push(Key::parse(&fields.key).map_err(Error::from));
                continue;
            }
            (None, Some(fields), None) => parse_put(fields, body),
            (None, None, Some(fields)) => keyed(&fields.key, Change::Delete),
            _ => {
                let detail = "specify exactly one of `get`, `put` and `delete`, and `expected` \
                              only for a write";
                return Err(at(Error::bad(detail)));
            }
        };
        writes.push(change.and_then(|(key, change)| {
            let condition = expected.map(|it| parse_condition(it, body)).transpose()?;
            // Nothing would limit the work of comparing thousands of large documents.
            if condition.as_ref().is_some_and(Condition::needs_body) {
                return Err(Error::bad("a batch cannot expect `data`; expect a `uuid` instead"));
            }
            Ok(Write { key, change, conditions: condition.into_iter().collect(), uuid })
        }));
    }
    match (reads.is_empty(), writes.is_empty()) {
        (_, true) => Ok(Batch::Reads(reads)),
        (true, false) => Ok(Batch::Writes(writes)),
        (false, false) => Err(Error::bad("a batch either reads or writes; send two batches")),
    }
}

pub(in crate::http) fn parse_txn(body: &Bytes, limits: &LimitsConfig) -> Result<Txn, Error> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Lists {
        compare: Counted,
        success: Counted,
        failure: Counted,
    }
    let lists: Lists = json::object(body)?;
    check_list_length("compare", lists.compare.len(), limits)?;
    check_list_length("success", lists.success.len(), limits)?;
    check_list_length("failure", lists.failure.len(), limits)?;

    let TxnBody { compare, success, failure, uuid } = json::object(body)?;
    let mut conditions = Vec::new();
    for (index, entry) in compare.into_iter().enumerate() {
        let at = |error: Error| error.at(format!("compare[{index}]"));
        let key = Key::parse(&entry.key).map_err(|error| at(error.into()))?;
        conditions.push((key, parse_condition(entry.expected, body).map_err(at)?));
    }
    Ok(Txn {
        compare: conditions,
        success: parse_operations("success", success, body, limits)?,
        failure: parse_operations("failure", failure, body, limits)?,
        uuid,
        content_bytes_max: 0,
    })
}

/// Converts the entries of `list`. An error says where it is, as in `success[3].put`.
fn parse_operations(
    list: &str,
    entries: Vec<OperationBody<'_>>,
    body: &Bytes,
    limits: &LimitsConfig,
) -> Result<Vec<Operation>, Error> {
    let mut operations = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let (verb, operation) =
            match (entry.put, entry.patch, entry.delete, entry.get, entry.append) {
                (Some(fields), None, None, None, None) => {
                    ("put", parse_put(fields, body).map(write_operation))
                }
                (None, Some(fields), None, None, None) => {
                    ("patch", parse_patch(&fields, body, limits))
                }
                (None, None, Some(fields), None, None) => {
                    ("delete", keyed(&fields.key, Change::Delete).map(write_operation))
                }
                (None, None, None, Some(fields), None) => ("get", get_operation(&fields.key)),
                (None, None, None, None, Some(fields)) => ("append", parse_append(fields, body)),
                _ => {
                    let error = Error::bad(
                        "specify exactly one of `put`, `patch`, `delete`, `get` and `append`",
                    );
                    return Err(error.at(format!("{list}[{index}]")));
                }
            };
        operations.push(operation.map_err(|error| error.at(format!("{list}[{index}].{verb}")))?);
    }
    Ok(operations)
}

fn parse_put(fields: PutBody<'_>, body: &Bytes) -> Result<(Key, Change), Error> {
    let PutBody { key, data, text, data_base64, content_type, ttl } = fields;
    keyed(&key, ValueFields { data, text, data_base64, content_type, ttl }.into_put(body)?)
}

fn parse_append(fields: AppendBody<'_>, body: &Bytes) -> Result<Operation, Error> {
    let AppendBody { prefix, data, text, data_base64, content_type } = fields;
    let change = ValueFields { data, text, data_base64, content_type, ttl: None }.into_put(body)?;
    Ok(Operation::Append(Key::parse(Prefix::parse(&prefix)?.as_str())?, change))
}

pub(super) fn parse_ack(body: &Bytes) -> Result<BTreeSet<Key>, Error> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct List {
        keys: Counted,
    }
    if json::object::<List>(body)?.keys.len() > ENTRIES_MAX {
        let detail = format!("`keys` has more than {ENTRIES_MAX} entries; split it");
        return Err(Error::new(Code::TooManyOperations, detail));
    }
    Ok(json::object::<AckBody>(body)?.keys.into_iter().collect())
}

fn parse_patch(
    fields: &PatchBody<'_>,
    body: &Bytes,
    limits: &LimitsConfig,
) -> Result<Operation, Error> {
    let patch = match (fields.merge, fields.patch) {
        (Some(merge), None) => Patch::Merge(text_of(merge, body)),
        (None, Some(list)) => patch::operations(list, body, limits)?,
        _ => return Err(Error::bad("specify exactly one of `merge` and `patch`")),
    };
    let change = PatchChange::new(patch, Lifetime::Keep, limits.value_bytes_max);
    keyed(&fields.key, Change::Patch(Box::new(change))).map(write_operation)
}

fn keyed(key: &str, change: Change) -> Result<(Key, Change), Error> {
    Ok((Key::parse(key)?, change))
}

fn write_operation((key, change): (Key, Change)) -> Operation {
    Operation::Write(key, change)
}

fn get_operation(key: &str) -> Result<Operation, Error> {
    Ok(Operation::Get(Key::parse(key)?))
}

fn parse_condition(expected: ExpectedBody<'_>, body: &Bytes) -> Result<Condition, Error> {
    let version = match (expected.uuid, expected.timestamp) {
        (Some(uuid), Some(timestamp)) => Some(Expected::Version { uuid, timestamp }),
        (Some(uuid), None) => Some(Expected::Uuid(uuid)),
        (None, timestamp) => timestamp.map(Expected::Timestamp),
    };
    let forms = [
        version,
        expected.data.map(|data| Expected::Json(text_of(data, body))),
        expected.text.map(|text| Expected::Bytes(text.into())),
        expected.data_base64.map(|bytes| Expected::Bytes(bytes.0.into_owned().into())),
        expected.absent.then_some(Expected::Absent),
        expected.exists.then_some(Expected::Exists),
    ];
    let mut given = forms.into_iter().flatten();
    match (given.next(), given.next()) {
        (Some(expected), None) => Ok(Condition::Expect(expected)),
        _ => Err(Error::bad(
            "`expected` must have exactly one of `uuid`, `timestamp`, both of these, `data`, \
             `text`, `data_base64`, `absent` and `exists`",
        )),
    }
}

/// The fields that swaps and puts share. serde cannot flatten a struct that has raw JSON in it.
struct ValueFields<'a> {
    data: Option<&'a RawValue>,
    text: Option<String>,
    data_base64: Option<Base64<'a>>,
    content_type: Option<String>,
    ttl: Option<Box<RawValue>>,
}

impl ValueFields<'_> {
    fn into_put(self, body: &Bytes) -> Result<Change, Error> {
        if self.content_type.is_some() && self.data.is_some() {
            return Err(Error::bad("`content_type` can only be used with `text` or `data_base64`"));
        }
        let (default_type, bytes) = match (self.data, self.text, self.data_base64) {
            (Some(data), None, None) => {
                (ContentType::json(), body.slice_ref(data.get().as_bytes()))
            }
            (None, Some(text), None) => (ContentType::text(), text.into()),
            (None, None, Some(bytes)) => (ContentType::octet_stream(), bytes.0.into_owned().into()),
            _ => return Err(Error::bad("specify exactly one of `data`, `text` and `data_base64`")),
        };
        let content_type = match self.content_type {
            Some(text) => parse_content_type(&text)?,
            None => default_type,
        };
        let lifetime = self.ttl.as_deref().map(parse_ttl).transpose()?.unwrap_or_default();
        Ok(Change::put(content_type, bytes, lifetime))
    }
}

/// Parses a `ttl` field, which is a string or a whole number of seconds.
fn parse_ttl(ttl: &RawValue) -> Result<Lifetime, Error> {
    // Of the other JSON types, only an integer parses as a duration.
    let text = serde_json::from_str(ttl.get()).unwrap_or_else(|_| ttl.get().to_owned());
    Ttl::try_from(text).map(|ttl| ttl.0).map_err(|detail| Error::new(Code::BadDuration, detail))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use kvs_core::model::json::Text;
    use kvs_core::model::{Content, Timestamp, duration};

    const U: &str = "00000000-0000-0000-0000-00000000000a";

    fn swap(expected: &str, rest: &str) -> Result<ParsedSwap, Code> {
        let body = Bytes::from(format!(r#"{{"expected":{expected},{rest}}}"#));
        json::check(&body).and_then(|()| parse_swap(&body)).map_err(|error| error.code)
    }

    fn expected(text: &str) -> Result<Condition, Code> {
        swap(text, r#""delete":true"#).map(|swap| swap.condition)
    }

    fn change(fields: &str) -> Result<Change, Code> {
        swap(r#"{"absent":true}"#, fields).map(|swap| swap.change)
    }

    fn json_text(text: &'static str) -> Expected {
        Expected::Json(Text::new(Bytes::from_static(text.as_bytes())).unwrap())
    }

    #[test]
    fn the_forms_of_an_expectation() {
        let uuid = Uuid::from_u128(10);
        let timestamp = Timestamp::saturating(5);
        let forms = [
            (format!(r#"{{"uuid":"{U}"}}"#), Expected::Uuid(uuid)),
            (r#"{"timestamp":5}"#.to_owned(), Expected::Timestamp(timestamp)),
            (format!(r#"{{"timestamp":5,"uuid":"{U}"}}"#), Expected::Version { uuid, timestamp }),
            (r#"{"data":null}"#.to_owned(), json_text("null")),
            (r#"{"data":"x"}"#.to_owned(), json_text("\"x\"")),
            (r#"{"data_base64":"aGk="}"#.to_owned(), Expected::Bytes("hi".into())),
            (r#"{"data_base64":""}"#.to_owned(), Expected::Bytes(Bytes::new())),
            (r#"{"absent":true}"#.to_owned(), Expected::Absent),
            (r#"{"exists":true}"#.to_owned(), Expected::Exists),
        ];
        for (text, form) in forms {
            assert_eq!(expected(&text).unwrap(), Condition::Expect(form), "{text}");
        }
    }

    #[test]
    fn other_expectations_are_rejected() {
        for bad in [
            "{}",
            "null",
            "[]",
            r#"{"absent":false}"#,
            r#"{"absent":null}"#,
            r#"{"exists":1}"#,
            r#"{"absent":true,"exists":true}"#,
            r#"{"data":1,"timestamp":5}"#,
            r#"{"data":null,"absent":true}"#,
            r#"{"uuid":"x"}"#,
            r#"{"uuid":"0000000000000000000000000000000a"}"#,
            r#"{"uuid":null}"#,
            r#"{"timestamp":5.0}"#,
            r#"{"timestamp":-1}"#,
            r#"{"timestamp":"5"}"#,
            r#"{"timestamp":9007199254740992}"#,
            r#"{"data_base64":"aGk"}"#,
        ] {
            assert!(matches!(expected(bad), Err(Code::BadRequest)), "{bad}");
        }
        let unknown = expected(r#"{"absent":true,"x":1}"#);
        assert!(matches!(unknown, Err(Code::UnknownField)));
    }

    fn typed(change: Change) -> (String, Bytes) {
        match change {
            Change::Put { content: Content::Value { content_type, .. }, body, .. } => {
                (content_type.as_str().to_owned(), body)
            }
            change => panic!("{change:?}"),
        }
    }

    #[test]
    fn data_is_stored_as_its_exact_text() {
        for text in ["null", "1.00", r#"{"a": 1}"#, r#""\u0041""#, "1E400"] {
            let put = typed(change(&format!(r#""data": {text} "#)).unwrap());
            assert_eq!(put, ("application/json".to_owned(), Bytes::from(text)));
        }
    }

    #[test]
    fn there_is_one_change_and_only_bytes_or_text_have_a_type() {
        let put = typed(change(r#""data_base64":"aGk=""#).unwrap());
        assert_eq!(put, ("application/octet-stream".to_owned(), Bytes::from("hi")));
        let put = typed(change(r#""content_type":"text/plain","data_base64":"aGk=""#).unwrap());
        assert_eq!(put.0, "text/plain");
        for bad in [
            r#""content_type":"text/plain","data":1"#,
            r#""content_type":"text/plain""#,
            r#""content_type":"nonsense","data_base64":"aGk=""#,
            r#""content_type":null,"data_base64":"aGk=""#,
            r#""data":null,"data_base64":"""#,
            r#""ttl":5"#,
            r#""data_base64":"aGl=""#,
            r#""data_base64":"a-_=""#,
            r#""delete":false"#,
            r#""delete":null"#,
            r#""delete":true,"data":null"#,
            r#""delete":true,"ttl":5"#,
            r#""delete":true,"content_type":"a/b""#,
            r#""data":1,"uuid":null"#,
            r#""data":1,"uuid":"0000000000000000000000000000000a""#,
        ] {
            assert!(matches!(change(bad), Err(Code::BadRequest)), "{bad}");
        }
    }

    #[test]
    fn a_value_lives_as_long_as_its_ttl_says() {
        let lifetime_of = |ttl: &str| match change(&format!(r#""data":1,"ttl":{ttl}"#)) {
            Ok(Change::Put { lifetime, .. }) => Ok(lifetime),
            Ok(change) => panic!("{change:?}"),
            Err(error) => Err(error),
        };
        let seconds = |n| Lifetime::For(Duration::from_secs(n));
        for (ttl, lifetime) in [
            ("5", seconds(5)),
            (r#""5""#, seconds(5)),
            (r#""5s""#, seconds(5)),
            (r#""\u0035m""#, seconds(300)),
            (r#""1ms""#, Lifetime::For(Duration::from_millis(1))),
            (r#""36500d""#, Lifetime::For(duration::DURATION_MAX)),
            ("3153600000", Lifetime::For(duration::DURATION_MAX)),
            (r#""keep""#, Lifetime::Keep),
        ] {
            assert_eq!(lifetime_of(ttl).unwrap(), lifetime, "{ttl}");
        }
        for bad in [
            "0",
            "-1",
            "5.0",
            "5e0",
            "3153600001",
            "true",
            "null",
            "[5]",
            "{}",
            r#""""#,
            r#""0s""#,
            r#""05s""#,
            r#""Keep""#,
            r#""5 s""#,
            r#"" 5s""#,
            r#""36501d""#,
            r#""forever""#,
        ] {
            assert!(matches!(lifetime_of(bad), Err(Code::BadDuration)), "{bad}");
        }
        let Ok(Change::Put { lifetime, .. }) = change(r#""data":1"#) else { panic!() };
        assert_eq!(lifetime, Lifetime::Unbounded);
    }
}
