// Keeps what is on the screen current, or says why it is not.
//
// Everything that shows the node's data loads it through `live`, and learns of changes from `watch`
// or by asking again. While one of them fails or lags, `freshness` has the reason for the banner.

import { asProblem, lines, path, pause, request } from './api.js';
import { loading, notice, show } from './dom.js';

/** The least pause between two loads, so that a storm of changes costs one request a second. */
const REST_MS = 1000;
/** The pause after a failure that will not pass at once. */
const BACK_OFF_MS = 5000;
/** A load that takes longer leaves old data on the screen for long enough to mislead. */
const LATE_MS = 5000;
/** A watch has a heartbeat every 3 s, so this much silence means a dead connection. */
const WATCH_SILENCE_MS = 10_000;

class Freshness extends EventTarget {
  /** @type {Map<object, string>} */
  #reasons = new Map();

  /** Why something on the screen may be out of date, if it may. */
  get whyStale() {
    return [...this.#reasons.values()].at(0);
  }

  /**
   * Returns a function that gives or withdraws a reason. It lapses when `signal` aborts.
   * @param {AbortSignal} signal
   */
  marker(signal) {
    /** @param {string} [reason] */
    const mark = (reason) => {
      if (reason && !signal.aborted) this.#reasons.set(mark, reason);
      else if (!this.#reasons.delete(mark)) return;
      this.dispatchEvent(new Event('change'));
    };
    signal.addEventListener('abort', () => mark());
    return mark;
  }
}

/** Dispatches `change` when `whyStale` may have changed. */
export const freshness = new Freshness();

/** @param {import('./api.js').Problem} problem */
const restAfter = ({ isTemporary, code }) =>
  isTemporary && !['rate_limited', 'overloaded'].includes(code) ? REST_MS : BACK_OFF_MS;

/**
 * Runs `load` now, then `everyMs`, and again after each failure, until `signal` aborts. Until the
 * first success, `slot` shows how it is going. Returns a function that asks for another run: `soon`
 * for a change, or `now` for a user who is waiting.
 * @param {AbortSignal} signal
 * @param {() => Promise<unknown>} load
 * @param {{everyMs?: number, restMaxMs?: number, slot?: Element}} options
 */
export function live(signal, load, { everyMs = Infinity, restMaxMs = BACK_OFF_MS, slot } = {}) {
  const mark = freshness.marker(signal);
  /** @type {'now' | 'soon' | 'later'} */
  let due = 'now';
  let isRunning = false;
  let hasLoaded = false;
  let restMs = 0;
  let endedAt = 0;
  let timer = 0;

  function plan() {
    clearTimeout(timer);
    const waitMs = { now: 0, soon: restMs, later: Math.max(everyMs, restMs) }[due];
    if (!isRunning && waitMs < Infinity)
      timer = setTimeout(run, endedAt + waitMs - performance.now());
  }

  async function run() {
    isRunning = true;
    const late = setTimeout(() => hasLoaded && mark('The page is waiting for the node.'), LATE_MS);
    try {
      await pause(0);
      signal.throwIfAborted();
      due = 'later';
      const beganAt = performance.now();
      await load();
      // A load that is hard work for the node must leave it time for others.
      restMs = Math.max(REST_MS, Math.min(4 * (performance.now() - beganAt), restMaxMs));
      if (slot && !hasLoaded) show(slot);
      hasLoaded = true;
      mark();
    } catch (error) {
      if (signal.aborted) return;
      const problem = asProblem(error);
      const tone = problem.code === 'feature_disabled' ? 'plain' : 'bad';
      if (slot && !hasLoaded) show(slot, notice(tone, problem.message));
      else mark(problem.message);
      [due, restMs] = ['soon', restAfter(problem)];
    } finally {
      clearTimeout(late);
    }
    [isRunning, endedAt] = [false, performance.now()];
    plan();
  }

  if (slot) show(slot, loading());
  plan();
  return (/** @type {'now' | 'soon'} */ when = 'soon') => {
    if (due !== 'now') due = when;
    plan();
  };
}

/**
 * Calls `onChange(kind, key)` for each change of the key `prefix` or of one under it, and
 * `onChange('reset')` whenever changes may have been missed. Browsers open only six connections to
 * a host, so a hidden tab gives its own up.
 * @param {string} prefix
 * @param {AbortSignal} signal
 * @param {OnChange} onChange
 */
export async function watch(prefix, signal, onChange) {
  const mark = freshness.marker(signal);
  await pause(0);
  while (!signal.aborted) {
    const connection = new AbortController();
    const close = () => connection.abort();
    signal.addEventListener('abort', close, { signal: connection.signal });
    document.addEventListener('visibilitychange', close, { signal: connection.signal });
    let failure;
    let silence = setTimeout(close, WATCH_SILENCE_MS);
    try {
      const response = await request(path('watch', prefix, { values: false }), {
        signal: connection.signal,
      });
      mark();
      // Reading again is cheaper than replaying everything that happened in the meantime.
      onChange('reset');
      let kind = '';
      for await (const batch of lines(response)) {
        clearTimeout(silence);
        silence = setTimeout(close, WATCH_SILENCE_MS);
        for (const line of batch) {
          if (line.startsWith('event: ')) kind = line.slice(7);
          if (line.startsWith('data: ')) onChange(kind, JSON.parse(line.slice(6)).key);
        }
      }
    } catch (error) {
      failure = asProblem(error);
    }
    clearTimeout(silence);
    close();
    mark('The page is not receiving changes.');
    await pause(failure ? restAfter(failure) : REST_MS);
    // A node that has no room for another watch can still be asked.
    if (failure?.code === 'overloaded' && !signal.aborted) onChange('reset');
  }
}
