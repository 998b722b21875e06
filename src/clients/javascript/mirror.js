// A copy of a prefix in memory, which follows the node's `/watch`.

import { checked } from './options.js';
import { childOf } from './transport.js';
import { Stream } from './watch.js';

export class Mirror {
  /** @type {Map<string, any> | undefined} */
  #values;
  #nodes;
  #stream;
  #end;

  /**
   * @param {import('./nodes.js').Nodes} nodes
   * @param {string} prefix
   * @param {AbortSignal} [signal]
   */
  constructor(nodes, prefix, signal) {
    this.#nodes = nodes;
    this.#end = childOf(signal);
    this.#stream = new Stream(nodes, prefix, true, this.#end.signal);
  }

  /**
   * Resolves once the copy is complete.
   * @param {(mirror: Mirror) => unknown} [onChange]
   * @returns {Promise<Mirror>}
   */
  start(onChange) {
    return new Promise((resolve, reject) => {
      this.#follow(async () => {
        try {
          await onChange?.(this);
        } catch (error) {
          // The next change may be the correction.
          console.error('the callback of a kvs mirror has failed:', error);
        }
        resolve(this);
      }).catch((error) => {
        if (this.#values && !this.#end.signal.aborted) console.error('a kvs mirror stopped:', error);
        this.#end.abort(error);
        reject(error);
      });
    });
  }

  /** @param {string} key */
  get(key) {
    if (arguments.length > 1) throw new TypeError('for a default, use mirror.get(key) ?? value');
    this.#end.signal.throwIfAborted();
    return this.#values?.get(key);
  }

  all() {
    this.#end.signal.throwIfAborted();
    return new Map(this.#values);
  }

  /** @param {import('./index.js').CallOptions} [options] */
  async isConnected(options) {
    const { signal } = checked(options, 'signal');
    this.#end.signal.throwIfAborted();
    return this.#stream.isLive && this.#nodes.isConnected([this.#stream.node], signal);
  }

  close() {
    this.#end.abort(new Error('the mirror is closed'));
  }

  /** @param {() => Promise<void>} onChange */
  async #follow(onChange) {
    let values = new Map();
    const changes = new Map();
    for await (const arrived of this.#stream.changes()) {
      for (const change of arrived) {
        if (!change) continue;
        if (change.type === 'reset') {
          values = new Map();
          changes.clear();
        } else if (change.type !== 'ready' && values !== this.#values) {
          apply(change, values); // no reader sees these values yet
        } else if (change.type !== 'ready') {
          changes.set(change.key, change);
        } else if (changes.size > 0 || values !== this.#values) {
          for (const gathered of changes.values()) apply(gathered, values);
          changes.clear();
          this.#values = values;
          this.#stream.hasStarted = true;
          await onChange();
        }
      }
    }
  }
}

/**
 * @param {import('./index.js').Change} change
 * @param {Map<string, any>} values
 */
function apply(change, values) {
  if (change.type === 'put') values.set(change.key, change.value);
  else values.delete(change.key);
}
