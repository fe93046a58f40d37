// This module builds and updates the document. Key and member names come from etcd and are untrusted, so all text
// reaches the page through element, svgElement or setText.

export const byId = (id) => document.getElementById(id);

// printable escapes control and formatting characters, which could hide or reorder the surrounding text.
const printable = (text) => text.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu,
  (character) => `\\u${character.codePointAt(0).toString(16).padStart(4, '0')}`);

// wrap returns an HTML element with the given children, which must already be escaped.
function wrap(tagName, className, children) {
  const node = Object.assign(document.createElement(tagName), { className });
  node.append(...children);
  return node;
}

// isolate puts each run of characters outside ASCII into a bdi element. Hebrew or Arabic would otherwise swap places
// with the numbers and slashes that follow it.
const isolate = (text) => text.split(/([^ -~]+)/).map((part, i) => (i % 2 ? wrap('bdi', '', [part]) : part));

// splitWords splits text where a line may break: at spaces, before a flag's value, between the URLs in a list, and
// after the directories of a path that is too long for a line on a phone.
const splitWords = (text) => text.split(/( )|(?<=[=,])(?=[a-z/])/).filter(Boolean)
  .flatMap((word) => (word.length > 30 ? word.split(/(?<=\w\/)/) : word));

// markWords wraps each word with a hyphen or a slash in an element, because browsers would otherwise break the line
// inside "--cert-file".
const markWords = (text) => splitWords(text).flatMap((word) => {
  if (!/[-/]/.test(word)) return isolate(word);
  return wrap('span', word.startsWith('--') ? 'word flag' : 'word', isolate(word));
});

// fill sets up a new element. String children are escaped with printable and never parsed as
// HTML. Falsy children are skipped, so callers can write `condition && element(...)`.
function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  const render = (text) => (node instanceof HTMLElement ? markWords(printable(text)) : printable(text));
  node.append(...children.filter(Boolean).flatMap((child) => (typeof child === 'string' ? render(child) : child)));
  node.normalize(); // joins adjacent text nodes, and drops empty ones
  return node;
}

export const element = (tagName, attributes, ...children) =>
  fill(document.createElement(tagName), attributes, children);
export const svgElement = (tagName, attributes, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', tagName), attributes, children);

// setText replaces the content of an element with escaped text, or clears it if text is falsy.
export function setText(id, text) {
  setChildren(byId(id), [...element('p', {}, text).childNodes]);
}

// updateText replaces only the words of a text node that have changed, so that a time stays selected while the
// "5 seconds ago" beside it counts up.
function updateText(node, text) {
  const oldWords = node.data.split(/( )/);
  let offset = 0;
  text.split(/( )/).forEach((word, i) => {
    if (word !== oldWords[i]) node.replaceData(offset, oldWords[i]?.length ?? 0, word);
    offset += word.length;
  });
  node.deleteData(offset, node.length - offset);
}

// setChildren updates parent's content to match children, reusing existing nodes where it can. A
// refresh therefore preserves expanded details, the focus and the selection, and screen readers do
// not announce the verdict again.
//
// Elements are matched by tag, class and data-id, and text nodes by their order. A reused element
// takes the new attributes, but loses none, so that a details element stays open.
export function setChildren(parent, children) {
  const identity = (node) => `${node.nodeName} ${node.classList} ${node.dataset?.id}`;
  const unused = new Set(parent.childNodes);
  const nodes = children.map((child) => {
    const existing = [...unused].find((node) => identity(node) === identity(child));
    if (!existing) return child;
    unused.delete(existing);
    if (child instanceof Text) updateText(existing, child.data);
    for (const { name, value } of child.attributes ?? []) existing.setAttribute(name, value);
    setChildren(existing, [...child.childNodes]);
    return existing;
  });

  unused.forEach((node) => node.remove());
  // Move a node only if it is out of place, because reinserting it would drop its focus.
  nodes.forEach((node, i) => {
    if (parent.childNodes[i] !== node) parent.insertBefore(node, parent.childNodes[i] ?? null);
  });
}
