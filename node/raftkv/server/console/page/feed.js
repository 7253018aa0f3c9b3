// The list of live changes.

import { button, byId, clock, count, el, label, preview, setAttribute, setText, sync } from "./dom.js";
import { router } from "./router.js";

const ROWS_MAX = 100;

export class Feed {
  #entries = []; // newest first
  #isPaused = false;
  #added = 0;

  constructor() {
    byId("feed-pause").addEventListener("click", () => {
      this.#isPaused = !this.#isPaused;
      setAttribute(byId("feed-pause"), "aria-pressed", String(this.#isPaused));
      setText(byId("feed-pause"), this.#isPaused ? "Resume" : "Pause");
      this.#show();
    });
  }

  clear() {
    this.#entries = [];
    this.#show();
  }

  /** `kind` is created, changed or deleted. */
  add(kind, item) {
    this.#entries.unshift({ kind, item, id: String(++this.#added), at: Date.now() });
    this.#entries.length = Math.min(this.#entries.length, ROWS_MAX);
    this.#show();
  }

  /** Note that changes may have been missed. */
  addGap() {
    if (this.#entries.length && this.#entries[0].kind !== "gap") this.add("gap", null);
  }

  #show() {
    if (!this.#isPaused) sync(byId("feed"), this.#entries, (entry) => entry.id, row);
  }
}

function row({ kind, item, at }) {
  const text = item === null ? el("span", { class: "muted" }, "The watch restarted here; some changes may be missing.") : el("span", {},
    button(label(item.key), () => router.go({ key: item.key, isNew: false }), { class: "link" }), ` ${kind} `,
    el("code", {}, item.value === null ? "" : preview(item.value)), el("span", { class: "muted" }, ` revision ${count(item.mod_revision)}`));
  return el("li", { "data-kind": kind }, el("time", {}, clock(at)), el("i", { class: "dot", "aria-hidden": "true" }), text);
}
