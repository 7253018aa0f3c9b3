// The locks view: held locks and all leases.

import { api, errorText } from "./api.js";
import { fromJson } from "./bytes.js";
import { byId, count, duration, el, label, setText, sync } from "./dom.js";

const POLL_MS = 1000;
const LIMIT = 500;

const text = (object, name) => label(fromJson(object[name], object[`${name}_encoding`]));
const COLUMNS = {
  locks: (lock) => [text(lock, "name"), text(lock, "owner"), String(lock.token), lock.lease, duration(lock.remaining), count(lock.waiters.length)],
  leases: (lease) => [lease.id, duration(lease.ttl), duration(lease.remaining)],
};

let timer = null;

/** Refresh both tables while the view is visible. */
export async function pollLocks() {
  if (byId("view-locks").hidden) return;
  if (!document.hidden) await Promise.all(Object.keys(COLUMNS).map(load));
  clearTimeout(timer);
  timer = setTimeout(pollLocks, POLL_MS);
}

async function load(kind) {
  let rows = [];
  let status;
  try {
    const page = await api.json(`v1/${kind}?limit=${LIMIT}`);
    rows = page[kind].map(COLUMNS[kind]);
    status = page.next_cursor === null ? count(rows.length) : `first ${count(rows.length)}`;
  } catch (error) {
    status = errorText(error);
  }
  setText(byId(`${kind}-count`), status);
  const table = byId(kind).parentElement;
  table.hidden = !rows.length;
  const create = () => el("tr", {}, ...[...table.querySelectorAll("th")].map((header) => el("td", { "data-label": header.textContent })));
  sync(byId(kind), rows, (cells) => cells.slice(0, -2).join(), create, (row, cells) => cells.forEach((cell, at) => setText(row.children[at], cell)));
}
