// Opens and closes keys in the editor. Each gets a new Form, so a late response cannot reach another key.

import { same } from "./bytes.js";
import { answerOf, byId, el, label, setText } from "./dom.js";
import { Form } from "./form.js";
import { router } from "./router.js";

const POLL_MS = 2000; // detects changes outside the watched prefix

export class Editor {
  #box;
  #form = null;
  #key = null; // as in the route: null if no key is open, or for a new key
  #outage = null;

  constructor(box) {
    this.#box = box;
    this.#close();
    setInterval(() => document.hidden || this.refresh(), POLL_MS);
    window.addEventListener("beforeunload", (event) => (this.#form?.open.writing || this.isEdited) && event.preventDefault());
  }

  /** Whether closing the key would lose anything that the user has entered. */
  get isEdited() {
    return this.#form !== null && (this.#form.isEdited || this.#form.value.hasSetAside);
  }

  isAt({ key, isNew }) {
    return key ? this.#key !== null && same(key, this.#key) : this.#key === null && isNew === (this.#form !== null);
  }

  show(route) {
    if (this.isAt(route)) return;
    this.#close();
    if (!route.key && !route.isNew) return;
    this.#key = route.key;
    this.#form = new Form(this.#box, route, () => this.#followCreation());
    this.setOutage(this.#outage);
    this.refresh();
  }

  #close() {
    this.#form = this.#key = null;
    this.#box.replaceChildren(el("header", {}, el("h2", { id: "detail-title" }, "No key is open")),
      el("p", { class: "muted" }, "Select a key to see its value and history, or press n to create one."));
  }

  /** Change the address once a new key has been created. */
  #followCreation() {
    if (this.#key || !this.#form?.open.key) return;
    this.#key = this.#form.open.key;
    router.go({ key: this.#key, isNew: false }, { replaces: true });
  }

  /** Return whether the editor can be closed, prompting if there are unsaved edits. */
  async canLeave() {
    await this.#form?.open.writing;
    if (!this.isEdited) return true;
    const form = this.#form;
    if (byId("unsaved").open) return false;
    form.showField();
    const what = !form.isEdited ? "Your earlier text, below the field, has" : this.#key ? `Your changes to ${label(this.#key)} have` : "The new key has";
    setText(byId("unsaved-text"), `${what} not been saved.`);
    byId("unsaved").querySelector("[value=save]").hidden = !form.isEdited;
    const answer = await answerOf(byId("unsaved"));
    // After a save, there can still be text that was set aside, or typed in the meantime.
    return answer === "save" ? (await form.save()) && this.canLeave() : answer === "discard";
  }

  /** Check the open key for changes. `changed` is the key of a watch event. */
  refresh(changed = null) {
    if (this.#key && (!changed || same(changed, this.#key))) this.#form.open.refresh(changed !== null);
  }

  /** See `Form.outage`. */
  setOutage(outage) {
    this.#outage = outage;
    if (!this.#form || !(outage || this.#form.outage)) return;
    this.#form.outage = outage;
    this.#form.render();
  }

  save() {
    this.#form?.save();
  }

  focus() {
    this.#form?.value.input.focus();
  }
}
