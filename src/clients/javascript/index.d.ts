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

export interface GetOptions extends CallOptions {
  /**
   * Reads the state at this time: a Date, a time in RFC 3339, or a duration ago such as `'2h'`.
   * Strong keys have no past.
   */
  at?: Date | string;
}

export interface ListOptions extends GetOptions {
  /** Returns an `Entry` for each key, as `read` does. */
  versions?: boolean;
  /** Returns only so many keys. */
  limit?: number;
  /** Reads strong keys from the node's own copy, which needs no majority but may be stale. */
  local?: boolean;
  /** Insists on asking the voters, even with `local`. The prefix must be under `strong/`. */
  quorum?: boolean;
  /** Returns only the keys after this one, such as the last key of an earlier call. */
  afterKey?: string;
}

export interface WatchOptions extends CallOptions {
  /**
   * Leaves out the current values and `ready`. A `reset` then says that changes may have been
   * missed, and a `put` has no value if that exceeds 64 KiB or is no longer stored.
   */
  changesOnly?: boolean;
}

export interface ConsumeOptions extends CallOptions {
  /** How many seconds a writer's later entries wait for a missing one. The default is 60. */
  gapWait?: number;
  /** Is called and awaited before the entry that follows a gap. The default emits a warning. */
  onGap?: (gap: Gap) => unknown;
  /**
   * If false, the loop ends once the member has no entry left to deliver. In an outage, the
   * consumer then fails like any other call.
   */
  follow?: boolean;
}

export interface CompleteOptions extends CallOptions {
  /** A Date, a time in RFC 3339, or a duration ago such as `'2h'`. The default is now. */
  until?: Date | string;
  /** How many seconds to wait for the sites that are behind. The default is 0. */
  wait?: number;
}

export interface ReportOptions extends CallOptions {
  /** Goes on with new reports until the signal aborts, and waits through outages. */
  follow?: boolean;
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

/** A get, put or delete as in a transaction. A write may expect anything that `cas` accepts. */
export type BatchOperation =
  | { get: { key: string } }
  | { put: { key: string; [field: string]: unknown }; expected?: object | Expected }
  | { delete: { key: string }; expected?: object | Expected };

/** An `Entry` for a get, the new `Version` for a write, or `undefined` for a missing key. */
export type BatchResult = Entry | Version | KvsError | undefined;

/** Consecutive entries of one writer that have not arrived. */
export interface Gap {
  /** How the id of the first one begins. */
  first: string;
  /** `null` if the end of their run is unknown. There may then be none. */
  count: number | null;
}

export interface LogEntry {
  /** The entry's key, which is the same if the entry is delivered again. */
  id: string;
  value: any;
  version: Version;
  /** Whether a later entry of the same writer has already been acknowledged. */
  late: boolean;
  /** The gaps before this entry. */
  missing: Gap[];
  /**
   * Marks the entry as done, without a request. The consumer deletes such entries before its next
   * poll, and when it ends.
   */
  ack(): void;
}

/** A site whose writes may not all have reached the member. */
export interface SiteBehind {
  name: string;
  state: 'connected' | 'away' | 'never';
  /** The member has all of the site's writes from before this time. */
  completeUntil?: Date;
  /** How many unsent writes the site last reported. */
  unsent?: number;
  /** Whether its disk was replaced or damaged, and nobody has accepted the loss yet. */
  mayHaveLost: boolean;
}

export interface Completeness {
  /** Whether no site is `behind`. */
  complete: boolean;
  /** The time that was asked about. */
  until: Date;
  /** How many sites may write under the prefix. */
  sites: number;
  behind: SiteBehind[];
}

/** In a conflict, stands for a key that does not exist. `null` is JSON's null. */
export const ABSENT: unique symbol;
/** In a conflict, stands for a value that is not known. */
export const UNKNOWN: unique symbol;

/**
 * The report of a write that lost. Each of its three values is `ABSENT` if the key did not exist or
 * was deleted. It is `UNKNOWN` if the report does not have it, or if it has a fraction that a
 * JavaScript number would round.
 */
export interface Report {
  key: string;
  /** The lost write's version. */
  version: Version;
  /** The last value that both sides had. */
  base: any;
  lost: any;
  winner: any;
  causal: 'concurrent' | 'unknown' | 'let_go';
  /** When the `site` or the `member` made the report. */
  at: Date;
  site?: string;
  member?: string;
  /** The node that accepted the lost write, if its name is known. */
  lostBy?: string;
  /** The node that accepted the winning write, if its name is known. */
  wonBy?: string;
  /** Whether the report may be forged. If so, do not store its values. */
  unverified: boolean;
}

/**
 * Returns the value that resolves a conflict, or a promise of it. Return `ABSENT` to delete the
 * key, or `UNKNOWN` to leave the report alone. Each argument is `ABSENT` if the key did not exist,
 * and `base` may be `UNKNOWN`.
 */
export type Decide = (base: any, lost: any, current: any) => unknown;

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
   * Returns the value of `key`, or `undefined` if it has none. Pass the full key, including the
   * prefix. Do not modify the value.
   *
   * @throws If the mirror is closed, or has stopped after a permanent error.
   */
  get(key: string): any;
  /**
   * Returns all keys and values.
   *
   * @throws If the mirror is closed, or has stopped after a permanent error.
   */
  all(): Map<string, any>;
  /**
   * Like `Client.isConnected`, for the node that the copy comes from. If this is false, the copy
   * may be out of date.
   */
  isConnected(options?: CallOptions): Promise<boolean>;
  /** Stops the mirror and closes its connection, so that the process can exit. */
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
   * - `not_mergeable`: a value in a conflict is unknown, deleted or not JSON.
   */
  code: string;
  /** With `past_unknown`, how far back the node can answer. */
  earliest?: Date;
  /** With `past_unknown`, up to 100 keys whose history is too short. */
  keys: string[];
  /** With `merge_conflict`, up to 100 JSON pointers to what both sides have changed. */
  fields: string[];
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
 *
 * Each call's documentation names its particular errors. Any call that makes a request can also
 * reject with a `KvsError` that has one of these codes, or another of the node's codes:
 *
 * - `unavailable`: no node has answered within `retryFor`.
 * - `no_quorum`: the key is strong, and no majority of the voters is available.
 * - `not_seen_yet`: no reachable node has this client's last write of the key.
 * - `unauthenticated` or `forbidden`: the token is missing or invalid, or does not allow the call.
 * - `outcome_unknown`: the call is a write, and may have taken effect.
 */
export class Client {
  /**
   * Creates a client, but makes no request. A string stands for `{ url }`.
   *
   * @throws {TypeError} If a URL or an option is invalid.
   * @throws {Error} If `ca` or `tokenFile` cannot be read.
   */
  constructor(options?: ClientOptions | string);

  /**
   * Returns the value of `key`, or `undefined` if it has none. Text is returned as a string, JSON
   * is parsed, and any other value is a Uint8Array.
   *
   * @throws {KvsError} `past_unknown` if the node cannot tell the value at `options.at`.
   */
  get(key: string, options?: GetOptions): Promise<any>;

  /**
   * Returns the value of `key` with its version and its expiry, or `undefined` if it has none.
   *
   * @throws {KvsError} The errors that {@link Client} lists.
   */
  read(key: string, options?: CallOptions): Promise<Entry | undefined>;

  /**
   * Stores `value` under `key`. The value expires after `options.ttl` seconds, or never if that is
   * not set. Returns the new version, or `undefined` if the write succeeded but its first response
   * was lost.
   *
   * @throws {TypeError} If JSON would change the value.
   * @throws {KvsError} `value_too_large` if the value exceeds the node's limit, or
   *   `outcome_unknown` if the value may have been stored.
   */
  put(key: string, value: unknown, options?: WriteOptions): Promise<Version | undefined>;

  /**
   * Deletes `key`. It is not an error if the key does not exist.
   *
   * @throws {KvsError} `outcome_unknown` if the key may have been deleted.
   */
  delete(key: string, options?: CallOptions): Promise<void>;

  /**
   * Deletes the keys under `prefix`. Returns how many there were, without those of an attempt whose
   * response was lost. This is not atomic: after an error, some of the keys may be deleted.
   *
   * @throws {KvsError} `bad_request` if the prefix is empty, or `strong_prefix` if it is under
   *   `strong/`.
   */
  deletePrefix(prefix: string, options?: CallOptions): Promise<number>;

  /**
   * Deletes `key` if it is as `expected`. A mismatch is reported in the result, not as an error.
   *
   * @throws {KvsError} `outcome_unknown` if the key may have been deleted.
   */
  deleteIf(key: string, expected: Expected, options?: CallOptions): Promise<Swap>;

  /**
   * Stores `value` if `key` is as `expected`. The value expires after `options.ttl` seconds, or
   * never if that is not set. A mismatch is reported in the result, not as an error.
   *
   * @throws The errors of `put`.
   */
  cas(key: string, expected: Expected, value: unknown, options?: WriteOptions): Promise<Swap>;

  /**
   * Replaces the value of `key` with `change(value)`, and returns the new value. `change` gets
   * `undefined` for a missing key, which then expires after `options.ttl` seconds. An existing key
   * keeps its expiry.
   *
   * This client's updates of one key take turns. `change` runs again if another client writes
   * first, but only one result is stored.
   *
   * @throws {TypeError} If the stored value has a fraction that a JavaScript number would round.
   * @throws {KvsError} `update_timeout` if the update has waited too long for its turn.
   * @throws The errors of `put`, and whatever `change` throws.
   */
  update<T>(
    key: string,
    change: (value: any) => T | Promise<T>,
    options?: WriteOptions,
  ): Promise<T>;

  /**
   * Adds `options.by`, or 1, to the JSON integer in `key`. Returns the sum, which is a bigint if a
   * number cannot hold it. An existing key keeps its expiry. A missing key counts from zero, and
   * expires after `options.ttl` seconds.
   *
   * @throws {KvsError} `not_json` or `patch_failed` if the value is not a JSON integer, or
   *   `outcome_unknown` if the increment may have counted, or has counted but its sum is unknown.
   */
  increment(key: string, options?: IncrementOptions): Promise<number>;

  /**
   * Edits the JSON value of `key`. `patch` is an object of fields to set (`null` removes a field),
   * or an array of JSON Patch operations. An existing key keeps its expiry. A missing key starts as
   * an empty object, and expires after `options.ttl` seconds.
   *
   * Returns the new value, or `undefined` if it exceeds 64 KiB or the first response was lost.
   *
   * @throws {KvsError} `not_json` if the value is not JSON, `precondition_failed` if a `test`
   *   operation fails, or `patch_failed` if another operation cannot be applied.
   * @throws The errors of `put`.
   */
  patch(key: string, patch: object, options?: WriteOptions): Promise<any>;

  /**
   * Makes `key` expire `ttl` seconds from now, or removes its expiry if `ttl` is `null`. This gives
   * the key a new version. Returns whether the key exists.
   *
   * @throws {KvsError} `outcome_unknown` if the expiry may have changed.
   */
  touch(key: string, ttl: number | null, options?: CallOptions): Promise<boolean>;

  /**
   * Returns the revisions of `key` that the node has kept, newest first. The array is empty if
   * there are none.
   *
   * @throws {KvsError} The errors that {@link Client} lists.
   */
  history(key: string, options?: CallOptions): Promise<Revision[]>;

  /**
   * Returns the keys under `prefix` and their values, in key order. Each key includes the prefix.
   * The result is not a snapshot: keys can change while they are being listed. For a prefix under
   * `strong/`, it asks the voters, and includes every write that was acknowledged before the call.
   *
   * @throws {TypeError} If `options.limit` is less than 1.
   * @throws {KvsError} `bad_request` if `options.quorum` is set for a prefix outside `strong/`,
   *   or `past_unknown` if the node cannot tell every key's value at `options.at`.
   */
  list(prefix: string, options?: ListOptions): Promise<Map<string, any>>;

  /**
   * Waits until `options.copies` nodes (2 by default) have this client's last write of `key` on
   * disk, or a later write of the key, and returns how many do. After a transaction, name any key
   * that it has written to wait for all of its writes. The client asks the node that accepted the
   * write, once. Whatever the error, the write stands and keeps replicating.
   *
   * @throws {TypeError} If the key is strong, or not among the last 10,000 that this client has
   *   written.
   * @throws {KvsError} `too_few_copies` after `options.wait` seconds (5 by default), and
   *   `bad_request` if the cluster has fewer nodes.
   */
  waitForCopies(
    key: string,
    options?: CallOptions & { copies?: number; wait?: number },
  ): Promise<number>;

  /**
   * Runs the transaction in `lists`. The transaction never runs twice, even if the client retries
   * the request. A comparison that fails is reported in the result, not as an error.
   *
   * @throws {KvsError} `strong_prefix` if the transaction names a strong key but does not stay
   *   within one group, `too_many_operations` if it exceeds the node's limit, or `outcome_unknown`
   *   if it may have run.
   */
  txn(lists: Txn, options?: CallOptions): Promise<Outcome>;

  /**
   * Sends many gets, or many puts and deletes, of local keys in one request, and returns a result
   * for each. This is not a transaction: an operation that fails has a `KvsError` as its result,
   * and the others still run. A retry never writes twice.
   *
   * @throws {KvsError} `too_many_operations` beyond the node's limit, which is 2,048 by default,
   *   or `outcome_unknown` if the writes may have run.
   */
  batch(operations: BatchOperation[], options?: CallOptions): Promise<BatchResult[]>;

  /**
   * Adds an entry to the log under `prefix`, once, even if the client retries the request. Returns
   * the entry's id, which is the key that the node has chosen, or `undefined` if the append
   * succeeded but its first response was lost.
   *
   * @throws {KvsError} `strong_prefix` if the prefix is under `strong/`.
   * @throws The errors of `put`.
   */
  append(prefix: string, value: unknown, options?: CallOptions): Promise<string | undefined>;

  /**
   * Yields the entries that were appended under `prefix`, each writer's in order. An entry comes
   * again until you call its `ack`. Once a member has answered, the consumer waits through outages,
   * as a watch does.
   *
   * The consumer ends when you leave the `for await` loop, call `return`, or abort the signal. It
   * then sends the remaining acknowledgements, and throws if that fails.
   *
   * @throws {KvsError} The loop throws `feature_disabled` if the node is a site, the errors that
   *   {@link Client} lists, or the signal's reason.
   */
  consume(prefix: string, options?: ConsumeOptions): Promise<AsyncGenerator<LogEntry, void>>;

  /**
   * Says whether the client's member has all that the sites wrote under `prefix` before
   * `options.until`. Sites that are behind are reported in the result, not as an error.
   *
   * @throws {KvsError} `feature_disabled` if the node is a site.
   */
  complete(prefix: string, options?: CompleteOptions): Promise<Completeness>;

  /**
   * Yields the reports of lost writes under `prefix`. A report can come again after a restart or a
   * failover.
   *
   * @throws {KvsError} The loop throws the errors that {@link Client} lists.
   */
  reports(prefix: string, options?: ReportOptions): Promise<AsyncGenerator<Report, void>>;

  /**
   * Removes a report, and leaves its key as it is. Returns whether the report was there.
   *
   * @throws {KvsError} The errors that {@link Client} lists.
   */
  dismiss(report: Report, options?: CallOptions): Promise<boolean>;

  /**
   * Returns the JSON value `ours` with the changes that `theirs` has made to `base`. Pass `ABSENT`
   * as the base if each side created its value.
   *
   * @throws {KvsError} `merge_conflict` if both have changed a field, or `not_mergeable` if a value
   *   is `UNKNOWN` or a Uint8Array, or if only one side is `ABSENT`.
   */
  merge(base: unknown, ours: unknown, theirs: unknown, options?: CallOptions): Promise<any>;

  /**
   * Calls `resolveReport` for each of the `reports`, and returns how many it has resolved.
   *
   * @throws The errors of those two calls.
   */
  resolve(prefix: string, decide: Decide, options?: ReportOptions): Promise<number>;

  /**
   * Stores `decide(base, lost, current)` and dismisses the report, in one commit. `decide` runs
   * again if another write comes first. An existing key keeps its expiry. A missing key gets the
   * lost write's TTL. Returns whether this call has resolved the report.
   *
   * The report stays, with a warning, if `decide` throws an error of `merge`, or if a value is too
   * large, or the lost or current one is unknown. `unverified` and `let_go` reports are skipped.
   *
   * @throws The errors of `put`, and anything else that `decide` throws.
   */
  resolveReport(report: Report, decide: Decide, options?: CallOptions): Promise<boolean>;

  /**
   * Yields the current values of `prefix` and the keys under it, then `ready`, and then each
   * change. The call resolves once a node has answered. The watch lasts until you leave the `for
   * await` loop or the signal aborts, even while no node answers.
   *
   * You may read as slowly as you like. The client receives all current values before it yields the
   * first, and keeps each in memory until you have read it. If the prefix is too large for that,
   * set `options.changesOnly`.
   *
   * @throws {KvsError} The errors that {@link Client} lists, if the watch cannot start. Later, the
   *   loop throws the signal's reason, or a permanent error such as `unauthenticated`.
   */
  watch(prefix: string, options?: WatchOptions): Promise<AsyncIterableIterator<Change>>;

  /**
   * Returns a complete copy of `prefix` and the keys under it, which stays current until you close
   * it or the signal aborts. Calls `onChange(mirror)` once the copy is complete, and after each
   * change. A transaction appears in the copy all at once, whichever node accepted it.
   *
   * @throws {KvsError} The errors that {@link Client} lists, if the client cannot get the first
   *   copy.
   */
  mirror(
    prefix: string,
    onChange?: (mirror: Mirror) => unknown,
    options?: CallOptions,
  ): Promise<Mirror>;

  /**
   * Waits for the lock `key`, holds it while `work` runs, and returns the result of `work`. The
   * wait continues through outages. If the lock is lost, the lease's `signal` aborts, and `work`
   * must stop.
   *
   * @throws {TypeError} If `key` is not under `strong/`, or `options.ttl` is less than 1 second.
   * @throws {KvsError} `lock_timeout` if the wait exceeds `options.timeout` seconds, `lock_lost` if
   *   the lock was lost, or a permanent error, such as `forbidden` if the token may not both read
   *   and write the key.
   * @throws Whatever `work` throws, unless the lock was lost.
   */
  lock<T>(key: string, work: (lease: Lease) => T | Promise<T>, options?: LockOptions): Promise<T>;

  /**
   * Returns whether the node that serves this client's local keys is connected to another member
   * (or to a hub, if the node is a site). This is false if no node answers.
   */
  isConnected(options?: CallOptions): Promise<boolean>;
}
