// A lock is a strong key with a lifetime, which its holder keeps renewing.
//
// A request for the lock can still win after its caller has given up. So the requests run in the
// background, where the last one is seen through, and a lock that nobody waits for is released.

import { Failure, KvsError, only } from './error.js';
import { PAUSE_MS, send, uuid7 } from './retry.js';
import { childOf, quote, sleep } from './transport.js';
import { duration, isStrong, json } from './value.js';

const WAIT_MS_MAX = 1000; // how long one request waits on the node
const GRACE_MS = 2000; // how long a caller that gives up still waits for the last request

export class Lock {
  #nodes;
  #key;
  #thirdMs;
  #mine = { text: uuid7() };
  #lease;
  #token = 0;
  #renewed = 0;
  #lost = new AbortController();

  /**
   * @param {import('./nodes.js').Nodes} nodes
   * @param {string} key
   * @param {number} ttl
   */
  constructor(nodes, key, ttl) {
    if (!isStrong(key)) {
      throw new TypeError(`only a lock under strong/ holds on all nodes; use strong/${key}`);
    }
    if (!(ttl >= 1)) {
      throw new TypeError('ttl must be at least 1 second, so that the lock can be renewed');
    }
    this.#nodes = nodes;
    this.#key = key;
    this.#lease = { ...this.#mine, ttl: duration(ttl) };
    this.#thirdMs = (ttl * 1000) / 3;
  }

  /**
   * @param {number} timeoutMs
   * @param {AbortSignal} [signal]
   */
  async acquire(timeoutMs, signal) {
    signal?.throwIfAborted();
    const waiting = this.#wait(timeoutMs, signal);
    if (await within(waiting, (timeoutMs || Infinity) + GRACE_MS, signal)) return;
    const released = waiting.then((hasWon) => hasWon && this.#release(false)).catch(() => {});
    if (signal?.aborted) await within(released, GRACE_MS);
    signal?.throwIfAborted();
    throw new KvsError('lock_timeout', `${this.#key} could not be taken in time`);
  }

  /**
   * @template T
   * @param {(lease: import('./index.js').Lease) => T | Promise<T>} work
   * @param {AbortSignal} [signal]
   */
  async hold(work, signal) {
    const stop = childOf(signal);
    this.#lost.signal.onabort = () => stop.abort(this.#lost.signal.reason);
    // The lock must last until the work has returned, even if the signal aborts before that.
    const working = childOf(this.#lost.signal);
    this.#keep(working.signal);
    const held = () => {
      // Timers are late after a pause, or during work that never yields.
      if (this.#until(2) === 0) this.#lose();
      return !stop.signal.aborted;
    };
    try {
      return await work({ token: this.#token, held, signal: stop.signal });
    } finally {
      held();
      stop.abort();
      working.abort();
      if (!(await this.#release(true))) this.#lose();
      this.#lost.signal.throwIfAborted();
    }
  }

  /**
   * Returns false once the time is up or the signal has aborted.
   * @param {number} timeoutMs
   * @param {AbortSignal} [signal]
   */
  async #wait(timeoutMs, signal) {
    const deadline = performance.now() + timeoutMs;
    let mayHold = false;
    let fatal;
    do {
      try {
        const waitMs = Math.min(deadline - performance.now(), WAIT_MS_MAX);
        mayHold = await this.#create(waitMs, timeoutMs);
        if (mayHold && (await this.#begin())) return true;
      } catch (error) {
        const inDoubt = error instanceof KvsError && error.code === 'outcome_unknown';
        mayHold ||= inDoubt;
        if (timeoutMs && (inDoubt || (error instanceof Failure && this.#nodes.mayPass(error)))) {
          console.error(`still waiting for the lock ${this.#key}: ${error.message}`);
          await sleep(5 * PAUSE_MS, { signal, ref: false });
        } else {
          fatal = error;
        }
      }
    } while (!fatal && !signal?.aborted && performance.now() < deadline);
    if (mayHold) await this.#release(false);
    if (fatal) throw fatal;
    return false;
  }

  /**
   * Returns whether the key now names this holder.
   * @param {number} waitMs
   * @param {number} timeoutMs
   */
  async #create(waitMs, timeoutMs) {
    const request = this.#request({ absent: true }, this.#lease);
    if (waitMs >= 1) {
      request.path += `?wait=${duration(waitMs / 1000)}`;
      // A frozen node must not use up the whole wait.
      const shareMs = Math.max(timeoutMs / this.#nodes.count, WAIT_MS_MAX);
      request.timeoutMs = Math.min(this.#nodes.timeoutMs, shareMs) + waitMs;
    }
    try {
      await send(this.#nodes, request);
      return true;
    } catch (error) {
      // An earlier attempt may have taken the lock.
      return only(error, 'precondition_failed').current?.text === this.#mine.text;
    }
  }

  /** It is unknown when a new lease began, so this begins it again. */
  async #begin() {
    this.#renewed = performance.now();
    try {
      const { body } = await send(this.#nodes, this.#request(this.#mine, this.#lease));
      this.#token = body.timestamp;
      return this.#until(1) > 0;
    } catch (error) {
      only(error, 'precondition_failed');
      return false;
    }
  }

  /**
   * Renews the lease until that fails or the signal aborts.
   * @param {AbortSignal} signal
   */
  async #keep(signal) {
    while ((await sleep(this.#until(1), { signal })) && this.#until(2) > 0) {
      const sent = performance.now();
      const renewal = this.#swapWithin(this.#thirdMs, this.#lease, false).catch(() => false);
      if (!(await within(renewal, this.#until(2), signal))) break;
      this.#renewed = sent;
    }
    if (!signal.aborted) this.#lose();
  }

  /**
   * Returns false if the lock was gone. If no node answers, it expires.
   * @param {boolean} ref
   */
  #release(ref) {
    const { retryForMs, timeoutMs } = this.#nodes;
    const limitMs = Math.min(this.#thirdMs, Math.max(retryForMs, timeoutMs));
    const released = this.#swapWithin(limitMs, { delete: true }, ref);
    return released.catch((error) => error.code !== 'precondition_failed');
  }

  #lose() {
    const detail = `${this.#key} was taken away or could not be renewed in time`;
    this.#lost.abort(new KvsError('lock_lost', detail));
  }

  /**
   * The milliseconds until so many thirds of the lease have passed.
   * @param {number} thirds
   */
  #until(thirds) {
    return Math.max(0, this.#renewed + thirds * this.#thirdMs - performance.now());
  }

  /**
   * @param {number} limitMs
   * @param {object} change
   * @param {boolean} ref
   */
  async #swapWithin(limitMs, change, ref) {
    // Each node gets its share of the time, in case one of them hangs.
    const limits = { timeoutMs: limitMs / this.#nodes.count, retryForMs: limitMs, ref };
    await send(this.#nodes, { ...this.#request(this.#mine, change), ...limits });
    return true;
  }

  /**
   * @param {object} expected
   * @param {object} change
   * @returns {import('./retry.js').Request}
   */
  #request(expected, change) {
    const [path, body] = [`/cas/${quote(this.#key)}`, json({ expected, ...change })];
    // A renewal cannot wait, and a wait for the lock would hold up the queue.
    const how = { ref: false, skipsQueue: true };
    return { method: 'POST', path, kind: 'write', isStrong: true, body, ...how };
  }
}

/**
 * Waits for `result`, and keeps the process alive meanwhile. Resolves to `undefined` if the time is
 * up or the signal aborts first.
 * @template T
 * @param {Promise<T>} result
 * @param {number} ms
 * @param {AbortSignal} [signal]
 */
function within(result, ms, signal) {
  const timer = childOf(signal);
  const timeIsUp = sleep(ms, { signal: timer.signal }).then(() => undefined);
  return Promise.race([result, timeIsUp]).finally(() => timer.abort());
}
