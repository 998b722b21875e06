// Limits the requests in flight, so that thousands of calls at once do not use up the process's file
// descriptors.

import { Failure } from './error.js';

const IN_FLIGHT_MAX = 64;

/** A queue of attempts, which get its slots in the order of their arrival. */
export class Lane {
  #free = IN_FLIGHT_MAX;
  /** @type {Set<() => void>} */
  #queue = new Set();
  // A new iterator would have to skip all the entries that were deleted.
  #next = this.#queue.values();
  #answered = -Infinity; // when an attempt last got a final answer
  /** @type {{ at: number, why: string } | undefined} how a node has last failed since then */
  #failure;

  /**
   * Waits for a slot. The wait does not count while the attempts ahead get answers, so this returns
   * a later time at which the call `began`.
   *
   * Fails if those attempts have only failed until the call's time was up. Otherwise a long queue
   * would wait for a frozen node once for every IN_FLIGHT_MAX calls.
   * @param {number} began
   * @param {number} retryForMs
   * @param {number} timeoutMs
   * @param {AbortSignal} [signal]
   */
  async enter(began, retryForMs, timeoutMs, signal) {
    const queued = performance.now();
    if (this.#free > 0) this.#free--;
    else await this.#waitForSlot(signal);
    const now = performance.now();
    began += Math.max(this.#answered - queued, 0);
    const isOver = now - began >= retryForMs && now - Math.max(began, this.#answered) >= timeoutMs;
    if (!(isOver && this.#failure && this.#failure.at > queued)) return began;
    this.leave();
    const detail = `the calls ahead of this one have failed (${this.#failure.why})`;
    throw new Failure('unavailable', detail);
  }

  /**
   * Tells the attempts in the queue how one has ended.
   * @param {Failure} [error]
   */
  report(error) {
    if (!error?.isTemporary) {
      [this.#answered, this.#failure] = [performance.now(), undefined];
    } else if (!error.isBusy && error.code !== 'not_seen_yet') {
      this.#failure = { at: performance.now(), why: error.message };
    }
  }

  leave() {
    if (this.#queue.size > 0) this.#next.next().value?.();
    else this.#free++;
  }

  /**
   * @param {AbortSignal} [signal]
   * @returns {Promise<void>}
   */
  #waitForSlot(signal) {
    return new Promise((resolve, reject) => {
      const wake = () => {
        this.#queue.delete(wake);
        signal?.removeEventListener('abort', abort);
        resolve();
      };
      const abort = () => {
        reject(new Failure('unavailable', 'aborted'));
        wake();
      };
      this.#queue.add(wake);
      signal?.addEventListener('abort', abort);
      if (signal?.aborted) abort();
    });
  }
}
