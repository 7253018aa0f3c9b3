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

/** Encode a key for `/v1/k/`. Browsers would normalize `.`, `..` and `//` in a `/v1/kv/` path. */
export function base64url(bytes) {
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""))
    .replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

export function percent(bytes) {
  return Array.from(bytes, (byte) => {
    const character = String.fromCharCode(byte);
    return /[\w.~/:-]/.test(character) ? character : `%${byte.toString(16).padStart(2, "0")}`;
  }).join("");
}

/** Decode percent-encoding; other characters are taken as UTF-8. */
export function bytesOfPercent(text) {
  const parts = text.split(/%([0-9a-f]{2})/i);
  return Uint8Array.from(parts.flatMap((part, at) => (at % 2 ? parseInt(part, 16) : [...encode(part)])));
}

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

/** Return the key up to and including its last slash. */
export const folderOf = (key) => key.slice(0, key.lastIndexOf(SLASH) + 1);
