// Safely updates a JSON value in kvs while other clients are updating it too.
// With `queue=true` they take turns, instead of all retrying at once.
const url = process.env.KVS_URL ?? "http://127.0.0.1:8080";

export async function update(key, change) {
  for (;;) {
    const old = await fetch(`${url}/kv/${key}`);
    if (!old.ok && old.status !== 404) throw new Error(await old.text());
    const known = old.ok ? { "If-Match": old.headers.get("etag") } : { "If-None-Match": "*" };
    const body = JSON.stringify(change(old.ok ? await old.json() : undefined));
    const headers = { "Content-Type": "application/json", ...known };
    const put = await fetch(`${url}/kv/${key}?queue=true`, { method: "PUT", headers, body });
    if (put.ok) return;
    if (put.status !== 412) throw new Error(await put.text()); // 412: another client wrote first
  }
}

// node update.mjs app/hits 10
const [key, times] = process.argv.slice(2);
for (let n = 0; n < Number(times ?? 0); n += 1) await update(key, (hits = 0) => hits + 1);
