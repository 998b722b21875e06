//! The bodies of `POST /batch`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::request::{ExpectedBody, KeyBody, PutBody, objects, present_object};
use super::{Envelope, Problem, Written};

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, bound(deserialize = "'de: 'a"))]
pub struct BatchBody<'a> {
    /// Either only gets, or only puts and deletes of different keys.
    #[serde(deserialize_with = "objects")]
    pub operations: Vec<BatchOperation<'a>>,
}

/// Exactly one of `get`, `put` and `delete`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, bound(deserialize = "'de: 'a"))]
#[schemars(extend("oneOf" = [
    { "required": ["get"], "maxProperties": 1 },
    { "required": ["put"] },
    { "required": ["delete"] }
]))]
pub struct BatchOperation<'a> {
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub get: Option<KeyBody>,
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub put: Option<PutBody<'a>>,
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub delete: Option<KeyBody>,
    /// The condition of this write, in any form except `data`.
    #[serde(deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    pub expected: Option<ExpectedBody<'a>>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct BatchOutcome<'a> {
    /// One result per operation, in order.
    pub results: Vec<BatchResult<'a>>,
}

/// What a request for that key alone would have returned.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BatchResult<'a> {
    Get(Box<Envelope<'a>>),
    Put(Written<'a>),
    Delete(Written<'a>),
    /// The operation has had no effect, unless the code is `outcome_unknown`. A missing key is
    /// `key_not_found`.
    Error(Box<Problem<'a>>),
}
