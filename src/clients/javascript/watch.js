// Follows a node's `/watch`, reconnects, and moves to another node if that is better.

import { only } from './error.js';
import { PROBE_INTERVAL_MS } from './nodes.js';
import { PAUSE_MS } from './retry.js';
import { childOf, parseEvents, quote, sleep } from './transport.js';
import { decode, parse, versionOf } from './value.js';

const SILENCE_MS_MAX = 7000; // a node that misses two heartbeats counts as dead

/**
 * Resolves once a node has answered.
 * @param {import('./nodes.js').Nodes} nodes
 * @param {string} prefix
 * @param {boolean} changesOnly
 * @param {AbortSignal} [signal]
 */
export async function startWatch(nodes, prefix, changesOnly, signal) {
  async function* follow() {
    const stream = new Stream(nodes, prefix, !changesOnly, signal);
    let [isNew, isReady] = [!changesOnly, false];
    /** @type {import('./index.js').Change[]} */
    let pending = [];
    for await (const changes of stream.changes()) {
      for (const change of changes) {
        if (!stream.hasStarted) yield;
        stream.hasStarted = true;
        if (change?.type === 'reset') {
          // A node also begins with a reset, when the caller has nothing to forget.
          [pending, isReady] = [isNew ? [] : [change], false];
        } else if (change?.type === 'ready') {
          // A node sends `ready` after every commit.
          if (!isReady) pending.push(change);
          [isNew, isReady] = [false, true];
        } else if (change) {
          pending.push(change);
        }
        // A node hangs up on a slow reader, and cannot resume a list of values. So the caller gets
        // nothing until this connection has caught up.
        if (!changesOnly && !(isReady && stream.isLive)) continue;
        // Unlike `shift`, `pop` stays fast on a long array.
        for (pending.reverse(); pending.length > 0; ) {
          signal?.throwIfAborted();
          yield pending.pop();
        }
      }
    }
  }
  const changes = follow();
  await changes.next();
  return /** @type {AsyncGenerator<import('./index.js').Change>} */ (changes);
}

export class Stream {
  #nodes;
  #path;
  #isMirror;
  #signal;
  #position = ''; // the id of the last event
  isLive = false; // whether the current connection has been ready
  hasStarted = false; // until its creator returns, the stream gives up like any other call

  /**
   * @param {import('./nodes.js').Nodes} nodes
   * @param {string} prefix
   * @param {boolean} isMirror
   * @param {AbortSignal} [signal]
   */
  constructor(nodes, prefix, isMirror, signal) {
    this.#nodes = nodes;
    this.#path = `/watch/${quote(prefix)}?mirror=${isMirror}`;
    this.#isMirror = isMirror;
    this.#signal = signal;
    this.node = nodes.local;
  }

  /**
   * Yields the changes that have arrived together, with `null` for any other message, such as the
   * first of a connection. The caller must take all of them.
   * @returns {AsyncGenerator<Iterable<import('./index.js').Change | null>>}
   */
  async *changes() {
    const [nodes, signal] = [this.#nodes, this.#signal];
    const deadline = performance.now() + nodes.retryForMs;
    this.node = await nodes.bestForWatch(this.node, { signal });
    for (;;) {
      this.isLive = false;
      let hasWorked;
      try {
        for await (const events of this.#events(this.node)) yield this.#changesOf(events);
        continue;
      } catch (failure) {
        [hasWorked, this.isLive] = [this.isLive, false];
        signal?.throwIfAborted();
        const error = only(failure);
        const isRetried = error.isTemporary && performance.now() < deadline;
        if (!(this.hasStarted ? nodes.mayPass(error) : isRetried)) throw error;
        if (!error.isTemporary) {
          console.error('a kvs watch is interrupted:', error.message);
          await sleep(20 * PAUSE_MS, { signal });
        }
      }
      await sleep(5 * PAUSE_MS, { signal });
      // Only the same node can resume the stream. The client's calls stay where they are.
      const canResume = hasWorked && (await nodes.state(this.node, { signal }));
      const next = canResume ? this.node : nodes.after(this.node);
      this.node = await nodes.bestForWatch(next, { signal });
    }
  }

  /**
   * @param {Record<string, string>[]} events
   * @returns {Generator<import('./index.js').Change | null>}
   */
  *#changesOf(events) {
    for (const { id, event: type, data } of events) {
      this.#signal?.throwIfAborted();
      this.isLive ||= type === 'ready' || !this.#isMirror;
      this.#position = id ?? this.#position;
      if (type === 'put') {
        const put = parse(data);
        yield { type, key: put.key, value: decode(put), version: versionOf(put) };
      } else if (type === 'delete' || type === 'expire') {
        yield { type, key: parse(data).key };
      } else {
        yield type === 'reset' || type === 'ready' ? { type, key: '' } : null;
      }
    }
  }

  /**
   * Yields the events of one connection, until the stream has moved.
   * @param {number} node
   */
  async *#events(node) {
    const nodes = this.#nodes;
    const connection = childOf(this.#signal);
    const { signal } = connection;
    let best = node;
    (async () => {
      while (best === node && (await sleep(2 * PROBE_INTERVAL_MS, { signal }))) {
        best = await nodes.bestForWatch(node, { signal });
      }
      connection.abort();
    })();
    try {
      const { pieces } = await nodes.endpoints[node].send('GET', this.#path, {
        headers: { 'last-event-id': this.#position },
        timeoutMs: Math.max(nodes.timeoutMs, SILENCE_MS_MAX),
        signal,
      });
      yield* parseEvents(nodes.endpoints[node], pieces);
      throw nodes.endpoints[node].unavailable('the stream ended', false);
    } catch (error) {
      if (best === node) throw error;
      this.node = best;
    } finally {
      connection.abort();
    }
  }
}
