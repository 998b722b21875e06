// A client for kvs. All times are in seconds.

export interface ClientOptions {
  /** The URLs of the nodes, separated by commas. The default is KVS_URL. */
  url?: string;
  /** The access token. The default is KVS_TOKEN. */
  token?: string;
  /**
   * A file with the token, instead of `token`. It is read again for each request. The default is
   * KVS_TOKEN_FILE, unless KVS_TOKEN is set.
   */
  tokenFile?: string;
  /**
   * A PEM file with the CAs to trust. The default is KVS_CA, or else the trust store of Node.js.
   */
  ca?: string;
  /**
   * How many seconds a node may be silent before it counts as failed. The default is 7, because a
   * node can take 5 seconds to find that it cannot reach a majority of the voters. An upload gets
   * another second for every 10 kB.
   */
  timeout?: number;
  /** How many seconds a call keeps retrying. The default is 20, and 0 allows one attempt. */
  retryFor?: number;
}

export interface CallOptions {
  /**
   * Aborts the call, which rejects with the signal's reason. If a write may already have taken
   * effect, the call rejects with `outcome_unknown` instead.
   */
  signal?: AbortSignal;
}

export interface WriteOptions extends CallOptions {
  /** The value expires after this many seconds. */
  ttl?: number;
}

export interface IncrementOptions extends WriteOptions {
  /** The integer to add. The default is 1. */
  by?: number | bigint;
}

export interface ListOptions extends CallOptions {
  /** Returns an `Entry` for each key, as `read` does. */
  versions?: boolean;
  /** Returns only so many keys. */
  limit?: number;
  /**
   * Asks the voters instead of the node's own copy, so that the result includes every acknowledged
   * write. The prefix must be under `strong/`.
   */
  quorum?: boolean;
}

export interface WatchOptions extends CallOptions {
  /**
   * Leaves out the current values and `ready`. A `reset` then says that changes may have been
   * missed, and a `put` has no value if that exceeds 64 KiB or is no longer stored.
   */
  changesOnly?: boolean;
}

export interface LockOptions {
  /** If this process dies, the lock is free after this many seconds. The default is 15. */
  ttl?: number;
  /**
   * The wait fails with `lock_timeout` after this many seconds. With 0, the client tries to take
   * the lock once, and fails like any other call if no majority of the voters is available.
   */
  timeout?: number;
  /**
   * Aborts the wait with the signal's reason. Once the lock is held, aborting this signal aborts
   * the lease's signal.
   */
  signal?: AbortSignal;
}

/** Identifies one write of a key. */
export interface Version {
  uuid: string;
  /** In microseconds since 1970. */
  timestamp: number;
}

/** A version, its uuid or its timestamp. `undefined` or `null` expects that the key is absent. */
export type Expected = Version | string | number | undefined | null;

export interface Entry {
  value: any;
  version: Version;
  /** `undefined` if the value never expires. */
  expiresAt?: Date;
}

/** One write in a key's history. */
export interface Revision {
  /** `undefined` for a delete, and for a value that exceeds 64 KiB or is no longer stored. */
  value: any;
  version: Version;
  deleted: boolean;
}

export interface Swap {
  /** Whether the key was as expected. */
  swapped: boolean;
  /**
   * If the swap won, the new version, or `undefined` if the write succeeded but its first response
   * was lost. If the swap lost, the current version, or `undefined` if the key does not exist.
   */
  version?: Version;
  /** If the swap lost, the current value. It is omitted if the token may not read the key. */
  value?: any;
}

export interface Comparison {
  key: string;
  /** A condition such as `{ text: 'green' }`, or anything that `cas` accepts. */
  expected: object | Expected;
}

/** A transaction. `kvs txn --help` describes the three lists. */
export interface Txn {
  compare?: Comparison[];
  success?: object[];
  failure?: object[];
}

export interface Outcome {
  succeeded: boolean;
  /** The indexes of the comparisons that have failed. */
  failed: number[];
  results: any[];
}

export interface Change {
  /**
   * `ready` says that the puts so far were all the current values. `reset` says to forget all
   * values, for example because the watch has failed over to another node. The current values and
   * another `ready` follow.
   */
  type: 'put' | 'delete' | 'expire' | 'reset' | 'ready';
  /** Empty for `reset` and `ready`. */
  key: string;
  /** The value of a `put`. */
  value?: any;
  /** The version of a `put`. */
  version?: Version;
}

/**
 * An in-memory copy of a prefix. It keeps its last values while no node answers. After a permanent
 * error, such as an expired token, reading the mirror throws that error. If the token comes from a
 * file, the client waits for a new token in that file instead.
 */
export interface Mirror {
  /**
   * Returns the value of `key`. Pass the full key, including the prefix. Do not modify the value.
   */
  get(key: string): any;
  /** Returns all keys and values. */
  all(): Map<string, any>;
  /**
   * Like `Client.isConnected`, for the node that the copy comes from. If this is false, the copy
   * may be out of date.
   */
  isConnected(options?: CallOptions): Promise<boolean>;
  close(): void;
}

export interface Lease {
  /** The fencing token, which is greater than that of any earlier holder. */
  token: number;
  /**
   * Turns false when the work should stop: if your signal aborts, or if the lock cannot be renewed.
   * If renewal has failed, a third of the lease is still left.
   */
  held(): boolean;
  /** Aborts when `held()` turns false. */
  signal: AbortSignal;
}

export class KvsError extends Error {
  constructor(code: string, detail: string);
  /**
   * The node's error code, or one of these:
   *
   * - `unavailable`: no node has answered, and nothing was written.
   * - `outcome_unknown`: a write may have taken effect.
   * - `update_timeout`: earlier updates of the key have taken too long, and nothing was written.
   * - `lock_timeout`: a lock could not be taken in time.
   * - `lock_lost`: a lock was taken away, or could not be renewed in time.
   */
  code: string;
}

/**
 * Uses the first working node in its list.
 *
 * Keep counters, locks and unique names that several processes share under `strong/`. Other keys
 * are local: each node decides their swaps alone, so two nodes can both accept a swap of the same
 * version.
 *
 * A string is stored as text, a Uint8Array as it is, and anything else as JSON. A value that JSON
 * would change, such as a Map, a Date or NaN, is refused with a TypeError. An integer beyond
 * `Number.MAX_SAFE_INTEGER` is read as a bigint. An unknown option is a TypeError too.
 */
export class Client {
  /** A string stands for `{ url }`. */
  constructor(options?: ClientOptions | string);

  /** Returns the value of `key`, or `undefined` if it has none. */
  get(key: string, options?: CallOptions): Promise<any>;

  /** Returns the value of `key` with its version and its expiry, or `undefined` if it has none. */
  read(key: string, options?: CallOptions): Promise<Entry | undefined>;

  /**
   * Stores a value. Returns the new version, or `undefined` if the write succeeded but its first
   * response was lost.
   */
  put(key: string, value: unknown, options?: WriteOptions): Promise<Version | undefined>;

  /** Deletes `key` if it exists. */
  delete(key: string, options?: CallOptions): Promise<void>;

  /** Deletes `key` if it is as expected. */
  deleteIf(key: string, expected: Expected, options?: CallOptions): Promise<Swap>;

  /** Stores a value if `key` is as expected. */
  cas(key: string, expected: Expected, value: unknown, options?: WriteOptions): Promise<Swap>;

  /**
   * Replaces the value with `change(value)`, and returns the new value. If this creates the key,
   * the key expires after `ttl`. An existing key keeps its expiry.
   *
   * This client's updates of one key take turns. `change` runs again if another client writes first,
   * but only one result is stored. If the value has a fraction that a JavaScript number would round,
   * this throws a TypeError.
   */
  update<T>(
    key: string,
    change: (value: any) => T | Promise<T>,
    options?: WriteOptions,
  ): Promise<T>;

  /**
   * Adds to a JSON integer, and returns the sum, which is a bigint if a number cannot hold it. An
   * existing key keeps its expiry. A missing key counts from zero, and expires after `ttl`.
   */
  increment(key: string, options?: IncrementOptions): Promise<number>;

  /**
   * Edits a JSON value with an object of fields to set (`null` removes a field), or with an array of
   * JSON Patch operations. An existing key keeps its expiry. A missing key starts as an empty object,
   * and expires after `ttl`.
   *
   * Returns the new value, or `undefined` if it exceeds 64 KiB or the first response was lost.
   */
  patch(key: string, patch: object, options?: WriteOptions): Promise<any>;

  /**
   * Makes `key` expire `ttl` seconds from now, or removes its expiry if `ttl` is `null`. This gives
   * the key a new version. Returns whether the key exists.
   */
  touch(key: string, ttl: number | null, options?: CallOptions): Promise<boolean>;

  /** Returns the revisions of `key` that the node has kept, newest first. */
  history(key: string, options?: CallOptions): Promise<Revision[]>;

  /**
   * Returns the keys under `prefix` and their values, in key order. The result is not a snapshot:
   * keys can change while they are being listed.
   */
  list(prefix: string, options?: ListOptions): Promise<Map<string, any>>;

  /**
   * Runs a transaction. The transaction never runs twice, even if the client retries the request.
   */
  txn(lists: Txn, options?: CallOptions): Promise<Outcome>;

  /**
   * Yields the current values of `prefix` and the keys under it, then `ready`, and then each change.
   * The watch lasts until you leave the `for await` loop or the signal aborts, even while no node
   * answers.
   */
  watch(prefix: string, options?: WatchOptions): Promise<AsyncIterableIterator<Change>>;

  /**
   * Returns a complete copy of `prefix` and the keys under it, which stays current until you close
   * it or the signal aborts. Calls `onChange(mirror)` once the copy is complete, and after each
   * change. A transaction that was committed on the mirror's node appears in the copy all at once.
   */
  mirror(
    prefix: string,
    onChange?: (mirror: Mirror) => unknown,
    options?: CallOptions,
  ): Promise<Mirror>;

  /**
   * Waits for the lock `key`, and holds it while `work` runs. The wait continues through outages.
   * The call rejects with `lock_lost` if the lock was lost.
   */
  lock<T>(key: string, work: (lease: Lease) => T | Promise<T>, options?: LockOptions): Promise<T>;

  /**
   * Whether the node that serves this client's local keys is connected to another member (or to a
   * hub, if the node is a site). This is false if no node answers.
   */
  isConnected(options?: CallOptions): Promise<boolean>;
}
