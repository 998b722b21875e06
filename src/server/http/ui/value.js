// Reads values, and shows them as text, JSON, an image or hex. None of them is ever executed.

import { path, request, unless } from './api.js';
import { h, notice, show } from './dom.js';
import { visible } from './format.js';

const LOADED_BYTES_MAX = 512 * 1024;
/** Laying out more text than this makes the browser stutter. */
const SHOWN_CHARS_MAX = 64 * 1024;
export const HEX_BYTES_MAX = 16 * 1024;
const COLOURED_PARTS_MAX = 5000;
const INDENTS_MAX = 20;
export const JSON_TOKEN = /"(?:[^"\\]+|\\.)*"\s*:?|\{\s*\}|\[\s*\]|[^\s"{}[\],]+|\S/g;

export const TEXT = 'text/plain; charset=utf-8';
export const BINARY = 'application/octet-stream';
/** The types that clients send when nobody has chosen one. */
const DEFAULT_TYPE = /^(text\/plain|application\/(octet-stream|x-www-form-urlencoded))\b/i;

/** @param {string} key */
export const isStrong = (key) => key.startsWith('strong/');

/** @param {Bytes | null | undefined} one @param {Bytes | null | undefined} other */
export const isSameBytes = (one, other) =>
  one?.length === other?.length && !one?.some((byte, index) => byte !== other?.[index]);

/**
 * Reads the beginning of a key's value, or returns `null` if it has none. A value that is `known`
 * is not sent again.
 * @param {string} key
 * @param {{signal?: AbortSignal, consistency?: 'local', bytesMax?: number, known?: Stored | null}} options
 */
export function readValue(key, { signal, consistency, bytesMax = LOADED_BYTES_MAX, known } = {}) {
  const read = async () => {
    const target = path('kv', key, { consistency });
    const headers = {
      range: `bytes=0-${bytesMax - 1}`,
      ...(known && { 'if-none-match': `"${known.uuid}"` }),
    };
    // An empty value has no range.
    const part = await unless(['range_not_satisfiable'], request(target, { headers, signal }));
    if (known && part?.status === 304) return known;
    return fromResponse(part ?? (await request(target, { signal })));
  };
  return unless(['key_not_found'], read());
}

/**
 * Reads the rest of a value. The history serves it by version, even if it has just been replaced.
 * @param {string} key
 * @param {Stored} value
 * @param {AbortSignal} [signal]
 */
export async function readWhole(key, value, signal) {
  if (value.bytes?.length === value.size) return { ...value, bytes: value.bytes };
  const headers = { 'if-match': `"${value.uuid}"` };
  const current = request(path('kv', key, { consistency: 'local' }), { headers, signal });
  const response =
    (await unless(['precondition_failed', 'key_not_found'], current)) ??
    (await request(path('history', key, { uuid: value.uuid }), { signal }));
  return { ...value, bytes: new Uint8Array(await response.arrayBuffer()) };
}

/** @param {Response} response @returns {Promise<Stored>} */
async function fromResponse(response) {
  /** @param {string} name */
  const header = (name) => response.headers.get(name) ?? '';
  const bytes = new Uint8Array(await response.arrayBuffer());
  return {
    bytes,
    size: Number(header('content-range').split('/')[1] ?? bytes.length),
    type: header('content-type'),
    uuid: header('etag').split('"')[1],
    timestamp: Number(header('kvs-timestamp')),
    origin: header('kvs-origin'),
    expiresAt: header('kvs-expires-at') || null,
  };
}

/**
 * Converts an envelope or a revision, or returns `null` for a delete. `JSON.parse` rounds large
 * numbers and drops the layout, so the envelope must come from `parseExactly`.
 * @param {Api.Write | null} [envelope]
 * @returns {Stored | null}
 */
export function fromEnvelope(envelope) {
  if (!envelope || envelope.deleted) return null;
  const { uuid, timestamp, origin, size, content_type: type, expires_at: expiresAt } = envelope;
  const text = envelope.text ?? envelope.data;
  let bytes = null;
  if (text !== undefined) bytes = new TextEncoder().encode(text);
  if (envelope.data_base64 !== undefined) {
    const binary = atob(envelope.data_base64);
    bytes = new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
  }
  return { bytes, size, type, uuid, timestamp, origin, expiresAt };
}

/**
 * Parses a response, but leaves each envelope's `data` as the string of its JSON text.
 * @param {string} json
 */
export function parseExactly(json) {
  let quoted = '';
  let copied = 0;
  let dataAt = -1;
  let depth = 0;
  let isInString = false;
  for (let at = 0; at < json.length; at++) {
    const character = json[at];
    if (isInString) {
      if (character === '\\') at++;
      else isInString = character !== '"';
    } else if (dataAt < 0 && json.startsWith('"data":', at)) {
      at += '"data"'.length;
      dataAt = at + 1;
      depth = 0;
    } else if (character === '"') {
      isInString = true;
    } else if (dataAt >= 0 && depth === 0 && ',}'.includes(character)) {
      quoted += json.slice(copied, dataAt) + JSON.stringify(json.slice(dataAt, at));
      copied = at;
      dataAt = -1;
    } else if ('{['.includes(character)) {
      depth++;
    } else if ('}]'.includes(character)) {
      depth--;
    }
  }
  return JSON.parse(quoted + json.slice(copied));
}

/**
 * Returns the beginning of a value as text, or `null` if it is binary or was not loaded.
 * @param {Value} value
 */
export function textOf({ bytes, size }) {
  if (!bytes) return null;
  const part = bytes.subarray(0, LOADED_BYTES_MAX);
  if (part.includes(0)) return null;
  try {
    // `stream` tolerates a character that was cut in half at the end.
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(part, {
      stream: part.length < size,
    });
  } catch {
    return null;
  }
}

/** @param {Value} value */
export const isWhollyLoaded = (value) => value.size <= LOADED_BYTES_MAX;

/** @param {string} type */
const isJsonType = (type) => /^[^;]*[/+]json\s*(;|$)/i.test(type);

/**
 * Returns why `text` is not JSON, or `null` if it is.
 * @param {string} text
 */
function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return /** @type {SyntaxError} */ (error).message;
  }
}

/**
 * Chooses the content type for a new `key`, whose content has had `type` so far.
 * @param {string} key
 * @param {string} type
 */
export const typeFor = (key, type) =>
  /\.json$/i.test(key) && DEFAULT_TYPE.test(type) ? 'application/json' : type;

/** @param {string} text */
export function checkJson(text) {
  const invalid = jsonError(text);
  if (invalid) throw new Error(`The value is not valid JSON (${invalid}).`);
}

/**
 * Makes a value to write. Fails if it only claims to be JSON.
 * @param {string | Bytes} content
 * @param {string} type
 * @returns {Value}
 */
export function newValue(content, type) {
  const bytes = typeof content === 'string' ? new TextEncoder().encode(content) : content;
  if (isJsonType(type)) checkJson(new TextDecoder().decode(bytes));
  return { bytes, size: bytes.length, type };
}

/**
 * Lists the ways in which a value can be shown, the best first.
 * @param {Value} value
 */
export function forms(value) {
  const text = textOf(value);
  const mayBeJson =
    text !== null && isWhollyLoaded(value) && (isJsonType(value.type) || /^\s*[{[]/.test(text));
  const isImage = /^image\//i.test(value.type);
  // An SVG of a kilobyte can keep a browser drawing for hours, so it is only shown on request.
  const isRisky = /svg|xml/i.test(value.type);
  /** @type {(Form | false)[]} */
  const offered = [
    isImage && !isRisky && 'image',
    mayBeJson && !jsonError(text) && 'json',
    text !== null && 'text',
    'hex',
    isImage && isRisky && 'image',
  ];
  return offered.filter((form) => form !== false);
}

/**
 * Returns the lines to compare for a value, or `null` if it is not text.
 * @param {Value} value
 */
export function linesOf(value) {
  const text = textOf(value);
  if (text === null) return null;
  return (forms(value).includes('json') ? indented(text).join('') : text).split('\n');
}

/**
 * Escapes hidden characters, except line breaks, tabs and the joiner within emoji.
 * @param {string} text
 */
export const readable = (text) => visible(text.replaceAll('\r\n', '\n'), '\n\t\u200d');

/**
 * Some scripts take quadratic time to lay out, so this breaks long lines that are not ASCII.
 * @param {string} text
 */
const broken = (text) =>
  text.replace(/[^\n]{1000}/gu, (run) => (/^[ -~]*$/.test(run) ? run : `${run}\n`));

/**
 * Splits JSON into tokens and indents them. Unlike `JSON.stringify`, it keeps every digit.
 * @param {string} json
 */
export function indented(json) {
  const parts = [];
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(Math.min(depth, INDENTS_MAX))}`;
  for (const token of json.match(JSON_TOKEN) ?? []) {
    if (token === '{' || token === '[') depth++;
    if (token === '}' || token === ']') depth--;
    if ('{[,'.includes(token)) parts.push(token + newLine());
    else if ('}]'.includes(token)) parts.push(newLine() + token);
    else if (token.endsWith(':')) parts.push(`${token.slice(0, -1).trimEnd()}: `);
    else parts.push(token.trimEnd());
  }
  return parts;
}

/** @param {string} part */
function coloured(part) {
  const text = broken(readable(part));
  if (part.endsWith(': ')) return h('span', { class: 'member' }, text);
  return /^[\w-]/.test(part) ? h('span', { class: 'literal' }, text) : text;
}

/** @param {Bytes} bytes */
export function hexLines(bytes) {
  /** @param {number} n @param {number} width */
  const digits = (n, width) => n.toString(16).padStart(width, '0');
  const lines = [];
  for (let offset = 0; offset < Math.min(bytes.length, HEX_BYTES_MAX); offset += 16) {
    const row = [...bytes.subarray(offset, offset + 16)];
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : '·'));
    lines.push(
      `${digits(offset, 6)}  ${row
        .map((byte) => digits(byte, 2))
        .join(' ')
        .padEnd(47)}  ${letters.join('')}`,
    );
  }
  return lines;
}

/** @param {Value} value @param {Form} form */
export async function showValue(value, form) {
  if (!value.bytes?.length) return h('p', { class: 'value muted' }, 'The value is empty.');
  if (form === 'image') return image(value.bytes, value.type);
  let content;
  let isCut;
  if (form === 'hex') {
    content = hexLines(value.bytes).join('\n');
    isCut = value.size > HEX_BYTES_MAX;
  } else {
    const source = textOf(value) ?? '';
    const parts = form === 'json' ? indented(source) : [source];
    const whole = parts.join('');
    const text = readable(whole.slice(0, SHOWN_CHARS_MAX));
    isCut = Math.max(whole.length, text.length) > SHOWN_CHARS_MAX;
    const isColoured = form === 'json' && !isCut && parts.length <= COLOURED_PARTS_MAX;
    content = isColoured ? parts.map(coloured) : broken(text.slice(0, SHOWN_CHARS_MAX));
  }
  return [
    h(
      'pre',
      { class: `value ${form}`, tabindex: 0, role: 'group', 'aria-label': 'Value' },
      content,
    ),
    isCut &&
      h('p', { class: 'muted' }, 'This is only the beginning. Download the value to see the rest.'),
  ];
}

/** @param {Bytes} bytes @param {string} type */
async function image(bytes, type) {
  // An `img` runs no scripts. If the user opens it in a tab, a data URL has no origin, whereas a
  // blob URL would have ours.
  const reader = new FileReader();
  reader.readAsDataURL(new Blob([bytes], { type: type.split(';')[0] }));
  await new Promise((resolve) => reader.addEventListener('loadend', resolve));
  const onerror = () =>
    show(frame, notice('warn', 'The browser cannot show this value as an image.'));
  const frame = h(
    'div',
    { class: 'value image' },
    h('img', { src: String(reader.result), alt: 'The value as an image', onerror }),
  );
  return frame;
}
