// One key: its value as text or bytes, its past, and writes that lose nothing, of this person or of others.

import { Problem, api, withBytes } from "./api.js";
import { base64url, decode, encode, hex, percent, same } from "./bytes.js";
import { announce, byId, count, duration, el, label, setAttribute, setChildren, setText, size } from "./dom.js";
import { asFits, asHex, asText, fromLine, toLine } from "./field.js";
import { way } from "./place.js";

const LOOK_MS = 2000; // how soon a change is seen that no watch tells
const SHOWN_MAX = 256 * 1024; // characters of a value in the view of a conflict
const NOTHING = encode("");
const NO_HEX = "These are not hexadecimal digits, two a byte.";
const PLAIN = { spellcheck: "false", autocapitalize: "off", autocomplete: "off" };

export class Editor {
  #box;
  #onChange;
  #key = null; // bytes; null: nothing is open, or a key that is to be made
  #isNew = false;
  #item = null; // what is stored, as far as it was seen; null: there is no such key
  #past = null; // an item as of an earlier revision that is shown instead
  #lease = null; // {ttl, remaining} as the node says them; null: none, or not to be seen
  #form = null; // how the value stands in the field, from field.js
  #parts = null; // the elements; null: nothing is open, or not yet
  #told = null; // of which newer revision this person was told; undefined: that the key is gone
  #isLooking = false;
  #writing = null; // the write that is under way, to be waited for
  #attempt = null; // {signature, id, value}: one Idempotency-Key for one intention, until its outcome is known
  #number = 0; // of what is open: a late answer of another key is dropped

  constructor(box, onChange) {
    this.#box = box;
    this.#onChange = onChange;
    this.#close();
    setInterval(() => document.hidden || this.look(), LOOK_MS);
    window.addEventListener("beforeunload", (event) => (this.#writing || this.isEdited) && event.preventDefault());
  }

  // ---- open and close ----------------------------------------------------------------------------

  /** Whether this is what the place names: a key, a new one, or nothing. */
  isAt({ key, isNew }) {
    return isNew === this.#isNew && (key && this.#key ? same(key, this.#key) : key === this.#key);
  }

  show(place) {
    if (this.isAt(place)) return;
    this.#close();
    if (place.isNew) this.#create(place.prefix);
    else if (place.key) this.#open(place.key);
  }

  focus() {
    this.#parts?.value.focus();
  }

  #close() {
    this.#number += 1;
    this.#key = this.#item = this.#past = this.#lease = this.#form = this.#parts = null;
    this.#told = this.#attempt = null;
    this.#isNew = false;
    this.#box.replaceChildren(el("header", {}, el("h2", { id: "detail-title" }, "No key is open")),
      el("p", { class: "muted" }, "Choose a key to see its value, its revisions and its past, or press n to make a new one."));
  }

  #create(prefix) {
    this.#isNew = true;
    this.#show(null);
    const { name } = this.#parts;
    name.value = name.defaultValue = toLine(prefix);
    name.focus();
    name.setSelectionRange(9999, 9999);
  }

  #open(key) {
    this.#key = key;
    this.#box.replaceChildren(this.#header(), el("p", { id: "notice", class: "muted", role: "status" }));
    this.#box.focus({ preventScroll: true });
    this.#load();
  }

  /** Read the key that was opened; what fails is tried again by `look`. */
  async #load() {
    const number = this.#number;
    try {
      const item = await this.#read(this.#key);
      if (number !== this.#number || this.#parts) return; // an earlier try was answered, and may be edited by now
      this.#show(item);
      if (item === null) this.#say("warn", "This key does not exist, or no more. Saving makes it.");
      await this.#lookAtLease();
    } catch (error) {
      if (number === this.#number) setText(byId("notice"), `Cannot be read: ${said(error)}. Trying again.`);
    }
  }

  // ---- text that is not saved ----------------------------------------------------------------------

  /** Whether the value in the field is another than is stored. */
  get isEdited() {
    if (!this.#parts || this.#past) return false;
    const bytes = this.#form.read(this.#parts.value.value);
    return bytes === null || !same(bytes, this.#item?.value ?? NOTHING);
  }

  /** Whether the fields of a key that is to be made were filled in. */
  get #isNamed() {
    const { name, ttl } = this.#parts ?? {};
    return this.#parts !== null && !this.#item && (name.value !== name.defaultValue || ttl.value !== "");
  }

  /** Whether what is open may be left: asks if something typed would be lost. */
  async mayLeave() {
    await this.#writing;
    if (!this.isEdited && !this.#isNamed) return true;
    const dialog = byId("unsaved");
    if (dialog.open) return false;
    setText(byId("unsaved-text"), this.#isNew ? "The new key is not stored yet." : `What you changed in ${label(this.#key)} is not stored yet.`);
    dialog.returnValue = "";
    dialog.showModal();
    await new Promise((done) => dialog.addEventListener("close", done, { once: true }));
    return dialog.returnValue === "save" ? this.save() : dialog.returnValue === "discard";
  }

  // ---- what is stored --------------------------------------------------------------------------------

  /** The item with its bytes, or null. It is the first that begins so: no answer is an error, which browsers would log. */
  async #read(key, more = "") {
    const [first] = (await api.json(`v1/kv?prefix=${percent(key)}&limit=1${more}`)).items;
    const item = first && withBytes(first);
    return item && same(item.key, key) ? item : null;
  }

  /** See whether somebody else changed the key that is open. `hint`: the key that a watch told of. */
  async look(hint = this.#key) {
    if (this.#isLooking || this.#writing || !this.#key || !same(hint, this.#key)) return;
    this.#isLooking = true;
    try {
      await (this.#parts ? this.#compare() : this.#load());
    } catch {
      // The next look may succeed, and saving overwrites nothing that was not seen.
    } finally {
      this.#isLooking = false;
    }
  }

  async #compare() {
    const [number, known] = [this.#number, this.#item];
    const isOver = () => number !== this.#number || known !== this.#item || this.#writing;
    const now = await this.#read(this.#key, "&keys_only=true");
    if (isOver()) return;
    if (now?.mod_revision === known?.mod_revision) {
      if (now) known.lease = now.lease;
      return this.#lookAtLease();
    }
    if (now?.mod_revision === this.#told) return;
    const item = now && (await this.#read(this.#key));
    // A conflict that is shown stays, with its choice: overwriting is then a conflict again.
    if (isOver() || byId("theirs")) return;
    this.#told = item?.mod_revision;
    this.#tellChange(item);
  }

  #tellChange(item) {
    const isMine = (bytes) => bytes && item && same(bytes, item.value);
    if (isMine(this.#attempt?.value) || (this.isEdited && isMine(this.#form.read(this.#parts.value.value)))) {
      this.#item = item;
      this.#update();
      return this.#say("ok", `What you saved is stored, at revision ${count(item.mod_revision)}.`);
    }
    const text = item ? `Changed meanwhile: it is at revision ${count(item.mod_revision)} now.` : "Deleted meanwhile, or its time was over.";
    if (this.isEdited) this.#say("warn", `${text} Saving will show both values.`);
    else if (!item) this.#say("warn", text);
    else if (this.#past) this.#item = item;
    else {
      this.#show(item);
      this.#say("", text);
    }
  }

  /** How long the key will live. A page of leases tells it without their keys, which may be many. */
  async #lookAtLease() {
    const item = this.#item;
    if (!item?.lease || item.lease === "0") return;
    const before = (BigInt(`0x${item.lease}`) - 1n).toString(16).padStart(16, "0");
    const found = await api.json(`v1/leases?limit=1&cursor=${before}`).catch(() => null);
    if (item !== this.#item) return;
    this.#lease = found?.leases.find((lease) => lease.id === item.lease) ?? null;
    this.#update();
  }

  // ---- the form --------------------------------------------------------------------------------------

  #header() {
    return el("header", {},
      el("button", { class: "quiet back", onclick: leave }, "‹ Keys"),
      el("h2", { id: "detail-title", class: "key" }, this.#key ? label(this.#key) : "New key"),
      el("span", { class: "spacer" }), el("button", { class: "quiet", onclick: leave, "aria-label": "Close", title: "Close (Esc)" }, "✕"));
  }

  #draw() {
    const quiet = (text, onclick, title) => el("button", { class: "quiet", onclick, title }, text);
    const parts = (this.#parts = {
      name: el("input", { id: "name", ...PLAIN }),
      ttl: lifeField("ttl"),
      facts: el("dl", { class: "facts" }),
      pastNote: el("p", { class: "note warn" }),
      text: quiet("Text", () => this.#setForm(asText)),
      hex: quiet("Hex", () => this.#setForm(asHex)),
      formNote: el("span", { class: "muted" }),
      older: quiet("‹ Older", () => this.#older(), "The value before this one"),
      present: quiet("Present", () => this.#show(this.#item)),
      value: el("textarea", { id: "value", "aria-label": "Value", rows: 10, ...PLAIN }),
      notice: el("div", { id: "notice", role: "status", hidden: true }),
      remove: el("button", { id: "delete", class: "danger", onclick: () => this.#remove() }, "Delete"),
      restore: el("button", { onclick: () => this.#restore() }, "Edit from this value"),
      save: el("button", { id: "save", class: "primary", onclick: () => this.save(), title: "Ctrl S" }),
    });
    parts.names = el("label", {}, "Key", parts.name);
    parts.life = el("label", {}, "Vanishes after", parts.ttl);
    this.#box.replaceChildren(this.#header(), el("div", { class: "making" }, parts.names, parts.life), parts.facts, parts.pastNote,
      el("div", { class: "formats", role: "group", "aria-label": "Show as" }, parts.text, parts.hex, parts.formNote, el("span", { class: "spacer" }), parts.older, parts.present),
      parts.value, parts.notice,
      el("div", { class: "actions" }, parts.remove, parts.restore, el("span", { class: "spacer" }), parts.save));
  }

  /** Show what is stored in place of whatever the field holds; null: there is no such key. */
  #show(item) {
    if (!item || item.lease !== this.#item?.lease) this.#lease = null;
    this.#item = item;
    this.#past = null;
    if (!this.#parts) this.#draw();
    this.#fill(asFits(item ? item.value : NOTHING));
  }

  #fill(form) {
    this.#form = form;
    // The same text is left alone: with it the place of the cursor.
    if (this.#parts.value.value !== form.text) this.#parts.value.value = form.text;
    this.#parts.notice.hidden = true;
    this.#parts.notice.replaceChildren();
    this.#update();
  }

  /** Everything but the value and the notice. */
  #update() {
    const [parts, item, past] = [this.#parts, this.#item, this.#past];
    const shown = past ?? item;
    setText(byId("detail-title"), this.#key ? label(this.#key) : "New key");
    parts.names.hidden = !this.#isNew;
    parts.life.hidden = item !== null;
    parts.facts.hidden = !shown;
    if (shown) parts.facts.replaceChildren(...facts(shown, past ? null : this.#lease));
    parts.pastNote.hidden = !past;
    setText(parts.pastNote, past ? `This is the value as of revision ${count(past.mod_revision)}, not the present one.` : "");
    setAttribute(parts.text, "aria-pressed", String(this.#form.name === "text"));
    setAttribute(parts.hex, "aria-pressed", String(this.#form.name === "hex"));
    setText(parts.formNote, this.#form.note);
    parts.older.hidden = parts.present.hidden = !past && (!item || item.create_revision === item.mod_revision);
    parts.older.disabled = shown?.create_revision === shown?.mod_revision;
    parts.present.disabled = !past;
    parts.value.readOnly = past !== null;
    parts.remove.hidden = !item || past !== null;
    parts.restore.hidden = !past;
    parts.save.disabled = past !== null || this.#writing !== null;
    setText(parts.save, this.#writing ? "Saving…" : this.#isNew ? "Create" : "Save");
  }

  #setForm(as) {
    const bytes = this.#form.read(this.#parts.value.value);
    const form = bytes && as(bytes);
    if (form) this.#fill(form);
    else if (!bytes) this.#say("error", NO_HEX);
    else this.#say("error", decode(bytes) === null ? "These bytes are not UTF-8 text." : "Not all of these characters can be told apart as text.");
  }

  async #older() {
    if (!(await this.mayLeave())) return;
    if (!this.#past) this.#show(this.#item);
    const number = this.#number;
    try {
      const past = await this.#read(this.#key, `&revision=${(this.#past ?? this.#item).mod_revision - 1}`);
      if (number !== this.#number || this.isEdited) return;
      if (past === null) return this.#say("warn", "Before this the key did not exist.");
      this.#past = past;
      this.#fill(asFits(past.value));
    } catch (error) {
      if (number !== this.#number) return;
      this.#say("warn", error.status === 410 ? "The history before this revision was compacted: it is gone." : said(error));
    }
  }

  #restore() {
    this.#past = null;
    this.#update();
    this.focus();
  }

  // ---- writing ------------------------------------------------------------------------------------------

  /** Store the value, if the key is still as it was read. Whether that was done. */
  async save() {
    if (!this.#parts || this.#parts.save.disabled) return false;
    const key = this.#key ?? fromLine(this.#parts.name.value);
    const value = this.#form.read(this.#parts.value.value);
    if (!key.length) this.#say("error", "A key has at least one byte.");
    else if (!value) this.#say("error", NO_HEX);
    else return this.#during(this.#store(key, value, this.#item, this.#item ? "" : this.#parts.ttl.value.trim()));
    return false;
  }

  /** Leaving and the next write wait for `work`. */
  async #during(work) {
    this.#writing = work;
    this.#update();
    try {
      return await work;
    } finally {
      this.#writing = null;
      if (this.#parts) this.#update();
      this.look();
    }
  }

  /** Put `value` in the place of `item` (null: of nothing). It keeps that one's lease, unless it is given a `ttl`. */
  async #store(key, value, item, ttl) {
    const lease = ttl ? null : item ? item.lease ?? (await this.#read(key, `&revision=${item.mod_revision}`).catch(() => null))?.lease : "0";
    if (lease === undefined) return this.#say("error", "Not saved: the node does not answer.");
    const life = ttl ? `?ttl=${encodeURIComponent(ttl)}` : lease === "0" ? "" : `?lease=${lease}`;
    const done = await this.#write("PUT", key, life, item, value, ttl);
    if (!done) return false;
    // The field is left as it is: more may have been typed.
    const { revision, version } = done;
    this.#item = { key, value, create_revision: item?.create_revision ?? revision, mod_revision: revision, version, lease };
    await this.#take(key);
    this.#say("ok", `Saved at revision ${count(revision)}.`);
    announce(`Saved at revision ${revision}`);
    this.#onChange();
    return true;
  }

  /** What was to be made is a key now: the address names it. */
  async #take(key) {
    if (!this.#isNew) return;
    this.#key = key;
    this.#isNew = false;
    await way.go({ key, isNew: false }, { replaces: true });
  }

  async #remove() {
    const button = this.#parts.remove;
    if (button.dataset.sure === undefined) {
      button.dataset.sure = "";
      setText(button, "Really delete?");
      setTimeout(() => (delete button.dataset.sure, setText(button, "Delete")), 4000);
      return;
    }
    await this.#during(this.#delete());
  }

  async #delete() {
    const done = await this.#write("DELETE", this.#key, "", this.#item);
    if (!done) return;
    this.#close();
    await way.go({ key: null }, { replaces: true });
    announce(`Deleted at revision ${done.revision}`);
    this.#onChange();
  }

  /** The answer of a write that took effect on `item`, else null after saying why not. */
  async #write(method, key, query, item, value, ttl) {
    const condition = item ? { "If-Match": `"${item.mod_revision}"` } : { "If-None-Match": "*" };
    const signature = JSON.stringify([method, hex(key), query, condition, value ? hex(value) : null]);
    // Pressed again after an unknown outcome it is the same write, and happens once.
    if (this.#attempt?.signature !== signature) this.#attempt = { signature, id: hex(crypto.getRandomValues(new Uint8Array(16))), value };
    const done = method === "PUT" ? "saved" : "deleted";
    const unknown = (why) => this.#say("error", `It is unknown whether this was ${done}: ${why}. Trying again is safe: it will not happen twice.`);
    try {
      const headers = { ...condition, "Idempotency-Key": this.#attempt.id };
      const answer = await api.json(`v1/k/${base64url(key)}${query}`, { method, headers, body: value });
      this.#attempt = null;
      return answer;
    } catch (error) {
      if (!(error instanceof Problem)) unknown("the node did not answer");
      else if (error.outcome === "unknown") unknown(error.message);
      else {
        this.#attempt = null;
        if (error.code === "condition_failed") await this.#conflict(key, value, ttl);
        else this.#say("error", `Not ${done}: ${error.message}.`);
      }
      return null;
    }
  }

  /** Somebody else wrote first: both values, and the choice. */
  async #conflict(key, mine, ttl) {
    const now = await this.#read(key).catch(() => undefined);
    if (now === undefined) return this.#say("error", "The key was changed by somebody else, and cannot be read just now. Nothing was written.");
    const again = lifeField("ttl-again", ttl || this.#lease?.ttl);
    const put = () => this.#during(this.#store(key, mine, now, now ? ttl : again.value.trim()));
    const take = () => {
      if (now) this.#show(now), this.#take(key);
      else this.#close(), way.go({ key: null, isNew: false }, { replaces: true });
    };
    this.#say("warn",
      el("p", {}, el("b", {}, "Conflict. "), this.#item ? "Somebody else changed this key after you read it. Nothing was written." : "This key exists already. Nothing was written."),
      el("div", { class: "both" },
        side(mine ? "Yours, not saved" : "Yours: delete it", "mine", mine),
        side(now ? `Stored now, at revision ${count(now.mod_revision)}` : "Stored now: the key is gone", "theirs", now?.value)),
      now || !mine ? "" : el("label", {}, "Vanishes after", again),
      el("div", { class: "actions" }, el("button", { onclick: take }, "Take what is stored"), el("span", { class: "spacer" }),
        mine ? el("button", { class: "danger", onclick: put }, now ? `Overwrite revision ${count(now.mod_revision)}` : "Make it again") : ""));
    announce("Conflict: the key was changed by somebody else. Both values are shown.");
    this.#parts.notice.querySelector("button").focus();
  }

  #say(kind, ...parts) {
    const box = this.#parts.notice;
    box.className = `note ${kind}`;
    box.hidden = false;
    setChildren(box, ...parts);
  }
}

const said = (error) => (error instanceof Problem ? error.message : "the node does not answer");

const leave = () => way.go({ key: null, isNew: false });

const lifeField = (id, value = "") => el("input", { id, value, placeholder: "never, or 30s, 1.5h, 7d", ...PLAIN });

/** One of two values that are in conflict. */
function side(title, id, bytes) {
  const { text, note } = bytes ? asFits(bytes) : { text: "", note: "" };
  const more = text.length > SHOWN_MAX ? `The beginning; it has ${size(bytes.length)}.` : "";
  return el("div", {}, el("h3", {}, title), el("pre", { id }, text.slice(0, SHOWN_MAX)), el("p", { class: "muted" }, `${note} ${more}`.trim()));
}

function facts(item, lease) {
  const pairs = [
    ["Revision", count(item.mod_revision)], ["Created at", count(item.create_revision)], ["Version", count(item.version)],
    ["Size", size(item.value.length)], ["Vanishes", lease ? `in ${duration(lease.remaining)}` : item.lease === "0" ? "never" : "with its lease"],
    ["Lease", item.lease === "0" ? null : item.lease],
  ];
  return pairs.filter(([, value]) => value).map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)));
}
