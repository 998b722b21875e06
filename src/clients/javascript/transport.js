// Sends one request to one node, and checks that the response really comes from a node.

import http from 'node:http';
import https from 'node:https';
import { setTimeout as delay } from 'node:timers/promises';

import { Failure } from './error.js';
import { isPlain, parse } from './value.js';

// Large enough for the biggest scan page after base64 encoding. It is also the limit of an event.
const RESPONSE_BYTES_MAX = 128 << 20;
const CONNECT_MS_MIN = 2000;
const TIMER_MS_MAX = 2 ** 31 - 1; // a longer timer would fire at once
const TEMPORARY = [408, 429, 502, 503, 504];

/**
 * @typedef {object} Context
 * @property {AbortSignal} [signal]
 * @property {boolean} [ref] If false, the process may exit without waiting for this.
 */

/**
 * @typedef {object} Message
 * @property {number} timeoutMs
 * @property {string | Uint8Array} [data]
 * @property {Record<string, string | undefined>} [headers] Empty ones are left out.
 * @property {import('./value.js').OnInexact} [onInexact]
 * @property {boolean} [isAnyJson] Whether the response may be something else than an object.
 */

/** One node. `fetch` is not used, because it cannot be given a CA. */
export class Endpoint {
  #url;
  #token;
  #ca;
  #path;
  #hasUncheckedPath;

  /**
   * @param {URL} url
   * @param {import('./options.js').Token} token
   * @param {string} [ca]
   */
  constructor(url, token, ca) {
    this.#url = url;
    this.#token = token;
    this.#ca = ca;
    this.#path = url.pathname.replace(/\/+$/, '');
    this.#hasUncheckedPath = this.#path !== '';
  }

  /**
   * Returns the body of a successful response.
   * @param {string} method
   * @param {string} path
   * @param {Message & Context} message
   */
  async fetch(method, path, message) {
    const { pieces, seen } = await this.send(method, path, message);
    try {
      const body = parse(await this.#readAll(pieces), message.onInexact);
      if (!message.isAnyJson && !isPlain(body)) throw this.#fromProxy(200);
      return { body, seen };
    } catch (cause) {
      throw cause instanceof SyntaxError ? this.unavailable(cause.message, true) : cause;
    }
  }

  /**
   * Returns a successful response, whose `pieces` must be read.
   * @param {string} method
   * @param {string} path
   * @param {Message & Context} message
   */
  async send(method, path, message) {
    if (this.#hasUncheckedPath) await this.#checkPath(message);
    const { status, headers, pieces, discard } = await this.#exchange(method, path, message);
    const seen = headers['kvs-seen']?.toString();
    // A node also serves Consul's API, whose reads carry that index.
    if (!headers['kvs-node'] || headers['x-consul-index']) {
      discard();
      throw this.#fromProxy(status);
    }
    if (status >= 300) {
      const failure = this.#rejection(status, await this.#readAll(pieces));
      // Unlike a full disk, a full register is full on every node.
      failure.isTemporary &&= failure.code !== 'storage_full' || 'retry-after' in headers;
      throw Object.assign(failure, { seen });
    }
    return { pieces, seen };
  }

  /**
   * Checks that the URL's path leads to the root of the API. A proxy may serve the API under any
   * path. But under a node's own `/v1` or `/kv`, a request would succeed with another meaning.
   * @param {Message & Context} message
   */
  async #checkPath({ timeoutMs, signal, ref }) {
    /** @type {(error: Failure) => never} the caller's request has not been sent */
    const notSent = (error) => {
      throw Object.assign(error, { inDoubt: false });
    };
    const probe = this.#exchange('GET', '/health/live', { timeoutMs, signal, ref });
    const { status, headers, pieces, discard } = await probe.catch(notSent);
    const isNode = 'kvs-node' in headers;
    // The stream of a watch would never end.
    const isJson = isNode && headers['content-type']?.includes('json');
    const body = isJson ? await this.#readAll(pieces).catch(notSent) : void discard();
    if (TEMPORARY.includes(status) || (!isNode && this.#fromProxy(status).isTemporary)) {
      throw this.unavailable(`its health check has returned status ${status}`, false);
    }
    // A proxy need not pass on every route.
    if (isNode && !(status === 200 && body?.startsWith('{"status"'))) {
      const advice = "is not the root of kvs's API; remove the path from the URL";
      throw new Failure('bad_request', `${this.#url.origin}${this.#path} ${advice}`);
    }
    this.#hasUncheckedPath = false;
  }

  /**
   * Returns any response. Either read its `pieces`, or `discard` it.
   * @param {string} method
   * @param {string} path
   * @param {Message & Context} message
   */
  async #exchange(method, path, { data, headers, timeoutMs, signal, ref = true }) {
    if (signal?.aborted) throw this.unavailable('aborted', false);
    const isTls = this.#url.protocol === 'https:';
    const allHeaders = Object.entries({ authorization: this.#token.header(), ...headers });
    const request = (isTls ? https : http).request(this.#url, {
      method,
      path: this.#path + path,
      headers: Object.fromEntries(allHeaders.filter(([, value]) => value)),
      ca: this.#ca,
    });
    const abort = () => request.destroy(new Error('no response'));
    // In two halves, so that the node still has time after this process has blocked its event loop.
    const halfMs = Math.min(timeoutMs / 2, TIMER_MS_MAX);
    const secondHalf = () => void (timer = setTimeout(abort, halfMs).unref());
    const startTimer = () => setTimeout(secondHalf, halfMs).unref();
    let timer = startTimer();
    // As an option, the signal would stay with the socket, which later requests reuse.
    signal?.addEventListener('abort', abort);
    request.on('close', () => signal?.removeEventListener('abort', abort));
    let isSent = false;
    request.on('socket', (socket) => {
      if (!ref) {
        socket.unref();
        // A socket that is still connecting keeps the process alive anyway.
        const limitMs = Math.max(timeoutMs / 3, CONNECT_MS_MIN);
        sleep(limitMs, { ref }).then(() => socket.connecting && abort());
      }
      if (request.reusedSocket) isSent = true;
      else socket.once(isTls ? 'secureConnect' : 'connect', () => (isSent = true));
    });
    /** @param {any} cause */
    const fail = (cause) => {
      clearTimeout(timer);
      throw this.unavailable(cause.message || cause.code, isSent);
    };
    /** @type {http.IncomingMessage} */
    const response = await new Promise((resolve, reject) => {
      request.on('response', resolve).on('error', reject).end(data);
    }).catch(fail);
    /** @returns {AsyncGenerator<string>} */
    async function* pieces() {
      try {
        for await (const piece of response.setEncoding('utf8')) {
          // A slow reader is not a silent node.
          clearTimeout(timer);
          yield piece;
          timer = startTimer();
        }
      } catch (cause) {
        fail(cause);
      } finally {
        clearTimeout(timer);
      }
    }
    const discard = () => {
      clearTimeout(timer);
      response.destroy();
    };
    return { status: response.statusCode ?? 0, headers: response.headers, pieces: pieces(), discard };
  }

  /**
   * @param {string} reason
   * @param {boolean} inDoubt
   */
  unavailable(reason, inDoubt) {
    const advice = /certificate/.test(reason) ? '; check KVS_CA' : '';
    const failure = new Failure('unavailable', `${this.#url.origin}: ${reason}${advice}`);
    return Object.assign(failure, { isTemporary: true, inDoubt });
  }

  /** @param {AsyncIterable<string>} pieces */
  async #readAll(pieces) {
    let [all, size] = ['', 0];
    for await (const piece of pieces) {
      size += Buffer.byteLength(piece);
      if (size > RESPONSE_BYTES_MAX) throw this.unavailable('the response is too large', true);
      all += piece;
    }
    return all;
  }

  /** @param {number} status */
  #fromProxy(status) {
    // A proxy can fail or time out after it has passed the request on.
    const inDoubt = status < 300 || status === 408 || status >= 499;
    const failure = this.unavailable(`status ${status} from a server that is not kvs`, inDoubt);
    return Object.assign(failure, { status, isTemporary: inDoubt || status === 429 });
  }

  /**
   * @param {number} status
   * @param {string} body
   */
  #rejection(status, body) {
    let problem;
    try {
      problem = parse(body);
    } catch {
      // A proxy has replaced the body.
    }
    if (!problem?.code) return this.#fromProxy(status);
    return Object.assign(new Failure(problem.code, problem.detail), {
      current: problem.current,
      earliest: problem.earliest && new Date(problem.earliest),
      keys: problem.keys ?? [],
      fields: problem.fields ?? [],
      freshUuid: problem.fresh_uuid,
      status,
      isTemporary: TEMPORARY.includes(status),
      inDoubt: [500, 502, 504].includes(status) && problem.code !== 'not_seen_yet',
    });
  }
}

/**
 * Parses Server-Sent Events, and drops one that is cut off. It yields all that have arrived at once,
 * because each step of an async generator costs as much as parsing an event.
 * @param {Endpoint} endpoint
 * @param {AsyncIterable<string>} pieces
 */
export async function* parseEvents(endpoint, pieces) {
  /** @type {Record<string, string>} */
  let event = {};
  let [rest, size] = ['', 0];
  for await (const piece of pieces) {
    size += Buffer.byteLength(piece);
    if (size > RESPONSE_BYTES_MAX) throw endpoint.unavailable('an event is too large', false);
    const lines = piece.split('\n');
    lines[0] = rest + lines[0];
    rest = lines.pop() ?? '';
    const events = [];
    for (const line of lines) {
      if (line) {
        const colon = line.indexOf(': ');
        event[line.slice(0, colon)] = line.slice(colon + 2);
      } else {
        events.push(event);
        event = {};
        size = 0;
      }
    }
    yield events;
  }
}

/**
 * Resolves to false if the signal aborts first.
 * @param {number} ms
 * @param {Context} [context]
 * @returns {Promise<boolean>}
 */
export async function sleep(ms, { signal, ref } = {}) {
  const hasSlept = await delay(Math.min(ms, TIMER_MS_MAX), true, { signal, ref }).catch(() => false);
  return hasSlept && (ms <= TIMER_MS_MAX || sleep(ms - TIMER_MS_MAX, { signal, ref }));
}

/**
 * Returns a controller that also aborts with `signal`. Abort it when you are done.
 * @param {AbortSignal} [signal]
 */
export function childOf(signal) {
  const child = new AbortController();
  const abort = () => child.abort(signal?.reason);
  signal?.addEventListener('abort', abort);
  child.signal.addEventListener('abort', () => signal?.removeEventListener('abort', abort));
  if (signal?.aborted) abort();
  return child;
}

/** @type {(key: string) => string} */
export const quote = (key) => key.split('/').map(encodeURIComponent).join('/');
