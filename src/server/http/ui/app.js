// The page's entry point: its header, and the view for each URL.
//
//   #/cluster               members, sites, problems and charts
//   #/keys/app/             a folder; `?filter=` searches, `?new` creates a key, `?at=` looks back
//   #/keys/app/name         a key; `?as=hex` chooses how it is shown, `?edit` edits it
//   #/sites                 all sites; `?filter=` and `?show=` narrow them, `?new` adds one
//   #/sites/shop-7          a site and its settings
//   #/rollout/config        which sites run the last apply of a prefix
//   #/lost                  writes that lost a merge
//
// Two rules keep it truthful: every change goes through write.js, and all data comes through live.js.

import { pause } from './api.js';
import { clusterView } from './cluster.js';
import { badge, empty, focus, h, notice, part, show } from './dom.js';
import { listDrafts } from './drafts.js';
import { name, refreshTimes, sentence } from './format.js';
import { keysView } from './keys.js';
import { freshness } from './live.js';
import { lostView } from './lost.js';
import { arrive } from './place.js';
import { rolloutView } from './rollout.js';
import { account, may, openSession, roots } from './session.js';
import { sitesView } from './sites.js';
import { announce, followStatus, isCutOff, status } from './status.js';

const mayReadKeys = () => roots().length > 0;
const VIEWS = [
  { id: 'cluster', label: 'Cluster', open: clusterView, isAllowed: may.seeCluster },
  { id: 'keys', label: 'Keys', open: keysView, isAllowed: mayReadKeys },
  { id: 'sites', label: 'Sites', open: sitesView, isAllowed: may.manageSites },
  { id: 'lost', label: 'Lost writes', open: lostView, isAllowed: mayReadKeys },
  { id: 'rollout', label: 'Rollout', open: rolloutView, isAllowed: mayReadKeys, isHidden: true },
];

/**
 * The open view: its `id`, how to `leave` it, and how it can `follow` the URL by itself.
 * @type {{id?: string, leave?: AbortController, follow?: Follow | void}}
 */
let current = {};

function parseUrl() {
  const [, id, encoded = '', query] = location.hash.match(/^#?\/?([^/?]*)\/?([^?]*)\??(.*)/) ?? [];
  try {
    return { id, path: decodeURIComponent(encoded), query: new URLSearchParams(query) };
  } catch {
    return { id: 'malformed', path: '', query: new URLSearchParams() };
  }
}

function route() {
  const url = parseUrl();
  const allowed = VIEWS.filter((view) => view.isAllowed());
  const view = url.id ? allowed.find(({ id }) => id === url.id) : allowed[0];
  if (!view || view.id !== current.id) {
    current.leave?.abort();
    const leave = new AbortController();
    const place = h('div', { class: view?.id });
    part('#view').replaceChildren(place);
    document.title = `${view?.label ?? 'Not found'} · kvs`;
    if (current.leave) focus(part('main'));
    current = { id: view?.id, leave, follow: (view?.open ?? notFound)(place, leave.signal) };
  }
  current.follow?.(url);
  arrive();
  listDrafts();
  showHeader();
}

/** @param {Element} place */
function notFound(place) {
  show(
    place,
    h('h1', {}, 'Not found'),
    empty('This page does not exist, or you do not have permission to see it.'),
  );
}

function showHeader() {
  /** @param {{id: string, label: string}} view */
  const link = ({ id, label }) =>
    h(
      'a',
      { href: `#/${id}`, 'aria-current': id === current.id && 'page' },
      label,
      id === 'lost' &&
        status.hasLostWrites &&
        h('span', { class: 'dot', role: 'img', 'aria-label': '(unresolved)' }),
    );
  show(part('nav'), VIEWS.filter((view) => view.isAllowed() && !view.isHidden).map(link));
  const node = status.cluster?.node;
  const tone = !status.isConnected ? 'bad' : status.unready ? 'warn' : 'good';
  show(
    part('#node'),
    node && badge(tone, [status.cluster?.site ? 'Site ' : 'Node ', name(node.name)]),
  );
}

/** @returns {[Tone, string, string] | null} Why the screen may be out of date, the gravest reason first. */
function caveat() {
  const { whyStale } = freshness;
  if (!status.isConnected)
    return [
      'bad',
      'Connection lost.',
      'What you see may be out of date. The page reconnects by itself.',
    ];
  if (status.unready) {
    const effect = whyStale || isCutOff() ? ' What you see may be out of date.' : '';
    return ['warn', 'This node is not ready.', sentence(status.unready.detail) + effect];
  }
  if (whyStale) return ['warn', 'What you see may be out of date.', whyStale];
  if (!isCutOff()) return null;
  const effect = 'It shows its own copy, which may be out of date.';
  // A site is made to work offline, so that is no warning.
  return status.cluster?.site
    ? ['plain', 'This site is offline.', effect]
    : ['warn', 'This node is cut off.', effect];
}

function showBanner() {
  const [tone, title, text] = caveat() ?? [];
  show(part('#banner'), tone && notice(tone, h('strong', {}, title), ' ', text));
  part('#view').classList.toggle('stale', !status.isConnected);
}

status.addEventListener('change', showBanner);
freshness.addEventListener('change', showBanner);
for (;;) {
  try {
    await openSession();
    break;
  } catch {
    announce({ isConnected: false });
    await pause(1000);
  }
}
show(part('#identity'), h('span', { id: 'node' }), account());
await followStatus();
status.addEventListener('change', showHeader);
status.addEventListener('limits', route);
addEventListener('hashchange', route);
setInterval(refreshTimes, 1000);
route();
