// Chooses the node for each call.
//
// Swaps of a local key are only atomic on one node, so all processes should use the same one: the
// first node of the list that works. A client leaves a node when that node fails a call. From then
// on it probes the earlier nodes in the background, and returns to the first that has recovered.

import { only } from './error.js';
import { Lane } from './lanes.js';
import { settings } from './options.js';
import { SeenWrites } from './seen.js';
import { Endpoint, sleep } from './transport.js';

/** @typedef {import('./transport.js').Context} Context */

export const PROBE_INTERVAL_MS = 1000;
const PROBES_TO_RETURN = 5; // a node has recovered once it has passed this many probes in a row
const BACKGROUND = { ref: false };

/** What all the calls, locks and watches of one client share. */
export class Nodes {
  // They move separately, because a node that has lost its majority still serves local keys.
  local = 0;
  strong = 0;
  seen = new SeenWrites();
  #lanes = Array.from({ length: 4 }, () => new Lane());
  #isLocalSuspected = false;
  #isProbing = false;

  /** @param {import('./index.js').ClientOptions} [options] */
  constructor(options) {
    const { urls, token, ca, timeoutMs, retryForMs } = settings(options);
    this.endpoints = urls.map((url) => new Endpoint(url, token, ca));
    this.count = urls.length;
    this.token = token;
    this.timeoutMs = timeoutMs;
    this.retryForMs = retryForMs;
  }

  /**
   * Strong calls hang without a majority, and writes in doubt stay with a node that may be frozen.
   * Neither may hold up the calls that could succeed. And the retry of a write in doubt must not
   * queue behind new writes, which would make the node forget the first attempt.
   * @param {boolean} isStrong
   * @param {boolean} inDoubt
   */
  lane(isStrong, inDoubt) {
    return this.#lanes[(isStrong ? 1 : 0) + (inDoubt ? 2 : 0)];
  }

  /** @param {number} node */
  after(node) {
    return (node + 1) % this.count;
  }

  /** @param {number} node */
  startingAt(node) {
    return this.endpoints.map((_, index) => (node + index) % this.count);
  }

  /**
   * Sends new calls to the next node, unless another call has moved them already.
   * @param {number} node
   * @param {boolean} isStrong
   */
  leave(node, isStrong) {
    if (this.strong === node) this.strong = this.after(node);
    if (this.local === node && !isStrong) this.local = this.after(node);
    this.#startProbing();
  }

  /**
   * A call has ended without showing whether its node works. Local calls only move if a probe fails
   * too. Strong calls move at once, which is safe.
   * @param {number} node
   * @param {boolean} isStrong
   */
  suspect(node, isStrong) {
    if (isStrong) return this.leave(node, true);
    this.#isLocalSuspected = true;
    this.#startProbing();
  }

  /**
   * Returns the node to which a watch on `node` should move, which may be the same one.
   * @param {number} node
   * @param {Context} context
   */
  async bestForWatch(node, context) {
    if (this.count > 1 && (await this.state(node, context))?.isBehind) {
      for (const other of this.startingAt(node).slice(1)) {
        if ((await this.state(other, context))?.isCurrent) return other;
      }
    }
    return node;
  }

  /**
   * Whether a watch, or a wait for a lock, should outlast this error.
   * @param {import('./error.js').Failure} error
   */
  mayPass({ isTemporary, code }) {
    return isTemporary || code === 'unavailable' || (code === 'unauthenticated' && this.token.file);
  }

  /**
   * Whether the first of `nodes` that answers is connected.
   * @param {number[]} nodes
   * @param {AbortSignal} [signal]
   * @returns {Promise<boolean>}
   */
  async isConnected(nodes, signal) {
    for (const node of nodes) {
      try {
        const { replication } = await this.health(node, this.timeoutMs, { signal });
        return replication.connected;
      } catch (error) {
        signal?.throwIfAborted();
        if (!only(error).isTemporary) throw error;
      }
    }
    return false;
  }

  /**
   * @param {number} node
   * @param {number} timeoutMs
   * @param {Context} context
   */
  async health(node, timeoutMs, context) {
    const endpoint = this.endpoints[node];
    return (await endpoint.fetch('GET', '/health/readable', { timeoutMs, ...context })).body;
  }

  async probeOnce() {
    if (this.#isLocalSuspected) {
      this.#isLocalSuspected = false;
      const { local } = this;
      const hasFailed = await this.health(local, this.timeoutMs, BACKGROUND).then(
        (health) => health?.unready,
        (error) => error.isTemporary && !error.isBusy,
      );
      if (hasFailed) this.leave(local, false);
    }
    for (let node = 0; node < Math.max(this.local, this.strong); node++) {
      const state = await this.#steadyState(node);
      if (state) this.local = Math.min(this.local, node);
      if (state?.hasQuorum) this.strong = Math.min(this.strong, node);
    }
  }

  #startProbing() {
    if (this.#isProbing || this.count === 1) return;
    this.#isProbing = true;
    keepProbing(new WeakRef(this));
  }

  /** @param {number} node */
  async #steadyState(node) {
    for (let passed = 1; ; passed++) {
      const state = await this.state(node, BACKGROUND);
      if (!state?.isUsable) return undefined;
      if (passed === PROBES_TO_RETURN) return state;
      await sleep(PROBE_INTERVAL_MS, BACKGROUND);
    }
  }

  /**
   * @param {number} node
   * @param {Context} context
   */
  async state(node, context) {
    const health = await this.health(node, this.timeoutMs / 3, context).catch(() => undefined);
    if (!health?.replication) return undefined;
    const { site, connected, caught_up, strong } = health.replication;
    // A site is meant to work offline.
    return {
      isUsable: !health.unready && !health.mode && (site || caught_up), // calls may return to it
      hasQuorum: strong, // calls for strong keys may return too
      isCurrent: !health.unready && caught_up, // a watch may move to it
      isBehind: health.unready || !(site || connected), // a watch should leave it
    };
  }
}

/** @param {WeakRef<Nodes>} nodes */
function keepProbing(nodes) {
  const again = () => setTimeout(keepProbing, PROBE_INTERVAL_MS, nodes).unref();
  nodes.deref()?.probeOnce().then(again);
}
