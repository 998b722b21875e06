export type Version = {
    uuid: string;
    /**
     * In microseconds since 1970.
     */
    timestamp: number;
};
export type Entry = {
    value: any;
    version: Version;
};
export type Swap = {
    swapped: boolean;
    /**
     * If the swap won, the new version, unless only a lost response had
     * it. If it lost, the current version, unless the key does not exist.
     */
    version?: Version;
    /**
     * If the swap lost, the current value, unless the token may not read it.
     */
    value?: any;
};
export type Txn = {
    compare?: {
        key: string;
        expected: object;
    }[];
    success?: object[];
    failure?: object[];
};
export type Mirror = {
    /**
     * Returns the value of `key`, which includes the prefix.
     */
    get: (key: string) => any;
    /**
     * Returns all keys and values.
     */
    all: () => Map<string, any>;
    close: () => void;
};
export type Lease = {
    token: number;
    held: () => boolean;
    signal: AbortSignal;
};
/**
 * @typedef {object} Version Identifies one write of a key.
 * @property {string} uuid
 * @property {number} timestamp In microseconds since 1970.
 */
/** @typedef {{ value: any, version: Version }} Entry */
/**
 * @typedef {object} Swap
 * @property {boolean} swapped
 * @property {Version} [version] If the swap won, the new version, unless only a lost response had
 *   it. If it lost, the current version, unless the key does not exist.
 * @property {any} [value] If the swap lost, the current value, unless the token may not read it.
 */
/**
 * @typedef {object} Txn
 * @property {{ key: string, expected: object }[]} [compare]
 * @property {object[]} [success]
 * @property {object[]} [failure]
 */
/**
 * @typedef {object} Mirror Keeps its last values while no node answers. After a permanent error,
 *   such as an expired token, reading it throws that error. With a token file, it waits for a new
 *   token instead.
 * @property {(key: string) => any} get Returns the value of `key`, which includes the prefix.
 * @property {() => Map<string, any>} all Returns all keys and values.
 * @property {() => void} close
 */
/** @typedef {{ token: number, held: () => boolean, signal: AbortSignal }} Lease */
/** `code` is the node's error code, `unavailable`, `outcome_unknown` or `lock_lost`. */
export declare class KvsError extends Error {
    code: string;
    /**
     * @param {string} code
     * @param {string} detail
     */
    constructor(code: string, detail: string);
}
/**
 * Uses one node until it fails, and then the next.
 *
 * It reads its own writes on any node, or fails with `not_seen_yet`. A write that fails with
 * `outcome_unknown` may have taken effect.
 */
export declare class Client {
    #private;
    /** @param {{ url?: string, token?: string, ca?: string, tokenFile?: string }} [options] */
    constructor({ url, token, ca, tokenFile }?: {
        url?: string;
        token?: string;
        ca?: string;
        tokenFile?: string;
    });
    /**
     * Returns the value of `key`, or `undefined` if it has none.
     * @param {string} key
     * @returns {Promise<any>}
     */
    get(key: string): Promise<any>;
    /**
     * Returns the value of `key` with its version, or `undefined` if it has none.
     * @param {string} key
     * @returns {Promise<Entry | undefined>}
     */
    read(key: string): Promise<Entry | undefined>;
    /**
     * Stores a value, which expires after `ttl` seconds if that is given.
     * @param {string} key
     * @param {unknown} value
     * @param {{ ttl?: number }} [options]
     */
    put(key: string, value: unknown, { ttl }?: {
        ttl?: number;
    }): Promise<void>;
    /**
     * Deletes `key` if it exists.
     * @param {string} key
     */
    delete(key: string): Promise<void>;
    /**
     * Stores a value if `key` has the expected version, uuid or timestamp. `undefined` or `null`
     * expects that the key does not exist. Only a key under strong/ is safe from swaps on other
     * nodes.
     * @param {string} key
     * @param {Version | string | number | undefined | null} expected
     * @param {unknown} value
     * @param {{ ttl?: number }} [options]
     * @returns {Promise<Swap>}
     */
    cas(key: string, expected: Version | string | number | undefined | null, value: unknown, { ttl }?: {
        ttl?: number;
    }): Promise<Swap>;
    /**
     * Replaces the value with `change(value)`, keeps its expiry, and returns the new value.
     *
     * `change` runs again if another client writes first, but only one result is stored. After the
     * error `outcome_unknown`, one may have been. Only a key under strong/ is safe from updates on
     * other nodes.
     * @template T
     * @param {string} key
     * @param {(value: any) => T | Promise<T>} change
     * @returns {Promise<T>}
     */
    update<T>(key: string, change: (value: any) => T | Promise<T>): Promise<T>;
    /**
     * Returns a Map of the keys under `prefix` and their values. It is not a snapshot.
     * @param {string} prefix
     * @returns {Promise<Map<string, any>>}
     */
    list(prefix: string): Promise<Map<string, any>>;
    /**
     * Runs a transaction as `kvs txn --help` describes it. It never runs twice. After the error
     * `outcome_unknown`, it may have run.
     * @param {Txn} lists
     * @returns {Promise<{ succeeded: boolean, failed: number[], results: any[] }>}
     */
    txn(lists: Txn): Promise<{
        succeeded: boolean;
        failed: number[];
        results: any[];
    }>;
    /**
     * Returns a complete copy of `prefix` and the keys under it, which stays current until it is
     * closed. Calls `onChange(mirror)` once the copy is complete, and after each change. The copy
     * never shows a part of a transaction that its node has committed.
     * @param {string} prefix
     * @param {(mirror: Mirror) => unknown} [onChange]
     * @returns {Promise<Mirror>}
     */
    mirror(prefix: string, onChange?: (mirror: Mirror) => unknown): Promise<Mirror>;
    /**
     * Waits for the lock `key`, and holds it while `work({ token, held, signal })` runs. If this
     * process dies, the lock is free after `ttl` seconds.
     *
     * `token` is the fencing token, which is greater than that of any earlier holder. If the lock
     * cannot be renewed, `held()` turns false and `signal` aborts while a third of the lease is left,
     * and the call ends with `lock_lost`.
     * @template T
     * @param {string} key
     * @param {(lock: Lease) => T | Promise<T>} work
     * @param {{ ttl?: number }} [options]
     * @returns {Promise<T>}
     */
    lock<T>(key: string, work: (lock: Lease) => T | Promise<T>, { ttl }?: {
        ttl?: number;
    }): Promise<T>;
}
