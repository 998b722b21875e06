// A client's settings, and the options of its calls.
//
// Errors never quote a setting, because any of them may be a secret in the wrong place. They do name
// a file that exists.

import { X509Certificate } from 'node:crypto';
import { closeSync, existsSync, openSync, readSync } from 'node:fs';

import { isPlain } from './value.js';

const TOKEN_FILE_BYTES_MAX = 64 << 10; // a node accepts no more for all the headers of a request
const CA_FILE_BYTES_MAX = 16 << 20; // many times the size of a system's trust store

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
  afterKey: ['string'],
  at: ['string', 'object'],
  changesOnly: ['boolean'],
  wait: ['number'],
  gapWait: ['number'],
  onGap: ['function'],
  follow: ['boolean'],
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
  const urls = url.split(',').map((one) => parseUrl(one.trim()));
  if (/[?#@]/.test(url)) {
    throw new TypeError("a node's URL cannot have a user name, a query or a fragment");
  }
  if (token && tokenFile) throw new TypeError('pass either token or tokenFile, not both');
  if (!(timeout > 0 && retryFor >= 0)) {
    throw new TypeError('timeout must be more than zero, and retryFor at least zero');
  }
  return {
    urls,
    token: new Token(token, tokenFile),
    ca: ca ? readCa(ca) : undefined,
    timeoutMs: timeout * 1000,
    retryForMs: retryFor * 1000,
  };
}

/** @param {string} text */
function parseUrl(text) {
  try {
    const url = new URL(text);
    if (['http:', 'https:'].includes(url.protocol)) return url;
  } catch {
    // This error would quote the text.
  }
  throw new TypeError('each URL must start with http:// or https://, and name a host');
}

/** @param {string} file */
function readCa(file) {
  // Files that were joined with `cat` keep their byte-order marks.
  const pem = readText('CA', file, CA_FILE_BYTES_MAX).replaceAll('\ufeff', '');
  try {
    new X509Certificate(pem);
  } catch {
    throw new Error(`${file} contains no certificate in PEM, or has lost its line breaks`);
  }
  return pem;
}

/** @param {string} file */
const readToken = (file) => readText('token', file, TOKEN_FILE_BYTES_MAX);

/**
 * Decodes UTF-8, or UTF-16 that begins with a byte-order mark, and removes the mark.
 * @param {string} kind
 * @param {string} file
 * @param {number} bytesMax
 */
function readText(kind, file, bytesMax) {
  /** @param {string} [why] */
  const fail = (why) =>
    new Error(`cannot read the ${kind} file: ${existsSync(file) ? `${file}: ` : ''}${why}`);
  let bytes;
  try {
    bytes = readStart(file, bytesMax + 1);
  } catch (error) {
    const { code } = /** @type {NodeJS.ErrnoException} */ (error);
    throw Object.assign(fail(code), { code });
  }
  if (bytes.length > bytesMax) throw fail(`it is larger than ${bytesMax >> 10} KiB`);
  const encoding = { fffe: 'utf-16le', feff: 'utf-16be' }[bytes.toString('hex', 0, 2)] ?? 'utf-8';
  try {
    const text = new TextDecoder(encoding, { fatal: true }).decode(bytes);
    if (!text.includes('\0')) return text;
  } catch {
    // The error below names the file.
  }
  throw fail('it is not text in UTF-8 or UTF-16; save it as UTF-8');
}

/**
 * @param {string} file
 * @param {number} bytesMax
 */
function readStart(file, bytesMax) {
  const [descriptor, buffer] = [openSync(file, 'r'), Buffer.allocUnsafe(bytesMax)];
  try {
    let size = 0;
    for (let more = 1; more > 0 && size < buffer.length; size += more) {
      more = readSync(descriptor, buffer, size, buffer.length - size, null);
    }
    return buffer.subarray(0, size);
  } finally {
    closeSync(descriptor);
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
