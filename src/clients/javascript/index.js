// A client for kvs.
//
// It reads KVS_URL (nodes, separated by commas), KVS_CA (a PEM file), and KVS_TOKEN or
// KVS_TOKEN_FILE, which is read again for each request. A string is stored as text, a Uint8Array as
// it is, and anything else as JSON. As always in JavaScript, integers above 2^53 are rounded when
// they are read.
//
// tsc generates index.d.ts from the comments in index.js.

import { randomUUID } from 'node:crypto';
import { readFileSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import { text } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import { urlToHttpOptions } from 'node:url';

const SILENCE_MS = 7000; // a node answers within 5 s, and a watch has a heartbeat every 3 s
const PATIENCE_MS = 20_000; // how long a request keeps trying
const PAUSE_MS = 100;
const SEEN_KEYS_MAX = 10_000;
const SEEN_TOKENS_MAX = 16; // a node accepts no more in one request
const TEMPORARY = [408, 429, 502, 503, 504];
// The voters give every try of a strong write the same one of these answers.
const FINAL = ['precondition_failed', 'patch_failed', 'not_json'];

// Where a request may be repeated after a try that may have taken effect.
const READ = 'read'; // anywhere, because it has no effect
const STRONG = 'strong'; // anywhere, because the voters know its uuid
const ANY_NODE = 'any node'; // a local put or delete, which has no condition to pass twice
const SAME_NODE = 'same node'; // any other local write, because only that node has its receipt

/**
 * @typedef {object} Version Identifies one write of a key.
 * @property {string} uuid
 * @property {number} timestamp In microseconds since 1970.
 */

/** @typedef {{ value: any, version: Version }} Entry */

/**
 * @typedef {object} Swap
 * @property {boolean} swapped
 * @property {Version} [version] If the swap won, the new version, unless only a lost response had
 *   it. If it lost, the current version, unless the key does not exist.
 * @property {any} [value] If the swap lost, the current value, unless the token may not read it.
 */

/**
 * @typedef {object} Txn
 * @property {{ key: string, expected: object }[]} [compare]
 * @property {object[]} [success]
 * @property {object[]} [failure]
 */

/**
 * @typedef {object} Mirror Keeps its last values while no node answers. After a permanent error,
 *   such as an expired token, reading it throws that error. With a token file, it waits for a new
 *   token instead.
 * @property {(key: string) => any} get Returns the value of `key`, which includes the prefix.
 * @property {() => Map<string, any>} all Returns all keys and values.
 * @property {() => void} close
 */

/** @typedef {{ token: number, held: () => boolean, signal: AbortSignal }} Lease */

/** `code` is the node's error code, `unavailable`, `outcome_unknown` or `lock_lost`. */
export class KvsError extends Error {
  /**
   * @param {string} code
   * @param {string} detail
   */
  constructor(code, detail) {
    super(`${code}: ${detail}`);
    this.code = code;
  }
}

/** The failure of one try of a request. */
class Failure extends KvsError {
  /** @type {Record<string, any> | undefined} the key's envelope, if a condition failed */
  current;
  /** @type {string | undefined} replaces a uuid that was dated by a wrong clock */
  freshUuid;
  /** @type {string | undefined} */
  seen;
  isTemporary = false;
  isFromProxy = false;
  inDoubt = false; // whether this try may have taken effect
}

/**
 * Uses one node until it fails, and then the next.
 *
 * It reads its own writes on any node, or fails with `not_seen_yet`. A write that fails with
 * `outcome_unknown` may have taken effect.
 */
export class Client {
  #nodes;
  #seen;

  /** @param {{ url?: string, token?: string, ca?: string, tokenFile?: string }} [options] */
  constructor({ url, token, ca, tokenFile } = {}) {
    if (!tokenFile) token ||= process.env.KVS_TOKEN;
    this.#nodes = new Nodes(
      url || process.env.KVS_URL || 'http://127.0.0.1:8080',
      token ?? '',
      ca || process.env.KVS_CA,
      token ? undefined : tokenFile || process.env.KVS_TOKEN_FILE,
    );
    this.#seen = this.#nodes.seen;
  }

  /**
   * Returns the value of `key`, or `undefined` if it has none.
   * @param {string} key
   * @returns {Promise<any>}
   */
  async get(key) {
    return (await this.read(key))?.value;
  }

  /**
   * Returns the value of `key` with its version, or `undefined` if it has none.
   * @param {string} key
   * @returns {Promise<Entry | undefined>}
   */
  async read(key) {
    const found = await this.#read(key);
    return found && { value: decode(found), version: versionOf(found) };
  }

  /**
   * Stores a value, which expires after `ttl` seconds if that is given.
   * @param {string} key
   * @param {unknown} value
   * @param {{ ttl?: number }} [options]
   */
  async put(key, value, { ttl } = {}) {
    const path = `/kv/${quote(key)}${ttl === undefined ? '' : `?ttl=${duration(ttl)}`}`;
    const options = { body: encode(value), retry: retryOf(key, ANY_NODE) };
    this.#seen.remember([key], (await this.#nodes.request('PUT', path, options)).seen);
  }

  /**
   * Deletes `key` if it exists.
   * @param {string} key
   */
  async delete(key) {
    // A node that lacks our last write might find nothing to delete.
    const options = { retry: retryOf(key, ANY_NODE), seen: this.#seen.of([key]) };
    try {
      const reply = await this.#nodes.request('DELETE', `/kv/${quote(key)}`, options);
      this.#seen.remember([key], reply.seen);
    } catch (error) {
      only('key_not_found', error);
    }
  }

  /**
   * Stores a value if `key` has the expected version, uuid or timestamp. `undefined` or `null`
   * expects that the key does not exist. Only a key under strong/ is safe from swaps on other
   * nodes.
   * @param {string} key
   * @param {Version | string | number | undefined | null} expected
   * @param {unknown} value
   * @param {{ ttl?: number }} [options]
   * @returns {Promise<Swap>}
   */
  async cas(key, expected, value, { ttl } = {}) {
    let current;
    try {
      const lifetime = ttl === undefined ? undefined : duration(ttl);
      return { swapped: true, version: await this.#swap(key, expected, encode(value), lifetime) };
    } catch (error) {
      current = only('precondition_failed', error).current;
    }
    // A large value is omitted. If the token may not read it, so is its size.
    if (current?.omitted && 'size' in current) current = await this.#read(key);
    if (!current) return { swapped: false };
    const found = current.omitted ? undefined : decode(current);
    return { swapped: false, version: versionOf(current), value: found };
  }

  /**
   * Replaces the value with `change(value)`, keeps its expiry, and returns the new value.
   *
   * `change` runs again if another client writes first, but only one result is stored. After the
   * error `outcome_unknown`, one may have been. Only a key under strong/ is safe from updates on
   * other nodes.
   * @template T
   * @param {string} key
   * @param {(value: any) => T | Promise<T>} change
   * @returns {Promise<T>}
   */
  async update(key, change) {
    for (;;) {
      const old = await this.#read(key);
      const value = await change(old && decode(old));
      try {
        await this.#swap(key, old && versionOf(old), encode(value, old), 'keep', '?queue=true');
        return value;
      } catch (error) {
        only('precondition_failed', error);
      }
    }
  }

  /**
   * Returns a Map of the keys under `prefix` and their values. It is not a snapshot.
   * @param {string} prefix
   * @returns {Promise<Map<string, any>>}
   */
  async list(prefix) {
    const seen = this.#seen.under(prefix);
    const values = new Map();
    for (let after = ''; after !== undefined;) {
      const path = `/scan/${quote(prefix)}?values=true&limit=1000&after=${quote(after)}`;
      const page = (await this.#nodes.request('GET', path, { seen })).body;
      for (const item of page.items) values.set(item.key, decode(item));
      after = page.next;
    }
    return values;
  }

  /**
   * Runs a transaction as `kvs txn --help` describes it. It never runs twice. After the error
   * `outcome_unknown`, it may have run.
   * @param {Txn} lists
   * @returns {Promise<{ succeeded: boolean, failed: number[], results: any[] }>}
   */
  async txn(lists) {
    const { compare = [], success = [], failure = [] } = lists;
    const operations = [...success, ...failure];
    const [written] = keysOf(operations.filter(isWrite));
    const retry = written === undefined ? READ : retryOf(written, SAME_NODE);
    const seen = this.#seen.of([...compare.map(({ key }) => key), ...keysOf(operations)]);
    const reply = await this.#nodes.request('POST', '/txn', { body: json(lists), retry, seen });
    const hasSucceeded = reply.body?.succeeded;
    this.#seen.remember(keysOf((hasSucceeded ? success : failure).filter(isWrite)), reply.seen);
    // As with a swap, an earlier try may be why the comparisons have failed.
    if (reply.inDoubt && retry === SAME_NODE && !hasSucceeded) {
      throw new KvsError('outcome_unknown', 'an earlier try of the transaction may have succeeded');
    }
    return reply.body;
  }

  /**
   * Returns a complete copy of `prefix` and the keys under it, which stays current until it is
   * closed. Calls `onChange(mirror)` once the copy is complete, and after each change. The copy
   * never shows a part of a transaction that its node has committed.
   * @param {string} prefix
   * @param {(mirror: Mirror) => unknown} [onChange]
   * @returns {Promise<Mirror>}
   */
  mirror(prefix, onChange) {
    return new Promise((resolve, reject) => {
      /** @param {Mirror} mirror */
      const changed = async (mirror) => {
        try {
          await onChange?.(mirror);
        } catch (error) {
          // The next change may be the correction.
          console.error('the callback of a kvs mirror has failed:', error);
        }
        resolve(mirror);
      };
      new LiveMirror(this.#nodes, prefix, changed, reject);
    });
  }

  /**
   * Waits for the lock `key`, and holds it while `work({ token, held, signal })` runs. If this
   * process dies, the lock is free after `ttl` seconds.
   *
   * `token` is the fencing token, which is greater than that of any earlier holder. If the lock
   * cannot be renewed, `held()` turns false and `signal` aborts while a third of the lease is left,
   * and the call ends with `lock_lost`.
   * @template T
   * @param {string} key
   * @param {(lock: Lease) => T | Promise<T>} work
   * @param {{ ttl?: number }} [options]
   * @returns {Promise<T>}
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

  /** @param {string} key */
  async #read(key) {
    const path = `/kv/${quote(key)}?format=envelope`;
    try {
      return (await this.#nodes.request('GET', path, { seen: this.#seen.of([key]) })).body;
    } catch (error) {
      only('key_not_found', error);
    }
  }

  /**
   * @param {string} key
   * @param {Version | string | number | undefined | null} expected
   * @param {ReturnType<typeof encode>} value
   * @param {string} [ttl]
   */
  async #swap(key, expected, { data, type }, ttl, query = '') {
    const content = { data_base64: Buffer.from(data).toString('base64'), content_type: type };
    const reply = await this.#nodes.request('POST', `/cas/${quote(key)}${query}`, {
      body: json({ expected: expectation(expected), ...content, ttl }),
      retry: retryOf(key, SAME_NODE),
      seen: this.#seen.of([key]),
    });
    this.#seen.remember([key], reply.seen);
    return reply.body && versionOf(reply.body);
  }
}

class Nodes {
  current = 0;
  seen = new Seen();

  /**
   * @param {string} urls
   * @param {string} token
   * @param {string} [ca]
   * @param {string} [tokenFile]
   */
  constructor(urls, token, ca, tokenFile) {
    if (!urls.split(',').every((one) => /^https?:\/\//.test(one.trim()))) {
      throw new TypeError(`each URL must start with http:// or https://: ${urls}`);
    }
    this.urls = urls.split(',').map((one) => new URL(one.trim()));
    this.token = tokenFile ? readFileSync(tokenFile, 'utf8') : token;
    this.tokenFile = tokenFile;
    this.ca = ca ? readFileSync(ca) : undefined;
  }

  /**
   * Repeats a request until a node answers, as far as `retry` allows. The reply has no `body` if an
   * earlier try has stored the write, and is `inDoubt` if one may have.
   * @param {string} method
   * @param {string} path
   * @param {object} options
   * @param {ReturnType<typeof encode>} [options.body]
   * @param {string} [options.retry]
   * @param {string[]} [options.seen]
   * @param {number} [options.silence]
   * @param {number} [options.patience]
   * @returns {Promise<{ body?: any, seen?: string, inDoubt: boolean }>}
   */
  async request(method, path, { body, retry = READ, seen = [], silence, patience = PATIENCE_MS }) {
    const deadline = performance.now() + patience;
    /** @type {Record<string, string>} */
    const headers = body ? { 'content-type': body.type } : {};
    if (retry !== READ) headers['idempotency-key'] = uuid7();
    if (seen.length > 0) headers['kvs-seen'] = seen.join(',');
    let node = this.current;
    let inDoubt = false;
    let untried = this.urls.length;
    let error, unseen;
    for (;;) {
      try {
        const response = await this.send(node, method, path, {
          data: body?.data,
          headers,
          silence,
        });
        const answer = await text(response.pieces);
        try {
          return { body: JSON.parse(answer), seen: response.seen, inDoubt };
        } catch (cause) {
          throw this.unavailable(node, cause, true);
        }
      } catch (failure) {
        if (!(failure instanceof Failure)) throw failure;
        error = failure;
      }
      let isOver = performance.now() > deadline;
      if (error.code === 'already_stored') return { seen: error.seen, inDoubt: true };
      if (error.freshUuid && !inDoubt && !isOver) {
        headers['idempotency-key'] = error.freshUuid;
        continue;
      }
      if (error.inDoubt && retry !== READ) {
        inDoubt = true;
        headers['kvs-retry'] = 'true';
      }
      const mustStay = inDoubt && retry === SAME_NODE;
      // A proxy that has lost its node would send the retry to another.
      if (!error.isTemporary || (mustStay && error.isFromProxy)) break;
      if (error.code === 'not_seen_yet') unseen = error;
      // Local keys are best written on one node, so wait for one that is only busy.
      const isBusy = ['rate_limited', 'overloaded'].includes(error.code);
      if (!isBusy && (isOver || !mustStay)) {
        node = this.leave(node);
        if (unseen && !mustStay) {
          untried -= 1;
          isOver = false; // each node gets its turn
        }
      }
      if (unseen && untried === 0) {
        // The writes may have died with their node.
        this.seen.forget(seen);
        error = unseen;
        break;
      }
      if (isOver) break;
      await sleep(PAUSE_MS);
    }
    const isFinal =
      error.code === 'key_not_found' || (retry === STRONG && FINAL.includes(error.code));
    if (inDoubt && !isFinal) {
      throw new KvsError('outcome_unknown', `the write may have taken effect (${error.message})`);
    }
    throw error;
  }

  /**
   * Tries a request once, and returns a successful response. `fetch` cannot be given a CA.
   * @param {number} node
   * @param {string} method
   * @param {string} path
   * @param {object} options
   * @param {string | Uint8Array} [options.data]
   * @param {Record<string, string>} options.headers
   * @param {AbortSignal} [options.signal]
   * @param {number} [options.silence]
   */
  async send(node, method, path, { data, headers, signal, silence = SILENCE_MS }) {
    const url = this.urls[node];
    const isTls = url.protocol === 'https:';
    // Given a URL, Node.js 18 would ignore `path` for HTTPS.
    const { hostname, port, auth } = urlToHttpOptions(url);
    const request = (isTls ? https : http).request({
      hostname,
      port,
      auth,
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
    /** @param {unknown} cause */
    const fail = (cause) => {
      clearTimeout(timer);
      throw this.unavailable(node, cause, isSent);
    };
    /** @type {http.IncomingMessage} */
    const response = await new Promise((resolve, reject) => {
      request.on('response', resolve).on('error', reject).end(data);
    }).catch(fail);
    /** @returns {AsyncGenerator<string>} */
    async function* pieces() {
      try {
        for await (const piece of response.setEncoding('utf8')) {
          timer.refresh();
          yield piece;
        }
      } catch (cause) {
        fail(cause);
      } finally {
        clearTimeout(timer);
      }
    }
    const status = response.statusCode ?? 0;
    const seen = response.headers['kvs-seen']?.toString();
    if (status >= 300) throw rejection(status, await text(pieces()), seen);
    return { pieces: pieces(), seen };
  }

  /**
   * @param {number} node
   * @param {any} cause
   * @param {boolean} inDoubt
   */
  unavailable(node, cause, inDoubt) {
    const advice = cause.message.includes('certificate') ? '; check KVS_CA' : '';
    const detail = `${this.urls[node].origin}: ${cause.message || cause.code}${advice}`;
    return Object.assign(new Failure('unavailable', detail), { isTemporary: true, inDoubt });
  }

  authorization() {
    try {
      if (this.tokenFile) this.token = readFileSync(this.tokenFile, 'utf8').trim() || this.token;
    } catch {
      // The file may be empty or missing for a moment while it is replaced.
    }
    return this.token ? { authorization: `Bearer ${this.token.trim()}` } : {};
  }

  /** @param {number} node */
  leave(node) {
    const following = (node + 1) % this.urls.length;
    // Another request may have moved on already.
    if (this.current === node) this.current = following;
    return following;
  }
}

/** Keeps the `Kvs-Seen` token of the last write of each local key, for the latest keys. */
class Seen {
  /** @type {Map<string, { number: number, token: string }>} */
  #writes = new Map();
  #count = 0;

  /**
   * @param {string[]} keys
   * @param {string} [token]
   */
  remember(keys, token) {
    for (const key of keys) {
      if (!token || key.startsWith('strong/')) continue;
      this.#writes.delete(key);
      this.#writes.set(key, { number: this.#count++, token });
    }
    for (const oldest of this.#writes.keys()) {
      if (this.#writes.size <= SEEN_KEYS_MAX) break;
      this.#writes.delete(oldest);
    }
  }

  /**
   * Returns the latest tokens of `keys` that fit into a request.
   * @param {string[]} keys
   */
  of(keys) {
    const writes = keys.flatMap((key) => this.#writes.get(key) ?? []);
    writes.sort((a, b) => b.number - a.number);
    return [...new Set(writes.map(({ token }) => token))].slice(0, SEEN_TOKENS_MAX);
  }

  /** @param {string} prefix */
  under(prefix) {
    const folder = prefix && prefix.replace(/\/?$/, '/');
    return this.of([...this.#writes.keys()].filter((key) => `${key}/`.startsWith(folder)));
  }

  /** @param {string[]} tokens */
  forget(tokens) {
    for (const [key, { token }] of this.#writes) {
      if (tokens.includes(token)) this.#writes.delete(key);
    }
  }
}

class LiveMirror {
  /** @type {Map<string, any> | undefined} */
  #values;
  #end = new AbortController();

  /**
   * @param {Nodes} nodes
   * @param {string} prefix
   * @param {(mirror: Mirror) => Promise<void>} onChange
   * @param {(error: unknown) => void} onError
   */
  constructor(nodes, prefix, onChange, onError) {
    const events = this.#events(nodes, `/watch/${quote(prefix)}?mirror=true`);
    this.#follow(events, onChange).catch((error) => {
      if (this.#values && !this.#end.signal.aborted) console.error('a kvs mirror stopped:', error);
      this.#end.abort(error);
      onError(error);
    });
  }

  /** @param {string} key */
  get(key) {
    this.#end.signal.throwIfAborted();
    return this.#values?.get(key);
  }

  all() {
    this.#end.signal.throwIfAborted();
    return new Map(this.#values);
  }

  close() {
    this.#end.abort(new Error('the mirror is closed'));
  }

  /**
   * @param {AsyncIterable<any[]>} events
   * @param {(mirror: Mirror) => Promise<void>} onChange
   */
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

  /**
   * @param {Nodes} nodes
   * @param {string} path
   */
  async *#events(nodes, path) {
    const { signal } = this.#end;
    const deadline = performance.now() + PATIENCE_MS;
    /** @type {Record<string, string>} */
    const headers = {};
    // It follows the client to another node, but a broken stream must not move the writes.
    let node = nodes.current;
    let followed = node;
    for (;;) {
      try {
        const response = await nodes.send(node, 'GET', path, { headers, signal });
        for await (const block of blocks(response.pieces)) {
          signal.throwIfAborted();
          if (block.id) headers['last-event-id'] = block.id;
          if (block.event) yield [block.event, JSON.parse(block.data)];
          if (nodes.current === node) followed = node;
          if (nodes.current !== followed) break;
        }
        throw nodes.unavailable(node, new Error('the stream ended'), false);
      } catch (error) {
        if (!(error instanceof Failure)) throw error;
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
  token = 0;
  renewed = 0;
  /** @type {NodeJS.Timeout | undefined} */
  expiry;

  /**
   * @param {Nodes} nodes
   * @param {string} key
   * @param {number} ttl
   */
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
      only('precondition_failed', error);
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
      if (error.code === 'precondition_failed') this.lose();
    });
  }

  lose() {
    const detail = `${this.key} was taken away or could not be renewed in time`;
    this.lost.abort(new KvsError('lock_lost', detail));
  }

  /**
   * The milliseconds until so many thirds of the lease have passed.
   * @param {number} thirds
   */
  until(thirds) {
    return Math.max(0, this.renewed + thirds * this.third - performance.now());
  }

  /**
   * @param {object} expected
   * @param {object} change
   * @param {{ query?: string, silence?: number, patience?: number }} [options]
   */
  async swap(expected, change, { query = '', ...limits } = {}) {
    const options = { body: json({ expected, ...change }), retry: STRONG, ...limits };
    return (await this.nodes.request('POST', `/cas/${quote(this.key)}${query}`, options)).body;
  }
}

/**
 * Parses Server-Sent Events, and drops one that is cut off.
 * @param {AsyncIterable<string>} pieces
 */
async function* blocks(pieces) {
  /** @type {Record<string, string>} */
  let block = {};
  let rest = '';
  for await (const piece of pieces) {
    const lines = piece.split('\n');
    lines[0] = rest + lines[0];
    rest = lines.pop() ?? '';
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

/**
 * @param {number} status
 * @param {string} body
 * @param {string} [seen]
 */
function rejection(status, body, seen) {
  /** @type {Record<string, any>} */
  let problem = { code: 'unavailable', detail: `status ${status} from a server that is not kvs` };
  try {
    problem = { ...problem, ...JSON.parse(body) };
  } catch {
    // It is a proxy's error page.
  }
  return Object.assign(new Failure(problem.code, problem.detail), {
    current: problem.current,
    freshUuid: problem.fresh_uuid,
    isFromProxy: problem.code === 'unavailable',
    seen,
    isTemporary: TEMPORARY.includes(status),
    inDoubt: [500, 502, 504].includes(status) && problem.code !== 'not_seen_yet',
  });
}

/**
 * Returns `error` if it is a node's rejection with this code, and throws it otherwise.
 * @param {string} code
 * @param {unknown} error
 */
function only(code, error) {
  if (error instanceof Failure && error.code === code) return error;
  throw error;
}

/** @param {Version | string | number | undefined | null} expected */
function expectation(expected) {
  if (expected === undefined || expected === null) return { absent: true };
  if (typeof expected === 'string') return { uuid: expected };
  if (typeof expected === 'number') return { timestamp: expected };
  return versionOf(expected);
}

/**
 * A value keeps the content type of `old` if it fits.
 * @param {unknown} value
 * @param {Record<string, any>} old
 * @returns {{ data: string | Uint8Array, type: string }}
 */
function encode(value, old = {}) {
  const wasJson = 'data' in old;
  const kept = wasJson ? undefined : old.content_type;
  if (value instanceof Uint8Array) return { data: value, type: kept ?? 'application/octet-stream' };
  if (typeof value === 'string' && !wasJson) {
    return { data: value, type: kept ?? 'text/plain; charset=utf-8' };
  }
  return wasJson ? { ...json(value), type: old.content_type } : json(value);
}

/** @param {unknown} value */
function json(value) {
  const data = JSON.stringify(value);
  if (data === undefined || Number.isNaN(value)) throw new TypeError(`cannot store ${value}`);
  return { data, type: 'application/json' };
}

/** @param {Record<string, any>} envelope */
function decode(envelope) {
  if ('data' in envelope) return envelope.data;
  if (!('text' in envelope)) return Buffer.from(envelope.data_base64, 'base64');
  const isBytes = envelope.content_type === 'application/octet-stream';
  return isBytes ? Buffer.from(envelope.text) : envelope.text;
}

/** @type {(fields: Record<string, any>) => Version} */
const versionOf = ({ uuid, timestamp }) => ({ uuid, timestamp });
/** @type {(key: string, ifLocal: string) => string} */
const retryOf = (key, ifLocal) => (key.startsWith('strong/') ? STRONG : ifLocal);
/** @type {(operations: object[]) => string[]} */
const keysOf = (operations) => operations.flatMap(Object.values).map(({ key }) => key);
/** @type {(operation: object) => boolean} */
const isWrite = (operation) => !('get' in operation);
/** @type {(key: string) => string} */
const quote = (key) => key.split('/').map(encodeURIComponent).join('/');
/** @type {(seconds: number) => string} */
const duration = (seconds) => `${Math.round(seconds * 1000)}ms`;

/** The date in this kind of uuid lets the voters refuse a retry that they have forgotten. */
function uuid7() {
  const date = Date.now().toString(16).padStart(12, '0');
  return `${date.slice(0, 8)}-${date.slice(8)}-7${randomUUID().slice(15)}`;
}
