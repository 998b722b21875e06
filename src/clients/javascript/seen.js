// The `Kvs-Seen` tokens with which a client reads its own writes on any node.

import { isStrong } from './value.js';

// A write may have been lost with its node's disk, so no call waits for an older one.
const LIFETIME_MS = 30_000;
const KEYS_MAX = 10_000;
const TOKENS_MAX = 16; // a node accepts no more in one request

/** @typedef {{ text: string, end: number, node: number }} SeenToken */

/**
 * Lists the tokens that have not expired by now.
 * @param {SeenToken[]} tokens
 */
export function seenHeader(tokens) {
  return tokens.flatMap(({ text, end }) => (performance.now() < end ? text : [])).join(',');
}

/** Keeps the token of the last write of each local key, for the latest keys. */
export class SeenWrites {
  /** @type {Map<string, SeenToken>} */
  #tokens = new Map();

  /**
   * @param {string[]} keys
   * @param {{ seen?: string, node: number }} reply
   */
  remember(keys, { seen: text, node }) {
    if (!text) return;
    const token = { text, end: performance.now() + LIFETIME_MS, node };
    for (const key of keys.filter((key) => !isStrong(key))) {
      this.#tokens.delete(key);
      this.#tokens.set(key, token);
    }
    for (const oldest of this.#tokens.keys()) {
      if (this.#tokens.size <= KEYS_MAX) break;
      this.#tokens.delete(oldest);
    }
  }

  /**
   * Returns the latest tokens of `keys` that fit into a request.
   * @param {string[]} keys
   */
  of(keys) {
    const tokens = new Set(keys.flatMap((key) => this.#tokens.get(key) ?? []));
    return [...tokens].sort((a, b) => b.end - a.end).slice(0, TOKENS_MAX);
  }

  /** @param {string} prefix */
  under(prefix) {
    const folder = prefix && prefix.replace(/\/?$/, '/');
    return this.of([...this.#tokens.keys()].filter((key) => `${key}/`.startsWith(folder)));
  }
}
