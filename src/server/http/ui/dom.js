// Builds elements. Strings only ever become text nodes, so no key or value can become markup.

/**
 * Creates an element. Attributes named `on…` are listeners; `false` and `null` are left out.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {Content[]} children
 */
export function h(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * @param {keyof SVGElementTagNameMap} tag
 * @param {Attributes} attributes
 * @param {Content[]} children
 */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
}

/**
 * @template {Element} T
 * @param {T} element
 * @param {Attributes} attributes
 * @param {Content[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, '');
    else if (value !== false && value != null) element.setAttribute(name, String(value));
  }
  for (const child of children) {
    if (Array.isArray(child)) fill(element, {}, child);
    else if (child) element.append(child);
  }
  return element;
}

/**
 * Replaces the content of `container` if it differs, and keeps the keyboard focus in place.
 * @param {Element} container
 * @param {Content[]} children
 */
export function show(container, ...children) {
  const next = fill(/** @type {Element} */ (container.cloneNode()), {}, children);
  if (next.isEqualNode(container)) return;
  const focused = container.contains(document.activeElement) && document.activeElement;
  container.replaceChildren(...next.childNodes);
  if (!focused || focused.isConnected) return;
  // The same label on another version is another action, which Enter must not trigger by surprise.
  /** @param {Element} element */
  const version = (element) => element.closest('[data-version]')?.getAttribute('data-version');
  /** @param {Element} element */
  const label = (element) => element.getAttribute('aria-label') ?? element.textContent;
  const near = [...container.querySelectorAll('a, button, summary, pre')].filter(
    (it) => version(it) === version(focused),
  );
  const twin = near.find(
    (element) => element.tagName === focused.tagName && label(element) === label(focused),
  );
  const summary = near.find((element) => element.tagName === 'SUMMARY');
  focus(twin ?? summary ?? container.closest('[tabindex="-1"]'));
}

/**
 * Moves the keyboard focus without scrolling.
 * @param {Node | null} element
 */
export function focus(element) {
  if (element instanceof HTMLElement) element.focus({ preventScroll: true });
}

/**
 * Finds an element that is always on the page.
 * @param {string} selector
 */
export function part(selector) {
  const element = document.querySelector(selector);
  if (!element) throw new Error(`The page has no ${selector}.`);
  return element;
}

/** @param {Tone} tone @param {Content} text */
export const badge = (tone, text) => h('span', { class: `badge ${tone}` }, text);

/** @param {Tone} tone @param {Content[]} children */
export const notice = (tone, ...children) => h('div', { class: `notice ${tone}` }, children);

export const loading = () => h('p', { class: 'empty loading' }, 'Loading…');

/** @param {string} title @param {Content[]} children */
export function empty(title, ...children) {
  return h('div', { class: 'empty' }, h('p', { class: 'title' }, title), children);
}

/** @param {Content} title @param {Content[]} children */
export function card(title, ...children) {
  return h('section', { class: 'card' }, h('h2', {}, title), children);
}

/**
 * Lists pairs of a name and its description.
 * @param {(Content[] | false | '' | undefined)[]} pairs
 */
export function facts(...pairs) {
  return h(
    'dl',
    { class: 'facts' },
    pairs.map((pair) => pair && h('div', {}, h('dt', {}, pair[0]), h('dd', {}, pair.slice(1)))),
  );
}

/** @param {string} label @param {Element} control @param {Content} [hint] */
export function field(label, control, hint) {
  if (!hint) return h('label', {}, label, control);
  const id = `hint-${label.replaceAll(' ', '-')}`;
  control.setAttribute('aria-describedby', id);
  return h(
    'div',
    { class: 'field' },
    h('label', {}, label, control),
    h('p', { id, class: 'muted' }, hint),
  );
}

/**
 * Shows one row for each item. `columns` maps each title to a function that describes an item.
 * @template T
 * @param {Columns<T>} columns
 * @param {T[]} items
 */
export function table(columns, items) {
  /** @param {T} item */
  const cells = (item) =>
    Object.entries(columns).map(([title, describe], index) =>
      index === 0
        ? h('th', { scope: 'row' }, describe(item))
        : h(
            'td',
            { 'data-title': title },
            describe(item) || h('span', { class: 'muted none' }, '–'),
          ),
    );
  const titles = Object.keys(columns).map((title) => h('th', { scope: 'col' }, title));
  const rows = items.map((item) => h('tr', {}, cells(item)));
  return h('table', { class: 'nodes' }, h('thead', {}, h('tr', {}, titles)), h('tbody', {}, rows));
}

/**
 * A button that ignores clicks while `action` runs, and reports its failure.
 * @param {Content} label
 * @param {() => unknown} action
 * @param {Attributes} attributes
 * @returns {HTMLButtonElement}
 */
export function button(label, action, attributes = {}) {
  const onclick = () => whileBusy(element, action).catch((error) => toast(error.message, 'bad'));
  const element = h('button', { type: 'button', onclick, ...attributes }, label);
  return element;
}

/** @param {Element} element @param {() => unknown} action */
export async function whileBusy(element, action) {
  // `disabled` would drop the keyboard focus.
  if (element.hasAttribute('aria-disabled')) return;
  element.setAttribute('aria-disabled', 'true');
  try {
    await action();
  } finally {
    element.removeAttribute('aria-disabled');
  }
}

/**
 * Reports an outcome. An error stays until it is dismissed.
 * @param {string} text
 * @param {Tone} tone
 * @param {Content} [link]
 */
export function toast(text, tone = 'good', link) {
  const close = () => message.remove();
  const message = notice(tone, h('p', {}, text), link, tone === 'bad' && button('Dismiss', close));
  part('#toast').replaceChildren(message);
  if (tone !== 'bad') setTimeout(close, tone === 'good' && !link ? 4000 : 15_000);
}

/**
 * Asks in a dialog. Resolves to `yes`, to `better` if that is offered too, or to '' for no.
 * @param {{title: string, body: Content, yes: string, better?: Content, no?: Content, danger?: boolean}} question
 * @returns {Promise<string>}
 */
export function ask({ title, body, yes, better, no = 'Cancel', danger = false }) {
  const choices = h(
    'form',
    { method: 'dialog', class: 'actions' },
    no && h('button', { autofocus: true }, no),
    h(
      'button',
      { value: 'yes', class: `${better ? '' : 'primary'} ${danger ? 'danger' : ''}` },
      yes,
    ),
    better && h('button', { value: 'better', class: 'primary' }, better),
  );
  const dialog = h('dialog', { 'aria-label': title }, h('h2', {}, title), body, choices);
  // A dialog would cover the form, and show data to somebody who is no longer signed in.
  if (part('#sign-in').hasChildNodes()) return Promise.resolve('');
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener('close', () => {
      dialog.remove();
      resolve(dialog.returnValue);
    });
  });
}

/**
 * Returns a function that aborts the signal that it returned before, and returns a new one.
 * @param {AbortSignal} signal
 */
export function renewer(signal) {
  /** @type {AbortController | undefined} */
  let controller;
  signal.addEventListener('abort', () => controller?.abort());
  return () => {
    controller?.abort();
    controller = new AbortController();
    return controller.signal;
  };
}
