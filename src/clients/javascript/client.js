// The calls of a Client. index.d.ts describes them.

import { runBatch } from './batch.js';
import { askComplete } from './complete.js';
import { Consumer } from './consumer.js';
import { KvsError, ifFound, only } from './error.js';
import { Lock } from './lock.js';
import { Mirror } from './mirror.js';
import { Nodes } from './nodes.js';
import { checked } from './options.js';
import { markInexact, readReports } from './reports.js';
import { Resolution, dismiss, merge } from './resolve.js';
import { send } from './retry.js';
import { quote, sleep } from './transport.js';
import { Turns } from './turns.js';
import { runTxn } from './txn.js';
import {
  decode,
  duration,
  encode,
  entryOf,
  expectation,
  fieldsOf,
  isStrong,
  json,
  patchOf,
  refuseInexact,
  timeText,
  versionOf,
} from './value.js';
import { startWatch } from './watch.js';

/** @import { Client as Api, ClientOptions, Expected, Swap } from './index.js' */
/** @import { Request } from './retry.js' */

const [BACKOFF_MS_MIN, BACKOFF_MS_MAX] = [10, 500];
/** @type {(keyof import('./index.js').ListOptions)[]} */
const LIST_OPTIONS = ['versions', 'limit', 'local', 'quorum', 'afterKey', 'at', 'signal'];

/** @param {Date | string} [at] */
const atQuery = (at) => (at === undefined ? '' : `&at=${encodeURIComponent(timeText(at))}`);

/** @implements {Api} */
export class Client {
  #nodes;
  #turns = new Turns();

  /** @param {ClientOptions | string} [options] */
  constructor(options) {
    if (arguments.length > 1) throw new TypeError('pass one object, as in { url, token }');
    this.#nodes = new Nodes(typeof options === 'string' ? { url: options } : options);
  }

  /** @type {Api['get']} */
  async get(key, options) {
    const { at, signal } = checked(options, 'at', 'signal');
    const found = await this.#read(key, signal, {}, atQuery(at));
    return found && decode(found);
  }

  /** @type {Api['read']} */
  async read(key, options) {
    const { signal } = checked(options, 'signal');
    const found = await this.#read(key, signal);
    return found && entryOf(found);
  }

  /** @type {Api['put']} */
  async put(key, value, options) {
    const { ttl, signal } = checked(options, 'ttl', 'signal');
    const request = this.#request('PUT', 'kv', key, 'write', signal);
    if (ttl !== undefined) request.path += `?ttl=${duration(ttl)}`;
    return this.#write(key, { ...request, body: encode(value), seen: [] });
  }

  /** @type {Api['delete']} */
  async delete(key, options) {
    const { signal } = checked(options, 'signal');
    await ifFound(this.#write(key, this.#request('DELETE', 'kv', key, 'write', signal)));
  }

  /** @type {Api['deletePrefix']} */
  async deletePrefix(prefix, options) {
    const { signal } = checked(options, 'signal');
    const request = this.#request('DELETE', 'scan', prefix, 'write', signal);
    const seen = this.#nodes.seen.under(prefix);
    return (await this.#sendWrite(prefix, { ...request, seen, needsUuid: false })).deleted;
  }

  /** @type {Api['deleteIf']} */
  async deleteIf(key, expected, options) {
    const { signal } = checked(options, 'signal');
    const swap = await ifFound(this.#trySwap(key, expected, { delete: true }, signal));
    return swap ?? { swapped: true };
  }

  /** @type {Api['cas']} */
  async cas(key, expected, value, options) {
    const { ttl, signal } = checked(options, 'ttl', 'signal');
    return this.#trySwap(key, expected, fieldsOf(encode(value), duration(ttl)), signal);
  }

  /** @type {Api['update']} */
  async update(key, change, options) {
    const { ttl, signal } = checked(options, 'ttl', 'signal');
    const { retryForMs, timeoutMs } = this.#nodes;
    const deadline = performance.now() + retryForMs;
    const turn = await this.#turns.take(key, Math.max(retryForMs, timeoutMs), signal);
    try {
      for (let conflicts = 0; ; conflicts++) {
        // The wait for the turn counts towards the time of the first request.
        const leftMs = conflicts ? retryForMs : deadline - performance.now();
        const old = await this.#read(key, signal, { onInexact: refuseInexact, retryForMs: leftMs });
        const value = await this.#turns.run(turn, () => change(old && decode(old)));
        const fields = fieldsOf(encode(value, old), old ? 'keep' : duration(ttl));
        try {
          await this.#swap(key, old && versionOf(old), fields, signal, '?queue=true');
          return value;
        } catch (error) {
          only(error, 'precondition_failed');
        }
        // For a local key, the node has held back its answer until it was this client's turn.
        const backoffMs = Math.min(BACKOFF_MS_MIN * 2 ** conflicts, BACKOFF_MS_MAX);
        if (isStrong(key)) await sleep(Math.random() * backoffMs, { signal });
      }
    } finally {
      turn.end();
    }
  }

  /** @type {Api['increment']} */
  async increment(key, options) {
    const { by = 1, ...others } = checked(options, 'by', 'ttl', 'signal');
    const count = await this.patch(key, [{ op: 'increment', path: '', by }], others);
    if (count !== undefined) return count;
    throw new KvsError('outcome_unknown', 'the increment has counted, but the sum was lost');
  }

  /** @type {Api['patch']} */
  async patch(key, patch, options) {
    const { ttl, signal } = checked(options, 'ttl', 'signal');
    // A node would apply a TTL to an existing key too, so only a creating request has one.
    for (let exists = true; ; exists = !exists) {
      const request = this.#request('PATCH', 'kv', key, 'write', signal);
      request.body = patchOf(patch);
      if (ttl !== undefined) request.headers = { [exists ? 'if-match' : 'if-none-match']: '*' };
      if (!exists) request.path += `?ttl=${duration(ttl)}`;
      try {
        return (await this.#sendWrite(key, request))?.data;
      } catch (error) {
        const { current } = only(error, 'precondition_failed');
        const isTest = ttl === undefined || exists === Boolean(current);
        if (isTest) throw error;
      }
    }
  }

  /** @type {Api['touch']} */
  async touch(key, ttl, options) {
    const { signal } = checked(options, 'signal');
    const request = this.#request('POST', 'touch', key, 'write', signal);
    request.path += `?ttl=${ttl === null ? 'none' : duration(ttl)}`;
    return (await ifFound(this.#write(key, request).then(() => true))) ?? false;
  }

  /** @type {Api['history']} */
  async history(key, options) {
    const { signal } = checked(options, 'signal');
    const request = { ...this.#request('GET', 'history', key, 'read', signal), seen: [] };
    /** @type {import('./value.js').Fields[]} */
    const all = (await ifFound(send(this.#nodes, request)))?.body.revisions ?? [];
    return all.map((one) => ({ value: decode(one), version: versionOf(one), deleted: one.deleted }));
  }

  /** @type {Api['list']} */
  async list(prefix, options) {
    const set = checked(options, ...LIST_OPTIONS);
    const { versions, limit = Infinity, local, quorum, afterKey, at, signal } = set;
    if (limit < 1) throw new TypeError('limit must be at least 1');
    const asksVoters = quorum || (isStrong(`${prefix}/`) && !local);
    const where = { seen: this.#nodes.seen.under(prefix), isStrong: asksVoters };
    const values = new Map();
    for (let start = afterKey ? `&after_key=${quote(afterKey)}` : ''; ; ) {
      const request = { ...this.#request('GET', 'scan', prefix, 'read', signal), ...where };
      request.path += `?values=true${atQuery(at)}`;
      if (asksVoters || !at) request.path += `&consistency=${asksVoters ? 'quorum' : 'local'}`;
      request.path += `&limit=${Math.min(limit - values.size, 1000)}${start}`;
      const page = (await send(this.#nodes, request)).body;
      for (const item of page.items) values.set(item.key, versions ? entryOf(item) : decode(item));
      if (page.next === undefined || values.size >= limit) return values;
      start = `&after=${quote(page.next)}`;
    }
  }

  /** @type {Api['txn']} */
  async txn(lists, options) {
    const { signal } = checked(options, 'signal');
    return runTxn(this.#nodes, lists, signal);
  }

  /** @type {Api['batch']} */
  async batch(operations, options) {
    return runBatch(this.#nodes, operations, checked(options, 'signal').signal);
  }

  /** @type {Api['append']} */
  async append(prefix, value, options) {
    const { signal } = checked(options, 'signal');
    const request = { ...this.#request('POST', 'log', prefix, 'write', signal), seen: [] };
    const reply = await send(this.#nodes, { ...request, body: encode(value) });
    if (reply.body) this.#nodes.seen.remember([reply.body.key], reply);
    return reply.body?.key;
  }

  /** @type {Api['consume']} */
  async consume(prefix, options) {
    const set = checked(options, 'gapWait', 'onGap', 'follow', 'signal');
    return new Consumer(this.#nodes, prefix, set).entries();
  }

  /** @type {Api['complete']} */
  async complete(prefix, options) {
    return askComplete(this.#nodes, prefix, checked(options, 'until', 'wait', 'signal'));
  }

  /** @type {Api['reports']} */
  async reports(prefix, options) {
    return readReports(this.#nodes, prefix, checked(options, 'follow', 'signal'));
  }

  /** @type {Api['dismiss']} */
  async dismiss(report, options) {
    return dismiss(this.#nodes, report, checked(options, 'signal').signal);
  }

  /** @type {Api['merge']} */
  async merge(base, ours, theirs, options) {
    return merge(this.#nodes, { base, ours, theirs }, checked(options, 'signal').signal);
  }

  /** @type {Api['resolve']} */
  async resolve(prefix, decide, options) {
    if (typeof decide !== 'function') throw new TypeError('pass a function before the options');
    let count = 0;
    for await (const report of await this.reports(prefix, options)) {
      if (await this.resolveReport(report, decide, { signal: options?.signal })) count++;
    }
    return count;
  }

  /** @type {Api['resolveReport']} */
  async resolveReport(report, decide, options) {
    const { signal } = checked(options, 'signal');
    const read = () => this.#read(report.key, signal, { onInexact: markInexact });
    return new Resolution(this.#nodes, report, read, signal).run(decide);
  }

  /** @type {Api['waitForCopies']} */
  async waitForCopies(key, options) {
    const { copies = 2, wait = 5, signal } = checked(options, 'copies', 'wait', 'signal');
    const [last] = this.#nodes.seen.of([key]);
    if (!last) throw new TypeError(`${key} is not a local key that this client has written lately`);
    const path = `/copies?min=${copies}&wait=${duration(wait)}`;
    const timeoutMs = wait * 1000 + this.#nodes.timeoutMs;
    const message = { headers: { 'kvs-seen': last.text }, timeoutMs, signal };
    try {
      return (await this.#nodes.endpoints[last.node].fetch('GET', path, message)).body.copies;
    } catch (error) {
      signal?.throwIfAborted();
      throw error;
    }
  }

  /** @type {Api['watch']} */
  async watch(prefix, options) {
    const { changesOnly = false, signal } = checked(options, 'changesOnly', 'signal');
    return startWatch(this.#nodes, prefix, changesOnly, signal);
  }

  /** @type {Api['mirror']} */
  async mirror(prefix, onChange, options) {
    const { signal } = checked(options, 'signal');
    if (onChange && typeof onChange !== 'function') {
      throw new TypeError('the options come third, as in mirror(prefix, undefined, { signal })');
    }
    return new Mirror(this.#nodes, prefix, signal).start(onChange);
  }

  /** @type {Api['lock']} */
  async lock(key, work, options) {
    const { ttl = 15, timeout, signal } = checked(options, 'ttl', 'timeout', 'signal');
    if (typeof work !== 'function') throw new TypeError('pass the work to do as a function');
    const lock = new Lock(this.#nodes, key, ttl);
    await lock.acquire(Math.max(timeout ?? Infinity, 0) * 1000, signal);
    return lock.hold(work, signal);
  }

  /** @type {Api['isConnected']} */
  async isConnected(options) {
    const { signal } = checked(options, 'signal');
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
   * @param {Partial<Request>} [how]
   */
  async #read(key, signal, how, query = '') {
    const request = { ...this.#request('GET', 'kv', key, 'read', signal), ...how };
    request.path += `?format=envelope${query}`;
    return (await ifFound(send(this.#nodes, request)))?.body;
  }

  /**
   * @param {string} key
   * @param {Request} request
   */
  async #write(key, request) {
    const body = await this.#sendWrite(key, request);
    return body ? versionOf(body) : undefined;
  }

  /**
   * @param {string} key
   * @param {Request} request
   */
  async #sendWrite(key, request) {
    const reply = await send(this.#nodes, request);
    this.#nodes.seen.remember([key], reply);
    return reply.body;
  }

  /**
   * @param {string} key
   * @param {Expected} expected
   * @param {object} change
   * @param {AbortSignal} [signal]
   */
  #swap(key, expected, change, signal, query = '') {
    const request = this.#request('POST', 'cas', key, 'write', signal);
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

// JavaScript would drop an argument after the options, such as the TTL in update(k, f, 0, 60).
const calls = /** @type {Record<string, any>} */ (Client.prototype);
for (const name of Object.getOwnPropertyNames(calls).filter((it) => it !== 'constructor')) {
  const call = calls[name];
  calls[name] = async function (/** @type {unknown[]} */ ...given) {
    if (given.length <= call.length) return call.apply(this, given);
    throw new TypeError(`${name} has no argument after its options, which are one object`);
  };
}
