// A client for kvs. Copy this file into your program; it needs only Node.js 18.
//
// It reads KVS_URL (nodes, separated by commas), KVS_CA (a PEM file), and KVS_TOKEN or
// KVS_TOKEN_FILE, which is read again for each request. A string is stored as text, a Uint8Array as
// it is, and anything else as JSON. As always in JavaScript, integers above 2^53 are rounded when
// they are read.

import { randomUUID } from 'node:crypto';
import { readFileSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import { text } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';

const SILENCE_MS = 7000; // a node answers within 5 s, and a watch has a heartbeat every 3 s
const PATIENCE_MS = 20_000; // how long a request keeps trying
const PAUSE_MS = 100;
const TEMPORARY = [408, 429, 502, 503, 504];

/** `code` is the node's error code, `unavailable`, `outcome_unknown` or `lock_lost`. */
export class KvsError extends Error {
  constructor(code, detail, { current, freshUuid, isTemporary = false, inDoubt = false } = {}) {
    super(`${code}: ${detail}`);
    this.code = code;
    this.current = current; // the key's envelope, if a condition failed
    this.freshUuid = freshUuid; // replaces a uuid that was dated by a wrong clock
    this.isTemporary = isTemporary;
    this.inDoubt = inDoubt; // whether some try of the request may have taken effect
  }
}

/** Uses one node until it fails, and then the next. */
export class Client {
  #nodes;

  constructor({ url, token, ca, tokenFile } = {}) {
    url ||= process.env.KVS_URL || 'http://127.0.0.1:8080';
    if (!tokenFile) token ||= process.env.KVS_TOKEN;
    tokenFile = token ? undefined : tokenFile || process.env.KVS_TOKEN_FILE;
    ca ||= process.env.KVS_CA;
    const urls = url.split(',').map((one) => one.trim());
    if (!urls.every((one) => /^https?:\/\//.test(one))) {
      throw new TypeError(`each URL must start with http:// or https://: ${url}`);
    }
    this.#nodes = new Nodes({
      urls: urls.map((one) => new URL(one)),
      token: tokenFile ? readFileSync(tokenFile, 'utf8') : token,
      tokenFile,
      ca: ca ? readFileSync(ca) : undefined,
    });
  }

  /** Returns the value of `key`, or `undefined` if it has none. */
  async get(key) {
    const found = await this.#read(key);
    return found && decode(found);
  }

  /** Stores a value, which expires after `ttl` seconds if that is given. */
  async put(key, value, { ttl } = {}) {
    await this.#write(key, ttl === undefined ? '' : `?ttl=${duration(ttl)}`, encode(value), {});
  }

  /** Deletes `key` if it exists. */
  async delete(key) {
    await this.#write(key, '', { type: 'text/plain' }, {}, 'DELETE');
  }

  /** Returns a Map of the keys under `prefix` and their values. It is not a snapshot. */
  async list(prefix) {
    const values = new Map();
    for (let page = { next: '' }; 'next' in page; ) {
      const path = `/scan/${quote(prefix)}?values=true&limit=1000&after=${quote(page.next)}`;
      page = JSON.parse(await this.#nodes.request('GET', path));
      for (const item of page.items) values.set(item.key, decode(item));
    }
    return values;
  }

  /**
   * Runs `{ compare, success, failure }` as `kvs txn --help` describes it, and returns `{ succeeded,
   * results }`. It never runs twice. After the error `outcome_unknown`, it may have run.
   */
  async txn(lists) {
    const headers = { 'content-type': 'application/json' };
    const body = JSON.stringify(lists);
    return JSON.parse(await this.#nodes.request('POST', '/txn', { body, headers }));
  }

  /**
   * Replaces the value with `change(value)`, keeps its expiry, and returns the new value.
   *
   * `change` runs again if another client writes first, but only one result is stored. After the
   * error `outcome_unknown`, one may have been. Only a key under strong/ is safe from updates on
   * other nodes.
   */
  async update(key, change) {
    for (;;) {
      const old = await this.#read(key);
      const value = await change(old && decode(old));
      const condition = old ? { 'if-match': `"${old.uuid}"` } : { 'if-none-match': '*' };
      try {
        await this.#write(key, '?queue=true&ttl=keep', encode(value, old), condition);
        return value;
      } catch (error) {
        if (error.code !== 'precondition_failed') throw error;
      }
    }
  }

  /**
   * Returns a complete copy of `prefix` and the keys under it, which stays current until it is
   * closed. Calls `onChange(mirror)` once the copy is complete, and after each change. The copy
   * never shows a part of a transaction that its node has committed.
   */
  mirror(prefix, onChange) {
    return new Promise((resolve, reject) => {
      const changed = async (mirror) => {
        try {
          await onChange?.(mirror);
        } catch (error) {
          // The next change may be the correction.
          console.error('the callback of a kvs mirror has failed:', error);
        }
        resolve(mirror);
      };
      new Mirror(this.#nodes, prefix, changed, reject);
    });
  }

  /**
   * Waits for the lock `key`, and holds it while `work({ token, held, signal })` runs. If this
   * process dies, the lock is free after `ttl` seconds.
   *
   * `token` is the fencing token, which is greater than that of any earlier holder. If the lock
   * cannot be renewed, `held()` turns false and `signal` aborts while a third of the lease is left,
   * and the call ends with `lock_lost`.
   */
  async lock(key, work, { ttl = 15 } = {}) {
    const lock = new Lock(this.#nodes, key, ttl);
    while (!(await lock.acquire()));
    lock.keep();
    try {
      return await work({ token: lock.token, held: () => lock.isHeld(), signal: lock.lost.signal });
    } finally {
      await lock.release();
      lock.lost.signal.throwIfAborted();
    }
  }

  async #read(key) {
    try {
      return JSON.parse(await this.#nodes.request('GET', `/kv/${quote(key)}?format=envelope`));
    } catch (error) {
      if (error.code !== 'key_not_found') throw error;
    }
  }

  async #write(key, query, { body, type }, condition, method = 'PUT') {
    const version = uuid7();
    const headers = { 'content-type': type, 'idempotency-key': version, ...condition };
    try {
      await this.#nodes.request(method, `/kv/${quote(key)}${query}`, { body, headers });
    } catch (error) {
      if (error.code === 'key_not_found') return; // there is nothing to delete
      if (!error.inDoubt) throw error;
      if (error.code === 'precondition_failed') {
        // The voters give every try the same answer.
        if (key.startsWith('strong/')) throw error;
        // The write that came first may have been our own, through another node.
        const own = this.#nodes.request('GET', `/history/${quote(key)}?uuid=${version}`);
        if ((await own.catch(() => null)) !== null) return;
      }
      throw new KvsError('outcome_unknown', `${key} may have been written (${error.message})`);
    }
  }
}

class Nodes {
  constructor({ urls, token, tokenFile, ca }) {
    Object.assign(this, { urls, token, tokenFile, ca, current: 0 });
  }

  authorization() {
    try {
      if (this.tokenFile) this.token = readFileSync(this.tokenFile, 'utf8').trim() || this.token;
    } catch {
      // The file may be empty or missing for a moment while it is replaced.
    }
    return this.token ? { authorization: `Bearer ${this.token.trim()}` } : {};
  }

  /** Repeats a request on one node after another, and returns the body of the response. */
  async request(method, path, { patience = PATIENCE_MS, ...options } = {}) {
    const deadline = performance.now() + patience;
    let inDoubt = false;
    for (;;) {
      const node = this.current;
      try {
        return await text(this.send(node, method, path, options));
      } catch (error) {
        if (error.freshUuid && !inDoubt && performance.now() < deadline) {
          options.headers['idempotency-key'] = error.freshUuid;
          continue;
        }
        error.inDoubt = inDoubt ||= error.inDoubt;
        if (!error.isTemporary) throw error;
        // Local keys are best written on one node, so wait for one that is only busy.
        if (!['rate_limited', 'overloaded'].includes(error.code)) this.leave(node);
        // The next node could not tell that it is a retry.
        if (inDoubt && path === '/txn') {
          throw new KvsError('outcome_unknown', `the transaction may have run (${error.message})`);
        }
        if (performance.now() > deadline) throw error;
      }
      await sleep(PAUSE_MS);
    }
  }

  /** Tries a request once, and yields the response in pieces. `fetch` cannot be given a CA. */
  async *send(node, method, path, { body, headers, signal, silence = SILENCE_MS }) {
    const url = this.urls[node];
    const isTls = url.protocol === 'https:';
    const request = (isTls ? https : http).request(url, {
      method,
      path: url.pathname.replace(/\/$/, '') + path,
      headers: { ...this.authorization(), ...headers },
      ca: this.ca,
      signal,
    });
    const timer = setTimeout(() => request.destroy(new Error('no response')), silence);
    let isSent = false;
    request.on('socket', (socket) => {
      if (request.reusedSocket) isSent = true;
      else socket.once(isTls ? 'secureConnect' : 'connect', () => (isSent = true));
    });
    try {
      const response = await new Promise((resolve, reject) => {
        request.on('response', resolve).on('error', reject).end(body);
      });
      if (response.statusCode >= 300) throw rejection(response.statusCode, await text(response));
      for await (const piece of response.setEncoding('utf8')) {
        timer.refresh();
        yield piece;
      }
    } catch (error) {
      if (error instanceof KvsError) throw error;
      const advice = error.message.includes('certificate') ? '; check KVS_CA' : '';
      const detail = `${url.origin}: ${error.message || error.code}${advice}`;
      throw new KvsError('unavailable', detail, { isTemporary: true, inDoubt: isSent });
    } finally {
      clearTimeout(timer);
    }
  }

  leave(node) {
    // Another request may have moved on already.
    if (this.current === node) this.current = (node + 1) % this.urls.length;
  }
}

/**
 * Keeps its last values while no node answers. After a permanent error, such as an expired token,
 * reading it throws that error. With a token file, it waits for a new token instead.
 */
class Mirror {
  #values;
  #end = new AbortController();

  constructor(nodes, prefix, onChange, onError) {
    const events = this.#events(nodes, `/watch/${quote(prefix)}?mirror=true`);
    this.#follow(events, onChange).catch((error) => {
      if (this.#values && !this.#end.signal.aborted) console.error('a kvs mirror stopped:', error);
      this.#end.abort(error);
      onError(error);
    });
  }

  /** Returns the value of `key`, which includes the prefix. */
  get(key) {
    this.#end.signal.throwIfAborted();
    return this.#values.get(key);
  }

  /** Returns a Map of all keys and values. */
  all() {
    this.#end.signal.throwIfAborted();
    return new Map(this.#values);
  }

  close() {
    this.#end.abort(new Error('the mirror is closed'));
  }

  async #follow(events, onChange) {
    let values = new Map();
    const changes = new Map();
    for await (const [name, data] of events) {
      if (name === 'reset') {
        values = new Map();
        changes.clear();
      } else if (['put', 'delete', 'expire'].includes(name)) {
        changes.set(data.key, name === 'put' && data);
      } else if (name === 'ready' && (changes.size > 0 || values !== this.#values)) {
        for (const [key, envelope] of changes) {
          if (envelope) values.set(key, decode(envelope));
          else values.delete(key);
        }
        changes.clear();
        this.#values = values;
        await onChange(this);
      }
    }
  }

  async *#events(nodes, path) {
    const { signal } = this.#end;
    const deadline = performance.now() + PATIENCE_MS;
    const headers = {};
    // It follows the client to another node, but a broken stream must not move the writes.
    let node = nodes.current;
    let followed = node;
    for (;;) {
      try {
        for await (const block of blocks(nodes.send(node, 'GET', path, { headers, signal }))) {
          signal.throwIfAborted();
          if (block.id) headers['last-event-id'] = block.id;
          if (block.event) yield [block.event, JSON.parse(block.data)];
          if (nodes.current === node) followed = node;
          if (nodes.current !== followed) break;
        }
        throw new KvsError('unavailable', 'the stream ended', { isTemporary: true });
      } catch (error) {
        if (error.code === 'unauthenticated' && nodes.tokenFile && this.#values) {
          console.error('a kvs mirror is waiting for a new token:', error.message);
          await sleep(20 * PAUSE_MS, null, { signal });
        } else if (!error.isTemporary || (!this.#values && performance.now() > deadline)) {
          throw error;
        }
      }
      node = (node + 1) % nodes.urls.length;
      if (nodes.current !== followed) node = followed = nodes.current;
      await sleep(5 * PAUSE_MS, null, { signal });
    }
  }
}

class Lock {
  lost = new AbortController();
  released = new AbortController();
  mine = { text: uuid7() };

  constructor(nodes, key, ttl) {
    if (!key.startsWith('strong/')) {
      throw new TypeError(`only a lock under strong/ holds on all nodes; use strong/${key}`);
    }
    if (!(ttl >= 1)) {
      throw new TypeError('ttl must be at least 1 second, so that the lock can be renewed');
    }
    this.nodes = nodes;
    this.key = key;
    this.lease = { ...this.mine, ttl: duration(ttl) };
    this.third = (ttl * 1000) / 3;
    // Each node gets its share of the time, in case one of them hangs.
    this.promptly = { patience: this.third, silence: this.third / nodes.urls.length };
  }

  async acquire() {
    try {
      await this.swap({ absent: true }, this.lease, { query: '?wait=2s' }).catch((error) => {
        // An earlier try may have taken the lock.
        if (error.current?.text !== this.mine.text) throw error;
      });
      // It is unknown when the lease began, so begin it again.
      this.renewed = performance.now();
      this.token = (await this.swap(this.mine, this.lease)).timestamp;
      return this.until(1) > 0;
    } catch (error) {
      if (error.code !== 'precondition_failed') throw error;
      return false;
    }
  }

  async keep() {
    const { signal } = this.released;
    try {
      while (!signal.aborted && !this.lost.signal.aborted) {
        clearTimeout(this.expiry);
        this.expiry = setTimeout(() => this.lose(), this.until(2));
        await sleep(this.until(1), null, { signal });
        const sent = performance.now();
        await this.swap(this.mine, this.lease, this.promptly);
        this.renewed = sent;
      }
    } catch {
      if (!signal.aborted) this.lose();
    }
  }

  isHeld() {
    // The timer is late after a pause, or during work that never yields.
    if (this.until(2) === 0) this.lose();
    return !this.lost.signal.aborted;
  }

  async release() {
    this.isHeld();
    clearTimeout(this.expiry);
    this.released.abort();
    // If no node answers, the lock expires.
    await this.swap(this.mine, { delete: true }, this.promptly).catch((error) => {
      if (error.code === 'precondition_failed' && !error.inDoubt) this.lose();
    });
  }

  lose() {
    const detail = `${this.key} was taken away or could not be renewed in time`;
    this.lost.abort(new KvsError('lock_lost', detail));
  }

  /** The milliseconds until so many thirds of the lease have passed. */
  until(thirds) {
    return Math.max(0, this.renewed + thirds * this.third - performance.now());
  }

  async swap(expected, change, { query = '', ...limits } = {}) {
    const body = JSON.stringify({ expected, ...change });
    const options = { body, headers: { 'content-type': 'application/json' }, ...limits };
    return JSON.parse(await this.nodes.request('POST', `/cas/${quote(this.key)}${query}`, options));
  }
}

/** Parses Server-Sent Events, and drops one that is cut off. */
async function* blocks(pieces) {
  let block = {};
  let rest = '';
  for await (const piece of pieces) {
    const lines = piece.split('\n');
    lines[0] = rest + lines[0];
    rest = lines.pop();
    for (const line of lines) {
      if (line) {
        const colon = line.indexOf(': ');
        block[line.slice(0, colon)] = line.slice(colon + 2);
      } else {
        yield block;
        block = {};
      }
    }
  }
}

function rejection(status, body) {
  let problem = { code: 'unavailable', detail: `status ${status} from a server that is not kvs` };
  try {
    problem = { ...problem, ...JSON.parse(body) };
  } catch {
    // It is a proxy's error page.
  }
  return new KvsError(problem.code, problem.detail, {
    current: problem.current,
    freshUuid: problem.fresh_uuid,
    isTemporary: TEMPORARY.includes(status),
    inDoubt: [500, 502, 504].includes(status),
  });
}

/** A value keeps the content type of `old` if it fits. */
function encode(value, old = {}) {
  const wasJson = 'data' in old;
  const isBytes = value instanceof Uint8Array;
  const isJson = !isBytes && (wasJson || typeof value !== 'string');
  const kept = isJson === wasJson ? old.content_type : undefined;
  if (isBytes) return { body: value, type: kept ?? 'application/octet-stream' };
  if (!isJson) return { body: value, type: kept ?? 'text/plain; charset=utf-8' };
  const body = JSON.stringify(value);
  if (body === undefined || Number.isNaN(value)) throw new TypeError(`cannot store ${value}`);
  return { body, type: kept ?? 'application/json' };
}

function decode(envelope) {
  if ('data' in envelope) return envelope.data;
  if (!('text' in envelope)) return Buffer.from(envelope.data_base64, 'base64');
  const isBytes = envelope.content_type === 'application/octet-stream';
  return isBytes ? Buffer.from(envelope.text) : envelope.text;
}

const quote = (key) => key.split('/').map(encodeURIComponent).join('/');
const duration = (seconds) => `${Math.round(seconds * 1000)}ms`;

/** The date in this kind of uuid lets the voters refuse a retry that they have forgotten. */
function uuid7() {
  const date = Date.now().toString(16).padStart(12, '0');
  return `${date.slice(0, 8)}-${date.slice(8)}-7${randomUUID().slice(15)}`;
}
