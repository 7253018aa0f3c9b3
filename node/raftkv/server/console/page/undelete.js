// Finds deletions in the history, and recreates their keys. `raftkv undelete` is the equivalent.

import { api, withBytes } from "./api.js";
import { base64, commonPrefix, hex, percent } from "./bytes.js";
import { Deadlines, NO_LEASE, leasesOf } from "./leases.js";
import { events } from "./watch.js";

// The limits of one transaction. Its JSON, with each key repeated in a comparison, must fit 4 MiB.
const OPS_MAX = 128;
const TXN_BYTES_MAX = 2 << 20;
const KEY_ERRORS = ["lease_not_found", "lease_full", "too_large"]; // one key can cause them

/** Return all items under `prefix`, without their values. */
export async function listKeys(prefix) {
  const items = [];
  let cursor = null;
  do {
    const page = await api.json(`v1/kv?prefix=${percent(prefix)}&keys_only=true&limit=10000${cursor ? `&cursor=${cursor}` : ""}`);
    items.push(...page.items.map(withBytes));
    cursor = page.next_cursor;
  } while (cursor);
  return items;
}

/** Yield the delete events under `prefix` after the revision `from` and up to `until`, one array per revision. */
async function* deleteEvents(prefix, from, until, { prev = false, signal } = {}) {
  const response = await api.request(`v1/watch?prefix=${percent(prefix)}&from=${from}&prev=${prev}`, { signal, timeout: 0 });
  let found = [];
  for await (const { event, data, id } of events(response.body)) {
    if (event === "delete") found.push(data);
    if (event === "compacted" || event === "bye") break;
    if (!id) continue; // the revision has more events
    if (found.length) yield found;
    found = [];
    // If nothing under the prefix changed at `until`, only a progress event says so, within 10 s.
    if ((data.mod_revision ?? data.revision) >= until) return;
  }
  throw new Error("the watch ended");
}

/** Yield each deletion under `prefix` that the history holds as {revision, keys}, oldest first. */
export async function* deletions(prefix, signal, from = 0) {
  const now = (await api.json(`v1/kv?prefix=${percent(prefix)}&keys_only=true&limit=1`, { signal })).revision;
  try {
    for await (const found of deleteEvents(prefix, from, now, { signal })) {
      yield { revision: found[0].mod_revision, keys: found.map((each) => withBytes(each).key) };
    }
  } catch (error) {
    if (!(error.oldestRevision > from)) throw error;
    yield* deletions(prefix, signal, error.oldestRevision);
  }
}

/** Return the items that `revision` deleted under `prefix`. */
export async function deletedItems(prefix, revision) {
  const [found = []] = await Array.fromAsync(deleteEvents(prefix, revision - 1, revision, { prev: true }));
  return found.map((each) => withBytes(each.prev));
}

/**
 * Recreate the items, and return them sorted by outcome. Those that are `kept` exist again.
 * One whose lease has ended gets the time that it had left, or else `ttl`. Without either it is
 * `expired`, because a registration must not return as a permanent key.
 */
export async function restore(items, ttl = null) {
  const outcome = { restored: [], kept: [], expired: [], refused: [] };
  const existing = new Set((await listKeys(commonPrefix(items.map((item) => item.key)))).map((item) => hex(item.key)));
  const [leases, deadlines] = [await leasesOf(items), new Deadlines()];
  for (let at = 0; at < items.length; at += OPS_MAX) {
    const batch = [];
    for (const item of items.slice(at, at + OPS_MAX)) {
      const left = deadlines.timeLeft(item.lease) ?? ttl;
      const expiry = item.lease === NO_LEASE ? {} : leases.has(item.lease) ? { lease: item.lease } : left && { ttl: left };
      if (existing.has(hex(item.key))) outcome.kept.push(item);
      else if (expiry) batch.push({ ...item, expiry });
      else outcome.expired.push(item);
    }
    if (batch.length) await create(batch, outcome);
  }
  return outcome;
}

/** Create the items in one transaction. If that is not possible, try each half. */
async function create(items, outcome) {
  const isSingle = items.length === 1;
  try {
    if (isSingle || items.reduce((sum, item) => sum + 2 * item.key.length + item.value.length, 0) <= TXN_BYTES_MAX) {
      const { succeeded } = await api.write("POST", "v1/txn", { headers: { "Content-Type": "application/json" }, body: transaction(items) });
      if (succeeded || isSingle) return void outcome[succeeded ? "restored" : "kept"].push(...items);
    }
  } catch (error) {
    // A node with a lower --max-txn-ops reports a bad body.
    if (!KEY_ERRORS.includes(error.code) && (isSingle || error.code !== "bad_body")) throw error;
    if (isSingle) return void outcome.refused.push({ ...items[0], reason: error.message });
  }
  await create(items.slice(0, items.length >> 1), outcome);
  await create(items.slice(items.length >> 1), outcome);
}

function transaction(items) {
  const keyOf = (item) => ({ key: base64(item.key), key_encoding: "base64" });
  return JSON.stringify({
    compare: items.map((item) => ({ ...keyOf(item), target: "version", op: "=", value: 0 })),
    success: items.map((item) => ({ op: "put", ...keyOf(item), value: base64(item.value), value_encoding: "base64", ...item.expiry })),
  });
}
