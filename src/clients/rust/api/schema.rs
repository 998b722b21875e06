//! JSON schemas that cannot be derived.

use schemars::{JsonSchema, Schema, SchemaGenerator};

use kvs_core::schemas;

/// Adds a type's schema to a document and returns the schema or a reference to it.
pub type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

pub fn schema_of<T: JsonSchema + ?Sized>(document: &mut SchemaGenerator) -> Schema {
    document.subschema_for::<T>()
}

const TTL: &str = "^(keep|[1-9][0-9]*((ms|s|m|h|d)([0-9]+(ms|s|m|h|d))*)?)$";

schemas! {
    marker AnySchema = {};
    marker TrueSchema = { "type": "boolean", "enum": [true] };
    marker DateTimeSchema = { "type": "string", "format": "date-time" };
    marker Base64Schema = { "type": "string", "contentEncoding": "base64" };
    marker FingerprintSchema = { "type": "string", "pattern": "^[0-9a-f]{64}$" };
    marker LimitSchema = { "type": "integer", "minimum": 1, "maximum": 1000 };
    marker CopiesSchema = { "type": "integer", "minimum": 1 };
    marker ConsistencySchema = { "type": "string", "enum": ["local", "quorum"] };
    marker WaitSchema = {
        "type": "string", "pattern": "^[1-9][0-9]*((ms|s|m)([0-9]+(ms|s|m))*)?$"
    };
    marker PositionSchema = { "type": "string", "pattern": "^[0-9a-f]{16}-[0-9]+$" };
    marker ReportCursorSchema = {
        "type": "string", "pattern": "^[0-9a-f]{16}-[0-9]+(_[0-9a-f]{16}-[0-9]+)?$"
    };
    marker NameSchema = { "type": "string", "pattern": "^[A-Za-z0-9][A-Za-z0-9.-]*$" };
    marker PublicKeySchema = { "type": "string", "pattern": "^[0-9a-fA-F]{64}$" };
    marker SizeSchema = {
        "oneOf": [
            { "type": "string", "pattern": "^[0-9]+([KMGT]i?B)?$" },
            { "type": "integer", "minimum": 0 }
        ]
    };
    marker TouchSchema = {
        "type": "string", "pattern": "^(none|[1-9][0-9]*((ms|s|m|h|d)([0-9]+(ms|s|m|h|d))*)?)$"
    };
    marker LifetimeTextSchema = { "type": "string", "pattern": TTL };
    marker LifetimeSchema = {
        "oneOf": [{ "type": "string", "pattern": TTL }, { "type": "integer", "minimum": 1 }]
    };
}
