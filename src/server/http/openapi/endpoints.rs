//! Every route, with its handler, its description and an example that a test sends to a real node.

use axum::routing::{MethodFilter, MethodRouter};
use schemars::json_schema;

use super::endpoint::{ApiEndpoint, Field, Payload, Right, Route, Success, endpoint, field};
use crate::http::extract::{PatchTtl, TouchTtl, Ttl};
use crate::http::respond::{
    EVENT_STREAM, JSON, JSON_PATCH, MERGE_PATCH, NDJSON, OPEN_METRICS, PROMETHEUS,
};
use crate::http::routes::{
    admin, batch, cas, cluster, copies, history, kv, log, quorum, range, rollout, sites,
    superseded, tunnel, txn, watch,
};
use kvs_client::api::batch::{BatchBody, BatchOutcome};
use kvs_client::api::code::Code;
use kvs_client::api::log::{AckBody, Completeness, LogPage};
use kvs_client::api::past::DiffPage;
use kvs_client::api::reports::{MergeBody, Resolved};
use kvs_client::api::request::{
    BackupOptions, LeaveBody, ModeBody, QuorumBody, RevokeBody, SwapBody, TxnBody,
};
use kvs_client::api::rollout::{Rollout, Rollouts};
use kvs_client::api::schema::{AnySchema, schema_of};
use kvs_client::api::sites::{Admissions, AdmitBody, SiteBody, SiteStatus, Sites};
use kvs_client::api::{
    BackupBody, Backups, Children, Cluster, Copies, Envelope, Erased, Health, History, Left, Mode,
    QuorumStatus, Revocation, RevocationsBody, Scanned, Sessions, SupersededBody, TxnOutcome,
    Written,
};

/// Takes a path, and then a method, its description and its handler for each endpoint.
macro_rules! route {
    ($template:literal, $($method:ident $endpoint:ident $handler:path),+) => {
        Route {
            template: $template,
            endpoints: &[$((stringify!($method), &$endpoint)),+],
            handlers: || MethodRouter::new()$(.on(MethodFilter::$method, $handler))+,
        }
    };
}

pub(in crate::http) static ROUTES: &[Route] = &[
    route!("/kv/{key}",
        GET READ kv::get,
        PUT PUT kv::put,
        PATCH PATCH kv::patch,
        DELETE DELETE kv::delete
    ),
    route!("/touch/{key}", POST TOUCH kv::touch),
    route!("/cas/{key}", GET READ_VERSION kv::get_envelope, POST SWAP cas::swap),
    route!("/txn", POST TXN txn::txn),
    route!("/batch", POST BATCH batch::batch),
    route!("/copies", GET COPIES copies::wait),
    route!("/log/{prefix}", GET READ_LOG log::read, POST APPEND log::append),
    route!("/ack", POST ACK log::acknowledge),
    route!("/complete/{prefix}", GET COMPLETE log::complete),
    route!("/ls/{prefix}", GET LIST range::list),
    route!("/scan/{prefix}", GET SCAN range::scan, DELETE DELETE_RANGE range::delete),
    route!("/diff/{prefix}", GET DIFF range::diff),
    route!("/history/{key}", GET HISTORY history::history),
    route!("/superseded/{prefix}",
        GET SUPERSEDED superseded::list,
        DELETE DISMISS superseded::dismiss
    ),
    route!("/resolve/{key}", POST RESOLVE superseded::resolve),
    route!("/merge", POST MERGE superseded::merge),
    route!("/watch/{prefix}", GET WATCH watch::watch),
    route!("/rollout/{prefix}",
        GET ROLLOUT rollout::get,
        POST FOLLOWER_HEARTBEAT rollout::heartbeat
    ),
    route!("/rollouts", GET ROLLOUTS rollout::list),
    route!("/cluster", GET CLUSTER cluster::cluster),
    route!("/cluster/sync", POST SYNC admin::sync),
    route!("/cluster/mode", GET MODE admin::mode, PUT SET_MODE admin::set_mode),
    route!("/cluster/leave", POST LEAVE admin::leave),
    route!("/quorum", GET QUORUM quorum::status, PUT SET_VOTERS quorum::set),
    route!("/sites", GET SITES sites::list),
    route!("/sites/{name}",
        GET SITE sites::get,
        PUT PUT_SITE sites::put,
        DELETE REMOVE_SITE sites::remove
    ),
    route!("/admissions", GET ADMISSIONS sites::admissions, POST ADMIT sites::admit),
    route!("/admin/backup", GET BACKUPS admin::backups, POST BACK_UP admin::back_up),
    route!("/access/revocations", GET REVOCATIONS admin::revocations, POST REVOKE admin::revoke),
    route!("/tunnel", GET TUNNEL tunnel::open),
    route!("/health/live", GET LIVE cluster::live),
    route!("/health/ready", GET READY cluster::ready),
    route!("/health/readable", GET READABLE cluster::readable),
    route!("/health/strong", GET STRONG_READY cluster::strong),
    route!("/metrics", GET METRICS cluster::metrics),
    route!("/openapi.json", GET OPENAPI super::serve),
];

const IF_MATCH: Field =
    field("If-Match", "Requires the value to have one of these ETags. `*` matches any value.");
const IF_NONE_MATCH: Field = field(
    "If-None-Match",
    "Requires the value to have none of these ETags, or with `*`, to be absent.",
);
const IDEMPOTENCY_KEY: Field = field(
    "Idempotency-Key",
    "A uuid that makes retries safe: to the same node or, for a key under `strong/`, to any node.",
);
const RETRY: Field = field(
    "Kvs-Retry",
    "Send `true` if an earlier attempt with this `Idempotency-Key` may have reached any node. A node \
     that has not seen it then gives the new version a fresh uuid.",
);
const VERSION_TAG: Field = field("ETag", "The version's uuid, in quotes.");
const POSITION: Field =
    field("Kvs-Position", "Watch from this position to see every change after this response.");
const SEEN: Field =
    field("Kvs-Seen", "Send this with a request to any node to make sure that it has this write.");
const AFTER_SEEN: Field = field(
    "Kvs-Seen",
    "Up to 16 tokens from earlier writes. The request waits until this node has those writes.",
);
const SCOPE: Field = field("Kvs-Scope", "Under `strong/`, who answered: `quorum` or `local`.");
const WRITTEN_HEADERS: &[&Field] = &[&VERSION_TAG, &SEEN, &SCOPE];
const TIMESTAMP: Field = field("Kvs-Timestamp", "The version's timestamp in microseconds.");
const ORIGIN: Field = field("Kvs-Origin", "The node that accepted the write.");
const EXPIRES_AT: Field = field("Kvs-Expires-At", "When the value expires, if ever.");

const KEY_ERRORS: &[Code] = &[Code::BadKey, Code::KeyTooLong, Code::OutOfScope];
const READ_ERRORS: &[Code] = &[Code::Syncing, Code::StorageFull];
const WRITE_ERRORS: &[Code] = &[
    Code::Syncing,
    Code::ReadOnly,
    Code::StorageFull,
    Code::IdempotencyMismatch,
    Code::AlreadyStored,
];
const QUORUM_ERRORS: &[Code] = &[Code::NoQuorum, Code::FeatureDisabled];
const KEY_WRITE_ERRORS: &[Code] = &[Code::NoQuorum, Code::OutcomeUnknown];
const BODY_ERRORS: &[Code] =
    &[Code::BadJson, Code::BadDuration, Code::BodyTooLarge, Code::ValueTooLarge];

const PATCH_ERRORS: &[Code] = &[
    Code::TooManyOperations,
    Code::FeatureDisabled,
    Code::PreconditionFailed,
    Code::NotJson,
    Code::PatchFailed,
];

const MODIFIED: Field = field("Last-Modified", "The version's timestamp, to the second.");

const RANGES: Field = field("Accept-Ranges", "Always `bytes`.");

const PART: Field = field("Content-Range", "The range returned and the value's total size.");

const VALUE_HEADERS: &[&Field] =
    &[&VERSION_TAG, &MODIFIED, &TIMESTAMP, &ORIGIN, &EXPIRES_AT, &RANGES, &POSITION, &SCOPE];

const PART_HEADERS: &[&Field] =
    &[&VERSION_TAG, &MODIFIED, &TIMESTAMP, &ORIGIN, &EXPIRES_AT, &RANGES, &PART, &POSITION, &SCOPE];

static READ: ApiEndpoint = ApiEndpoint {
    summary: "Reads a key's value.",
    query: Some(schema_of::<kv::GetQuery>),
    headers: &[
        &IF_MATCH,
        &IF_NONE_MATCH,
        &field("Range", "Requests a single byte range of the value."),
        &field("If-Range", "Ignores `Range` unless the value has this ETag."),
        &AFTER_SEEN,
    ],
    replies: &[
        Success {
            // A raw JSON value can have any shape.
            schema: Some(|all| json_schema!({ "anyOf": [schema_of::<Envelope<'_>>(all), {}] })),
            ..Success::raw(200, &["*/*", JSON], "The raw value or its envelope.")
                .with(VALUE_HEADERS)
        },
        Success::raw(206, &["*/*"], "The requested byte range.").with(PART_HEADERS),
        Success::raw(304, &[], "The value has not changed.").with(VALUE_HEADERS),
    ],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        QUORUM_ERRORS,
        &[
            Code::KeyNotFound,
            Code::PreconditionFailed,
            Code::RangeNotSatisfiable,
            Code::PastUnknown,
            Code::BadDuration,
        ],
    ],
    example_path: Some("/kv/app/config?format=envelope"),
    example: r#"{"key":"app/config","uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10",
        "timestamp":1700000000000001,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}}"#,
    ..endpoint("read", Right::Read)
};

static READ_VERSION: ApiEndpoint = ApiEndpoint {
    summary: "Reads a key's value with the uuid and timestamp that a swap expects. It is the same \
              as `GET /kv/{key}?format=envelope`.",
    query: Some(schema_of::<kv::EnvelopeQuery>),
    headers: &[&IF_MATCH, &IF_NONE_MATCH, &AFTER_SEEN],
    replies: &[
        Success::json::<Envelope<'_>>("The value and its version.").with(&[
            &VERSION_TAG,
            &POSITION,
            &SCOPE,
        ]),
        Success::raw(304, &[], "The value has not changed.").with(VALUE_HEADERS),
    ],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        QUORUM_ERRORS,
        &[Code::KeyNotFound, Code::PreconditionFailed, Code::BadDuration],
    ],
    example_path: Some("/cas/app/config"),
    example: READ.example,
    ..endpoint("read_version", Right::Read)
};

const UPDATED: Success = Success::json::<Written<'_>>("The key was updated. The write is durable.")
    .with(WRITTEN_HEADERS);

const CREATED: Success =
    Success { status: 201, when: "The key was created. The write is durable.", ..UPDATED };

const VALUE_TYPE: Field =
    field("Content-Type", "The value's type. Required if the value is empty.");

static PUT: ApiEndpoint = ApiEndpoint {
    summary: "Creates or replaces a value. Under `strong/`, a majority of the voters checks the \
              conditions. Elsewhere this node checks them alone, so two nodes can both accept a \
              write with the same condition.",
    query: Some(schema_of::<kv::TtlQuery<Ttl>>),
    headers: &[&VALUE_TYPE, &IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    body: Some(Payload { media_types: &["*/*"], schema: None, required: false, example: "hello" }),
    replies: &[CREATED, UPDATED],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        KEY_WRITE_ERRORS,
        &[Code::BadDuration, Code::PreconditionFailed, Code::ValueTooLarge, Code::FeatureDisabled],
    ],
    example_path: Some("/kv/app/new?ttl=1h"),
    example_headers: &[("content-type", "text/plain"), ("if-none-match", "*")],
    example: r#"{"key":"app/new","uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "timestamp":1700000000000002,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","expires_at":"2023-11-14T23:13:20.000002Z"}"#,
    ..endpoint("put", Right::WriteOrSwap)
};

static DELETE: ApiEndpoint = ApiEndpoint {
    summary: "Deletes a key. Outside `strong/`, only this node checks conditions.",
    query: Some(schema_of::<kv::WriteQuery>),
    headers: &[&IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    replies: &[Success::json::<Written<'_>>("The delete is durable.").with(WRITTEN_HEADERS)],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        KEY_WRITE_ERRORS,
        &[Code::KeyNotFound, Code::PreconditionFailed, Code::FeatureDisabled, Code::BadDuration],
    ],
    example_path: Some("/kv/app/config"),
    example: r#"{"key":"app/config","uuid":"4b0a7d2e-3a54-4c1c-9b5e-7e1d6a9f3c21",
        "timestamp":1700000000000003,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","deleted":true}"#,
    ..endpoint("delete", Right::WriteOrSwap)
};

static TOUCH: ApiEndpoint = ApiEndpoint {
    summary: "Changes a value's time to live. This creates a new version without transferring or \
              storing the value again. Outside `strong/`, only this node checks conditions.",
    query: Some(schema_of::<kv::TtlQuery<TouchTtl>>),
    headers: &[&IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    replies: &[UPDATED],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        KEY_WRITE_ERRORS,
        &[Code::KeyNotFound, Code::PreconditionFailed, Code::FeatureDisabled, Code::BadDuration],
    ],
    example_path: Some("/touch/app/config?ttl=1h"),
    example: r#"{"key":"app/config","uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "timestamp":1700000000000002,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","expires_at":"2023-11-14T23:13:20.000002Z"}"#,
    ..endpoint("touch", Right::WriteOrSwap)
};

const PATCH_TYPE: Field =
    field("Content-Type", "`application/merge-patch+json` or `application/json-patch+json`.");

static PATCH: ApiEndpoint = ApiEndpoint {
    summary: "Edits a JSON value atomically, so clients can change different fields or increment a \
              counter without losing updates: on any node under `strong/`, and elsewhere on one \
              node. Untouched parts keep their exact text. A missing key is treated as `{}`.",
    query: Some(schema_of::<kv::TtlQuery<PatchTtl>>),
    headers: &[&PATCH_TYPE, &IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    body: Some(Payload {
        media_types: &[MERGE_PATCH, JSON_PATCH],
        ..Payload::json::<AnySchema>(r#"[{"op":"increment","path":"/a"}]"#)
    }),
    replies: &[UPDATED, CREATED],
    errors: &[KEY_ERRORS, WRITE_ERRORS, KEY_WRITE_ERRORS, BODY_ERRORS, PATCH_ERRORS],
    example_path: Some("/kv/app/config"),
    example_headers: &[("content-type", JSON_PATCH)],
    example: r#"{"key":"app/config","uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "timestamp":1700000000000002,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","data":{"a":2}}"#,
    ..endpoint("patch", Right::Patch)
};

static SWAP: ApiEndpoint = ApiEndpoint {
    summary: "Writes or deletes a key if it matches the expectation. Under `strong/`, the swap \
              is atomic in the whole cluster. Elsewhere it is atomic on this node only, so two nodes \
              can both accept a swap of the same version.",
    query: Some(schema_of::<kv::WriteQuery>),
    headers: &[&IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    body: Some(Payload::json::<SwapBody<'_>>(
        r#"{"expected":{"absent":true},"data":{"node":"n1"},"ttl":"15s"}"#,
    )),
    replies: &[
        Success::json::<Written<'_>>("The swap succeeded and is durable.").with(WRITTEN_HEADERS)
    ],
    errors: &[
        KEY_ERRORS,
        BODY_ERRORS,
        WRITE_ERRORS,
        KEY_WRITE_ERRORS,
        &[Code::PreconditionFailed, Code::KeyNotFound, Code::FeatureDisabled],
    ],
    example_path: Some("/cas/app/leader"),
    example: r#"{"swapped":true,"key":"app/leader",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f","scope":"local","previous":null,
        "expires_at":"2023-11-14T22:13:35.000001Z"}"#,
    ..endpoint("swap", Right::WriteOrSwap)
};

static TXN: ApiEndpoint = ApiEndpoint {
    summary: "Checks conditions, then writes and reads several keys. This node decides alone, so \
              send all writers of these keys to one node. Other nodes show the writes together. On \
              the keys of one group, `strong/@NAME/`, a majority decides for the whole cluster. A \
              `put` here is the only way to write `PREFIX/.kvs-manifest/head`, which tells \
              followers what to run.",
    query: Some(schema_of::<txn::TxnQuery>),
    headers: &[&IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    body: Some(Payload::json::<TxnBody<'_>>(
        r#"{"compare":[{"key":"app/config","expected":{"exists":true}}],
            "success":[{"put":{"key":"app/new","data":{"b":2},"ttl":"1h"}},
            {"delete":{"key":"app/old"}},{"get":{"key":"app/config"}}],
            "failure":[{"get":{"key":"app/old"}}]}"#,
    )),
    replies: &[Success::json::<TxnOutcome<'_>>(
        "Either `success` or `failure` ran and is durable.",
    )
    .with(&[&SEEN])],
    errors: &[
        KEY_ERRORS,
        BODY_ERRORS,
        WRITE_ERRORS,
        KEY_WRITE_ERRORS,
        &[Code::StrongPrefix],
        PATCH_ERRORS,
    ],
    example: r#"{"succeeded":true,"failed":[],"results":[{"put":{"key":"app/new",
        "uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b","timestamp":1700000000000002}},
        {"delete":{"key":"app/old","deleted":false}},{"get":{"key":"app/config",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}}}]}"#,
    ..endpoint("txn", Right::Body)
};

const BATCH: ApiEndpoint = ApiEndpoint {
    summary: "Read or write many local keys in one request. Unlike in a transaction, each operation \
              succeeds or fails by itself, and other nodes may show some writes before the rest.",
    query: Some(schema_of::<batch::BatchQuery>),
    headers: &[&IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    body: Some(Payload::json::<BatchBody<'_>>(
        r#"{"operations":[{"put":{"key":"app/many","data":1},"expected":{"absent":true}},
            {"delete":{"key":"app/none"}}]}"#,
    )),
    replies: &[Success::json::<BatchOutcome<'_>>(
        "Each operation has a result or an error. The writes are durable.",
    )
    .with(&[&SEEN])],
    errors: &[
        &[Code::BadJson, Code::BodyTooLarge, Code::TooManyOperations],
        &[Code::Syncing, Code::ReadOnly, Code::StorageFull],
    ],
    example: r#"{"results":[{"put":{"key":"app/many","uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "timestamp":1700000000000002,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local"}},{"error":{"type":"urn:kvs:key_not_found","title":"Key not found",
        "status":404,"detail":"no such key: app/none","code":"key_not_found"}}]}"#,
    ..endpoint("batch", Right::Body)
};

const RANGE_TAG: Field = field(
    "ETag",
    "Changes only when values under the prefix change. May be absent while the node cannot write.",
);

const IF_SAME: Field =
    field("If-Match", "Requires the range to have one of these ETags, for consistent paging.");

const IF_CHANGED: Field =
    field("If-None-Match", "Returns 304 if the range has one of these ETags.");

const UNCHANGED: Success =
    Success::raw(304, &[], "The range has not changed.").with(&[&RANGE_TAG, &POSITION, &SCOPE]);

const PAGE_ERRORS: &[Code] =
    &[Code::BadCursor, Code::BadDuration, Code::PreconditionFailed, Code::TooManyOperations];

static COPIES: ApiEndpoint = ApiEndpoint {
    summary: "Waits until several nodes have earlier writes of local keys on disk. Ask the node that \
              accepted the writes.",
    query: Some(schema_of::<copies::CopiesQuery>),
    headers: &[&field(
        "Kvs-Seen",
        "Required. Up to 16 tokens from earlier writes. The token `AA` stands for no write, and only \
         checks `min`.",
    )],
    replies: &[Success::json::<Copies>("At least `min` nodes have the writes.")],
    errors: &[&[Code::BadDuration, Code::Syncing, Code::TooFewCopies]],
    example_path: Some("/copies?min=1&wait=5s"),
    example_headers: &[("Kvs-Seen", "AA")],
    example: r#"{"copies":1}"#,
    ..endpoint("copies", Right::Token)
};

static APPEND: ApiEndpoint = ApiEndpoint {
    summary: "Appends an entry to a log. The node chooses a key under the prefix, which is the \
              entry's id.",
    query: Some(schema_of::<log::AppendQuery>),
    headers: &[&VALUE_TYPE, &IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    body: Some(Payload { media_types: &["*/*"], schema: None, required: false, example: "hello" }),
    replies: &[CREATED],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        &[Code::OutcomeUnknown, Code::StrongPrefix, Code::ValueTooLarge, Code::BadDuration],
    ],
    example_path: Some("/log/sales/shop-7"),
    example_headers: &[("content-type", "text/plain")],
    example: r#"{"key":"sales/shop-7/till@1a3185c5025a41c3-0000000001-9d41a1941cf1",
        "uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b","timestamp":1700000000000002,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f","scope":"local"}"#,
    ..endpoint("append", Right::Write)
};

static READ_LOG: ApiEndpoint = ApiEndpoint {
    summary: "Reads the entries under a prefix that have not been acknowledged, each writer's in \
              order. Only a member answers.",
    query: Some(schema_of::<log::ReadQuery>),
    headers: &[&AFTER_SEEN],
    replies: &[Success::json::<LogPage<'_>>("Up to `limit` entries (default 1,000).")],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        &[Code::BadCursor, Code::BadDuration, Code::FeatureDisabled],
    ],
    example_path: Some("/log/sales"),
    example: r#"{"entries":[],"next":""}"#,
    ..endpoint("read_log", Right::Read)
};

static ACK: ApiEndpoint = ApiEndpoint {
    summary: "Acknowledges entries of logs, which deletes them everywhere. It needs `write` on each. \
              It is safe to repeat, on any member.",
    headers: &[&AFTER_SEEN],
    body: Some(Payload::json::<AckBody>(
        r#"{"keys":["sales/shop-7/till@1a3185c5025a41c3-0000000001-9d41a1941cf1"]}"#,
    )),
    replies: &[
        Success::json::<Erased>("The number of entries that this member still had.").with(&[&SEEN])
    ],
    errors: &[&[
        Code::BadJson,
        Code::BodyTooLarge,
        Code::TooManyOperations,
        Code::OutOfScope,
        Code::Syncing,
        Code::ReadOnly,
        Code::StorageFull,
        Code::OutcomeUnknown,
        Code::FeatureDisabled,
    ]],
    example: r#"{"deleted":0}"#,
    ..endpoint("ack", Right::Body)
};

static COMPLETE: ApiEndpoint = ApiEndpoint {
    summary: "Tells whether this member has all that the sites wrote under a prefix before some \
              time, and names the sites that may have more.",
    query: Some(schema_of::<log::CompleteQuery>),
    headers: &[&AFTER_SEEN],
    replies: &[Success::json::<Completeness>("No site is behind, or the wait is over.")],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        &[Code::BadDuration, Code::SiteNotFound, Code::FeatureDisabled],
    ],
    example_path: Some("/complete/shops?until=2023-11-14T00:00:00Z"),
    example: r#"{"complete":true,"until":"2023-11-14T00:00:00.000000Z","sites":1,"behind":[]}"#,
    ..endpoint("complete", Right::Read)
};

static LIST: ApiEndpoint = ApiEndpoint {
    summary: "Lists the keys and directories directly under a prefix.",
    query: Some(schema_of::<range::ListQuery>),
    headers: &[&IF_SAME, &IF_CHANGED, &AFTER_SEEN],
    replies: &[
        Success::json::<Children>("Up to `limit` children (default 1,000).")
            .with(&[&RANGE_TAG, &POSITION, &SCOPE]),
        UNCHANGED,
    ],
    errors: &[KEY_ERRORS, READ_ERRORS, QUORUM_ERRORS, PAGE_ERRORS],
    example_path: Some("/ls?limit=1"),
    example: r#"{"prefix":"","children":[{"name":"app","kind":"dir"}]}"#,
    ..endpoint("list", Right::Read)
};

const ACCEPT_LINES: Field =
    field("Accept", "`application/x-ndjson` streams one envelope per line.");

const SCAN_HEADERS: &[&Field] =
    &[&field("Vary", "Includes `accept`."), &RANGE_TAG, &POSITION, &SCOPE];

static SCAN: ApiEndpoint = ApiEndpoint {
    summary: "Lists all keys under a prefix, in order. Each page shows whole transactions.",
    query: Some(schema_of::<range::ScanQuery>),
    headers: &[&ACCEPT_LINES, &IF_SAME, &IF_CHANGED, &AFTER_SEEN],
    replies: &[
        Success::json::<Scanned<'_>>(
            "Up to `limit` items (default 1,000), or with `format`, all values.",
        )
        .with(SCAN_HEADERS),
        Success {
            media_types: &[NDJSON],
            headers: SCAN_HEADERS,
            ..Success::json::<Envelope<'_>>(
                "With `Accept: application/x-ndjson`, one envelope per line and no default limit. \
                 The connection is reset if the scan fails partway.",
            )
        },
        UNCHANGED,
    ],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        QUORUM_ERRORS,
        PAGE_ERRORS,
        &[Code::BodyTooLarge, Code::PastUnknown],
    ],
    example_path: Some("/scan/app?limit=1&values=true"),
    example: r#"{"prefix":"app","items":[{"key":"app/config",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}}],"next":"YXBwL2NvbmZpZw"}"#,
    ..endpoint("scan", Right::Read)
};

static DIFF: ApiEndpoint = ApiEndpoint {
    summary: "Lists the keys under a prefix that have been created, changed or deleted since an \
              earlier time, or have expired. Strong keys are left out.",
    query: Some(schema_of::<range::DiffQuery>),
    headers: &[&AFTER_SEEN],
    replies: &[Success::json::<DiffPage<'_>>("Up to `limit` keys (default 1,000).")],
    errors: &[KEY_ERRORS, READ_ERRORS, &[Code::BadCursor, Code::PastUnknown]],
    example_path: Some("/diff/app?at=now"),
    example: r#"{"prefix":"app","at":"2023-11-14T22:13:20.000000Z",
        "earliest":"2023-11-13T22:13:20.000000Z","items":[]}"#,
    ..endpoint("diff", Right::Read)
};

static DELETE_RANGE: ApiEndpoint = ApiEndpoint {
    summary: "Deletes all keys under a prefix. With `If-Match` the delete is atomic. Otherwise it \
              runs in batches and skips keys written in the meantime.",
    query: Some(schema_of::<range::DeleteQuery>),
    headers: &[&field("If-Match", "Deletes atomically if the range has one of these ETags.")],
    replies: &[Success::json::<Erased>("The deletes are durable.").with(&[&SEEN])],
    errors: &[
        KEY_ERRORS,
        &[Code::Syncing, Code::ReadOnly, Code::StorageFull],
        &[Code::StrongPrefix],
        &[Code::PreconditionFailed, Code::TooManyOperations, Code::FeatureDisabled],
    ],
    example_path: Some("/scan/app"),
    example: r#"{"deleted":1}"#,
    ..endpoint("delete_range", Right::Write)
};

static HISTORY: ApiEndpoint = ApiEndpoint {
    summary: "Lists the revisions of a key that this node has seen, or reads one of them.",
    query: Some(schema_of::<history::HistoryQuery>),
    replies: &[
        Success::json::<History<'_>>("Without `uuid`, the revisions, newest first."),
        Success::raw(200, &["*/*"], "With `uuid`, the revision's raw value.").with(&[
            &TIMESTAMP,
            &ORIGIN,
            &EXPIRES_AT,
        ]),
    ],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        &[Code::KeyNotFound, Code::RevisionNotFound, Code::FeatureDisabled],
    ],
    example_path: Some("/history/app/config?limit=1"),
    example: r#"{"key":"app/config","revisions":[{
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f","parent":null,"deleted":false,
        "expires_at":null,"outcome":"current","content_type":"application/json","size":7,
        "data":{"a":1}}]}"#,
    ..endpoint("history", Right::Read)
};

static SUPERSEDED: ApiEndpoint = ApiEndpoint {
    summary: "Lists acknowledged writes that lost to a concurrent write, of the key that the path \
              names and of those under it. A member \
              lists those of all members and sites, and a site its own. Values that other nodes \
              deleted while this node was away are listed as `let_go`. In a site's report, that is \
              a value that the members have lost, as in a restore.",
    query: Some(schema_of::<superseded::SupersededQuery>),
    replies: &[Success::json::<SupersededBody<'_>>(
        "Up to `limit` reports (default 1,000) in the order in which the node found them, or fewer \
         if they exceed `limits.body_bytes_max`. An empty list means there are no more for now.",
    )],
    errors: &[KEY_ERRORS, READ_ERRORS, &[Code::BadCursor]],
    example_path: Some("/superseded/lost?limit=1"),
    example: r#"{"items":[{"key":"lost/config","lost":{"key":"lost/config",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}},
        "winner":{"key":"lost/config","uuid":"0f8fad5b-d9cb-469f-a165-70867728950e",
        "timestamp":1700000000000002,"origin":"7c9e6679-7425-40de-944b-e07fc1f90ae7",
        "origin_joined_at":"2023-11-02T00:00:00.000000Z","parent":null,"deleted":true},
        "base":null,"causal":"concurrent","at":"2023-11-14T22:13:20.000500Z","member":"n1",
        "lost_by":"n1"}],
        "next":"a1b2c3d4e5f60718-1","truncated":false}"#,
    ..endpoint("superseded", Right::Read)
};

static DISMISS: ApiEndpoint = ApiEndpoint {
    summary: "Removes a resolved report and its lost value. The path is a single key, not a \
              prefix. The key's current value is not affected.",
    query: Some(schema_of::<superseded::DismissQuery>),
    replies: &[Success::json::<Erased>("The number of reports removed, which may be 0.")],
    errors: &[KEY_ERRORS, READ_ERRORS],
    example_path: Some("/superseded/lost/config?uuid=6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10"),
    example: r#"{"deleted":1}"#,
    ..endpoint("dismiss_superseded", Right::Write)
};

static RESOLVE: ApiEndpoint = ApiEndpoint {
    summary: "Swaps a key and dismisses the report of one of its lost writes, in one commit. \
              `expected` must name the current version, or say that the key is absent.",
    query: Some(schema_of::<superseded::ResolveQuery>),
    headers: &[&IDEMPOTENCY_KEY, &RETRY, &AFTER_SEEN],
    body: Some(Payload::json::<SwapBody<'_>>(r#"{"expected":{"absent":true},"data":{"a":1}}"#)),
    replies: &[Success::json::<Resolved>("The commit is durable.").with(&[&SEEN])],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        BODY_ERRORS,
        &[Code::ReportNotFound, Code::PreconditionFailed, Code::FeatureDisabled],
    ],
    example_path: Some("/resolve/lost/config?uuid=6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10"),
    example: r#"{"written":true}"#,
    ..endpoint("resolve", Right::Write)
};

static MERGE: ApiEndpoint = ApiEndpoint {
    summary: "Merges two changes of a JSON document, field by field. An array counts as one field. \
              It stores nothing.",
    body: Some(Payload::json::<MergeBody<'_>>(
        r#"{"base":{"a":1,"b":1},"ours":{"a":2,"b":1},"theirs":{"a":1,"b":2}}"#,
    )),
    replies: &[Success::json::<AnySchema>("The merged document, in the layout of `ours`.")],
    errors: &[&[Code::BadJson, Code::BodyTooLarge, Code::ValueTooLarge, Code::MergeConflict]],
    example: r#"{"a":2,"b":2}"#,
    ..endpoint("merge", Right::Token)
};

const LAST_EVENT_ID: Field =
    field("Last-Event-ID", "Overrides `since`. Browsers send it automatically when reconnecting.");

static WATCH: ApiEndpoint = ApiEndpoint {
    summary: "Streams every change under a prefix and to the key of that name, starting now or at \
              `since`. `put`, `delete` and `expire` events contain an envelope, and `superseded` \
              events contain an item of `/superseded`. After a `reset` event, the client must \
              read the keys again, unless `mirror=true` sends them. An idle stream has a \
              heartbeat every 3 s.",
    query: Some(schema_of::<watch::WatchQuery>),
    headers: &[&LAST_EVENT_ID],
    replies: &[Success::raw(
        200,
        &[EVENT_STREAM],
        "A stream that stays open until either side closes it.",
    )],
    errors: &[KEY_ERRORS, &[Code::Syncing, Code::BadCursor]],
    example_path: Some("/watch/app"),
    example: "\n\nretry: 1000\n\n",
    ..endpoint("watch", Right::Read)
};

static ROLLOUT: ApiEndpoint = ApiEndpoint {
    summary: "Compares the keys under a prefix with the manifest that `kvs apply` wrote there, and \
              shows which sites run it. The prefix can have at most 20,000 keys.",
    query: Some(schema_of::<rollout::RolloutQuery>),
    replies: &[Success::json::<Rollout>("The rollout, as this node knows it.")],
    errors: &[KEY_ERRORS, READ_ERRORS, &[Code::TooManyOperations]],
    example_path: Some("/rollout/app"),
    example: r#"{"manifest":null,"drift":[],"sites":[],"keys":[]}"#,
    ..endpoint("rollout", Right::Read)
};

static FOLLOWER_HEARTBEAT: ApiEndpoint = ApiEndpoint {
    summary: "Tells a site that its follower of a prefix is running. `kvs follow` sends this every \
              10 s. If the site has that follower's report, the token must be able to write that instead.",
    replies: &[Success::raw(204, &[], "Noted. A member has no use for it.")],
    errors: &[KEY_ERRORS],
    example_path: Some("/rollout/app"),
    ..endpoint("follower_heartbeat", Right::Read)
};

static ROLLOUTS: ApiEndpoint = ApiEndpoint {
    summary: "Lists up to 16 prefixes that sites follow and that the token may read, without overlays.",
    replies: &[Success::json::<Rollouts>("The prefixes.")],
    errors: &[READ_ERRORS],
    example: r#"{"prefixes":[]}"#,
    ..endpoint("rollouts", Right::Token)
};

static CLUSTER: ApiEndpoint = ApiEndpoint {
    summary: "Returns this node's view of the cluster.",
    replies: &[Success::json::<Cluster>("The status of this node and all members.")],
    example: r#"{"cluster_id":null,"node":{"id":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "name":"n1","state":"alive","since":"2023-11-14T22:00:00.000000Z",
        "joined_at":"2023-11-01T00:00:00.000000Z",
        "gossip":"127.0.0.1:7946","peer":"127.0.0.1:7947","http":"127.0.0.1:8080",
        "software":"kvs 0.6.0",
        "fingerprint":"0000000000000000000000000000000000000000000000000000000000000000",
        "fingerprint_at":"2023-11-14T22:13:20.000001Z","unseen":0,"last_sync_at":null,
        "lost_writes":0,
        "clock_skew_ms":null,"syncing":false,
        "seeds":[],"certificates":[],"mode":"normal",
        "storage":{"writable":true,"free_bytes":null,"used_bytes":null}},"members":[{
        "id":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f","name":"n1","state":"alive",
        "since":"2023-11-14T22:00:00.000000Z",
        "joined_at":"2023-11-01T00:00:00.000000Z","gossip":"127.0.0.1:7946",
        "peer":"127.0.0.1:7947","http":"127.0.0.1:8080","software":"kvs 0.6.0",
        "fingerprint":"0000000000000000000000000000000000000000000000000000000000000000",
        "fingerprint_at":"2023-11-14T22:13:20.000001Z","unseen":0,"last_sync_at":null,
        "lost_writes":0,
        "clock_skew_ms":null}],
        "fingerprint":"0000000000000000000000000000000000000000000000000000000000000000",
        "keys":1,"tombstones":0,"converged":true,"unreplicated":1}"#,
    ..endpoint("cluster", Right::Token)
};

static TUNNEL: ApiEndpoint = ApiEndpoint {
    summary: "Opens the WebSocket through which a site reaches this member where UDP is blocked.",
    replies: &[Success::raw(101, &[], "Each binary message now carries one QUIC datagram.")],
    ..endpoint("tunnel", Right::Open)
};

static LIVE: ApiEndpoint = ApiEndpoint {
    summary: "Checks that the process is running.",
    replies: &[Success::json::<Health>("The process is running.")],
    example: r#"{"status":"live"}"#,
    ..endpoint("health_live", Right::Open)
};

static READY: ApiEndpoint = ApiEndpoint {
    summary: "Checks that this node can serve reads and writes.",
    replies: &[Success::json::<Health>(
        "The node is ready, though it may be in `read_only` mode. With `unready`, it is low on space \
         and no peer is better off, so it should still get reads and deletes.",
    )],
    errors: &[READ_ERRORS],
    example: r#"{"status":"ready"}"#,
    ..endpoint("health_ready", Right::Open)
};

static READABLE: ApiEndpoint = ApiEndpoint {
    summary: "Checks that this node can serve reads, even if it cannot accept writes.",
    replies: &[Success::json::<Health>("Reads work. If writes do not, `unready` explains why.")],
    errors: &[READ_ERRORS],
    example: r#"{"status":"readable",
        "replication":{"site":false,"connected":true,"caught_up":true,"strong":true}}"#,
    ..endpoint("health_readable", Right::Open)
};

static STRONG_READY: ApiEndpoint = ApiEndpoint {
    summary: "Checks that this node is ready, and can also serve keys under `strong/`.",
    replies: &[Success::json::<Health>(
        "A member reaches a working majority of the voters, or a site is connected to a hub.",
    )],
    errors: &[READ_ERRORS, &[Code::NoQuorum]],
    example: r#"{"status":"ready"}"#,
    ..endpoint("health_strong", Right::Open)
};

static METRICS: ApiEndpoint = ApiEndpoint {
    summary: "Returns this node's metrics for Prometheus.",
    headers: &[&field("Accept", "Send `application/openmetrics-text` to get OpenMetrics.")],
    replies: &[Success::raw(200, &[PROMETHEUS, OPEN_METRICS], "The current metrics.")],
    example_headers: &[("accept", "application/openmetrics-text")],
    example: "# EOF\n",
    ..endpoint("metrics", Right::Metrics)
};

/// Errors common to the operations that read a JSON body and write to disk.
const ADMIN_ERRORS: &[Code] = &[Code::BadJson, Code::BodyTooLarge, Code::StorageFull];

static SYNC: ApiEndpoint = ApiEndpoint {
    summary: "Syncs with every alive peer and waits for all sessions to finish.",
    replies: &[Success::json::<Sessions>("One result per peer. Failed sessions have an `error`.")],
    example: r#"{"peers":[]}"#,
    ..endpoint("sync", Right::Admin)
};

static MODE: ApiEndpoint = ApiEndpoint {
    summary: "Returns whether this node accepts client writes.",
    replies: &[Success::json::<Mode>("The current mode.")],
    example: r#"{"mode":"normal"}"#,
    ..endpoint("mode", Right::Token)
};

static SET_MODE: ApiEndpoint = ApiEndpoint {
    summary: "Sets this node's mode, which persists across restarts. In `read_only` mode the node \
              rejects client writes but still replicates from other members.",
    body: Some(Payload::json::<ModeBody>(r#"{"mode":"normal"}"#)),
    replies: &[Success::json::<Mode>("The mode is saved and applies to all later writes.")],
    errors: &[ADMIN_ERRORS],
    example: r#"{"mode":"normal"}"#,
    ..endpoint("set_mode", Right::Admin)
};

static LEAVE: ApiEndpoint = ApiEndpoint {
    summary: "Removes this node from the cluster. The node stops accepting writes, syncs until \
              another member has all of its writes, announces its departure and exits. It rejoins \
              if you start it again. It refuses if a site may know no other hub.",
    body: Some(Payload::json::<LeaveBody>(r#"{"name":"n1"}"#)),
    replies: &[Success::json::<Left>("The node has left and is about to exit.")],
    errors: &[ADMIN_ERRORS, &[Code::NotReplicated, Code::FeatureDisabled, Code::Syncing]],
    example: r#"{"superseded":0}"#,
    ..endpoint("leave", Right::Admin)
};

const QUORUM_EXAMPLE: &str = r#"{"generation":1,"epoch":1,
    "voters":[{"name":"n1","state":"voting"}],"votes_lost":false}"#;

static QUORUM: ApiEndpoint = ApiEndpoint {
    summary: "Lists the voters that decide the keys under `strong/`, and asks each for its state.",
    replies: &[Success::json::<QuorumStatus>("The voters, as this node sees them.")],
    errors: &[&[Code::FeatureDisabled]],
    example: QUORUM_EXAMPLE,
    ..endpoint("quorum", Right::Token)
};

static SET_VOTERS: ApiEndpoint = ApiEndpoint {
    summary: "Changes the voters, or begins a quorum with `init` or `recover`. Nothing changes \
              unless each new voter reaches this node and a majority of the old and new voters.",
    body: Some(Payload::json::<QuorumBody>(r#"{"voters":["n1"]}"#)),
    replies: &[Success::json::<QuorumStatus>("All new voters are voting.")],
    errors: &[ADMIN_ERRORS, QUORUM_ERRORS, &[Code::OutcomeUnknown, Code::Syncing]],
    example: QUORUM_EXAMPLE,
    ..endpoint("set_voters", Right::Admin)
};

/// The example of a site, with `$more` fields.
macro_rules! site_example {
    ($more:literal) => {
        concat!(
            r#"{"name":"shop-7","id":"3f1c9a52-7c3c-8b6f-9d11-0f5f0c2b9a10",
        "version":"b2a7e0c4-51d3-8f26-a9c8-7e4d1f60b35a",
        "public_key":"cc0be6c3063c2ab47041db56ae356e80867821057bddadb9923ff6d666d2aa45",
        "read":["config"],"write":["shops/7"],"hubs":["a.example.com:7947"],"default_hubs":false,
        "quota_bytes":268435456,"used_bytes":0,"dead_bytes":0,"history_bytes":0,
        "state":"never","hub":null,"last_contact_at":null,
        "up_to_date":false,"unsent":null,"complete_until":null,
        "software":null,"lost_writes":0,"health":"unknown","problems":[],
        "failed_statuses":[],"error":null"#,
            $more,
            "}"
        )
    };
}

const HUB_ERRORS: &[Code] = &[Code::FeatureDisabled, Code::Syncing, Code::StorageFull];

static SITES: ApiEndpoint = ApiEndpoint {
    summary: "Lists all sites, including those that are away or connected to another member.",
    replies: &[Success::json::<Sites>("The sites.")],
    errors: &[HUB_ERRORS],
    example: concat!(r#"{"sites":["#, site_example!(""), "]}"),
    ..endpoint("sites", Right::Admin)
};

static SITE: ApiEndpoint = ApiEndpoint {
    summary: "Returns a site's settings and state.",
    replies: &[Success::json::<SiteStatus>("The site.")],
    errors: &[HUB_ERRORS, &[Code::SiteNotFound]],
    example_path: Some("/sites/shop-7"),
    example: site_example!(""),
    ..endpoint("site", Right::Admin)
};

static PUT_SITE: ApiEndpoint = ApiEndpoint {
    summary: "Adds a site, or changes its key, scope, hubs or quota. The client makes the key pair \
              and sends only the public key. A change applies at once if the site is connected, \
              and otherwise when it next connects.",
    headers: &[
        &field(
            "If-Match",
            "Only changes a site that has this `version`, or with `*`, that exists.",
        ),
        &field("If-None-Match", "With `*`, only adds a new site."),
    ],
    body: Some(Payload::json::<SiteBody>(
        r#"{"public_key":"cc0be6c3063c2ab47041db56ae356e80867821057bddadb9923ff6d666d2aa45",
        "read":["config"],"write":["shops/7"],"hubs":["a.example.com"]}"#,
    )),
    replies: &[
        Success { status: 201, ..Success::json::<SiteStatus>("The site was added.") },
        Success::json::<SiteStatus>("The site was changed."),
    ],
    errors: &[
        HUB_ERRORS,
        &[Code::BadJson, Code::BodyTooLarge, Code::SiteNotFound, Code::SiteExists],
        &[Code::PreconditionFailed],
    ],
    example_path: Some("/sites/shop-7"),
    example_headers: &[("if-none-match", "*")],
    example: site_example!(r#","join_prefix":"kvs1.BnNob3AtNxA_HJpS.""#),
    ..endpoint("put_site", Right::Admin)
};

static REMOVE_SITE: ApiEndpoint = ApiEndpoint {
    summary: "Locks a site out for good. Reachable members end its connection within a second; the \
              rest do so when they reconnect. Its writes stay, and its name can be used again.",
    headers: &[&field("If-Match", "Only removes a site that has this `version`.")],
    replies: &[Success::json::<Erased>("The removal is durable and in effect on this node.")],
    errors: &[HUB_ERRORS, &[Code::SiteNotFound, Code::PreconditionFailed]],
    example_path: Some("/sites/shop-7"),
    example: r#"{"deleted":1}"#,
    ..endpoint("remove_site", Right::Admin)
};

static ADMISSIONS: ApiEndpoint = ApiEndpoint {
    summary: "Lists the sites that wait to be admitted. A cluster that was started from a backup \
              serves none of the backup's sites until then.",
    replies: &[Success::json::<Admissions>("The sites that wait.")],
    errors: &[HUB_ERRORS],
    example: r#"{"waiting":[]}"#,
    ..endpoint("admissions", Right::Admin)
};

static ADMIT: ApiEndpoint = ApiEndpoint {
    summary: "Admits sites after a restore, without changing their settings. If one of the names is \
              unknown, no site is admitted.",
    body: Some(Payload::json::<AdmitBody>(r#"{"sites":["shop-7"]}"#)),
    replies: &[Success::json::<Admissions>("The sites that still wait.")],
    errors: &[HUB_ERRORS, &[Code::BadJson, Code::BodyTooLarge, Code::SiteNotFound]],
    example: r#"{"waiting":[]}"#,
    ..endpoint("admit", Right::Admin)
};

static BACKUPS: ApiEndpoint = ApiEndpoint {
    summary: "Lists the 100 most recent backups in `backup.dir`, newest first.",
    replies: &[Success::json::<Backups>("The backups. Each was verified when it was created.")],
    errors: &[&[Code::FeatureDisabled]],
    example: r#"{"backups":[{"path":"2026-12-20T223000Z","at":"2026-12-20T22:30:00.000000Z",
        "keys":2,"bytes":104857,"scheduled":false}]}"#,
    ..endpoint("backups", Right::Admin)
};

static BACK_UP: ApiEndpoint = ApiEndpoint {
    summary: "Creates and verifies a consistent backup without blocking reads or writes. The \
              backup continues if the client disconnects. Use `kvs restore` to restore it.",
    body: Some(Payload::json::<BackupOptions>(r#"{"path":"before-the-upgrade"}"#).optional()),
    replies: &[Success::json::<BackupBody>("The backup is on disk and verified.")],
    errors: &[ADMIN_ERRORS, &[Code::FeatureDisabled, Code::Syncing]],
    example: r#"{"path":"before-the-upgrade","at":"2026-12-20T22:30:00.000000Z","keys":2,
        "bytes":104857,"scheduled":false,"duration_ms":31}"#,
    ..endpoint("back_up", Right::Admin)
};

static REVOCATIONS: ApiEndpoint = ApiEndpoint {
    summary: "Lists revoked tokens. An entry stays until a full list needs its room.",
    replies: &[Success::json::<RevocationsBody>("The revoked tokens.")],
    example: r#"{"revocations":[]}"#,
    ..endpoint("revocations", Right::Admin)
};

static REVOKE: ApiEndpoint = ApiEndpoint {
    summary: "Permanently revokes a token and ends its watches and blocking requests. Reachable \
              members reject the token within a second; the rest do so when they reconnect.",
    body: Some(Payload::json::<RevokeBody>(r#"{"jti":"019ae0c4-37a1-7c55-b1d2-2f0c6f1d9a3e"}"#)),
    replies: &[Success::json::<Revocation>(
        "The revocation is durable and in effect on this node.",
    )],
    errors: &[&[Code::FeatureDisabled], ADMIN_ERRORS],
    example: r#"{"jti":"019ae0c4-37a1-7c55-b1d2-2f0c6f1d9a3e",
        "revoked_at":"2023-11-14T22:13:20.000001Z",
        "kept_until":"2023-12-14T22:15:20.000001Z"}"#,
    ..endpoint("revoke", Right::Admin)
};

static OPENAPI: ApiEndpoint = ApiEndpoint {
    summary: "Describes this API.",
    replies: &[Success::json::<AnySchema>("An OpenAPI document.")],
    ..endpoint("openapi", Right::Open)
};
