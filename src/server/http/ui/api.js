// Talks to the node through its public HTTP API.

import { sentence } from './format.js';
import { currentToken, fetchAs, signIn } from './session.js';

const RETRY_MS = 1000;
const SILENCE_MS = 15_000;
/** Of a browser's six connections, this leaves one for the watch and one for the status. */
const REQUESTS_AT_ONCE = 4;
export const PAGE_ITEMS_MAX = 1000;
const NOT_A_KEY = ['key_not_found', 'bad_key', 'key_too_long'];

/** An error from the node, or `unreachable` if there was no response. */
export class Problem extends Error {
  /** @param {{code: string, detail: string, status?: number, fields?: string[], earliest?: string}} problem */
  constructor({ code, detail, status, fields, earliest }) {
    super(sentence(detail));
    this.code = code;
    this.fields = fields;
    this.earliest = earliest;
    this.isTemporary = [429, 502, 503, 504, undefined].includes(status);
    /** Whether a write may have been made nevertheless. A proxy's 503 can follow a first attempt. */
    this.leavesDoubt =
      ['outcome_unknown', 'internal'].includes(code) ||
      (code === 'unreachable' && (status ?? 500) >= 500);
  }
}

/**
 * Anything else that is thrown is treated as a connection that broke during a response.
 * @param {unknown} error
 */
export const asProblem = (error) =>
  error instanceof Problem
    ? error
    : new Problem({
        code: 'unreachable',
        detail: error instanceof Error ? error.message : String(error),
      });

/** @param {string} key */
export const encodeKey = (key) => key.split('/').map(encodeURIComponent).join('/');

/**
 * Returns the path of a key or prefix under `route`. Parameters without a value are left out.
 * @template {string} Route
 * @param {Route} route
 * @param {string} key
 * @param {Record<string, string | number | boolean | null | undefined>} query
 * @returns {`/${Route}/${string}`}
 */
export function path(route, key, query = {}) {
  // The browser would resolve these, and send the request to another key or route.
  if (key.split('/').some((segment) => segment === '.' || segment === '..')) {
    throw new Problem({
      code: 'bad_key',
      status: 400,
      detail: 'a key cannot have `.` or `..` as a segment',
    });
  }
  const given = new URLSearchParams();
  for (const [name, value] of Object.entries(query))
    if (value != null) given.set(name, String(value));
  return `/${route}/${encodeKey(key)}${given.size > 0 ? `?${given}` : ''}`;
}

/**
 * Returns a successful response, or throws a `Problem`. Asks for a new token if it needs one.
 * @param {string} target
 * @param {RequestOptions} options
 * @returns {Promise<Response>}
 */
export async function request(target, options = {}) {
  // A connection that has died in silence would hold a view up for minutes.
  const silence = new AbortController();
  const timer = setTimeout(() => silence.abort(), options.silenceMs ?? SILENCE_MS);
  const signal = AbortSignal.any([silence.signal, options.signal].filter((it) => it != null));
  const token = currentToken();
  const response = await fetchAs(target, { ...options, signal })
    .finally(() => clearTimeout(timer))
    .catch(() => {
      options.signal?.throwIfAborted();
      throw new Problem({ code: 'unreachable', detail: 'the node is not responding' });
    });
  if (response.ok || response.status === 304) return response;
  // A proxy in front of the node sends errors of its own.
  const foreign = {
    code: 'unreachable',
    detail: `the server responded with status ${response.status}`,
  };
  const body = await response.json().catch(() => ({}));
  const problem = new Problem({ ...(body.detail ? body : foreign), status: response.status });
  if (problem.code === 'rate_limited' && !options.signal) {
    // A view, which has a signal, tries again by itself. A user's action would stop halfway.
    await pause(RETRY_MS);
    return request(target, options);
  }
  if (response.status !== 401) throw problem;
  // The user may have signed in again while this request was on its way.
  if (token === currentToken()) await signIn(problem.message);
  return request(target, options);
}

/**
 * @template {string} Path
 * @param {Path} target
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.Body<Path>>}
 */
export const getJson = async (target, signal) => (await request(target, { signal })).json();

/**
 * Resolves to `null` instead of failing with one of `codes`.
 * @template T
 * @param {string[]} codes
 * @param {Promise<T>} promise
 */
export function unless(codes, promise) {
  return promise.catch((error) => (codes.includes(error.code) ? null : Promise.reject(error)));
}

/**
 * Runs `work` for a few items at a time, and starts no more after a failure.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Promise<void>} work
 */
export async function forEachItem(items, work) {
  let next = 0;
  const worker = async () => {
    try {
      while (next < items.length) await work(items[next++]);
    } finally {
      next = items.length;
    }
  };
  const workers = Array.from({ length: REQUESTS_AT_ONCE }, worker);
  await Promise.allSettled(workers);
  await Promise.all(workers);
}

/**
 * Yields the lines of a response as they arrive, several at a time.
 * @param {Response} response
 */
export async function* lines(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  try {
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      const complete = (rest + chunk.value).split('\n');
      rest = complete.pop() ?? '';
      yield complete;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/**
 * Waits for `ms`, and then until the tab is visible.
 * @param {number} ms
 */
export async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden) {
    await new Promise((resolve) =>
      document.addEventListener('visibilitychange', resolve, { once: true }),
    );
  }
}

/**
 * Lists the first keys and folders directly under `prefix`, from this node's copy. A folder's `id`
 * ends with `/`.
 * @param {string} prefix
 * @param {number} wanted
 * @param {AbortSignal} signal
 */
export async function listFolder(prefix, wanted, signal) {
  /** @type {Child[]} */
  const children = [];
  /** @type {Api.Routes['ls'] | undefined} */
  let page;
  do {
    const limit = Math.min(wanted - children.length, PAGE_ITEMS_MAX);
    const query = { limit, after: page?.next, consistency: 'local' };
    page = await getJson(path('ls', prefix, query), signal);
    for (const { name, kind, uuid, unsent } of page.children) {
      const id = (prefix ? `${prefix}/${name}` : name) + (kind === 'dir' ? '/' : '');
      children.push({ id, label: name, uuid, isUnsent: unsent });
    }
  } while (page.next && children.length < wanted);
  return { children, hasMore: Boolean(page.next) };
}

/**
 * Whether this node has a value for `key`, which may be any text.
 * @param {string} key
 * @param {AbortSignal} [signal]
 */
export async function hasKey(key, signal) {
  const read = async () => request(path('kv', key, { consistency: 'local' }), { signal });
  const response = await unless(NOT_A_KEY, read());
  response?.body?.cancel();
  return Boolean(response);
}

/**
 * Whether this node has keys under `prefix`, which may be any text.
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
export async function hasFolder(prefix, signal) {
  const listed = await unless(NOT_A_KEY, listFolder(prefix, 1, signal));
  return Boolean(listed?.children.length);
}
