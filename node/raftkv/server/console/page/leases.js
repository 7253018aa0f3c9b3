// Looks up leases, and remembers when those that ended with a deleted key would have expired.

import { api } from "./api.js";
import { millisecondsOf } from "./dom.js";

export const NO_LEASE = "0";
const PAGE = 1000;
const DEADLINES = "raftkv-deadlines"; // localStorage key of {"EPOCH:LEASE": Unix time in ms}

/** Return the leases of `items` that still exist, as a map from ID to {ttl, remaining}. */
export async function leasesOf(items) {
  const wanted = new Set(items.map((item) => item.lease));
  const found = new Map();
  // Listing leases avoids fetching their keys. Each page starts at the next wanted ID.
  let ids = [...wanted].filter((id) => id !== NO_LEASE).sort();
  while (ids.length) {
    const before = (BigInt(`0x${ids[0]}`) - 1n).toString(16).padStart(16, "0");
    const page = await api.json(`v1/leases?limit=${ids.length > 1 ? PAGE : 1}&cursor=${before}`);
    for (const lease of page.leases) if (wanted.has(lease.id)) found.set(lease.id, lease);
    ids = page.next_cursor ? ids.filter((id) => id > page.next_cursor) : [];
  }
  return found;
}

/** When leases would have expired. A key with a TTL takes its lease with it, and the history does not keep leases. */
export class Deadlines {
  #times = JSON.parse(localStorage.getItem(DEADLINES)) ?? {};

  /** Return the time that the lease has left, as a duration, or null. */
  timeLeft(id) {
    const left = this.#times[`${api.epoch}:${id}`] - Date.now();
    return left > 0 ? `${Math.ceil(left / 1000)}s` : null;
  }

  remember(leases) {
    for (const [id, lease] of leases) this.#times[`${api.epoch}:${id}`] = Date.now() + millisecondsOf(lease.remaining);
    this.#store();
  }

  forget(leases) {
    for (const id of leases.keys()) delete this.#times[`${api.epoch}:${id}`];
    this.#store();
  }

  #store() {
    const pending = Object.entries(this.#times).filter(([, time]) => time > Date.now());
    try {
      localStorage.setItem(DEADLINES, JSON.stringify(Object.fromEntries(pending)));
    } catch {
      // The browser's storage is full, so restoring these keys will ask for a TTL.
    }
  }
}
