// Making and changing elements. Text only ever becomes text: nothing here parses markup.

import { decode, hex } from "./bytes.js";

/** An element with attributes; `on...` are listeners, null and false are left out. */
export function el(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else node.setAttribute(name, value === true ? "" : visible(String(value)));
  }
  return setChildren(node, ...children);
}

/** Replace the children of `node`. Strings are escaped; null and undefined are skipped. */
export function setChildren(node, ...children) {
  const present = children.filter((child) => child !== null && child !== undefined);
  node.replaceChildren(...present.map((child) => (typeof child === "string" ? visible(child) : child)));
  return node;
}

/** The same for SVG. */
export function svg(tag, attributes = {}, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

export const byId = (id) => document.getElementById(id);

/** Change a text only where it differs, so that a selection survives. */
export function setText(node, text) {
  if (node.textContent !== visible(text)) node.textContent = visible(text);
}

export function setAttribute(node, name, value) {
  if (node.getAttribute(name) !== value) node.setAttribute(name, value);
}

/** Make `parent` have one child for each item: kept by key, made and updated as needed. */
export function sync(parent, items, keyOf, make, update) {
  const before = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let place = parent.firstElementChild;
  for (const item of items) {
    const key = keyOf(item);
    let child = before.get(key);
    if (child) before.delete(key);
    else {
      child = make(item);
      child.dataset.key = key;
    }
    if (update) update(child, item);
    if (child === place) place = place.nextElementSibling;
    else parent.insertBefore(child, place);
  }
  for (const child of before.values()) child.remove();
}

/** Tell users of screen readers. */
export function announce(text) {
  setText(byId("live"), text);
}

// ---- texts ---------------------------------------------------------------------------------

const numbers = new Intl.NumberFormat("en");
export const count = (value) => (value === null || value === undefined ? "–" : numbers.format(value));

export function plural(value, one, many = `${one}s`) {
  return `${count(value)} ${value === 1 ? one : many}`;
}

export function size(bytes) {
  if (bytes < 1024) return plural(bytes, "byte");
  for (const unit of ["KiB", "MiB", "GiB", "TiB"]) {
    bytes /= 1024;
    if (bytes < 1024 || unit === "TiB") return `${bytes.toFixed(bytes < 10 ? 1 : 0)} ${unit}`;
  }
}

export function milliseconds(value) {
  if (value === null || !Number.isFinite(value)) return "–";
  return value < 10 ? `${value.toFixed(1)} ms` : value < 1000 ? `${Math.round(value)} ms` : `${(value / 1000).toFixed(1)} s`;
}

/** A duration as the API spells it, `1500ms` or `90s`, in its two largest units: 1 min 30 s. */
export function duration(text) {
  let seconds = text.endsWith("ms") ? Math.floor(parseInt(text, 10) / 1000) : parseInt(text, 10);
  const parts = [];
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]]) {
    if (seconds >= length || (unit === "s" && !parts.length)) parts.push(`${Math.floor(seconds / length)} ${unit}`);
    seconds %= length;
  }
  return parts.slice(0, 2).join(" ");
}

export function clock(at) {
  const date = new Date(at);
  const two = (number) => String(number).padStart(2, "0");
  return `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}.${Math.floor(date.getMilliseconds() / 100)}`;
}

/** Escape control, bidirectional and invisible characters, except tabs and line feeds. */
function visible(text) {
  return text.replace(/(?![\t\n])[\p{Cc}\p{Cf}\p{Co}\p{Zl}\p{Zp}]/gu, (character) => (character === "\r" ? "\\r" : `\\u{${character.codePointAt(0).toString(16)}}`));
}

/** Escape text for display on one line. */
export const printable = (text) => visible(text).replaceAll("\n", "\\n").replaceAll("\t", "\\t");

/** How a key is shown: as text if it is some, else in hex with a mark. */
export function label(bytes) {
  const text = decode(bytes);
  return text === null ? `0x${hex(bytes)}` : printable(text);
}
