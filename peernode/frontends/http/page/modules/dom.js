// Builds and updates elements. Stored data only ever becomes text nodes and attribute values, never markup.
// All text passes through `build` or `setText`, which make its invisible characters visible.

import { escapeInvisible, toQuery } from "./format.js";

const TEXT_ATTRIBUTES = ["aria-label", "title"];

export const byId = (id) => document.getElementById(id);

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    element.setAttribute(name, TEXT_ATTRIBUTES.includes(name) ? escapeInvisible(value) : value);
  }
  element.append(...children.flat().filter(Boolean).map((it) => (typeof it === "string" ? escapeInvisible(it) : it)));
  return element;
}
export const html = (tag, attributes, ...children) => build(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) =>
  build(document.createElementNS(byId("ring").namespaceURI, tag), attributes, children);
export const faint = (...words) => html("span", { class: "faint" }, words.filter(Boolean).join(" · "));
export const line = (...children) => html("div", { class: "line" }, ...children);
export const link = (target, isCurrent, ...children) =>
  html("a", { href: `#${toQuery(target)}`, "data-id": toQuery(target), "aria-current": isCurrent }, ...children);
export const note = (words) => html("li", { class: "faint" }, words);

// Makes `items` the children of an element. The focus stays with the element that has the same `data-id`.
export function show(id, items, placeholder) {
  const list = byId(id), rows = items.filter(Boolean);
  const focused = list.contains(document.activeElement) && document.activeElement.dataset.id;
  patchChildren(list, rows.length || !placeholder ? rows : [note(placeholder)]);
  if (!focused || list.contains(document.activeElement)) return;
  [...list.querySelectorAll("[data-id]")].find((it) => it.dataset.id === focused)?.focus({ preventScroll: true });
}

// Only what has changed is replaced, so that an update interrupts no click, selection or scrolling.
// An element that keeps its `data-id` is not replaced even if its other attributes change.
function patchChildren(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (child.tagName === "DETAILS") child.open = Boolean(old?.open);
    if (child.dataset?.id && child.dataset.id === old?.dataset?.id) copyAttributes(child, old);
    if (!old) parent.append(child);
    else if (!old.cloneNode().isEqualNode(child.cloneNode())) old.replaceWith(child);
    else if (!old.isEqualNode(child)) patchChildren(old, [...child.childNodes]);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function copyAttributes(source, target) {
  for (const name of target.getAttributeNames()) if (!source.hasAttribute(name)) target.removeAttribute(name);
  for (const { name, value } of source.attributes) if (target.getAttribute(name) !== value) target.setAttribute(name, value);
}

export function setText(id, text, className = byId(id).className) {
  const shown = escapeInvisible(text);
  if (byId(id).textContent !== shown) byId(id).textContent = shown;
  byId(id).className = className;
}

export function setVisible(visibleById) {
  for (const [id, isVisible] of Object.entries(visibleById)) byId(id).hidden = !isVisible;
}
