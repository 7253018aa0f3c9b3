// Reads a key and its earlier versions. A version is an item, or {mod_revision, isDeletion: true}.

import { api, withBytes } from "./api.js";
import { base64url, percent } from "./bytes.js";
import { events } from "./watch.js";

/** Return the item or null. Uses a range read, because browsers log a 404 as an error. */
export async function readKey(key, query = "") {
  const [item] = (await api.json(`v1/kv?start=${percent(key)}&end=${percent(key)}%00${query}`)).items;
  return item ? withBytes(item) : null;
}

const deletion = (revision) => (revision ? { mod_revision: revision, isDeletion: true } : null);

/** Return {deletion, item} for a missing key whose last value is in the history, or null. */
export async function lastValue(key) {
  try {
    // A long poll from the beginning reports the deletion, or the store's revision if it knows of none.
    await api.request(`v1/k/${base64url(key)}?after=0&wait=1ms`);
    return null;
  } catch (error) {
    if (error.status !== 404) throw error;
    const found = deletion(Number(error.headers.get("X-RaftKV-Mod-Revision")));
    const item = found && (await versionBefore(key, found).catch((failure) => (failure.status === 410 ? null : Promise.reject(failure))));
    return item && { deletion: found, item };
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
    for await (const { event, data } of events(response.body)) {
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
