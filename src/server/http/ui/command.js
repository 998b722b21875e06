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

/** @typedef {{needsToken: boolean, needsCa: boolean}} Connection */

const nodeUrl = () => quote(new URL('..', location.href).href.replace(/\/$/, ''));

/**
 * The variables that a command needs, with defaults for those that the user has not set.
 * @param {Connection} connection
 * @param {string} lifetime
 */
function credentials({ needsToken, needsCa }, lifetime) {
  const defaults = [];
  if (needsToken) defaults.push(['KVS_TOKEN', `$(${NEW_TOKEN} ${lifetime})`]);
  if (needsCa) defaults.push(['KVS_CA', 'keys/ca.pem']);
  const names = defaults.map(([variable]) => variable).join(' and ');
  const hint = `Run it where you ran deploy/cluster.sh, or set ${names} first.`;
  return {
    settings: defaults
      .map(([variable, value]) => `${variable}="\${${variable}-${value}}" \\\n`)
      .join(''),
    hint: names && h('p', { class: 'muted' }, hint),
  };
}

/**
 * Shows a command that asks the node that serves this page.
 * @param {string} words
 * @param {Connection} connection
 * @param {string} [operand] Any text, even one that looks like an option.
 */
export function kvsCommand(words, connection, operand) {
  const { settings, hint } = credentials(connection, '5m');
  const end =
    operand === undefined ? '' : `${operand.startsWith('-') ? ' --' : ''} ${quote(operand)}`;
  return [command(`${settings}kvs ${words} --url ${nodeUrl()}${end}`), hint];
}

/**
 * Shows how to make the commands in the node's own messages reach it.
 * @param {Connection} connection
 */
export function shellSetup(connection) {
  const { settings, hint } = credentials(connection, '1h');
  return h(
    'div',
    { class: 'setup' },
    h('p', { class: 'muted' }, 'To run these commands, first point your shell at this node:'),
    command(`export ${settings}KVS_URL=${nodeUrl()}`),
    hint,
  );
}
