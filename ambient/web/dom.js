// SPDX-License-Identifier: Apache-2.0
// Builds and updates elements. Strings become text nodes or attribute values, so data from the mesh is never parsed as markup.

/** @typedef {Node | string | null | undefined | false} Child */
/** @typedef {Record<string, string | number | null | undefined | false>} Attributes */

/**
 * @template {Element} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null && value !== undefined && value !== false) element.setAttribute(name, String(value));
  }
  element.append(...nodes(children));
  return element;
}

/** @param {Child[]} children */
function nodes(children) {
  return children.flatMap((child) => (child ? [typeof child === "string" ? new Text(visible(child)) : child] : []));
}

/**
 * Spells out control characters and those that change the direction of text, which could disguise a name or path.
 * @param {string} text
 */
function visible(text) {
  return text.replace(/[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g, (found) => `\\u{${found.charCodeAt(0).toString(16)}}`);
}

/**
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function html(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * @template {keyof SVGElementTagNameMap} K
 * @param {K} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/** @param {Node} node */
function keyOf(node) {
  return node instanceof Element ? node.getAttribute("data-key") : null;
}

/**
 * Makes the children of `parent` equal to `children`, and keeps the existing elements where it can, so that focus, text
 * selection and scroll positions survive a refresh. Elements match by `data-key`, else by position. Event listeners are not copied.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function update(parent, ...children) {
  const focused = document.activeElement;
  updateChildren(parent, nodes(children));
  if (focused === document.activeElement || !(focused instanceof HTMLElement || focused instanceof SVGElement)) return;
  // An element loses focus when it is moved or removed.
  (focused.isConnected ? focused : parent.closest("main"))?.focus({ preventScroll: true });
}

/**
 * @param {Element} parent
 * @param {Node[]} wanted
 */
function updateChildren(parent, wanted) {
  const existing = [...parent.childNodes];
  const keyed = new Map(existing.map((node) => [keyOf(node), node]));
  const unkeyed = existing.filter((node) => keyOf(node) === null);
  const result = wanted.map((node) => {
    const key = keyOf(node);
    const old = key === null ? unkeyed.shift() : keyed.get(key);
    keyed.delete(key);
    if (old?.nodeName !== node.nodeName) return node;
    if (old instanceof Element && node instanceof Element) {
      // The user sets `open`, on a details element.
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name) && name !== "open") old.removeAttribute(name);
      for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      updateChildren(old, [...node.childNodes]);
    } else if (old.nodeValue !== node.nodeValue) {
      old.nodeValue = node.nodeValue;
    }
    return old;
  });
  const kept = new Set(result);
  for (const node of existing) if (!kept.has(node)) node.remove();
  let next = parent.firstChild;
  for (const node of result) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}
