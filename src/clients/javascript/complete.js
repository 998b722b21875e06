// Asks a member whether it has all that the sites wrote before some time.

import { send } from './retry.js';
import { quote } from './transport.js';
import { timeText } from './value.js';

const WAIT_MS_MAX = 30_000; // of one request

/**
 * @param {import('./nodes.js').Nodes} nodes
 * @param {string} prefix
 * @param {import('./index.js').CompleteOptions} options
 * @returns {Promise<import('./index.js').Completeness>}
 */
export async function askComplete(nodes, prefix, { until, wait = 0, signal }) {
  if (wait < 0) throw new TypeError('wait must be at least zero');
  let time = until && timeText(until);
  let leftMs = wait * 1000;
  const deadline = performance.now() + leftMs;
  for (;;) {
    const waitMs = Math.ceil(Math.min(leftMs, WAIT_MS_MAX));
    const query = new URLSearchParams(waitMs > 0 ? { wait: `${waitMs}ms` } : {});
    if (time !== undefined) query.set('until', time);
    const { body } = await send(nodes, {
      method: 'GET',
      path: `/complete/${quote(prefix)}?${query}`,
      kind: 'read',
      isStrong: false,
      skipsQueue: true,
      timeoutMs: nodes.timeoutMs + waitMs,
      retryForMs: nodes.retryForMs + waitMs,
      signal,
    });
    // "Now" and "2h" must not move on while this waits.
    time = body.until;
    leftMs = deadline - performance.now();
    if (body.complete || leftMs <= 0) {
      const { complete, sites, behind } = body;
      return { complete, until: new Date(body.until), sites, behind: behind.map(siteOf) };
    }
  }
}

/** @type {(fields: import('./value.js').Fields) => import('./index.js').SiteBehind} */
const siteOf = (fields) => ({
  name: fields.name,
  state: fields.state,
  completeUntil: fields.complete_until ? new Date(fields.complete_until) : undefined,
  unsent: fields.unsent ?? undefined,
  mayHaveLost: fields.may_have_lost,
});
