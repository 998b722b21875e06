// The folders that `kvs apply` manages. Sites run their manifest, so a change by hand is only drift.

import { hasKey, unless } from './api.js';
import { ask, h } from './dom.js';
import { name } from './format.js';
import { keyHref } from './links.js';
import { may } from './session.js';
import { isStrong } from './value.js';

export const MANIFEST = '.kvs-manifest/';

/**
 * Finds the managed folder that has a key, or a folder that ends with `/`.
 * @param {string} key
 * @param {AbortSignal} [signal]
 */
export async function managedFolder(key, signal) {
  if (isStrong(key)) return null;
  for (let end = key.lastIndexOf('/'); end > 0; end = key.lastIndexOf('/', end - 1)) {
    const folder = key.slice(0, end + 1);
    const head = `${folder}${MANIFEST}head`;
    if (may.read(head) && (await unless(['out_of_scope'], hasKey(head, signal)))) return folder;
  }
  return null;
}

/**
 * Finds the folders whose manifest is among the items.
 * @param {{key: string}[]} items
 */
export function foldersWithManifest(items) {
  const heads = items.map(({ key }) => key).filter((key) => key.endsWith(`/${MANIFEST}head`));
  return heads.map((key) => key.slice(0, key.lastIndexOf(MANIFEST)));
}

/**
 * Warns before a change in a managed folder. Resolves to whether to go on.
 * @param {string} key
 * @param {{isRestore?: boolean}} options
 */
export async function confirmDrift(key, { isRestore } = {}) {
  const folder = await managedFolder(key);
  return !folder || warnOfDrift(folder, isRestore);
}

/** @param {string} folder @param {boolean} [isRestore] */
export async function warnOfDrift(folder, isRestore) {
  const choice = await ask({
    title: 'This folder is managed by kvs apply',
    body: [
      h('p', {}, 'Sites that follow ', name(folder), ' will not run a change that you make here.'),
      h(
        'p',
        {},
        'It can hold up the rollout, and the next apply undoes it. Change the files instead.',
      ),
    ],
    yes: 'Change it anyway',
    better: isRestore && 'Roll the folder back',
    danger: true,
  });
  if (choice === 'better') location.assign(keyHref(folder, { at: '' }));
  return choice === 'yes';
}
