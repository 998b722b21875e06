// The tree of keys. It only loads the first children of the open folders, so its cost does not
// depend on the size of the store. The keyboard follows the tree pattern of WAI-ARIA.

import { PAGE_ITEMS_MAX, hasKey, listFolder } from './api.js';
import { badge, empty, h, show } from './dom.js';
import { name } from './format.js';
import { keyHref } from './links.js';
import { live } from './live.js';
import { covers } from './session.js';
import { status } from './status.js';

const FIRST_CHILDREN = 200;

/**
 * @typedef {object} Folder
 * @property {Child[]} [children]
 * @property {number} wanted How many children to load.
 * @property {number} asked Counts the calls of `reload`.
 * @property {number} loaded What `asked` was when `children` were requested.
 * @property {(when?: 'now') => void} reload
 * @property {AbortController} closer
 */

export class Tree {
  /**
   * The open folders by path. Each has its `children` once they are loaded.
   * @type {Map<string, Folder>}
   */
  #folders = new Map();
  /**
   * The rows on screen by id: a key, a folder's path and `/`, or `//` for its "Show more".
   * @type {Map<string, HTMLElement>}
   */
  #rows = new Map();
  #selected = '';
  #signal;
  #slot = h('div', {});
  #state = h('div', {});
  #list = h('div', {
    role: 'tree',
    'aria-label': 'Keys',
    hidden: true,
  });

  /** @param {string} root @param {AbortSignal} signal */
  constructor(root, signal) {
    this.root = root;
    this.#signal = signal;
    this.element = h('div', {}, this.#slot, this.#state, this.#list);
    this.#open(root);
    // No watch tells when a write has been sent.
    const recheck = () => {
      for (const folder of this.#folders.values()) {
        if (folder.children?.some((child) => child.isUnsent)) folder.reload();
      }
    };
    status.addEventListener('change', recheck, { signal });
  }

  /**
   * Marks a key or folder, and opens the folders above it.
   * @param {string} id
   */
  select(id) {
    this.#selected = id;
    const segments = id.split('/').slice(0, id.endsWith('/') && this.#rows.has(id) ? -2 : -1);
    segments.forEach((_, index) => {
      const folder = segments.slice(0, index + 1).join('/');
      if (covers(this.root, folder)) this.#open(folder);
    });
    this.#render();
  }

  /** @param {string} kind @param {string} [key] */
  onChange(kind, key) {
    for (const [prefix, folder] of this.#folders) {
      if (key === undefined || (key === prefix && key === this.root)) {
        folder.reload();
      } else if (prefix !== key && covers(prefix, key)) {
        const child = key.slice(0, key.indexOf('/', prefix.length + 1) + 1) || key;
        // Replacing a value changes no list, but a list that is on its way may lack the key.
        // On a site, it makes the key unsent.
        if (
          kind !== 'put' ||
          status.cluster?.site ||
          !this.#rows.has(child) ||
          folder.loaded < folder.asked
        )
          folder.reload();
      }
    }
  }

  /** @param {string} prefix */
  #open(prefix) {
    if (this.#folders.has(prefix)) return;
    /** @type {Folder} */
    const folder = {
      wanted: Number(sessionStorage.getItem(`children:${prefix}`) ?? FIRST_CHILDREN),
      asked: 0,
      loaded: 0,
      reload: (when) => {
        folder.asked++;
        reload(when);
      },
      closer: new AbortController(),
    };
    const signal = AbortSignal.any([this.#signal, folder.closer.signal]);
    const load = async () => {
      const { asked } = folder;
      folder.children = await this.#children(prefix, folder.wanted, signal);
      folder.loaded = asked;
      const isEmpty = this.#folders.get(this.root)?.children?.length === 0;
      show(
        this.#state,
        isEmpty &&
          empty('No keys yet', h('p', {}, 'They appear here as soon as they are written.')),
      );
      this.#render();
    };
    const reload = live(signal, load, { slot: prefix === this.root ? this.#slot : undefined });
    this.#folders.set(prefix, folder);
    folder.reload();
  }

  /** @param {string} prefix @param {number} wanted @param {AbortSignal} signal */
  async #children(prefix, wanted, signal) {
    const { children, hasMore } = await listFolder(prefix, wanted, signal);
    // A token for a prefix also covers the key of that name, which no folder on screen contains.
    if (prefix && prefix === this.root && (await hasKey(prefix, signal)))
      children.unshift({ id: prefix, label: prefix });
    if (hasMore) children.push({ id: `${prefix}//`, label: 'Show more' });
    return children;
  }

  /** @param {string} prefix @param {number} level @returns {Generator<Child & {level: number}>} */
  *#visible(prefix, level) {
    for (const child of this.#folders.get(prefix)?.children ?? []) {
      yield { ...child, level };
      if (isFolder(child.id)) yield* this.#visible(child.id.slice(0, -1), level + 1);
    }
  }

  /** Adds and removes single rows, so that the focus and the scroll position stay. */
  #render() {
    const wanted = [...this.#visible(this.root, 1)];
    const ids = new Set(wanted.map(({ id }) => id));
    const focusedAt = [...this.#list.children].findIndex((row) => row === document.activeElement);
    for (const [id, row] of this.#rows) {
      if (ids.has(id)) continue;
      row.remove();
      this.#rows.delete(id);
    }
    let next = this.#list.firstChild;
    for (const child of wanted) {
      const row = this.#rows.get(child.id) ?? this.#newRow(child);
      const isNew = !row.parentNode;
      if (row === next) next = row.nextSibling;
      else this.#list.insertBefore(row, next);
      row.setAttribute('aria-selected', String(child.id === this.#selected));
      const mark = row.querySelector('.badge');
      if (!child.isUnsent) mark?.remove();
      else if (!mark) row.prepend(badge('warn', 'Not sent'));
      if (isFolder(child.id))
        row.setAttribute('aria-expanded', String(this.#folders.has(child.id.slice(0, -1))));
      if (isNew && child.id === this.#selected) row.scrollIntoView({ block: 'nearest' });
    }
    this.#list.hidden = wanted.length === 0;
    const rows = this.#list.children;
    // The focus moves on from a row that is gone, and from "Show more" to the first new row.
    const focused = document.activeElement;
    if (focusedAt >= 0 && (!this.#list.contains(focused) || focused?.matches('.more'))) {
      this.#focus(rows[Math.min(focusedAt, rows.length - 1)]);
    } else if (focusedAt < 0) {
      this.#setTabStop(this.#rows.get(this.#selected) ?? rows[0]);
    }
  }

  /** @param {Child & {level: number}} child @returns {HTMLElement} */
  #newRow({ id, label, level }) {
    const row = h(
      'a',
      {
        role: 'treeitem',
        href: !isMore(id) && keyHref(id),
        class: isMore(id) && 'more',
        tabindex: -1,
        'aria-level': level,
        onclick: () => this.#onClick(id, row),
      },
      isMore(id) ? label : name(label),
    );
    row.style.setProperty('--level', String(Math.min(level - 1, 12)));
    row.addEventListener('keydown', (event) => this.#onKey(event, id, row));
    this.#rows.set(id, row);
    return row;
  }

  /** @param {Element} [row] */
  #setTabStop(row) {
    this.#list.querySelector('[tabindex="0"]')?.setAttribute('tabindex', '-1');
    row?.setAttribute('tabindex', '0');
  }

  /** @param {Node | null} [row] */
  #focus(row) {
    if (!(row instanceof HTMLElement)) return;
    this.#setTabStop(row);
    row.focus();
  }

  /** @param {string} id */
  #toggle(id) {
    const prefix = id.slice(0, -1);
    if (!this.#folders.has(prefix)) {
      this.#open(prefix);
    } else {
      for (const [open, { closer }] of this.#folders) {
        if (!covers(prefix, open)) continue;
        closer.abort();
        this.#folders.delete(open);
      }
    }
    this.#render();
  }

  /** @param {string} id @param {HTMLElement} row */
  #onClick(id, row) {
    this.#focus(row);
    if (isFolder(id)) this.#toggle(id);
    const folder = isMore(id) && this.#folders.get(id.slice(0, -2));
    if (folder && folder.children) {
      folder.wanted = folder.children.length + PAGE_ITEMS_MAX - 1;
      // The URL has no room for every open folder.
      sessionStorage.setItem(`children:${id.slice(0, -2)}`, String(folder.wanted));
      folder.reload('now');
    }
  }

  /** @param {KeyboardEvent} event @param {string} id @param {HTMLElement} row */
  #onKey(event, id, row) {
    const isOpen = row.getAttribute('aria-expanded') === 'true';
    const parent = this.#rows.get(id.replace(/[^/]+\/?$|\/$/, ''));
    const action = {
      ArrowDown: () => this.#focus(row.nextSibling),
      ArrowUp: () => this.#focus(row.previousSibling),
      Home: () => this.#focus(this.#list.firstChild),
      End: () => this.#focus(this.#list.lastChild),
      ArrowRight: () => (isOpen ? this.#focus(row.nextSibling) : isFolder(id) && this.#toggle(id)),
      ArrowLeft: () => (isOpen ? this.#toggle(id) : this.#focus(parent)),
      Enter: () => row.click(),
      ' ': () => row.click(),
    }[event.key];
    if (!action || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    action();
  }
}

/** @param {string} id */
const isMore = (id) => id.endsWith('//');
/** @param {string} id */
const isFolder = (id) => id.endsWith('/') && !isMore(id);
