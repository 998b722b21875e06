// A client's settings, and the options of its calls.
//
// Errors never quote a setting, because any of them may be a secret in the wrong place.

import { closeSync, openSync, readFileSync, readSync } from 'node:fs';

import { isPlain } from './value.js';

const TOKEN_FILE_BYTES_MAX = 64 << 10; // a node accepts no more for all the headers of a request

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
    ca: ca ? read('CA', () => readFileSync(ca)) : undefined,
    timeoutMs: timeout * 1000,
    retryForMs: retryFor * 1000,
  };
}

/**
 * @param {string} kind
 * @param {() => Buffer} content
 */
function read(kind, content) {
  try {
    return content();
  } catch (error) {
    const { code } = /** @type {NodeJS.ErrnoException} */ (error);
    throw Object.assign(new Error(`cannot read the ${kind} file: ${code}`), { code });
  }
}

/** @param {string} file */
function readToken(file) {
  const content = () => {
    const [descriptor, buffer] = [openSync(file, 'r'), Buffer.allocUnsafe(TOKEN_FILE_BYTES_MAX + 1)];
    try {
      let size = 0;
      for (let more = 1; more > 0 && size < buffer.length; size += more) {
        more = readSync(descriptor, buffer, size, buffer.length - size, null);
      }
      return buffer.subarray(0, size);
    } finally {
      closeSync(descriptor);
    }
  };
  const token = read('token', content);
  if (token.length <= TOKEN_FILE_BYTES_MAX) return token.toString();
  throw new Error('cannot read the token file: it is larger than 64 KiB');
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
    this.#text = (this.file ? readToken(this.file) : (text ?? '')).trim();
  }

  /** Returns the value of the Authorization header, which may be empty. */
  header() {
    try {
      if (this.file) this.#text = readToken(this.file).trim() || this.#text;
    } catch {
      // The file may be empty or missing for a moment while it is replaced.
    }
    return this.#text && `Bearer ${this.#text}`;
  }
}
