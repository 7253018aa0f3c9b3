// DOM helpers and formatting. Text is never parsed as markup.

import { decode, hex } from "./bytes.js";

/** Create an element. `on...` attributes are listeners; null and false are omitted. */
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

export function svg(tag, attributes = {}, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

export const byId = (id) => document.getElementById(id);

/** Set escaped text only if it differs, which preserves the selection. */
export function setText(node, text) {
  if (node.textContent !== visible(text)) node.textContent = visible(text);
}

export function setAttribute(node, name, value) {
  if (node.getAttribute(name) !== value) node.setAttribute(name, value);
}

/** Reconcile the children of `parent` with `items`, reusing elements by key. */
export function sync(parent, items, keyOf, create, update) {
  const before = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let next = parent.firstElementChild;
  for (const item of items) {
    const key = keyOf(item);
    let child = before.get(key);
    if (child) before.delete(key);
    else {
      child = create(item);
      child.dataset.key = key;
    }
    if (update) update(child, item);
    if (child === next) next = next.nextElementSibling;
    else parent.insertBefore(child, next);
  }
  for (const child of before.values()) child.remove();
}

export const button = (text, onclick, attributes = {}) => el("button", { onclick, ...attributes }, text);

/** Show a modal dialog, and return the value of the button that closed it, or "". */
export async function answerOf(dialog) {
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((done) => dialog.addEventListener("close", done, { once: true }));
  return dialog.returnValue;
}

/** Ask for confirmation of `action` in a modal dialog whose default is Cancel. */
export async function confirmed(title, action, ...content) {
  if (byId("confirm").open) return false;
  setText(byId("confirm-title"), title);
  setChildren(byId("confirm-text"), ...content);
  setText(byId("confirm-yes"), action);
  return (await answerOf(byId("confirm"))) === "yes";
}

/** Announce to screen readers. */
export function announce(text) {
  setText(byId("live"), text);
}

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

/** Parse a duration from the API, such as `90s` or `1500ms`. */
export const millisecondsOf = (text) => parseInt(text, 10) * (text.endsWith("ms") ? 1 : 1000);

/** Format a duration from the API in its two largest units: 1 min 30 s. */
export function duration(text) {
  let seconds = Math.floor(millisecondsOf(text) / 1000);
  const parts = [];
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]]) {
    if (seconds >= length || (unit === "s" && !parts.length)) parts.push(`${Math.floor(seconds / length)} ${unit}`);
    seconds %= length;
  }
  return parts.slice(0, 2).join(" ");
}

export function clock(at) {
  const date = new Date(at);
  const pad = (number) => String(number).padStart(2, "0");
  return `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}.${Math.floor(date.getMilliseconds() / 100)}`;
}

/** Escape control, bidirectional and invisible characters, except tabs and line feeds. */
function visible(text) {
  return text.replace(/(?![\t\n])[\p{Cc}\p{Cf}\p{Co}\p{Zl}\p{Zp}]/gu, (character) => (character === "\r" ? "\\r" : `\\u{${character.codePointAt(0).toString(16)}}`));
}

/** Escape text for display on one line. */
export const printable = (text) => visible(text).replaceAll("\n", "\\n").replaceAll("\t", "\\t");

// Spaces that cannot be seen or counted: at either end of a name or folder, and in a run.
const HIDDEN_SPACES = /(?<=^|\/|\p{Zs})\p{Zs}|\p{Zs}(?=$|\/|\p{Zs})/gu;

/** Format a key as escaped text, or as hex if it is not UTF-8. */
export function label(bytes) {
  const text = decode(bytes);
  return text === null ? `0x${hex(bytes)}` : printable(text).replace(HIDDEN_SPACES, "␣");
}

/** Format the start of a value on one line. */
export function preview(bytes) {
  const text = decode(bytes);
  if (text === null) return `${plural(bytes.length, "byte")}: 0x${hex(bytes.subarray(0, 12))}${bytes.length > 12 ? "…" : ""}`;
  return printable(text.length > 60 ? `${text.slice(0, 60)}…` : text);
}
