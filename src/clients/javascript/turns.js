// Of all the swaps of one version, only one can win. So a client's updates of a key take turns, and
// only compete with other clients.

import { AsyncLocalStorage } from 'node:async_hooks';

import { KvsError } from './error.js';
import { childOf, sleep } from './transport.js';

/**
 * @typedef {object} Turn
 * @property {string} key
 * @property {() => void} end
 * @property {boolean} [isChanging] Whether the update's function is running.
 * @property {boolean} [wasNestedIn] Whether that function has updated the same key.
 */

/** @type {AsyncLocalStorage<[Turns, Turn][]>} the updates whose functions have called this code */
const OUTER = new AsyncLocalStorage();
// A promise that a function has created can outlive it.
const outer = () => (OUTER.getStore() ?? []).filter(([, turn]) => turn.isChanging);

export class Turns {
  /** @type {Map<string, Set<AbortController>>} each is aborted when its turn has come */
  #queues = new Map();

  /**
   * @param {string} key
   * @param {number} waitMs
   * @param {AbortSignal} [signal]
   * @returns {Promise<Turn>}
   */
  async take(key, waitMs, signal) {
    for (const [, turn] of outer().filter(([turns, it]) => turns === this && it.key === key)) {
      // Each such write makes the outer update start again.
      if (turn.wasNestedIn) throw new Error(`an update of ${key} keeps updating that key itself`);
      turn.wasNestedIn = true;
    }
    if (outer().length > 0) return { key, end() {} }; // waiting could deadlock
    const [queue, mine] = [this.#queues.get(key) ?? new Set(), childOf(signal)];
    const end = () => {
      mine.abort();
      queue.delete(mine);
      const [next] = queue;
      if (next) next.abort();
      else this.#queues.delete(key);
    };
    this.#queues.set(key, queue.add(mine));
    const isLate = queue.size > 1 && (await sleep(waitMs, { signal: mine.signal }));
    if (!isLate && !signal?.aborted) return { key, end };
    end();
    signal?.throwIfAborted();
    const detail = `earlier updates of ${key} have taken too long, and nothing was written`;
    throw new KvsError('update_timeout', detail);
  }

  /**
   * Runs an update's function.
   * @template T
   * @param {Turn} turn
   * @param {() => T | Promise<T>} change
   */
  async run(turn, change) {
    turn.isChanging = true;
    try {
      return await OUTER.run([...outer(), [this, turn]], change);
    } finally {
      turn.isChanging = false;
    }
  }
}
