// The view of the keys: folders, pages, live changes; the editor is in editor.js.

import { Problem, api, withBytes } from "./api.js";
import { SLASH, decode, encode, folderOf, fromJson, hex, percent, same, startsWith } from "./bytes.js";
import { byId, clock, count, el, label, plural, printable, setText, sync } from "./dom.js";
import { Editor } from "./editor.js";
import { fromLine, toLine } from "./field.js";
import { way } from "./place.js";
import { watch } from "./watch.js";

const PAGE = 100;
const ENTRIES_MAX = 10_000; // a node lists no more at once
const FEED_MAX = 100;
const CHANGE_MS = 400; // from a change to a look at the list
const RETRY_MS = 1000; // after a look that failed

/** What a place is called. */
export function titleOf({ key, isNew, prefix }) {
  return isNew ? "New key" : label(key ?? prefix) || "Keys";
}

class Keys {
  isShown = false;
  editor = new Editor(byId("detail"), () => this.load());
  #prefix = encode("");
  #isFlat = false;
  #key = null; // that is open
  #revision = 0; // of the list
  #entries = []; // {kind: "folder" | "key", bytes, id}
  #wanted = PAGE; // how many of them
  #isMore = false; // than are listed
  #request = null; // of the list, to be given up for a newer one
  #watching = null;
  #loading = null; // the look that is under way
  #reload = null; // the timer of the next one
  #feed = [];
  #paused = false;
  #number = 0;

  constructor() {
    const prefix = byId("prefix");
    let typing = null;
    const search = () => {
      clearTimeout(typing);
      way.go({ prefix: fromLine(prefix.value) }, { replaces: true });
    };
    prefix.addEventListener("input", () => {
      clearTimeout(typing);
      typing = setTimeout(search, 200);
    });
    prefix.addEventListener("keydown", (event) => {
      if (event.key === "Enter") search();
      if (event.key === "ArrowDown") this.#focus(0);
    });
    byId("folders").addEventListener("change", () => way.go({ isFlat: !byId("folders").checked }, { replaces: true }));
    byId("more").addEventListener("click", () => this.#more());
    byId("new-key").addEventListener("click", () => this.create());
    byId("list").addEventListener("keydown", (event) => this.#move(event));
    byId("feed-pause").addEventListener("click", () => {
      this.#paused = !this.#paused;
      byId("feed-pause").setAttribute("aria-pressed", String(this.#paused));
      setText(byId("feed-pause"), this.#paused ? "Go on" : "Pause");
      this.#showFeed();
    });
    document.addEventListener("visibilitychange", () => this.#begin());
    api.addEventListener("signed", () => this.isShown && (this.load(), this.editor.look()));
  }

  // ---- where one is ------------------------------------------------------------------------------

  /** Whether `place` may be shown: not if something typed would be lost. */
  mayShow(place) {
    return place.view !== "keys" || this.editor.isAt(place) || this.editor.mayLeave();
  }

  show(place) {
    const { prefix, isFlat } = place;
    const isSame = this.isShown && isFlat === this.#isFlat && same(prefix, this.#prefix);
    this.isShown = place.view === "keys";
    if (!this.isShown) return this.#begin();
    // The changes that are listed are those of one prefix.
    if (!same(prefix, this.#prefix)) [this.#feed, this.#wanted] = [[], PAGE];
    [this.#prefix, this.#isFlat] = [prefix, isFlat];
    byId("folders").checked = !isFlat;
    // Not while it is typed: the cursor would jump.
    if (!same(fromLine(byId("prefix").value), prefix)) byId("prefix").value = toLine(prefix);
    const wasAt = byId("list").querySelector("[aria-current=true]");
    this.editor.show(place);
    byId("browser").classList.toggle("open", Boolean(place.key || place.isNew));
    this.#key = place.key;
    this.#mark();
    if (!isSame) this.#begin();
    else if (!place.key && !place.isNew) wasAt?.focus();
  }

  create() {
    return way.go({ view: "keys", key: null, isNew: true });
  }

  close() {
    return way.go({ view: "keys", key: null, isNew: false });
  }

  /** To the folder above. */
  up() {
    const isFolder = this.#prefix.length && same(folderOf(this.#prefix), this.#prefix);
    return way.go({ prefix: folderOf(isFolder ? this.#prefix.slice(0, -1) : this.#prefix) });
  }

  /** Read the list, and follow what changes from then on, as long as somebody looks. */
  #begin() {
    this.#watching?.abort();
    if (!this.isShown || document.hidden) return setText(byId("feed-state"), "paused");
    const { signal } = (this.#watching = new AbortController());
    this.load();
    this.editor.look();
    this.#showFeed();
    const where = this.#prefix.length ? `below ${label(this.#prefix)}` : "of all keys";
    watch(percent(this.#prefix), signal, {
      onEvent: (event, data) => signal.aborted || this.#changed(event, withBytes(data)),
      onBegin: (revision) => this.#begun(revision),
      onState: (state) => signal.aborted || setText(byId("feed-state"), state === "live" ? `${where}, live` : state),
    });
  }

  // ---- the list ----------------------------------------------------------------------------------

  load() {
    clearTimeout(this.#reload);
    this.#reload = null;
    return (this.#loading = this.#load());
  }

  /** Many changes, one look: never more often than the eye follows, and none that gives up the one before. */
  #loadSoon(ms) {
    this.#reload ??= setTimeout(async () => {
      await this.#loading;
      if (this.#reload && this.isShown && !document.hidden) this.load();
    }, ms);
  }

  async #load() {
    this.#request?.abort();
    const { signal } = (this.#request = new AbortController());
    const delimiter = this.#isFlat ? "" : "&delimiter=/";
    try {
      const page = await api.json(`v1/kv?prefix=${percent(this.#prefix)}&keys_only=true&limit=${this.#wanted}${delimiter}`, { signal });
      if (signal.aborted) return;
      this.#entries = [
        ...page.prefixes.map((each) => ({ kind: "folder", bytes: fromJson(each.prefix, each.prefix_encoding) })),
        ...page.items.map((item) => ({ kind: "key", bytes: fromJson(item.key, item.key_encoding) })),
      ].map((entry) => ({ ...entry, id: `${entry.kind}-${hex(entry.bytes)}` }));
      this.#revision = page.revision;
      this.#isMore = page.next_cursor !== null;
      const [folders, keys] = [plural(page.prefixes.length, "folder"), plural(page.items.length, "key")];
      this.#show(this.#isMore ? `${count(this.#entries.length)}+` : page.prefixes.length ? `${folders}, ${keys}` : keys);
    } catch (error) {
      if (signal.aborted) return;
      if (error.status === 401 || error.status === 403) [this.#entries, this.#isMore] = [[], false];
      this.#show(error instanceof Problem ? error.message : "the node does not answer");
      this.#loadSoon(RETRY_MS);
    }
  }

  async #more() {
    const had = this.#entries.length;
    this.#wanted = Math.min(ENTRIES_MAX, had + PAGE);
    await this.load();
    this.#focus(had);
  }

  #show(text) {
    setText(byId("list-count"), text);
    const isFull = this.#entries.length < this.#wanted || this.#wanted === ENTRIES_MAX;
    byId("more").hidden = !this.#isMore;
    byId("more").disabled = isFull;
    setText(byId("more"), isFull ? "There are more than can be listed: type more of the key" : "Show more");
    this.#showCrumbs();
    const list = byId("list");
    const focused = list.contains(document.activeElement) ? document.activeElement : null;
    const at = [...list.querySelectorAll("button")].indexOf(focused);
    const rows = this.#entries.length ? this.#entries : [{ kind: "none", id: "none" }];
    sync(list, rows, (entry) => entry.id, (entry) => this.#row(entry), (row, entry) => {
      if (entry.kind === "none") setText(row, this.#prefix.length ? `Nothing here: no key begins with ${label(this.#prefix)}` : "Nothing here yet.");
      else setText(row.querySelector(".name"), this.#nameOf(entry.bytes));
    });
    this.#mark();
    // Who goes by keyboard is not thrown out of the list: into the folder, or on to the next key.
    if (focused && !focused.isConnected) this.#focus(focused.className === "folder" ? 0 : at);
  }

  /** Show which of the rows is open. */
  #mark() {
    for (const row of byId("list").children) {
      const isOpen = this.#key !== null && row.dataset.key === `key-${hex(this.#key)}`;
      row.querySelector("button")?.setAttribute("aria-current", String(isOpen));
    }
  }

  /** A key without the folder that is shown. */
  #nameOf(bytes) {
    const base = folderOf(this.#prefix);
    return label(startsWith(bytes, base) && bytes.length > base.length ? bytes.subarray(base.length) : bytes);
  }

  #row(entry) {
    if (entry.kind === "none") return el("li", { class: "empty muted" });
    const open = () => (entry.kind === "folder" ? way.go({ prefix: entry.bytes }) : this.#open(entry.bytes));
    return el("li", {}, el("button", { class: entry.kind, onclick: open, title: label(entry.bytes) },
      el("span", { class: "hidden" }, entry.kind === "folder" ? "folder " : "key "),
      el("span", { class: "name" })));
  }

  #open(key) {
    way.go({ key, isNew: false });
  }

  #showCrumbs() {
    const parts = [{ text: "all keys", bytes: encode("") }];
    for (let at = this.#prefix.indexOf(SLASH), start = 0; at >= 0; start = at + 1, at = this.#prefix.indexOf(SLASH, start)) {
      parts.push({ text: label(this.#prefix.subarray(start, at + 1)), bytes: this.#prefix.slice(0, at + 1) });
    }
    sync(byId("crumbs"), parts, (part) => hex(part.bytes), (part) => el("button", { onclick: () => way.go({ prefix: part.bytes }) }, part.text));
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

  // ---- live changes --------------------------------------------------------------------------------

  /** From `revision` on all is told. */
  #begun(revision) {
    if (this.#revision < revision) this.load();
    if (this.#feed.length && this.#feed[0].what !== "gap") this.#tell({ what: "gap" });
  }

  #changed(event, item) {
    const what = event === "delete" ? "deleted" : item.version === 1 ? "created" : "changed";
    this.#tell({ what, key: item.key, value: item.value, revision: item.mod_revision });
    this.editor.look(item.key);
    this.#loadSoon(CHANGE_MS);
  }

  #tell(entry) {
    this.#feed.unshift({ ...entry, id: String(++this.#number), at: Date.now() });
    this.#feed.length = Math.min(this.#feed.length, FEED_MAX);
    this.#showFeed();
  }

  #showFeed() {
    setText(byId("feed-pause"), this.#paused ? "Go on" : "Pause");
    if (this.#paused) return;
    sync(byId("feed"), this.#feed, (each) => each.id, (each) => el("li", { "data-kind": each.what },
      el("time", {}, clock(each.at)), el("i", { class: "dot", "aria-hidden": "true" }),
      each.what === "gap" ? el("span", { class: "muted" }, "Followed anew from here on: what came between is not listed.") : el("span", {},
        el("button", { class: "link", onclick: () => this.#open(each.key) }, label(each.key)), ` ${each.what} `,
        el("code", {}, each.value === null ? "" : preview(each.value)), el("span", { class: "muted" }, ` revision ${count(each.revision)}`))));
  }
}

function preview(bytes) {
  const text = decode(bytes);
  if (text === null) return `${plural(bytes.length, "byte")}: 0x${hex(bytes.subarray(0, 12))}${bytes.length > 12 ? "…" : ""}`;
  return printable(text.length > 60 ? `${text.slice(0, 60)}…` : text);
}

export const keys = new Keys();
