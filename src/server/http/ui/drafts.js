// What the user has typed and not saved. A draft lasts as long as the tab, with the version that it
// began from. It is never out of sight: either its form says that it is a draft, or the header lists it.

import { button, h, notice, part, show } from './dom.js';
import { name, now, time } from './format.js';

/**
 * @typedef {object} Draft
 * @property {string} label
 * @property {Versioned | null} seen
 * @property {Record<string, string | FileList>} fields What was edited, by the name of its control.
 * @property {Element} form
 */

/** @type {Map<string, Draft & {at: number}>} By the URL of the form that continues it. */
const drafts = new Map();
addEventListener('beforeunload', (event) => drafts.size > 0 && event.preventDefault());

/** @param {string} href */
export const draftAt = (href) => drafts.get(href);

/** @param {string} href @param {Draft} draft */
export const keepDraft = (href, draft) => drafts.set(href, { ...draft, at: now() });

/** @param {string} href */
export function dropDraft(href) {
  drafts.delete(href);
  listDrafts();
}

/**
 * Call this as a save begins. Returns a function that drops the draft, unless there is a newer one.
 * @param {string} href
 */
export function sendDraft(href) {
  const sent = drafts.get(href);
  return () => drafts.get(href) === sent && dropDraft(href);
}

export function listDrafts() {
  const links = [...drafts]
    .filter(([, { form }]) => !form.isConnected)
    .map(([href, { label }], index) => [index > 0 && ', ', h('a', { href }, name(label))]);
  const title = h('strong', {}, links.length > 1 ? 'Unsaved drafts: ' : 'Unsaved draft: ');
  show(part('#drafts'), links.length > 0 && notice('plain', title, links));
}

/**
 * Keeps all input to a `form` as a draft. If there is one already, this fills it in, and returns a
 * notice that says so.
 * @param {string} href
 * @param {HTMLFormElement} form
 * @param {{label: string, seen: Versioned | null, onDiscard(): void}} about
 */
export function drafting(href, form, { label, seen, onDiscard }) {
  const controls = [...form.querySelectorAll('input'), ...form.querySelectorAll('textarea')];
  form.addEventListener('input', () => {
    const edited = controls.filter((it) => it.value !== it.defaultValue);
    const fields = edited.map((it) => [it.name, ('files' in it && it.files) || it.value]);
    if (fields.length === 0) drafts.delete(href);
    else keepDraft(href, { label, seen, form, fields: Object.fromEntries(fields) });
  });
  const draft = drafts.get(href);
  if (!draft) return null;
  for (const control of controls) {
    const kept = draft.fields[control.name];
    if (typeof kept === 'string') control.value = kept;
    else if (kept && 'files' in control) control.files = kept;
  }
  draft.form = form;
  listDrafts();
  const discard = () => {
    dropDraft(href);
    onDiscard();
  };
  const written = time(new Date(draft.at).toISOString());
  return h(
    'div',
    { class: 'notice warn heading' },
    h(
      'p',
      {},
      h('strong', {}, 'This is a draft. '),
      'You edited it ',
      written,
      ', and did not save it.',
    ),
    button('Discard the draft', discard),
  );
}
