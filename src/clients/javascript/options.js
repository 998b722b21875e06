// A client's settings: its nodes, its token and its timeouts.

import { readFileSync } from 'node:fs';

/** @param {import('./index.js').ClientOptions} options */
export function settings({ url, token, tokenFile, ca, timeout = 7, retryFor = 20 }) {
  url ||= process.env.KVS_URL || 'http://127.0.0.1:8080';
  ca ||= process.env.KVS_CA;
  const urls = url.split(',').map((one) => one.trim());
  if (!urls.every((one) => /^https?:\/\//.test(one))) {
    throw new TypeError(`each URL must start with http:// or https://: ${url}`);
  }
  if (!(timeout > 0 && retryFor >= 0)) {
    throw new TypeError('timeout must be more than zero, and retryFor at least zero');
  }
  return {
    urls: urls.map((one) => new URL(one)),
    token: new Token(token, tokenFile),
    ca: ca ? readFileSync(ca) : undefined,
    timeoutMs: timeout * 1000,
    retryForMs: retryFor * 1000,
  };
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
    this.#text = (this.file ? readFileSync(this.file, 'utf8') : (text ?? '')).trim();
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
