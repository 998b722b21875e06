// Polls a member's `/log`, and acknowledges entries in batches. The node decides their order.

import { only } from './error.js';
import { PROBE_INTERVAL_MS } from './nodes.js';
import { PAUSE_MS, UPLOAD_BYTES_PER_MS } from './retry.js';
import { quote, sleep } from './transport.js';
import { decode, duration, versionOf } from './value.js';

/** @import { ConsumeOptions, Gap, LogEntry } from './index.js' */

const PAGE_MAX = 1000; // entries in one poll, and in one acknowledgement
const POLL_WAIT_MS = 3000; // short, so that a consumer notices a member that is frozen or cut off
const REPEAT_PAUSE_MS = 1000; // before a poll that would return unacknowledged entries again

/** Like a watch, it moves between nodes without the client's calls. */
export class Consumer {
  #nodes;
  #path;
  #onGap;
  #follow;
  #signal;
  #node;
  #nextProbe = 0;
  #after = '';
  /** @type {string | undefined} the token of the last acknowledgement */
  #seen;
  /** @type {Set<string>} acknowledged ids that no node has confirmed yet */
  #noted = new Set();
  #isPatient = false; // whether a request outlasts an outage

  /**
   * @param {import('./nodes.js').Nodes} nodes
   * @param {string} prefix
   * @param {ConsumeOptions} options
   */
  constructor(nodes, prefix, { gapWait, onGap = warn, follow = true, signal }) {
    if (gapWait !== undefined && gapWait < 0) throw new TypeError('gapWait must be at least zero');
    this.#nodes = nodes;
    this.#path = `/log/${quote(prefix)}?limit=${PAGE_MAX}`;
    if (follow) this.#path += `&wait=${POLL_WAIT_MS}ms`;
    if (gapWait !== undefined) this.#path += `&gap_wait=${duration(gapWait)}`;
    this.#onGap = onGap;
    this.#follow = follow;
    this.#signal = signal;
    this.#node = nodes.local;
  }

  /** @returns {AsyncGenerator<LogEntry, void>} */
  async *entries() {
    const signal = this.#signal;
    try {
      for (;;) {
        const { entries: page, held } = await this.#poll();
        if (page.length === 0 && !this.#follow) {
          // Entries that are held back behind a gap will come.
          if (!held) return;
          await sleep(REPEAT_PAUSE_MS, { signal });
        }
        const open = new Set(page.map(({ value }) => value.key));
        for (const { value: found, late = false, missing = [] } of page) {
          signal?.throwIfAborted();
          for (const gap of missing) await this.#onGap(gap);
          const id = found.key;
          const ack = () => {
            open.delete(id);
            this.#noted.add(id);
          };
          yield { id, value: decode(found), version: versionOf(found), late, missing, ack };
        }
        await this.#flush(signal);
        if (open.size > 0) {
          await sleep(REPEAT_PAUSE_MS, { signal });
          await this.#flush(signal);
        }
      }
    } finally {
      // The signal may be why the loop ends, so it must not stop these acknowledgements.
      this.#isPatient = false;
      await this.#flush();
    }
  }

  /** @returns {Promise<{entries: import('./value.js').Fields[], held?: boolean}>} */
  async #poll() {
    const signal = this.#signal;
    if (performance.now() >= this.#nextProbe) {
      this.#node = await this.#nodes.bestForWatch(this.#node, { signal });
      this.#nextProbe = performance.now() + 2 * PROBE_INTERVAL_MS;
    }
    const after = this.#after && `&after=${encodeURIComponent(this.#after)}`;
    const { body } = await this.#request('GET', this.#path + after, undefined, signal);
    this.#after = body.next;
    this.#isPatient = this.#follow;
    return { entries: body.entries, held: body.held };
  }

  /** @param {AbortSignal} [signal] */
  async #flush(signal) {
    while (this.#noted.size > 0) {
      const keys = this.#noted.values().take(PAGE_MAX).toArray();
      const { seen } = await this.#request('POST', '/ack', JSON.stringify({ keys }), signal);
      this.#seen = seen ?? this.#seen;
      for (const key of keys) this.#noted.delete(key);
    }
  }

  /**
   * Both requests are safe to repeat on any member.
   * @param {string} method
   * @param {string} path
   * @param {string | undefined} data
   * @param {AbortSignal} [signal]
   */
  async #request(method, path, data, signal) {
    const nodes = this.#nodes;
    const deadline = performance.now() + nodes.retryForMs;
    const extraMs = data ? Buffer.byteLength(data) / UPLOAD_BYTES_PER_MS : POLL_WAIT_MS;
    for (;;) {
      const headers = data ? { 'content-type': 'application/json' } : { 'kvs-seen': this.#seen };
      try {
        const message = { data, headers, timeoutMs: nodes.timeoutMs + extraMs, signal };
        return await nodes.endpoints[this.#node].fetch(method, path, message);
      } catch (failure) {
        signal?.throwIfAborted();
        const error = only(failure);
        if (error.code === 'not_seen_yet' && this.#seen) {
          // Repeating a page is better than waiting for a member that may be gone.
          this.#seen = undefined;
          continue;
        }
        const isRetried = error.isTemporary && performance.now() < deadline;
        if (!(this.#isPatient ? nodes.mayPass(error) : isRetried)) throw error;
        if (!error.isBusy) this.#node = nodes.after(this.#node);
        if (!error.isTemporary) {
          console.error('a kvs consumer is interrupted:', error.message);
          await sleep(20 * PAUSE_MS, { signal });
        }
        await sleep(5 * PAUSE_MS, { signal });
      }
    }
  }
}

/** @param {Gap} gap */
function warn({ first, count }) {
  const which = `${count ?? 'an unknown number'}, starting at ${first}`;
  process.emitWarning(`entries of a kvs log are missing: ${which}`);
}
