// Commands for the user to paste into a shell. They have no placeholders, and contain no secrets.

import { h } from './dom.js';

/** deploy/cluster.sh keeps a cluster's keys in keys/. */
export const NEW_TOKEN = 'kvs token new --key keys/ops.key --scope admin --expires';

/**
 * Makes one shell word of any text.
 * @param {string} text
 */
export const quote = (text) =>
  /^[\w./:-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;

/** @param {string} text */
export const command = (text) => h('code', { class: 'command' }, text);

/**
 * Shows a command that asks the node that serves this page.
 * @param {string} words
 * @param {{needsToken: boolean, needsCa: boolean}} node
 */
export function kvsCommand(words, { needsToken, needsCa }) {
  const defaults = [];
  if (needsToken) defaults.push(['KVS_TOKEN', `$(${NEW_TOKEN} 5m)`]);
  if (needsCa) defaults.push(['KVS_CA', 'keys/ca.pem']);
  const settings = defaults.map(([variable, value]) => `${variable}=\${${variable}-${value}} \\\n`);
  const variables = defaults.map(([variable]) => variable).join(' and ');
  const url = new URL('..', location.href).href.replace(/\/$/, '');
  return [
    command(`${settings.join('')}kvs ${words} --url ${quote(url)}`),
    variables &&
      h(
        'p',
        { class: 'muted' },
        `Run it where you ran deploy/cluster.sh, or set ${variables} first.`,
      ),
  ];
}
