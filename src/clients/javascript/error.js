// Why a call has failed.

export class KvsError extends Error {
  /** @type {Date | undefined} */
  earliest;
  /** @type {string[]} */
  keys = [];
  /** @type {string[]} */
  fields = [];

  /**
   * @param {string} code
   * @param {string} detail
   */
  constructor(code, detail) {
    super(`${code}: ${detail}`);
    this.code = code;
  }
}

/** The failure of one attempt. */
export class Failure extends KvsError {
  /** @type {Record<string, any> | undefined} the key's envelope, if a condition failed */
  current;
  /** @type {string | undefined} replaces a uuid that was dated by a wrong clock */
  freshUuid;
  /** @type {string | undefined} */
  seen;
  status = 0; // if there was no response
  isTemporary = false;
  inDoubt = false; // whether this attempt may have taken effect

  /** Local keys are best written on one node, so a call waits for a node that is only busy. */
  get isBusy() {
    return this.status === 429 || this.code === 'overloaded';
  }
}

/**
 * Returns `error` if it is a Failure, with `code` if that is given. Throws it otherwise.
 * @param {unknown} error
 * @param {string} [code]
 */
export function only(error, code) {
  if (error instanceof Failure && (!code || error.code === code)) return error;
  throw error;
}

/**
 * Resolves to `undefined` if the key does not exist.
 * @type {<T>(result: Promise<T>) => Promise<T | undefined>}
 */
export const ifFound = (result) => result.catch((error) => void only(error, 'key_not_found'));
