// Charts of the last minutes, drawn from `/metrics`. A node keeps no history of its metrics, so the
// charts begin when the page is opened.

import { request } from './api.js';
import { h, show, svg } from './dom.js';
import { number, size, span } from './format.js';
import { live } from './live.js';

const POLL_MS = 2000;
const WINDOW_MS = 5 * 60_000;
/** The routes for data. The others are mostly this page's own polling. */
const DATA_ROUTE = /route="\/(kv|touch|cas|txn|ls|scan|history|v1)\b/;

/**
 * @typedef {object} Sample
 * @property {number} at
 * @property {number} [started]
 * @property {number} requests
 * @property {number} bytes
 * @property {Map<number, number>} buckets How many requests took at most so many milliseconds.
 */

/**
 * @type {{title: string, measure(from: Sample, to: Sample): number | null, label(n: number): string}[]}
 */
const CHARTS = [
  {
    title: 'Requests',
    measure: (from, to) => rate(from, to, 'requests'),
    label: (n) => `${number(n)}/s`,
  },
  { title: 'Latency, 99th percentile', measure: slowest, label: span },
  {
    title: 'Traffic with peers',
    measure: (from, to) => rate(from, to, 'bytes'),
    label: (n) => `${size(n)}/s`,
  },
];

/** @type {Sample[]} Kept while the user visits other views. */
let samples = [];

/** @param {AbortSignal} signal */
export function charts(signal) {
  const place = h('div', { class: 'charts' }, CHARTS.map(draw));
  const load = async () => {
    const sample = parse(await (await request('/metrics', { signal })).text());
    // After a restart the counters begin again.
    samples = samples.filter(
      (old) => old.started === sample.started && old.at > sample.at - WINDOW_MS,
    );
    samples.push(sample);
    show(place, CHARTS.map(draw));
  };
  live(signal, load, { everyMs: POLL_MS });
  return place;
}

/** @param {string} text */
function parse(text) {
  /** @type {Sample} */
  const sample = { at: performance.now(), requests: 0, bytes: 0, buckets: new Map() };
  for (const [, metric, labels, figure] of text.matchAll(/^(\w+)(\S*) (\S+)$/gm)) {
    const value = Number(figure);
    if (metric.endsWith('process_start_time_seconds')) sample.started = Math.round(value);
    if (metric === 'kvs_peer_bytes_total' || metric === 'kvs_gossip_bytes_total')
      sample.bytes += value;
    if (!DATA_ROUTE.test(labels)) continue;
    if (metric === 'kvs_http_requests_total') sample.requests += value;
    if (metric === 'kvs_http_request_seconds_bucket') {
      const boundMs = 1000 * Number(labels.match(/le="(.*?)"/)?.[1].replace('+Inf', 'Infinity'));
      sample.buckets.set(boundMs, (sample.buckets.get(boundMs) ?? 0) + value);
    }
  }
  return sample;
}

/** @param {Sample} from @param {Sample} to @param {'requests' | 'bytes'} counter */
const rate = (from, to, counter) => (1000 * (to[counter] - from[counter])) / (to.at - from.at);

/**
 * Estimates the 99th percentile in milliseconds, or returns `null` if there were no requests.
 * @param {Sample} from
 * @param {Sample} to
 */
function slowest(from, to) {
  /** @param {number} bound */
  const added = (bound) => (to.buckets.get(bound) ?? NaN) - (from.buckets.get(bound) ?? NaN);
  const rank = 0.99 * added(Infinity);
  if (!(rank > 0)) return null;
  let lower = { bound: 0, requests: 0 };
  for (const bound of to.buckets.keys()) {
    if (bound === Infinity) break;
    if (added(bound) >= rank) {
      return (
        lower.bound +
        ((bound - lower.bound) * (rank - lower.requests)) / (added(bound) - lower.requests)
      );
    }
    lower = { bound, requests: added(bound) };
  }
  return lower.bound;
}

/** @param {typeof CHARTS[number]} chart */
function draw({ title, measure, label }) {
  const points = samples
    .slice(1)
    .map((to, index) => ({ at: to.at, value: measure(samples[index], to) }));
  /** @param {string} figure */
  const heading = (figure) =>
    h('figcaption', {}, h('span', { class: 'muted' }, title), h('strong', {}, figure));
  const last = points.at(-1);
  if (!last)
    return h(
      'figure',
      { class: 'card chart' },
      heading('–'),
      h('p', { class: 'muted' }, 'Measuring…'),
    );

  const peak = Math.max(...points.map(({ value }) => value ?? 0));
  const shownMs = last.at - samples[0].at;
  /** @param {number} at */
  const x = (at) => (100 * (at - samples[0].at)) / shownMs;
  /** @param {number | null} value */
  const y = (value) => 39 - (37 * (value ?? 0)) / (peak || 1);
  const line = `M0 ${y(points[0].value)}${points.map(({ at, value }) => `L${x(at)} ${y(value)}`).join('')}`;
  return h(
    'figure',
    { class: 'card chart' },
    heading(last.value === null ? 'No requests' : label(last.value)),
    svg(
      'svg',
      { viewBox: '0 0 100 40', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
      svg('path', { class: 'area', d: `${line}V40H0z` }),
      svg('path', { class: 'line', d: line }),
    ),
    h(
      'p',
      { class: 'muted' },
      h('span', {}, `Last ${span(shownMs)}`),
      h('span', {}, `Peak ${label(peak)}`),
    ),
  );
}
