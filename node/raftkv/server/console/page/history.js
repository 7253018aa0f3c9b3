// The earlier versions of a key. A version is an item, or {mod_revision, isDeletion: true}.

import { api, withBytes } from "./api.js";
import { base64url, percent, same } from "./bytes.js";
import { events } from "./watch.js";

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
