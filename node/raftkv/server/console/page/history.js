// The earlier versions of a key. A version is an item, or {mod_revision, isDeletion: true}.

import { api, withBytes } from "./api.js";
import { base64url, percent, same } from "./bytes.js";
import { events } from "./watch.js";

// The limits of one transaction. Its JSON, with each key repeated in a comparison, must fit 4 MiB.
const OPS_MAX = 128;
const TXN_BYTES_MAX = 2 << 20;

/** Return the item or null. Uses a range read, because browsers log a 404 as an error. */
export async function readKey(key, query = "") {
  const [first] = (await api.json(`v1/kv?prefix=${percent(key)}&limit=1${query}`)).items;
  const item = first && withBytes(first);
  return item && same(item.key, key) ? item : null;
}

const deletion = (revision) => (revision ? { mod_revision: revision, isDeletion: true } : null);

/** Return the deletion of a missing key, which a long poll from the beginning reports, or null. */
export async function lastDeletion(key) {
  try {
    await api.request(`v1/k/${base64url(key)}?after=0&wait=1ms`);
    return null;
  } catch (error) {
    if (error.status !== 404) throw error;
    return deletion(Number(error.headers.get("X-RaftKV-Mod-Revision")));
  }
}

/** Return the version that preceded `version`, or null. Throws a 410 if it is compacted. */
export async function versionBefore(key, version, from = 0) {
  const revision = version.mod_revision;
  if (revision <= 1) return null;
  if (version.version !== 1) return readKey(key, `&revision=${revision - 1}`);
  // The key was created here, and only a watch can look for an earlier deletion.
  let found = null;
  try {
    const response = await api.request(`v1/watch?key=${percent(key)}&from=${from}`);
    for await (const { event, data } of events(response.body, () => {})) {
      if (data.mod_revision >= revision) return found;
      if (event === "delete") found = deletion(data.mod_revision);
      if (event === "compacted") break;
    }
  } catch (error) {
    const oldest = error.oldestRevision;
    if (!(oldest > from && oldest < revision)) throw error;
    return versionBefore(key, version, oldest);
  }
  throw new Error("the watch ended");
}

/**
 * Recreate the keys that the deletion of a folder at `revision` removed, and count them.
 * A key is `kept` if it exists again, and `expired` if its lease has ended.
 */
export async function restoreFolder(prefix, revision) {
  const counts = { restored: 0, kept: 0, expired: 0 };
  let position = `revision=${revision - 1}`;
  while (position) {
    const page = await api.json(`v1/kv?prefix=${percent(prefix)}&limit=${OPS_MAX}&${position}`);
    await restore(page.items.map(withBytes), counts);
    position = page.next_cursor && `cursor=${page.next_cursor}`;
  }
  return counts;
}

/** Create the items in one transaction. If that is not possible, try each half. */
async function restore(items, counts) {
  const bytes = items.reduce((sum, item) => sum + 2 * item.key.length + item.value.length, 0);
  const outcome = items.length > 1 && bytes > TXN_BYTES_MAX ? "too large" : await create(items);
  if (outcome === "restored" || items.length === 1) counts[outcome] += items.length;
  else for (const half of [items.slice(0, items.length >> 1), items.slice(items.length >> 1)]) await restore(half, counts);
}

async function create(items) {
  const base64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  const keyOf = (item) => ({ key: base64(item.key), key_encoding: "base64" });
  const body = JSON.stringify({
    compare: items.map((item) => ({ ...keyOf(item), target: "version", op: "=", value: 0 })),
    success: items.map((item) => ({ op: "put", ...keyOf(item), value: base64(item.value), value_encoding: "base64", ...(item.lease !== "0" && { lease: item.lease }) })),
  });
  try {
    return (await api.json("v1/txn", { method: "POST", headers: { "Content-Type": "application/json" }, body })).succeeded ? "restored" : "kept";
  } catch (error) {
    if (error.code !== "lease_not_found") throw error;
    return "expired";
  }
}
