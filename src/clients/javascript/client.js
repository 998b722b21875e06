// The calls of a Client. index.d.ts describes them.

import { ifFound, only } from './error.js';
import { Lock } from './lock.js';
import { Mirror } from './mirror.js';
import { Nodes } from './nodes.js';
import { send } from './retry.js';
import { quote } from './transport.js';
import { runTxn } from './txn.js';
import {
  decode,
  duration,
  encode,
  expectation,
  fieldsOf,
  isStrong,
  json,
  versionOf,
} from './value.js';
import { Stream } from './watch.js';

/** @import { Change, Client as Api, ClientOptions, Expected, Swap } from './index.js' */
/** @import { Request } from './retry.js' */

/** @implements {Api} */
export class Client {
  #nodes;

  /** @param {ClientOptions} options */
  constructor(options = {}) {
    this.#nodes = new Nodes(options);
  }

  /** @type {Api['get']} */
  async get(key, options) {
    return (await this.read(key, options))?.value;
  }

  /** @type {Api['read']} */
  async read(key, { signal } = {}) {
    const found = await this.#read(key, signal);
    const expiresAt = found?.expires_at ? new Date(found.expires_at) : undefined;
    return found && { value: decode(found), version: versionOf(found), expiresAt };
  }

  /** @type {Api['put']} */
  async put(key, value, { ttl, signal } = {}) {
    const request = this.#request('PUT', 'kv', key, 'write', signal);
    if (ttl !== undefined) request.path += `?ttl=${duration(ttl)}`;
    return this.#write(key, { ...request, body: encode(value), seen: [] });
  }

  /** @type {Api['delete']} */
  async delete(key, { signal, ...others } = {}) {
    // Ignoring a condition would delete what the caller meant to keep.
    if (Object.keys(others).length > 0) throw new TypeError('for a condition, use deleteIf');
    await ifFound(this.#write(key, this.#request('DELETE', 'kv', key, 'write', signal)));
  }

  /** @type {Api['deleteIf']} */
  async deleteIf(key, expected, { signal } = {}) {
    const swap = await ifFound(this.#trySwap(key, expected, { delete: true }, signal));
    return swap ?? { swapped: true };
  }

  /** @type {Api['cas']} */
  async cas(key, expected, value, { ttl, signal } = {}) {
    return this.#trySwap(key, expected, fieldsOf(encode(value), duration(ttl)), signal);
  }

  /** @type {Api['update']} */
  async update(key, change, { ttl, signal } = {}) {
    for (;;) {
      const old = await this.#read(key, signal, true);
      const value = await change(old && decode(old));
      const fields = fieldsOf(encode(value, old), old ? 'keep' : duration(ttl));
      try {
        await this.#swap(key, old && versionOf(old), fields, signal, '?queue=true');
        return value;
      } catch (error) {
        only(error, 'precondition_failed');
      }
    }
  }

  /** @type {Api['touch']} */
  async touch(key, ttl, { signal } = {}) {
    const request = this.#request('POST', 'touch', key, 'conditional', signal);
    request.path += `?ttl=${ttl === null ? 'none' : duration(ttl)}`;
    return (await ifFound(this.#write(key, request).then(() => true))) ?? false;
  }

  /** @type {Api['history']} */
  async history(key, { signal } = {}) {
    const request = { ...this.#request('GET', 'history', key, 'read', signal), seen: [] };
    /** @type {import('./value.js').Fields[]} */
    const all = (await ifFound(send(this.#nodes, request)))?.body.revisions ?? [];
    return all.map((one) => ({ value: decode(one), version: versionOf(one), deleted: one.deleted }));
  }

  /** @type {Api['list']} */
  async list(prefix, { signal } = {}) {
    const where = { seen: this.#nodes.seen.under(prefix), isStrong: isStrong(`${prefix}/`) };
    const values = new Map();
    for (let after = ''; after !== undefined; ) {
      const request = { ...this.#request('GET', 'scan', prefix, 'read', signal), ...where };
      request.path += `?values=true&limit=1000&after=${quote(after)}`;
      const page = (await send(this.#nodes, request)).body;
      for (const item of page.items) values.set(item.key, decode(item));
      after = page.next;
    }
    return values;
  }

  /** @type {Api['txn']} */
  async txn(lists, { signal } = {}) {
    return runTxn(this.#nodes, lists, signal);
  }

  /** @type {Api['watch']} */
  async watch(prefix, { signal } = {}) {
    const changes = new Stream(this.#nodes, prefix, false, signal).changes();
    await changes.next();
    return /** @type {AsyncGenerator<Change>} */ (changes);
  }

  /** @type {Api['mirror']} */
  async mirror(prefix, onChange, { signal } = {}) {
    return new Mirror(this.#nodes, prefix, signal).start(onChange);
  }

  /** @type {Api['lock']} */
  async lock(key, work, { ttl = 15, timeout, signal } = {}) {
    const lock = new Lock(this.#nodes, key, ttl);
    await lock.acquire(Math.max(timeout ?? Infinity, 0) * 1000, signal);
    return lock.hold(work, signal);
  }

  /** @type {Api['isConnected']} */
  async isConnected({ signal } = {}) {
    return this.#nodes.isConnected(this.#nodes.startingAt(this.#nodes.local), signal);
  }

  /**
   * Begins a request for which the node must have this client's last write of `key`.
   * @param {string} method
   * @param {string} route
   * @param {string} key
   * @param {Request['kind']} kind
   * @param {AbortSignal} [signal]
   * @returns {Request}
   */
  #request(method, route, key, kind, signal) {
    const seen = this.#nodes.seen.of([key]);
    return { method, path: `/${route}/${quote(key)}`, kind, isStrong: isStrong(key), seen, signal };
  }

  /**
   * @param {string} key
   * @param {AbortSignal} [signal]
   */
  async #read(key, signal, isExact = false) {
    const request = { ...this.#request('GET', 'kv', key, 'read', signal), isExact };
    request.path += '?format=envelope';
    return (await ifFound(send(this.#nodes, request)))?.body;
  }

  /**
   * @param {string} key
   * @param {Request} request
   */
  async #write(key, request) {
    const { body, seen } = await send(this.#nodes, request);
    this.#nodes.seen.remember([key], seen);
    return body ? versionOf(body) : undefined;
  }

  /**
   * @param {string} key
   * @param {Expected} expected
   * @param {object} change
   * @param {AbortSignal} [signal]
   */
  #swap(key, expected, change, signal, query = '') {
    const request = this.#request('POST', 'cas', key, 'conditional', signal);
    request.path += query;
    request.body = json({ expected: expectation(expected), ...change });
    return this.#write(key, request);
  }

  /**
   * @param {string} key
   * @param {Expected} expected
   * @param {object} change
   * @param {AbortSignal} [signal]
   * @returns {Promise<Swap>}
   */
  async #trySwap(key, expected, change, signal) {
    let current;
    try {
      return { swapped: true, version: await this.#swap(key, expected, change, signal) };
    } catch (error) {
      current = only(error, 'precondition_failed').current;
    }
    // A large value is omitted. If the token may not read it, so is its size.
    if (current?.omitted && 'size' in current) current = await this.#read(key, signal);
    if (!current) return { swapped: false };
    return { swapped: false, version: versionOf(current), value: decode(current) };
  }
}
