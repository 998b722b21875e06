// A client's settings, and the options of its calls.
//
// Errors never quote a setting, because any of them may be a secret in the wrong place.

import { readFileSync } from 'node:fs';

import { isPlain } from './value.js';

/** @type {Record<string, string[]>} the other options are strings, or fail where they are used */
const TYPES = {
  ttl: ['number'],
  timeout: ['number'],
  retryFor: ['number'],
  limit: ['number'],
  by: ['number', 'bigint'],
  versions: ['boolean'],
  local: ['boolean'],
  quorum: ['boolean'],
  changesOnly: ['boolean'],
};

/**
 * Returns the options that are set. Throws unless they are a plain object with only these names,
 * because a caller whose TTL or condition was ignored would not notice.
 * @template {object} T
 * @param {T | undefined} options
 * @param {(keyof T & string)[]} names
 * @returns {Partial<T>}
 */
export function checked(options, ...names) {
  const advice = `the options are an object with ${names.join(', ')}`;
  if (!isPlain(options ?? {})) throw new TypeError(`${advice}, as in { ${names[0]}: ... }`);
  const set = Object.entries(options ?? {}).filter(([, it]) => it !== undefined && it !== null);
  for (const [name, value] of set) {
    if (!names.some((it) => it === name)) throw new TypeError(`unknown option ${name}; ${advice}`);
    if (Number.isNaN(value) || TYPES[name]?.includes(typeof value) === false) {
      throw new TypeError(`the option ${name} must be a ${TYPES[name]?.[0] ?? 'string'}`);
    }
    if (name === 'ttl' && value < 0.001) throw new TypeError('ttl must be at least a millisecond');
  }
  return /** @type {Partial<T>} */ (Object.fromEntries(set));
}

/** @param {import('./index.js').ClientOptions} [options] */
export function settings(options) {
  const set = checked(options, 'url', 'token', 'tokenFile', 'ca', 'timeout', 'retryFor');
  let { url, token, tokenFile, ca, timeout = 7, retryFor = 20 } = set;
  url ||= process.env.KVS_URL || 'http://127.0.0.1:8080';
  ca ||= process.env.KVS_CA;
  const urls = url.split(',').map((one) => one.trim());
  if (!urls.every((one) => /^https?:\/\//.test(one))) {
    throw new TypeError('each URL must start with http:// or https://');
  }
  if (/[?#@]/.test(url)) {
    throw new TypeError("a node's URL cannot have a user name, a query or a fragment");
  }
  if (token && tokenFile) throw new TypeError('pass either token or tokenFile, not both');
  if (!(timeout > 0 && retryFor >= 0)) {
    throw new TypeError('timeout must be more than zero, and retryFor at least zero');
  }
  return {
    urls: urls.map((one) => new URL(one)),
    token: new Token(token, tokenFile),
    ca: ca ? read('CA', ca) : undefined,
    timeoutMs: timeout * 1000,
    retryForMs: retryFor * 1000,
  };
}

/**
 * @param {string} kind
 * @param {string} file
 */
function read(kind, file) {
  try {
    return readFileSync(file);
  } catch (error) {
    const { code } = /** @type {NodeJS.ErrnoException} */ (error);
    throw Object.assign(new Error(`cannot read the ${kind} file: ${code}`), { code });
  }
}

export class Token {
  #text;

  /**
   * @param {string} [text]
   * @param {string} [file]
   */
  constructor(text, file) {
    if (!file) text ||= process.env.KVS_TOKEN;
    this.file = text ? undefined : file || process.env.KVS_TOKEN_FILE;
    this.#text = (this.file ? read('token', this.file).toString() : (text ?? '')).trim();
  }

  /** Returns the value of the Authorization header, which may be empty. */
  header() {
    try {
      if (this.file) this.#text = readFileSync(this.file, 'utf8').trim() || this.#text;
    } catch {
      // The file may be empty or missing for a moment while it is replaced.
    }
    return this.#text && `Bearer ${this.#text}`;
  }
}
