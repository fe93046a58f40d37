// This module builds and updates the document. Key and member names come from etcd and are untrusted, so all text
// reaches the page through element, svgElement or setText.

export const byId = (id) => document.getElementById(id);

// printable escapes control and formatting characters, which could hide or reorder the surrounding text.
const printable = (text) => text.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu,
  (character) => `\\u${character.codePointAt(0).toString(16).padStart(4, '0')}`);

// fill sets up a new element. String children are escaped with printable and never parsed as
// HTML. Falsy children are skipped, so callers can write `condition && element(...)`.
function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children.filter(Boolean).map((child) => (typeof child === 'string' ? printable(child) : child)));
  return node;
}

export const element = (tagName, attributes, ...children) =>
  fill(document.createElement(tagName), attributes, children);
export const svgElement = (tagName, attributes, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', tagName), attributes, children);

// setText replaces the content of an element with escaped text, or clears it if text is falsy.
export function setText(id, text) {
  setChildren(byId(id), text ? [new Text(printable(text))] : []);
}

// setChildren updates parent's content to match children, reusing existing nodes where it can. A
// refresh therefore preserves expanded details, the focus and the selection, and screen readers do
// not announce the verdict again.
//
// Elements are matched by tag, class and data-id, and text nodes by their text. A reused element
// takes the new attributes, but loses none, so that a details element stays open.
export function setChildren(parent, children) {
  const identity = (node) => `${node.nodeName} ${node.classList} ${node.dataset?.id} ${node.nodeValue}`;
  const unused = new Set(parent.childNodes);
  const nodes = children.map((child) => {
    const existing = [...unused].find((node) => identity(node) === identity(child));
    if (!existing) return child;
    unused.delete(existing);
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
