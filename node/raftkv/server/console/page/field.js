// A field that shows a value as text or hex. It sets unsaved text aside before it shows another value.

import { decode, encode, same } from "./bytes.js";
import { button, el, preview, setAttribute, setText } from "./dom.js";
import { asHex, asText, bestFormat } from "./formats.js";
import { formatJson, jsonError } from "./values.js";

export const PLAIN = { spellcheck: "false", autocapitalize: "off", autocomplete: "off" };
export const INVALID_HEX = "Invalid hex: expected two digits per byte.";

export class ValueField {
  #format = bestFormat(encode(""));
  #unformatted = null; // the format from before Format JSON, until the next change
  #isUnsaved;
  #onError;
  #asText = button("Text", () => this.#convert(asText), { class: "quiet" });
  #asHex = button("Hex", () => this.#convert(asHex), { class: "quiet" });
  #indent = button("Format JSON", () => this.#formatJson(), { class: "quiet format-json" });
  #note = el("span", { class: "muted" });
  #setAside = el("ul", { class: "set-aside", "aria-label": "Text that was set aside" });

  /** `attributes` are those of the text area. `isUnsaved()` returns whether its text exists only there. */
  constructor(attributes, isUnsaved, onError) {
    [this.#isUnsaved, this.#onError] = [isUnsaved, onError];
    this.input = el("textarea", { rows: 10, ...PLAIN, ...attributes, oninput: () => this.#update(null) });
    const formats = el("div", { class: "formats", role: "group", "aria-label": "Show as" }, this.#asText, this.#asHex, this.#indent, this.#note);
    this.element = el("div", {}, formats, this.input, this.#setAside);
    this.#update(null);
  }

  get hasSetAside() {
    return this.#setAside.hasChildNodes();
  }

  /** The bytes that the text on screen stands for, or null if it is invalid. */
  get bytes() {
    return this.#format.read(this.input.value);
  }

  /** Return whether the text on screen stands for any of `values`. */
  holds(...values) {
    const shown = this.bytes;
    return shown !== null && values.some((value) => same(shown, value));
  }

  show(bytes) {
    if (!this.holds(bytes)) this.#replace(bestFormat(bytes));
  }

  /** Copy the text. `navigator.clipboard` does not exist on a page without TLS. */
  copy() {
    this.input.select();
    document.execCommand("copy");
  }

  #snapshot() {
    return { ...this.#format, text: this.input.value };
  }

  #replace(format) {
    if (this.#isUnsaved()) {
      const former = this.#snapshot();
      const bringBack = () => {
        row.remove();
        this.#replace(former);
        this.input.focus();
      };
      const row = el("li", {}, el("span", {}, "Your earlier text: ", el("code", {}, preview(encode(former.text)))),
        button("Bring back", bringBack), button("Discard", () => row.remove(), { class: "quiet" }));
      this.#setAside.append(row);
    }
    this.#fill(format);
  }

  #fill(format) {
    this.#format = format;
    this.input.value = format.text;
    this.input.dispatchEvent(new Event("input", { bubbles: true }));
  }

  #update(unformatted) {
    this.#unformatted = unformatted;
    setText(this.#indent, unformatted ? "Undo formatting" : "Format JSON");
    const isText = this.#format.name === "text";
    setAttribute(this.#asText, "aria-pressed", String(isText));
    setAttribute(this.#asHex, "aria-pressed", String(!isText));
    this.#indent.hidden = !unformatted && (this.input.readOnly || !isText || !/^\s*[[{]/.test(this.input.value));
    setText(this.#note, this.#format.note);
  }

  /** Show the same bytes in another format. */
  #convert(as) {
    const bytes = this.bytes;
    const format = bytes && as(bytes);
    if (format) this.#fill(format);
    else if (!bytes) this.#onError(INVALID_HEX);
    else this.#onError(decode(bytes) === null ? "These bytes are not UTF-8 text." : "This value cannot be edited as text without ambiguity.");
  }

  #formatJson() {
    if (this.#unformatted) return this.#fill(this.#unformatted);
    const text = decode(this.bytes);
    const error = jsonError(text);
    if (error) return this.#onError(`Invalid JSON: ${error}`);
    const end = text.includes("\r\n") ? "\r\n" : this.#format.end;
    const before = this.#snapshot();
    this.#fill(bestFormat(encode(formatJson(text).replaceAll("\n", end))));
    this.#update(before);
  }
}
