// Converts between bytes and the text of an input field. Bytes that are not edited are preserved.
//
// A field normalizes line endings to LF and hides control characters. So CRLF is restored on save if
// every line uses it, and other controls appear as placeholders: ␀, ␍ and ␛, or «U+202E».

import { bytesOfEscapes, decode, encode, fromHex, hex, hexLines, same } from "./bytes.js";

// Controls other than tab and line feed, bidirectional controls, and zero-width spaces.
const CONTROLS = /[\0-\x08\v-\x1f\x7f-\x9f\p{Bidi_Control}\u200b\u2028\u2029\u2060\ufeff]/gu;
const PICTURES = /[\u2400-\u2408\u240b-\u241f\u2421]/g;
const CODES = /«U\+([0-9A-F]{4})»/g;

const code = (character) => `«U+${character.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}»`;
const fromCodes = (text) => text.replace(CODES, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
const placeholder = (control) => (control > "\x7f" ? code(control) : String.fromCharCode(control === "\x7f" ? 0x2421 : 0x2400 + control.charCodeAt(0)));
const control = (picture) => String.fromCharCode(picture === "\u2421" ? 0x7f : picture.charCodeAt(0) - 0x2400);

/** Return the hex format of `bytes`: the text to show, and `read`, which returns null for invalid input. */
export function asHex(bytes) {
  const note = decode(bytes) === null ? "These bytes are not UTF-8 text: shown in hex." : "";
  return { name: "hex", text: hexLines(bytes), read: fromHex, note };
}

/** Return the text format of `bytes`, or null if they cannot be edited as text. `end` is their line ending. */
export function asText(bytes) {
  const text = decode(bytes);
  if (text === null) return null;
  const end = text.includes("\r\n") && !/(^|[^\r])\n/.test(text) ? "\r\n" : "\n";
  const lines = text.split(end).join("\n");
  const escaped = lines.replace(CONTROLS, placeholder);
  const hasControls = escaped !== lines;
  const read = (shown) => encode((hasControls ? fromCodes(shown).replace(PICTURES, control) : shown).replaceAll("\n", end));
  // A literal placeholder in the text would be read back as the control character.
  if (!same(read(escaped), bytes)) return null;
  const notes = [...new Set(hasControls ? escaped.match(PICTURES) : [])].map((picture) => `${picture} is \\x${hex(encode(control(picture)))}`);
  if (hasControls && escaped.match(CODES)) notes.unshift("«U+…» is an invisible character");
  if (end === "\r\n") notes.unshift("Lines end in CR LF");
  return { name: "text", text: escaped, read, end, note: notes.slice(0, 5).join(", ") };
}

export const bestFormat = (bytes) => asText(bytes) ?? asHex(bytes);

/** Return a key as text for a single-line field, as in `a«U+000A»b«0xFF»`. `fromLine` is the inverse. */
export function toLine(bytes) {
  let line = "";
  for (let at = 0; at < bytes.length; ) {
    const length = [1, 2, 3, 4].find((each) => decode(bytes.subarray(at, at + each)) !== null);
    const part = bytes.subarray(at, (at += length ?? 1));
    // A surrogate marks a byte that is not UTF-8, since decoded text never has one by itself.
    line += length ? decode(part) : String.fromCharCode(0xdc00 + part[0]);
  }
  return line.replace(/«(?=U\+|0x)|[\t\n]| $/g, code).replace(CONTROLS, code)
    .replace(/\p{Surrogate}/gu, (marker) => `«0x${code(marker).slice(5)}`);
}

export const fromLine = (text) => bytesOfEscapes(text, /«0x([0-9A-F]{2})»/, fromCodes);
