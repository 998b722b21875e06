// A picture of the members and the links between them.

import { h, svg } from './dom.js';
import { visible } from './format.js';

const WIDTH = 480;
const HEIGHT = 260;
/** With more members around the middle, they shrink to dots, and only the one in the middle is named. */
const NAMED_MAX = 12;
const NAME_CHARS_MAX = 13;

/** @typedef {{tone: Tone, label: string, isCut?: boolean}} Standing */
/** @typedef {{x: number, y: number, radius: number, side?: 'below' | 'left' | 'right'}} Spot */
/** @typedef {Standing & Spot & {name: string, isVoter?: boolean}} Drawn */

/**
 * Describes this node's link to a member.
 * @param {Api.Cluster} cluster
 * @param {Api.Member} member
 * @returns {Standing}
 */
export function standing(cluster, member) {
  if (member.id === cluster.node.id) return { tone: 'self', label: 'This node' };
  if (member.state === 'stopped') return { tone: 'plain', label: 'Stopped', isCut: true };
  if (member.state === 'down') return { tone: 'bad', label: 'Down', isCut: true };
  if (member.state === 'suspect') return { tone: 'warn', label: 'Not responding', isCut: true };
  if (member.error) return { tone: 'bad', label: 'No sync', isCut: true };
  return member.connected
    ? { tone: 'good', label: 'Connected' }
    : { tone: 'warn', label: 'Connecting' };
}

/** @param {Api.Cluster} cluster @param {Api.Quorum | null} [quorum] */
export function map(cluster, quorum) {
  const peers = cluster.members.filter(({ id }) => id !== cluster.node.id);
  const isCrowded = peers.length > NAMED_MAX;
  /** @param {Api.Member} member @param {Spot} spot */
  const place = (member, spot) => ({
    name: member.name,
    isVoter: quorum?.voters.some((voter) => voter.name === member.name),
    ...standing(cluster, member),
    ...spot,
  });
  const self = place(cluster.node, { x: 0, y: 0, radius: 24, side: 'below' });
  const others = peers.map((peer, index) =>
    place(peer, (isCrowded ? inRing : inColumns)(index, peers.length)),
  );
  const nodes = [self, ...others];

  const summary = nodes.map((node) => `${visible(node.name)}: ${node.label}`).join('. ');
  const viewBox = `${-WIDTH / 2} ${-HEIGHT / 2} ${WIDTH} ${HEIGHT}`;
  return h(
    'figure',
    { class: 'map' },
    svg(
      'svg',
      { viewBox, role: 'img', 'aria-label': summary },
      others.map((node) => drawLink(self, node, isCrowded)),
      nodes.map((node) => drawNode(node, isCrowded)),
    ),
    quorum && h('figcaption', { class: 'muted' }, h('span', { class: 'ring' }), 'Voter'),
  );
}

/**
 * Places members to the left and right of the middle, so that no link runs through a name.
 * @param {number} index
 * @param {number} count
 * @returns {Spot}
 */
function inColumns(index, count) {
  const leftCount = Math.ceil(count / 2);
  const isLeft = index < leftCount;
  const rows = isLeft ? leftCount : count - leftCount;
  const row = isLeft ? index : index - leftCount;
  return {
    x: (isLeft ? -1 : 1) * (count > 4 ? 96 : 170),
    y: Math.round(HEIGHT * ((row + 0.5) / rows - 0.5)) - (count > 4 || rows === 1 ? 0 : 16),
    radius: count > 4 ? 11 : 20,
    side: count <= 4 ? 'below' : isLeft ? 'left' : 'right',
  };
}

/** @param {number} index @param {number} count @returns {Spot} */
function inRing(index, count) {
  const angle = (2 * Math.PI * index) / count;
  return {
    x: Math.round(0.46 * WIDTH * Math.cos(angle)),
    y: Math.round(0.46 * HEIGHT * Math.sin(angle)),
    radius: 4,
  };
}

/** @param {Drawn} from @param {Drawn} to @param {boolean} isCrowded */
function drawLink(from, to, isCrowded) {
  const middle = `translate(${(from.x + to.x) / 2} ${(from.y + to.y) / 2})`;
  return svg(
    'g',
    { class: `link ${to.tone}${to.isCut ? ' cut' : ''}${isCrowded ? ' thin' : ''}` },
    svg('line', { x1: from.x, y1: from.y, x2: to.x, y2: to.y }),
    to.isCut &&
      !isCrowded &&
      svg(
        'g',
        { transform: middle },
        svg('circle', { r: 13 }),
        svg('path', { d: 'M-6-6 6 6M6-6-6 6' }),
      ),
  );
}

/** @param {Drawn} node @param {boolean} isCrowded */
function drawNode({ name, label, tone, isVoter, x, y, radius, side }, isCrowded) {
  const whole = visible(name);
  const short = whole.length > NAME_CHARS_MAX ? `${whole.slice(0, NAME_CHARS_MAX - 1)}…` : whole;
  const at = { below: [0, radius + 23], left: [-radius - 12, -2], right: [radius + 12, -2] };
  return svg(
    'g',
    { class: `node ${tone}`, transform: `translate(${x} ${y})` },
    svg('title', {}, `${whole}: ${label}`),
    isVoter && svg('circle', { class: 'vote', r: radius + 5 }),
    svg('circle', { class: 'body', r: radius }),
    svg('circle', { class: 'core', r: isCrowded && !side ? radius : radius / 3 }),
    side &&
      svg(
        'g',
        { class: side, transform: `translate(${at[side]})` },
        svg('text', {}, short),
        svg('text', { y: 16, class: 'state' }, label),
      ),
  );
}
