// The locks view: locks and semaphores with their holders and waiters, and all leases.

import { api, errorText, failureText } from "./api.js";
import { percent } from "./bytes.js";
import { button, byId, confirmed, count, duration, el, label, setText, sync } from "./dom.js";
import { lockEntries } from "./model.js";

const POLL_MS = 1000;
const LIMIT = 500;
const PAGES_MAX = 10;

let timer = null;

/** Refresh both lists while the view is visible. */
export async function pollLocks() {
  if (byId("view-locks").hidden) return;
  if (!document.hidden) await Promise.all([load("locks", readLocks, showLocks), load("leases", readLeases, showLeases)]);
  clearTimeout(timer);
  timer = setTimeout(pollLocks, POLL_MS);
}

async function load(kind, read, show) {
  try {
    const { rows, hasMore } = await read();
    setText(byId(`${kind}-count`), `${hasMore ? "first " : ""}${count(rows.length)}`);
    show(rows);
  } catch (error) {
    setText(byId(`${kind}-count`), errorText(error));
    show([]);
  }
}

/** Read beyond the last entry that is shown, because a semaphore can span pages. */
async function readLocks() {
  const locks = [];
  let [rows, cursor] = [[], null];
  for (let pages = 0; pages === 0 || (cursor && pages < PAGES_MAX && rows.length <= LIMIT); pages++) {
    const page = await api.json(`v1/locks${cursor ? `?cursor=${cursor}` : ""}`);
    locks.push(...page.locks);
    [rows, cursor] = [lockEntries(locks), page.next_cursor];
  }
  return { rows: rows.slice(0, LIMIT), hasMore: cursor !== null || rows.length > LIMIT };
}

async function readLeases() {
  const page = await api.json(`v1/leases?limit=${LIMIT}`);
  return { rows: page.leases, hasMore: page.next_cursor !== null };
}

function showTable(body, rows, keyOf, create, update) {
  body.parentElement.hidden = !rows.length;
  const titles = [...body.parentElement.querySelectorAll("th")].map((header) => header.textContent);
  sync(body, rows, keyOf, (row) => el("tr", {}, ...create(row).map((content, at) => el("td", { "data-label": titles[at] }, content))), update);
}

function showLeases(leases) {
  showTable(byId("leases"), leases, (lease) => lease.id, (lease) => [lease.id, duration(lease.ttl), ""],
    (row, lease) => setText(row.lastChild, duration(lease.remaining)));
}

function showLocks(entries) {
  const create = (entry) => [
    el("span", {}, el("span", { class: "key" }, label(entry.name)), el("span", { class: "tag" }, entry.isSemaphore ? "semaphore" : "")),
    el("ul", { class: "holders", "aria-label": "Holders" }), el("ol", { class: "waiters", "aria-label": "Waiters, in order" }),
  ];
  showTable(byId("locks"), entries, (entry) => entry.id, create, (row, entry) => {
    sync(row.querySelector(".holders"), entry.holders, (holder) => `${api.epoch}:${holder.lease}`, (holder) => holderRow(entry, holder),
      (item, holder) => setText(item.querySelector("time"), duration(holder.remaining)));
    sync(row.querySelector(".waiters"), entry.waiters, percent, (owner) => el("li", {}, label(owner)));
  });
}

function holderRow(entry, holder) {
  const { epoch } = api;
  const what = entry.isSemaphore ? `permit ${holder.permit} of ${label(entry.name)}` : `the lock ${label(entry.name)}`;
  const details = `${entry.isSemaphore ? `permit ${holder.permit}, ` : ""}token ${holder.token}, lease ${holder.lease}, expires in `;
  return el("li", {}, el("span", {}, el("b", {}, label(holder.owner)), el("span", { class: "muted" }, details, el("time"))),
    button("Release", () => release(what, holder, epoch), { class: "danger", "aria-label": `Release ${what}` }));
}

/** Release exactly the hold that was shown: its token, in the cluster that issued it. */
async function release(what, { name, owner, token }, epoch) {
  const warning = "Its work may still be running when the next holder starts. It finds out only at its next renewal or fenced write, and may then stop, as raftkv lock does.";
  if (!(await confirmed(`Release ${what}?`, "Release", el("p", {}, el("b", {}, label(owner)), ` holds it with token ${token}.`), el("p", {}, warning)))) return;
  const notify = (kind, text) => {
    Object.assign(byId("locks-notice"), { className: `note ${kind}`, hidden: false });
    setText(byId("locks-notice"), text);
    byId("locks-notice").scrollIntoView({ block: "nearest" });
  };
  try {
    // With plain slashes, a browser would resolve `..` in the name.
    await api.write("DELETE", `v1/locks/${percent(name).replaceAll("/", "%2F")}?token=${token}`, { headers: { "X-RaftKV-Epoch": epoch } });
    notify("ok", `Released ${what}, which ${label(owner)} held.`);
  } catch (error) {
    notify("error", error.code === "lock_lost" ? `Nothing was released: token ${token} of ${label(owner)} no longer holds ${what}.` : failureText(error, "released"));
  }
  pollLocks();
}
