// The Keys view: a tree or search results on one side, and a key or a folder on the other.

import { h, renewer, show } from './dom.js';
import { editor } from './editor.js';
import { folderPane } from './folder.js';
import { visible } from './format.js';
import { keyPane } from './key.js';
import { keyHref } from './links.js';
import { watch } from './live.js';
import { pastPane } from './past.js';
import { isNewVisit, remember } from './place.js';
import { search } from './search.js';
import { covers, roots, writablePrefix } from './session.js';
import { Tree } from './tree.js';

const TYPING_PAUSE_MS = 200;

/**
 * Returns a function that takes the view to a URL.
 * @param {Element} place
 * @param {AbortSignal} signal
 * @returns {Follow}
 */
export function keysView(place, signal) {
  const filter = h('input', {
    type: 'search',
    'aria-label': 'Filter keys',
    placeholder: 'Filter keys',
    spellcheck: 'false',
  });
  const rootChoice = h(
    'select',
    { 'aria-label': 'Prefix' },
    roots().map((root) => h('option', { value: root }, visible(root))),
  );
  const create = h('a', { class: 'button' }, 'New key');
  const list = h('div', { class: 'list' });
  const pane = h('section', { class: 'pane', tabindex: -1 });
  show(
    place,
    h(
      'section',
      { class: 'card browser', 'aria-label': 'Keys' },
      h('div', { class: 'tools' }, roots().length > 1 && rootChoice, filter, create),
      list,
    ),
    pane,
  );

  const renew = { root: renewer(signal), list: renewer(signal), pane: renewer(signal) };
  /** @type {Tree} */
  let tree;
  /** @type {ReturnType<typeof search> | null} */
  let results;
  /** @type {ReturnType<typeof keyPane>} */
  let onPaneChange;
  /** @type {string | undefined} */
  let searched;
  /** @type {number | undefined} */
  let typing;

  /** @param {string} root */
  function openRoot(root) {
    const rootSignal = renew.root();
    tree = new Tree(root, rootSignal);
    rootChoice.value = root;
    searched = undefined;
    /** @type {OnChange} */
    const onChange = (kind, key) => {
      onPaneChange?.(key);
      if (kind === 'superseded') return;
      tree.onChange(kind, key);
      results?.onChange(kind, key);
    };
    // One watch serves the whole view, as a browser has few connections to spare.
    watch(root, rootSignal, onChange);
  }

  function showList() {
    if (filter.value === searched) return;
    searched = filter.value;
    const listSignal = renew.list();
    results = searched ? search(tree.root, searched, listSignal) : null;
    list.replaceChildren((results ?? tree).element);
  }

  filter.addEventListener('input', () => {
    remember({ filter: filter.value });
    clearTimeout(typing);
    typing = setTimeout(showList, TYPING_PAUSE_MS);
  });
  rootChoice.addEventListener('change', () => location.assign(keyHref(`${rootChoice.value}/`)));

  return ({ path, query }) => {
    const root = roots().find((root) => covers(root, path)) ?? roots()[0];
    if (root !== tree?.root) openRoot(root);
    const isFolder = path === '' || path.endsWith('/');
    // The matches stay beside a key while the user works on it.
    if (isNewVisit() && !isFolder && !query.has('filter')) remember({ filter: filter.value });
    else filter.value = query.get('filter') ?? '';
    showList();
    tree.select(path);

    const folder = path.slice(0, Math.max(path.lastIndexOf('/'), 0)) || root;
    const writable = writablePrefix(folder) ?? writablePrefix(root);
    create.hidden = writable === undefined;
    create.href = keyHref(writable ? `${writable}/` : '', { new: '' });

    const hadFocus =
      pane.contains(document.activeElement) || document.activeElement === document.body;
    const paneSignal = renew.pane();
    const content = h('div', { class: 'stack' });
    pane.replaceChildren(content);
    onPaneChange = null;
    if (!isFolder) onPaneChange = keyPane(content, path, query, paneSignal);
    else if (query.has('new') && !create.hidden) editor(content, { folder: path });
    else if (query.has('at')) onPaneChange = pastPane(content, path, query, paneSignal);
    else onPaneChange = folderPane(content, path, query, paneSignal);
    document.title = `${visible(path) || 'Keys'} · kvs`;

    // A phone has room for only one side, and the keyboard focus must not stay on the other.
    place.classList.toggle('has-pane', !isFolder || query.has('new') || query.has('at'));
    const isListHidden = list.offsetParent === null;
    if (!pane.contains(document.activeElement) && (hadFocus || isListHidden))
      pane.focus({ preventScroll: true });
  };
}
