// Names keys, folders and sites, and links to them.

import { encodeKey } from './api.js';
import { h } from './dom.js';
import { name } from './format.js';

const EXAMPLES = 5;

/**
 * Returns the URL of a key, or of a folder if `path` ends with `/`.
 * @param {string} path
 * @param {Record<string, string>} query
 */
export function keyHref(path, query = {}) {
  return `#/keys/${encodeKey(path)}?${new URLSearchParams(query)}`.replace(/=(?=&|$)|\?$/g, '');
}

/** @param {string} siteName */
export const siteHref = (siteName) => `#/sites/${encodeURIComponent(siteName)}`;

/**
 * Names the first few keys.
 * @param {{key: string}[]} items
 */
export const examples = (items) =>
  h(
    'ul',
    { class: 'value examples' },
    items.slice(0, EXAMPLES).map(({ key }) => h('li', {}, name(key))),
    items.length > EXAMPLES && h('li', {}, '…'),
  );

/**
 * Shows a path as a heading, with a link to each folder above it.
 * @param {string} path
 * @param {Content[]} badges
 */
export function trail(path, ...badges) {
  const segments = path.replace(/\/$/, '').split('/');
  /** @param {string} segment @param {number} index */
  const folder = (segment, index) => [
    h('a', { href: keyHref(`${segments.slice(0, index + 1).join('/')}/`) }, name(segment)),
    ' / ',
  ];
  return h(
    'div',
    { class: 'trail' },
    path &&
      h('p', {}, h('a', { href: keyHref('') }, 'Keys'), ' / ', segments.slice(0, -1).map(folder)),
    h('h1', {}, path ? name(segments.at(-1) ?? path) : 'Keys'),
    badges,
  );
}
