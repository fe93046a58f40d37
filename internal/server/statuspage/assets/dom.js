// Helpers for building DOM nodes. All text reaches the page through element or
// setText, because key and member names come from etcd and are untrusted.
import { formatDuration } from './describe.js';

export const byId = (id) => document.getElementById(id);

// printable escapes control and formatting characters, which could hide or
// reorder the surrounding text.
const printable = (text) => text.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu,
  (character) => `\\u${character.codePointAt(0).toString(16).padStart(4, '0')}`);

// element creates an element with the given attributes and children. Strings
// become text nodes and are never parsed as HTML. Attributes and children that
// are false, null, undefined or empty are omitted.
export function element(tagName, attributes = {}, ...children) {
  const node = document.createElement(tagName);
  for (const [name, value] of Object.entries(attributes)) {
    if (value) node.setAttribute(name, value === true ? '' : value);
  }
  node.append(...children.filter(Boolean).map((child) => (typeof child === 'string' ? printable(child) : child)));
  return node;
}

// setText leaves the node untouched if it already has this text, so that screen
// readers do not announce a live region again.
export function setText(node, text) {
  if (node.textContent !== printable(text)) node.textContent = printable(text);
}

// setChildren replaces only those children of parent that have changed, so that
// a refresh does not clear the operator's text selection or keyboard focus.
export function setChildren(parent, children) {
  children.forEach((child, i) => {
    const current = parent.children[i];
    if (!current) {
      parent.append(child);
    } else if (!current.isEqualNode(child)) {
      current.replaceWith(child);
    }
  });
  while (parent.children.length > children.length) parent.lastElementChild.remove();
}

// runbookURL is the address of the runbook, which the header links to.
export const runbookURL = (topic) => `${byId('runbook').href}#${topic}`;

export const runbookLink = (topic, text) => (
  element('a', { href: runbookURL(topic), target: '_blank', rel: 'noreferrer' }, text));

// formatTime uses UTC, so that times on the page can be compared with those in
// the logs. It omits the date if it is the same as that of now. Both arguments
// are timestamps from a report.
export function formatTime(timestamp, now) {
  const [date, timeOfDay] = [timestamp.slice(0, 10), `${timestamp.slice(11, 19)} UTC`];
  return now?.startsWith(date) ? timeOfDay : `${date} ${timeOfDay}`;
}

export const secondsBetween = (start, end) => (Date.parse(end) - Date.parse(start)) / 1000;

// formatAge takes now from a report, because the browser's clock may be wrong.
export function formatAge(timestamp, now) {
  const seconds = secondsBetween(timestamp, now);
  return seconds < 1 ? 'just now' : `${formatDuration(seconds)} ago`;
}
