// The editor for one key. Writes are conditional, so they never overwrite an unseen change.

import { ApiError, api, errorText } from "./api.js";
import { base64url, decode, encode, hex, same } from "./bytes.js";
import { announce, byId, confirmed, count, duration, el, label, preview, setAttribute, setChildren, setText, size } from "./dom.js";
import { asHex, asText, bestFormat, fromLine, toLine } from "./field.js";
import { lastDeletion, readKey, versionBefore } from "./history.js";
import { router } from "./router.js";
import { diffLines, formatJson, isJson, jsonError } from "./values.js";

const POLL_MS = 2000; // detects changes outside the watched prefix
const SHOWN_MAX = 256 * 1024; // characters of a value shown in a conflict
const DIFF_LINES_MAX = 2000;
const VERSIONS_PAGE = 10;
const ROLLBACK_DELAY_MS = 1500; // a change must be on the screen this long to count as seen
const EMPTY = encode("");
const INVALID_HEX = "Invalid hex: expected two digits per byte.";
const PLAIN = { spellcheck: "false", autocapitalize: "off", autocomplete: "off" };

export class Editor {
  #box;
  #onChange;
  #key = null; // null if no key is open, or for a new key
  #isNew = false;
  #item = null; // the last known stored item; null if it does not exist
  #past = null; // an earlier version that is shown instead
  #lease = null; // {ttl, remaining}, or null if absent or not readable
  #format = null; // text or hex; see field.js
  #parts = null; // the form's elements, once rendered
  #notifiedRevision = null; // the newer revision that the user was notified of; undefined for a deletion
  #unseen = null; // {item, until}: the item that was stored before a change that just arrived
  #isRefreshing = false;
  #writing = null; // promise of the write in progress
  #attempt = null; // {signature, id, value}: reuses the Idempotency-Key until the outcome is known
  #generation = 0; // changes with the open key, so that late responses are dropped

  constructor(box, onChange) {
    this.#box = box;
    this.#onChange = onChange;
    this.#close();
    setInterval(() => document.hidden || this.refresh(), POLL_MS);
    window.addEventListener("beforeunload", (event) => (this.#writing || this.isEdited) && event.preventDefault());
  }

  isAt({ key, isNew }) {
    return isNew === this.#isNew && (key && this.#key ? same(key, this.#key) : key === this.#key);
  }

  show(route) {
    if (this.isAt(route)) return;
    this.#close();
    if (route.isNew) this.#create(route.prefix);
    else if (route.key) this.#open(route.key);
  }

  focus() {
    this.#parts?.value.focus();
  }

  #close() {
    this.#generation += 1;
    this.#key = this.#item = this.#past = this.#lease = this.#format = this.#parts = null;
    this.#notifiedRevision = this.#attempt = this.#unseen = null;
    this.#isNew = false;
    this.#box.replaceChildren(el("header", {}, el("h2", { id: "detail-title" }, "No key is open")),
      el("p", { class: "muted" }, "Select a key to see its value and history, or press n to create one."));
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

  /** Load the open key. `refresh` retries after a failure. */
  async #load() {
    const generation = this.#generation;
    try {
      const item = await readKey(this.#key);
      if (generation !== this.#generation || this.#parts) return; // an earlier attempt succeeded, and the user may be editing
      this.#show(item);
      if (item === null) await this.#offerRestore("This key does not exist. Saving will create it.");
      await this.#refreshLease();
    } catch (error) {
      if (generation === this.#generation) setText(byId("notice"), `Could not load the key: ${errorText(error)}. Retrying.`);
    }
  }

  get isEdited() {
    if (!this.#parts || this.#past) return false;
    const bytes = this.#format.read(this.#parts.value.value);
    return bytes === null || !same(bytes, this.#item?.value ?? EMPTY);
  }

  get #hasNewKeyInput() {
    const { name, ttl } = this.#parts ?? {};
    return this.#parts !== null && !this.#item && (name.value !== name.defaultValue || ttl.value !== "");
  }

  /** Return whether the editor can be closed, prompting if there are unsaved edits. */
  async canLeave() {
    await this.#writing;
    if (!this.isEdited && !this.#hasNewKeyInput) return true;
    const dialog = byId("unsaved");
    if (dialog.open) return false;
    setText(byId("unsaved-text"), this.#isNew ? "The new key has not been saved." : `Your changes to ${label(this.#key)} have not been saved.`);
    dialog.returnValue = "";
    dialog.showModal();
    await new Promise((done) => dialog.addEventListener("close", done, { once: true }));
    return dialog.returnValue === "save" ? this.save() : dialog.returnValue === "discard";
  }

  /** Check the open key for changes. `hint` is the key of a watch event. */
  async refresh(hint = this.#key) {
    if (this.#isRefreshing || this.#writing || !this.#key || !same(hint, this.#key)) return;
    this.#isRefreshing = true;
    try {
      await (this.#parts ? this.#compare() : this.#load());
    } catch {
      // The next poll retries, and saving is conditional anyway.
    } finally {
      this.#isRefreshing = false;
    }
  }

  async #compare() {
    const [generation, known] = [this.#generation, this.#item];
    const isStale = () => generation !== this.#generation || known !== this.#item || this.#writing;
    const now = await readKey(this.#key, "&keys_only=true");
    if (isStale()) return;
    if (now?.mod_revision === known?.mod_revision) {
      if (now) known.lease = now.lease;
      return this.#refreshLease();
    }
    if (now?.mod_revision === this.#notifiedRevision) return;
    const item = now && (await readKey(this.#key));
    // Leave a displayed conflict alone; overwriting would detect the newer change.
    if (isStale() || byId("theirs")) return;
    this.#notifiedRevision = item?.mod_revision;
    this.#notifyChange(item);
  }

  #notifyChange(item) {
    const isMine = (bytes) => bytes && item && same(bytes, item.value);
    if (isMine(this.#attempt?.value) || (this.isEdited && isMine(this.#format.read(this.#parts.value.value)))) {
      this.#item = item;
      this.#update();
      return this.#notify("ok", `Your change was saved at revision ${count(item.mod_revision)}.`);
    }
    const text = item ? `Modified by another client at revision ${count(item.mod_revision)}.` : "The key was deleted or has expired.";
    if (this.isEdited) this.#notify("warn", `${text} Saving will show both values.`);
    else if (!item) this.#offerRestore(text);
    else {
      if (this.#past) {
        const seen = Date.now() < this.#unseen?.until ? this.#unseen.item : this.#item;
        this.#unseen = { item: seen, until: Date.now() + ROLLBACK_DELAY_MS };
        this.#item = item;
        this.#update();
      } else this.#show(item);
      this.#notify("", text);
    }
  }

  /** Show `text` for a missing key, and offer its last value if the history has it. */
  async #offerRestore(text) {
    const [generation, key] = [this.#generation, this.#key];
    this.#notify("warn", text);
    const notice = this.#parts.notice.firstChild;
    const deleted = await lastDeletion(key).catch(() => null);
    const last = deleted && (await versionBefore(key, deleted).catch(() => null));
    if (!last || generation !== this.#generation || !notice.isConnected) return;
    const restore = async () => {
      if (this.isEdited && !(await this.canLeave())) return;
      const ttl = this.#parts.ttl.value.trim();
      this.#show(null);
      if (!(await this.#exclusively(this.#store(key, last.value, null, ttl)))) return;
      this.#show(this.#item);
      this.#notify("ok", `Restored the value of revision ${count(last.mod_revision)}.`);
    };
    this.#notify("warn", el("p", {}, `${text} Its last value, until revision ${count(deleted.mod_revision)}:`),
      el("pre", { id: "last-value" }, bestFormat(last.value).text.slice(0, SHOWN_MAX)),
      el("div", { class: "actions" }, el("button", { id: "undelete", class: "primary", onclick: restore }, "Restore this value"),
        last.lease === "0" ? null : "Its lease is not restored."));
  }

  /** Update the remaining TTL. Listing leases avoids fetching all keys of this one. */
  async #refreshLease() {
    const item = this.#item;
    if (!item?.lease || item.lease === "0") return;
    const before = (BigInt(`0x${item.lease}`) - 1n).toString(16).padStart(16, "0");
    const found = await api.json(`v1/leases?limit=1&cursor=${before}`).catch(() => null);
    if (item !== this.#item) return;
    this.#lease = found?.leases.find((lease) => lease.id === item.lease) ?? null;
    this.#update();
  }

  #header() {
    return el("header", {},
      el("button", { class: "quiet back", onclick: leave }, "‹ Keys"),
      el("h2", { id: "detail-title", class: "key" }, this.#key ? label(this.#key) : "New key"),
      el("span", { class: "spacer" }), el("button", { class: "quiet", onclick: leave, "aria-label": "Close", title: "Close (Esc)" }, "✕"));
  }

  #render() {
    const quiet = (text, onclick, title) => el("button", { class: "quiet", onclick, title }, text);
    const parts = (this.#parts = {
      name: el("input", { id: "name", ...PLAIN }),
      ttl: ttlField("ttl"),
      facts: el("dl", { class: "facts" }),
      pastNote: el("p", { class: "note warn" }),
      text: quiet("Text", () => this.#setFormat(asText)),
      hex: quiet("Hex", () => this.#setFormat(asHex)),
      indent: quiet("Format JSON", () => this.#formatJson()),
      diff: el("pre", { id: "diff", tabindex: 0, role: "group", "aria-label": "Differences" }),
      rollBack: el("button", { id: "roll-back", class: "primary", onclick: () => this.#rollBack() }, "Roll back to this value"),
      formatNote: el("span", { class: "muted" }),
      older: quiet("‹ Older", () => this.#older(), "Show the previous version"),
      list: quiet("Versions", () => (parts.versions.hidden ? this.#listVersions() : (parts.versions.hidden = true)), "List the versions"),
      versions: el("ol", { id: "versions", class: "rows", "aria-label": "Versions, newest first", hidden: true }),
      current: quiet("Current", () => this.#show(this.#item)),
      value: el("textarea", { id: "value", "aria-label": "Value", rows: 10, ...PLAIN }),
      notice: el("div", { id: "notice", role: "status", hidden: true }),
      remove: el("button", { id: "delete", class: "danger", onclick: () => this.#remove() }, "Delete"),
      restore: el("button", { onclick: () => this.#restore() }, "Edit from this value"),
      save: el("button", { id: "save", class: "primary", onclick: () => this.save(), title: "Ctrl S" }),
    });
    parts.value.addEventListener("input", () => this.#updateIndent());
    parts.names = el("label", {}, "Key", parts.name);
    parts.ttlLabel = el("label", {}, "Expires after", parts.ttl);
    this.#box.replaceChildren(this.#header(), el("div", { class: "new-key-fields" }, parts.names, parts.ttlLabel), parts.facts, parts.pastNote, parts.diff,
      el("div", { class: "formats", role: "group", "aria-label": "Show as" }, parts.text, parts.hex, parts.indent, parts.formatNote, el("span", { class: "spacer" }), parts.list, parts.older, parts.current),
      parts.versions, parts.value, parts.notice,
      el("div", { class: "actions" }, parts.remove, parts.restore, el("span", { class: "spacer" }), parts.rollBack, parts.save));
  }

  /** Replace the field's content with `item`, which is null for a missing key. */
  #show(item) {
    if (!item || item.lease !== this.#item?.lease) this.#lease = null;
    this.#item = item;
    this.#past = null;
    if (!this.#parts) this.#render();
    this.#fill(bestFormat(item ? item.value : EMPTY));
  }

  #fill(format) {
    this.#format = format;
    // Assigning identical text would move the cursor.
    if (this.#parts.value.value !== format.text) this.#parts.value.value = format.text;
    this.#parts.notice.hidden = true;
    this.#parts.notice.replaceChildren();
    this.#update();
  }

  /** Update everything except the value and the notice. */
  #update() {
    const [parts, item, past] = [this.#parts, this.#item, this.#past];
    const shown = past ?? item;
    setText(byId("detail-title"), this.#key ? label(this.#key) : "New key");
    parts.names.hidden = !this.#isNew;
    parts.ttlLabel.hidden = item !== null;
    parts.facts.hidden = !shown;
    if (shown) parts.facts.replaceChildren(...facts(shown, past ? null : this.#lease));
    parts.pastNote.hidden = parts.diff.hidden = parts.rollBack.hidden = !past;
    parts.save.hidden = past !== null;
    parts.rollBack.disabled = this.#writing !== null;
    parts.diff.replaceChildren(...(past ? diffRows(past.value, item?.value ?? EMPTY) : []));
    this.#updateIndent();
    setText(parts.pastNote, past ? `This is the value as of revision ${count(past.mod_revision)}, not the current one. Changes since then:` : "");
    setAttribute(parts.text, "aria-pressed", String(this.#format.name === "text"));
    setAttribute(parts.hex, "aria-pressed", String(this.#format.name === "hex"));
    setText(parts.formatNote, this.#format.note);
    parts.older.hidden = parts.current.hidden = !past && (!item || item.create_revision === item.mod_revision);
    parts.older.disabled = shown?.create_revision === shown?.mod_revision;
    parts.current.disabled = !past;
    parts.list.hidden = this.#isNew;
    // The list starts at the version that was current when it was opened.
    if (parts.versions.dataset.from !== String(item?.mod_revision)) parts.versions.hidden = true;
    for (const row of parts.versions.querySelectorAll("[data-revision]")) setAttribute(row, "aria-current", String(row.dataset.revision === String(shown?.mod_revision)));
    parts.value.readOnly = past !== null;
    parts.remove.hidden = !item || past !== null;
    parts.restore.hidden = !past;
    parts.save.disabled = past !== null || this.#writing !== null;
    setText(parts.save, this.#writing ? "Saving…" : this.#isNew ? "Create" : "Save");
  }

  #updateIndent() {
    this.#parts.indent.hidden = this.#past !== null || this.#format.name !== "text" || !/^\s*[[{]/.test(this.#parts.value.value);
  }

  #formatJson() {
    const text = decode(this.#format.read(this.#parts.value.value));
    const error = jsonError(text);
    if (error) this.#notify("error", `Invalid JSON: ${error}`);
    else this.#fill(bestFormat(encode(formatJson(text))));
  }

  #setFormat(as) {
    const bytes = this.#format.read(this.#parts.value.value);
    const format = bytes && as(bytes);
    if (format) this.#fill(format);
    else if (!bytes) this.#notify("error", INVALID_HEX);
    else this.#notify("error", decode(bytes) === null ? "These bytes are not UTF-8 text." : "This value cannot be edited as text without ambiguity.");
  }

  async #older() {
    if (!(await this.canLeave())) return;
    if (!this.#past) this.#show(this.#item);
    const generation = this.#generation;
    try {
      const past = await readKey(this.#key, `&revision=${(this.#past ?? this.#item).mod_revision - 1}`);
      if (generation !== this.#generation || this.isEdited) return;
      if (past === null) return this.#notify("warn", "The key did not exist before this version.");
      this.#past = past;
      this.#fill(bestFormat(past.value));
    } catch (error) {
      if (generation !== this.#generation) return;
      this.#notify("warn", historyError(error));
    }
  }

  /** List a page of versions: the newest ones, or those from `next` on. */
  async #listVersions(next) {
    const [key, item, list] = [this.#key, this.#item, this.#parts.versions];
    const end = el("li", { class: "muted" }, "Loading…");
    if (next) list.lastChild.replaceWith(end);
    else list.replaceChildren(end);
    list.dataset.from = item?.mod_revision;
    list.hidden = false;
    try {
      let version = next ?? item ?? (await lastDeletion(key));
      for (let listed = 0; version && listed < VERSIONS_PAGE && end.isConnected; listed++) {
        end.before(this.#versionRow(version));
        version = await versionBefore(key, version);
      }
      setChildren(end, version ? el("button", { class: "link", onclick: () => this.#listVersions(version) }, "Show more") : "No earlier versions are in the history.");
    } catch (error) {
      setText(end, historyError(error));
    }
  }

  #versionRow(version) {
    const show = async () => {
      if (!(await this.canLeave())) return;
      this.#show(this.#item);
      if (version.mod_revision === this.#item?.mod_revision) return;
      this.#past = version;
      this.#fill(bestFormat(version.value));
    };
    return el("li", {}, el("button", { "data-revision": version.mod_revision, "aria-current": String(version === this.#item), disabled: version.isDeletion, onclick: show },
      el("span", { class: "muted revision" }, `revision ${count(version.mod_revision)}`),
      el("span", { class: "name" }, version.isDeletion ? el("i", {}, "deleted") : preview(version.value))));
  }

  async #rollBack() {
    const { value, mod_revision: revision } = this.#past;
    const seen = Date.now() < this.#unseen?.until ? this.#unseen.item : this.#item;
    this.#past = this.#unseen = null;
    if (await this.#exclusively(this.#store(this.#key, value, seen, ""))) this.#notify("ok", `Rolled back to the value of revision ${count(revision)}.`);
  }

  #restore() {
    this.#past = null;
    this.#update();
    this.focus();
  }

  /** Save the value if the key has not changed, and return whether that succeeded. */
  async save() {
    if (!this.#parts || this.#parts.save.disabled) return false;
    const key = this.#key ?? fromLine(this.#parts.name.value);
    const value = this.#format.read(this.#parts.value.value);
    if (!key.length) this.#notify("error", "The key must not be empty.");
    else if (!value) this.#notify("error", INVALID_HEX);
    else return this.#exclusively(this.#confirmAndStore(key, value));
    return false;
  }

  async #confirmAndStore(key, value) {
    const item = this.#item;
    const error = item && isJson(decode(item.value)) && jsonError(decode(value) ?? "");
    if (error && !(await confirmed("Save invalid JSON?", `The stored value is valid JSON, but the new one is not: ${error}`, "Save anyway"))) return false;
    return this.#store(key, value, item, item ? "" : this.#parts.ttl.value.trim());
  }

  /** Make navigation and further writes wait for `work`. */
  async #exclusively(work) {
    this.#writing = work;
    this.#update();
    try {
      return await work;
    } finally {
      this.#writing = null;
      if (this.#parts) this.#update();
      this.refresh();
    }
  }

  /** Replace `item` (null to create), keeping its lease unless `ttl` is given. */
  async #store(key, value, item, ttl) {
    const lease = ttl ? null : item ? item.lease ?? (await readKey(key, `&revision=${item.mod_revision}`).catch(() => null))?.lease : "0";
    if (lease === undefined) return this.#notify("error", "Not saved: the node is not responding.");
    const expiry = ttl ? `?ttl=${encodeURIComponent(ttl)}` : lease === "0" ? "" : `?lease=${lease}`;
    const done = await this.#write("PUT", key, expiry, item, value, ttl);
    if (!done) return false;
    // Leave the field alone: the user may have kept typing.
    const { revision, version } = done;
    this.#item = { key, value, create_revision: item?.create_revision ?? revision, mod_revision: revision, version, lease };
    await this.#adoptKey(key);
    this.#notify("ok", `Saved at revision ${count(revision)}.`);
    announce(`Saved at revision ${revision}`);
    this.#onChange();
    return true;
  }

  /** Switch from the new-key form to the key that was created. */
  async #adoptKey(key) {
    if (!this.#isNew) return;
    this.#key = key;
    this.#isNew = false;
    await router.go({ key, isNew: false }, { replaces: true });
  }

  async #remove() {
    const button = this.#parts.remove;
    if (button.dataset.confirming === undefined) {
      button.dataset.confirming = "";
      setText(button, "Really delete?");
      setTimeout(() => (delete button.dataset.confirming, setText(button, "Delete")), 4000);
      return;
    }
    await this.#exclusively(this.#delete());
  }

  async #delete() {
    const done = await this.#write("DELETE", this.#key, "", this.#item);
    if (!done) return;
    this.#close();
    await router.go({ key: null }, { replaces: true });
    announce(`Deleted at revision ${done.revision}`);
    this.#onChange();
  }

  /** Write conditionally on `item`. Return the response, or show the error and return null. */
  async #write(method, key, query, item, value, ttl) {
    const condition = item ? { "If-Match": `"${item.mod_revision}"` } : { "If-None-Match": "*" };
    const signature = JSON.stringify([method, hex(key), query, condition, value ? hex(value) : null]);
    // Repeating a write whose outcome is unknown must reuse its idempotency key.
    if (this.#attempt?.signature !== signature) this.#attempt = { signature, id: hex(crypto.getRandomValues(new Uint8Array(16))), value };
    const done = method === "PUT" ? "saved" : "deleted";
    const unknown = (why) => this.#notify("error", `It is unknown whether this was ${done}: ${why}. Retrying is safe: the write is applied only once.`);
    try {
      const headers = { ...condition, "Idempotency-Key": this.#attempt.id };
      const response = await api.json(`v1/k/${base64url(key)}${query}`, { method, headers, body: value });
      this.#attempt = null;
      return response;
    } catch (error) {
      if (!(error instanceof ApiError)) unknown("the node did not respond");
      else if (error.outcome === "unknown") unknown(error.message);
      else {
        this.#attempt = null;
        if (error.code === "condition_failed") await this.#conflict(key, value, ttl);
        else this.#notify("error", `Not ${done}: ${error.message}.`);
      }
      return null;
    }
  }

  /** Show both values of a conflict and let the user choose. */
  async #conflict(key, mine, ttl) {
    const now = await readKey(key).catch(() => undefined);
    if (now === undefined) return this.#notify("error", "Another client changed the key, and it could not be reloaded. Nothing was written.");
    const ttlInput = ttlField("ttl-again", ttl || this.#lease?.ttl);
    const put = () => this.#exclusively(this.#store(key, mine, now, now ? ttl : ttlInput.value.trim()));
    const useStored = () => {
      if (now) this.#show(now), this.#adoptKey(key);
      else this.#close(), router.go({ key: null, isNew: false }, { replaces: true });
    };
    this.#notify("warn",
      el("p", {}, el("b", {}, "Conflict. "), this.#item ? "Another client changed this key after you opened it. Nothing was written." : "This key already exists. Nothing was written."),
      el("div", { class: "both" },
        conflictSide(mine ? "Yours, not saved" : "Yours: delete it", "mine", mine),
        conflictSide(now ? `Stored now, at revision ${count(now.mod_revision)}` : "Stored now: deleted", "theirs", now?.value)),
      now || !mine ? "" : el("label", {}, "Expires after", ttlInput),
      el("div", { class: "actions" }, el("button", { onclick: useStored }, "Use the stored value"), el("span", { class: "spacer" }),
        mine ? el("button", { class: "danger", onclick: put }, now ? `Overwrite revision ${count(now.mod_revision)}` : "Recreate") : ""));
    announce("Conflict: another client changed the key. Both values are shown.");
    this.#parts.notice.querySelector("button").focus();
  }

  #notify(kind, ...parts) {
    const box = this.#parts.notice;
    box.className = `note ${kind}`;
    box.hidden = false;
    setChildren(box, ...parts);
  }
}

const historyError = (error) => (error.status === 410 ? "The history before this revision has been compacted." : errorText(error));

const leave = () => router.go({ key: null, isNew: false });

const ttlField = (id, value = "") => el("input", { id, value, placeholder: "never, or 30s, 1.5h, 7d", ...PLAIN });

function diffRows(before, after) {
  if (same(before, after)) return ["The values are identical."];
  const toFormat = asText(before) && asText(after) ? asText : asHex;
  const lines = diffLines(toFormat(before).text, toFormat(after).text);
  if (lines.length === 1) return ["Only line endings or invisible characters differ."];
  const rows = lines.slice(0, DIFF_LINES_MAX).map((line) => el("span", { class: { "+": "added", "-": "removed" }[line[0]] }, line));
  return lines.length > DIFF_LINES_MAX ? [...rows, "(truncated)"] : rows;
}

function conflictSide(title, id, bytes) {
  const { text, note } = bytes ? bestFormat(bytes) : { text: "", note: "" };
  const more = text.length > SHOWN_MAX ? `Truncated; the full size is ${size(bytes.length)}.` : "";
  return el("div", {}, el("h3", {}, title), el("pre", { id }, text.slice(0, SHOWN_MAX)), el("p", { class: "muted" }, `${note} ${more}`.trim()));
}

function facts(item, lease) {
  const pairs = [
    ["Revision", count(item.mod_revision)], ["Created at", count(item.create_revision)], ["Version", count(item.version)],
    ["Size", size(item.value.length)], ["Expires", lease ? `in ${duration(lease.remaining)}` : item.lease === "0" ? "never" : "with its lease"],
    ["Lease", item.lease === "0" ? null : item.lease],
  ];
  return pairs.filter(([, value]) => value).map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)));
}
