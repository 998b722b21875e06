// Lists and follows the reports of lost writes.

import { only } from './error.js';
import { send } from './retry.js';
import { quote, sleep } from './transport.js';
import { decode, versionOf } from './value.js';

/** @import { Report } from './index.js' */
/** @import { Fields } from './value.js' */

const POLL_PAUSE_MS = 1000;

export const ABSENT = Symbol('kvs.ABSENT');
export const UNKNOWN = Symbol('kvs.UNKNOWN');

/** @type {WeakMap<Report, Fields>} what the node has sent for each report */
const sources = new WeakMap();

/** @param {Report} report */
export function sourceOf(report) {
  const fields = sources.get(report);
  if (!fields) throw new TypeError('pass a report that reports() has yielded');
  return fields;
}

/** @type {(route: string, report: Report) => string} */
export function pathOf(route, { key, version: { uuid }, site }) {
  return `/${route}/${quote(key)}?${new URLSearchParams({ uuid, ...(site && { site }) })}`;
}

/** Marks a number for `sideOf`. An error would hide the other reports on the page. */
export const markInexact = () => NaN;

/** @type {(data: unknown) => boolean} */
const isMarked = (data) =>
  typeof data === 'object' ? Object.values(data ?? {}).some(isMarked) : Number.isNaN(data);

/**
 * Returns a value that the caller may change, or a marker.
 * @param {Fields | null | undefined} envelope
 */
export function sideOf(envelope) {
  if (!envelope || envelope.deleted) return ABSENT;
  return envelope.omitted || isMarked(envelope.data) ? UNKNOWN : decode(structuredClone(envelope));
}

/** @param {Fields} fields */
export const baseOf = (fields) => ('base' in fields ? sideOf(fields.base) : UNKNOWN);

/**
 * @param {import('./nodes.js').Nodes} nodes
 * @param {string} prefix
 * @param {import('./index.js').ReportOptions} options
 * @returns {AsyncGenerator<Report, void>}
 */
export async function* readReports(nodes, prefix, { follow, signal }) {
  let [since, hasWarned] = ['', false];
  for (;;) {
    let items = [];
    try {
      const { body } = await send(nodes, {
        method: 'GET',
        path: `/superseded/${quote(prefix)}${since}`,
        kind: 'read',
        isStrong: false,
        onInexact: markInexact,
        signal,
      });
      if (body.truncated && !hasWarned) {
        hasWarned = true;
        process.emitWarning(
          'kvs has more lost writes than it can list, so some reports are missing',
        );
      }
      [items, since] = [body.items, `?since=${encodeURIComponent(body.next)}`];
    } catch (error) {
      if (!(follow && since && nodes.mayPass(only(error)))) throw error;
    }
    for (const fields of items) {
      signal?.throwIfAborted();
      yield reportOf(fields);
    }
    if (items.length > 0) continue;
    if (!follow) return;
    await sleep(POLL_PAUSE_MS, { signal });
  }
}

/** @param {Fields} fields */
function reportOf(fields) {
  const report = {
    key: fields.key,
    version: versionOf(fields.lost),
    base: baseOf(fields),
    lost: sideOf(fields.lost),
    winner: sideOf(fields.winner),
    causal: fields.causal,
    at: new Date(fields.at),
    site: fields.site,
    member: fields.member,
    lostBy: fields.lost_by,
    wonBy: fields.won_by,
    unverified: fields.unverified ?? false,
  };
  sources.set(report, fields);
  return report;
}
