// The state of the key that is open in the editor, and the reads and writes that change it.
//
// A save writes exactly the name and the text that are on screen. So this state has no copy of
// either, and `save` is the only way to write a value: restoring an old one first puts it in the field.
// Saves are conditional, so they never overwrite an unseen change, and repeating one is safe.

import { UnknownOutcome, api, errorText, failureText } from "./api.js";
import { base64url, decode, encode, same } from "./bytes.js";
import { confirmed, count, el, label, preview } from "./dom.js";
import { INVALID_HEX } from "./field.js";
import { fromLine } from "./formats.js";
import { lastValue, readKey } from "./history.js";
import { Deadlines, NO_LEASE, leasesOf } from "./leases.js";
import { isJson, jsonError } from "./values.js";

const EMPTY = encode("");
export const GONE = "The key was deleted or has expired.";

export class OpenKey {
  key; // null until a new key has been created
  isLoaded;
  stored = null; // the latest item that was read or written; null if the key does not exist
  lease = null; // of `stored`: {ttl, remaining}
  last = null; // the last item of a deleted key
  asksForTtl = true; // from when the key is missing until the field's text is, or is based on, a stored item
  conflict = null; // {key, item}: what a write found instead of `#base`
  message = null; // {kind, text, isUnknown}
  writing = null; // promise of the write in progress
  #base = null; // the item on which the text in the field is based
  #unconfirmed = []; // {key, value} of saves whose outcome is unknown
  #isLastKnown = false;
  #isRefreshing = false;
  #fields;
  #onChange;

  /** `fields` has the inputs `name` and `ttl`, and the ValueField `value`. */
  constructor(key, fields, onChange) {
    [this.key, this.isLoaded, this.#fields, this.#onChange] = [key, key === null, fields, onChange];
  }

  /** Whether the text in the field may exist nowhere else. */
  get isUnsaved() {
    const safe = this.#base ? [this.#base.value] : [EMPTY, this.last?.value ?? EMPTY];
    return this.#unconfirmed.length > 0 || this.conflict !== null || !this.#fields.value.holds(...safe);
  }

  tell(kind, text, isUnknown = false) {
    this.message = { kind, text, isUnknown };
    this.#onChange();
  }

  onInput() {
    if (this.message?.kind === "ok") this.message = null;
    if (this.conflict && !same(this.conflict.key, this.#name)) this.conflict = null;
    this.#onChange();
  }

  get #name() {
    return this.key ?? fromLine(this.#fields.name.value);
  }

  /** Put `value` in the field, as an edit of the item `base`. */
  use(value, base = this.stored) {
    this.#fields.value.show(value);
    if (base !== this.#base) this.#unconfirmed = [];
    [this.#base, this.asksForTtl, this.conflict, this.message] = [base, !base, null, null];
    this.#onChange();
  }

  /** Resolve a conflict in favor of the other client. */
  useStored() {
    if (!this.key) [this.key, this.stored] = [this.conflict.key, this.conflict.item];
    this.use(this.stored?.value ?? EMPTY);
  }

  // ---- reading

  /** Check for changes. If `hasChanged`, the key may also have come and gone since the last check. */
  async refresh(hasChanged = false) {
    if (hasChanged) this.#isLastKnown = false;
    if (!this.key || this.#isRefreshing || this.writing) return;
    this.#isRefreshing = true;
    try {
      await this.#readItem();
      await (this.stored ? this.#readLease(this.stored) : this.#readLast());
      this.#onChange();
    } catch (error) {
      // The next poll retries.
      if (!this.isLoaded) this.tell("error", `Could not load the key: ${errorText(error)}. Retrying.`);
    } finally {
      this.#isRefreshing = false;
    }
  }

  async #readItem() {
    const known = this.stored;
    if (known) {
      const now = await readKey(this.key, "&keys_only=true");
      if (now?.mod_revision === known.mod_revision) return void (known.lease = now.lease);
    }
    const item = await readKey(this.key);
    // A write that has started in the meantime knows better.
    if (known === this.stored && !this.writing) this.#observe(item);
  }

  async #readLease(item) {
    const lease = item.lease && (await leasesOf([item])).get(item.lease);
    // If the lease has just ended, the key's deletion follows, and needs its TTL.
    if (item === this.stored && lease) this.lease = lease;
  }

  async #readLast() {
    if (this.#isLastKnown) return;
    const found = await lastValue(this.key);
    this.#isLastKnown = true;
    if (!found || this.stored) return;
    if (!this.last) this.#fields.ttl.value ||= new Deadlines().timeLeft(found.item.lease) ?? "";
    this.last = found.item;
  }

  /** Take note of the item that is stored now. The field shows its value, unless it has unsaved text. */
  #observe(item) {
    const [known, wasLoaded] = [this.stored, this.isLoaded];
    if (wasLoaded && item?.mod_revision === known?.mod_revision) return;
    this.isLoaded = true;
    if (this.#isOwn(item)) return this.#onSaved(item);
    this.#setStored(item);
    if (!item) return this.tell("warn", wasLoaded ? GONE : "This key does not exist. Saving will create it.");
    if (this.isUnsaved && !this.#fields.value.holds(item.value)) return this.tell("warn", `${changeText(known, item)} Saving will show both values.`);
    this.use(item.value);
    if (wasLoaded) this.tell("", changeText(known, item));
  }

  #setStored(item) {
    // Recreating a key that used to expire should not make it permanent by accident.
    if (!item && !this.asksForTtl) [this.asksForTtl, this.#fields.ttl.value] = [true, this.lease?.ttl ?? ""];
    if (item?.lease !== this.stored?.lease) this.lease = null;
    [this.last, this.#isLastKnown] = [item ? null : this.stored, false];
    this.stored = item;
  }

  #isOwn(item) {
    return item !== null && this.#unconfirmed.some(({ key, value }) => same(key, item.key) && same(value, item.value));
  }

  // ---- writing

  /** Save what is on screen, and return whether that succeeded. `overwrites` replaces the item of the conflict. */
  async save(overwrites = false) {
    const [key, value] = [this.#name, this.#fields.value.bytes];
    const ttl = this.asksForTtl ? this.#fields.ttl.value.trim() : "";
    const over = overwrites ? this.conflict.item : this.#base;
    if (!key.length || !value) return this.tell("error", value ? "The key must not be empty." : INVALID_HEX), false;
    return this.#exclusively("saved", async () => {
      const error = over && isJson(decode(over.value)) && jsonError(decode(value) ?? "");
      if (error && !(await confirmed("Save invalid JSON?", "Save anyway", `The stored value is valid JSON, but the new one is not: ${error}`))) return false;
      return this.#put(key, value, ttl, over);
    });
  }

  /** Put the value of an earlier `item` in the field, and save it in place of `base`. */
  async restore(item, base = this.stored) {
    this.use(item.value, base);
    const text = `${base ? "Rolled back to" : "Restored"} the value of revision ${count(item.mod_revision)}.`;
    if (await this.save()) this.tell("ok", `${text} ${this.message.text}`);
  }

  /** Replace the item `over`, or create the key if it is null. Without a `ttl`, the lease stays. */
  async #put(key, value, ttl, over) {
    const { lease, query } = await expiryOf(key, ttl, over);
    try {
      const { revision, version } = await api.write("PUT", `v1/k/${base64url(key)}${query}`, { headers: conditionOn(over), body: value });
      this.#onSaved({ key, value, create_revision: over?.create_revision ?? revision, mod_revision: revision, version, lease });
      return true;
    } catch (error) {
      if (error instanceof UnknownOutcome) this.#unconfirmed.push({ key, value });
      if (error.code !== "condition_failed") throw error;
    }
    const item = await readKey(key);
    if (!this.#isOwn(item)) return this.#onConflict(key, item), false;
    this.#onSaved(item);
    return same(item.value, value) || this.#put(key, value, "", item);
  }

  /** The field is left alone, because the user may have kept typing. */
  #onSaved(item) {
    this.#setStored(item);
    [this.key, this.#base, this.asksForTtl, this.conflict, this.#unconfirmed] = [item.key, item, false, null, []];
    this.tell("ok", `Saved at revision ${count(item.mod_revision)}.${this.isUnsaved ? " Your later changes are not saved yet." : ""}`);
  }

  #onConflict(key, item) {
    if (this.key && item?.mod_revision !== this.stored?.mod_revision) this.#setStored(item);
    [this.conflict, this.message] = [{ key, item }, null];
  }

  /** Delete the key after a confirmation, and after a second one if it has changed. The text stays in the field. */
  remove() {
    const [seen, { lease }] = [this.conflict?.item ?? this.#base, this.stored];
    const undo = `You can restore its value while the history lasts${lease === NO_LEASE ? "" : ", but not its lease"}.`;
    return this.#exclusively("deleted", async () => {
      if (!(await confirmed("Delete this key?", "Delete", `This deletes ${label(this.key)}. ${undo}`))) return false;
      try {
        if (seen) return await this.#delete(conditionOn(seen));
      } catch (error) {
        if (error.code !== "condition_failed") throw error;
      }
      this.#observe(await readKey(this.key));
      if (!this.stored) return this.tell("warn", GONE), false;
      this.tell("warn", "Not deleted: the key has changed since you opened it.");
      // Without a condition, or a key that keeps changing could never be deleted.
      const text = `Another client has changed ${label(this.key)} to: ${preview(this.stored.value)}`;
      return (await confirmed("Delete it anyway?", "Delete anyway", el("p", {}, text), undo)) && this.#delete({});
    });
  }

  async #delete(headers) {
    const { revision, deleted } = await api.write("DELETE", `v1/k/${base64url(this.key)}`, { headers });
    this.#setStored(null);
    [this.#base, this.conflict] = [null, null];
    this.tell("ok", deleted ? `Deleted at revision ${count(revision)}.` : GONE);
    return true;
  }

  /** Run one write at a time, and report a failure to get it `done`. */
  async #exclusively(done, write) {
    if (this.writing) return false;
    this.message = null;
    this.writing = write().catch((error) => (this.tell("error", failureText(error, done), error instanceof UnknownOutcome), false));
    this.#onChange();
    const isDone = await this.writing;
    this.writing = null;
    this.#onChange();
    this.refresh();
    return isDone;
  }
}

const conditionOn = (item) => (item ? { "If-Match": `"${item.mod_revision}"` } : { "If-None-Match": "*" });

/** Return the query of a put, and the lease that the key then has, which is unknown with a TTL. */
async function expiryOf(key, ttl, over) {
  if (ttl && ttl.toLowerCase() !== "never") return { query: `?ttl=${encodeURIComponent(ttl)}` };
  // If the key has changed since `over`, this reads the wrong lease, but the put fails anyway.
  const lease = ttl || !over ? NO_LEASE : over.lease ?? (await readKey(key, "&keys_only=true"))?.lease ?? NO_LEASE;
  return { lease, query: lease === NO_LEASE ? "" : `?lease=${lease}` };
}

/** A creation names no author, because restoring a folder on this page is one. */
function changeText(before, after) {
  return `${after.create_revision === before?.create_revision ? "Modified by another client" : "Created again"} at revision ${count(after.mod_revision)}.`;
}
