// Builds elements. Strings only ever become text nodes, so no key or value can become markup.

/** Creates an element. Attributes named `on…` are listeners; `false` and `null` are left out. */
export function h(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, '');
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity)) {
    if (child) element.append(child);
  }
  return element;
}

/** Replaces the content of `container` if it differs, and keeps the keyboard focus in place. */
export function show(container, ...children) {
  const next = fill(container.cloneNode(), {}, children);
  if (next.isEqualNode(container)) return;
  const focused = container.contains(document.activeElement) && document.activeElement;
  container.replaceChildren(...next.childNodes);
  if (!focused || focused.isConnected) return;
  // The same label on another version is another action, which Enter must not trigger by surprise.
  const version = (element) => element.closest('[data-version]')?.dataset.version;
  const label = (element) => element.getAttribute('aria-label') ?? element.textContent;
  const near = [...container.querySelectorAll('a, button, summary, pre')].filter(
    (it) => version(it) === version(focused),
  );
  const twin = near.find(
    (element) => element.tagName === focused.tagName && label(element) === label(focused),
  );
  const summary = near.find((element) => element.tagName === 'SUMMARY');
  (twin ?? summary ?? container.closest('[tabindex="-1"]')).focus({ preventScroll: true });
}

/** A label whose `tone` is `good`, `warn`, `bad`, `strong` or `plain`. */
export const badge = (tone, text) => h('span', { class: `badge ${tone}` }, text);

export const notice = (tone, ...children) => h('div', { class: `notice ${tone}` }, children);

export const loading = () => h('p', { class: 'empty loading' }, 'Loading…');

export function empty(title, ...children) {
  return h('div', { class: 'empty' }, h('p', { class: 'title' }, title), children);
}

export function card(title, ...children) {
  return h('section', { class: 'card' }, h('h2', {}, title), children);
}

/** Lists pairs of a name and its description. */
export function facts(...pairs) {
  const fact = ([name, ...about]) => h('div', {}, h('dt', {}, name), h('dd', {}, about));
  return h('dl', { class: 'facts' }, pairs.filter(Boolean).map(fact));
}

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

/** Shows one row for each item. `columns` maps each title to a function that describes an item. */
export function table(columns, items) {
  const cell =
    (item) =>
    ([title, describe], index) =>
      index === 0
        ? h('th', { scope: 'row' }, describe(item))
        : h(
            'td',
            { 'data-title': title },
            describe(item) || h('span', { class: 'muted none' }, '–'),
          );
  const titles = Object.keys(columns).map((title) => h('th', { scope: 'col' }, title));
  const rows = items.map((item) => h('tr', {}, Object.entries(columns).map(cell(item))));
  return h('table', { class: 'nodes' }, h('thead', {}, h('tr', {}, titles)), h('tbody', {}, rows));
}

/** A button that ignores clicks while `action` runs, and reports its failure. */
export function button(label, action, attributes = {}) {
  const onclick = () => whileBusy(element, action).catch((error) => toast(error.message, 'bad'));
  const element = h('button', { type: 'button', onclick, ...attributes }, label);
  return element;
}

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

/** Reports an outcome. An error stays until it is dismissed. */
export function toast(text, tone = 'good') {
  const close = () => message.remove();
  const message = notice(tone, h('p', {}, text), tone === 'bad' && button('Dismiss', close));
  document.getElementById('toast').replaceChildren(message);
  if (tone !== 'bad') setTimeout(close, tone === 'good' ? 4000 : 15_000);
}

/** Asks in a dialog. Resolves to `yes`, to `better` if that is offered too, or to '' for no. */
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
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener('close', () => {
      dialog.remove();
      resolve(dialog.returnValue);
    });
  });
}

/** Returns a function that aborts the signal that it returned before, and returns a new one. */
export function renewer(signal) {
  let controller;
  signal.addEventListener('abort', () => controller?.abort());
  return () => {
    controller?.abort();
    controller = new AbortController();
    return controller.signal;
  };
}
