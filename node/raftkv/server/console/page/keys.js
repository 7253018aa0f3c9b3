// The keys view: lists and searches a folder, and keeps the list and the editor up to date.

import { api, errorText, withBytes } from "./api.js";
import { SLASH, decode, encode, folderOf, fromJson, hex, percent, same, startsWith } from "./bytes.js";
import { byId, count, el, label, plural, setChildren, setText, sync } from "./dom.js";
import { Editor } from "./editor.js";
import { Feed } from "./feed.js";
import { Folder } from "./folder.js";
import { fromLine, toLine } from "./formats.js";
import { router } from "./router.js";
import { watch } from "./watch.js";

const PAGE = 100;
const ENTRIES_MAX = 10_000; // the API's largest page
const SEARCH_REQUESTS_MAX = 20; // per page; each scans up to 10,000 keys
// The list is reloaded this long after a change, or later if that would take over a tenth of the time.
const CHANGE_MS = 400;
const PAUSE_FACTOR = 10;
const RETRY_MS = 1000;

export function titleOf({ key, isNew, prefix }) {
  return isNew ? "New key" : label(key ?? prefix) || "Keys";
}

class Keys {
  isShown = false;
  editor = new Editor(byId("detail"));
  #feed = new Feed();
  #folder = new Folder();
  #prefix = encode("");
  #isFlat = false;
  #match = ""; // query parameters of the search, if any
  #inValues = false;
  #key = null; // the open key
  #revision = 0; // of the list
  #entries = []; // {kind: "folder" | "key", bytes, id}
  #limit = PAGE;
  #hasMore = false;
  #request = null; // aborts the current list request
  #watching = null;
  #loading = null; // promise of the current load
  #reload = null; // timer of the next load
  #loadMs = 0; // how long the last load took

  constructor() {
    let typing = null;
    const search = () => {
      clearTimeout(typing);
      router.go({ prefix: fromLine(byId("prefix").value), search: decode(fromLine(byId("search").value)) ?? "", inValues: byId("in-values").checked }, { replaces: true });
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
    byId("folders").addEventListener("change", () => router.go({ isFlat: !byId("folders").checked }, { replaces: true }));
    byId("more").addEventListener("click", () => this.#loadMore());
    byId("new-key").addEventListener("click", () => this.create());
    byId("list").addEventListener("keydown", (event) => this.#move(event));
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
    if (!same(prefix, this.#prefix)) this.#feed.clear(), this.#folder.show(prefix, null);
    if (!same(prefix, this.#prefix) || match !== this.#match) this.#limit = PAGE;
    if (match && !isSame) setText(byId("list-count"), "searching…");
    [this.#prefix, this.#isFlat, this.#match, this.#inValues] = [prefix, isFlat, match, inValues];
    byId("in-values").checked = inValues;
    if ((decode(fromLine(byId("search").value)) ?? "") !== search) byId("search").value = toLine(encode(search));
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
    const scope = this.#prefix.length ? `under ${label(this.#prefix)}` : "all keys";
    watch(percent(this.#prefix), signal, {
      onEvent: (event, data) => signal.aborted || this.#changed(event, withBytes(data)),
      onStart: (revision) => this.#onWatchStart(revision),
      onState: (state) => signal.aborted || setText(byId("feed-state"), state === "live" ? `${scope}, live` : state),
    });
  }

  load() {
    clearTimeout(this.#reload);
    this.#reload = null;
    return (this.#loading = this.#load());
  }

  /** Coalesce reloads, and never abort one that is still running. */
  #loadSoon(ms) {
    this.#reload ??= setTimeout(async () => {
      await this.#loading;
      if (this.#reload && this.isShown && !document.hidden) this.load();
    }, ms);
  }

  async #load() {
    this.#request?.abort();
    const { signal } = (this.#request = new AbortController());
    const started = performance.now();
    try {
      const { folders, items, revision, hasMore } = await (this.#match ? this.#search(signal) : this.#list(signal));
      if (signal.aborted) return;
      this.#entries = [
        ...folders.map((each) => ({ kind: "folder", bytes: fromJson(each.prefix, each.prefix_encoding) })),
        ...items.map((item) => ({ kind: "key", bytes: fromJson(item.key, item.key_encoding) })),
      ].map((entry) => ({ ...entry, id: `${entry.kind}-${hex(entry.bytes)}` }));
      [this.#revision, this.#hasMore, this.#loadMs] = [revision, hasMore, performance.now() - started];
      if (this.#match) this.#show(`${plural(items.length, "match", "matches")}${hasMore ? " so far" : ""}`);
      else this.#show(hasMore ? `${count(this.#entries.length)}+` : `${folders.length ? `${plural(folders.length, "folder")}, ` : ""}${plural(items.length, "key")}`);
    } catch (error) {
      if (signal.aborted) return;
      const isDenied = error.status === 401 || error.status === 403;
      const hint = error.code === "forbidden" ? " If it is limited to a prefix, enter that whole prefix under Key prefix, as in app/orders/." : "";
      if (this.#match || isDenied) [this.#entries, this.#hasMore] = [[], false];
      this.#show(errorText(error), `${isDenied ? "Access denied" : "Could not list the keys"}: ${errorText(error)}.${hint}`);
      if (error.status !== 400) this.#loadSoon(RETRY_MS);
    }
  }

  async #list(signal) {
    const page = await api.json(`v1/kv?prefix=${percent(this.#prefix)}&keys_only=true&limit=${this.#limit}${this.#isFlat ? "" : "&delimiter=/"}`, { signal });
    return { folders: page.prefixes, items: page.items, revision: page.revision, hasMore: page.next_cursor !== null };
  }

  async #search(signal) {
    const [path, limit] = [`v1/kv?prefix=${percent(this.#prefix)}&keys_only=true${this.#match}`, this.#limit];
    const items = [];
    let [page, requests] = [null, (SEARCH_REQUESTS_MAX * limit) / PAGE];
    do {
      page = await api.json(`${path}&limit=${limit - items.length}${page ? `&cursor=${page.next_cursor}` : ""}`, { signal });
      items.push(...page.items);
    } while (page.next_cursor && items.length < limit && --requests);
    return { folders: [], items, revision: page.revision, hasMore: page.next_cursor !== null };
  }

  async #loadMore() {
    const loaded = this.#entries.length;
    this.#limit = Math.min(ENTRIES_MAX, this.#limit + PAGE);
    if (this.#match) setText(byId("list-count"), "searching…");
    await this.load();
    this.#focus(loaded);
  }

  /** Render the list. `failure` replaces the text of an empty one. */
  #show(text, failure = null) {
    setText(byId("list-count"), text);
    const isFull = this.#limit === ENTRIES_MAX || (!this.#match && this.#entries.length < this.#limit);
    this.#folder.show(this.#prefix, this.#match || failure ? null : this.#entries.length);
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
    this.#feed.addGap();
  }

  #changed(event, item) {
    const kind = event === "delete" ? "deleted" : item.version === 1 ? "created" : "changed";
    this.#feed.add(kind, item);
    this.editor.refresh(item.key);
    if (kind === "deleted") this.#folder.onDeletion(item.mod_revision);
    if (kind !== "changed" || (this.#match && this.#inValues)) this.#loadSoon(Math.max(CHANGE_MS, PAUSE_FACTOR * this.#loadMs));
  }
}

export const keys = new Keys();
