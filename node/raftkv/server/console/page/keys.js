// The keys view: folder listing, search and live changes.

import { api, errorText, withBytes } from "./api.js";
import { SLASH, decode, encode, folderOf, fromJson, hex, percent, same, startsWith } from "./bytes.js";
import { byId, clock, confirmed, count, el, label, plural, preview, setChildren, setText, sync } from "./dom.js";
import { Editor } from "./editor.js";
import { fromLine, toLine } from "./field.js";
import { restoreFolder } from "./history.js";
import { router } from "./router.js";
import { watch } from "./watch.js";

const PAGE = 100;
const ENTRIES_MAX = 10_000; // the API's largest page
const SEARCH_REQUESTS_MAX = 20; // per click; each scans up to 10,000 keys
const FEED_MAX = 100;
const CHANGE_MS = 400; // delay between a change and reloading the list
const RETRY_MS = 1000;

export function titleOf({ key, isNew, prefix }) {
  return isNew ? "New key" : label(key ?? prefix) || "Keys";
}

class Keys {
  isShown = false;
  editor = new Editor(byId("detail"), () => this.load());
  #prefix = encode("");
  #isFlat = false;
  #match = ""; // query parameters of the search, if any
  #cursor = null; // where the search continues
  #key = null; // the open key
  #revision = 0; // of the list
  #entries = []; // {kind: "folder" | "key", bytes, id}
  #limit = PAGE;
  #hasMore = false;
  #request = null; // aborts the current list request
  #watching = null;
  #loading = null; // promise of the current load
  #reload = null; // timer of the next load
  #feed = [];
  #paused = false;
  #feedId = 0;

  constructor() {
    let typing = null;
    const search = () => {
      clearTimeout(typing);
      router.go({ prefix: fromLine(byId("prefix").value), search: decode(fromLine(byId("search").value)), inValues: byId("in-values").checked }, { replaces: true });
    };
    for (const field of [byId("prefix"), byId("search")]) {
      field.addEventListener("input", () => {
        clearTimeout(typing);
        typing = setTimeout(search, 200);
      });
      field.addEventListener("keydown", (event) => {
        if (event.key === "Enter") search(), this.#match && this.load();
        if (event.key === "ArrowDown") this.#focus(0);
      });
    }
    byId("in-values").addEventListener("change", search);
    byId("delete-folder").addEventListener("click", () => this.#deleteFolder(this.#prefix));
    byId("folders").addEventListener("change", () => router.go({ isFlat: !byId("folders").checked }, { replaces: true }));
    byId("more").addEventListener("click", () => this.#loadMore());
    byId("new-key").addEventListener("click", () => this.create());
    byId("list").addEventListener("keydown", (event) => this.#move(event));
    byId("feed-pause").addEventListener("click", () => {
      this.#paused = !this.#paused;
      byId("feed-pause").setAttribute("aria-pressed", String(this.#paused));
      setText(byId("feed-pause"), this.#paused ? "Resume" : "Pause");
      this.#showFeed();
    });
    document.addEventListener("visibilitychange", () => this.#start());
    api.addEventListener("signed", () => this.isShown && (this.load(), this.editor.refresh()));
  }

  /** Return whether `route` can be shown; prompts if there are unsaved edits. */
  canShow(route) {
    return route.view !== "keys" || this.editor.isAt(route) || this.editor.canLeave();
  }

  show(route) {
    const { prefix, isFlat, search, inValues } = route;
    // Only a star makes a glob, because `?` and `[` also occur in URLs.
    const glob = search.includes("*") ? search : `*${search.replace(/[?[]/g, "[$&]")}*`;
    const match = search && `&match=${percent(encode(glob))}&ignore_case=true&match_values=${inValues}`;
    const isSame = this.isShown && match === this.#match && isFlat === this.#isFlat && same(prefix, this.#prefix);
    this.isShown = route.view === "keys";
    if (!this.isShown) return this.#start();
    if (!same(prefix, this.#prefix)) [this.#feed, this.#limit] = [[], PAGE];
    // The offer to undo outlasts a move to another folder, since the deleted one is now empty.
    if (!same(prefix, this.#prefix) && !byId("undo-delete")) byId("folder-notice").hidden = true;
    [this.#prefix, this.#isFlat, this.#match] = [prefix, isFlat, match];
    byId("in-values").checked = inValues;
    if (decode(fromLine(byId("search").value)) !== search) byId("search").value = toLine(encode(search));
    byId("folders").checked = !isFlat;
    // Assigning the same text while the user types would move the cursor.
    if (!same(fromLine(byId("prefix").value), prefix)) byId("prefix").value = toLine(prefix);
    const wasAt = byId("list").querySelector("[aria-current=true]");
    this.editor.show(route);
    byId("browser").classList.toggle("open", Boolean(route.key || route.isNew));
    this.#key = route.key;
    this.#markOpenRow();
    if (!isSame) this.#start();
    else if (!route.key && !route.isNew) wasAt?.focus();
  }

  create() {
    return router.go({ view: "keys", key: null, isNew: true });
  }

  close() {
    return router.go({ view: "keys", key: null, isNew: false });
  }

  up() {
    const isFolder = this.#prefix.length && same(folderOf(this.#prefix), this.#prefix);
    return router.go({ prefix: folderOf(isFolder ? this.#prefix.slice(0, -1) : this.#prefix) });
  }

  /** Load the list and watch for changes while the view is visible. */
  #start() {
    this.#watching?.abort();
    if (!this.isShown || document.hidden) return setText(byId("feed-state"), "paused");
    const { signal } = (this.#watching = new AbortController());
    this.load();
    this.editor.refresh();
    this.#showFeed();
    const scope = this.#prefix.length ? `under ${label(this.#prefix)}` : "all keys";
    watch(percent(this.#prefix), signal, {
      onEvent: (event, data) => signal.aborted || this.#changed(event, withBytes(data)),
      onStart: (revision) => this.#onWatchStart(revision),
      onState: (state) => signal.aborted || setText(byId("feed-state"), state === "live" ? `${scope}, live` : state),
    });
  }

  load(cursor = null) {
    clearTimeout(this.#reload);
    this.#reload = null;
    return (this.#loading = this.#load(cursor));
  }

  /** Coalesce reloads, and never abort one that is still running. */
  #loadSoon(ms) {
    this.#reload ??= setTimeout(async () => {
      await this.#loading;
      if (this.#reload && this.isShown && !document.hidden) this.load();
    }, ms);
  }

  async #load(cursor) {
    this.#request?.abort();
    const { signal } = (this.#request = new AbortController());
    const delimiter = this.#isFlat ? "" : "&delimiter=/";
    try {
      if (this.#match) return await this.#search(cursor, signal);
      const page = await api.json(`v1/kv?prefix=${percent(this.#prefix)}&keys_only=true&limit=${this.#limit}${delimiter}`, { signal });
      if (signal.aborted) return;
      this.#entries = [
        ...page.prefixes.map((each) => ({ kind: "folder", bytes: fromJson(each.prefix, each.prefix_encoding) })),
        ...page.items.map((item) => ({ kind: "key", bytes: fromJson(item.key, item.key_encoding) })),
      ].map((entry) => ({ ...entry, id: `${entry.kind}-${hex(entry.bytes)}` }));
      this.#revision = page.revision;
      this.#hasMore = page.next_cursor !== null;
      const [folders, keys] = [plural(page.prefixes.length, "folder"), plural(page.items.length, "key")];
      this.#show(this.#hasMore ? `${count(this.#entries.length)}+` : page.prefixes.length ? `${folders}, ${keys}` : keys);
    } catch (error) {
      if (signal.aborted) return;
      const isDenied = error.status === 401 || error.status === 403;
      if (this.#match || isDenied) [this.#entries, this.#hasMore] = [[], false];
      this.#show(errorText(error), `${isDenied ? "Access denied" : "Could not list the keys"}: ${errorText(error)}.`);
      if (error.status !== 400) this.#loadSoon(RETRY_MS);
    }
  }

  /** Find the next page of matches, continuing the list if there is a `cursor`. */
  async #search(cursor, signal) {
    const entries = cursor ? [...this.#entries] : [];
    const target = entries.length + PAGE;
    setText(byId("list-count"), "searching…");
    for (let requests = 0; requests < SEARCH_REQUESTS_MAX && entries.length < target; requests++) {
      const page = await api.json(`v1/kv?prefix=${percent(this.#prefix)}&keys_only=true&limit=${target - entries.length}${this.#match}${cursor ? `&cursor=${cursor}` : ""}`, { signal });
      if (signal.aborted) return;
      for (const { key } of page.items.map(withBytes)) entries.push({ kind: "key", bytes: key, id: `key-${hex(key)}` });
      [cursor, this.#revision] = [page.next_cursor, page.revision];
      if (!cursor) break;
    }
    [this.#entries, this.#cursor, this.#hasMore] = [entries, cursor, cursor !== null];
    this.#show(`${plural(entries.length, "match", "matches")}${cursor ? " so far" : ""}`);
  }

  /** Delete all keys under `prefix`. Asks again if their number changes while the dialog is open. */
  async #deleteFolder(prefix) {
    const path = `v1/kv?prefix=${percent(prefix)}`;
    const countKeys = async () => (await api.json(`${path}&count_only=true`)).count;
    let isSent = false;
    try {
      let [shown, total] = [null, await countKeys()];
      while (total !== shown) {
        const text = `${shown === null ? "" : "The folder has changed. "}This deletes ${plural(total, "key")} under ${label(prefix)}, including subfolders. You can undo this while the history lasts.`;
        if (!(await confirmed("Delete this folder?", text, `Delete ${plural(total, "key")}`))) return;
        [shown, total] = [total, await countKeys()];
      }
      isSent = true;
      const { deleted, revision } = await api.json(path, { method: "DELETE" });
      this.#notify(`Deleted ${plural(deleted, "key")} under ${label(prefix)}.`, deleted && (() => this.#undo(prefix, revision)));
    } catch (error) {
      this.#notify(`${isSent && error.outcome !== "not_committed" ? "It is unknown whether the folder was deleted" : "Not deleted"}: ${errorText(error)}.`);
    }
  }

  async #undo(prefix, revision) {
    this.#notify(`Restoring ${label(prefix)}…`);
    try {
      const { restored, kept, expired } = await restoreFolder(prefix, revision);
      this.#notify([
        `Restored ${plural(restored, "key")} under ${label(prefix)}.`,
        kept && `Kept the current value of ${plural(kept, "key")}.`,
        expired && `Skipped ${plural(expired, "key")} whose lease has ended.`,
      ].filter(Boolean).join(" "));
    } catch (error) {
      const isCompacted = error.status === 410;
      this.#notify(`Could not restore all keys under ${label(prefix)}: ${errorText(error)}.`, !isCompacted && (() => this.#undo(prefix, revision)));
    }
  }

  /** Show the outcome of a change to a folder, with a button if there is an `undo`. */
  #notify(message, undo = null) {
    setChildren(byId("folder-notice"), `${message} `, ...(undo ? [el("button", { id: "undo-delete", onclick: undo }, "Undo")] : []));
    byId("folder-notice").hidden = false;
    this.load();
  }

  async #loadMore() {
    const loaded = this.#entries.length;
    this.#limit = Math.min(ENTRIES_MAX, loaded + PAGE);
    await this.load(this.#cursor);
    this.#focus(loaded);
  }

  /** Render the list. `failure` replaces the text of an empty one. */
  #show(text, failure = null) {
    setText(byId("list-count"), text);
    const isFull = this.#match ? this.#entries.length >= ENTRIES_MAX : this.#entries.length < this.#limit || this.#limit === ENTRIES_MAX;
    byId("delete-folder").hidden = this.#prefix.at(-1) !== SLASH || Boolean(this.#match) || !this.#entries.length;
    byId("more").hidden = !this.#hasMore;
    byId("more").disabled = isFull;
    setText(byId("more"), isFull ? "Too many keys to list: enter a longer prefix" : "Show more");
    this.#showCrumbs();
    const list = byId("list");
    const focused = list.contains(document.activeElement) ? document.activeElement : null;
    const at = [...list.querySelectorAll("button")].indexOf(focused);
    const rows = this.#entries.length ? this.#entries : [{ kind: "none", id: "none" }];
    sync(list, rows, (entry) => entry.id, (entry) => this.#row(entry), (row, entry) => {
      if (entry.kind === "none") setChildren(row, failure ?? (this.#match ? "No matches." : this.#prefix.length ? `No keys start with ${label(this.#prefix)}` : "No keys yet."));
      else setText(row.querySelector(".name"), this.#nameOf(entry.bytes));
    });
    // A deleted key is not listed, so offer to open the name that was typed.
    if (!this.#entries.length && !failure && !this.#match && this.#prefix.length) {
      list.firstChild.append(el("button", { id: "find-deleted", class: "link", onclick: () => this.#open(this.#prefix) }, "Look for a deleted key of this name"));
    }
    this.#markOpenRow();
    // Keep keyboard focus in the list when the focused row disappears.
    if (focused && !focused.isConnected) this.#focus(focused.className === "folder" ? 0 : at);
  }

  #markOpenRow() {
    for (const row of byId("list").children) {
      const isOpen = this.#key !== null && row.dataset.key === `key-${hex(this.#key)}`;
      row.querySelector("button")?.setAttribute("aria-current", String(isOpen));
    }
  }

  /** Return a key's label relative to the current folder. */
  #nameOf(bytes) {
    const base = folderOf(this.#prefix);
    return label(startsWith(bytes, base) && bytes.length > base.length ? bytes.subarray(base.length) : bytes);
  }

  #row(entry) {
    if (entry.kind === "none") return el("li", { class: "empty muted" });
    const open = () => (entry.kind === "folder" ? router.go({ prefix: entry.bytes }) : this.#open(entry.bytes));
    return el("li", {}, el("button", { class: entry.kind, onclick: open, title: label(entry.bytes) },
      el("span", { class: "hidden" }, entry.kind === "folder" ? "folder " : "key "),
      el("span", { class: "name" })));
  }

  #open(key) {
    router.go({ key, isNew: false });
  }

  #showCrumbs() {
    const parts = [{ text: "all keys", bytes: encode("") }];
    for (let at = this.#prefix.indexOf(SLASH), start = 0; at >= 0; start = at + 1, at = this.#prefix.indexOf(SLASH, start)) {
      parts.push({ text: label(this.#prefix.subarray(start, at + 1)), bytes: this.#prefix.slice(0, at + 1) });
    }
    sync(byId("crumbs"), parts, (part) => hex(part.bytes), (part) => el("button", { onclick: () => router.go({ prefix: part.bytes }) }, part.text));
  }

  #focus(at) {
    const buttons = byId("list").querySelectorAll("button");
    buttons[Math.max(0, Math.min(at, buttons.length - 1))]?.focus();
  }

  #move(event) {
    const buttons = [...byId("list").querySelectorAll("button")];
    const at = buttons.indexOf(document.activeElement);
    const to = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: buttons.length - 1 }[event.key];
    if (to === undefined) return;
    event.preventDefault();
    if (to < 0) byId("prefix").focus();
    else this.#focus(to);
  }

  /** The watch restarted at `revision`, so earlier changes may have been missed. */
  #onWatchStart(revision) {
    if (this.#revision < revision) this.load();
    if (this.#feed.length && this.#feed[0].kind !== "gap") this.#addToFeed({ kind: "gap" });
  }

  #changed(event, item) {
    const kind = event === "delete" ? "deleted" : item.version === 1 ? "created" : "changed";
    this.#addToFeed({ kind, key: item.key, value: item.value, revision: item.mod_revision });
    this.editor.refresh(item.key);
    if (!this.#match) this.#loadSoon(CHANGE_MS); // a search is too expensive to repeat
  }

  #addToFeed(entry) {
    this.#feed.unshift({ ...entry, id: String(++this.#feedId), at: Date.now() });
    this.#feed.length = Math.min(this.#feed.length, FEED_MAX);
    this.#showFeed();
  }

  #showFeed() {
    setText(byId("feed-pause"), this.#paused ? "Resume" : "Pause");
    if (this.#paused) return;
    sync(byId("feed"), this.#feed, (each) => each.id, (each) => el("li", { "data-kind": each.kind },
      el("time", {}, clock(each.at)), el("i", { class: "dot", "aria-hidden": "true" }),
      each.kind === "gap" ? el("span", { class: "muted" }, "The watch restarted here; some changes may be missing.") : el("span", {},
        el("button", { class: "link", onclick: () => this.#open(each.key) }, label(each.key)), ` ${each.kind} `,
        el("code", {}, each.value === null ? "" : preview(each.value)), el("span", { class: "muted" }, ` revision ${count(each.revision)}`))));
  }
}

export const keys = new Keys();
