// Values and their versions. JSON.stringify and JSON.parse change some values without saying so.

import { inspect, types } from 'node:util';

const DEPTH_MAX = 128; // a node would return deeper JSON as text
// V8 finds this 15 times faster than the same pattern with `\d{15}`, which is slower than parsing.
// Digits before a letter or a quote are no integer, and are common in hashes.
const LONG_INTEGER = new RegExp(`(?:9|\\d\\d)${'\\d'.repeat(15)}(?![\\w"])`);

/** @typedef {{ data: string | Uint8Array, type: string }} Body */
/** @typedef {Record<string, any>} Fields */
/** @typedef {(source: string) => number} OnInexact */

/**
 * A value keeps the content type of `old` if it fits.
 * @param {unknown} value
 * @param {Fields} old
 * @returns {Body}
 */
export function encode(value, old = {}) {
  const wasJson = 'data' in old;
  const kept = wasJson ? undefined : old.content_type;
  if (types.isUint8Array(value)) return { data: value, type: kept ?? 'application/octet-stream' };
  if (typeof value === 'string' && !wasJson) {
    return { data: wellFormed(value), type: kept ?? 'text/plain; charset=utf-8' };
  }
  return wasJson ? { ...json(value), type: old.content_type } : json(value);
}

/**
 * Returns `undefined` if the envelope has no value.
 * @param {Fields} envelope
 */
export function decode(envelope) {
  if ('data_base64' in envelope) return Buffer.from(envelope.data_base64, 'base64');
  if (!('text' in envelope)) return envelope.data;
  const isBytes = envelope.content_type === 'application/octet-stream';
  return isBytes ? Buffer.from(envelope.text) : envelope.text;
}

/** @type {(value: unknown) => Body} */
export const json = (value) => ({ data: stringify(value), type: 'application/json' });

/** @type {(patch: unknown) => Body} */
export function patchOf(patch) {
  if (Array.isArray(patch)) return { ...json(patch), type: 'application/json-patch+json' };
  if (isPlain(patch)) return { ...json(patch), type: 'application/merge-patch+json' };
  throw new TypeError('a patch is an object of fields to set, or an array of operations');
}

/**
 * This also accepts the plain objects of another realm, as in Jest.
 * @param {unknown} value
 */
export function isPlain(value) {
  if (typeof value !== 'object' || value === null) return false;
  return !Object.getPrototypeOf(Object.getPrototypeOf(value) ?? value);
}

/** @param {string} text */
function wellFormed(text) {
  if (!text.isWellFormed()) throw new TypeError('cannot store half of a surrogate pair');
  return text;
}

/** @type {(value: any, depth?: number) => string} */
function stringify(value, depth = 0) {
  if (value === null || typeof value === 'boolean') return String(value);
  if (typeof value === 'string') return JSON.stringify(wellFormed(value));
  if (Object.is(value, -0)) return '-0';
  // In full, it would be read as a bigint.
  if (Number.isInteger(value) && !Number.isSafeInteger(value)) return value.toExponential();
  if (Number.isFinite(value) || typeof value === 'bigint') return String(value);
  if (depth === DEPTH_MAX) throw new TypeError(`JSON may be nested at most ${DEPTH_MAX} levels deep`);
  const inner = (/** @type {unknown} */ part) => stringify(part, depth + 1);
  if (Array.isArray(value)) return `[${Array.from(value, inner)}]`;
  if (isPlain(value)) {
    const fields = Object.entries(value).filter(([, field]) => field !== undefined);
    return `{${fields.map(([name, field]) => `${inner(name)}:${inner(field)}`)}}`;
  }
  const shown = types.isDate(value) ? 'a Date' : inspect(value, { depth: -1 });
  throw new TypeError(`JSON cannot hold ${shown}; use plain objects, arrays, strings and numbers`);
}

/**
 * Parses JSON, with a bigint for each integer that a number cannot hold.
 * @param {string} text
 * @param {OnInexact} [onInexact] Replaces any other number that would be rounded.
 */
export function parse(text, onInexact) {
  if (!onInexact && !LONG_INTEGER.test(text)) return JSON.parse(text);
  return JSON.parse(text, (_, value, { source = '' }) => {
    if (typeof value !== 'number') return value;
    if (/^-?\d+$/.test(source)) return Number.isSafeInteger(value) ? value : BigInt(source);
    return onInexact && digits(source) !== digits(String(value)) ? onInexact(source) : value;
  });
}

/** @type {OnInexact} */
export function refuseInexact(source) {
  throw new TypeError(`an update would round the number ${source}; store it as a string`);
}

/** @type {(number: string) => string | undefined} the significant ones */
const digits = (number) => number.replace(/e.*|\./gi, '').match(/[1-9](\d*[1-9])?/)?.[0];

/**
 * Describes a write of a value for a swap.
 * @type {(value: Body, ttl?: string) => Fields}
 */
export function fieldsOf({ data, type }, ttl) {
  return { data_base64: Buffer.from(data).toString('base64'), content_type: type, ttl };
}

/** @param {import('./index.js').Expected} expected */
export function expectation(expected) {
  if (expected === undefined || expected === null) return { absent: true };
  if (typeof expected === 'string') return { uuid: expected };
  if (typeof expected === 'number') return { timestamp: expected };
  if (Object.keys(expected).every((name) => ['uuid', 'timestamp'].includes(name))) {
    return versionOf(expected);
  }
  throw new TypeError('expect a version such as entry.version, a uuid, a timestamp, or undefined');
}

/** @type {(fields: Fields) => import('./index.js').Entry} */
export function entryOf(fields) {
  const expiresAt = fields.expires_at ? new Date(fields.expires_at) : undefined;
  return { value: decode(fields), version: versionOf(fields), expiresAt };
}

/** @type {(fields: Fields) => import('./index.js').Version} */
export const versionOf = ({ uuid, timestamp }) => ({ uuid, timestamp });

/** @param {number} [seconds] */
export function duration(seconds) {
  return seconds === undefined ? undefined : `${Math.round(seconds * 1000)}ms`;
}

/** @type {(time: Date | string) => string} */
export const timeText = (time) => (types.isDate(time) ? time.toISOString() : time);

/** @type {(key: string) => boolean} */
export const isStrong = (key) => key.startsWith('strong/');
