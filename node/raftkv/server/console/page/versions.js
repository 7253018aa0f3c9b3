// The earlier versions of the open key: their list, and one of them compared with the stored value.

import { errorText } from "./api.js";
import { encode, same } from "./bytes.js";
import { button, count, el, preview, setAttribute, setChildren, setText, sync } from "./dom.js";
import { ValueField } from "./field.js";
import { asHex, asText } from "./formats.js";
import { lastValue, versionBefore } from "./history.js";
import { diffLines } from "./values.js";

const PAGE = 10;
const DIFF_LINES_MAX = 2000;
const SEEN_MS = 1500; // a change must be on the screen this long to count as seen

export class Versions {
  past = null; // the version that is shown instead of the editor's field
  #open;
  #onChange;
  #stored = null; // the item that the list and the diff are up to date with
  #unseen = null; // {item, until}: the item that was stored before a change that just arrived
  #listed = []; // newest first
  #limit = PAGE;
  #isListing = false;
  #older = button("‹ Older", () => this.#showOlder(), { id: "older", class: "quiet", title: "Show the previous version" });
  #current = button("Current", () => this.show(null), { id: "current", class: "quiet" });
  #toggle = button("Versions", () => this.#list(this.#box.hidden), { id: "list-versions", class: "quiet", title: "List the versions" });
  #rows = el("ol", { class: "rows", "aria-label": "Versions, newest first" });
  #end = el("p", { class: "muted" }, "Loading…");
  #box = el("div", { id: "versions", hidden: true }, this.#rows, this.#end);
  #note = el("p", { class: "note warn" });
  #diff = el("pre", { id: "diff", tabindex: 0, role: "group", "aria-label": "Differences" });
  #field = new ValueField({ id: "past-value", readonly: true, "aria-label": "Earlier value" }, () => false, (text) => this.#open.tell("error", text));
  #pastBox = el("div", {}, this.#note, this.#diff, this.#field.element);
  buttons = el("div", {}, this.#older, this.#current, this.#toggle);
  element = el("div", {}, this.#box, this.#pastBox);

  constructor(openKey, onChange) {
    [this.#open, this.#onChange] = [openKey, onChange];
  }

  /** The stored item that a rollback may replace. A change just before the click is a conflict. */
  get seen() {
    return Date.now() < this.#unseen?.until ? this.#unseen.item : this.#stored;
  }

  /** Show `version`, or the editor's field if it is null. */
  show(version) {
    [this.past, this.#unseen] = [version, null];
    this.#compare();
    this.#onChange();
  }

  update() {
    const { stored } = this.#open;
    if (stored !== this.#stored) {
      if (this.past) this.#unseen = { item: this.seen, until: Date.now() + SEEN_MS };
      this.#stored = stored;
      this.#compare();
      if (!this.#box.hidden) this.#list(true);
    }
    const shown = this.past ?? stored;
    this.#pastBox.hidden = this.#current.disabled = !this.past;
    this.#older.disabled = !(shown?.version > 1);
    this.#older.hidden = this.#current.hidden = !this.past && this.#older.disabled;
    for (const row of this.#rows.children) setAttribute(row.firstChild, "aria-current", String(row.dataset.key === String(shown?.mod_revision)));
  }

  #compare() {
    if (!this.past) return;
    this.#field.show(this.past.value);
    setText(this.#note, `This is the value as of revision ${count(this.past.mod_revision)}. Changes since then:`);
    setChildren(this.#diff, ...diffRows(this.past.value, this.#stored?.value ?? encode("")));
  }

  async #showOlder() {
    const from = this.past;
    try {
      const version = await versionBefore(this.#open.key, from ?? this.#stored);
      if (this.past === from) this.show(version);
    } catch (error) {
      this.#open.tell("warn", historyError(error));
    }
  }

  /** List the versions from the newest one on. Only those that are not listed yet are read. */
  async #list(isShown) {
    const [{ key, stored }, known, limit] = [this.#open, this.#listed, this.#limit];
    this.#box.hidden = !isShown;
    setAttribute(this.#toggle, "aria-expanded", String(isShown));
    if (!isShown || this.#isListing) return;
    this.#isListing = true;
    const before = new Map(known.slice(1).map((version, at) => [known[at].mod_revision, version]));
    const found = [];
    let end = "No earlier versions are in the history.";
    try {
      let version = stored ?? (await lastValue(key))?.deletion;
      while (version && found.length < limit) {
        found.push(version);
        version = before.get(version.mod_revision) ?? (await versionBefore(key, version));
      }
      if (version) end = button("Show more", () => ((this.#limit += PAGE), this.#list(true)), { class: "link" });
    } catch (error) {
      end = historyError(error);
    }
    [this.#listed, this.#isListing] = [found, false];
    this.#showRows(found);
    setChildren(this.#end, end);
    if (stored !== this.#stored || limit !== this.#limit) this.#list(!this.#box.hidden);
  }

  #showRows(versions) {
    // Without an edit, the editor's field already shows the stored version.
    const open = (version) => this.show(version.mod_revision === this.#stored?.mod_revision && !this.#open.isUnsaved ? null : version);
    sync(this.#rows, versions, (version) => String(version.mod_revision), (version) => el("li", {},
      el("button", { "data-revision": version.mod_revision, disabled: version.isDeletion, onclick: () => open(version) },
        el("span", { class: "muted revision" }, `revision ${count(version.mod_revision)}`),
        el("span", { class: "name" }, version.isDeletion ? el("i", {}, "deleted") : preview(version.value)))));
    this.update();
  }
}

const historyError = (error) => (error.status === 410 ? "The history before this revision has been compacted." : errorText(error));

function diffRows(before, after) {
  if (same(before, after)) return ["The values are identical."];
  const toFormat = asText(before) && asText(after) ? asText : asHex;
  const lines = diffLines(toFormat(before).text, toFormat(after).text);
  if (lines.length === 1) return ["Only line endings or invisible characters differ."];
  const rows = lines.slice(0, DIFF_LINES_MAX).map((line) => el("span", { class: { "+": "added", "-": "removed" }[line[0]] }, line));
  return lines.length > DIFF_LINES_MAX ? [...rows, "(truncated)"] : rows;
}
