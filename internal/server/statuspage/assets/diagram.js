// This module draws the clients, Parallax and the members from left to right. A solid path carries client
// connections, and a dotted path carries none.

import { svgElement } from './dom.js';
import { formatCount, memberName, memberTone } from './format.js';

// Lengths are in the units of the viewBox.
const width = 460;
const lineHeight = 15;
const rowGap = 8;
const clientsColumn = { left: 1, right: 67 };
const parallaxColumn = { left: 121, right: 201 };
const membersColumn = { left: 291, right: width - 1 };

// wrapName breaks a name into lines that fit in a box, before a dot or a hyphen if it can. Host names can differ in
// any part, so it shortens only a name that needs more than five lines.
function wrapName(name) {
  const lines = name.match(/.{1,19}(?=[.-]|$)|.{1,19}/gsu) ?? [''];
  return lines.length <= 5 ? lines : [...lines.slice(0, 4), '…'];
}

// boxHeight has room for the name and a caption.
const boxHeight = (name) => 25 + wrapName(name).length * lineHeight;

// box draws a name and an optional caption, centered on y. The inner svg element clips text that is too wide.
function box({ left, right }, y, { name, caption, tone = '' }) {
  const height = boxHeight(name);
  const bounds = { x: left, y: y - height / 2, width: right - left, height };
  return svgElement('g', { class: `box ${tone}` },
    svgElement('title', {}, name),
    svgElement('rect', { ...bounds, rx: 7 }),
    svgElement('svg', bounds,
      svgElement('text', { class: 'name', y: caption ? 2 : 10 },
        ...wrapName(name).map((line) => svgElement('tspan', { x: '50%', dy: lineHeight }, line))),
      caption && svgElement('text', { class: 'caption', x: '50%', y: height - 8 }, caption)));
}

// path draws a line between two boxes, with the number of connections, if given, above its straight end. The path to a
// drained member is crossed out.
function path([x1, y1], [x2, y2], { connections, isDrained }) {
  const labelX = x2 - 25;
  const curveEnd = x2 - 44;
  const bend = (x1 + curveEnd) / 2;
  return svgElement('g', { class: connections > 0 ? 'path used' : 'path' },
    svgElement('path', { d: `M${x1},${y1} C${bend},${y1} ${bend},${y2} ${curveEnd},${y2} H${x2}` }),
    isDrained && svgElement('path', { class: 'cross', d: `M${labelX - 5},${y2 - 5} l10,10 m0,-10 l-10,10` }),
    connections !== undefined && svgElement('text', { x: labelX, y: y2 - 8 }, formatCount(connections)));
}

// destinations returns a row for each member, and another row for any connections whose member is unknown, such as
// connections to a load balancer.
function destinations(members, clients) {
  const rows = members.map((member) => ({
    name: memberName(member),
    caption: member.status_label,
    tone: memberTone(member),
    connections: clients && (member.client_connections ?? 0),
    isDrained: member.routing === 'drained',
  }));
  const numUnknown = clients && rows.reduce((rest, row) => rest - row.connections, clients.connections);
  if (numUnknown > 0 || rows.length === 0) {
    rows.push({ name: 'etcd', caption: 'member unknown', tone: 'warning', connections: numUnknown });
  }
  return rows;
}

// drawDiagram returns an svg element. An observer's diagram has no clients and no counts.
export function drawDiagram({ members, monitoring: { mode, clients } }) {
  const rows = destinations(members, clients);
  const rowHeight = rowGap + Math.max(...rows.map((row) => boxHeight(row.name)));
  const height = rows.length * rowHeight;
  const middle = height / 2;
  const left = clients ? 0 : parallaxColumn.left / 2; // centers an observer's diagram
  const label = clients ? 'Client connections to each member' : 'The members that Parallax compares';

  return svgElement('svg', { viewBox: `${left} 0 ${width} ${height}`, role: 'group', 'aria-label': label },
    clients && box(clientsColumn, middle, { name: 'Clients' }),
    clients && path([clientsColumn.right, middle], [parallaxColumn.left, middle], clients),
    box(parallaxColumn, middle, { name: 'Parallax', caption: mode, tone: 'neutral' }),
    ...rows.flatMap((row, i) => {
      const y = (i + 0.5) * rowHeight;
      return [path([parallaxColumn.right, middle], [membersColumn.left, y], row), box(membersColumn, y, row)];
    }));
}
