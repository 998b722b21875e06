// Runs the client scenario with fetch. Usage: node.mjs URL FRONTEND
const [url, door] = process.argv.slice(2);
const key = `${url}/kv/outside/node-${door}`;

async function send(method, path, body, headers = {}) {
  const answer = await fetch(path, { method, body, headers });
  return { status: answer.status, headers: answer.headers, text: await answer.text() };
}

function check(holds, what, answer) {
  if (holds) return;
  console.error(what, answer.status, Object.fromEntries(answer.headers), answer.text.slice(0, 600));
  process.exit(1);
}

const json = { "content-type": "application/json" };
await send("DELETE", key);
let answer = await send("PUT", key, '{"a": 1}\n', json);
check(answer.status === 201, "a put creates the key", answer);
const first = JSON.parse(answer.text).uuid;

answer = await send("GET", key);
check(answer.text === '{"a": 1}\n', "the value round-trips", answer);
const tag = answer.headers.get("etag");
answer = await send("GET", `${key}?format=envelope`);
check(JSON.parse(answer.text).data?.a === 1, "a JSON value is shown as JSON", answer);

answer = await send("PUT", key, '{"a": 2}', { ...json, "if-match": tag });
if (tag.startsWith("W/")) {
  // The proxy weakened the ETag, and weak tags never satisfy If-Match (RFC 9110, 13.1.1).
  check(answer.status === 412, "a weak tag is rejected", answer);
  check(answer.text.includes("compress"), "the error mentions compression", answer);
  answer = await send("PUT", key, '{"a": 2}', { ...json, "if-match": `"${first}"` });
}
check(answer.status === 200, "a swap on the current version succeeds", answer);
const second = JSON.parse(answer.text).uuid;
answer = await send("PUT", key, '{"a": 3}', { ...json, "if-match": `"${first}"` });
check(answer.status === 412, "a swap on an old version is rejected", answer);
check(JSON.parse(answer.text).current.uuid === second, "the error includes the current version", answer);

answer = await send("PUT", `${key}?ttl=3s`);
check(answer.status === 400, "an empty put without a type is rejected", answer);
answer = await send("GET", key);
check(answer.text === '{"a": 2}', "the value is unchanged", answer);
answer = await send("PUT", key, "", { "content-type": "text/plain" });
check(answer.status === 200, "an empty value with a type is stored", answer);

// Outside a browser, `fetch` does not mark its requests as cross-origin.
answer = await send("PUT", `${key}?ttl=soon`, "x".repeat(300_000), { "content-type": "text/plain" });
check(answer.status === 400, "a bad duration is rejected after the body was sent", answer);
answer = await send("GET", key);
check(answer.status === 200, "the client still works after an early error", answer);

answer = await send("DELETE", key);
check(answer.status === 200, "a delete succeeds", answer);
answer = await send("GET", key);
check(answer.status === 404, "the deleted key is gone", answer);
