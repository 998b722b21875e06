// Uses the types that openapi-typescript generated. The argument is a node's URL.

import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { components, paths } from "./kvs.js";

type Envelope = components["schemas"]["Envelope"];

const client = createClient<paths>({ baseUrl: process.argv[2] });
const params = { path: { key: "ts/a" } };
const path = { prefix: "ts" };

const written = await client.PUT("/kv/{key}", {
  params,
  body: "plain text",
  bodySerializer: (body) => body,
  headers: { "Content-Type": "text/plain" },
});
const read = await client.GET("/kv/{key}", { params, parseAs: "text" });
assert.equal(read.data, "plain text");
const since = read.response.headers.get("kvs-position")!;

const swap = (expected: components["schemas"]["ExpectedBody"]) =>
  client.POST("/cas/{key}", { params, body: { expected, data: false } });
assert.equal((await swap({ absent: true })).error?.current?.text, "plain text");
const { uuid, timestamp } = (await client.GET("/cas/{key}", { params })).data!;
assert.equal(uuid, written.data?.uuid);
assert.equal((await swap({ uuid, timestamp })).data?.swapped, true);

await client.PATCH("/kv/{key}", {
  params: { path: { key: "ts/b" } },
  body: { n: 1 },
  headers: { "Content-Type": "application/merge-patch+json" },
});

const values: unknown[] = [];
const query = { values: true, limit: 1, after: "" };
do {
  const { data: page } = await client.GET("/scan/{prefix}", { params: { path, query } });
  assert(typeof page === "object" && !Array.isArray(page));
  values.push(...page.items.map((item) => item.data));
  query.after = page.next ?? "";
} while (query.after);
assert.deepEqual(values, [false, { n: 1 }]);

const watch = await client.GET("/watch/{prefix}", {
  params: { path, query: { since } },
  parseAs: "stream",
});
const reader = watch.data!.pipeThrough(new TextDecoderStream()).getReader();
let received = "";
let line;
while (!(line = /^data: (.*)\n/m.exec(received))) {
  const { value } = await reader.read();
  assert(value, "the watch ended early");
  received += value;
}
const event: Envelope = JSON.parse(line[1]);
assert.deepEqual([event.key, event.data], ["ts/a", false]);
await reader.cancel();
