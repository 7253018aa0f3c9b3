// The controls that delete a folder, list its deletions, and restore their keys.

import { UnknownOutcome, api, errorText, failureText } from "./api.js";
import { SLASH, commonPrefix, encode, folderOf, percent, same } from "./bytes.js";
import { button, byId, confirmed, count, el, label, plural, setAttribute, setChildren, setText, sync } from "./dom.js";
import { Deadlines, NO_LEASE, leasesOf } from "./leases.js";
import { deletedItems, deletions, listKeys, restore } from "./undelete.js";

const NAMES_MAX = 1000;
const DELETIONS_MAX = 5; // of the latest ones, and of the largest ones, which expiries must not hide

export class Folder {
  #prefix = encode("");
  #total = null; // entries in the last complete list of this folder
  #search = null; // aborts the search for deletions, while they are shown
  #isBusy = false;

  constructor() {
    byId("delete-folder").addEventListener("click", () => this.#exclusively(() => this.#delete(this.#prefix)));
    byId("show-deleted").addEventListener("click", () => this.#showDeletions(!this.#search));
    byId("deleted-newer").addEventListener("click", () => this.#showDeletions(true));
  }

  /** A search replays the history, so it is repeated only on request. */
  onDeletion(revision) {
    const listed = Number(byId("deletions").firstChild?.dataset.key ?? 0);
    if (revision > listed) byId("deleted-newer").hidden = false;
  }

  /** Follow the list of keys. `total` is its number of entries, or null if it is not the whole folder. */
  show(prefix, total) {
    const isFolder = prefix.at(-1) === SLASH;
    byId("delete-folder").hidden = !isFolder || !total;
    if (!same(prefix, this.#prefix)) {
      [this.#prefix, this.#total] = [prefix, null];
      this.#showDeletions(false);
      // The offer to undo outlasts a move to another folder, since the deleted one is now empty.
      if (!this.#isBusy && !byId("undo-delete")) byId("folder-notice").hidden = true;
    }
    // Someone who opens an empty folder is probably looking for its keys.
    if (isFolder && total === 0 && this.#total === null) this.#showDeletions(true);
    if (total && this.#total === 0 && !byId("deletions").firstChild) this.#showDeletions(false);
    this.#total = total ?? this.#total;
  }

  async #exclusively(work) {
    if (this.#isBusy) return;
    this.#isBusy = true;
    await work().finally(() => (this.#isBusy = false));
  }

  /** Delete all keys under `prefix`. Asks again if the question has changed while it was open. */
  async #delete(prefix) {
    let items = [];
    try {
      for (let asked = null; ; ) {
        notify(`Counting the keys under ${label(prefix)}…`);
        items = await listKeys(prefix);
        const leased = items.filter((item) => item.lease !== NO_LEASE);
        const question = `${items.length} ${leased.length}`;
        if (question === asked) break;
        byId("folder-notice").hidden = true;
        if (!(await confirmDeletion(prefix, items.length, leased, asked !== null))) return;
        asked = question;
      }
      new Deadlines().remember(await leasesOf(items));
      const { deleted, revision } = await api.write("DELETE", `v1/kv?prefix=${percent(prefix)}`);
      notify(`Deleted ${plural(deleted, "key")} under ${label(prefix)}. `, deleted ? this.#restoreButton("Undo", prefix, revision, { id: "undo-delete" }) : null);
    } catch (error) {
      notify(failureText(error, "deleted"), error instanceof UnknownOutcome ? " If it was, you can restore it under Deleted." : null);
    }
    // A lease that has outlasted the delete is shared. Its keys may return only while it exists.
    leasesOf(items).then((shared) => new Deadlines().forget(shared), () => {});
  }

  async #showDeletions(isShown) {
    this.#search?.abort();
    this.#search = isShown ? new AbortController() : null;
    byId("deleted").hidden = !isShown;
    setAttribute(byId("show-deleted"), "aria-expanded", String(isShown));
    if (!isShown) return;
    const [prefix, { signal }] = [this.#prefix, this.#search];
    let [rows, total] = [[], 0];
    byId("deletions").replaceChildren();
    byId("deleted-newer").hidden = true;
    setText(byId("deleted-state"), "Searching the history…");
    try {
      for await (const { revision, keys } of deletions(prefix, signal)) {
        if (signal.aborted) return;
        total += 1;
        rows.unshift({ revision, size: keys.length, name: keys.length === 1 ? keys[0] : folderOf(commonPrefix(keys)) });
        const largest = rows.toSorted((one, other) => other.size - one.size).slice(0, DELETIONS_MAX);
        rows = rows.filter((row, at) => at < DELETIONS_MAX || largest.includes(row));
        sync(byId("deletions"), rows, (row) => String(row.revision), (row) => this.#deletionRow(prefix, row));
      }
      const summary = total > rows.length ? `The latest and the largest of ${count(total)} deletions.` : total ? "" : "No deleted keys were found in the history.";
      if (!signal.aborted) setText(byId("deleted-state"), summary);
    } catch (error) {
      if (!signal.aborted) setChildren(byId("deleted-state"), `Could not search the history: ${errorText(error)}. `, button("Try again", () => this.#showDeletions(true)));
    }
  }

  #deletionRow(prefix, { revision, size, name }) {
    const what = size === 1 ? label(name) : `${plural(size, "key")}${name.length ? ` under ${label(name)}` : ""}`;
    return el("li", {}, el("span", {}, what, el("span", { class: "muted" }, ` at revision ${count(revision)}`)),
      this.#restoreButton("Restore", prefix, revision, { "aria-label": `Restore ${what}` }));
  }

  #restoreButton(text, prefix, revision, attributes) {
    return button(text, () => this.#restore(() => deletedItems(prefix, revision), null), attributes);
  }

  /** Restore the items that `find` returns, and name those that did not come back. */
  #restore(find, ttl) {
    return this.#exclusively(async () => {
      notify("Restoring…");
      try {
        const { restored, kept, expired, refused } = await restore(await find(), ttl);
        notify(`Restored ${plural(restored.length, "key")}.`,
          names(kept, `Kept the current value of ${plural(kept.length, "key")}:`),
          names(refused, `Could not restore ${plural(refused.length, "key")}:`),
          names(expired, `Skipped ${plural(expired.length, "key")} whose lease has ended${api.token ? ", or is hidden from your token" : ""}:`),
          expired.length ? this.#ttlForm(() => expired, "") : null);
      } catch (error) {
        const again = ttl ? this.#ttlForm(find, ttl) : button("Try again", () => this.#restore(find, null), { id: "undo-delete" });
        notify(`Could not restore all keys: ${errorText(error)}. `, error.status === 410 ? null : again);
      }
    });
  }

  #ttlForm(find, value) {
    const input = el("input", { id: "restore-ttl", value, required: true, placeholder: "30s, 1.5h, 7d", autocomplete: "off" });
    const onsubmit = (event) => {
      event.preventDefault();
      this.#restore(find, input.value.trim() || null);
    };
    return el("form", { class: "actions", onsubmit }, el("label", {}, "Expires after", input), el("button", { id: "restore-expired" }, "Restore these too"));
  }
}

function confirmDeletion(prefix, total, leased, hasChanged) {
  return confirmed("Delete this folder?", `Delete ${plural(total, "key")}`,
    el("p", {}, `${hasChanged ? "The folder has changed. " : ""}This deletes ${plural(total, "key")} under ${label(prefix)}, including subfolders. You can undo this while the history lasts.`),
    names(leased, `${plural(leased.length, "key has", "keys have")} an expiry or a lease, and may not come back unchanged. Undo keeps the time that is left. Once that has run out, or in another browser, you may have to enter a new expiry.`));
}

function names(items, title) {
  if (!items.length) return null;
  const rows = items.slice(0, NAMES_MAX).map((item) => el("li", {}, label(item.key), item.reason && `: ${item.reason}`));
  const more = items.length > NAMES_MAX ? el("li", {}, `and ${count(items.length - NAMES_MAX)} more`) : null;
  return el("div", { class: "names" }, title, el("ul", { tabindex: 0, "aria-label": title }, ...rows, more));
}

function notify(...content) {
  setChildren(byId("folder-notice"), ...content).hidden = false;
}
