// Conversions between bytes and text, base64, hex and percent-encoding.

export const SLASH = 47;
const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const encode = (text) => new TextEncoder().encode(text);

/** Decode UTF-8, or return null if it is invalid. */
export function decode(bytes) {
  try {
    return utf8.decode(bytes);
  } catch {
    return null;
  }
}

export function fromJson(text, encoding) {
  return encoding === "base64" ? Uint8Array.from(atob(text), (c) => c.charCodeAt(0)) : encode(text);
}

export const base64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** Encode a key for `/v1/k/`. Browsers would normalize `.`, `..` and `//` in a `/v1/kv/` path. */
export const base64url = (bytes) => base64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

export function percent(bytes) {
  return Array.from(bytes, (byte) => {
    const character = String.fromCharCode(byte);
    return /[\w.~/:-]/.test(character) ? character : `%${byte.toString(16).padStart(2, "0")}`;
  }).join("");
}

/** Encode text as UTF-8, except for the bytes whose two hex digits `escape` captures. `unescape` gets the other parts. */
export function bytesOfEscapes(text, escape, unescape = (part) => part) {
  return Uint8Array.from(text.split(escape).flatMap((part, at) => (at % 2 ? parseInt(part, 16) : [...encode(unescape(part))])));
}

export const bytesOfPercent = (text) => bytesOfEscapes(text, /%([0-9a-f]{2})/i);

export const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Format as hex, 16 bytes per line. */
export function hexLines(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    lines.push(hex(bytes.subarray(at, at + 16)).replace(/(.{8})(?=.)/g, "$1 "));
  }
  return lines.join("\n");
}

/** Parse hex, ignoring white space; return null if it is invalid. */
export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) return null;
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

export function same(one, other) {
  return one.length === other.length && one.every((byte, at) => byte === other[at]);
}

export function startsWith(bytes, prefix) {
  return bytes.length >= prefix.length && prefix.every((byte, at) => byte === bytes[at]);
}

export function commonPrefix(keys) {
  return keys.reduce((prefix, key) => (startsWith(key, prefix) ? prefix : prefix.slice(0, prefix.findIndex((byte, at) => byte !== key[at]))));
}

/** Return the key up to and including its last slash. */
export const folderOf = (key) => key.slice(0, key.lastIndexOf(SLASH) + 1);
