// A node that has neither token keys nor anonymous permissions lets nobody in through its port.

import { command } from './command.js';
import { h, show } from './dom.js';

const POLL_MS = 2000;

/**
 * Whether a 401 comes from such a node. A form for a token would then lead nowhere.
 * @param {string} [detail]
 */
export const isClosed = (detail) => Boolean(detail?.includes('--anonymous-scopes'));

/**
 * Says how to open the port, and loads the page again once that has happened.
 * @param {Element} place
 */
export function showClosedPort(place) {
  document.title = 'Closed · kvs';
  show(
    place,
    h(
      'div',
      { class: 'card stack' },
      h('h1', {}, 'This node’s port is closed'),
      h(
        'p',
        {},
        'To get in, stop the node, run one of these commands in its shell, and start it again. This page then continues by itself.',
      ),
      h('h2', {}, 'With tokens'),
      command(
        'kvs token key --file keys/ops.key &&\nmkdir -p token-keys &&\ncp keys/ops.pub.pem token-keys/ &&\nexport KVS_AUTH__KEYS_DIR="$PWD/token-keys"',
      ),
      h('h2', {}, 'Without tokens, on a machine of your own'),
      h('p', {}, 'Anyone who can reach the port can then read and change everything.'),
      command('export KVS_ANONYMOUS_SCOPES=admin'),
      h(
        'p',
        { class: 'muted' },
        'For a service, put the variable in /etc/kvs/environment instead, and restart the service.',
      ),
    ),
  );
  const timer = setInterval(async () => {
    const response = await fetch('../cluster', { cache: 'no-store' }).catch(() => null);
    const body = await response?.json().catch(() => null);
    if (!body || isClosed(body.detail)) return;
    clearInterval(timer);
    location.reload();
  }, POLL_MS);
}
