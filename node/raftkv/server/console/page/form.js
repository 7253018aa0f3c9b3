// The editor's form. `render` derives all of it from an OpenKey, except for what the user types.

import { button, count, duration, el, label, setChildren, setText, size } from "./dom.js";
import { PLAIN, ValueField } from "./field.js";
import { bestFormat, fromLine, toLine } from "./formats.js";
import { NO_LEASE } from "./leases.js";
import { GONE, OpenKey } from "./open-key.js";
import { consoleLink, router } from "./router.js";
import { Versions } from "./versions.js";

const SHOWN_MAX = 256 * 1024; // characters of a value that is shown beside the field

export class Form {
  /** Null while the node responds. Otherwise, it has the `name` and `base` of a member that does, if any. */
  outage = null;
  #onChange;
  #versions;
  #wasWriting = false;
  #shown = new Map(); // the state that each part was last built from
  #title = el("h2", { id: "detail-title", class: "key" });
  #name = el("input", { id: "name", ...PLAIN });
  #nameNote = el("span", { id: "name-note", class: "key" });
  #nameLabel = el("label", {}, "Key", this.#name, this.#nameNote);
  #ttl = el("input", { id: "ttl", placeholder: "never, or 30s, 1.5h, 7d", ...PLAIN });
  #ttlLabel = el("label", {}, "Expires after", this.#ttl);
  #facts = el("dl", { class: "facts" });
  #message = el("div", { id: "message", role: "status" });
  #conflict = el("div", { id: "conflict", class: "note warn", role: "alert" });
  #last = el("div", { class: "note" });
  #outage = el("div", { id: "outage", class: "note warn" });
  // Messages can arrive at any time. Below the buttons that write, they do not move one under the pointer.
  #notice = el("div", { id: "notice" }, this.#conflict, this.#message, this.#outage, this.#last);
  #remove = button("Delete", () => this.open.remove(), { id: "delete", class: "danger" });
  #editPast = button("Edit from this value", () => this.#editPastValue(), { id: "edit-past" });
  #rollBack = button("Roll back to this value", () => this.#rollBackToPast(), { id: "roll-back", class: "primary" });
  #save = button("Save", () => this.save(), { id: "save", class: "primary", title: "Ctrl S" });
  #body = el("div", { oninput: ({ target }) => target.readOnly || this.open.onInput() });
  #actions = el("div", { class: "actions" }, this.#remove, this.#editPast, el("span", { class: "spacer" }), this.#rollBack, this.#save);
  value = new ValueField({ id: "value", "aria-label": "Value" }, () => this.open.isUnsaved, (text) => this.open.tell("error", text));

  /** Open `key` in `box`, or a new key under `prefix` if `key` is null. */
  constructor(box, { key, prefix }, onChange) {
    this.#onChange = onChange;
    this.open = new OpenKey(key, { name: this.#name, ttl: this.#ttl, value: this.value }, () => this.render());
    this.#versions = new Versions(this.open, () => this.render());
    this.#name.defaultValue = key ? "" : toLine(prefix);
    const close = () => router.go({ key: null, isNew: false });
    box.replaceChildren(
      el("header", {}, button("‹ Keys", close, { class: "quiet back" }), this.#title, el("span", { class: "spacer" }),
        button("✕", close, { class: "quiet", "aria-label": "Close", title: "Close (Esc)" })),
      this.#body, this.#actions, this.#notice);
    this.render();
    if (key) return void box.focus({ preventScroll: true });
    this.#name.focus();
    this.#name.setSelectionRange(this.#name.value.length, this.#name.value.length);
  }

  /** Whether the fields have input that is not saved. */
  get isEdited() {
    return this.open.isUnsaved || (!this.open.key && (this.#name.value !== this.#name.defaultValue || this.#ttl.value !== ""));
  }

  /** Save, unless something else is on screen in place of the field. */
  save() {
    return this.open.isLoaded && !this.#versions.past && this.open.save();
  }

  showField() {
    this.#versions.show(null);
  }

  #editPastValue() {
    this.open.use(this.#versions.past.value, this.#versions.seen);
    this.showField();
    this.value.input.focus();
  }

  #rollBackToPast() {
    this.open.restore(this.#versions.past, this.#versions.seen);
    this.showField();
  }

  render() {
    const { key, isLoaded, stored, lease, last, conflict, message, writing } = this.open;
    const { past } = this.#versions;
    const { outage } = this;
    if (isLoaded && !this.#body.firstChild) {
      this.#body.append(el("div", { class: "new-key-fields" }, this.#nameLabel, this.#ttlLabel),
        el("div", { class: "facts-bar" }, this.#facts, this.#versions.buttons), this.#versions.element, this.value.element);
    }
    setText(this.#title, key ? label(key) : "New key");
    const name = label(fromLine(this.#name.value));
    setText(this.#nameNote, name.includes("␣") ? `Note the spaces: ${name}` : "");
    this.#nameLabel.hidden = key !== null;
    this.#ttlLabel.hidden = !this.open.asksForTtl;
    this.#name.readOnly = this.#ttl.readOnly = writing !== null; // both disappear once the key exists
    this.#versions.buttons.hidden = !key;
    this.#versions.update();
    this.value.element.hidden = this.#save.hidden = past !== null;
    this.#editPast.hidden = this.#rollBack.hidden = !past;
    this.#remove.hidden = !stored || past !== null;
    this.#actions.hidden = !isLoaded;
    setText(this.#save, writing ? "Saving…" : key ? "Save" : "Create");

    const shown = past ?? stored;
    this.#build(this.#facts, shown && [shown, shown.lease, lease], () => facts(shown, past ? null : lease));
    this.#message.className = `note ${message?.kind}`;
    this.#build(this.#message, message && [message, !outage], () => [message.text, message.isUnknown && !outage ? " It is safe to try again." : null]);
    this.#build(this.#outage, outage && !past && this.isEdited && [outage.base], () => this.#outageNote(outage));
    this.#build(this.#conflict, conflict && !past && [conflict], () => this.#conflictNote(conflict.item));
    this.#build(this.#last, last && !past && !conflict && [last.mod_revision], () => this.#lastNote(last));
    for (const part of [this.#actions, this.#conflict, this.#last]) {
      for (const each of part.querySelectorAll("button")) each.disabled = writing !== null;
    }
    // A long value pushes the outcome of Ctrl+S off the screen.
    if (this.#wasWriting && !writing) this.#notice.scrollIntoView({ block: "nearest" });
    this.#wasWriting = writing !== null;
    this.#onChange();
  }

  /** Hide `part` if there is no `state`. Rebuild it only if that has changed, which keeps focus and selection. */
  #build(part, state, content) {
    const before = this.#shown.get(part);
    this.#shown.set(part, state);
    part.hidden = !state;
    if (!state) part.replaceChildren();
    else if (!before || state.some((each, at) => each !== before[at])) setChildren(part, ...content());
  }

  #outageNote({ name, base }) {
    const advice = base ? ["To save it now, copy it, and paste it into ", consoleLink(base, `the console of ${name}`), "."] : ["Copy it before you close the tab."];
    return [el("p", {}, "This page cannot save while its node is not responding. Your text stays in this tab. ", ...advice),
      button("Copy the text", () => this.value.copy(), { id: "copy" })];
  }

  /** The focus stays where it is: the user may still be typing. */
  #conflictNote(item) {
    const what = !item ? GONE : this.open.key ? "Another client has changed this key." : "This key already exists.";
    const expiry = !this.open.asksForTtl || !item || item.lease === NO_LEASE ? "" : " Overwriting keeps its lease, unless you fill in Expires after.";
    return [el("p", {}, el("b", {}, "Conflict. "), `${what} Your text above is not saved.${expiry}`),
      ...(item ? valueBox("theirs", `Stored now, at revision ${count(item.mod_revision)}`, item.value) : []),
      el("div", { class: "actions" }, item && button("Use the stored value", () => this.open.useStored(), { id: "use-stored" }), el("span", { class: "spacer" }),
        button(item ? `Overwrite revision ${count(item.mod_revision)}` : "Recreate", () => this.open.save(true), { id: "overwrite", class: "danger" }))];
  }

  #lastNote(item) {
    return [...valueBox("last-value", `Its last value, of revision ${count(item.mod_revision)}`, item.value),
      el("div", { class: "actions" }, button("Restore this value", () => this.open.restore(item), { id: "undelete", class: "primary" }),
        item.lease === NO_LEASE ? null : "Its lease is not restored. It expires as set above.")];
  }
}

function valueBox(id, title, bytes) {
  const { text, note } = bestFormat(bytes);
  const more = text.length > SHOWN_MAX ? `Truncated; the full size is ${size(bytes.length)}.` : "";
  return [el("h3", {}, title), el("pre", { id }, text.slice(0, SHOWN_MAX)), el("p", { class: "muted" }, `${note} ${more}`.trim())];
}

function facts(item, lease) {
  const pairs = [
    ["Revision", count(item.mod_revision)], ["Created at", count(item.create_revision)], ["Version", count(item.version)],
    ["Size", size(item.value.length)], ["Expires", lease ? `in ${duration(lease.remaining)}` : item.lease === NO_LEASE ? "never" : "with its lease"],
    ["Lease", item.lease === NO_LEASE ? null : item.lease],
  ];
  return pairs.filter(([, value]) => value).map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)));
}
