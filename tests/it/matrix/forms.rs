//! Every form of request, and the right that it needs.

/// What may be done with a key.
pub type Right = u8;
pub const NONE: Right = 0;
pub const READ: Right = 1;
pub const SWAP: Right = 2;
pub const WRITE: Right = 4 | SWAP;
pub const ALL: Right = READ | WRITE;

/// The kinds of key that a form works on.
pub type Kinds = u8;
pub const LOCAL: Kinds = 1;
pub const SINGLE: Kinds = 2;
pub const GROUPED: Kinds = 4;
const STRONG: Kinds = SINGLE | GROUPED;
const ATOMIC: Kinds = LOCAL | GROUPED;
const ANY: Kinds = LOCAL | STRONG;

/// How to tell that a request has worked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A key in its folder changes.
    Change,
    /// The response has the key's value.
    Value,
    /// The response has the key's name.
    Name,
    /// Like `Value` or `Name`, for a list that leaves out what is forbidden instead of failing.
    Filtered,
    /// It is not refused.
    Status,
    /// It would change the folders of other forms, so it is only sent where it is forbidden.
    Destroys,
}
use Effect::{Change, Destroys, Filtered, Name, Status, Value};

/// A request is a line, perhaps with a header after ` | `, and a body. In both, `$KEY` has a value and
/// `$NEW` has none, `$DIR` is their folder, and `$ZONE` is the prefix that they belong to.
pub type KeyForm = (Right, Kinds, Effect, &'static str, &'static str);

#[rustfmt::skip]
pub const KEY_FORMS: &[KeyForm] = &[
    (READ, ANY, Value, "GET /kv/$KEY", ""),
    (READ, ANY, Status, "HEAD /kv/$KEY", ""),
    (READ, ANY, Value, "GET /kv/$KEY?format=envelope&wait=1s", ""),
    (READ, ANY, Value, "GET /kv/$KEY?consistency=local", ""),
    (READ, ANY, Value, "GET /cas/$KEY", ""),
    (READ, ANY, Value, "GET /cas/$KEY?consistency=local", ""),
    (READ, ANY, Value, "GET /kv/$KEY | range: bytes=0-99", ""),
    (READ, ANY, Value, "GET /history/$KEY", ""),
    (READ, ANY, Value, "GET /history/$KEY?uuid=$UUID", ""),
    (READ, ANY, Name, "GET /ls/$DIR", ""),
    (READ, ANY, Name, "GET /scan/$DIR", ""),
    (READ, ANY, Value, "GET /scan/$DIR?values=true", ""),
    (READ, ANY, Value, "GET /scan/$DIR?format=values", ""),
    (READ, STRONG, Value, "GET /scan/$DIR?consistency=local&values=true", ""),
    (READ, STRONG, Name, "GET /ls/$DIR?consistency=quorum", ""),
    (READ, STRONG, Value, "GET /scan/$DIR?consistency=quorum&values=true", ""),
    (READ, ANY, Value, "GET /watch/$DIR?mirror=true", ""),
    (READ, ANY, Name, "GET /rollout/$DIR?keys=true", ""),
    (READ, ANY, Status, "POST /rollout/$DIR", ""),
    (READ, ANY, Status, "GET /superseded/$DIR", ""),
    (WRITE, ANY, Status, "DELETE /superseded/$KEY?uuid=$UUID", ""),
    (WRITE, LOCAL, Status, "POST /resolve/$KEY?uuid=$UUID", r#"{"expected":{"uuid":"$UUID"},"data":1}"#),
    (READ, LOCAL, Value, "GET /kv/$KEY?at=now", ""),
    (READ, LOCAL, Value, "GET /scan/$DIR?at=now&values=true", ""),
    (READ, LOCAL, Status, "GET /diff/$DIR?at=now&values=true", ""),
    (READ, ANY, Status, "GET /log/$DIR", ""),
    (READ, ANY, Status, "GET /complete/$DIR", ""),
    (WRITE, LOCAL, Status, "POST /log/$DIR", "1"),
    (WRITE, LOCAL, Status, "POST /txn", r#"{"success":[{"append":{"prefix":"$DIR","data":1}}]}"#),
    (WRITE, LOCAL, Status, "POST /ack", r#"{"keys":["$DIR/n@0000000000000001-0000000001-000000000000"]}"#),

    (WRITE, ANY, Change, "PUT /kv/$KEY", "1"),
    (WRITE, ANY, Change, "PUT /kv/$NEW?ttl=1h", "1"),
    (WRITE, ANY, Change, "PUT /kv/$KEY | if-match: *", "1"),
    (WRITE, ANY, Change, "PUT /kv/$KEY | if-none-match: \"other\"", "1"),
    (WRITE, ANY, Status, "PUT /kv/$KEY | if-match: W/\"$UUID\"", "1"),
    (SWAP, ANY, Change, "PUT /kv/$KEY?wait=1s | if-match: \"$UUID\"", "1"),
    (SWAP, ANY, Change, "PUT /kv/$NEW | if-none-match: *", "1"),
    (SWAP, ANY, Status, "PUT /kv/$KEY | if-none-match: *", "1"),
    (WRITE, ANY, Change, "DELETE /kv/$KEY", ""),
    (WRITE, ANY, Change, "DELETE /kv/$KEY | if-match: *", ""),
    (SWAP, ANY, Change, "DELETE /kv/$KEY | if-match: \"$UUID\"", ""),
    (WRITE, ANY, Change, "POST /touch/$KEY?ttl=1h", ""),
    (SWAP, ANY, Change, "POST /touch/$KEY?ttl=1h | if-match: \"$UUID\"", ""),
    (ALL, ANY, Change, "PATCH /kv/$KEY | content-type: application/merge-patch+json", r#"{"a":1}"#),
    (READ | SWAP, ANY, Change, "PATCH /kv/$KEY | content-type: application/json-patch+json | if-match: \"$UUID\"",
        r#"[{"op":"copy","from":"/is","path":"/a"}]"#),
    (WRITE, LOCAL, Change, "DELETE /scan/$DIR", ""),
    (WRITE, LOCAL, Change, "DELETE /scan/$DIR | if-match: *", ""),
    (WRITE, LOCAL, Destroys, "DELETE /scan/$ZONE", ""),

    (SWAP, ANY, Change, "POST /cas/$KEY", r#"{"expected":{"uuid":"$UUID"},"data":1}"#),
    (SWAP, ANY, Change, "POST /cas/$KEY?queue=true", r#"{"expected":{"timestamp":$TIME},"data":1}"#),
    (SWAP, ANY, Change, "POST /cas/$KEY", r#"{"expected":{"uuid":"$UUID","timestamp":$TIME},"data":1}"#),
    (SWAP, ANY, Change, "POST /cas/$NEW", r#"{"expected":{"absent":true},"data":1}"#),
    (SWAP, ANY, Status, "POST /cas/$KEY", r#"{"expected":{"absent":true},"data":1}"#),
    (WRITE, ANY, Change, "POST /cas/$KEY", r#"{"expected":{"exists":true},"data":1}"#),
    (ALL, ANY, Change, "POST /cas/$KEY", r#"{"expected":{"data":$VALUE},"data":1}"#),

    (READ, ATOMIC, Value, "POST /txn", r#"{"success":[{"get":{"key":"$KEY"}}]}"#),
    (READ, ATOMIC, Status, "POST /txn", r#"{"compare":[{"key":"$KEY","expected":{"data":1}}]}"#),
    (READ, ATOMIC, Value, "POST /txn",
        r#"{"compare":[{"key":"$KEY","expected":{"absent":true}}],"failure":[{"get":{"key":"$KEY"}}]}"#),
    (WRITE, ATOMIC, Change, "POST /txn", r#"{"success":[{"put":{"key":"$KEY","data":1}}]}"#),
    (WRITE, ATOMIC, Change, "POST /txn", r#"{"success":[{"delete":{"key":"$KEY"}}]}"#),
    (ALL, ATOMIC, Change, "POST /txn", r#"{"success":[{"patch":{"key":"$KEY","merge":{"a":1}}}]}"#),
    (SWAP, ATOMIC, Change, "POST /txn",
        r#"{"compare":[{"key":"$KEY","expected":{"uuid":"$UUID"}}],"success":[{"put":{"key":"$KEY","data":1}}]}"#),
    (SWAP, ATOMIC, Change, "POST /txn?wait=1s",
        r#"{"compare":[{"key":"$KEY","expected":{"timestamp":$TIME}}],"success":[{"delete":{"key":"$KEY"}}]}"#),
    (SWAP, ATOMIC, Change, "POST /txn",
        r#"{"compare":[{"key":"$NEW","expected":{"absent":true}}],"success":[{"put":{"key":"$NEW","data":1}}]}"#),
    (READ | SWAP, ATOMIC, Change, "POST /txn",
        r#"{"compare":[{"key":"$KEY","expected":{"uuid":"$UUID"}}],"success":[{"patch":{"key":"$KEY","merge":{"a":1}}}]}"#),
    (WRITE, ATOMIC, Change, "POST /txn",
        r#"{"compare":[{"key":"$NEW","expected":{"absent":true}}],"success":[{"put":{"key":"$KEY","data":1}}]}"#),
    (WRITE, ATOMIC, Change, "POST /txn",
        r#"{"compare":[{"key":"$KEY","expected":{"exists":true}}],"success":[{"put":{"key":"$KEY","data":1}}]}"#),
    (WRITE, ATOMIC, Change, "POST /txn",
        r#"{"compare":[{"key":"$KEY","expected":{"absent":true}}],"failure":[{"put":{"key":"$KEY","data":1}}]}"#),

    (READ, LOCAL, Value, "POST /batch", r#"{"operations":[{"get":{"key":"$KEY"}}]}"#),
    (WRITE, LOCAL, Change, "POST /batch", r#"{"operations":[{"put":{"key":"$KEY","data":1}}]}"#),
    (SWAP, LOCAL, Change, "POST /batch", r#"{"operations":[{"delete":{"key":"$KEY"},"expected":{"uuid":"$UUID"}}]}"#),
    (SWAP, LOCAL, Status, "POST /batch", r#"{"operations":[{"put":{"key":"$KEY","data":1},"expected":{"absent":true}}]}"#),

    (READ, ANY, Value, "GET /v1/kv/$KEY", ""),
    (READ, ANY, Value, "GET /v1/kv/$KEY?raw&stale", ""),
    (READ, ANY, Value, "GET /v1/kv/$KEY?index=2&wait=1s", ""),
    (READ, ANY, Filtered, "GET /v1/kv/$DIR?recurse", ""),
    (READ, ANY, Filtered, "GET /v1/kv/$DIR/?keys&separator=/", ""),
    (WRITE, ANY, Change, "PUT /v1/kv/$KEY", "1"),
    (SWAP, ANY, Change, "PUT /v1/kv/$KEY?cas=$TIME", "1"),
    (SWAP, ANY, Change, "PUT /v1/kv/$NEW?cas=0", "1"),
    (SWAP, STRONG, Change, "PUT /v1/kv/$KEY?acquire=$SESSION", "1"),
    (SWAP, STRONG, Status, "PUT /v1/kv/$KEY?release=$SESSION", "1"),
    (WRITE, ANY, Change, "DELETE /v1/kv/$KEY", ""),
    (SWAP, ANY, Change, "DELETE /v1/kv/$KEY?cas=$TIME", ""),
    (WRITE, ANY, Change, "DELETE /v1/kv/$DIR?recurse", ""),
    (WRITE, ANY, Destroys, "DELETE /v1/kv/$ZONE/key?recurse", ""),

    (READ, ANY, Value, "PUT /v1/txn", r#"[{"KV":{"Verb":"get","Key":"$KEY"}}]"#),
    (READ, ANY, Status, "PUT /v1/txn", r#"[{"KV":{"Verb":"check-index","Key":"$KEY","Index":$TIME}}]"#),
    (READ, ANY, Status, "PUT /v1/txn", r#"[{"KV":{"Verb":"check-not-exists","Key":"$NEW"}}]"#),
    (READ, STRONG, Status, "PUT /v1/txn", r#"[{"KV":{"Verb":"check-session","Key":"$KEY"}}]"#),
    (WRITE, ANY, Change, "PUT /v1/txn", r#"[{"KV":{"Verb":"set","Key":"$KEY"}}]"#),
    (WRITE, ANY, Change, "PUT /v1/txn", r#"[{"KV":{"Verb":"delete","Key":"$KEY"}}]"#),
    (SWAP, ANY, Change, "PUT /v1/txn", r#"[{"KV":{"Verb":"delete-cas","Key":"$KEY","Index":$TIME}}]"#),
    (SWAP, ATOMIC, Change, "PUT /v1/txn",
        r#"[{"KV":{"Verb":"cas","Key":"$KEY","Index":$TIME}},{"KV":{"Verb":"cas","Key":"$NEW","Index":0}}]"#),
    (ALL, ATOMIC, Change, "PUT /v1/txn",
        r#"[{"KV":{"Verb":"check-not-exists","Key":"$NEW"}},{"KV":{"Verb":"set","Key":"$KEY"}}]"#),
    (SWAP, STRONG, Change, "PUT /v1/txn",
        r#"[{"KV":{"Verb":"lock","Key":"$KEY","Session":"$SESSION"}},{"KV":{"Verb":"unlock","Key":"$KEY","Session":"$SESSION"}}]"#),
];

/// Requests that wait for a change of `$KEY`, of `$NEW`, or of their folder.
#[rustfmt::skip]
pub const WAITING_FORMS: &[KeyForm] = &[
    (READ, ANY, Value, "GET /kv/$NEW?wait=5m", ""),
    (READ, ANY, Value, "GET /cas/$KEY?wait=5m | if-none-match: \"$UUID\"", ""),
    (READ, ANY, Name, "GET /ls/$DIR?wait=5m | if-none-match: *", ""),
    (READ, ANY, Value, "GET /scan/$DIR?wait=5m&values=true | if-none-match: *", ""),
    (READ, STRONG, Name, "GET /scan/$DIR?wait=5m&consistency=quorum | if-none-match: *", ""),
    (READ, ANY, Value, "GET /v1/kv/$KEY?wait=5m&index=$TIME", ""),
    (SWAP, ANY, Change, "PUT /kv/$KEY?wait=5m | if-none-match: *", "1"),
    (WRITE, ANY, Change, "DELETE /kv/$NEW?wait=5m | if-match: *", ""),
    (WRITE, ANY, Change, "POST /touch/$NEW?wait=5m&ttl=1h | if-match: *", ""),
    (ALL, ANY, Change, "PATCH /kv/$KEY?wait=5m | content-type: application/json-patch+json",
        r#"[{"op":"test","path":"/is","value":1}]"#),
    (SWAP, ANY, Change, "POST /cas/$KEY?wait=5m", r#"{"expected":{"absent":true},"data":1}"#),
    (WRITE, ATOMIC, Change, "POST /txn?wait=5m",
        r#"{"compare":[{"key":"$KEY","expected":{"absent":true}}],"failure":[{"put":{"key":"$KEY","data":1}}]}"#),
];

/// Who may make a request that names no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    Anyone,
    /// Any caller that has a scope.
    Known,
    Metrics,
    /// Any caller that may swap some strong key.
    Locker,
    Admin,
    /// It depends on the prefix. Only the contents of the response are judged.
    Unjudged,
}

/// None of these changes what the other forms see.
pub const NODE_FORMS: &[(Who, &str, &str)] = &[
    (Who::Anyone, "GET /health/live", ""),
    (Who::Anyone, "GET /health/ready", ""),
    (Who::Anyone, "GET /health/readable", ""),
    (Who::Anyone, "GET /health/strong", ""),
    (Who::Anyone, "GET /openapi.json", ""),
    (Who::Anyone, "GET /ui/", ""),
    (Who::Anyone, "GET /tunnel", ""),
    (Who::Anyone, "GET /v1/status/leader", ""),
    (Who::Anyone, "GET /v1/status/peers", ""),
    (Who::Known, "GET /v1/agent/self", ""),
    (Who::Known, "POST /merge", r#"{"ours":1,"theirs":1}"#),
    (Who::Known, "GET /cluster", ""),
    (Who::Known, "GET /cluster/mode", ""),
    (Who::Known, "GET /quorum", ""),
    (Who::Known, "GET /rollouts", ""),
    (Who::Known, "GET /copies?min=1 | kvs-seen: AA", ""),
    (Who::Metrics, "GET /metrics", ""),
    (Who::Locker, "PUT /v1/session/create", "{}"),
    (Who::Locker, "PUT /v1/session/renew/$SESSION", ""),
    (Who::Locker, "PUT /v1/session/destroy/00000000-0000-4000-8000-000000000000", ""),
    (Who::Admin, "POST /cluster/sync", ""),
    (Who::Admin, "PUT /cluster/mode", r#"{"mode":"normal"}"#),
    (Who::Admin, "POST /cluster/leave", r#"{"name":"nobody"}"#),
    (Who::Admin, "PUT /quorum", r#"{"voters":[]}"#),
    (Who::Admin, "GET /sites", ""),
    (Who::Admin, "GET /sites/nobody", ""),
    (Who::Admin, "PUT /sites/nobody | if-match: *", "{}"),
    (Who::Admin, "DELETE /sites/nobody", ""),
    (Who::Admin, "GET /admissions", ""),
    (Who::Admin, "POST /admissions", r#"{"sites":["nobody"]}"#),
    (Who::Admin, "GET /admin/backup", ""),
    (Who::Admin, "POST /admin/backup", "{}"),
    (Who::Admin, "GET /access/revocations", ""),
    (Who::Admin, "POST /access/revocations", r#"{"jti":"nobody"}"#),
    (Who::Unjudged, "GET /v1/session/info/$SESSION", ""),
    (Who::Unjudged, "GET /v1/session/node/n1", ""),
    (Who::Unjudged, "GET /v1/session/list", ""),
    (Who::Unjudged, "GET /scan/?values=true&limit=1000", ""),
    (Who::Unjudged, "GET /scan/strong?consistency=quorum&values=true&limit=1000", ""),
    (Who::Unjudged, "GET /watch/?mirror=true", ""),
    (Who::Unjudged, "GET /rollout/strong?keys=true", ""),
    (Who::Unjudged, "GET /superseded/", ""),
    (Who::Unjudged, "GET /v1/kv/?recurse", ""),
    (Who::Unjudged, "GET /v1/kv/rw?keys", ""),
    (Who::Unjudged, "GET /v1/kv/strong/@rw?recurse", ""),
];
