// The user's place in a view. It is all in the URL and the history, so Back and reload return to it.

/**
 * Changes parameters of the URL without leaving the view. An empty value removes one.
 * @param {Record<string, string | number>} changes
 */
export function remember(changes) {
  const [base, rest] = location.hash.split(/\?(.*)/);
  const query = new URLSearchParams(rest);
  for (const [name, value] of Object.entries(changes)) {
    if (value) query.set(name, String(value));
    else query.delete(name);
  }
  const hash = `${base || '#/'}?${query}`.replace(/=(?=&|$)|\?$/g, '');
  history.replaceState({ ...history.state }, '', hash);
}

/** Whether the user has come by a link, and not by Back, Forward or reload. */
export const isNewVisit = () => history.state === null;

/** More rows than this make a browser crawl. */
export const ROWS_MAX = 10_000;

/**
 * How many rows the URL asks for, if that is more than a `page`.
 * @param {URLSearchParams} query
 * @param {number} page
 */
export const rowsIn = (query, page) =>
  Math.min(Math.max(Math.floor(Number(query.get('rows'))) || 0, page), ROWS_MAX);

let scrolledTo = 0;
/** A view is empty at first, so the browser's own attempt to scroll back would come too early. */
const scroller = new ResizeObserver(() => {
  if (document.documentElement.scrollHeight - innerHeight < scrolledTo) return;
  scroller.disconnect();
  scrollTo(0, scrolledTo);
});
history.scrollRestoration = 'manual';
addEventListener('scrollend', () => {
  // A scroll can end just after a click on a link, and must not mark the new place as visited.
  if (!isNewVisit()) history.replaceState({ scrolledTo: Math.floor(scrollY) }, '');
});

/** Marks the place as visited, and scrolls to where the user left it, once the view is that long. */
export function arrive() {
  scrolledTo = history.state?.scrolledTo ?? 0;
  history.replaceState({ scrolledTo }, '');
  scroller.disconnect();
  scroller.observe(document.body);
}
