// Dismisses and resolves the reports of lost writes, and asks for merges.

import { inspect, types } from 'node:util';

import { KvsError, only } from './error.js';
import { ABSENT, UNKNOWN, baseOf, pathOf, sideOf, sourceOf } from './reports.js';
import { send } from './retry.js';
import { duration, encode, expectation, fieldsOf, json, versionOf } from './value.js';

/** @import { Decide, Report } from './index.js' */
/** @import { Nodes } from './nodes.js' */
/** @import { Fields } from './value.js' */

// These concern one conflict, which must not keep a resolver from the others.
const UNRESOLVABLE = [
  'merge_conflict',
  'not_mergeable',
  'bad_json',
  'value_too_large',
  'body_too_large',
  'not_seen_yet',
];
/** Like a read, these requests can be repeated on any member. */
const REPEATABLE = /** @type {const} */ ({ kind: 'read', isStrong: false });

/** @type {(nodes: Nodes, report: Report, signal?: AbortSignal) => Promise<boolean>} */
export async function dismiss(nodes, report, signal) {
  const path = pathOf('superseded', report);
  return (await send(nodes, { ...REPEATABLE, method: 'DELETE', path, signal })).body.deleted > 0;
}

/** @type {(nodes: Nodes, sides: Record<string, unknown>, signal?: AbortSignal) => Promise<any>} */
export async function merge(nodes, { base, ours, theirs }, signal) {
  if (ours === ABSENT && theirs === ABSENT) return ABSENT;
  const sides = { ours, theirs, ...(base !== ABSENT && { base }) };
  for (const [name, side] of Object.entries(sides)) {
    if (side === undefined) throw new TypeError(`${name} is undefined; for no value, pass ABSENT`);
    if (side === UNKNOWN || side === ABSENT || types.isUint8Array(side)) {
      const what = side === UNKNOWN ? 'unknown' : side === ABSENT ? 'deleted' : 'not JSON';
      throw new KvsError('not_mergeable', `\`${name}\` is ${what}`);
    }
  }
  // One by one, so that the node refuses what is nested too deeply, with a KvsError.
  const parts = Object.entries(sides).map(([name, side]) => `"${name}":${json(side).data}`);
  const body = { data: `{${parts}}`, type: 'application/json' };
  const request = { method: 'POST', path: '/merge', body, isAnyJson: true, signal };
  return (await send(nodes, { ...REPEATABLE, ...request })).body;
}

/** The steps of resolving one report. */
export class Resolution {
  #nodes;
  #report;
  #source;
  #read;
  #signal;

  /**
   * @param {Nodes} nodes
   * @param {Report} report
   * @param {() => Promise<Fields | undefined>} read Returns the key's envelope.
   * @param {AbortSignal} [signal]
   */
  constructor(nodes, report, read, signal) {
    this.#nodes = nodes;
    this.#report = report;
    this.#source = sourceOf(report);
    this.#read = read;
    this.#signal = signal;
  }

  /** @param {Decide} decide */
  async run(decide) {
    const { key, unverified, causal } = this.#report;
    if (unverified || causal === 'let_go') return false;
    try {
      for (;;) {
        const isResolved = await this.#attempt(decide);
        if (isResolved !== undefined) return isResolved;
      }
    } catch (error) {
      if (error instanceof KvsError && UNRESOLVABLE.includes(error.code)) {
        const { fields, message } = error;
        const why = fields.length > 0 ? `both sides have changed ${inspect(fields)}` : message;
        process.emitWarning(`the conflict over ${inspect(key)} is not resolved: ${why}`);
      } else {
        only(error, 'report_not_found');
      }
      return false;
    }
  }

  /**
   * Returns `undefined` if another write came first.
   * @param {Decide} decide
   */
  async #attempt(decide) {
    const [old, lostWrite] = [await this.#read(), this.#source.lost];
    const [lost, current] = [sideOf(lostWrite), sideOf(old)];
    if (lost === UNKNOWN || current === UNKNOWN) {
      throw new KvsError('not_mergeable', 'a value is not stored, or its numbers would be rounded');
    }
    const value = await decide(baseOf(this.#source), lost, current);
    if (value === UNKNOWN) return false;
    if (value === undefined) {
      throw new TypeError('the function must return the new value, ABSENT or UNKNOWN');
    }
    if (value === ABSENT) return this.#swap(old, { delete: true });
    const body = encode(value, old && value !== lost ? old : lostWrite);
    return this.#swap(old, fieldsOf(body, old ? 'keep' : ttlOf(lostWrite)));
  }

  /**
   * @param {Fields | undefined} old
   * @param {Fields} change
   */
  async #swap(old, change) {
    const [nodes, keys] = [this.#nodes, [this.#report.key]];
    try {
      const reply = await send(nodes, {
        method: 'POST',
        path: pathOf('resolve', this.#report),
        kind: 'write',
        isStrong: false,
        body: json({ expected: expectation(old && versionOf(old)), ...change }),
        seen: nodes.seen.of(keys),
        signal: this.#signal,
      });
      nodes.seen.remember(keys, reply);
      return true;
    } catch (error) {
      return void only(error, 'precondition_failed');
    }
  }
}

/** @param {Fields} write */
function ttlOf({ expires_at: end, timestamp }) {
  return end ? duration(Math.max(Date.parse(end) / 1e3 - timestamp / 1e6, 0.001)) : undefined;
}
